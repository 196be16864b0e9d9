//! Applies the last-copy rule to logs, usage records, the audit logs and sink queues. Bills and sink queues are in the
//! merge store, which is handed over after the others.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use fabric::model::Role;
use fabric::{Code, NodeId, Refusal, human};
use futures_util::future::join_all;
use smartnode_cluster::{DataStore, Departure, Handover, LastCopy};

use crate::audit_repair;
use crate::handle::Telemetry;
use crate::logs::inventory::{log_store, members};
use crate::logs::{repair, ship};
use crate::traffic::handover::AccessLogs;

struct Logs(Weak<Telemetry>);
struct Audit(Weak<Telemetry>);
struct Usage(Weak<Telemetry>);
struct SinkQueues(Weak<Telemetry>);

pub(crate) fn data_stores(handle: &Weak<Telemetry>) -> Vec<Arc<dyn DataStore>> {
    vec![
        Arc::new(Logs(handle.clone())),
        Arc::new(AccessLogs::new(handle.clone())),
        Arc::new(Audit(handle.clone())),
        Arc::new(Usage(handle.clone())),
        Arc::new(SinkQueues(handle.clone())),
    ]
}

pub(crate) fn upgrade(handle: &Weak<Telemetry>) -> Result<Arc<Telemetry>, Refusal> {
    handle.upgrade().ok_or_else(|| Refusal::new(Code::NotReady, "this node is stopping"))
}

fn is_last_pass_of_removal(handover: &Handover) -> bool {
    handover.is_final && handover.departure == Departure::Removal
}

#[async_trait]
impl DataStore for Logs {
    fn name(&self) -> &'static str {
        "logs"
    }

    fn holds_user_data(&self) -> bool {
        false
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let telemetry = upgrade(&self.0)?;
        if log_store(&telemetry).is_err() || !members(&telemetry.cluster).iter().any(|node| nodes.contains(node)) {
            return Ok(Vec::new());
        }
        repair::last_copies(&telemetry, nodes).await
    }

    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        let (telemetry, mut shipped) = (upgrade(&self.0)?, Ok(()));
        if handover.departure == Departure::Removal && telemetry.logs.store.get().is_some() {
            shipped = ship::flush_all(&telemetry).await;
        }
        repair::hand_over(&telemetry, handover).await?;
        shipped
    }
}

#[async_trait]
impl DataStore for Audit {
    fn name(&self) -> &'static str {
        "audit logs"
    }

    fn holds_user_data(&self) -> bool {
        false
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let telemetry = upgrade(&self.0)?;
        audit_repair::last_copies(&telemetry, nodes).await
    }

    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        let telemetry = upgrade(&self.0)?;
        audit_repair::hand_over(&telemetry, &handover.successors).await?;
        if is_last_pass_of_removal(handover) {
            telemetry.hand_over_denials(&handover.successors).await?;
        }
        Ok(())
    }
}

async fn unreported_usage(telemetry: &Telemetry, node: NodeId) -> Option<LastCopy> {
    let record =
        telemetry.cluster.ledger().read(|state| state.nodes.get(&node).filter(|_| !state.is_witness(node)).cloned());
    let name = record?.name;
    match telemetry.count_unsent(node).await {
        Some(0) => None,
        Some(count) => Some(LastCopy::certain(format!("{} of node {name}", human::count(count, "usage record")))),
        None => Some(LastCopy::possible(format!("the latest usage that node {name} metered"))),
    }
}

#[async_trait]
impl DataStore for Usage {
    fn name(&self) -> &'static str {
        "usage records"
    }

    fn holds_user_data(&self) -> bool {
        false
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let telemetry = upgrade(&self.0)?;
        let checks: Vec<_> = nodes.iter().map(|node| unreported_usage(&telemetry, *node)).collect();
        Ok(join_all(checks).await.into_iter().flatten().collect())
    }

    /// A drained or demoted node keeps its records, and reports them at the end of the hour.
    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        let telemetry = upgrade(&self.0)?;
        if is_last_pass_of_removal(handover) { telemetry.close_usage().await } else { Ok(()) }
    }
}

#[async_trait]
impl DataStore for SinkQueues {
    fn name(&self) -> &'static str {
        "sink queues"
    }

    fn holds_user_data(&self) -> bool {
        false
    }

    /// A live node replicates its queues at once. One that is down may have queued messages alone, as in a partition.
    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let telemetry = upgrade(&self.0)?;
        let (cluster, alive) = (&telemetry.cluster, telemetry.cluster.membership().active());
        Ok(cluster.ledger().read(|state| {
            let has_sinks = state.sinks().next().is_some();
            let down = nodes.iter().filter(|node| has_sinks && **node != cluster.me() && !alive.contains_key(*node));
            let voters = down.filter_map(|node| state.nodes.get(node)).filter(|node| node.role == Role::Voter);
            voters
                .map(|node| LastCopy::possible(format!("messages that node {} queued for sinks", node.name)))
                .collect()
        }))
    }

    /// The merge store hands the queues over.
    async fn hand_over(&self, _: &Handover) -> Result<(), Refusal> {
        Ok(())
    }
}
