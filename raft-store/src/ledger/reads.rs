//! Linearizable reads: the leader confirms that it still leads, then this node waits until it has applied the log up to
//! the leader's index.

use fabric::limits::WRITE_TIMEOUT;
use fabric::{Backoff, CallError, Code, Peer, Refusal, wire};
use futures_util::future::BoxFuture;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fabric::model::Role;
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::messages::{EmptyV1, READ_INDEX, RELAY_READ_INDEX, ReadIndexV1};
use super::{Inner, Ledger, LedgerError, LedgerRole};
use crate::tuning::{READ_INDEX_TIMEOUT, READ_TIMEOUT, RETRY_MAX, RETRY_MIN};
use crate::types::log_id;

/// A leader that has not reached a quorum for this long may be cut off.
const RECENT_QUORUM: Duration = Duration::from_millis(500);

/// Lets concurrent writes share one confirmation of the quorum.
#[derive(Default)]
pub(super) struct QuorumRounds {
    started: AtomicU64,
    /// The number of the last successful round, and its read index. Locked while a round runs.
    confirmed: tokio::sync::Mutex<ConfirmedRound>,
}

#[derive(Default)]
struct ConfirmedRound {
    number: u64,
    index: u64,
}

impl Ledger {
    /// Like [`Ledger::linearizable`], with the timeout and the errors of a write that was never sent.
    pub fn confirm_quorum(&self) -> BoxFuture<'_, Result<(), LedgerError>> {
        Box::pin(async move {
            let deadline = Instant::now() + WRITE_TIMEOUT;
            match timeout_at(deadline, self.inner.shared_read_index(deadline)).await {
                Ok(Ok(index)) => self.inner.wait_visible(index, Instant::now() + READ_TIMEOUT).await,
                Ok(Err(_)) | Err(_) => Err(self.inner.deadline_error(false)),
            }
        })
    }

    /// This node's term, if it leads, has applied the entries of all earlier terms, and reached a quorum a moment ago.
    /// Unless it has been replaced since, its replica then has every acknowledged write.
    pub fn recent_leader_term(&self) -> Option<u64> {
        if !self.inner.is_leader() || self.inner.staleness()? > RECENT_QUORUM {
            return None;
        }
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.current_term;
        (metrics.last_applied >= Some(log_id(term, 0))).then_some(term)
    }

    /// Confirms that this node has not been replaced since [`Ledger::recent_leader_term`] returned `term`.
    pub fn confirm_term(&self, term: u64) -> BoxFuture<'_, Result<(), LedgerError>> {
        Box::pin(async move {
            self.confirm_quorum().await?;
            if self.inner.is_leader() && self.inner.server_metrics().vote.leader_id.term == term {
                return Ok(());
            }
            Err(self.inner.deadline_error(false))
        })
    }

    /// Waits until local reads include every write that was acknowledged before the call.
    ///
    /// A worker still sees only the records that concern it, so an object that is missing locally may exist on another
    /// node.
    ///
    /// # Errors
    /// No leader confirmed its leadership within 5 s, or this node did not catch up in that time.
    pub fn linearizable(&self) -> BoxFuture<'_, Result<(), LedgerError>> {
        Box::pin(async move {
            let deadline = Instant::now() + READ_TIMEOUT;
            let index = self.inner.read_index(deadline).await?;
            self.inner.wait_visible(index, deadline).await
        })
    }

    /// Returns once [`Ledger::read`] shows all entries up to `index` on this node.
    ///
    /// # Errors
    /// When that takes longer than 5 s, or the ledger has stopped.
    pub fn wait_applied(&self, index: u64) -> BoxFuture<'_, Result<(), LedgerError>> {
        Box::pin(async move { self.inner.wait_visible(index, Instant::now() + READ_TIMEOUT).await })
    }
}

impl Inner {
    /// Gets the log index that must be applied before a linearizable read. Retries until `deadline`.
    pub(super) async fn read_index(&self, deadline: Instant) -> Result<u64, LedgerError> {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        loop {
            let started = Instant::now();
            let found = timeout_at(deadline, self.try_read_index()).await;
            if let Ok(Some(index)) = found {
                self.record_current(index, started);
                return Ok(index);
            }
            if Instant::now() + backoff.delay() >= deadline {
                return Err(match self.halt_reason() {
                    Some(reason) => LedgerError::Halted { reason },
                    None => self.unavailable_error(READ_TIMEOUT, false),
                });
            }
            sleep(backoff.advance()).await;
        }
    }

    /// The read index of any round that began after the call.
    async fn shared_read_index(&self, deadline: Instant) -> Result<u64, LedgerError> {
        let rounds = &self.quorum_rounds;
        let earlier = rounds.started.load(Ordering::SeqCst);
        let mut confirmed = rounds.confirmed.lock().await;
        if confirmed.number <= earlier {
            let number = rounds.started.fetch_add(1, Ordering::SeqCst) + 1;
            *confirmed = ConfirmedRound { number, index: self.read_index(deadline).await? };
        }
        Ok(confirmed.index)
    }

