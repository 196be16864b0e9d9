//! Decides which copies of a volume set the ledger lists after a sync. No IO.
//!
//! The ledger changes one volume per entry, and the primary may die between two entries. A node that has the whole set
//! therefore stays listed until its replacement is listed for every member.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use fabric::NodeId;
use fabric::model::VOLUME_COPIES_MAX;

/// The copies of one member after a sync.
#[derive(Debug, Clone)]
pub(crate) struct MemberCopies {
    /// The configured number of copies.
    pub wanted: usize,
    /// Listed nodes that still have their copy.
    pub listed: BTreeSet<NodeId>,
    /// Nodes that have committed this sync.
    pub committed: BTreeSet<NodeId>,
}

impl MemberCopies {
    fn has(&self, node: &NodeId) -> bool {
        self.listed.contains(node) || self.committed.contains(node)
    }
}

/// The lists to publish, in order, each with the index of its member. `chosen` are the preferred nodes, best first.
pub(crate) fn publish_steps(members: &[MemberCopies], chosen: &[NodeId]) -> Vec<(usize, BTreeSet<NodeId>)> {
    let rank = |node: &NodeId| {
        let coverage = members.iter().filter(|member| member.has(node)).count();
        let is_current = members.iter().any(|member| member.committed.contains(node));
        (Reverse(coverage), !is_current, chosen.iter().position(|other| other == node).unwrap_or(usize::MAX))
    };
    let (mut additions, mut removals) = (Vec::new(), Vec::new());
    for (index, member) in members.iter().enumerate() {
        let mut nodes: Vec<NodeId> = member.listed.union(&member.committed).copied().collect();
        nodes.sort_by_key(rank);
        let (selected, surplus) = nodes.split_at(member.wanted.min(nodes.len()));
        if members.len() > 1 {
            let both = selected.iter().chain(surplus.iter().filter(|node| member.listed.contains(node)));
            additions.push((index, both.take(VOLUME_COPIES_MAX as usize).copied().collect()));
        }
        removals.push((index, selected.iter().copied().collect()));
    }
    [additions, removals].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes<T: FromIterator<NodeId>>(numbers: &[u8]) -> T {
        numbers.iter().map(|number| NodeId([*number; 32])).collect()
    }

    fn member(wanted: usize, listed: &[u8], committed: &[u8]) -> MemberCopies {
        MemberCopies { wanted, listed: nodes(listed), committed: nodes(committed) }
    }

    /// The final lists. Asserts that some node is listed for all members after every step.
    fn publish(members: &[MemberCopies], chosen: &[u8]) -> Vec<Vec<u8>> {
        let mut ledger: Vec<_> = members.iter().map(|member| member.listed.clone()).collect();
        for (index, list) in publish_steps(members, &nodes::<Vec<_>>(chosen)) {
            ledger[index] = list;
            assert!(ledger[0].iter().any(|node| ledger.iter().all(|list| list.contains(node))), "{ledger:?}");
        }
        ledger.iter().map(|list| list.iter().map(|node| node.0[0]).collect()).collect()
    }

    #[test]
    fn a_copy_is_listed_until_it_is_replaced() {
        assert_eq!(publish(&[member(2, &[1, 2], &[2])], &[2, 3]), [[1, 2]]);
        assert_eq!(publish(&[member(2, &[1, 2], &[2, 3])], &[2, 3]), [[2, 3]]);
        assert_eq!(publish(&[member(1, &[1, 2], &[1, 2, 3])], &[3]), [[3]]);
    }

    #[test]
    fn a_complete_set_is_only_replaced_by_a_complete_set() {
        assert_eq!(publish(&[member(1, &[1], &[2]), member(1, &[1], &[])], &[2]), [[1], [1]]);
        assert_eq!(publish(&[member(1, &[1], &[2]), member(1, &[1], &[2])], &[2]), [[2], [2]]);
    }

    #[test]
    fn members_with_different_copy_counts_keep_a_common_node() {
        assert_eq!(publish(&[member(2, &[1, 2], &[3, 4]), member(1, &[2], &[])], &[3, 4]), [vec![2, 3], vec![2]]);
    }
}
