//! Invariant I9, for cluster membership: once faults stop, each node lists exactly the existing nodes and has their
//! gossip state. All nodes agree on the voters, and the number of voters matches the target.
//!
//! `machines_once` checks that each machine has one instance, and `same_state` that ledger states agree.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::Role;
use raft_store::voters;

use crate::ids::HostId;

/// One host's view of the other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    pub node: NodeId,
    /// Nodes that its membership considers alive.
    pub alive: BTreeSet<NodeId>,
    /// Nodes for which it has gossip state.
    pub gossiped: BTreeSet<NodeId>,
    /// The voters according to its ledger.
    pub voters: BTreeSet<NodeId>,
    /// The nodes and their roles according to its ledger. `None` if it holds only part of the ledger.
    pub nodes: Option<BTreeMap<NodeId, Role>>,
}

fn short_ids(nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
    nodes.into_iter().map(|node| node.short()).collect()
}

/// Describes all violations by the hosts that are up.
pub fn check(views: &BTreeMap<HostId, View>) -> Vec<String> {
    let mut violations = Vec::new();
    let hosts: BTreeSet<NodeId> = views.values().map(|view| view.node).collect();
    let reference = views.values().next().map(|view| &view.voters);
    for (host, view) in views {
        let View { node, alive, gossiped, voters, nodes } = view;
        let unexpected = |known: &BTreeSet<NodeId>| short_ids(known.difference(&hosts).copied());
        let missing =
            |known: &BTreeSet<NodeId>| short_ids(hosts.difference(known).copied().filter(|other| other != node));
        let listed = nodes.as_ref().map(|nodes| nodes.keys().copied().collect::<BTreeSet<_>>());
        let known = [("ledger", listed.as_ref()), ("membership", Some(alive)), ("gossip", Some(gossiped))];
        for (source, known) in known.into_iter().filter_map(|(source, known)| Some((source, known?))) {
            // Gossip may keep a removed node's last state until the removal propagates.
            let extra = if source == "gossip" { Vec::new() } else { unexpected(known) };
            let missing = missing(known);
            if !extra.is_empty() || !missing.is_empty() {
                violations.push(format!(
                    "I9: the {source} on {host} lists unknown nodes {extra:?} and is missing {missing:?}"
                ));
            }
        }
        let eligible = nodes.as_ref().map(|nodes| nodes.values().filter(|role| **role == Role::Voter).count());
        let target =
            eligible.map_or(voters.len(), |eligible| voters::target_voter_count(eligible, &voters::Config::default()));
        if voters.len() != target || !voters.is_subset(&hosts) || Some(voters) != reference {
            let voters = short_ids(voters.iter().copied());
            violations.push(format!(
                "I9: {host} reports voters {voters:?}, expected the same {target} running voters on all hosts"
            ));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(n: u8, alive: &[u8], voters: &[u8]) -> View {
        let node = |n| NodeId([n; 32]);
        let set = |of: &[u8]| of.iter().map(|n| node(*n)).collect::<BTreeSet<_>>();
        let nodes = Some([1, 2].map(|n| (node(n), Role::Voter)).into());
        View { node: node(n), alive: set(alive), gossiped: set(&[1, 2]), voters: set(voters), nodes }
    }

    #[test]
    fn missing_nodes_extra_nodes_and_wrong_voters_are_reported() {
        let views = |one, two| BTreeMap::from([(HostId(1), one), (HostId(2), two)]);
        let good = views(view(1, &[2], &[1]), view(2, &[1, 2], &[1]));
        assert_eq!(check(&good), Vec::<String>::new());
        let found = check(&views(view(1, &[], &[1]), view(2, &[1], &[1, 2])));
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].contains("the membership on h1") && found[0].contains("is missing [\"0202"), "{found:?}");
        assert!(found[1].contains("expected the same 1 running voters"), "{found:?}");
        assert_eq!(check(&views(view(1, &[2], &[1]), view(2, &[1], &[2]))).len(), 1, "they do not agree");
        assert_eq!(check(&views(view(1, &[2], &[7]), view(2, &[1], &[7]))).len(), 2, "a node that is gone votes");
        let mut diverged = good.clone();
        diverged.get_mut(&HostId(2)).unwrap().nodes.as_mut().unwrap().insert(NodeId([7; 32]), Role::Worker);
        diverged.get_mut(&HostId(1)).unwrap().gossiped.remove(&NodeId([2; 32]));
        let found = check(&diverged);
        assert!(
            found[0].contains("the gossip on h1") && found[1].contains("the ledger on h2 lists unknown nodes [\"0707"),
            "{found:?}"
        );
    }
}
