//! Log selections and the chunks they return. Also used between nodes.

use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};

/// A position in a machine's log on one node.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionV1 {
    /// Identifies the log file by the timestamp of its first line. The file name cannot be used, since rotation changes
    /// it.
    pub file: u64,
    /// Bytes before the position.
    pub offset: u64,
}
pub type Position = PositionV1;

/// A selection of lines in a log.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SelectionV1 {
    /// Only lines from this time on, Unix milliseconds.
    pub since_ms: Option<u64>,
    /// Only lines before this time; a reader that follows the log stops then.
    pub until_ms: Option<u64>,
    /// Only this many of the last selected lines.
    pub tail: Option<u32>,
    /// Only lines within this many bytes at the end.
    pub last_bytes: Option<u64>,
    /// Only lines after this position, which must come from the same node.
    pub after: Option<PositionV1>,
    /// Only lines captured on this node, excluding those imported during a move.
    pub local_only: bool,
    /// Stream new lines until the machine is down.
    pub follow: bool,
}
pub type Selection = SelectionV1;

impl SelectionV1 {
    /// Whether `at_ms` is in the selected time range.
    pub fn contains(&self, at_ms: u64) -> bool {
        self.since_ms.is_none_or(|since| at_ms >= since) && self.until_ms.is_none_or(|until| at_ms < until)
    }
}

/// A captured line, or a part of a very long one.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LineV1 {
    /// When it was read, Unix milliseconds.
    pub at_ms: u64,
    /// From standard error.
    pub stderr: bool,
    /// The line was split, and continues in the next entry from the same stream.
    pub continues: bool,
    /// The line without its terminator. Invalid UTF-8 is replaced.
    pub text: String,
}
pub type Line = LineV1;

/// A run of consecutive lines.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LogChunkV1 {
    /// Empty in the chunk that is sent in follow mode once all existing lines have been delivered.
    pub lines: Vec<LineV1>,
    /// The position after the last line.
    pub end: PositionV1,
}
pub type LogChunk = LogChunkV1;

records!(LogChunkV1 = (422, 1));
