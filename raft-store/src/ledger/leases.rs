//! Drives the lease table: tracks leadership, serves renewals, and checks takeovers before they are proposed.
//!
//! The table is stored next to the state, so it sees every applied entry in order. A renewal is granted only after a
//! ReadIndex round that started after its arrival. A takeover is checked and proposed in one step, and carries the term
//! of that check. The machine's owner gets no lease until the outcome is applied.

use futures_util::future::BoxFuture;
use std::sync::Weak;
use std::time::Duration;

use fabric::model::Role;
use fabric::{CallError, Code, MachineId, NodeId, Peer, Refusal, wire};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout};

use super::messages::{
    CHECK_LEASE, CheckLeaseV1, EmptyV1, RELAY_RENEW, RENEW, RelayRenewV1, RenewResponseV1, VerdictV1,
};
use super::{Inner, Ledger, LedgerError};
use crate::command::{Command, Envelope};
use crate::lease::{Grant, LeaseVerdict};
use crate::tuning::{READ_INDEX_TIMEOUT, RELAY_AFTER, RENEW_TIMEOUT, VERDICT_WAIT_MAX};
use crate::types::term_of;

/// A granted lease with the time of its request. The lease duration is measured from that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renewal {
    /// `Clock::boottime` of this node just before the request was sent.
    pub sent: Duration,
    pub grant: Grant,
}

impl Ledger {
    /// Makes one attempt to renew this node's lease, with a 1.5 s timeout. The caller retries.
    ///
    /// # Errors
    /// No grant arrived. The leader may still have granted the lease.
    pub fn renew_lease(&self) -> BoxFuture<'_, Result<Renewal, LedgerError>> {
        Box::pin(async move {
            let ledger = &self.inner;
            let sent = ledger.clock.boottime();
            let renewing = ledger.request_renewal();
            match timeout(RENEW_TIMEOUT, renewing).await {
                Ok(grant) => Ok(Renewal { sent, grant: grant? }),
                Err(_) => Err(LedgerError::Timeout { after: RENEW_TIMEOUT }),
            }
        })
    }

    /// Queries the leader whether the machines of `owner` may be taken over now. Advisory: the leader checks again when
    /// a takeover is proposed.
    ///
    /// # Errors
    /// No leader responded within 1.5 s.
    pub fn check_lease(&self, owner: NodeId, exclusive: bool) -> BoxFuture<'_, Result<LeaseVerdict, LedgerError>> {
        Box::pin(async move {
            let ledger = &self.inner;
            if ledger.is_leader() {
                ledger.wait_for_imminent_verdict(exclusive).await;
                return Ok(ledger.shared.leases().check(ledger.clock.boottime(), owner, exclusive));
            }
            let body = wire::encode(&CheckLeaseV1 { owner, exclusive });
            let bytes = ledger.call_leader(CHECK_LEASE, body).await?;
            let verdict: VerdictV1 = wire::decode(&bytes).map_err(|_| ledger.no_leader_error())?;
            Ok(match verdict {
                VerdictV1::Expired { term } => LeaseVerdict::Expired { term },
                // The leader's clock has no meaning here, so it sends the remaining time.
                VerdictV1::Held { left_ms } => {
                    LeaseVerdict::Held { until: ledger.clock.boottime() + Duration::from_millis(left_ms) }
                }
                VerdictV1::Unknown => LeaseVerdict::Unknown,
            })
        })
    }
}

impl Inner {
    fn no_leader_error(&self) -> LedgerError {
        self.unavailable_error(RENEW_TIMEOUT, false)
    }

