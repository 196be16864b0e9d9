//! Removes a drill's clone. Only the names in the drill's record are ever deleted; labels prove nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::Code;
use fabric::model::{Name, SERVICE_LABEL};
use futures_util::{StreamExt, TryStreamExt, stream};
use raft_store::policies::drills::{self, Drill};
use raft_store::policies::units::Unit;
use raft_store::state::State;
use smartnode_api_types::backend::{Caller, OperationState, Result};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Any, Call};
use smartnode_cluster::{Progress, find_operation};
use smartnode_kv::namespace::is_namespace_of;
use smartnode_kv::parse_store_id;
use smartnode_kv::request::KvRequestV1;

use super::source::KV_CONCURRENCY;
use crate::handle::Protect;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this, the leader continues the removal.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// The deletions that are due, or `None` once the ledger has nothing of the clone.
fn next_deletions(state: &State, drill: &Drill) -> Option<Vec<Call<Any>>> {
    let (tenant, names) = (&drill.unit.tenant, &drill.resources);
    let mut calls = Vec::new();
    for name in names.services.iter().filter(|name| state.service(tenant, name).is_some()) {
        calls.push(ops::DeleteService::at(tenant.as_str(), name.as_str()).erase());
    }
    let is_cloned = |service: &String| names.services.iter().any(|name| name.as_str() == service);
    if !calls.is_empty() || state.machines_of(tenant).any(|it| it.spec.labels.get(SERVICE_LABEL).is_some_and(is_cloned))
    {
        return Some(calls);
    }
    for name in names.volumes.iter().filter(|name| state.volume_by_name(tenant, name).is_some()) {
        calls.push(ops::DeleteVolume::at(tenant.as_str(), name.as_str()).erase());
    }
    for name in names.secrets.iter().filter(|name| state.secret(tenant, name).is_some()) {
        calls.push(ops::DeleteSecret::at(tenant.as_str(), name.as_str()).erase());
    }
    for image in state.images_of(tenant).filter(|image| names.images.contains(&image.name)) {
        calls.push(ops::DeleteImage::at(tenant.as_str(), image.name.as_str()).erase());
    }
    for name in names.networks.iter().filter(|name| state.network_by_name(tenant, name).is_some()) {
        calls.push(ops::DeleteNetwork::at(tenant.as_str(), name.as_str()).erase());
    }
    // A deleted volume keeps its record until its node has retained the data.
    let has_volumes = state.volumes.values().any(|it| it.tenant == *tenant && names.volumes.contains(&it.name));
    (has_volumes || !calls.is_empty()).then_some(calls)
}

fn ignore_not_found<T>(result: Result<T>) -> Result<()> {
    match result {
        Err(failure) if failure.class != Class::NotFound => Err(failure),
        _ => Ok(()),
    }
}

impl Protect {
    /// A drill on an unreachable node counts as running until that node is declared dead.
    pub(super) async fn is_drill_running(&self, drill: &Drill) -> bool {
        match find_operation(&self.cluster, self.parts.requests.operations(), drill.operation, false).await {
            Ok(operation) => operation.state == OperationState::Running,
            Err(refusal) if refusal.code == Code::NotFound => false,
            Err(_) => self.cluster.membership().active().contains_key(&drill.node),
        }
    }

    /// Fails if a drill of the unit is running. With `own`, only the drills that were recorded before that one count.
    pub(super) async fn check_no_drill(&self, unit: &Unit, own: Option<&str>) -> Result<()> {
        self.cluster.ledger().linearizable().await?;
        let earlier: Vec<Drill> = self.read(|state| {
            let limit = state.drills().find(|it| Some(it.key.name.as_str()) == own).map_or(u64::MAX, |it| it.revision);
            state.drills().filter(|it| it.value.unit == *unit && it.revision < limit).map(|it| it.value).collect()
        });
        for drill in &earlier {
            if self.is_drill_running(drill).await {
                return Err(Failure::new(Code::Exists, format!("a drill of {unit} is already running"))
                    .hint("wait until it has finished"));
            }
        }
        Ok(())
    }

