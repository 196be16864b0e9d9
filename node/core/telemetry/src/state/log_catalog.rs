//! Decides, from the inventories of a tenant's log segments, which need another copy, which are lost, and which node
//! forwards each to sinks.

use std::collections::BTreeMap;
use std::ops::Range;

use fabric::{NodeId, records};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::types::LogGap;
use smartnode_log_store::{Extent, ExtentV1, SegmentId, SegmentSummary, SegmentSummaryV1};

/// Number of nodes that retain each line.
pub(crate) const COPIES: usize = 2;
/// This long after its creation, a segment is closed and its origin has published its final size.
const SETTLED_MS: u64 = 2 * 3_600_000;
/// Losses that are at most this far apart are reported as one gap.
const GAP_DISTANCE_MS: u64 = 60_000;
const GAPS_MAX: usize = 100;

/// A sink's progress.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SinkExtentsV1 {
    pub(crate) sink: String,
    /// The forwarded prefix of each segment in the inventory.
    pub(crate) extents: Vec<ExtentV1>,
}

/// The segments of one tenant on one node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct InventoryV1 {
    /// Increases with each inventory of the node.
    pub(crate) taken_ms: u64,
    /// The highest segment number that retention has deleted on the node.
    pub(crate) pruned_to: u64,
    /// Sorted by id.
    pub(crate) segments: Vec<SegmentSummaryV1>,
    pub(crate) forwarded: Vec<SinkExtentsV1>,
}
pub(crate) type Inventory = InventoryV1;

records!(InventoryV1 = (880, 1));

impl InventoryV1 {
    pub(crate) fn find(&self, id: SegmentId) -> Option<usize> {
        self.segments.binary_search_by_key(&id, |it| it.id).ok()
    }

    pub(crate) fn has_same_content(&self, other: &Self) -> bool {
        self.segments == other.segments && (self.segments.is_empty() || self.forwarded == other.forwarded)
    }
}

/// A segment of which a set of nodes has only a prefix, or nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Missing {
    /// The longest known copy. Its `first_ms` is the start of the missing part.
    pub segment: SegmentSummary,
    pub remaining: Extent,
}

/// The number of lines that follow `prefix`.
pub(crate) fn lines_after(whole: Extent, prefix: Extent) -> u64 {
    if prefix.bytes < whole.bytes { whole.lines.saturating_sub(prefix.lines) } else { 0 }
}

/// The inventories of one tenant, including those of former nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Catalog(pub BTreeMap<NodeId, Inventory>);

impl Catalog {
    fn copy_on(&self, node: NodeId, id: SegmentId) -> Option<&SegmentSummary> {
        let inventory = self.0.get(&node)?;
        inventory.segments.get(inventory.find(id)?)
    }

    pub(crate) fn bytes_on(&self, node: NodeId, id: SegmentId) -> u64 {
        self.copy_on(node, id).map_or(0, |it| it.extent.bytes)
    }

    /// How many of `nodes` have all of `segment`.
    pub(crate) fn copies(&self, segment: &SegmentSummary, nodes: &[NodeId]) -> usize {
        let holders = self.0.keys().filter(|node| self.bytes_on(**node, segment.id) >= segment.extent.bytes);
        holders.filter(|node| nodes.contains(node)).count()
    }

    /// Whether retention has reached the segment on any node. It is then neither repaired nor reported as lost.
    pub(crate) fn is_expired(&self, id: SegmentId) -> bool {
        self.0.values().any(|inventory| id.number <= inventory.pruned_to)
    }

    /// The longest prefix of a segment that any node has forwarded to a sink.
    pub(crate) fn forwarded(&self, sink: &str, id: SegmentId) -> Extent {
        let extent = |inventory: &Inventory| {
            inventory.forwarded.iter().find(|it| it.sink == sink)?.extents.get(inventory.find(id)?).copied()
        };
        self.0.values().filter_map(extent).max().unwrap_or_default()
    }

    /// Whether `me` must forward its copy of another origin's segment, given the `available` other nodes. Outdated
    /// inventories can make two nodes forward the same lines.
    pub(crate) fn must_adopt(&self, me: NodeId, segment: &SegmentSummary, available: &[NodeId], now_ms: u64) -> bool {
        let id = segment.id;
        let has_all = |node: NodeId| self.bytes_on(node, id) >= segment.extent.bytes;
        // A node counts the unsent lines that it prunes as dropped.
        let has_pruned = |node: NodeId| self.0.get(&node).is_some_and(|it| id.number <= it.pruned_to);
        let precedes_me = |node: &NodeId| match id.is_from(*node) {
            true => has_all(*node) || has_pruned(*node) || now_ms < id.number.saturating_add(SETTLED_MS),
            false => *node < me && has_all(*node),
        };
        !id.is_from(me) && !available.iter().any(precedes_me)
    }

