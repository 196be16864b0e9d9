//! Uploads under the last-copy rule. A running deployment needs its chunks. All others are a cache, which clients refill.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{Name, Role};
use fabric::{Digest, NodeId, Refusal};
use raft_store::command::DeploymentKey;
use serde_json::Value;
use smartnode_cluster::{DataStore, Handover, LastCopy};

use crate::deployer::Deployer;
use crate::encoding::unpack;

/// Interval for replacing lost copies and removing old chunks.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of nodes tried per deployment, since a disk may be full.
const ATTEMPTS_MAX: usize = 3;

/// Finds the chunks of a request. Every kind of request lists them as arrays of digests.
fn collect_chunks(value: &Value, chunks: &mut BTreeSet<Digest>) {
    match value {
        Value::Array(items) => {
            chunks.extend(items.iter().filter_map(|item| item.as_str()?.parse::<Digest>().ok()));
            items.iter().for_each(|item| collect_chunks(item, chunks));
        }
        Value::Object(fields) => fields.values().for_each(|field| collect_chunks(field, chunks)),
        _ => {}
    }
}

/// Keeps the chunks of running deployments on two nodes, and removes old chunks, until the node stops.
pub(crate) async fn maintain(deployer: Arc<Deployer>) {
    let work = async {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            for (key, chunks) in deployer.needed_chunks() {
                let peers = deployer.chunk_peers(&key.tenant);
                // This also restarts their retention.
                if let Err(error) = deployer.copy_chunks(&key.tenant, chunks, &peers).await {
                    tracing::debug!(%error, "failed to replicate the uploads of a deployment");
                }
            }
            // Slow copies can outlast the short retention on a full disk, so restart it again.
            for (key, chunks) in deployer.needed_chunks() {
                let _ = deployer.chunks_missing_on(deployer.cluster.me(), &key.tenant, &chunks).await;
            }
            deployer.remove_expired_chunks().await;
        }
    };
    deployer.cluster.shutdown().run_until_cancelled(work).await;
}

impl Deployer {
    /// The chunks of each running deployment.
    fn needed_chunks(&self) -> Vec<(DeploymentKey, Vec<Digest>)> {
        if self.cluster.role() != Role::Voter || self.uploads_root().is_none() {
            return Vec::new();
        }
        let tasks: Vec<(DeploymentKey, Vec<u8>)> = self.cluster.ledger().read(|state| {
            state.deployments.values().filter_map(|it| Some((it.key.clone(), it.running()?.task.clone()))).collect()
        });
        let needed = tasks.into_iter().map(|(key, task)| {
            let mut chunks = BTreeSet::new();
            collect_chunks(&unpack::<Value>(&task).unwrap_or_default(), &mut chunks);
            (key, chunks.into_iter().collect())
        });
        needed.collect()
    }

    /// Those of `chunks` for which none of `nodes` confirms a copy.
    async fn missing_on_all(&self, tenant: &Name, mut chunks: Vec<Digest>, nodes: &[NodeId]) -> Vec<Digest> {
        for node in nodes {
            chunks = self.chunks_missing_on(*node, tenant, &chunks).await.unwrap_or(chunks);
        }
        chunks
    }

    /// Ensures that each of `chunks` that this node has is also on one of `nodes`.
    async fn copy_chunks(&self, tenant: &Name, mut chunks: Vec<Digest>, nodes: &[NodeId]) -> Result<(), Refusal> {
        let absent = BTreeSet::from_iter(self.chunks_missing_on(self.cluster.me(), tenant, &chunks).await?);
        chunks.retain(|digest| !absent.contains(digest));
        for digest in self.missing_on_all(tenant, chunks, nodes).await {
            if let Some(content) = self.read_local_chunk(tenant, digest).await.map_err(|it| *it.refusal)? {
                self.send_chunk(tenant, content, &nodes[..nodes.len().min(ATTEMPTS_MAX)]).await?;
            }
        }
        Ok(())
    }
}

#[async_trait]
impl DataStore for Deployer {
    fn name(&self) -> &'static str {
        "uploads"
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let mut found = Vec::new();
        for (DeploymentKey { tenant, name, .. }, chunks) in self.needed_chunks() {
            let mut remaining = [vec![self.cluster.me()], self.chunk_peers(&tenant)].concat();
            remaining.retain(|node| !nodes.contains(node));
            if !self.missing_on_all(&tenant, chunks, &remaining).await.is_empty() {
                let description = format!("the uploads of deployment {tenant}/{name}");
                found.push(LastCopy { description, is_certain: true });
            }
        }
        Ok(found)
    }

    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        for (key, chunks) in self.needed_chunks() {
            self.copy_chunks(&key.tenant, chunks, &handover.successors).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_lists_are_found_at_any_depth() {
        let [code, folder, image] = [1, 2, 3].map(|byte| Digest([byte; 32]));
        let task = serde_json::json!({ "code": [code], "image": image, "folders": [["a", { "chunks": [folder] }]] });
        let mut chunks = BTreeSet::new();
        collect_chunks(&task, &mut chunks);
        assert_eq!(chunks, BTreeSet::from([code, folder]));
    }
}