    /// Calls the leader, following at most one redirect. The request must be idempotent, because it is resent after a
    /// connection failure. A timeout is not retried, since the caller's deadline has passed.
    async fn call_leader(&self, kind: fabric::RpcKind, body: Vec<u8>) -> Result<Vec<u8>, LedgerError> {
        for _ in 0..2 {
            let Some(target) = self.leader_target() else { return Err(self.no_leader_error()) };
            match self.rpc.call(target, kind, body.clone(), RENEW_TIMEOUT).await {
                Ok(bytes) => {
                    // Only the leader serves this request, so cache `target` as the leader. Without this hint, a worker
                    // would have to try several nodes for a write.
                    self.learn_leader(Some(target));
                    return Ok(bytes);
                }
                Err(CallError::Refused(refusal)) if refusal.code == Code::NotLeader => {
                    let hint = refusal.value.and_then(|value| value.parse().ok());
                    self.learn_leader(hint);
                }
                Err(CallError::Refused(refusal)) => return Err(refusal.into()),
                Err(CallError::Timeout { after, .. }) => {
                    self.forget_leader(target);
                    return Err(LedgerError::Timeout { after });
                }
                Err(_) => self.forget_leader(target),
            }
        }
        Err(self.no_leader_error())
    }

    async fn request_renewal(&self) -> Result<Grant, LedgerError> {
        if self.is_leader() {
            return Ok(self.grant_lease(self.me).await?);
        }
        let direct = self.call_leader(RENEW, wire::encode(&EmptyV1));
        tokio::pin!(direct);
        // The link between this node and the leader may be down, so also try a relay through another member. This is
        // safe because the lease is measured from before the first attempt.
        let bytes = match timeout(RELAY_AFTER, direct.as_mut()).await {
            Ok(Ok(bytes)) => bytes,
            Ok(Err(LedgerError::Refused(refusal))) => return Err(refusal.into()),
            Ok(Err(_)) => self.request_renewal_via_relay().await?,
            Err(_) => {
                let relayed = self.request_renewal_via_relay();
                tokio::pin!(relayed);
                // Take the first success; fail only if both attempts fail.
                tokio::select! { biased;
                    first = direct.as_mut() => if let Ok(bytes) = first { bytes } else { relayed.await? },
                    first = relayed.as_mut() => if let Ok(bytes) = first { bytes } else { direct.await? },
                }
            }
        };
        let response: RenewResponseV1 = wire::decode(&bytes).map_err(|_| self.no_leader_error())?;
        Ok(response.grant)
    }

    async fn request_renewal_via_relay(&self) -> Result<Vec<u8>, LedgerError> {
        let relay =
            self.leader_target().and_then(|leader| self.pick_relay(leader)).ok_or_else(|| self.no_leader_error())?;
        let body = wire::encode(&RelayRenewV1 { origin: self.me });
        match self.rpc.call(relay, RELAY_RENEW, body, RENEW_TIMEOUT).await {
            Ok(bytes) => Ok(bytes),
            Err(CallError::Refused(refusal)) => Err(refusal.into()),
            Err(_) => Err(self.no_leader_error()),
        }
    }

    fn not_leader_error(&self) -> Refusal {
        let refusal = Refusal::new(Code::NotLeader, "this node is not the leader");
        match self.server_metrics().current_leader.map(|leader| leader.0).filter(|leader| *leader != self.me) {
            Some(leader) => Refusal { field: Some("leader".into()), value: Some(leader.to_string()), ..refusal },
            None => refusal,
        }
    }

    /// Grants a lease, as the leader.
    async fn grant_lease(&self, holder: NodeId) -> Result<Grant, Refusal> {
        self.shared.leases().record_contact(self.clock.boottime(), holder);
        {
            let machine = self.shared.read();
            let state = &machine.state;
            if !state.nodes.contains_key(&holder) || state.tombstones.contains_key(&holder) {
                return Err(Refusal::new(Code::NodeRemoved, "this node is not part of the cluster"));
            }
        }
        let index = self.leader_read_index().await.map_err(|_| self.not_leader_error())?;
        let caught_up = self.wait_applied(index, Instant::now() + READ_INDEX_TIMEOUT).await;
        caught_up.map_err(|error| Refusal::new(Code::NotLeader, error.to_string()))?;
        // Hold the state lock while granting. A takeover applied after the revision is read would unblock the owner's
        // renewals, and the grant would carry a stale revision.
        let machine = self.shared.read();
        let revision = machine.state.placement_revision(holder);
        let granted = self.shared.leases().grant(self.clock.boottime(), holder, revision);
        drop(machine);
        granted.map_err(|why| Refusal::new(Code::NoGrant, why.to_string()))
    }