    /// Removes the clone of a drill that this node has run.
    ///
    /// A write of an interrupted drill may still be applied later, so its record stays for the leader's sweep.
    pub(super) async fn remove_clone(&self, id: &str, drill: &Drill, was_interrupted: bool, progress: &Progress) {
        progress.set_phase("removing the clone", 900);
        let removal = async {
            while !self.advance_removal(drill).await? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if was_interrupted { Ok(()) } else { self.forget_drill(id, drill).await }
        };
        let timed_out = |_| Err(Failure::timeout("the removal", REMOVAL_TIMEOUT));
        progress.add_note(match tokio::time::timeout(REMOVAL_TIMEOUT, removal).await.unwrap_or_else(timed_out) {
            Ok(()) => "removed the clone".to_owned(),
            Err(failure) => format!("failed to remove the clone {id}; retrying in the background: {failure}"),
        });
    }

    pub(super) async fn forget_drill(&self, id: &str, drill: &Drill) -> Result<()> {
        let deleted = self.cluster.submit(drills::set(&drill.unit.tenant, id, None)).await;
        ignore_not_found(deleted.map_err(Failure::from))
    }

    /// Takes the next step of a removal without waiting. Returns whether nothing is left.
    pub(super) async fn advance_removal(&self, drill: &Drill) -> Result<bool> {
        let caller = self.controller_caller(&drill.unit.tenant);
        self.cluster.ledger().linearizable().await?;
        let Some(calls) = self.read(|state| next_deletions(state, drill)) else {
            self.delete_retained(&caller, drill).await?;
            self.empty_stores(drill).await?;
            return Ok(true);
        };
        let mut result = Ok(());
        for call in calls {
            result = result.and(ignore_not_found(self.send(&caller, call).await));
        }
        result.map(|()| false)
    }

    async fn delete_retained(&self, caller: &Caller, drill: &Drill) -> Result<()> {
        let (tenant, volumes) = (drill.unit.tenant.as_str(), &drill.resources.volumes);
        if volumes.is_empty() {
            return Ok(());
        }
        let first = ops::ListRetainedVolumes::at().with(ops::ListRetainedVolumesQuery::TENANT, tenant).full_page();
        let mut next = Some(first.clone());
        while let Some(list) = next {
            let page = self.call(caller, list).await?;
            for retained in &page.items {
                if volumes.iter().any(|name| name.as_str() == retained.volume) {
                    ignore_not_found(self.send(caller, ops::DeleteRetainedVolume::at(&retained.id)).await)?;
                }
            }
            next = page.next_cursor.map(|cursor| first.clone().after(&cursor));
        }
        Ok(())
    }

    async fn empty_stores(&self, drill: &Drill) -> Result<()> {
        let (tenant, apps) = (&drill.unit.tenant, &drill.resources.stores);
        if apps.is_empty() {
            return Ok(());
        }
        let sizes = self.parts.kv.replica().store_sizes()?;
        let mut stores: BTreeSet<Name> = apps.iter().cloned().collect();
        for (owner, store) in sizes.iter().filter_map(|(id, _)| parse_store_id(id)) {
            if owner == *tenant && apps.iter().any(|app| is_namespace_of(store.as_str(), app.as_str())) {
                stores.insert(store);
            }
        }
        for store in &stores {
            let mut after = None;
            loop {
                let page = self.list_keys(tenant, store, after).await?;
                let deletions = stream::iter(page.keys).map(|key| self.delete_key(tenant, store, key.name));
                deletions.buffer_unordered(KV_CONCURRENCY).try_collect::<()>().await?;
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn delete_key(&self, tenant: &Name, store: &Name, key: String) -> Result<()> {
        self.parts.kv.kv_request(tenant, store, KvRequestV1::Delete { key }).await.map(drop)
    }
}
