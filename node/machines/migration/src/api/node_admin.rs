//! Admin API for changing a node's zone and labels, and for relocating machines and volumes after nodes are dedicated
//! to a tenant.

use std::sync::{Arc, Weak};

use fabric::NodeId;
use fabric::model::NodeRecord;
use raft_store::command::{Command, LabelPatch, NodePatch};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{OperationState, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{ItemResponse, Node, UpdateNode};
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

pub(crate) fn routes(handle: &Weak<Migrator>) -> Vec<Route> {
    vec![
        bind_method(ops::UpdateNode, handle, Migrator::update_node),
        bind_method(ops::Relocate, handle, Migrator::relocate),
    ]
}

impl Migrator {
    async fn update_node(
        self: Arc<Self>,
        write: Write,
        PathParams(node): PathParams<String>,
        JsonBody(update): JsonBody<UpdateNode>,
    ) -> Result<WithEtag<ItemResponse<Node>>> {
        require_operator(&write.caller)?;
        let ledger = self.cluster.ledger();
        ledger.linearizable().await?;
        let current = find_node(&self.cluster, &node)?;
        let (node, update) = (current.id, if update.approve { with_current_values(update, current) } else { update });
        let labels = LabelPatch { set: update.labels, remove: update.remove_labels };
        let patch = Box::new(NodePatch { zone: update.zone.clone(), labels: labels.clone(), ..NodePatch::default() });
        let outcome = self
            .requests
            .write(&write, Command::UpdateNode { node, patch, expected_revision: write.if_revision })
            .await?;
        let mut record = ledger.as_written(&outcome, find_node(&self.cluster, &node.to_string())?);
        if write.dry_run {
            record.zone = update.zone.unwrap_or(record.zone);
            labels.remove.iter().for_each(|key| _ = record.labels.remove(key));
            record.labels.extend(labels.set);
        }
        let one = self.requests.single_item(node_view(&self.cluster, &ledger.status(), record));
        Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
    }

    async fn relocate(self: Arc<Self>, write: Write, params: Params<ops::Relocate>) -> Result<Accepted> {
        require_operator(&write.caller)?;
        let node = params.get::<String>(ops::RelocateQuery::NODE, "a name or id")?;
        let node = node.as_deref();
        let arguments = ["relocate", node.unwrap_or_default()];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &arguments));
        if let Some(view) =
            self.requests.operations().find_by_request(request)?.filter(|view| view.state != OperationState::Failed)
        {
            return Ok(Accepted(view.into()));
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
            let plan = self.requests.dry_run_operation("relocate", (None, &subject), (moves, volumes))?;
            return Ok(Accepted(plan.into()));
        }
        let migrator = self.to_arc();
        let operation = self.requests.spawn_operation(
            (&write, request),
            ("relocate", None, subject.as_str()),
            move |progress| async move {
                let result = drain::relocate(&migrator, &nodes, &progress).await;
                progress.finish(result);
            },
        )?;
        Ok(Accepted(operation.into()))
    }
}
