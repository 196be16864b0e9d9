//! Relays the connections from a placement group's block servers to their copies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Backoff, ConnectionClass, NodeId, Refusal, VolumeId, wire};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::receive::{BLOCK_STREAM, BlockStreamRequestV1};
use super::{Member, store};
use crate::copy_placement::ensure_node_up;
use crate::manager::VolumeManager;

/// Short, so that a restarted node is tried again before its copy counts as stalled.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(5));
/// The longest delay for a copy that flushes wait for, or whose node is down.
const URGENT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// A connection that lasts this long resets the backoff.
const STABLE_DURATION: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Link {
    task: Option<JoinHandle<Option<Refusal>>>,
    /// The start of the last attempt.
    since: Instant,
    retry_at: Instant,
    backoff: Backoff,
    /// Why the last attempt did not reach the copy.
    error: Option<Refusal>,
}

#[derive(Debug, Default)]
pub(super) struct Links {
    all: BTreeMap<(VolumeId, NodeId), Link>,
    ended: Arc<Notify>,
}

/// Returns the error if the copy was not reached.
async fn connect(manager: &VolumeManager, request: BlockStreamRequestV1, node: NodeId) -> Result<(), Refusal> {
    ensure_node_up(&manager.cluster, node)?;
    // Bulk transfers have a rate limit, and their queues would delay each flush.
    let opened =
        manager.cluster.open_stream(node, ConnectionClass::Session, BLOCK_STREAM, wire::encode(&request), OPEN_TIMEOUT);
    if let Err(error) = store(manager)?.relay(request.volume, node, opened.await?.into()).await {
        tracing::debug!(volume = %request.volume.short(), node = %node.short(), %error, "lost a synchronous copy");
    }
    Ok(())
}

impl Links {
    /// Returns once the selected nodes' connections take nothing more from the servers.
    pub(super) async fn close(&mut self, is_selected: impl Fn(NodeId) -> bool) {
        for (_, link) in self.all.iter_mut().filter(|((_, node), _)| is_selected(*node)) {
            if let Some(task) = &mut link.task {
                task.abort();
                let _ = task.await;
            }
            link.task = None;
        }
    }

    /// Waits until a connection has ended.
    pub(super) async fn ended(&self) {
        self.ended.notified().await;
    }

    pub(super) fn errors(&self, volume: VolumeId) -> BTreeMap<NodeId, Refusal> {
        let links = self.all.iter().filter(|((id, _), _)| *id == volume);
        links.filter_map(|((_, node), link)| Some((*node, link.error.clone()?))).collect()
    }

    /// Opens the missing connections of `members`. A server ends those that it no longer needs.
    pub(super) async fn update(&mut self, manager: &Arc<VolumeManager>, members: impl Iterator<Item = &Member>) {
        for Member { volume, sync } in members {
            self.all.retain(|(id, node), _| *id != volume.id || sync.set.copies.contains_key(node));
            for (&node, state) in &sync.set.copies {
                let now = Instant::now();
                let new = || Link { task: None, since: now, retry_at: now, backoff: RETRY_BACKOFF, error: None };
                let link = self.all.entry((volume.id, node)).or_insert_with(new);
                if let Some(task) = link.task.take_if(|task| task.is_finished()) {
                    link.error = task.await.ok().flatten();
                    let is_down = ensure_node_up(&manager.cluster, node).is_err();
                    if is_down || link.since.elapsed() >= STABLE_DURATION {
                        link.backoff.reset();
                    }
                    link.retry_at = now + if is_down { URGENT_RETRY_DELAY } else { link.backoff.advance() };
                }
                let is_urgent = state.awaited_store().is_some() && link.since.elapsed() >= URGENT_RETRY_DELAY;
                if link.task.is_none() && (is_urgent || link.retry_at <= now) {
                    let (manager, ended) = (manager.clone(), self.ended.clone());
                    let request = BlockStreamRequestV1 { volume: volume.id, version: sync.set.version };
                    link.since = now;
                    link.task = Some(tokio::spawn(async move {
                        let result = connect(&manager, request, node).await;
                        ended.notify_one();
                        result.err()
                    }));
                }
            }
        }
    }
}
