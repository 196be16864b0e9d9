//! Leases. A lease is a node's right to run its exclusive machines, and it expires unless renewed. After that, other
//! nodes may take the machines over.
//!
//! [`LeaseTable`] is the leader's side and [`LeaseHolder`] the node's. Both are pure: the caller passes in local
//! `CLOCK_BOOTTIME` readings. The two sides only measure durations and never compare readings. Each clock may drift by
//! 1 %, so the holder uses a lease for TTL, while the leader waits TTL x 1.03. The holder's timer also starts earlier:
//! when the request is sent, not when it is granted.
//!
//! Three rules ensure that a takeover never overlaps a lease. First, the leader runs a ReadIndex round between
//! receiving a request and granting it, so all grants of a deposed leader were requested before the new leader applied
//! its first entry. Second, the new leader waits TTL x 1.03 after that entry before it declares any lease expired, and
//! `apply` accepts that verdict only in the same term. Third, once a takeover is proposed, the owner gets no grant
//! until the outcome is applied.
//!
//! The TTL follows from the applied state ([`ttl_for`]). A grant with a longer TTL was requested before the entry that
//! shortened it was committed. A new leader therefore also waits for the longer TTL, from when it applied that entry.
//!
//! The driver must therefore call [`LeaseTable::grant`] only after the ReadIndex round, and propose a takeover of an
//! exclusive machine only between [`LeaseTable::begin_takeover`] and [`LeaseTable::end_takeover`].

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::limits::{
    LEASE_FREEZE_MARGIN, LEASE_KILL_MARGIN, LEASE_TTL, OWNER_CONTACT_WINDOW, SHORT_LEASE_NODES_MAX, SHORT_LEASE_TTL,
};
use fabric::{NodeId, records};
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

use crate::limits::{LEASE_SLACK_PERCENT, SHORT_LEASE_LEVEL};

/// Placeholder that never matches a real Raft term.
const NO_TERM: u64 = 0;

/// Extends a duration by the allowed clock drift.
fn with_drift_margin(length: Duration) -> Duration {
    length + length * LEASE_SLACK_PERCENT / 100
}

/// The TTL of all leases in a cluster. A stopped cluster of an older release may have granted long leases, which its new
/// leader must wait out.
pub fn ttl_for(feature_level: u32, nodes: usize) -> Duration {
    if feature_level >= SHORT_LEASE_LEVEL && nodes <= SHORT_LEASE_NODES_MAX { SHORT_LEASE_TTL } else { LEASE_TTL }
}

/// A lease that the leader grants.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantV1 {
    /// Term of the leader.
    pub term: u64,
    /// Lease duration, measured by the holder from when it sent the request.
    pub ttl_ms: u64,
    /// Revision of the last change to the holder's placements, read by the leader after its ReadIndex round. The holder
    /// may thaw a frozen machine only once its ledger view has reached this revision.
    pub revision: u64,
}
pub type Grant = GrantV1;
records!(GrantV1 = (103, 1));

/// Why a renewal was denied. The holder retries.
#[derive(Debug, Error, Clone, Copy, PartialEq, Eq)]
pub enum GrantError {
    #[error("this node is not the leader")]
    NotLeading,
    /// The leader has not applied an entry of its own term yet.
    #[error("the new leader is not ready to grant leases yet")]
    LeaderNotReady,
    /// A takeover of this holder's machines was proposed, and its outcome must be known first.
    #[error("the node's machines are being failed over to other nodes")]
    TakeoverPending,
}

/// Whether the owner of a machine may still hold its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseVerdict {
    /// The leader of `term` has declared the lease expired.
    Expired {
        /// The takeover command must carry this term.
        term: u64,
    },
    /// The lease may be held until at least this time.
    Held {
        /// A `CLOCK_BOOTTIME` reading on this node.
        until: Duration,
    },
    /// This node is not the leader, or has not been for long enough to know.
    Unknown,
}

/// The leases that a leader has granted in its term, with its pending takeovers.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LeaderTerm {
    term: u64,
    /// When this node applied the first entry of the term.
    first_applied_at: Option<Duration>,
    /// Holder -> end of its grants, including the drift margin.
    granted: BTreeMap<NodeId, Duration>,
    /// Owner -> number of takeovers that were proposed and not yet decided.
    pending_takeovers: BTreeMap<NodeId, u32>,
}

/// The leader's side. Every replica keeps a table, since any of them can become leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseTable {
    ttl: Duration,
    /// When the grants from before the last decrease of `ttl` have expired.
    longer_grants_end: Duration,
    leadership: Option<LeaderTerm>,
    /// Planned absences: node -> end of the absence by this node's clock.
    absent_until: BTreeMap<NodeId, Duration>,
    /// When this node last received anything from each other node.
    last_contact: BTreeMap<NodeId, Duration>,
}

