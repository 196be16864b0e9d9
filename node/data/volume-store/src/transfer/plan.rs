//! Decides which blocks to send, which files to remove, and when to freeze the machine. Pure: no IO, no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::Digest;
use smartnode_data_io::tree::confined::{ancestors, parent};
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerKindV1};

use super::limits::{PASSES_MAX, SMALL_DELTA_BYTES};

/// Digest of a staged block with unknown content; no real block has it.
pub const UNKNOWN_BLOCK: Digest = Digest([0xff; 32]);

fn by_path(layer: &Layer) -> BTreeMap<&[u8], &LayerEntryV1> {
    layer.entries.iter().map(|entry| (entry.path.as_slice(), entry)).collect()
}

/// Blocks of `want` that `have` lacks at the same position, as ascending pairs `(entry, block)`. Holes are never missing.
pub fn missing_blocks(have: &Layer, want: &Layer) -> Vec<(u32, u32)> {
    let have = by_path(have);
    let mut out = Vec::new();
    for (at, entry) in want.entries.iter().enumerate() {
        let LayerKindV1::File { blocks, .. } = &entry.kind else { continue };
        let held = match have.get(entry.path.as_slice()).map(|entry| &entry.kind) {
            Some(LayerKindV1::File { blocks, .. }) => blocks.as_slice(),
            _ => &[],
        };
        for (index, digest) in blocks.iter().enumerate() {
            if *digest != Digest::default() && held.get(index) != Some(digest) {
                out.push((at as u32, index as u32));
            }
        }
    }
    out
}

/// Whether a staged entry can be updated in place instead of being recreated.
fn is_reusable(have: &LayerKindV1, want: &LayerKindV1) -> bool {
    match (have, want) {
        (LayerKindV1::File { .. }, LayerKindV1::File { .. }) => true,
        (have, want) => have == want,
    }
}

/// Paths of `have` to remove before `want` can be created, outermost first. Paths below a removed one are not listed.
pub fn paths_to_remove(have: &Layer, want: &Layer) -> Vec<Vec<u8>> {
    let wanted = by_path(want);
    let mut out: Vec<Vec<u8>> = Vec::new();
    let mut removed: BTreeSet<&[u8]> = BTreeSet::new();
    for entry in &have.entries {
        let path = entry.path.as_slice();
        if ancestors(path).any(|dir| removed.contains(dir)) {
            continue;
        }
        let keep = wanted.get(path).is_some_and(|want| is_reusable(&entry.kind, &want.kind));
        let target_removed = match &entry.kind {
            LayerKindV1::Hardlink { of } => {
                removed.contains(of.as_slice()) || ancestors(of).any(|dir| removed.contains(dir))
            }
            _ => false,
        };
        if !keep || target_removed {
            out.push(path.to_vec());
            removed.insert(path);
        }
    }
    out
}

/// Returns the paths to write to turn `have` into `want`: changed and recreated entries, plus each directory whose
/// mtime changes because a child is added or removed.
pub fn changed_paths(have: &Layer, want: &Layer) -> BTreeSet<Vec<u8>> {
    let (existing, wanted, removed) = (by_path(have), by_path(want), paths_to_remove(have, want));
    let parent_of = |path: &[u8]| parent(path).unwrap_or_default().to_vec();
    let created = wanted.keys().copied().filter(|path| !path.is_empty() && !existing.contains_key(path));
    let mut out: BTreeSet<Vec<u8>> = removed.iter().map(Vec::as_slice).chain(created).map(parent_of).collect();
    out.extend(removed);
    let differs = |(path, entry): &(&&[u8], &&LayerEntryV1)| existing.get(**path) != Some(*entry);
    out.extend(wanted.iter().filter(differs).map(|(path, _)| path.to_vec()));
    out.retain(|path| wanted.contains_key(path.as_slice()));
    out
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PassReport {
    /// Counted from 1.
    pub pass: u32,
    /// Size of the blocks that were missing.
    pub delta_bytes: u64,
    /// All bytes written to the stream.
    pub sent_bytes: u64,
    /// Includes the scan and the flush.
    pub duration: Duration,
}

/// The step after a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// Another pass while the machine runs.
    Repeat,
    /// Freeze the machine and send the rest.
    Freeze,
}

/// Decides whether to run another pass. Freezes the machine once the delta is small, the delta stops shrinking, or
/// `PASSES_MAX` is reached.
pub fn next_step(passes: &[PassReport]) -> NextStep {
    let Some(last) = passes.last() else { return NextStep::Repeat };
    let shrinks = match passes.len().checked_sub(2).map(|at| passes[at].delta_bytes) {
        Some(before) => last.delta_bytes < before / 5 * 4,
        None => true,
    };
    let should_freeze = last.delta_bytes <= SMALL_DELTA_BYTES || passes.len() >= PASSES_MAX as usize || !shrinks;
    if should_freeze { NextStep::Freeze } else { NextStep::Repeat }
}