    /// Serves [`RENEW`].
    pub(super) async fn serve_renew(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let EmptyV1 = wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        let grant = self.grant_lease(peer.id).await?;
        Ok(wire::encode(&RenewResponseV1 { grant }))
    }

    /// Serves [`RELAY_RENEW`]. A follower forwards the request to the leader if it came directly from its origin. The
    /// leader handles it like a direct renewal, including the ReadIndex round.
    ///
    /// The leader trusts a relaying voter to name the true origin, because an unrequested lease could only delay a
    /// takeover.
    pub(super) async fn serve_relayed_renew(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let request: RelayRenewV1 =
            wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        let first_hop = peer.id == request.origin;
        if !first_hop && peer.role != Role::Voter {
            return Err(Refusal::new(Code::Denied, "a worker cannot relay requests for other nodes"));
        }
        if self.is_leader() {
            let grant = self.grant_lease(request.origin).await?;
            return Ok(wire::encode(&RenewResponseV1 { grant }));
        }
        let leader = self.other_leader().filter(|_| first_hop).ok_or_else(|| self.not_leader_error())?;
        match self.rpc.call(leader, RELAY_RENEW, body.to_vec(), RENEW_TIMEOUT).await {
            Ok(response) => Ok(response),
            Err(CallError::Refused(refusal)) => Err(refusal),
            Err(_) => Err(self.not_leader_error()),
        }
    }

    /// Waits if this new leader is about to outwait its predecessors' leases. `Unknown` carries no time, so a caller
    /// that polls would otherwise be late by up to its interval.
    async fn wait_for_imminent_verdict(&self, exclusive: bool) {
        let until = self.shared.leases().inherited_until().unwrap_or_default();
        let left = until.saturating_sub(self.clock.boottime());
        if exclusive && !left.is_zero() && left <= VERDICT_WAIT_MAX {
            // The timer does not use `CLOCK_BOOTTIME`, and may be slightly early.
            sleep(left + Duration::from_millis(1)).await;
        }
    }

    /// Serves [`CHECK_LEASE`].
    pub(super) async fn serve_check_lease(&self, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let request: CheckLeaseV1 =
            wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        self.wait_for_imminent_verdict(request.exclusive).await;
        let now = self.clock.boottime();
        let verdict = match self.shared.leases().check(now, request.owner, request.exclusive) {
            LeaseVerdict::Expired { term } => VerdictV1::Expired { term },
            LeaseVerdict::Held { until } => VerdictV1::Held { left_ms: until.saturating_sub(now).as_millis() as u64 },
            LeaseVerdict::Unknown => VerdictV1::Unknown,
        };
        Ok(wire::encode(&verdict))
    }

