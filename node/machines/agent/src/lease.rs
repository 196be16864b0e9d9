//! Renews this node's lease and passes its deadline to the supervisors of exclusive machines.
//!
//! The deadline is measured on `CLOCK_BOOTTIME` from just before the renewal request, so the lease expires here before
//! it does on the leader. A machine's deadline is extended only if the local ledger replica has reached the grant's
//! revision and still names this node as owner. At that revision, the replica includes any takeover committed while the
//! lease was expired.
//!
//! A planned absence is daemon downtime announced in the ledger, during which the leader delays takeovers.
//! [`Lease::begin_absence`] therefore extends the deadline beyond the lease. [`Lease::end_absence`] resets the
//! supervisors to the lease deadline before it updates the ledger.
//!
//! A machine with a lease waiver has a deadline that never comes. See `reconcile::waivers`.

mod held_waivers;

use std::sync::Arc;
use std::time::Duration;

use fabric::limits::{LEASE_FREEZE_MARGIN, LEASE_RENEW_INTERVAL, LEASE_TTL, SHORT_LEASE_RENEW_INTERVAL};
use fabric::{Code, MachineId, Refusal};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use raft_store::command::Command;
use raft_store::lease::LeaseHolder;
use raft_store::state::Topic;
use smartnode_cluster::Cluster;
use smartnode_runtime::ObservedMachine;
use smartnode_runtime::traits::MachineLeases;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::held_waivers::HeldWaivers;
pub use self::held_waivers::LEASE_WAIVERS_FILE;

/// Pause after a renewal that failed.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Minimum remaining lease for ending a planned absence. A supervisor that receives a nearly expired deadline has no
/// time to freeze its machine, and kills it.
const RETURN_MARGIN: Duration = LEASE_FREEZE_MARGIN.saturating_mul(2);

/// The lease of this node. Clones share it.
#[derive(Clone)]
pub struct Lease {
    cluster: Cluster,
    runtime: Arc<dyn MachineLeases>,
    holder: watch::Sender<LeaseHolder>,
    absence: Arc<Mutex<Absence>>,
    pub(crate) waivers: Arc<HeldWaivers>,
}

/// Local state of the planned absence. Its mutex is held while an absence command is submitted to the ledger.
#[derive(Debug, Default)]
struct Absence {
    /// Set while the daemon is stopping, so that its announced absence is not ended.
    is_stopping: bool,
    /// Set if an `EndAbsence` proposal had an unknown outcome. It could still commit and cancel a later absence.
    end_in_doubt: bool,
}

impl Lease {
    /// Starts without a lease.
    pub fn new(cluster: Cluster, runtime: Arc<dyn MachineLeases>) -> Self {
        let waivers = Arc::new(HeldWaivers::load(cluster.seams().disk.clone()));
        Lease { cluster, runtime, holder: watch::Sender::default(), absence: Arc::default(), waivers }
    }

    pub fn current(&self) -> LeaseHolder {
        self.holder.borrow().clone()
    }

    /// Returns a receiver that is notified of every renewal of a lease that had expired or was running low.
    pub fn subscribe(&self) -> watch::Receiver<LeaseHolder> {
        self.holder.subscribe()
    }

    /// Whether the lease allows exclusive machines to start at `now`, for a decision made at `ledger_index`.
    pub fn covers(&self, now: Duration, ledger_index: u64) -> bool {
        covers(&self.holder.borrow(), now, ledger_index)
    }

    /// The `CLOCK_BOOTTIME` deadline for running an exclusive machine in `epoch`. `None` unless the local ledger
    /// replica has reached the lease's revision and names this node as owner.
    pub fn deadline(&self, machine: MachineId, epoch: u64) -> Option<Duration> {
        // Read the lease first, so that the records are at least as recent.
        let lease = self.current();
        let (index, records) = self.cluster.local_machines(std::iter::once(machine))?;
        let placement = records.get(&machine)?.placement?;
        let is_owner = placement.node == self.cluster.me() && placement.epoch == epoch;
        let covered = is_owner && covers(&lease, self.cluster.clock().boottime(), index);
        lease.deadline().filter(|_| covered)
    }