impl Default for LeaseTable {
    fn default() -> Self {
        LeaseTable {
            ttl: LEASE_TTL,
            longer_grants_end: Duration::ZERO,
            leadership: None,
            absent_until: BTreeMap::new(),
            last_contact: BTreeMap::new(),
        }
    }
}

impl LeaseTable {
    /// Sets the TTL of later grants, at most [`LEASE_TTL`]. Every replica calls this after each entry.
    pub fn set_ttl(&mut self, now: Duration, ttl: Duration) {
        if ttl < self.ttl {
            self.longer_grants_end = self.longer_grants_end.max(now + with_drift_margin(self.ttl));
        }
        self.ttl = ttl;
    }

    /// Like [`LeaseTable::set_ttl`], for a snapshot. The entries that it replaces may have had any TTL.
    pub fn restore_ttl(&mut self, now: Duration, ttl: Duration) {
        self.ttl = LEASE_TTL;
        self.set_ttl(now, ttl);
    }

    /// Starts leading in `term`, and discards the grants of any other term.
    pub fn become_leader(&mut self, term: u64) {
        if self.term() != Some(term) {
            self.leadership = Some(LeaderTerm {
                term,
                first_applied_at: None,
                granted: BTreeMap::new(),
                pending_takeovers: BTreeMap::new(),
            });
        }
    }

    pub fn step_down(&mut self) {
        self.leadership = None;
    }

    /// The term in which this node leads.
    pub fn term(&self) -> Option<u64> {
        self.leadership.as_ref().map(|leadership| leadership.term)
    }

    /// Records that an entry of `term` was applied locally. A leader is ready from the first entry of its own term.
    pub fn on_applied(&mut self, now: Duration, term: u64) {
        // A deposed leader must not grant a longer TTL from its successor's entries, which that one need not outwait.
        self.leadership.take_if(|leadership| leadership.term < term);
        if let Some(leadership) = self.leadership.as_mut().filter(|leadership| leadership.term == term) {
            leadership.first_applied_at.get_or_insert(now);
        }
    }

    /// Records any message from `node`: a renewal, an acknowledgement or a request.
    pub fn record_contact(&mut self, now: Duration, node: NodeId) {
        self.last_contact.insert(node, now);
    }

    /// Records a planned absence, a period in which the node keeps its machines without renewing its lease. Every
    /// replica calls this when it applies the log entry or snapshot. Counting from `now` is safe even for an old entry,
    /// because the absent node started its own timer earlier, when it sent the command.
    pub fn record_absence(&mut self, now: Duration, node: NodeId, length: Duration) {
        let until = now + with_drift_margin(length);
        let current = self.absent_until.entry(node).or_insert(until);
        *current = until.max(*current);
    }

    /// Ends an absence at the absent node's own request. From then on, the node must renew its lease again. Do not call
    /// this if another node ended the absence: the absent node may still rely on it.
    pub fn end_absence(&mut self, node: NodeId) {
        self.absent_until.remove(&node);
    }

    /// Drops expired entries to bound the table. A removed node keeps its lease until expiry, but cannot renew it
    /// without a valid certificate.
    pub fn remove_expired(&mut self, now: Duration) {
        self.absent_until.retain(|_, until| *until > now);
        self.last_contact.retain(|_, at| *at + OWNER_CONTACT_WINDOW > now);
        if let Some(leadership) = &mut self.leadership {
            leadership.granted.retain(|_, until| *until > now);
        }
    }

    /// Grants `node` a lease at `now`. Call only after a ReadIndex round that began after the request arrived.
    ///
    /// `revision` is the node's placement revision after that round. Using it instead of the log index saves the holder
    /// from waiting for unrelated entries.
    pub fn grant(&mut self, now: Duration, node: NodeId, revision: u64) -> Result<Grant, GrantError> {
        let (ttl_ms, until) = (self.ttl.as_millis() as u64, now + with_drift_margin(self.ttl));
        let leadership = self.leadership.as_mut().ok_or(GrantError::NotLeading)?;
        if leadership.first_applied_at.is_none() {
            return Err(GrantError::LeaderNotReady);
        }
        if leadership.pending_takeovers.contains_key(&node) {
            return Err(GrantError::TakeoverPending);
        }
        leadership.granted.entry(node).and_modify(|end| *end = until.max(*end)).or_insert(until);
        Ok(Grant { term: leadership.term, ttl_ms, revision })
    }

    /// When the leases that earlier leaders may have granted have expired. `None` until this node is a ready leader.
    pub fn inherited_until(&self) -> Option<Duration> {
        let since = self.leadership.as_ref()?.first_applied_at?;
        let longer = self.longer_grants_end.min(since + with_drift_margin(LEASE_TTL));
        Some(longer.max(since + with_drift_margin(self.ttl)))
    }

