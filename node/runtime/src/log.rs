//! Selections of lines in a machine's log, and the parts that are read. Nodes use these types between each other, too.

use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};

/// A position in the log that one node has of a machine.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionV1 {
    /// Time of the file's first line, which identifies the file, since files are renamed while they are read.
    pub file: u64,
    /// Bytes before the position.
    pub offset: u64,
}
/// Current version of a position.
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
    /// Only lines behind this position, which must be of the same node.
    pub after: Option<PositionV1>,
    /// Only lines that this node has captured itself, and not those that came with the machine from another one.
    pub local_only: bool,
    /// Go on with new lines until the machine is down.
    pub follow: bool,
}
/// Current version of a selection.
pub type Selection = SelectionV1;

impl SelectionV1 {
    /// Whether a line is selected by its time.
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
    /// It continues in the next line of the same output.
    pub continues: bool,
    /// The line without its end; bytes that are not UTF-8 are replaced.
    pub text: String,
}
/// Current version of a line.
pub type Line = LineV1;

/// Some lines in a row.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LogChunkV1 {
    /// The lines. Empty when a reader that follows the log has got all lines for the first time.
    pub lines: Vec<LineV1>,
    /// The position behind them.
    pub end: PositionV1,
}
/// Current version of a part.
pub type LogChunk = LogChunkV1;

records!(LogChunkV1 = (422, 1));
