//! With `--wait-for-peer`, no machine of a unit starts after a cold start until the other site has confirmed the primary.
//!
//! Machines with volumes wait for [their group](crate::groups). For the others, each node asks a voter before its first
//! start. If the other site stays silent, the unit becomes unconfirmed, which stops its services and schedules.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord};
use fabric::{Code, MachineId};
use raft_store::command::Phase;
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;

use super::plan::confirms_primary;
use super::record::SharedUnit;
use crate::handle::Sites;
use crate::pipe::within;
use crate::protocol::NodeRequest;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// Starts are only delayed while a restarted voter reconnects, so that running services survive an upgrade.
const RECONNECT_GRACE: Duration = Duration::from_secs(10);
const CLEARED_MAX: usize = 10_000;
const UNCONFIRMED: Code = Code::Conflict;

pub(super) fn unconfirmed(shared: &SharedUnit) -> Failure {
    let (unit, site) = (&shared.unit, shared.site());
    Failure::new(UNCONFIRMED, format!("{unit} is stopped until {site} confirms that this site is still the primary"))
        .hint(format!("if {site} is lost: smartnode protect promote {unit} --force"))
}

/// The machine's unit, if that decides about its start.
fn waiting_unit(state: &State, machine: &MachineRecord) -> Option<SharedUnit> {
    state.site_units().next()?;
    let service = machine.spec.service().and_then(|name| state.service(&machine.tenant, &name.parse().ok()?));
    let unit = service.map_or_else(|| state.unit_of_machine(machine), |service| state.unit_of_service(service))?;
    let group = state.site_group_containing(&machine.tenant, service.map_or(&machine.name, |service| &service.name));
    let shared = SharedUnit::read(state, &unit).ok()?;
    (shared.waits_for_peer(state) && group.is_none_or(|group| group.value.volumes.is_empty())).then_some(shared)
}

fn has_waiting_unit(state: &State) -> bool {
    state.site_units().any(|unit| SharedUnit::read(state, &unit).is_ok_and(|shared| shared.waits_for_peer(state)))
}

impl Sites {
    pub(crate) fn bind_unit_start_gate(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.parts.agent.bind_start_gate(Box::new(move |machine| {
            let (sites, machine) = (weak.upgrade(), machine.clone());
            Box::pin(async move {
                let may_start = sites?.may_start(&machine).await;
                (!may_start).then(|| "waiting for the standby's site to confirm the primary".to_owned())
            })
        }));
    }

    async fn may_start(&self, machine: &MachineRecord) -> bool {
        // A worker has no tenants or units, and must ask about every workload.
        let must_wait = self
            .read(|state| state.tenants.contains_key(&machine.tenant).then(|| waiting_unit(state, machine).is_some()));
        let workload = (machine.tenant.clone(), machine.spec.service().unwrap_or(machine.name.as_str()).to_owned());
        let is_cleared = {
            let cleared = self.cleared_starts.lock();
            cleared.workloads.contains(&workload) || (cleared.is_unneeded && must_wait.is_none())
        };
        if must_wait == Some(false) || is_cleared {
            return true;
        }
        let request = NodeRequest::ConfirmUnitStart { machine: machine.id };
        for voter in self.live_voters() {
            match within(CONFIRM_TIMEOUT, "a voter", self.call_node::<bool>(voter, &request)).await {
                Ok(is_needed) => {
                    let mut cleared = self.cleared_starts.lock();
                    cleared.is_unneeded = !is_needed;
                    if is_needed && cleared.workloads.len() < CLEARED_MAX {
                        cleared.workloads.insert(workload);
                    }
                    return true;
                }
                Err(failure) if failure.refusal.code == UNCONFIRMED => return false,
                Err(_) => {}
            }
        }
        // Otherwise no worker could restart its machines without a voter.
        must_wait.is_none()
    }

    /// Serves [`NodeRequest::ConfirmUnitStart`].
    pub(crate) async fn confirm_unit_start(&self, id: MachineId) -> Result<bool> {
        let find = |state: &State| state.machines.get(&id).map(|it| (it.desired, waiting_unit(state, it)));
        let is_needed = self.read(has_waiting_unit);
        if !is_needed || self.read(find).is_some_and(|(_, unit)| unit.is_none()) {
            return Ok(is_needed);
        }
        let is_confirmed = self.cluster.ledger().linearizable().await.is_ok()
            && match self.read(find) {
                Some((_, None)) => true,
                Some((Desired::Running, Some(shared))) if shared.phase() == Phase::Primary => {
                    self.confirm_primary(&shared, self.cluster.started_at().elapsed() > RECONNECT_GRACE).await
                }
                // In a promotion, the parts start before the unit's record follows.
                Some((Desired::Running, Some(shared))) => shared.phase() != Phase::Unconfirmed,
                _ => false,
            };
        is_confirmed.then_some(true).ok_or_else(|| Failure::new(UNCONFIRMED, "this site is not the confirmed primary"))
    }

    /// Whether this site has stayed up since it last knew that it is the primary, or the other site confirms that now.
    async fn confirm_primary(&self, shared: &SharedUnit, may_suspend: bool) -> bool {
        let (synced_ms, ledger) = (self.unit_sync_status(shared).await.synced_ms, self.cluster.ledger());
        let synced_ago_ms = synced_ms.map_or(u64::MAX, |at_ms| ledger.stamp_ms().saturating_sub(at_ms));
        let confirmed_ago_ms = ledger.now_ms().saturating_sub(shared.record.confirmed_ms).min(synced_ago_ms);
        if self.has_stayed_up_for(Duration::from_millis(confirmed_ago_ms)).await {
            return true;
        }
        let own = shared.record.ownership;
        let peer = within(QUERY_TIMEOUT, "the other site", self.exchange_unit(shared, None)).await;
        let is_confirmed = peer.is_ok_and(|report| confirms_primary(own, report.ownership));
        if !is_confirmed && may_suspend {
            // This fails if the record has changed. The next start then checks again.
            let _ = self.set_unit_ownership(shared, own.with_phase(Phase::Unconfirmed)).await;
        }
        is_confirmed
    }

    /// Suspends a unit that has scaled to zero, whose health URL would otherwise succeed without any start.
    pub(super) async fn check_idle_primary(&self, shared: &SharedUnit) {
        let is_idle = |state: &State| {
            shared.waits_for_peer(state)
                && state.unit_members(&shared.unit).machines.iter().all(|it| it.desired != Desired::Running)
        };
        if shared.phase() == Phase::Primary && self.read(is_idle) {
            self.confirm_primary(shared, true).await;
        }
    }

    /// The step of an unconfirmed unit whose exchange has not ended that state.
    pub(super) async fn resume_if_never_synced(&self, shared: &SharedUnit, peer_has_no_record: bool) -> Result<()> {
        let is_new = shared.generation() == 1 && shared.record.groups.is_empty();
        if peer_has_no_record && is_new && self.unit_sync_status(shared).await.synced_ms.is_none() {
            return self.set_unit_ownership(shared, shared.record.ownership.with_phase(Phase::Primary)).await.map(drop);
        }
        Err(unconfirmed(shared))
    }
}
