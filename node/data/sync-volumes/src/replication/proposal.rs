//! Decides which copies the ledger should drop or admit.

use std::collections::BTreeSet;

use fabric::NodeId;
use fabric::model::{CopyChange, CopySet, CopyState};

use super::{Progress, Report};

/// Changes to one node's copies, which the ledger must apply all or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    pub node: NodeId,
    /// One for each volume of the group, in order.
    pub changes: Vec<Option<CopyChange>>,
}

/// The next change for the volumes of a placement group. A node is dropped from all of them together, and admitted to
/// all of them together, so that its fallbacks are from one instant.
pub fn next_proposal(group: &[(&CopySet, &Report)]) -> Option<Proposal> {
    if group.iter().any(|(set, report)| set.version != report.version) {
        return None;
    }
    let nodes: BTreeSet<NodeId> = group.iter().flat_map(|(set, _)| set.copies.keys().copied()).collect();
    let proposals = nodes.into_iter().map(|node| Proposal { node, changes: changes_for(group, node) });
    let proposals = proposals.filter(|proposal| proposal.changes.iter().any(Option::is_some));
    // Drops come first, since flushes are waiting for them.
    proposals.min_by_key(|proposal| !proposal.changes.contains(&Some(CopyChange::Drop)))
}

fn changes_for(group: &[(&CopySet, &Report)], node: NodeId) -> Vec<Option<CopyChange>> {
    let copy =
        |(set, report): &(&CopySet, &Report)| Some((*set.copies.get(&node)?, report.copies.get(&node)?.progress));
    let copies: Vec<Option<(CopyState, Progress)>> = group.iter().map(copy).collect();
    let has = |progress: Progress| copies.iter().flatten().any(|copy| copy.1 == progress);
    let is_stalled = has(Progress::Stalled) || has(Progress::Replaced);
    // Dropping the last copy of a strict volume would release no flush, and rule out its promotion.
    let may_drop = has(Progress::Replaced) || group.iter().all(|(set, _)| !set.is_strict || !set.in_sync().eq([node]));
    let is_behind = |(state, _): &(CopyState, Progress)| matches!(state, CopyState::Behind { .. });
    let is_caught_up =
        |(_, progress): &(_, Progress)| matches!(progress, Progress::CaughtUp { .. } | Progress::Current);
    let may_await = copies.iter().flatten().all(is_caught_up);
    let may_admit = copies.iter().flatten().all(|copy| !is_behind(copy) && copy.1 == Progress::Current);
    let change = |copy: &Option<(CopyState, Progress)>| match (*copy)? {
        (CopyState::InSync { .. }, _) if is_stalled && may_drop => Some(CopyChange::Drop),
        (CopyState::Joining { .. }, _) if is_stalled => Some(CopyChange::Drop),
        (CopyState::Joining { .. }, _) if may_admit => Some(CopyChange::Admit),
        (CopyState::Behind { .. }, Progress::CaughtUp { store }) if may_await => Some(CopyChange::Await(store)),
        _ => None,
    };
    copies.iter().map(change).collect()
}
