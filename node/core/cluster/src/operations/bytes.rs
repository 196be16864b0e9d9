//! The bytes, rate and time left of an operation's current phase.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use fabric::{OperationId, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::OperationState;
use smartnode_api_types::types::ByteProgress;

use super::{Operations, Progress, Share};

/// Progress within a phase is shown in steps of this size, in thousandths.
const STEP_PERMILLE: u32 = 10;
const PUBLISH_INTERVAL_MS: u64 = 500;

/// A [`ByteProgress`] without its derived fields. The streams of moves and backups send it between their own messages.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ByteProgressV1 {
    pub done_bytes: u64,
    pub total_bytes: u64,
    pub elapsed_ms: u64,
}

records!(ByteProgressV1 = (1100, 1));

impl From<ByteProgress> for ByteProgressV1 {
    fn from(progress: ByteProgress) -> Self {
        let ByteProgress { done_bytes, total_bytes, elapsed_ms, .. } = progress;
        ByteProgressV1 { done_bytes, total_bytes, elapsed_ms }
    }
}

impl From<ByteProgressV1> for ByteProgress {
    fn from(record: ByteProgressV1) -> Self {
        ByteProgress::new(record.done_bytes, record.total_bytes, Duration::from_millis(record.elapsed_ms))
    }
}

/// Reports progress within an operation's current phase.
#[derive(Debug)]
pub struct ProgressMeter {
    id: OperationId,
    operations: Arc<Operations>,
    share: Share,
    reported: AtomicU32,
    /// Time since boot.
    started: Duration,
    /// Time since `started`.
    published_ms: AtomicU64,
}

impl ProgressMeter {
    /// Cheap to call often: watchers are woken only once per percent.
    pub fn set(&self, permille: u32) {
        if permille >= self.reported.load(Ordering::Relaxed) + STEP_PERMILLE {
            self.reported.store(permille, Ordering::Relaxed);
            self.operations.update(self.id, |view| view.progress_permille = self.share.scale(permille));
        }
    }

    /// Reports work that began when this meter was created. Cheap to call often.
    pub fn set_bytes(&self, done_bytes: u64, total_bytes: u64) {
        let elapsed = self.operations.clock.boottime().saturating_sub(self.started);
        let progress = ByteProgress::new(done_bytes, total_bytes, elapsed);
        if done_bytes >= total_bytes {
            self.operations.set_bytes(self.id, None);
        } else if progress.elapsed_ms >= self.published_ms.load(Ordering::Relaxed) + PUBLISH_INTERVAL_MS {
            self.published_ms.store(progress.elapsed_ms, Ordering::Relaxed);
            self.operations.set_bytes(self.id, Some(progress));
        }
    }
}

impl Operations {
    /// Ignores short work, and updates the sum in the operation that this one is a step of.
    fn set_bytes(&self, id: OperationId, progress: Option<ByteProgress>) {
        let progress = progress.filter(ByteProgress::is_long);
        let found = self.entries.lock().get(&id).map(|entry| (entry.view.progress, entry.parent));
        let Some((_, parent)) = found.filter(|(current, _)| *current != progress) else { return };
        self.update(id, |view| view.progress = progress);
        if let Some(parent) = parent {
            self.set_bytes(parent, self.sum_of_steps(parent));
        }
    }

    fn sum_of_steps(&self, parent: OperationId) -> Option<ByteProgress> {
        let entries = self.entries.lock();
        let steps = entries.values().filter(|it| it.parent == Some(parent) && it.view.state == OperationState::Running);
        ByteProgress::sum(steps.filter_map(|step| step.view.progress))
    }
}

impl Progress {
    /// Returns a meter for reporting progress within the current phase.
    pub fn meter(&self) -> ProgressMeter {
        let (operations, started) = (self.operations.clone(), self.operations.clock.boottime());
        ProgressMeter {
            id: self.id,
            operations,
            share: self.share,
            reported: AtomicU32::new(0),
            started,
            published_ms: AtomicU64::new(0),
        }
    }

    /// Sets the progress of the current phase. A new phase clears it.
    pub fn set_bytes(&self, progress: Option<ByteProgress>) {
        self.operations.set_bytes(self.id, progress);
    }

    /// Includes this operation's bytes in those of `parent`, which must be older.
    pub fn add_bytes_to(&self, parent: &Progress) {
        if let Some(entry) = self.operations.entries.lock().get_mut(&self.id) {
            entry.parent = Some(parent.id);
        }
    }

    /// The frame that updates a relaying node which last received `sent`, if one is needed.
    pub fn next_bytes_frame(&self, sent: &mut Option<ByteProgress>) -> Option<Vec<u8>> {
        let current = self.operations.entries.lock().get(&self.id)?.view.progress;
        let previous = std::mem::replace(sent, current);
        (previous != current).then(|| wire::encode(&ByteProgressV1::from(current.unwrap_or_default())))
    }

    /// Applies a frame from [`Progress::next_bytes_frame`]. Returns false for any other frame.
    pub fn relay_bytes(&self, frame: &[u8]) -> bool {
        let Ok(record) = wire::decode::<ByteProgressV1>(frame) else { return false };
        self.set_bytes(Some(record.into()));
        true
    }
}

#[cfg(test)]
mod tests {
    use fabric::{KernelClock, KernelEntropy, NodeId};

    use super::*;

    fn begin<const N: usize>() -> [Progress; N] {
        let operations = Operations::new(NodeId([7; 32]), Arc::new(KernelClock), Arc::new(KernelEntropy));
        std::array::from_fn(|_| operations.begin("move", None, "a").unwrap())
    }

    fn after(seconds: u64, done_bytes: u64) -> ByteProgress {
        ByteProgress::new(done_bytes, 2 * done_bytes, Duration::from_secs(seconds))
    }

    #[test]
    fn drain_shows_the_sum_of_its_long_running_steps() {
        let [drain, first, second, short] = begin::<4>();
        for (step, seconds) in [(&first, 4), (&second, 4), (&short, 1)] {
            step.add_bytes_to(&drain);
            step.set_bytes(Some(after(seconds, 100)));
        }
        assert_eq!(drain.view().progress, Some(after(4, 200)));
        first.succeed();
        assert_eq!(drain.view().progress, Some(after(4, 100)));
        second.set_phase("stop", 700);
        assert_eq!(drain.view().progress, None);
    }

    #[test]
    fn each_change_is_relayed_once() {
        let ([source, relay], mut sent) = (begin::<2>(), None);
        for progress in [Some(after(4, 100)), None] {
            assert_eq!(source.next_bytes_frame(&mut sent), None);
            source.set_bytes(progress);
            assert!(relay.relay_bytes(&source.next_bytes_frame(&mut sent).unwrap()));
            assert_eq!(relay.view().progress, progress);
        }
        assert!(!relay.relay_bytes(b"another frame"));
    }
}
