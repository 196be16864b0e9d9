//! The leader's task that creates, updates and deletes the proxies of standbys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raft_store::state::Topic;
use serde_json::json;
use smartnode_api_types::backend::{Caller, Result, Rights, Write};
use smartnode_api_types::ops;
use smartnode_cluster::poll_delay;
use tokio::time::{Instant, sleep};

use super::plan::{ProxyKey, Standby, Template, next_ports, proxies, standbys};
use crate::handle::Sites;
use crate::pipe::within;
use crate::protocol::Request;
use crate::remote::{found, is_transient, merge_patch};
use crate::traffic::proxy_template;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Batches changes, since each pass reads all services.
const CHANGE_DELAY: Duration = Duration::from_millis(100);
/// How often the primary is asked for its ports once there is a proxy, or after a refusal.
const PORTS_INTERVAL: Duration = Duration::from_secs(10);
const PORTS_TIMEOUT: Duration = Duration::from_secs(3);
/// A proxy outlasts its last client by this long, so that the next one-off machine finds it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Proxies that one pass updates.
const BATCH_MAX: usize = 16;

#[derive(Clone, Copy)]
struct Schedule {
    last_client: Instant,
    next_update: Instant,
}

fn caller((tenant, _): &ProxyKey) -> Caller {
    Caller::new("sites", Rights::Tenant(tenant.clone()))
}

impl Sites {
    pub(crate) async fn run_proxies(self: Arc<Self>) {
        let (mut ledger, mut schedules) = (self.cluster.ledger().watch(&[Topic::Policies]), BTreeMap::new());
        loop {
            self.reconcile_proxies(&mut schedules).await;
            tokio::select! {
                biased;
                Ok(()) = ledger.changed() => sleep(CHANGE_DELAY).await,
                () = poll_delay(&self.cluster, POLL_INTERVAL) => {}
            }
        }
    }

    async fn reconcile_proxies(&self, schedules: &mut BTreeMap<ProxyKey, Schedule>) {
        let ((mut wanted, existing), now) = (self.read(|state| (standbys(state), proxies(state))), Instant::now());
        wanted.retain(|key, standby| {
            if !standby.has_clients && !existing.contains_key(key) {
                return false;
            }
            let schedule = schedules.entry(key.clone()).or_insert(Schedule { last_client: now, next_update: now });
            if standby.has_clients {
                schedule.last_client = now;
            }
            now < schedule.last_client + IDLE_TIMEOUT
        });
        schedules.retain(|key, _| wanted.contains_key(key));
        for key in existing.keys().filter(|key| !wanted.contains_key(*key)) {
            let delete = ops::DeleteService::at(key.0.as_str(), key.1.as_str());
            if let Err(failure) = found(self.call_api(&caller(key), delete).await) {
                tracing::debug!(service = %key.1, reason = %failure.refusal, "failed to delete a standby's proxy");
            }
        }
        let mut due = Vec::from_iter(wanted.iter().filter(|(key, _)| schedules[*key].next_update <= now));
        due.sort_by_key(|(key, _)| schedules[*key].next_update);
        due.truncate(BATCH_MAX);
        let mut updates = Vec::new();
        due.iter().for_each(|(key, standby)| updates.push(self.update_proxy(key, standby, existing.get(*key))));
        for (result, (key, _)) in join_all(updates).await.into_iter().zip(due) {
            let delay = match result {
                Ok(true) => PORTS_INTERVAL,
                Err(failure) if !is_transient(&failure) => {
                    let (tenant, service, reason) = (&key.0, &key.1, &failure.refusal);
                    tracing::warn!(%tenant, %service, %reason, "failed to forward a standby's name to its primary");
                    PORTS_INTERVAL
                }
                _ => POLL_INTERVAL,
            };
            schedules.entry(key.clone()).and_modify(|schedule| schedule.next_update = now + delay);
        }
    }

    /// Returns false while the primary listens on no port.
    async fn update_proxy(&self, key: &ProxyKey, standby: &Standby, current: Option<&Template>) -> Result<bool> {
        let ((tenant, name), caller) = (key, caller(key));
        let request = Request::PrimaryPorts { tenant: tenant.clone(), workload: standby.workload.clone() };
        let reported: Result<BTreeSet<u16>> =
            within(PORTS_TIMEOUT, "the primary's site", self.call(standby.site.as_str(), &request)).await;
        let mut template = standby.template.clone();
        template.ports = match current {
            // Changed firewall rules apply without the other site.
            Some(current) => next_ports(&current.ports, &reported.unwrap_or_default()),
            None => next_ports(&BTreeSet::new(), &reported?),
        };
        let call = match current {
            _ if template.ports.is_empty() => return Ok(false),
            Some(current) if *current == template => return Ok(true),
            Some(current) => {
                let body = json!({ "spec": { "machine": merge_patch(&current.to_json(), &template.to_json()) } });
                ops::UpdateService::at(tenant.as_str(), name.as_str()).partial_body(&body).erase()
            }
            None => {
                let write = Write { caller: caller.clone(), idempotency: None, if_revision: None, dry_run: false };
                self.put_proxy_image(&write, tenant).await?;
                let replicas = self.read(|state| state.nodes.len().min(2));
                let spec = json!({ "machine": proxy_template(template.to_json()), "replicas": replicas });
                ops::CreateService::at(tenant.as_str()).partial_body(&json!({ "name": name, "spec": spec })).erase()
            }
        };
        self.call_api(&caller, call).await.map(|_| true)
    }
}
