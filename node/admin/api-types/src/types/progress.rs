//! The progress of long work on data: transfers, verification and backups.

use std::fmt;
use std::time::Duration;

use fabric::human;
use serde::{Deserialize, Serialize};

use super::NodeName;

/// The progress of work that is measured in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ByteProgress {
    /// Bytes that are done.
    pub done_bytes: u64,
    /// An estimate of all bytes. It grows while the data is being written to.
    pub total_bytes: u64,
    /// Time since the work began.
    pub elapsed_ms: u64,
    /// The average rate. Absent during the first two seconds, and before the first byte.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_sec: Option<u64>,
    /// The time left at that rate. Absent if nothing is left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_ms: Option<u64>,
}

impl ByteProgress {
    /// Shorter work has no meaningful rate, and is not worth showing.
    pub const LONG_MS: u64 = 2_000;

    /// Derives the rate and the time left.
    pub fn new(done_bytes: u64, total_bytes: u64, elapsed: Duration) -> Self {
        let (total_bytes, elapsed_ms) = (total_bytes.max(done_bytes), elapsed.as_millis() as u64);
        let scale = |value: u64, by: u64, per: u64| {
            u64::try_from(u128::from(value) * u128::from(by) / u128::from(per)).unwrap_or(u64::MAX)
        };
        let (has_rate, left_bytes) = (elapsed_ms >= Self::LONG_MS && done_bytes > 0, total_bytes - done_bytes);
        ByteProgress {
            done_bytes,
            total_bytes,
            elapsed_ms,
            bytes_per_sec: has_rate.then(|| scale(done_bytes, 1_000, elapsed_ms)),
            left_ms: (has_rate && left_bytes > 0).then(|| scale(left_bytes, elapsed_ms, done_bytes)),
        }
    }

    /// Combines work that runs in parallel. `None` if there is none.
    pub fn sum(parts: impl IntoIterator<Item = Self>) -> Option<Self> {
        parts.into_iter().reduce(|one, other| {
            let done_bytes = one.done_bytes.saturating_add(other.done_bytes);
            let total_bytes = one.total_bytes.saturating_add(other.total_bytes);
            Self::new(done_bytes, total_bytes, Duration::from_millis(one.elapsed_ms.max(other.elapsed_ms)))
        })
    }

    /// Whether the work has run long enough to be shown.
    pub fn is_long(&self) -> bool {
        self.elapsed_ms >= Self::LONG_MS
    }
}

/// For example `3.2 GiB of 10 GiB, 110 MiB/s, 1 min left`.
impl fmt::Display for ByteProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", human::bytes(self.done_bytes), human::bytes(self.total_bytes))?;
        if let Some(rate) = self.bytes_per_sec {
            write!(f, ", {}/s", human::bytes(rate))?;
        }
        match self.left_ms.map(|ms| ms.div_ceil(1_000)) {
            None => Ok(()),
            Some(seconds @ ..60) => write!(f, ", {seconds} s left"),
            Some(seconds @ 60..3_600) => write!(f, ", {} min left", seconds / 60),
            Some(seconds) => write!(f, ", {} h {} min left", seconds / 3_600, seconds / 60 % 60),
        }
    }
}

/// The kind of a volume's task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeTaskKind {
    /// A clone, snapshot or restored volume receives its data.
    Fill,
    /// The volume is being sent to its next primary.
    Move,
    /// A new or outdated copy catches up.
    Copy,
    /// A standby at another site catches up.
    Standby,
    /// A backup is being created.
    Backup,
    /// A new primary checks its data against the checksums.
    Verification,
}

/// Long work on a volume's primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeTask {
    /// The kind of work.
    pub kind: VolumeTaskKind,
    /// The destination of a copy or move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub node: Option<NodeName>,
    /// Bytes, rate and time left.
    pub progress: ByteProgress,
}

/// ` on n2`, or nothing for a hidden node.
fn mention(preposition: &str, node: &NodeName) -> String {
    if *node == fabric::HIDDEN { String::new() } else { format!(" {preposition} {node}") }
}

/// For example `copying to n2: 3.2 GiB of 10 GiB, 110 MiB/s, 1 min left`.
impl fmt::Display for VolumeTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self.kind {
            VolumeTaskKind::Fill => "receiving its data",
            VolumeTaskKind::Move => "moving",
            VolumeTaskKind::Copy => "copying",
            VolumeTaskKind::Standby => "syncing its standby",
            VolumeTaskKind::Backup => "backing up",
            VolumeTaskKind::Verification => "verifying",
        };
        let to = self.node.as_ref().map(|node| mention("to", node)).unwrap_or_default();
        write!(f, "{verb}{to}: {}", self.progress)
    }
}

/// A limit on a volume's writers that keeps a copy within the maximum loss.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WriteLimit {
    /// The node whose copy would fall too far behind.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub node: NodeName,
    /// The allowed write rate.
    pub bytes_per_sec: u64,
}

impl fmt::Display for WriteLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (rate, on) = (human::bytes(self.bytes_per_sec), mention("on", &self.node));
        write!(f, "writes limited to {rate}/s so that the copy{on} stays within the maximum loss")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(seconds: u64, done_mib: u64, total_mib: u64) -> ByteProgress {
        ByteProgress::new(done_mib << 20, total_mib << 20, Duration::from_secs(seconds))
    }

    #[test]
    fn rate_and_time_left_appear_once_they_are_meaningful() {
        for (progress, expected) in [
            (after(30, 3_300, 10_240), "3.2 GiB of 10 GiB, 110 MiB/s, 1 min left"),
            (after(4, 4, 9), "4 MiB of 9 MiB, 1 MiB/s, 5 s left"),
            (after(2, 2, 4_098), "2 MiB of 4 GiB, 1 MiB/s, 1 h 8 min left"),
            (after(1, 4, 9), "4 MiB of 9 MiB"),
            (after(9, 0, 9), "0 B of 9 MiB"),
            (after(5, 10, 9), "10 MiB of 10 MiB, 2 MiB/s"),
        ] {
            assert_eq!(progress.to_string(), expected);
        }
        assert_eq!(ByteProgress::new(1, u64::MAX, Duration::from_secs(9)).left_ms, Some(u64::MAX));
    }

    #[test]
    fn parallel_work_adds_up() {
        assert_eq!(ByteProgress::sum([after(4, 1, 2), after(8, 3, 6)]), Some(after(8, 4, 8)));
        assert_eq!(ByteProgress::sum(None), None);
    }

    #[test]
    fn hidden_node_is_left_out_of_descriptions() {
        let describe = |node: &str| {
            let task = VolumeTask { kind: VolumeTaskKind::Copy, node: Some(node.into()), progress: after(1, 4, 9) };
            format!("{task}; {}", WriteLimit { node: node.into(), bytes_per_sec: 11 << 20 })
        };
        let expected = "copying to n2: 4 MiB of 9 MiB; writes limited to 11 MiB/s so that the copy on n2 stays";
        assert!(describe("n2").starts_with(expected));
        assert!(describe(fabric::HIDDEN).starts_with(&expected.replace(" to n2", "").replace(" on n2", "")));
    }
}
