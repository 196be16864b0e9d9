//! A node's state for shipping, copying and forwarding logs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fabric::model::Name;
use fabric::{MachineId, NodeId, Shares};
use parking_lot::{Mutex, MutexGuard};
use smartnode_log_store::{Extent, LogChunkV1, LogPosition, LogStore, SegmentId};
use smartnode_runtime::log::Position;

use super::log_catalog::Inventory;

/// Maximum concurrent log searches per node. Each top-level tenant may run one at a time.
const SEARCHES_MAX: usize = 4;
/// How long a loss of log lines is reported as an alert.
const LOSS_REPORTED_FOR: Duration = Duration::from_secs(600);
pub(crate) const LOGS_LOST: &str = "log lines lost: the log was rotated before they could be retained";

/// How far the log of a machine has been read.
#[derive(Debug)]
pub(crate) struct LogCursor {
    pub tenant: Name,
    /// An empty chunk with the machine's metadata, cloned for each batch of lines.
    pub template: LogChunkV1,
    pub after: Option<Position>,
    /// The last line's timestamp, and the number of lines with that timestamp.
    pub last: (u64, u32),
    /// Passes without a new line.
    pub idle_passes: u32,
}

impl LogCursor {
    /// Whether unread lines precede `position`.
    pub(crate) fn is_before(&self, position: Position) -> bool {
        self.after.map_or(self.last.0 < position.file, |at| (at.file, at.offset) < (position.file, position.offset))
    }
}

/// Log lines waiting to be shipped to a voter.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub chunks: VecDeque<(Name, LogChunkV1)>,
    pub bytes: usize,
    /// Timestamp of each machine's last delivered line.
    pub sent: BTreeMap<String, (u64, u64)>,
    /// When each machine last lost lines, in monotonic time.
    pub lost_at: BTreeMap<MachineId, Duration>,
}

/// How far one sink has received this node's segments.
#[derive(Debug, Default)]
pub(crate) struct SinkCursors {
    /// The cursor file. `TENANT_DIR/SEGMENT` maps to bytes and lines. `TENANT_DIR` maps to a number and an offset in
    /// this node's legacy segments, as in release 0.5.
    pub positions: BTreeMap<String, LogPosition>,
    pub is_unsaved: bool,
    /// Lines that retention deleted before they were sent, and that the sink's status does not include yet.
    pub expired_lines: u64,
}

impl SinkCursors {
    /// The forwarded prefix of a segment. May exceed the segment.
    pub(crate) fn get(&self, me: NodeId, tenant_dir: &str, id: SegmentId) -> Extent {
        let (bytes, lines) = self.positions.get(&format!("{tenant_dir}/{id}")).copied().unwrap_or_default();
        let legacy_bytes = match self.positions.get(tenant_dir).filter(|_| id == SegmentId::legacy(id.number, me)) {
            Some((number, _)) if *number > id.number => u64::MAX,
            Some((number, offset)) if *number == id.number => *offset,
            _ => 0,
        };
        Extent { bytes: bytes.max(legacy_bytes), lines }
    }

    pub(crate) fn advance(&mut self, me: NodeId, tenant_dir: &str, id: SegmentId, to: Extent) {
        if to.bytes > self.get(me, tenant_dir, id).bytes {
            self.positions.insert(format!("{tenant_dir}/{id}"), (to.bytes, to.lines));
            self.is_unsaved = true;
        }
    }
}

/// The state that the tasks for stored logs share.
#[derive(Debug, Default)]
pub(crate) struct Replication {
    /// The latest inventory of each tenant directory.
    pub inventories: BTreeMap<String, Inventory>,
    /// Tenant directories that have gained a segment since then.
    pub grown: BTreeSet<String>,
    /// By tenant directory, the segments of other origins that this node forwards to sinks.
    pub adopted: BTreeMap<String, BTreeSet<SegmentId>>,
    /// By the name of the cursor file.
    pub sinks: BTreeMap<String, SinkCursors>,
}

#[derive(Debug)]
pub(crate) struct Logs {
    replication: Mutex<Replication>,
    /// Held while an inventory is taken, so that a later version never has older content.
    pub scanning: tokio::sync::Mutex<()>,
    /// Set at startup, unless the host is simulated.
    pub store: OnceLock<Arc<LogStore>>,
    pub cursors: tokio::sync::Mutex<BTreeMap<MachineId, LogCursor>>,
    outbox: Mutex<Outbox>,
    /// Held while chunks are sent.
    pub sending: tokio::sync::Mutex<()>,
    pub searches: Arc<Shares<Option<Name>>>,
}

impl Default for Logs {
    fn default() -> Self {
        let (store, cursors, outbox, sending, replication, scanning) = Default::default();
        Logs { store, cursors, outbox, sending, replication, scanning, searches: Shares::new(SEARCHES_MAX, 1) }
    }
}

impl Logs {
    pub(crate) fn replication(&self) -> MutexGuard<'_, Replication> {
        self.replication.lock()
    }

    pub(crate) fn has_lost_lines(&self, machine: MachineId, now: Duration) -> bool {
        self.outbox().lost_at.get(&machine).is_some_and(|at| now.saturating_sub(*at) < LOSS_REPORTED_FOR)
    }

    pub(crate) fn outbox(&self) -> MutexGuard<'_, Outbox> {
        self.outbox.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_of_release_0_5_applies_only_to_own_legacy_segments() {
        let (me, other) = (NodeId([1; 32]), NodeId([2; 32]));
        let cursors = SinkCursors { positions: [("acme.1".to_owned(), (5, 70))].into(), ..SinkCursors::default() };
        let sent = |id| cursors.get(me, "acme.1", id).bytes;
        assert_eq!([4, 5, 6].map(|number| sent(SegmentId::legacy(number, me))), [u64::MAX, 70, 0]);
        assert_eq!([SegmentId::new(4, me), SegmentId::legacy(4, other)].map(sent), [0, 0]);
    }
}
