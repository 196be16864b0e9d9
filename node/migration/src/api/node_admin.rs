//! Admin API for changing a node's zone and labels, and for relocating machines and volumes after nodes are dedicated
//! to a tenant.

use async_trait::async_trait;
use fabric::NodeId;
use fabric::model::NodeRecord;
use raft_store::codes;
use raft_store::command::{Command, LabelPatch, NodePatch};
use raft_store::state::NODE_LOCKS_LEVEL;
use smartnode_api_types::backend::{NodeAdminBackend, NodeView, One, OperationState, OperationView, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::UpdateNode;
use smartnode_cluster::{IdempotentRequest, find_node, node_view};
use smartnode_volumes::Selection;

use crate::migrator::Migrator;
use crate::{drain, eviction};

/// Approves a node's zone and labels by setting them to their current values.
fn with_current_values(mut update: UpdateNode, node: NodeRecord) -> UpdateNode {
    update.zone.get_or_insert(node.zone);
    for (key, value) in node.labels {
        if !update.remove_labels.contains(&key) {
            update.labels.entry(key).or_insert(value);
        }
    }
    if update.labels.is_empty() && update.remove_labels.is_empty() {
        // An empty patch would not lock the labels. No label has an empty key.
        update.remove_labels.push(String::new());
    }
    update
}

#[async_trait]
impl NodeAdminBackend for Migrator {
    async fn update_node(&self, write: &Write, node: &str, update: UpdateNode) -> Result<One<NodeView>> {
        let ledger = self.cluster.ledger();
        ledger.linearizable().await?;
        // Below this feature level, the ledger would apply the change but not lock the setting.
        if ledger.read(|state| state.settings.feature_level) < NODE_LOCKS_LEVEL {
            return Err(Failure::new(
                codes::FEATURE_LEVEL,
                "cannot lock node settings: some nodes run an earlier version",
            )
            .hint("upgrade them first: `smartnode node list` shows versions"));
        }
        let current = find_node(&self.cluster, node)?;
        let (node, update) = (current.id, if update.approve { with_current_values(update, current) } else { update });
        let labels = LabelPatch { set: update.labels, remove: update.remove_labels };
        let patch = Box::new(NodePatch { zone: update.zone.clone(), labels: labels.clone(), ..NodePatch::default() });
        let outcome = self
            .requests
            .write(write, Command::UpdateNode { node, patch, expected_revision: write.if_revision })
            .await?;
        let mut record = ledger.as_written(&outcome, find_node(&self.cluster, &node.to_string())?);
        if write.dry_run {
            record.zone = update.zone.unwrap_or(record.zone);
            labels.remove.iter().for_each(|key| _ = record.labels.remove(key));
            record.labels.extend(labels.set);
        }
        Ok(self.requests.single_item(node_view(&self.cluster, &ledger.status(), record)))
    }

    async fn relocate(&self, write: &Write, node: Option<&str>) -> Result<OperationView> {
        let arguments = ["relocate", node.unwrap_or_default()];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &arguments));
        if let Some(view) =
            self.requests.operations().find_by_request(request)?.filter(|view| view.state != OperationState::Failed)
        {
            return Ok(view);
        }
        self.cluster.ledger().linearizable().await?;
        let only = node.map(|node| find_node(&self.cluster, node)).transpose()?;
        let nodes: Vec<NodeId> = self.cluster.ledger().read(|state| {
            let selected = state.nodes.keys().copied().filter(|node| only.as_ref().is_none_or(|only| only.id == *node));
            selected.filter(|node| state.describe_misplaced(*node).is_some()).collect()
        });
        let subject = only.map_or_else(|| "cluster".parse().expect("a valid name"), |node| node.name);
        if write.dry_run {
            let (mut taken, mut moves, mut volumes) = (Default::default(), Vec::new(), Vec::new());
            for node in nodes {
                let groups = self
                    .cluster
                    .ledger()
                    .read(|state| eviction::migration_groups(state, state.misplaced_machines(node)));
                moves.extend(self.plan_moves(node, &groups, &mut taken));
                volumes.extend(self.volumes.plan_evacuation(node, Selection::Misplaced));
            }
            return self.requests.dry_run_operation("relocate", (None, &subject), (moves, volumes));
        }
        let migrator = self.to_arc();
        self.requests.spawn_operation(
            (write, request),
            ("relocate", None, subject.as_str()),
            move |progress| async move {
                let result = drain::relocate(&migrator, &nodes, &progress).await;
                progress.finish(result);
            },
        )
    }
}
