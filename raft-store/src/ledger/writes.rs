//! Writes: the leader proposes them, and all other nodes forward theirs to it in batches.
//!
//! Every write carries an idempotency key, so it can be retried after a lost response. While requests to the leader are
//! in flight, further writes queue up and share the next request, and thus one disk sync.

use fabric::{Backoff, CallError, Code, IdempotencyKey, NodeId, Peer, Refusal, RpcKind, extension, random_bytes, wire};
use futures_util::future::BoxFuture;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use fabric::limits::{COMMAND_FRAME_BYTES_MAX, WRITE_TIMEOUT};
use fabric::model::Role;
use futures_util::future::{Either, select};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::messages::{FORWARD, ForwardResponseV1, ForwardV1, RELAY, RelayV1, WriteResponseV1};
use super::proposals::{Applied, Attempt, AttemptError, PreparedWrite, run_ready_tasks};
use super::{Inner, Ledger, LedgerError, leases};
use crate::command::{Actor, Command, Envelope, Outcome};
use crate::state::State;
use crate::store::Versioned;
use crate::tuning::{
    FORWARD_BATCH_MAX, FORWARD_BYTES_MAX, FORWARD_TIMEOUT, RELAY_AFTER, RELAYED_TIMEOUT, RETRY_MAX, RETRY_MIN,
};
use crate::types::Proposal;

/// A write queued for forwarding to the leader.
pub(super) struct PendingWrite {
    frame: Vec<u8>,
    reply: oneshot::Sender<Attempt>,
}

impl Ledger {
    /// Writes to the ledger from any node.
    ///
    /// Without a key, a random one is used, so that a retry after a lost response is not applied twice.
    pub fn write(
        &self,
        actor: Actor,
        key: Option<IdempotencyKey>,
        command: Command,
    ) -> BoxFuture<'_, Result<Applied, LedgerError>> {
        Box::pin(async move {
            let key = key.unwrap_or_else(|| IdempotencyKey(random_bytes(&*self.inner.entropy)));
            // An older leader could fail to decode a newer command, or accept it without understanding all of it. The
            // feature level check below prevents that, so fetch the level if it is still unknown.
            if command.needs_level() > 1 && self.read(|state| state.settings.feature_level == 0) {
                self.linearizable().await?;
            }
            self.read(|state| state.check_level(&command))?;
            self.inner.write(&mut Envelope { actor, idempotency: Some(key), at_ms: 0, command }).await
        })
    }

    /// Returns the record as it was right after the write that produced `outcome`. If that version is no longer cached,
    /// returns `current` with the write's revision, so that a conditional write based on it cannot overwrite a later
    /// change.
    pub fn as_written<T: Versioned>(&self, outcome: &Outcome, current: T) -> T {
        self.inner.shared.read().results.as_written(outcome, current)
    }

    /// Finds the record written with this key, to answer a retry after the record was deleted.
    pub fn find_written<T: Versioned>(
        &self,
        actor: &Actor,
        key: IdempotencyKey,
        matches: impl Fn(&T) -> bool,
    ) -> Option<T> {
        let machine = self.inner.shared.read();
        machine.results.find(machine.state.index_of_success(actor, key)?, |_, record| matches(record))
    }
}

impl Inner {
    async fn write(self: &Arc<Self>, envelope: &mut Envelope) -> Result<Applied, LedgerError> {
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let (mut maybe_applied, mut backoff) = (false, Backoff::new(RETRY_MIN, RETRY_MAX));
        loop {
            let attempt = if self.is_leader() {
                self.wait_for_clock().await;
                self.propose(envelope, deadline).await
            } else {
                self.forward(encode_within_limit(envelope)?, deadline).await
            };
            match attempt {
                Ok(applied) => return Ok(applied),
                // Rights are checked before the idempotency key, and may have been lost since the earlier attempt.
                Err(AttemptError::Refused(refusal)) if maybe_applied && refusal.code == Code::Denied => {
                    return Err(self.deadline_error(maybe_applied));
                }
                Err(AttemptError::Refused(refusal)) => return Err(refusal.into()),
                Err(AttemptError::NotLeader(hint)) => {
                    // Reset the backoff when there is a new leader to try. Otherwise keep backing off until the
                    // election ends.
                    if self.learn_leader(hint) {
                        backoff.reset();
                    }
                }
                Err(AttemptError::OutcomeUnknown) => maybe_applied = true,
                Err(AttemptError::Unreachable) => {}
            }
            let now = Instant::now();
            if now >= deadline {
                return Err(self.deadline_error(maybe_applied));
            }
            self.wait_for_leader_change(deadline.min(now + backoff.advance())).await;
        }
    }

