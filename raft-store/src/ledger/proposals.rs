//! Group commit on the leader: writes that arrive together share one append, and thus one sync on each voter.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use fabric::{NodeId, Refusal};
use futures_util::{StreamExt, stream};
use openraft::errors::ClientWriteError;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::command::Outcome;
use crate::store::{Raft, Shared};
use crate::types::Proposal;

/// A write that was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// Log index of the write. For a retried request, this is the index of the retry.
    pub index: u64,
    pub outcome: Outcome,
}

#[derive(Debug)]
pub(super) enum AttemptError {
    Refused(Refusal),
    NotLeader(Option<NodeId>),
    Unreachable,
    OutcomeUnknown,
}

pub(super) type Attempt = Result<Applied, AttemptError>;

/// A command that is ready for the log.
pub(super) struct PreparedWrite {
    pub(super) proposal: Proposal,
    /// For a machine takeover: the Raft term and the owning node, whose leases are withheld until the command is
    /// applied.
    pub(super) takeover: Option<(u64, NodeId)>,
}

type Batch = Vec<(PreparedWrite, oneshot::Sender<Attempt>)>;

/// The writes of the next append.
#[derive(Default, Clone)]
pub(super) struct Proposals(Arc<Mutex<Batch>>);

impl Proposals {
    /// Proposes a write in a separate task that outlives a cancelled caller. A rejected takeover must always reach
    /// `end_takeover`, or the machine's owner would get no lease for the rest of the term.
    pub(super) fn submit(&self, raft: &Raft, shared: &Arc<Shared>, write: PreparedWrite) -> oneshot::Receiver<Attempt> {
        let (reply, response) = oneshot::channel();
        let mut batch = self.0.lock();
        batch.push((write, reply));
        if batch.len() == 1 {
            tokio::spawn(self.clone().propose(raft.clone(), shared.clone()));
        }
        response
    }

    async fn propose(self, raft: Raft, shared: Arc<Shared>) {
        run_ready_tasks().await;
        let mut turn = shared.pacing.wait_for_turn().await;
        let batch = std::mem::take(&mut *self.0.lock());
        let proposals: Vec<Proposal> = batch.iter().map(|(write, _)| write.proposal.clone()).collect();
        let results = raft.client_write_many(proposals, Default::default()).await.unwrap_or_else(|error| {
            shared.halt.on_fatal(&error);
            stream::empty().boxed()
        });
        // Without a quorum, the results may never arrive. The handle would keep openraft running.
        drop(raft);
        // When openraft stops, this stream ends after the first error, and panics if it is polled again.
        let mut results = results.fuse();
        let mut unanswered = 0_usize;
        for (write, reply) in batch {
            let attempt = match results.next().await {
                Some(Ok(Ok(written))) => match written.response {
                    Some(Ok(outcome)) => Ok(Applied { index: written.log_id.index, outcome }),
                    Some(Err(refusal)) => Err(AttemptError::Refused(refusal)),
                    None => Err(AttemptError::OutcomeUnknown),
                },
                Some(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) => {
                    if let Some((term, owner)) = write.takeover {
                        tracing::info!(name: "takeover-dropped", node = %owner.short(), "dropped a takeover without a quorum");
                        shared.leases().end_takeover(term, owner);
                    }
                    Err(AttemptError::NotLeader(forward.leader_id.map(|leader| leader.0)))
                }
                // Only a redirect proves that the entry was not appended.
                _ => {
                    unanswered += 1;
                    Err(AttemptError::OutcomeUnknown)
                }
            };
            drop(turn.take());
            // The caller may have stopped waiting.
            let _ = reply.send(attempt);
        }
        if unanswered > 1 {
            tracing::info!(name: "batch-interrupted", writes = unanswered, "the outcome of a batch of writes is unknown");
        }
    }
}

/// Moves this task to the end of the run queue, so that other requests can join its batch. Tokio runs a newly woken
/// task first, which would give each request its own batch. Unlike `yield_now`, this makes no system call to poll IO.
pub(super) async fn run_ready_tasks() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