    /// Whether the machines of `owner` may be taken over. A machine that is not exclusive needs no lease, so only
    /// recent messages and a planned absence protect it.
    pub fn check(&self, now: Duration, owner: NodeId, exclusive: bool) -> LeaseVerdict {
        let (Some(LeaderTerm { term, granted, .. }), Some(inherited)) = (&self.leadership, self.inherited_until())
        else {
            return LeaseVerdict::Unknown;
        };
        // The previous leader may have granted leases until this leader's first entry was applied.
        if exclusive && now < inherited {
            return LeaseVerdict::Unknown;
        }
        let ends = [
            granted.get(&owner).filter(|_| exclusive).copied(),
            self.absent_until.get(&owner).copied(),
            self.last_contact.get(&owner).map(|at| *at + OWNER_CONTACT_WINDOW),
        ];
        match ends.into_iter().flatten().max() {
            Some(until) if until > now => LeaseVerdict::Held { until },
            _ => LeaseVerdict::Expired { term: *term },
        }
    }

    /// Checks the lease of `owner` and, if it has expired, blocks renewals until [`LeaseTable::end_takeover`]. This is
    /// one step, so no renewal can slip in between. Returns the term to put in the command.
    ///
    /// A non-exclusive machine has no lease, so its command carries no term. If the machine becomes exclusive before
    /// the entry is applied, the takeover is rejected.
    pub fn begin_takeover(&mut self, now: Duration, owner: NodeId, exclusive: bool) -> Result<u64, LeaseVerdict> {
        match self.check(now, owner, exclusive) {
            LeaseVerdict::Expired { .. } if !exclusive => Ok(NO_TERM),
            LeaseVerdict::Expired { term } => {
                if let Some(leadership) = &mut self.leadership {
                    *leadership.pending_takeovers.entry(owner).or_default() += 1;
                }
                Ok(term)
            }
            other => Err(other),
        }
    }

    /// Unblocks the renewals that [`LeaseTable::begin_takeover`] blocked. Call once the takeover's outcome is applied
    /// locally, or if it was never proposed. A proposal timeout is not an outcome.
    pub fn end_takeover(&mut self, term: u64, owner: NodeId) {
        let Some(leadership) = self.leadership.as_mut().filter(|leadership| leadership.term == term) else { return };
        if let Some(count) = leadership.pending_takeovers.get_mut(&owner) {
            *count -= 1;
            if *count == 0 {
                leadership.pending_takeovers.remove(&owner);
            }
        }
    }
}

/// The action that an exclusive machine's supervisor must take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// No action. A frozen machine may thaw only if [`LeaseHolder::may_thaw`] allows it.
    Run,
    Freeze,
    KillUnlessFrozen,
}

/// The phase at `now` of a lease that ends at `deadline`.
pub fn phase(now: Duration, deadline: Duration) -> Phase {
    if now + LEASE_KILL_MARGIN >= deadline {
        Phase::KillUnlessFrozen
    } else if now + LEASE_FREEZE_MARGIN >= deadline {
        Phase::Freeze
    } else {
        Phase::Run
    }
}

/// Tracks the lease on the node that holds it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaseHolder {
    lease_ends: Option<Duration>,
    absence_ends: Option<Duration>,
    revision: u64,
}

impl LeaseHolder {
    /// Records the grant for the request sent at `sent`. Grants may arrive in any order.
    pub fn on_grant(&mut self, sent: Duration, grant: &Grant) {
        let ends = sent + Duration::from_millis(grant.ttl_ms);
        if self.lease_ends.is_none_or(|current| current < ends) {
            self.lease_ends = Some(ends);
        }
        self.revision = self.revision.max(grant.revision);
    }

    /// Extends the lease to cover a committed planned absence. `sent` is when the absence command was sent.
    ///
    /// Returns false if the lease has already expired. A new grant is then needed, because the node's machines may have
    /// been taken over before the absence was committed.
    pub fn begin_absence(&mut self, now: Duration, sent: Duration, length: Duration) -> bool {
        let alive = self.deadline().is_some_and(|deadline| now < deadline);
        if alive {
            self.absence_ends = Some(sent + length);
        }
        alive
    }

    /// Drops the absence extension, leaving only the lease. Call this, and pass the shorter deadline to the
    /// supervisors, before writing the end of the absence to the ledger: after that write the leader no longer honours
    /// the absence.
    pub fn end_absence(&mut self) {
        self.absence_ends = None;
    }

    /// When the right to run exclusive machines ends. `None` before the first grant.
    pub fn deadline(&self) -> Option<Duration> {
        self.lease_ends.max(self.absence_ends)
    }

    /// Whether a frozen machine may thaw. The lease must be valid, and the local ledger view must have reached the
    /// revision in the grant. `is_owner` is whether that view still assigns the machine to this node, in the same
    /// placement epoch.
    pub fn may_thaw(&self, now: Duration, view_index: u64, is_owner: bool) -> bool {
        let alive = self.deadline().is_some_and(|deadline| phase(now, deadline) == Phase::Run);
        alive && is_owner && view_index >= self.revision
    }
}

#[cfg(test)]
mod tests;
