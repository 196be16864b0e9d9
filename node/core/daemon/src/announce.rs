//! Publishes this node's address, capacity, zone and labels to the ledger.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::Code;
use fabric::model::{Capacity, Labels, NodeRecord};
use raft_store::command::{Actor, Command, LabelPatch, NodePatch};
use raft_store::ledger::LedgerError;
use smartnode_agent::Lease;
use smartnode_cluster::{Cluster, sleep_or_shutdown};
use smartnode_settings::cluster_file::ClusterFile;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Retry delay after the ledger has refused a change.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The zone and labels configured at startup. `None` keeps the value in the ledger.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeclaredSettings {
    /// Failure domain.
    pub zone: Option<String>,
    /// The complete set of labels.
    pub labels: Option<Labels>,
}

impl DeclaredSettings {
    /// Stores the settings in the node's file for its next start.
    pub(crate) fn save_to(&self, file: &mut ClusterFile) {
        self.zone.iter().for_each(|zone| file.zone.clone_from(zone));
        self.labels.iter().for_each(|labels| file.labels.clone_from(labels));
    }

    /// Builds the patches that bring this node's ledger record up to date, starting with the address. Each field gets
    /// its own patch, so that a rejected one does not block the others.
    fn pending_patches(&self, record: &NodeRecord, address: String, capacity: Capacity) -> Vec<NodePatch> {
        let none = NodePatch::default;
        let (zone, labels) = self.diff_zone_and_labels(record);
        let all = [
            NodePatch { address: Some(address).filter(|address| *address != record.address), ..none() },
            NodePatch { capacity: Some(capacity).filter(|capacity| *capacity != record.capacity), ..none() },
            NodePatch { zone, ..none() },
            NodePatch { labels, ..none() },
        ];
        all.into_iter().filter(|patch| *patch != none()).collect()
    }

    /// The declared zone and labels, where they differ from the ledger.
    fn diff_zone_and_labels(&self, record: &NodeRecord) -> (Option<String>, LabelPatch) {
        let zone = self.zone.clone().filter(|zone| *zone != record.zone);
        let labels = self.labels.as_ref().filter(|labels| **labels != record.labels);
        let labels = labels.map_or_else(LabelPatch::default, |labels| LabelPatch {
            set: labels.clone(),
            remove: record.labels.keys().filter(|key| !labels.contains_key(*key)).cloned().collect(),
        });
        (zone, labels)
    }
}

/// After each start, reports to the ledger that this node is back, with its address, capacity, zone and labels. Then
/// reports every address change.
pub(crate) async fn announce(cluster: Cluster, lease: Lease, offered: Capacity, mut declared: DeclaredSettings) {
    let (mut renewals, mut addresses) = (lease.subscribe(), cluster.advertise().subscribe());
    let mut logged = BTreeSet::new();
    loop {
        let mut refused = false;
        let address = addresses.borrow_and_update().to_string();
        // Catch up first: the local replica may not yet contain the planned downtime that this node announced before it
        // restarted.
        let is_caught_up = cluster.ledger().linearizable().await.is_ok();
        let record = cluster.ledger().read(|state| state.nodes.get(&cluster.me()).cloned());
        if let Some(record) = record.filter(|_| is_caught_up) {
            let mut done = true;
            for patch in declared.pending_patches(&record, address, offered) {
                let update =
                    Command::UpdateNode { node: cluster.me(), patch: Box::new(patch), expected_revision: None };
                match cluster.ledger().write(Actor::system(cluster.me()), None, update).await {
                    Ok(_) => {}
                    Err(LedgerError::Refused(refusal)) if refusal.code == Code::Denied => {
                        if logged.insert(refusal.message.clone()) {
                            tracing::warn!(reason = %refusal, "ignored a setting in this node's configuration because the cluster denied the change");
                        }
                    }
                    Err(LedgerError::Refused(refusal)) => {
                        refused = true;
                        // Each reason is logged once, since the node tries again for as long as it runs.
                        if logged.insert(refusal.message.clone()) {
                            tracing::warn!(reason = %refusal, "the cluster rejected this node's settings update");
                        }
                    }
                    Err(_) => done = false,
                }
            }
            if record.absent_until_ms.is_some() {
                done &= lease.end_absence().await;
            }
            match (done, refused) {
                (true, false) => {
                    // Apply the configured zone and labels only once per start, so that later changes by an operator
                    // are not overwritten.
                    declared = DeclaredSettings::default();
                    let Some(Ok(())) = cluster.unless_shutdown(addresses.changed()).await else { return };
                    continue;
                }
                // The delay is long: each attempt adds a ledger entry, and the result will not change soon.
                (true, true) if !sleep_or_shutdown(&cluster, REFUSED_RETRY_DELAY).await => return,
                _ => {}
            }
        }
        // The attempt may have failed only because the node had no lease, so retry as soon as the lease is renewed.
        tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => return,
            changed = renewals.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_DELAY) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;

    use super::*;

    #[test]
    fn declared_settings_replace_those_in_the_ledger() {
        let labels = |pairs: &[(&str, &str)]| -> Labels {
            pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect()
        };
        let record = NodeRecord { zone: "a".into(), labels: labels(&[("disk", "ssd"), ("old", "")]), ..node_record() };
        assert_eq!(DeclaredSettings::default().diff_zone_and_labels(&record), (None, LabelPatch::default()));
        let same = DeclaredSettings { zone: Some("a".into()), labels: Some(record.labels.clone()) };
        assert_eq!(same.diff_zone_and_labels(&record), (None, LabelPatch::default()));
        let other = DeclaredSettings { zone: Some("b".into()), labels: Some(labels(&[("disk", "hdd")])) };
        let (zone, patch) = other.diff_zone_and_labels(&record);
        assert_eq!((zone.as_deref(), patch.set), (Some("b"), labels(&[("disk", "hdd")])));
        assert_eq!(patch.remove.into_iter().collect::<Vec<_>>(), ["old"]);
    }

    #[test]
    fn changes_are_sent_separately_with_address_first() {
        let record = node_record();
        let declared = DeclaredSettings { zone: Some("b".into()), labels: None };
        assert_eq!(DeclaredSettings::default().pending_patches(&record, record.address.clone(), record.capacity), []);
        let capacity = Capacity { cpu_millis: record.capacity.cpu_millis + 1, ..record.capacity };
        let changes = declared.pending_patches(&record, "127.0.0.2:7420".into(), capacity);
        let none = NodePatch::default;
        assert_eq!(
            changes,
            [
                NodePatch { address: Some("127.0.0.2:7420".into()), ..none() },
                NodePatch { capacity: Some(capacity), ..none() },
                NodePatch { zone: Some("b".into()), ..none() },
            ]
        );
    }

    fn node_record() -> NodeRecord {
        let record = NodeRecord::new((NodeId([1; 32]), [1; 32]), "n1".parse().unwrap(), fabric::model::Role::Voter);
        NodeRecord { address: "127.0.0.1:7420".into(), ..record }
    }
}