    /// The lines within `span_ms` that none of `nodes` has, sorted by segment.
    pub(crate) fn missing(&self, nodes: &[NodeId], span_ms: &Range<u64>) -> Vec<Missing> {
        let (present, absent): (Vec<NodeId>, Vec<NodeId>) =
            self.0.keys().copied().partition(|node| nodes.contains(node));
        let mut longest: Vec<SegmentSummary> = absent.iter().flat_map(|node| &self.0[node].segments).copied().collect();
        longest.sort_by_key(|it| (it.id, std::cmp::Reverse(it.extent)));
        longest.dedup_by_key(|it| it.id);
        let check = |mut segment: SegmentSummary| {
            let best = present.iter().filter_map(|node| self.copy_on(*node, segment.id)).max_by_key(|it| it.extent);
            let remaining = best.map_or_else(Extent::default, |it| it.extent);
            segment.first_ms = best.map_or(segment.first_ms, |it| it.last_ms);
            let is_in_span = segment.first_ms < span_ms.end && span_ms.start <= segment.last_ms;
            (is_in_span && lines_after(segment.extent, remaining) > 0).then_some(Missing { segment, remaining })
        };
        longest.into_iter().filter(|it| !self.is_expired(it.id)).filter_map(check).collect()
    }
}

/// Combines missing segments into periods, oldest first.
pub(crate) fn gaps(missing: &[Missing]) -> Vec<LogGap> {
    let (mut missing, mut gaps) = (missing.to_vec(), Vec::<LogGap>::new());
    missing.sort_by_key(|it| it.segment.first_ms);
    for Missing { segment: SegmentSummary { extent, first_ms, last_ms, .. }, remaining } in missing {
        let (lines, is_full) = (lines_after(extent, remaining), gaps.len() == GAPS_MAX);
        match gaps.last_mut() {
            Some(gap) if is_full || first_ms <= gap.last_ms.saturating_add(GAP_DISTANCE_MS) => {
                (gap.last_ms, gap.lines) = (gap.last_ms.max(last_ms), gap.lines.saturating_add(lines));
            }
            _ => gaps.push(LogGap { first_ms, last_ms, lines }),
        }
    }
    gaps
}

/// Describes missing segments, such as `12 log lines of tenant acme from 2026-12-30T06:00:00Z to ...`.
pub(crate) fn describe(tenant: &str, missing: &[Missing]) -> Option<String> {
    let format = |at_ms: u64| jiff::Timestamp::from_second((at_ms / 1_000) as i64).unwrap_or_default();
    let gaps = gaps(missing);
    let (from, to) = (format(gaps.first()?.first_ms), format(gaps.last()?.last_ms));
    let lines = fabric::human::count(gaps.iter().map(|gap| gap.lines as usize).sum(), "log line");
    Some(format!("{lines} of tenant {tenant} from {from} to {to}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId([1; 32]);
    const B: NodeId = NodeId([2; 32]);
    const ORIGIN: NodeId = NodeId([3; 32]);
    const ALWAYS: Range<u64> = 0..u64::MAX;

    fn segment(lines: u64) -> SegmentSummary {
        let extent = Extent { bytes: 10 * lines, lines };
        SegmentSummary { id: SegmentId::new(100, ORIGIN), extent, first_ms: 101, last_ms: 100 + lines }
    }

    fn catalog(copies: &[(NodeId, u64)]) -> Catalog {
        let inventory = |lines| Inventory { segments: vec![segment(lines)], ..Inventory::default() };
        Catalog(copies.iter().map(|(node, lines)| (*node, inventory(*lines))).collect())
    }

    #[test]
    fn gap_is_the_part_that_no_remaining_node_has() {
        let catalog = catalog(&[(ORIGIN, 9), (A, 9), (B, 4)]);
        assert_eq!(catalog.copies(&segment(9), &[A, B]), 1);
        assert_eq!(catalog.missing(&[A], &ALWAYS), []);
        assert_eq!(gaps(&catalog.missing(&[B], &ALWAYS)), [LogGap { first_ms: 104, last_ms: 109, lines: 5 }]);
        assert_eq!(gaps(&catalog.missing(&[], &ALWAYS)), [LogGap { first_ms: 101, last_ms: 109, lines: 9 }]);
        assert!(catalog.missing(&[], &(0..101)).is_empty() && catalog.missing(&[], &(110..200)).is_empty());
    }

    #[test]
    fn pruned_segment_is_not_a_gap() {
        let mut catalog = catalog(&[(ORIGIN, 9)]);
        catalog.0.insert(A, Inventory { pruned_to: 100, ..Inventory::default() });
        assert_eq!(catalog.missing(&[B], &ALWAYS), []);
    }

    #[test]
    fn one_complete_copy_takes_over_forwarding_from_the_origin() {
        let (all, whole) = (catalog(&[(ORIGIN, 4), (A, 9), (B, 9)]), segment(9));
        assert!(!all.must_adopt(A, &whole, &[B, ORIGIN], 200), "the origin's inventory may be outdated");
        assert!(all.must_adopt(A, &whole, &[B, ORIGIN], 200 + SETTLED_MS), "the origin has lost the last lines");
        assert!(all.must_adopt(A, &whole, &[B], 200) && !all.must_adopt(B, &whole, &[A], 200));
        assert!(catalog(&[(A, 4), (B, 9)]).must_adopt(B, &whole, &[A], 200));
    }
}