    pub(super) fn deadline_error(&self, maybe_applied: bool) -> LedgerError {
        let after = WRITE_TIMEOUT;
        match self.halt_reason() {
            Some(reason) if !maybe_applied => LedgerError::Halted { reason },
            _ => self.unavailable_error(after, maybe_applied),
        }
    }

    /// Records a leader hint. Returns whether it is new.
    pub(super) fn learn_leader(&self, hint: Option<NodeId>) -> bool {
        let hint = hint.filter(|node| *node != self.me && !self.is_witness(*node));
        let mut contact = self.contact.lock();
        let is_new = hint.is_some() && contact.hint != hint;
        contact.hint = hint;
        is_new
    }

    /// Waits for a leader change, but not past `until`.
    async fn wait_for_leader_change(&self, until: Instant) {
        let mut metrics = self.raft.server_metrics();
        let before = metrics.borrow_watched().current_leader;
        let changed = async {
            while metrics.changed().await.is_ok() {
                if metrics.borrow_watched().current_leader != before {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        tokio::select! { biased;
            () = changed => {}
            () = sleep_until(until) => {}
        }
    }

    /// Waits until this node knows a leader that has replaced `leader`.
    async fn wait_for_successor(&self, leader: NodeId) {
        let mut metrics = self.raft.server_metrics();
        // A node that has left the Raft group never learns of later elections, so ignore its last leader.
        let is_spare = self.raft_role() == super::LedgerRole::Spare;
        let outdated = metrics.borrow_watched().current_leader.filter(|_| is_spare);
        loop {
            let now = metrics.borrow_watched().current_leader;
            if now != outdated && now.is_some_and(|now| now.0 != leader) {
                return;
            }
            if metrics.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Validates, timestamps and encodes a command that this leader is about to propose. Every leader overwrites the
    /// fields that this changes, so a retry can send the same envelope.
    fn prepare_write(&self, envelope: &mut Envelope) -> Result<PreparedWrite, Refusal> {
        self.admit_proposal(envelope)?;
        envelope.at_ms = self.next_stamp();
        let takeover = leases::takeover_of(envelope);
        let frame = encode_within_limit(envelope).inspect_err(|_| {
            takeover.into_iter().for_each(|(term, owner)| self.shared.leases().end_takeover(term, owner));
        })?;
        Ok(PreparedWrite { proposal: Proposal(Bytes::from(frame)), takeover })
    }

    pub(super) async fn propose(&self, envelope: &mut Envelope, deadline: Instant) -> Attempt {
        let prepared = self.prepare_write(envelope).map_err(AttemptError::Refused)?;
        match timeout_at(deadline, self.proposals.submit(&self.raft, &self.shared, prepared)).await {
            Ok(Ok(attempt)) => attempt,
            Ok(Err(_)) | Err(_) => Err(AttemptError::OutcomeUnknown),
        }
    }

    async fn forward(&self, frame: Vec<u8>, deadline: Instant) -> Attempt {
        let (reply, response) = oneshot::channel();
        if timeout_at(deadline, self.forward_queue.send(PendingWrite { frame, reply })).await.is_err() {
            return Err(AttemptError::Unreachable);
        }
        match timeout_at(deadline, response).await {
            Ok(Ok(result)) => result,
            // The batch may still be in flight.
            Ok(Err(_)) | Err(_) => Err(AttemptError::OutcomeUnknown),
        }
    }

    /// The node to which writes are sent.
    pub(super) fn leader_target(&self) -> Option<NodeId> {
        // A node that has left the Raft group keeps its last leader, which may have left too and have no hint.
        let is_member =
            |node: &NodeId| self.raft_role() != super::LedgerRole::Spare || self.other_members().contains(node);
        let current = self.server_metrics().current_leader.map(|leader| leader.0);
        let current = current.filter(is_member);
        let hint = self.contact.lock().hint;
        let is_usable = |node: &NodeId| *node != self.me && !self.is_witness(*node);
        hint.or(current.filter(is_usable)).or_else(|| {
            // No leader is known: try another member each time.
            let candidates = self.feed_sources();
            let attempt = self.next_target.fetch_add(1, Ordering::Relaxed);
            (!candidates.is_empty()).then(|| candidates[attempt % candidates.len()])
        })
    }

    async fn send_batch(&self, target: NodeId, mut batch: Vec<PendingWrite>) {
        let envelopes: Vec<_> = batch.iter_mut().map(|pending| std::mem::take(&mut pending.frame)).collect();
        match self.send_writes(target, envelopes).await {
            Ok(responses) if responses.len() == batch.len() => {
                for (pending, response) in batch.into_iter().zip(responses) {
                    // The caller may have stopped waiting.
                    let _ = pending.reply.send(from_response(response));
                }
            }
            failed => {
                self.forget_leader(target);
                for pending in batch {
                    let no_effect = failed.as_ref().is_err_and(had_no_effect);
                    let _ = pending.reply.send(Err(if no_effect {
                        AttemptError::Unreachable
                    } else {
                        AttemptError::OutcomeUnknown
                    }));
                }
            }
        }
    }

    /// Sends writes to the leader, and also through a relay if the leader is unreachable or slow (a partition may be
    /// one-way or affect only two nodes). Idempotency keys make duplicates harmless. The writes count as failed only if
    /// neither request can have had an effect.
    async fn send_writes(&self, target: NodeId, envelopes: Vec<Vec<u8>>) -> Result<Vec<WriteResponseV1>, CallError> {
        let request = ForwardV1 { envelopes };
        let direct = self.call_batch(target, FORWARD, wire::encode(&request));
        tokio::pin!(direct);
        let relay_after = if self.is_down(target) { RETRY_MAX } else { RELAY_AFTER };
        let failed = match timeout(relay_after, direct.as_mut()).await {
            Ok(Err(error @ CallError::Unreachable { .. })) => Some(error),
            Ok(done) => return done,
            Err(_) => None,
        };
        let relay = match self.pick_relay(target) {
            Some(relay) => relay,
            None => return if let Some(error) = failed { Err(error) } else { direct.await },
        };
        tracing::debug!(leader = %target.short(), through = %relay.short(), "the leader is unreachable; relaying through another node");
        let body = wire::encode(&RelayV1 { origin: self.me, envelopes: request.envelopes });
        let relayed = self.call_batch(relay, RELAY, body);
        if failed.is_some() {
            return relayed.await;
        }
        let relayed = pin!(relayed);
        let (first, other) = match select(direct, relayed).await {
            Either::Left((first, other)) => (first, Either::Right(other)),
            Either::Right((first, other)) => (first, Either::Left(other)),
        };
        let (responses, parallel) = match first {
            Ok(responses) if responses.iter().any(is_denied) => (responses, other.await),
            Ok(responses) => return Ok(self.mark_uncertain(responses)),
            Err(error) if had_no_effect(&error) => return other.await,
            Err(error) => match other.await {
                Ok(responses) => (responses, Err(error)),
                Err(other) if had_no_effect(&other) => return Err(error),
                Err(other) => return Err(other),
            },
        };
        Ok(self.mark_uncertain(resolve_denials(responses, &parallel)))
    }

    /// Turns `NotLeader` into `Unknown`, since a parallel request may have reached a leader.
    fn mark_uncertain(&self, responses: Vec<WriteResponseV1>) -> Vec<WriteResponseV1> {
        let downgrade = |response| match response {
            WriteResponseV1::NotLeader(hint) => {
                self.learn_leader(hint);
                WriteResponseV1::Unknown
            }
            other => other,
        };
        responses.into_iter().map(downgrade).collect()
    }

    async fn call_batch(
        &self,
        target: NodeId,
        kind: RpcKind,
        body: Vec<u8>,
    ) -> Result<Vec<WriteResponseV1>, CallError> {
        let call = self.rpc.call(target, kind, body, FORWARD_TIMEOUT);
        let bytes = tokio::select! { biased;
            outcome = call => outcome?,
            // There is a new leader, so the old one may never respond.
            () = self.wait_for_successor(target), if kind == FORWARD => {
                return Err(CallError::ConnectionLost { node: target, cause: "the leader changed".into() });
            }
        };
        let response: ForwardResponseV1 =
            wire::decode(&bytes).map_err(|error| CallError::Malformed { node: target, cause: error.to_string() })?;
        Ok(response.responses)
    }

    /// Picks a Raft member to relay requests to the leader, round-robin. Falls back to other nodes only if no member is
    /// known, because they have no leader contact and the leader rejects requests relayed by a worker.
    pub(super) fn pick_relay(&self, leader: NodeId) -> Option<NodeId> {
        let alive = self.gossip.alive();
        if !alive.contains(&leader) {
            // Otherwise every later request would wait for the dead leader first, and then succeed through a relay.
            self.forget_leader(leader);
        }
        let members = self.other_members();
        let mut relays = if members.is_empty() { self.feed_sources() } else { members };
        relays.retain(|node| *node != leader && alive.contains(node));
        // `leader_target` also increments this counter on each attempt; halve it so that no relay is skipped.
        let attempt = self.next_target.fetch_add(1, Ordering::Relaxed) / 2;
        (!relays.is_empty()).then(|| relays[attempt % relays.len()])
    }

    /// The leader, if it is another node.
    pub(super) fn other_leader(&self) -> Option<NodeId> {
        self.server_metrics()
            .current_leader
            .map(|leader| leader.0)
            .filter(|node| *node != self.me && !self.is_witness(*node))
    }

    pub(super) fn forget_leader(&self, node: NodeId) {
        let mut contact = self.contact.lock();
        if contact.hint == Some(node) {
            contact.hint = None;
        }
    }

    /// Serves [`FORWARD`].
    pub(super) async fn serve_forward(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let request: ForwardV1 = wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        Ok(wire::encode(&self.propose_for(peer.id, &request.envelopes).await))
    }

    /// Serves [`RELAY`]. A follower forwards the request to the leader if it came directly from its origin. The leader
    /// proposes the writes.
    ///
    /// A relay with the voter role is trusted to name the true origin, since it could be elected and write any entry
    /// anyway. Workers may not relay.
    pub(super) async fn serve_relay(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let request: RelayV1 = wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        let first_hop = peer.id == request.origin;
        if !first_hop && peer.role != Role::Voter {
            return Err(Refusal::new(Code::Denied, "a worker cannot relay requests for other nodes"));
        }
        if first_hop
            && !self.is_leader()
            && let Some(leader) = self.other_leader()
        {
            let response = self.rpc.call(leader, RELAY, body.to_vec(), RELAYED_TIMEOUT).await;
            let unknown = || vec![WriteResponseV1::Unknown; request.envelopes.len()];
            return match response {
                Ok(response) => Ok(response),
                Err(CallError::Refused(refusal)) => Err(refusal),
                Err(_) => Ok(wire::encode(&ForwardResponseV1 { responses: unknown() })),
            };
        }
        Ok(wire::encode(&self.propose_for(request.origin, &request.envelopes).await))
    }

    /// Proposes the writes of `origin`, if this node is the leader.
    async fn propose_for(&self, origin: NodeId, envelopes: &[Vec<u8>]) -> ForwardResponseV1 {
        if self.shared.is_worker() {
            return ForwardResponseV1 {
                responses: vec![WriteResponseV1::NotLeader(self.other_leader()); envelopes.len()],
            };
        }
        self.wait_for_clock().await;
        let mut responses = vec![WriteResponseV1::Unknown; envelopes.len()];
        let mut proposals = Vec::with_capacity(responses.len());
        for (index, frame) in envelopes.iter().enumerate() {
            match self.prepare_forwarded(origin, frame) {
                Ok(write) => proposals.push((index, self.proposals.submit(&self.raft, &self.shared, write))),
                Err(refusal) => responses[index] = WriteResponseV1::Refused(refusal),
            }
        }
        self.shared.pacing.record_forward(origin);
        let collecting = async {
            for (index, attempt) in proposals {
                responses[index] = attempt.await.map_or(WriteResponseV1::Unknown, to_response);
            }
        };
        // The sender uses the same timeout, so waiting longer is pointless.
        let _ = timeout(FORWARD_TIMEOUT, collecting).await;
        encode_refusals(&self.shared.read().state, &mut responses);
        ForwardResponseV1 { responses }
    }

    /// Checks a forwarded envelope and prepares it for the log. A node may only send requests in its own name.
    fn prepare_forwarded(&self, origin: NodeId, frame: &[u8]) -> Result<PreparedWrite, Refusal> {
        if frame.len() > COMMAND_FRAME_BYTES_MAX {
            return Err(Refusal::new(Code::Limit, "the request is too large"));
        }
        let mut envelope: Envelope =
            extension::decode(frame).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        if envelope.actor.node != origin {
            let message = format!(
                "node {} cannot send requests on behalf of node {}",
                origin.short(),
                envelope.actor.node.short()
            );
            return Err(Refusal::new(Code::Denied, message));
        }
        if let Some(cause) = envelope.command.halt_reason(self.shared.max_feature_level) {
            return Err(Refusal::new(Code::Invalid, cause));
        }
        self.prepare_write(&mut envelope)
    }
}

fn encode_within_limit(envelope: &Envelope) -> Result<Vec<u8>, Refusal> {
    let frame = extension::encode(envelope);
    if frame.len() > COMMAND_FRAME_BYTES_MAX {
        let message =
            format!("the request ({} bytes) exceeds the limit of {COMMAND_FRAME_BYTES_MAX} bytes", frame.len());
        return Err(Refusal::new(Code::Limit, message));
    }
    Ok(frame)
}

fn is_denied(response: &WriteResponseV1) -> bool {
    matches!(response, WriteResponseV1::Refused(refusal) if refusal.code == Code::Denied)
}

/// A denial is final only if the parallel request had no effect either: this node's role may have changed between the
/// two, and with it the scope of their idempotency key.
fn resolve_denials(
    mut responses: Vec<WriteResponseV1>,
    parallel: &Result<Vec<WriteResponseV1>, CallError>,
) -> Vec<WriteResponseV1> {
    for (index, response) in responses.iter_mut().enumerate().filter(|(_, response)| is_denied(response)) {
        match parallel.as_ref().map(|others| others.get(index)) {
            Ok(Some(WriteResponseV1::NotLeader(_))) => {}
            Ok(Some(other)) => *response = other.clone(),
            Err(error) if had_no_effect(error) => {}
            Ok(None) | Err(_) => *response = WriteResponseV1::Unknown,
        }
    }
    responses
}

fn had_no_effect(error: &CallError) -> bool {
    matches!(error, CallError::Unreachable { .. } | CallError::Refused(_))
}

fn to_response(result: Attempt) -> WriteResponseV1 {
    match result {
        Ok(applied) => WriteResponseV1::Applied { index: applied.index, outcome: applied.outcome },
        Err(AttemptError::Refused(refusal)) => WriteResponseV1::Refused(refusal),
        Err(AttemptError::NotLeader(hint)) => WriteResponseV1::NotLeader(hint),
        Err(AttemptError::Unreachable | AttemptError::OutcomeUnknown) => WriteResponseV1::Unknown,
    }
}

/// Sends refusals in their stored form, which keeps their reasons. A 0.6 node would show that form undecoded, so it
/// receives text.
fn encode_refusals(state: &State, responses: &mut [WriteResponseV1]) {
    if !state.has_safe_defaults() {
        return;
    }
    for response in responses {
        if let WriteResponseV1::Refused(refusal) = response {
            refusal.encode(state.settings.feature_level);
        }
    }
}

fn from_response(response: WriteResponseV1) -> Attempt {
    match response {
        WriteResponseV1::Applied { index, outcome } => Ok(Applied { index, outcome }),
        WriteResponseV1::Refused(mut refusal) => {
            refusal.decode();
            Err(AttemptError::Refused(refusal))
        }
        WriteResponseV1::NotLeader(hint) => Err(AttemptError::NotLeader(hint)),
        WriteResponseV1::Unknown => Err(AttemptError::OutcomeUnknown),
    }
}

/// Sends queued writes in batches. While the limit of in-flight requests is reached, new writes accumulate in the next
/// batch.
pub(super) async fn forward_loop(inner: Weak<Inner>, mut queue: mpsc::Receiver<PendingWrite>) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, FORWARD_BATCH_MAX).await > 0 {
        let Some(ledger) = inner.upgrade() else { return };
        let permits = ledger.forward_permits.clone();
        while !waiting.is_empty() {
            let Ok(permit) = permits.clone().acquire_owned().await else { return };
            run_ready_tasks().await;
            // Writes that arrived while waiting for a permit join this batch.
            while waiting.len() < FORWARD_BATCH_MAX
                && let Ok(pending) = queue.try_recv()
            {
                waiting.push(pending);
            }
            let batch = take_batch(&mut waiting);
            spawn_send_batch(&ledger, batch, permit);
        }
    }
}

fn take_batch(waiting: &mut Vec<PendingWrite>) -> Vec<PendingWrite> {
    let mut bytes = 0;
    let fits = waiting.iter().take_while(|pending| {
        bytes += pending.frame.len();
        bytes <= FORWARD_BYTES_MAX
    });
    let count = fits.count().max(1);
    waiting.drain(..count.min(waiting.len())).collect()
}

fn spawn_send_batch(ledger: &Arc<Inner>, batch: Vec<PendingWrite>, permit: OwnedSemaphorePermit) {
    let Some(target) = ledger.leader_target() else {
        for pending in batch {
            let _ = pending.reply.send(Err(AttemptError::Unreachable));
        }
        return;
    };
    let task = ledger.clone();
    // These tasks need no tracking: they are short-lived, and the permits limit their number.
    tokio::spawn(async move {
        task.send_batch(target, batch).await;
        drop(permit);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_refusal_keeps_its_reason_once_all_nodes_decode_it() {
        let refusal = Refusal::new(Code::Pinned, fabric::reason!(MachinePinned, "web", "n1"));
        let forward_at = |level| {
            let mut state = State::default();
            state.settings.feature_level = level;
            let mut responses = [WriteResponseV1::Refused(refusal.clone())];
            encode_refusals(&state, &mut responses);
            let [response] = responses;
            response
        };
        let level = crate::limits::SAFE_DEFAULTS_LEVEL;
        assert_eq!(forward_at(level - 1), WriteResponseV1::Refused(refusal.clone()));
        let Err(AttemptError::Refused(received)) = from_response(forward_at(level)) else { panic!("not refused") };
        assert_eq!(received, refusal);
        assert_eq!(received.reason(), refusal.reason());
    }

    #[test]
    fn denial_is_final_only_if_the_parallel_request_had_no_effect() {
        let denied = WriteResponseV1::Refused(Refusal::new(Code::Denied, "the node is a worker"));
        let applied = WriteResponseV1::Applied { index: 7, outcome: Outcome::Done { revision: 7 } };
        let lost = CallError::ConnectionLost { node: NodeId([1; 32]), cause: "reset".into() };
        for (parallel, expected) in [
            (Ok(vec![denied.clone()]), denied.clone()),
            (Ok(vec![WriteResponseV1::NotLeader(None)]), denied.clone()),
            (Ok(vec![applied.clone()]), applied),
            (Err(lost), WriteResponseV1::Unknown),
        ] {
            assert_eq!(resolve_denials(vec![denied.clone()], &parallel), [expected]);
        }
    }
}
