//! The view on disk: a whole view in one file, and the deltas since then in another. Each file is replaced atomically.

use std::io;

use fabric::limits::FRAME_BYTES_MAX;
use fabric::{Disk, NodeId, records, wire};
use rkyv::{Archive, Deserialize, Serialize};

use super::delta::Update;
use super::view_delta::ViewDelta;
use super::{FeedView, Frames};
use crate::limits::FEATURE_LEVEL;

pub(crate) const FILE: &str = "feed";
pub(crate) const DELTAS_FILE: &str = "feed.deltas";

/// Beyond this size, the whole view is saved instead of further deltas.
const DELTAS_BYTES_MAX: usize = 512 << 10;
const PART_BYTES_MAX: usize = FRAME_BYTES_MAX - 1024;

/// A part of an encoded view, or a delta, with the log position of the source state.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct SavedViewV1 {
    at: (u64, u64),
    at_ms: u64,
    /// The node that the view was built for. Detects a data directory that belongs to another node.
    node: NodeId,
    frames: Vec<u8>,
}

records!(SavedViewV1 = (162, 1));

fn encode_part(node: NodeId, (at, at_ms): ((u64, u64), u64), bytes: &[u8]) -> Vec<u8> {
    wire::encode(&SavedViewV1 { at, at_ms, node, frames: bytes.to_vec() })
}

fn read_parts(disk: &dyn Disk, file: &str, node: NodeId) -> Option<Vec<SavedViewV1>> {
    let bytes = disk.read(file).ok()?.unwrap_or_default();
    Frames(&bytes).map(|frame| wire::decode::<SavedViewV1>(frame.ok()?).ok().filter(|it| it.node == node)).collect()
}

/// The content of [`DELTAS_FILE`]. Its first frame is empty, and has the position of the saved view.
#[derive(Debug)]
pub(crate) struct SavedDeltas(Vec<u8>);

impl SavedDeltas {
    /// Adds an encoded delta in memory. Returns `None` if it does not fit.
    pub(crate) fn with(mut self, node: NodeId, position: ((u64, u64), u64), delta: &[u8]) -> Option<Self> {
        (self.0.len() + delta.len() <= DELTAS_BYTES_MAX).then(|| {
            self.0.extend(encode_part(node, position, delta));
            self
        })
    }

    pub(crate) fn save(self, disk: &dyn Disk) -> io::Result<Self> {
        disk.write(DELTAS_FILE, &self.0).map(|()| self)
    }
}

impl FeedView {
    /// Saves the whole view, which invalidates the saved deltas.
    pub(crate) fn save(&self, disk: &dyn Disk, node: NodeId) -> io::Result<SavedDeltas> {
        let (position, mut file) = ((self.at, self.at_ms), Vec::new());
        self.encode().chunks(PART_BYTES_MAX).for_each(|part| file.extend(encode_part(node, position, part)));
        disk.write(FILE, &file)?;
        if disk.exists(DELTAS_FILE)? {
            disk.remove(DELTAS_FILE)?;
        }
        Ok(SavedDeltas(encode_part(node, position, &[])))
    }

    /// The saved view; none when either file cannot be read.
    pub(crate) fn load(disk: &dyn Disk, node: NodeId) -> Option<Self> {
        let (parts, mut bytes) = (read_parts(disk, FILE, node)?, Vec::new());
        parts.iter().for_each(|part| bytes.extend_from_slice(&part.frames));
        let mut view = FeedView::decode(parts.first().map(|it| (it.at, it.at_ms))?, &bytes).ok()?;
        let deltas = read_parts(disk, DELTAS_FILE, node)?;
        // A crash can leave the deltas of the previous view.
        if deltas.first().is_some_and(|base| base.at == view.at) {
            for delta in &deltas[1..] {
                let Ok(Update::Delta { removed, added }) = Update::parse(&delta.frames) else { return None };
                ViewDelta::decode((delta.at, delta.at_ms), removed, added).ok()?.apply(&mut view, node);
            }
        }
        (view.feature_level <= FEATURE_LEVEL).then_some(view)
    }
}
