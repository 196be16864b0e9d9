//! Key-value stores under the last-copy rule.

use std::collections::BTreeSet;

use async_trait::async_trait;
use fabric::model::Role;
use fabric::{NodeId, Refusal};
use smartnode_cluster::{DataStore, Handover, LastCopy};
use smartnode_kv::parse_store_id;

use crate::replica::declared_stores;
use crate::service::KvService;

/// The stores on the replicas that responded.
#[derive(Default)]
struct Survey {
    /// Stores on the departing nodes.
    departing: BTreeSet<String>,
    /// Stores on the remaining nodes, each with all its keys.
    complete: BTreeSet<String>,
    /// Stores that an app may use, or that any remaining node has.
    known: BTreeSet<String>,
    /// Whether a departing node did not respond. It may have acknowledged writes while the others were down.
    may_miss_writes: bool,
}

impl Survey {
    fn last_copies(&self) -> Vec<LastCopy> {
        let classify = |store: &String| {
            let (tenant, name) = parse_store_id(store)?;
            let name = format!("key-value store {tenant}/{name}");
            match (self.complete.contains(store), self.departing.contains(store)) {
                (false, true) => Some(LastCopy::certain(name)),
                _ if !self.may_miss_writes => None,
                (false, false) => Some(LastCopy::possible(name)),
                (true, _) => Some(LastCopy::possible(format!("recent writes to {name}"))),
            }
        };
        self.known.union(&self.departing).filter_map(classify).collect()
    }
}

#[async_trait]
impl DataStore for KvService {
    fn name(&self) -> &'static str {
        "key-value stores"
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let (cluster, group) = (&self.cluster, self.cluster.ledger().raft_group());
        let replicas = [&group.voters[..], &group.standbys[..]].concat();
        let mut survey = Survey { known: cluster.ledger().read(declared_stores), ..Survey::default() };
        let is_unused = survey.known.is_empty() && !self.replica.is_created();
        // A dead voter is replaced without a handover, so it may have writes although it is no longer a replica.
        let alive = cluster.membership().active();
        survey.may_miss_writes = cluster.ledger().read(|state| {
            let mut dead = nodes.iter().filter(|node| **node != cluster.me() && !alive.contains_key(*node));
            dead.any(|node| state.nodes.get(node).is_some_and(|it| it.role == Role::Voter))
        });
        let is_affected = survey.may_miss_writes || replicas.iter().any(|node| nodes.contains(node));
        if is_unused || cluster.role() != Role::Voter || !is_affected {
            return Ok(Vec::new());
        }
        for node in replicas {
            match self.replica.list_stores(node).await {
                None => survey.may_miss_writes |= nodes.contains(&node),
                Some((stores, _)) if nodes.contains(&node) => survey.departing.extend(stores),
                Some((stores, is_complete)) => {
                    survey.complete.extend(stores.iter().filter(|_| is_complete).cloned());
                    survey.known.extend(stores);
                }
            }
        }
        Ok(survey.last_copies())
    }

    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        self.replica.hand_over(&handover.successors).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_without_a_complete_remaining_replica_are_named() {
        let stores = |names: &[&str]| names.iter().map(|name| format!("acme.1/{name}")).collect();
        let (departing, complete, known) = (stores(&["a", "b"]), stores(&["b"]), stores(&["b", "c"]));
        let survey = Survey { departing, complete, known, ..Survey::default() };
        assert_eq!(survey.last_copies(), [LastCopy::certain("key-value store acme/a")]);
        let possible = ["recent writes to key-value store acme/b", "key-value store acme/c"].map(LastCopy::possible);
        assert_eq!(Survey { may_miss_writes: true, ..survey }.last_copies()[1..], possible);
    }
}
