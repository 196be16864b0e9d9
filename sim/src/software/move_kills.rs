//! Kills daemons while a machine with a volume moves, in phases that random faults would rarely hit.

use fabric::NodeId;
use fabric::model::MachineRecord;
use raft_store::ledger::Ledger;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::scenario::{MoveKill, PHASES, Victim};

/// Probability of a kill during such a move.
const KILL_CHANCE: f64 = 0.2;
/// Downtime of a killed daemon. The range covers restarts both before and after other nodes take over its machines.
const DOWN_US: std::ops::Range<u64> = 1_000..12_000_000;

/// Randomly decides whether to kill a daemon during the next move, and if so which one and when.
pub fn random_kill(rng: &mut StdRng) -> Option<MoveKill> {
    let (victim, phase) = (Victim::ALL.choose(rng)?.0, *PHASES.choose(rng)?);
    let kill = MoveKill { victim, phase, down_us: rng.random_range(DOWN_US), scripted: false };
    rng.random_bool(KILL_CHANCE).then_some(kill)
}

/// The node that has this role in a move.
pub fn victim_node(ledger: &Ledger, record: &MachineRecord, to: NodeId, victim: Victim) -> Option<NodeId> {
    let source = record.placement?.node;
    match victim {
        Victim::Source => Some(source),
        Victim::Destination => Some(to),
        Victim::Leader => ledger.status().leader,
        Victim::Copy => ledger.read(|state| {
            let mut copies = state.mounts_of(record).flat_map(|(_, volume)| &volume.copies);
            copies.find(|copy| ![source, to].contains(&copy.node)).map(|copy| copy.node)
        }),
    }
}
