//! Stores each node's open records in the merge store, so that a lost node takes at most a minute of usage with it.
//!
//! A node sends a *checkpoint* every 30 seconds, before it reports totals, and when a usage report requests one.
//! Reports read only the store, so the loss of a node withdraws nothing that they have shown.

use std::sync::atomic::Ordering;
use std::time::Duration;

use fabric::{Code, NodeId, Peer, Refusal, RpcKind};
use futures_util::future::join_all;
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{Starting, decode_message, liveness, require_started, require_voter};
use tokio::time::{Instant, timeout};

use super::intake::encode_value;
use super::reporting::ReportingEnv;
use crate::handle::Telemetry;
use crate::state::usage::coverage::UsageCheckpointV1;

/// Carries a [`UsageCheckpointV1`] from any node to a replica.
pub(super) const STORE_CHECKPOINT: RpcKind = 1126;
/// Makes the receiver store a checkpoint, unless its last one is current.
pub(super) const REQUEST_CHECKPOINT: RpcKind = 1127;

/// Checked after each sample, so every third periodic one is stored.
const INTERVAL: Duration = Duration::from_secs(25);
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node waits for its sampler before it responds with the previous sample.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a report waits for nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn serve_store(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let checkpoint: UsageCheckpointV1 = decode_message(&body)?;
    require_started(&starting)?.accept_checkpoint(peer.id, &checkpoint)?;
    Ok(Vec::new())
}

pub(super) async fn serve_request(starting: Starting<Telemetry>, peer: Peer) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let telemetry = require_started(&starting)?;
    match telemetry.wait_for_checkpoint().await {
        true => Ok(Vec::new()),
        false => Err(Refusal::new(Code::NotReady, "failed to store this node's latest usage")),
    }
}

impl Telemetry {
    /// Saves the meter and sends a checkpoint to `replica`.
    pub(super) async fn send_checkpoint(&self, replica: NodeId) -> Result<(), Refusal> {
        let index = self.ledger_index();
        let checkpoint = self.meter().checkpoint(index);
        let body = encode_value(&checkpoint)?;
        if !self.save_meter() {
            return Err(Refusal::new(Code::NotReady, "failed to save usage"));
        }
        if replica == self.cluster.me() {
            self.accept_checkpoint(replica, &checkpoint)?;
        } else {
            self.cluster.call(replica, STORE_CHECKPOINT, body, STORE_TIMEOUT).await?;
        }
        self.meter().coverage.gaps.retain(|gap| !checkpoint.gaps.contains(gap));
        self.checkpoints.stored.send_modify(|stored| *stored = checkpoint.version.max(*stored));
        Ok(())
    }

    /// Returns whether a replica has stored a checkpoint.
    async fn store_checkpoint(&self) -> bool {
        let (store, me) = (self.cluster.merge_store(), self.cluster.me());
        let mut replicas = store.live_peers();
        // Spreads the nodes over the replicas.
        let first = usize::from(me.0[0]).checked_rem(replicas.len()).unwrap_or(0);
        replicas.rotate_left(first);
        if store.is_replica() {
            replicas.insert(0, me);
        }
        for replica in replicas {
            match self.send_checkpoint(replica).await {
                Ok(()) => return true,
                // Another replica would reject it too. Reports mark the usage as pending.
                Err(error) if error.code == Code::Invalid => {
                    tracing::warn!(%error, "a usage checkpoint was rejected");
                    return false;
                }
                Err(error) => tracing::debug!(%error, "failed to store a usage checkpoint; retrying"),
            }
        }
        false
    }

    /// Takes a sample and stores it. Returns whether a replica has all usage of this node up to the call.
    async fn wait_for_checkpoint(&self) -> bool {
        let mut sampled = self.checkpoints.sampled.subscribe();
        self.checkpoints.wake_sampler.notify_one();
        let is_sampled = timeout(SAMPLE_TIMEOUT, sampled.changed()).await.is_ok();
        let is_stored = self.wait_until_stored().await;
        is_sampled && is_stored && !self.meter().coverage.is_pending()
    }

    /// Returns whether a replica has all that this node had metered at the call.
    async fn wait_until_stored(&self) -> bool {
        let version = self.meter().checkpoint_version();
        let mut stored = self.checkpoints.stored.subscribe();
        if *stored.borrow() >= version {
            return true;
        }
        self.checkpoints.is_requested.store(true, Ordering::Relaxed);
        self.checkpoints.wake.notify_one();
        let wait = async { stored.wait_for(|stored| *stored >= version).await.is_ok() };
        timeout(REQUEST_TIMEOUT, wait).await.unwrap_or(false)
    }

    async fn request_checkpoint(&self, node: NodeId) -> bool {
        match node {
            _ if node == self.cluster.me() => self.wait_for_checkpoint().await,
            _ if liveness(&self.cluster, node).0 == Liveness::Down => false,
            _ => self.cluster.call(node, REQUEST_CHECKPOINT, Vec::new(), REQUEST_TIMEOUT).await.is_ok(),
        }
    }

    /// Makes all nodes store their latest usage. Returns those that did not.
    pub(super) async fn request_checkpoints(&self) -> Vec<NodeId> {
        let nodes: Vec<NodeId> = self.cluster.ledger().read(|state| state.nodes.keys().copied().collect());
        let results = join_all(nodes.iter().map(|node| self.request_checkpoint(*node))).await;
        nodes.into_iter().zip(results).filter(|(_, is_stored)| !is_stored).map(|(node, _)| node).collect()
    }
}

/// Sends the checkpoints that are due or requested. Never returns.
pub(super) async fn run(telemetry: &Telemetry) {
    let (checkpoints, mut sent_at, mut sent_tenants) = (&telemetry.checkpoints, None::<Instant>, Vec::<String>::new());
    loop {
        checkpoints.wake.notified().await;
        let is_requested = checkpoints.is_requested.swap(false, Ordering::Relaxed);
        let (version, tenants, has_gaps) = {
            let meter = telemetry.meter();
            (meter.checkpoint_version(), meter.coverage.tenants.clone(), !meter.coverage.gaps.is_empty())
        };
        let is_new = version > *checkpoints.stored.borrow();
        // A gap names the tenants of the last checkpoint, so a change of them does not wait.
        let is_due = has_gaps || tenants != sent_tenants || sent_at.is_none_or(|at| at.elapsed() >= INTERVAL);
        let now = Instant::now();
        if is_new && (is_requested || is_due) && telemetry.store_checkpoint().await {
            (sent_at, sent_tenants) = (Some(now), tenants);
        }
    }
}
