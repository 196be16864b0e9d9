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

use fabric::limits::{LEASE_FREEZE_MARGIN, LEASE_RENEW_INTERVAL, LEASE_TTL};
use fabric::{MachineId, Refusal};
use futures_util::future::BoxFuture;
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

    /// Returns a receiver that is notified of every renewal.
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
        Err(Refusal::new("not-ready", format!("{} cannot renew its lease", self.cluster.name()))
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
    pub async fn run(self) {
        let mut ledger = self.cluster.ledger().watch(&[Topic::Node(self.cluster.me())]);
        let mut next = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = self.cluster.shutdown().cancelled() => return,
                () = tokio::time::sleep_until(next) => {}
                changed = ledger.changed() => {
                    // A new exclusive machine needs a lease now; anything else can wait for the next renewal.
                    if changed.is_err() || !self.needs_lease_now() {
                        continue;
                    }
                }
            }
            let pause = if self.cluster.has_machines() { self.renew().await } else { LEASE_RENEW_INTERVAL };
            next = Instant::now() + pause;
        }
    }

    fn needs_lease_now(&self) -> bool {
        let held = self.covers(self.cluster.clock().boottime(), u64::MAX);
        !held && self.cluster.has_exclusive_machines()
    }

    async fn renew(&self) -> Duration {
        match self.cluster.ledger().renew_lease().await {
            Ok(renewal) => {
                self.holder.send_modify(|lease| lease.on_grant(renewal.sent, &renewal.grant));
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
                renewal_delay(renewal.sent, self.cluster.clock().boottime())
            }
            Err(error) => {
                tracing::debug!(reason = %error, "failed to renew the lease");
                RETRY_DELAY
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

/// Time until the next renewal. The lease counts from the request, so a slow response must not postpone the next one.
fn renewal_delay(sent: Duration, now: Duration) -> Duration {
    (sent + LEASE_RENEW_INTERVAL).saturating_sub(now)
}

fn has_return_margin(deadline: Duration, now: Duration) -> bool {
    now + RETURN_MARGIN <= deadline
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_renewals_arrive_before_the_freeze() {
        for latency in [0, 1_300, 2_200].map(Duration::from_millis) {
            let second_grant = latency + renewal_delay(Duration::ZERO, latency) + latency;
            assert!(second_grant < LEASE_TTL - LEASE_FREEZE_MARGIN, "{latency:?}");
        }
    }

    #[test]
    fn an_absence_ends_only_with_a_fresh_lease() {
        assert!(has_return_margin(LEASE_TTL, LEASE_RENEW_INTERVAL));
        assert!(!has_return_margin(LEASE_TTL, LEASE_TTL - LEASE_FREEZE_MARGIN));
        assert!(!has_return_margin(LEASE_TTL, LEASE_TTL * 2));
    }
}
