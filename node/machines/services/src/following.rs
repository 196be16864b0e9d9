//! Releases pushed images to the services that follow their tags.
//!
//! The ledger entry that moves a tag also marks its services, and their update clears the mark. No crash can therefore
//! lose or repeat a release. The update is an ordinary API request, with the same health gate and project rules.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::{ServiceChange, ServiceRecord, ServiceSpecUpdate};
use raft_store::command::{Command, ServiceCommand};
use raft_store::state::registry::{FOLLOW_TAG_LABEL, followed_image};
use raft_store::state::{State, Topic, changed_records};
use smartnode_agent::check_new_image;
use smartnode_api_types::backend::{Caller, Method, Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::parse_name;
use smartnode_scheduler::reschedulers;
use tokio::time::{Instant, sleep};

use crate::agenda::ServiceKey;
use crate::driver::is_assigned;
use crate::handle::ServiceController;

/// Interval for checking whether this node has taken over a service with a pending release.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed update.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The release has the limits of the service's last change. Any tenant token may have pushed the image, so a service
/// with devices or added capabilities gets only the tenant's rights, which deny the update.
fn caller_for(service: &ServiceRecord) -> Caller {
    let is_privileged = service.spec.machine.options.is_privileged();
    let tenant = if is_privileged { Some(service.tenant.clone()) } else { service.options.requested_by.clone() };
    Caller::new("registry", tenant.map_or(Rights::Operator, Rights::Tenant))
}

impl ServiceController {
    /// Why a pushed image cannot be released.
    pub(crate) fn blocked_release(&self, service: &ServiceRecord) -> Option<String> {
        let check = || -> Result<()> {
            let mut spec = service.spec.clone();
            spec.machine.image = parse_name("image", followed_image(service).unwrap_or_default())?;
            check_new_image("service", service.name.as_str(), &service.spec.machine, &spec.machine)?;
            let change = ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: true }));
            let command = Box::new(ServiceCommand::Change { change, expected_revision: None });
            let command = Command::Service { tenant: service.tenant.clone(), name: service.name.clone(), command };
            self.requests.dry_run_command(self.requests.actor(&caller_for(service))?, command).map(drop)
        };
        let failure = service.options.release_pending.then(check)?.err()?;
        Some(format!("failed to release the pushed image: {failure}"))
    }

    /// Why the volumes that a pushed image declares prevent its release.
    pub(crate) async fn release_blocked_by_data(&self, service: &ServiceRecord) -> Option<String> {
        if !service.options.release_pending {
            return None;
        }
        let mut update = ServiceSpecUpdate { spec: service.spec.clone(), pull: true };
        update.spec.machine.image = followed_image(service)?.parse().ok()?;
        let write = Write { caller: caller_for(service), idempotency: None, if_revision: None, dry_run: true };
        let failure = self.add_image_volumes(&write, service, &mut update).await.err()?;
        Some(format!("failed to release the pushed image: {failure}"))
    }

    async fn release(&self, (tenant, name): &ServiceKey) -> Result<()> {
        // Another node may have released the image, and a user may have rolled it back since.
        self.cluster.ledger().linearizable().await?;
        let service = self.cluster.ledger().read(|state| state.service(tenant, name).cloned());
        let Some(service) = service.filter(|it| it.options.release_pending) else { return Ok(()) };
        let api = self.api.get().and_then(Weak::upgrade).ok_or_else(|| Failure::internal("the API has stopped"))?;
        let path = format!("/v1/tenants/{tenant}/services/{name}");
        let image = parse_name("image", followed_image(&service).unwrap_or_default())?;
        let machine = format!(r#"{{"image":"{image}","labels":{{"{FOLLOW_TAG_LABEL}":"true"}}}}"#);
        let body = format!(r#"{{"pull":true,"spec":{{"machine":{machine}}}}}"#);
        api.request(&caller_for(&service), Method::PATCH, &path, body.into(), None).await.map(drop)
    }
}

/// Returns when the node stops.
pub(crate) async fn run(controller: Arc<ServiceController>) {
    let (cluster, ledger) = (&controller.cluster, controller.cluster.ledger());
    let (mut changes, mut known) = (ledger.watch(&[Topic::Services]), State::default().services);
    // The time of the next attempt, by service.
    let mut pending = BTreeMap::<ServiceKey, Instant>::new();
    loop {
        changes.mark_unchanged();
        let services = ledger.read(|state| state.services.clone());
        for (old, new) in changed_records(&known, &services) {
            let Some(key) = new.or(old).map(|it| (it.tenant.clone(), it.name.clone())) else { continue };
            match new.is_some_and(|it| it.options.release_pending) {
                true => _ = pending.entry(key).or_insert_with(Instant::now),
                false => _ = pending.remove(&key),
            }
        }
        known = services;
        for (key, due) in pending.iter_mut().filter(|(_, due)| **due <= Instant::now()) {
            // An update that the ledger would refuse is only reported, since each attempt would be audited.
            let is_ready = |it: &ServiceRecord| {
                is_assigned(it, cluster.me(), &reschedulers(cluster)) && controller.blocked_release(it).is_none()
            };
            if known.get(key).is_some_and(is_ready) {
                let Some(result) = cluster.unless_shutdown(controller.release(key)).await else { return };
                if let Err(error) = result {
                    tracing::warn!(tenant = %key.0, service = %key.1, %error, "failed to release a pushed image");
                    *due = Instant::now() + RETRY_DELAY;
                }
            } else {
                *due = Instant::now() + POLL_INTERVAL;
            }
        }
        tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
            () = sleep(POLL_INTERVAL), if !pending.is_empty() => {}
        }
    }
}