    /// Runs the leader's checks before a command is proposed. `Confirm` counts as contact with its sender, and
    /// `RemoveNode` is rejected for a voter.
    ///
    /// For a takeover, checks that the lease has expired and writes the current term into the command. The owner of an
    /// exclusive machine then gets no lease until the proposal is rejected or applied.
    pub(super) fn admit_proposal(&self, envelope: &mut Envelope) -> Result<(), Refusal> {
        self.shared.read().state.check_level(&envelope.command)?;
        if let Command::Confirm { .. } = envelope.command {
            // An owner that writes is alive, even if it reaches the leader only through a relay. If the write did not
            // count as contact, a takeover without a target node and the owner's confirmation could alternate forever.
            self.shared.leases().record_contact(self.clock.boottime(), envelope.actor.node);
        }
        if let Some(node) = envelope.command.node_of_role_step(crate::command::RoleStep::StepDown) {
            return self.ensure_not_member(node);
        }
        if let Command::RemoveNode { node, force, .. } = envelope.command {
            // Skip the voter check for an unauthorized removal, so that it cannot trigger a voter replacement. The
            // state machine rejects it later.
            let allowed = self.shared.read().state.authorize(&envelope.actor, &envelope.command).is_ok();
            return if allowed { self.ensure_not_voter(node, force) } else { Ok(()) };
        }
        let (Command::Takeover { machine, from, leader_term, .. }
        | Command::ForgetLost { machine, from, leader_term, .. }) = &mut envelope.command
        else {
            return Ok(());
        };
        let exclusive = self.is_exclusive(*machine);
        let now = self.clock.boottime();
        *leader_term = self.shared.leases().begin_takeover(now, *from, exclusive).map_err(|verdict| match verdict {
            LeaseVerdict::Held { until } => {
                let left = until.saturating_sub(now);
                Refusal::new(Code::LeaseHeld, format!("the machine's node holds its lease for another {left:.1?}"))
                    .field("from", from)
                    .hint("the request is retried automatically")
            }
            LeaseVerdict::Expired { .. } | LeaseVerdict::Unknown => {
                Refusal::new(Code::LeaseUnknown, "the new leader cannot tell yet whether the node's lease has expired")
                    .field("from", from)
                    .hint("the request is retried automatically")
            }
        })?;
        Ok(())
    }

    fn is_exclusive(&self, machine: MachineId) -> bool {
        // Treat an unknown machine as exclusive, the stricter case. The state machine rejects its takeover later.
        let shared = self.shared.read();
        shared.state.machines.get(&machine).is_none_or(|record| shared.state.is_leased(record))
    }

    /// Called periodically on the leader, to count Raft acknowledgements as contact.
    fn record_follower_acks(&self) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let now = self.clock.boottime();
        let mut leases = self.shared.leases();
        for (member, acknowledged) in metrics.heartbeat.iter().flatten() {
            if let Some(at) = acknowledged {
                leases.record_contact(now.saturating_sub(at.elapsed()), member.0);
            }
        }
        leases.remove_expired(now);
    }
}

/// For a takeover command, returns the Raft term and the node that loses the machine.
pub(super) fn takeover_of(envelope: &Envelope) -> Option<(u64, NodeId)> {
    match &envelope.command {
        Command::Takeover { from, leader_term, .. } | Command::ForgetLost { from, leader_term, .. } => {
            Some((*leader_term, *from))
        }
        _ => None,
    }
}

/// Keeps the lease table informed of leadership changes.
pub(super) async fn track_leadership(inner: Weak<Inner>) {
    let Some(mut metrics) = inner.upgrade().map(|ledger| ledger.raft.server_metrics()) else { return };
    loop {
        let Some(ledger) = inner.upgrade() else { return };
        let (leading, term) = {
            let metrics = metrics.borrow_watched();
            (metrics.state.is_leader(), metrics.vote.leader_id.term)
        };
        let now = ledger.clock.boottime();
        if leading {
            let applied = ledger.shared.read().applied;
            let mut leases = ledger.shared.leases();
            leases.become_leader(term);
            // The term's first entry may have been applied before this task noticed the election.
            if let Some(applied) = applied {
                leases.on_applied(now, term_of(&applied));
            }
            drop(leases);
            ledger.record_follower_acks();
        } else {
            ledger.shared.leases().step_down();
        }
        drop(ledger);
        let changed =
            if leading { timeout(READ_INDEX_TIMEOUT, metrics.changed()).await } else { Ok(metrics.changed().await) };
        if matches!(changed, Ok(Err(_))) {
            return;
        }
    }
}
