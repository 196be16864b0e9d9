//! The forced promotion of a unit, and the promotion of single parts.

use std::time::Duration;

use futures_util::future::join_all;
use raft_store::command::Phase;
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::{OperationState, Result, Write};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::PromoteStandby;
use smartnode_cluster::wait_for_topics;

use super::plan::{forced_generation, is_split};
use super::record::{SharedUnit, UnitSyncStatus, claim, conflict};
use crate::groups::record::Group;
use crate::handle::Sites;
use crate::pipe::within;

/// How long a forced promotion waits for the other site, which is usually gone.
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Includes reading all volumes once, to verify them.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(3_600);

pub(super) fn rehearsal(write: &Write) -> Write {
    Write { dry_run: true, ..write.clone() }
}

impl Sites {
    /// Promotes one group and waits for the result. A dry run only checks it.
    pub(super) async fn promote_group(&self, write: &Write, group: &Group, request: PromoteStandby) -> Result<()> {
        let (operations, write) = (self.parts.requests.operations(), Write { idempotency: None, ..write.clone() });
        let workload = self.read(|state| state.site_workloads(group.tenant(), &group.record).into_iter().next());
        let name = workload.unwrap_or_else(|| group.reference.name.clone());
        let (mut changes, id) = (operations.watch(), self.promote(&write, (group.tenant(), &name), request).await?.id);
        loop {
            let view = operations.get(id).ok_or_else(|| Failure::internal("the operation has expired"))?;
            if view.state != OperationState::Running {
                return view.error.map_or(Ok(()), |refusal| Err(refusal.into()));
            }
            changes.changed().await.map_err(|_| Failure::unreachable("the node is shutting down"))?;
        }
    }

    /// Forces the parts that have not been yet.
    async fn force_parts(&self, write: &Write, shared: &SharedUnit, ignore_capacity: bool) -> Result<()> {
        let mut parts = self.read(|state| shared.parts(state));
        parts.retain(|part| !matches!(part.phase(), Phase::Primary | Phase::Stopping | Phase::Starting));
        let request = PromoteStandby { force: true, ignore_capacity, ..PromoteStandby::default() };
        let results = join_all(parts.iter().map(|part| self.promote_group(write, part, request.clone()))).await;
        results.into_iter().collect()
    }

    /// Returns the other site's generation, or 0 if it does not respond.
    async fn query_unit_peer(&self, shared: &SharedUnit) -> Result<u64> {
        match within(PEER_QUERY_TIMEOUT, "the other site", self.exchange_unit(shared, None)).await {
            Ok(report) => Ok(report.ownership.generation),
            Err(failure) if failure.class == Class::Denied => {
                let (unit, site) = (&shared.unit, shared.site());
                Err(Failure::denied(format!("{unit} would keep running at {}", failure.refusal.message)).hint(format!(
                    "ask an operator of {site} for the grant; if that site is lost, first run `smartnode site unlink {site} --force`"
                )))
            }
            Err(_) => Ok(0),
        }
    }

    pub(super) async fn check_force(&self, write: &Write, shared: &SharedUnit, ignore_capacity: bool) -> Result<()> {
        let is_empty = shared.record.groups.is_empty() && shared.record.running.is_empty();
        if is_empty && !shared.phase().is_owner() && self.unit_sync_status(shared).await.synced_ms.is_none() {
            return Err(conflict(format!("this site has no complete copy of {}", shared.unit)));
        }
        if shared.phase() == Phase::Stopping && !self.read(|state| is_split(shared.phase(), &shared.part_phases(state)))
        {
            return Err(conflict(format!("{} is moving to site {}", shared.unit, shared.site())));
        }
        if !ignore_capacity {
            self.read(State::clone).check_unit_capacity(std::slice::from_ref(&shared.unit)).map_err(|refusal| {
                Failure::from(refusal).hint("free up capacity, or add --ignore-capacity to start what fits")
            })?;
        }
        let write = rehearsal(write);
        let (peer, parts) =
            tokio::join!(self.query_unit_peer(shared), self.force_parts(&write, shared, ignore_capacity));
        peer.and(parts)
    }

    /// Skips the steps that an earlier attempt has completed.
    pub(super) async fn force_unit(&self, write: &Write, shared: &SharedUnit, ignore_capacity: bool) -> Result<()> {
        let (forced, above) =
            tokio::join!(self.force_parts(write, shared, ignore_capacity), self.query_unit_peer(shared));
        // A part that has its data here, but fails to start, must not keep the others from being deployed.
        let is_taken = |state: &State| shared.part_phases(state).iter().all(|part| part.is_owner());
        if !self.read(is_taken) {
            return forced.and(Err(conflict(format!("site {} has taken over again", shared.site()))));
        }
        let is_active = |state: &State| !shared.part_phases(state).contains(&Phase::Starting);
        if forced.is_ok() {
            let activated = async {
                wait_for_topics(&self.cluster, &[Topic::Policies], is_active).await;
                Ok(())
            };
            within(ACTIVATION_TIMEOUT, "the volumes", activated).await?;
        }
        let now = self.shared_unit(&shared.unit)?;
        let generation = forced_generation(now.record.ownership, above?);
        let (claimed, waits) = self.read(|state| (claim(state, generation), now.waits_for_peer(state)));
        if !now.phase().is_owner() {
            // The other site has nothing of what this one writes from now on.
            self.store_unit_sync(&now, &UnitSyncStatus::default()).await;
        }
        // For a unit that waits, the command also confirms a primary that is not suspended yet.
        if claimed != now.record.ownership || waits {
            let action = now.with_ownership(claimed, self.cluster.ledger().now_ms());
            self.write(&Write { idempotency: None, ..write.clone() }, &now.key, action).await?;
        }
        forced
    }
}