    fn depends_on_lease(&self, machine: &ObservedMachine) -> bool {
        machine.exclusive && machine.is_up() && !self.waivers.contains(machine.id)
    }

    /// Stops using the machine's lease waiver, if it has one. Call this with the machine's lock, before proposing any
    /// command that lets it start on another node.
    ///
    /// # Errors
    /// Fails if the machine may still run without a lease, now or after a reboot.
    pub fn drop_waiver(&self, machine: MachineId) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let is_granted = self.cluster.ledger().read(|state| {
                state.machines.get(&machine).is_some_and(|record| record.spec.options.history.lease_waiver.is_some())
            });
            if !is_granted && !self.waivers.contains(machine) {
                return Ok(());
            }
            let removed = self.waivers.remove(machine);
            removed.map_err(|error| Refusal::internal(format!("failed to remove a lease waiver: {error}")))?;
            // Ignore the observed deadline: a supervisor that was hung may not have processed the waiver yet.
            let observed = self.runtime.list().await?;
            let Some(run) = observed.iter().find(|run| run.id == machine && self.depends_on_lease(run)) else {
                return Ok(());
            };
            self.runtime.shorten_lease(machine, self.wait_for_fresh_deadline().await?).await?;
            // Repeat a renewal that the shorter deadline may have overwritten.
            if let Some(deadline) = self.deadline(machine, run.epoch) {
                self.runtime.renew(machine, deadline, true).await?;
            }
            Ok(())
        })
    }

    async fn wait_for_fresh_deadline(&self) -> Result<Duration, Refusal> {
        let started = Instant::now();
        while started.elapsed() < LEASE_TTL {
            let now = self.cluster.clock().boottime();
            if let Some(deadline) = self.current().deadline().filter(|deadline| has_return_margin(*deadline, now)) {
                return Ok(deadline);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(Refusal::new(Code::NotReady, format!("{} cannot renew its lease", self.cluster.name()))
            .hint("check that the cluster has a quorum: smartnode status"))
    }

    /// Thaws a frozen machine after the lease is renewed.
    ///
    /// # Errors
    /// Fails if the machine was frozen by a move and cannot be thawed.
    pub async fn thaw(&self, machine: MachineId) -> Result<(), Refusal> {
        self.extend_deadlines().await;
        self.runtime.thaw(machine).await.map_err(Refusal::from)
    }

    /// Renews the lease periodically while this node has machines. Returns on shutdown.
    ///
    /// The lease counts from the request, so a slow response must not postpone the next one. Attempts may overlap.
    pub async fn run(self) {
        let mut ledger = self.cluster.ledger().watch(&[Topic::Node(self.cluster.me())]);
        let mut attempts = FuturesUnordered::<BoxFuture<'_, Option<Duration>>>::new();
        let (mut ttl, mut last_attempt, mut retry_at) = (LEASE_TTL, Instant::now(), Some(Instant::now()));
        loop {
            let regular = last_attempt + renewal_interval(ttl, self.has_leased_machines());
            let (next, is_idle) = (retry_at.map_or(regular, |at| at.min(regular)), attempts.is_empty());
            tokio::select! {
                biased;
                () = self.cluster.shutdown().cancelled() => return,
                Some(granted) = attempts.next() => {
                    match granted {
                        Some(granted_ttl) => ttl = granted_ttl,
                        None if attempts.is_empty() => retry_at = Some(Instant::now() + RETRY_DELAY),
                        None => {}
                    }
                    continue;
                }
                () = tokio::time::sleep_until(next) => {}
                changed = ledger.changed(), if is_idle => {
                    // A new exclusive machine needs a lease now; anything else can wait for the next renewal.
                    if changed.is_err() || !self.needs_lease_now() {
                        continue;
                    }
                }
            }
            (last_attempt, retry_at) = (Instant::now(), None);
            if self.cluster.has_machines() {
                attempts.push(Box::pin(self.renew()));
            }
        }
    }

    /// Whether a machine on this node, or moving to it, depends on the lease or is about to.
    fn has_leased_machines(&self) -> bool {
        let me = self.cluster.me();
        self.cluster.ledger().read(|state| {
            let mut machines = state.machines_on(me).chain(state.machines_reserved_on(me));
            machines.any(|record| {
                record.spec.exclusive && !(state.is_lease_waived(record) && state.qualifies_for_waiver(record))
            })
        })
    }

    fn needs_lease_now(&self) -> bool {
        let held = self.covers(self.cluster.clock().boottime(), u64::MAX);
        !held && self.cluster.has_exclusive_machines()
    }

    /// Makes one attempt. Returns the granted TTL.
    async fn renew(&self) -> Option<Duration> {
        match self.cluster.ledger().renew_lease().await {
            Ok(renewal) => {
                let now = self.cluster.clock().boottime();
                self.holder.send_if_modified(|lease| {
                    // No task waits for a lease with time to spare, and each notification costs a reconcile pass.
                    let was_low = lease.deadline().is_none_or(|deadline| !has_return_margin(deadline, now));
                    lease.on_grant(renewal.sent, &renewal.grant);
                    was_low
                });
                // Extend the deadlines in a separate task, so that a hung supervisor cannot delay the next renewal.
                let lease = self.clone();
                let revision = renewal.grant.revision;
                tokio::spawn(async move {
                    // A replica that lags behind the grant cannot extend any deadline.
                    if *lease.cluster.ledger().changed().borrow() < revision {
                        lease.cluster.catch_up(revision).await;
                    }
                    lease.extend_deadlines().await;
                });
                Some(Duration::from_millis(renewal.grant.ttl_ms))
            }
            Err(error) => {
                tracing::debug!(reason = %error, "failed to renew the lease");
                None
            }
        }
    }

    /// Sends the deadline to the supervisors of machines that the ledger still assigns to this node. Runs in parallel,
    /// so that a hung supervisor does not delay the others.
    async fn extend_deadlines(&self) {
        let lease = self.current();
        let Some(deadline) = lease.deadline() else { return };
        let observed = self.runtime.list().await.unwrap_or_default();
        let exclusive: Vec<_> = observed.into_iter().filter(|machine| machine.exclusive && machine.is_up()).collect();
        if exclusive.is_empty() {
            return;
        }
        let Some((index, records)) = self.cluster.local_machines(exclusive.iter().map(|machine| machine.id)) else {
            return;
        };
        if !covers(&lease, self.cluster.clock().boottime(), index) {
            return;
        }
        let mut renewals = JoinSet::new();
        for machine in exclusive {
            let placement = records.get(&machine.id).and_then(|record| record.placement);
            if placement.is_some_and(|p| p.node == self.cluster.me() && p.epoch == machine.epoch) {
                let runtime = self.runtime.clone();
                renewals.spawn(async move {
                    if let Err(error) = runtime.renew(machine.id, deadline, true).await {
                        tracing::warn!(machine = %machine.id.short(), reason = %error, "failed to extend a machine's lease");
                    }
                });
            }
        }
        while renewals.join_next().await.is_some() {}
    }

    /// Discards the lease, which may have expired while this host's clock was stopped. Freezes exclusive machines and
    /// immediately requests a new lease. A machine that was taken over meanwhile never runs here again.
    pub async fn invalidate(&self) {
        let absence = self.absence.lock().await;
        if absence.is_stopping {
            return;
        }
        self.holder.send_replace(LeaseHolder::default());
        let observed = self.runtime.list().await.unwrap_or_default();
        let deadline = self.cluster.clock().boottime() + LEASE_FREEZE_MARGIN;
        let mut tasks = JoinSet::new();
        for machine in observed.into_iter().filter(|machine| self.depends_on_lease(machine)) {
            let runtime = self.runtime.clone();
            tasks.spawn(async move {
                if let Err(error) = runtime.shorten_lease(machine.id, deadline).await {
                    tracing::warn!(machine = %machine.id.short(), reason = %error, "failed to shorten a machine's lease");
                }
            });
        }
        while tasks.join_next().await.is_some() {}
        drop(absence);
        self.renew().await;
    }

    /// Records a planned absence in the ledger and extends the deadlines of exclusive machines until the absence ends.
    /// The machines keep running without the daemon, since no node may take them over in that time.
    ///
    /// # Errors
    /// Fails if the ledger does not acknowledge the absence. In that case no deadline is extended, even if the command
    /// did commit.
    pub async fn begin_absence(&self, duration: Duration) -> Result<(), Refusal> {
        let mut absence = self.absence.lock().await;
        absence.is_stopping = true;
        let clock = self.cluster.clock();
        let sent = clock.boottime();
        self.cluster
            .submit(Command::PlanAbsence { node: self.cluster.me(), for_ms: duration.as_millis() as u64 })
            .await?;
        if absence.end_in_doubt {
            tracing::warn!(
                "machine leases were not extended for this planned downtime: an earlier request to end a downtime is \
                 unconfirmed and could still take effect"
            );
            return Ok(());
        }
        let extended = self.holder.send_if_modified(|lease| lease.begin_absence(clock.boottime(), sent, duration));
        if extended {
            self.extend_deadlines().await;
        }
        Ok(())
    }

    /// Ends this node's planned absence after a start: returns every supervisor to the lease deadline, then updates the
    /// ledger. Returns false if the caller must retry, e.g. because there is no lease yet.
    pub async fn end_absence(&self) -> bool {
        let mut absence = self.absence.lock().await;
        if absence.is_stopping {
            return true;
        }
        self.holder.send_if_modified(|lease| {
            lease.end_absence();
            false
        });
        let Ok(observed) = self.runtime.list().await else { return false };
        for machine in observed.into_iter().filter(|machine| self.depends_on_lease(machine)) {
            let lease = self.holder.borrow().deadline();
            // Only deadlines that the absence extended need to be shortened. That requires a current lease, so the
            // caller must retry if there is none.
            if machine.lease_deadline.is_none_or(|current| lease.is_some_and(|lease| current <= lease)) {
                continue;
            }
            let Some(lease) = lease.filter(|lease| has_return_margin(*lease, self.cluster.clock().boottime())) else {
                return false;
            };
            if let Err(error) = self.runtime.shorten_lease(machine.id, lease).await {
                tracing::warn!(machine = %machine.id.short(), reason = %error, "failed to mark this node as back from planned downtime");
                return false;
            }
        }
        let ended = self.cluster.submit(Command::EndAbsence { node: self.cluster.me() }).await.is_ok();
        absence.end_in_doubt |= !ended;
        ended
    }
}

fn covers(lease: &LeaseHolder, now: Duration, ledger_index: u64) -> bool {
    lease.may_thaw(now, ledger_index, true)
}

/// Time between two renewal requests. A lease that no machine depends on may run low.
fn renewal_interval(ttl: Duration, has_leased_machines: bool) -> Duration {
    if has_leased_machines && ttl < LEASE_TTL { SHORT_LEASE_RENEW_INTERVAL } else { LEASE_RENEW_INTERVAL }
}

fn has_return_margin(deadline: Duration, now: Duration) -> bool {
    now + RETURN_MARGIN <= deadline
}

#[cfg(test)]
mod tests {
    use fabric::limits::SHORT_LEASE_TTL;

    use super::*;

    #[test]
    fn short_and_long_leases_tolerate_the_same_outage() {
        for ttl in [SHORT_LEASE_TTL, LEASE_TTL] {
            assert_eq!(ttl - renewal_interval(ttl, true) - LEASE_FREEZE_MARGIN, Duration::from_millis(2_500));
        }
    }

    #[test]
    fn unused_short_lease_is_renewed_rarely_but_stays_valid() {
        assert_eq!(renewal_interval(SHORT_LEASE_TTL, false), LEASE_RENEW_INTERVAL);
        assert!(LEASE_RENEW_INTERVAL < SHORT_LEASE_TTL - LEASE_FREEZE_MARGIN);
    }

    #[test]
    fn an_absence_ends_only_with_a_fresh_lease() {
        assert!(has_return_margin(LEASE_TTL, LEASE_RENEW_INTERVAL));
        assert!(!has_return_margin(LEASE_TTL, LEASE_TTL - LEASE_FREEZE_MARGIN));
        assert!(!has_return_margin(LEASE_TTL, LEASE_TTL * 2));
    }
}