/// Estimates the downtime of the final pass as the duration of the most recent pass, assuming a similar amount of data.
pub fn predicted_outage(passes: &[PassReport]) -> Option<Duration> {
    passes.last().map(|last| last.duration)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fabric::limits::CHUNK_BYTES;

    fn entry(path: &str, kind: LayerKindV1) -> LayerEntryV1 {
        let path = path.as_bytes().to_vec();
        LayerEntryV1 { path, kind, mode: 0, uid: 0, gid: 0, mtime_s: 0, mtime_ns: 0, xattrs: vec![] }
    }
    fn file(path: &str, blocks: &[u8]) -> LayerEntryV1 {
        let size = (blocks.len() * CHUNK_BYTES) as u64;
        entry(path, LayerKindV1::File { size, blocks: blocks.iter().map(|b| Digest([*b; 32])).collect() })
    }
    fn layer(entries: Vec<LayerEntryV1>) -> Layer {
        Layer { entries }
    }
    fn report(pass: u32, delta_bytes: u64) -> PassReport {
        PassReport { pass, delta_bytes, sent_bytes: delta_bytes, duration: Duration::from_millis(u64::from(pass)) }
    }

    #[test]
    fn only_changed_blocks_are_missing() {
        let have = layer(vec![file("a", &[1, 2, 3]), file("b", &[1])]);
        let want = layer(vec![file("a", &[1, 9, 3, 4, 0]), file("c", &[1])]);
        assert_eq!(missing_blocks(&have, &want), [(0, 1), (0, 3), (1, 0)]);
        assert_eq!(missing_blocks(&want, &want), []);
    }

    #[test]
    fn type_change_removes_the_entry_and_its_hard_links() {
        let link = |path, of: &str| entry(path, LayerKindV1::Hardlink { of: of.into() });
        let have = layer(vec![
            entry("a", LayerKindV1::Dir),
            file("a-b", &[1]),
            file("a/x", &[1]),
            file("f", &[1]),
            link("g", "a/x"),
            link("h", "f"),
        ]);
        let want = layer(vec![file("a", &[]), file("a-b", &[2]), file("f", &[3]), link("g", "a/x"), link("h", "f")]);
        assert_eq!(paths_to_remove(&have, &want), [b"a".to_vec(), b"g".to_vec()]);
    }

    #[test]
    fn only_changed_paths_are_rewritten() {
        let link = |path, of: &str| entry(path, LayerKindV1::Hardlink { of: of.into() });
        let root = || entry("", LayerKindV1::Dir);
        let dir = |path| entry(path, LayerKindV1::Dir);
        let have = layer(vec![root(), dir("a"), file("a/x", &[1]), file("a/y", &[1]), dir("b"), file("b/f", &[1])]);
        assert!(changed_paths(&have, &have).is_empty());
        let grown = layer(vec![root(), dir("a"), file("a/x", &[2]), file("a/y", &[1]), dir("b"), file("b/f", &[1])]);
        assert_eq!(changed_paths(&have, &grown), [b"a/x".to_vec()].into());
        let fewer = layer(vec![root(), dir("a"), file("a/x", &[1]), dir("b"), file("b/f", &[1]), file("b/g", &[])]);
        assert_eq!(changed_paths(&have, &fewer), [b"a".to_vec(), b"b".to_vec(), b"b/g".to_vec()].into());
        // When a file is replaced, its hard link is removed and created again, too.
        let linked = |first| layer(vec![root(), first, dir("b"), link("b/l", "a")]);
        let all = ["", "a", "b", "b/l"].map(|path| path.as_bytes().to_vec());
        assert_eq!(changed_paths(&linked(file("a", &[1])), &linked(entry("a", LayerKindV1::Fifo))), all.into());
    }

    #[test]
    fn freezes_on_small_delta_no_progress_or_pass_limit() {
        const GIB: u64 = 1 << 30;
        assert_eq!(next_step(&[]), NextStep::Repeat);
        assert_eq!(next_step(&[report(1, GIB)]), NextStep::Repeat);
        assert_eq!(next_step(&[report(1, 100)]), NextStep::Freeze);
        assert_eq!(next_step(&[report(1, GIB), report(2, GIB / 2)]), NextStep::Repeat);
        assert_eq!(next_step(&[report(1, GIB), report(2, GIB)]), NextStep::Freeze);
        let shrinking: Vec<_> = (1..=8).map(|n| report(n, GIB << (20 - n))).collect();
        assert_eq!(next_step(&shrinking), NextStep::Freeze);
    }
}
