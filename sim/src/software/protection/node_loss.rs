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
    /// Picks the node that has the most volumes of units that would restart. `None` if no unit would.
    pub(super) fn plan(state: &State, units: &[Survival], hosts: &[(HostId, NodeId)], now_us: u64) -> Option<Self> {
        let surviving = units.iter().filter(|unit| unit.node.impact <= FailureImpact::Restart);
        let machines: Vec<&MachineRecord> = surviving.flat_map(|unit| machines_of(state, unit)).collect();
        let volume_count = |node: NodeId| {
            let local = machines.iter().filter(|it| it.placement.is_some_and(|placement| placement.node == node));
            local.map(|machine| machine.spec.options.volumes.len()).sum::<usize>()
        };
        let losses = hosts.iter().map(|(host, node)| (*host, *node, Awaited::new(state, &machines, *node)));
        let (host, _, awaited) =
            losses.filter(|(.., awaited)| !awaited.is_empty()).max_by_key(|(_, node, _)| volume_count(*node))?;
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
