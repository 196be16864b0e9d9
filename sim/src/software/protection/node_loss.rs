//! Cuts the power of one node after the faults have stopped, and compares the result with the prediction (I50).

use fabric::NodeId;
use fabric::model::MachineRecord;
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::State;
use smartnode_api_types::types::{FailureImpact, Survival};

use crate::actor::HostId;
use crate::disk::WriteLoss;
use crate::faults::Action;
use crate::invariants::predictions::Awaited;
use crate::kernel::RunningMachine;

/// Covers an election, the expiry of the node's lease and a failover.
const DOWN_US: u64 = 30_000_000;
/// The cluster gets as long to recover as after the other faults.
const RECOVERY_US: u64 = 15_000_000;

#[derive(Debug)]
pub(super) struct NodeLoss {
    host: HostId,
    since_us: u64,
    crash: Option<Action>,
    awaited: Awaited,
}

fn machines_of<'a>(state: &'a State, survival: &Survival) -> Vec<&'a MachineRecord> {
    let unit = survival.tenant.parse().ok().zip(UnitKind::parse(&survival.kind));
    let unit = unit.map(|(tenant, kind)| Unit { tenant, kind, name: survival.name.clone() });
    unit.map(|unit| state.unit_members(&unit).machines).unwrap_or_default()
}

impl NodeLoss {
    /// Picks the node that has the most machines and volumes of units that would restart. `None` if no unit would.
    pub(super) fn plan(state: &State, units: &[Survival], hosts: &[(HostId, NodeId)], now_us: u64) -> Option<Self> {
        let machines_with = |impact: FailureImpact| -> Vec<&MachineRecord> {
            units.iter().filter(|unit| unit.node.impact == impact).flat_map(|unit| machines_of(state, unit)).collect()
        };
        let restarting = machines_with(FailureImpact::Restart);
        let weight = |node: NodeId| {
            let local = restarting.iter().filter(|it| it.placement.is_some_and(|placement| placement.node == node));
            local.map(|machine| 1 + machine.spec.options.volumes.len()).sum::<usize>()
        };
        let (host, node) = *hosts.iter().filter(|(_, node)| weight(*node) > 0).max_by_key(|(_, node)| weight(*node))?;
        let awaited = Awaited::new(state, &[restarting, machines_with(FailureImpact::NoDowntime)].concat(), node);
        let crash = Some(Action::Crash(host, WriteLoss::DropAll, DOWN_US));
        Some(NodeLoss { host, since_us: now_us, crash, awaited })
    }

    pub(super) fn take_crash(&mut self) -> Option<Action> {
        self.crash.take()
    }

    pub(super) fn end_us(&self) -> u64 {
        self.since_us + DOWN_US + RECOVERY_US
    }

    pub(super) fn check(&mut self, state: &State, running: &[(HostId, RunningMachine)], now_us: u64) -> Option<String> {
        if self.awaited.is_empty() {
            return None;
        }
        let remaining = running.iter().filter(|(host, _)| *host != self.host);
        self.awaited.observe(state, remaining.map(|(_, machine)| machine.id));
        (now_us >= self.since_us + DOWN_US).then(|| std::mem::take(&mut self.awaited))?.check()
    }
}
