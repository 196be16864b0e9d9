//! A machine's history in the ledger: its last abandoned disk, its moves, and the nodes where it failed to start.

use std::collections::BTreeMap;

use crate::ids::{Digest, NodeId};
use crate::model::Name;

/// Number of moves that are kept for each machine; older ones are dropped.
const MOVES_MAX: usize = 5;
/// Maximum nodes remembered for failed starts.
const FAILED_NODES_MAX: usize = 32;

/// A machine disk that stayed on a failed node when the machine was rescheduled.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AbandonedDisk {
    /// Name of the failed node, or its short id if it had already been removed from the cluster.
    pub node: String,
    /// The machine's placement epoch on that node.
    pub epoch: u64,
    /// When the disk was abandoned, Unix milliseconds.
    pub since_ms: u64,
}

/// A completed move of a machine.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PastMove {
    /// Name of the source node.
    pub from: String,
    /// Name of the destination node.
    pub to: String,
    /// The machine's epoch on the destination.
    pub epoch: u64,
    /// When the destination became its owner, Unix milliseconds.
    pub at_ms: u64,
    /// Time between the machine's stop on the source and its start on the destination; `None` if it was not running or
    /// the time could not be measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_ms: Option<u64>,
    /// The part of the outage spent on the final data sync.
    #[serde(default)]
    pub sync_ms: u64,
}

/// Allows an exclusive machine to run on its node without a lease, and prevents it from starting elsewhere.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LeaseWaiver {
    /// Ledger index of the waiver's last change.
    pub id: u64,
    /// Volumes that are no longer in the spec, but that the running process may still write to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub detached: Vec<Name>,
}

/// A machine's history, which requests cannot set. The ledger preserves it across spec changes and omits it when
/// another machine is created from the spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct MachineHistory {
    /// The last disk that the machine left behind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_disk: Option<AbandonedDisk>,
    /// Recent moves, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<PastMove>,
    /// Nodes where the machine has failed to start since its last run, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_on: Vec<NodeId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_waiver: Option<LeaseWaiver>,
    /// The machine's `restarts` counter at its last forced stop. Runs up to that one get no grace period.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub killed_run: Option<u64>,
    /// The machine's service deleted it in an update, a drain or a scale-in. No user named it, so its disk is
    /// quarantined.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub retired: bool,
    /// The epoch of an unconfirmed placement in which the machine may already run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub starting_epoch: Option<u64>,
    /// The routes (`HOST/PATH`) that a standalone machine had before feature level 6. They default to `source=loopback`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub loopback_routes: Vec<String>,
    /// The other variants of the machine's image, by architecture.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub image_variants: BTreeMap<String, Digest>,
}

impl MachineHistory {
    /// See [`LeaseWaiver::detached`].
    pub fn detached_volumes(&self) -> &[Name] {
        self.lease_waiver.as_ref().map(|waiver| waiver.detached.as_slice()).unwrap_or_default()
    }

    /// Whether the machine abandoned the disk that it had in `epoch`.
    pub fn abandoned_disk_in(&self, epoch: u64) -> bool {
        self.left_disk.as_ref().is_some_and(|disk| disk.epoch == epoch)
    }

    /// Records a move, dropping the oldest beyond the limit.
    pub fn record_move(&mut self, past_move: PastMove) {
        self.moves.push(past_move);
        let excess = self.moves.len().saturating_sub(MOVES_MAX);
        self.moves.drain(..excess);
    }

    /// Ranks `node` by how recently the machine failed to start there: 0 means never, and higher means more recently.
    /// The scheduler prefers lower values.
    pub fn failure_recency(&self, node: NodeId) -> usize {
        self.failed_on.iter().position(|failed| *failed == node).map_or(0, |at| at + 1)
    }

    /// Records a failed start on `node`, dropping the oldest entry beyond the limit.
    pub fn record_failure(&mut self, node: NodeId) {
        self.failed_on.retain(|failed| *failed != node);
        if self.failed_on.len() == FAILED_NODES_MAX {
            self.failed_on.remove(0);
        }
        self.failed_on.push(node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::MachineOptions;

    #[test]
    fn the_last_moves_are_kept_in_their_order() {
        let mut history = MachineHistory::default();
        for epoch in 1..=MOVES_MAX as u64 + 2 {
            let (from, to) = ("n1".into(), "n2".into());
            history.record_move(PastMove { from, to, epoch, at_ms: 0, outage_ms: None, sync_ms: 0 });
        }
        assert_eq!(history.moves.iter().map(|past_move| past_move.epoch).collect::<Vec<_>>(), [3, 4, 5, 6, 7]);
    }

    #[test]
    fn history_is_flattened_into_the_options_json() {
        let text = r#"{"colour":"red","failed_on":["NODE"],"left_disk":{"epoch":3,"node":"n2","since_ms":1800000000000},
            "moves":[{"at_ms":1,"epoch":3,"from":"n1","outage_ms":9,"sync_ms":2,"to":"n2"}],"workdir":"/srv"}"#;
        let text = text.replace("NODE", &NodeId([7; 32]).to_string());
        let options: MachineOptions = serde_json::from_str(&text).unwrap();
        let history = &options.history;
        assert!(history.abandoned_disk_in(3) && !history.abandoned_disk_in(4));
        assert_eq!((history.moves[0].outage_ms, history.failure_recency(NodeId([7; 32]))), (Some(9), 1));
        assert_eq!(options.unknown.keys().collect::<Vec<_>>(), ["colour"]);
        assert_eq!(serde_json::to_value(&options).unwrap(), serde_json::from_str::<serde_json::Value>(&text).unwrap());
    }
}