    async fn try_read_index(&self) -> Option<u64> {
        if self.is_leader() {
            return match self.leader_read_index().await {
                Ok(index) => Some(index),
                Err(hint) => {
                    self.learn_leader(hint);
                    None
                }
            };
        }
        let target = self.leader_target()?;
        // The leader may need the whole timeout for its own round of heartbeats.
        let time_limit = READ_INDEX_TIMEOUT + self.rpc.round_trip_to(target).unwrap_or_default();
        let response = self.rpc.call(target, READ_INDEX, wire::encode(&EmptyV1), time_limit).await;
        let response = response.and_then(|bytes| {
            wire::decode::<ReadIndexV1>(&bytes)
                .map_err(|error| CallError::Malformed { node: target, cause: error.to_string() })
        });
        match response {
            Ok(ReadIndexV1::Index(index)) => Some(index),
            Ok(ReadIndexV1::NotLeader(hint)) => {
                self.learn_leader(hint);
                None
            }
            Err(_) => {
                self.forget_leader(target);
                // The leader may be unreachable from this node only, so try a relay.
                let relay = self.pick_relay(target)?;
                let body = wire::encode(&EmptyV1);
                let response = self.rpc.call(relay, RELAY_READ_INDEX, body, 2 * READ_INDEX_TIMEOUT).await.ok()?;
                match wire::decode(&response) {
                    Ok(ReadIndexV1::Index(index)) => Some(index),
                    Ok(ReadIndexV1::NotLeader(_)) | Err(_) => None,
                }
            }
        }
    }

    /// On the leader, returns a read index confirmed by a heartbeat round that began after the call. The error holds
    /// the current leader, if known.
    pub(super) async fn leader_read_index(&self) -> Result<u64, Option<fabric::NodeId>> {
        match timeout(READ_INDEX_TIMEOUT, self.raft.get_read_log_id(ReadPolicy::ReadIndex)).await {
            Ok(Ok((id, _))) => Ok(id.index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(forward.leader_id.map(|leader| leader.0))
            }
            Ok(Err(RaftError::Fatal(error))) => {
                self.shared.halt.on_fatal(&error);
                Err(None)
            }
            Ok(Err(_)) | Err(_) => Err(None),
        }
    }

    async fn wait_visible(&self, index: u64, deadline: Instant) -> Result<(), LedgerError> {
        let is_behind = self.shared.read().applied_index() < index;
        if self.shared.is_worker() || (is_behind && self.raft_role() == LedgerRole::Spare) {
            // Boxed, because every write would otherwise allocate and copy these large futures.
            match self.role {
                Role::Worker | Role::Witness => Box::pin(self.wait_for_view(index, deadline)).await?,
                Role::Voter => Box::pin(self.refresh(Duration::MAX, index)).await?,
            }
        } else {
            self.wait_applied(index, deadline).await?;
        }
        // Wake the watchers now, so that no task keeps acting on an older state; see `Ledger::changed`.
        self.announce_index(index);
        Ok(())
    }

    pub(super) async fn wait_applied(&self, index: u64, deadline: Instant) -> Result<(), LedgerError> {
        if *self.shared.applied.borrow() >= index {
            return Ok(());
        }
        let mut applied = self.shared.applied.subscribe();
        let mut halted = self.shared.halt.subscribe();
        tokio::select! { biased;
            reached = timeout_at(deadline, applied.wait_for(|applied| *applied >= index)) => match reached {
                Ok(_) => Ok(()),
                Err(_) => Err(LedgerError::Timeout { after: READ_TIMEOUT }),
            },
            reason = halted.wait_for(Option::is_some) => Err(LedgerError::Halted {
                reason: reason.ok().and_then(|reason| reason.clone()).unwrap_or_default().message,
            }),
        }
    }

    /// Serves [`READ_INDEX`].
    pub(super) async fn serve_read_index(&self, _peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let EmptyV1 = wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        let response = match self.leader_read_index().await {
            Ok(index) => ReadIndexV1::Index(index),
            Err(hint) => ReadIndexV1::NotLeader(hint),
        };
        Ok(wire::encode(&response))
    }

    /// Serves [`RELAY_READ_INDEX`] by calling the leader, which does not relay further.
    pub(super) async fn serve_relayed_read_index(&self, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let EmptyV1 = wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        let unknown = || wire::encode(&ReadIndexV1::NotLeader(None));
        if self.is_leader() {
            return Ok(self
                .leader_read_index()
                .await
                .map_or_else(|_| unknown(), |at| wire::encode(&ReadIndexV1::Index(at))));
        }
        let Some(leader) = self.other_leader() else { return Ok(unknown()) };
        let response = self.rpc.call(leader, READ_INDEX, wire::encode(&EmptyV1), READ_INDEX_TIMEOUT).await;
        Ok(response.unwrap_or_else(|_| unknown()))
    }
}
