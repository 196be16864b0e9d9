//! Records the clients' ledger requests, their results, and the entries that each node applied, for the invariants to
//! check.
//!
//! A client on every node creates tenants with unique names, and writes and reads a few registers (the quotas of
//! dedicated tenants). A write that timed out may take effect now, later or never.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, Quota, Role};
use fabric::{Code, IdempotencyKey, MachineId, random_bytes};
use parking_lot::Mutex;
use raft_store::command::{Actor, Command};
use raft_store::ledger::{Ledger, LedgerError, LedgerRole};
use raft_store::state::State;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use crate::actor::{Boot, HostId};
use crate::invariants::feed_views::FeedViews;
use crate::invariants::linearizable::{self, Call, Operation, Verdict};
use crate::invariants::migrated_disks::DiskEvent;
use crate::invariants::same_state::{DIGEST_EVERY, SameState};
use crate::invariants::takeovers::Takeover;
use crate::invariants::{acknowledged, addresses, capacity};
use crate::report::tally;
use crate::software::budget::Budget;
use crate::software::sharing;

/// Maximum difference between the replicas' applied indexes at the end of the run.
const REPLICA_LAG_MAX: u64 = 2;
/// How long clients keep writing in the fault-free phase. After that, the ledger replicas converge.
pub const WRITES_IN_CALM_US: u64 = 8_000_000;
/// Age from which an acknowledgement no longer counts as recent.
const RECENT_US: u64 = 2_000_000;
/// Pause between two operations of one client.
const PAUSE: Duration = Duration::from_millis(300);
/// Every nth operation is a linearizable read of acknowledged writes.
const READ_EVERY: u64 = 5;
/// Number of recent acknowledged writes that each read-back checks.
const READ_BACK_COUNT: usize = 20;
/// Number of registers, which all clients share.
const REGISTER_COUNT: u64 = 2;

#[derive(Debug, Default)]
struct HistoryState {
    /// Names whose write was acknowledged, in order of acknowledgement.
    acknowledged: Vec<Name>,
    unknown_writes: u64,
    refused_writes: u64,
    /// Time of the last acknowledged write through each host, in microseconds.
    last_ack_us: BTreeMap<HostId, u64>,
    same_state: SameState,
    feed_views: FeedViews,
    /// The calls on each register.
    calls: BTreeMap<u64, Vec<Call>>,
    /// The last value written to any register. No value is used twice.
    last_value: u64,
    takeovers: Vec<Takeover>,
    takeover_count: u64,
    disk_events: Vec<DiskEvent>,
    reads: u64,
    /// Writes with an unknown outcome, to be retried.
    pending_writes: Vec<PendingWrite>,
    retry_count: u64,
    /// The running ledgers.
    ledgers: BTreeMap<HostId, Ledger>,
}

/// A write that may still take effect. Its idempotency key lets any node retry it.
#[derive(Debug, Clone)]
struct PendingWrite {
    key: IdempotencyKey,
    command: Command,
    /// The register, and the index of the call.
    call: (u64, usize),
}

/// The ledger client workload and its history. Clones share state.
#[derive(Debug, Clone)]
pub struct History {
    inner: Arc<Mutex<HistoryState>>,
    budget: Budget,
}

fn register_name(number: u64) -> Name {
    format!("register-{number}").parse().expect("a valid name")
}

/// Whether this node has a complete ledger replica. A node outside the Raft group (a spare, which includes every
/// worker) has only the records that concern it.
pub fn is_full_replica(ledger: &Ledger) -> bool {
    ledger.raft_role() != LedgerRole::Spare
}

/// Whether this replica is complete and has all writes that were acknowledged before now.
pub async fn is_up_to_date(ledger: &Ledger) -> bool {
    ledger.linearizable().await.is_ok() && is_full_replica(ledger)
}

/// Returns the first violation in a state. The simulator's rules come first because the ledger's self-check gives less
/// detail.
fn check_state(state: &State) -> Option<String> {
    capacity::check(state)
        .or_else(|| crate::invariants::constraints::check(state))
        .or_else(|| crate::invariants::routes::check(state))
        .or_else(|| addresses::check(state))
        .or_else(|| crate::invariants::domains::check(state))
        .or_else(|| crate::invariants::folders::check(state))
        .or_else(|| crate::invariants::followers::check(state))
        .or_else(|| state.check_invariants().err().map(|violation| violation.to_string()))
}

fn register_value(ledger: &Ledger, register: &Name) -> Option<u64> {
    ledger.read(|state| Some(state.tenants.get(register)?.quota.memory_bytes.unwrap_or(0)))
}

impl History {
    /// `budget` limits the total number of operations before the fault-free phase.
    pub fn new(budget: Budget) -> Self {
        History { inner: Arc::default(), budget }
    }

    /// Drops the ledger of a boot that has ended.
    pub fn on_exit(&self, host: HostId) {
        let removed = self.inner.lock().ledgers.remove(&host);
        drop(removed);
    }

    /// The ledger of the first of these hosts that has a complete replica.
    pub fn first_full_replica(&self, hosts: &[HostId]) -> Option<Ledger> {
        let inner = self.inner.lock();
        hosts.iter().filter_map(|host| inner.ledgers.get(host)).find(|ledger| is_full_replica(ledger)).cloned()
    }

    /// Takeovers that were applied since the last call.
    pub fn drain_takeovers(&self) -> Vec<Takeover> {
        std::mem::take(&mut self.inner.lock().takeovers)
    }

    /// Disk events applied since the last call.
    pub fn drain_disk_events(&self) -> Vec<DiskEvent> {
        std::mem::take(&mut self.inner.lock().disk_events)
    }

    /// Watches a boot's ledger, and compares each entry applied here with that of other hosts at the same index. Never
    /// returns.
    pub async fn watch<T>(&self, boot: &Boot, ledger: &Ledger) -> T {
        self.inner.lock().ledgers.insert(boot.host, ledger.clone());
        let mut entries = ledger.subscribe();
        loop {
            let entry = match entries.recv().await {
                Ok(entry) => entry,
                Err(RecvError::Lagged(lost)) => {
                    boot.recorder.violation(&format!("the history watcher missed {lost} applied entries"));
                    continue;
                }
                Err(RecvError::Closed) => std::future::pending().await,
            };
            let description = format!("{entry:?}");
            boot.recorder.event(format_args!("applied {description}"));
            if matches!(entry.verb, "takeover" | "confirm" | "failed" | "move-switch") && entry.error_code.is_none() {
                self.record_owner(ledger, entry.verb, (entry.index, &entry.target));
            }
            let is_new = self.inner.lock().same_state.is_new(entry.index);
            let violation = self.inner.lock().same_state.check_entry(boot.host, entry.index, &description);
            let invalid = (is_new && is_full_replica(ledger)).then(|| ledger.read(check_state));
            violation.into_iter().chain(invalid.flatten()).for_each(|violation| boot.recorder.violation(&violation));
            self.compare_digest(boot, ledger);
            if is_full_replica(ledger) {
                ledger.read_at(|index, state| self.inner.lock().feed_views.record(index, state));
            }
        }
    }

    /// Records the ownership changes that an entry causes for a machine and for the machines that share its volumes.
    ///
    /// The changes are read from the current state, which may already be ahead of the entry, by a different amount on
    /// each host. To miss no move, moves are recorded from every host. Other entries are recorded only from the first
    /// host that applies them.
    fn record_owner(&self, ledger: &Ledger, verb: &str, (index, subject): (u64, &str)) {
        let is_new = self.inner.lock().same_state.is_new(index);
        let Some(machine) = subject.parse::<MachineId>().ok() else { return };
        if verb == "move-switch" {
            let moved_away = ledger.read(sharing::move_events);
            self.inner.lock().disk_events.extend(moved_away);
        }
        let takeovers = ledger.read(|state| sharing::takeovers(state, machine));
        let record = ledger.read(|state| state.machines.get(&machine).map(|record| (record.epoch, record.placement)));
        let Some((epoch, placement)) = record else { return };
        let mut inner = self.inner.lock();
        match verb {
            // A takeover has followed the move, so the record no longer has the move's source epoch.
            "move-switch" if placement.is_some_and(|placement| placement.needs_new_disk) => {}
            "move-switch" => {
                let previous = placement.and_then(|placement| Some(placement.previous?.epoch));
                let ended = previous.into_iter().chain(epoch.checked_sub(1));
                inner.disk_events.extend(ended.map(|epoch| DiskEvent::MovedAway(machine, epoch)));
            }
            _ if !is_new => {}
            "takeover" => {
                inner.takeover_count += 1;
                inner.takeovers.extend(takeovers);
            }
            _ => {
                let confirmed = placement.filter(|placement| placement.confirmed);
                inner.disk_events.extend(confirmed.map(|placement| DiskEvent::Confirmed(machine, placement.epoch)));
            }
        }
    }

    /// Compares the state digests of full replicas every `DIGEST_EVERY` indexes.
    fn compare_digest(&self, boot: &Boot, ledger: &Ledger) {
        if !ledger.read_at(|index, _| index.is_multiple_of(DIGEST_EVERY)) || !is_full_replica(ledger) {
            return;
        }
        let status = ledger.status();
        let sample = ledger.read_at(|index, state| {
            let digest = (index == status.applied).then(|| state.digest())?;
            Some((state.settings.epoch, index, digest))
        });
        let Some((epoch, index, digest)) = sample else { return };
        let mismatch = self.inner.lock().same_state.check_digest(boot.host, (epoch, index), digest);
        mismatch.into_iter().for_each(|violation| boot.recorder.violation(&violation));
    }

    /// Sends requests to this node's ledger until late in the fault-free phase.
    pub async fn run(&self, boot: &Boot, ledger: &Ledger) {
        // A host whose leave finished late must still show that it can write.
        let until_us = (boot.calm_us + WRITES_IN_CALM_US).max(boot.recorder.world_us() + RECENT_US);
        let mut rng = StdRng::seed_from_u64(boot.seed ^ 1);
        for count in 0_u64.. {
            let now_us = boot.recorder.world_us();
            if now_us > until_us {
                return;
            }
            // Writes in the fault-free phase show whether the cluster has recovered, so the budget does not limit them.
            if now_us >= boot.calm_us || self.budget.try_spend() {
                let number = rng.random_range(0..REGISTER_COUNT);
                match count % 4 {
                    1 => self.write_register(boot, ledger, number).await,
                    3 => self.read_register(boot, ledger, number).await,
                    _ => self.create_tenant(boot, ledger, count).await,
                }
                if count.is_multiple_of(READ_EVERY) {
                    self.check_acknowledged_writes(boot, ledger).await;
                    self.retry_pending(boot, ledger, &mut rng).await;
                }
            }
            if !is_full_replica(ledger) {
                let mismatch = self.inner.lock().feed_views.check(ledger.node(), &ledger.local_view());
                mismatch.into_iter().for_each(|violation| boot.recorder.violation(&violation));
            }
            sleep(PAUSE).await;
        }
    }

    async fn create_tenant(&self, boot: &Boot, ledger: &Ledger, count: u64) {
        let Ok(name) = format!("t-{}-{}-{count}", boot.host, boot.number).parse::<Name>() else { return };
        let command = Command::CreateTenant { name: name.clone(), parent: None, quota: Quota::default() };
        if self.write(boot, ledger, command).await.is_ok() {
            self.inner.lock().acknowledged.push(name);
        }
    }

    /// Submits a command under a new idempotency key, and counts the result.
    async fn write(&self, boot: &Boot, ledger: &Ledger, command: Command) -> Result<(), LedgerError> {
        let key = IdempotencyKey(random_bytes(&*boot.seams.entropy));
        self.write_with_key(boot, ledger, key, command).await
    }

    async fn write_with_key(
        &self,
        boot: &Boot,
        ledger: &Ledger,
        key: IdempotencyKey,
        command: Command,
    ) -> Result<(), LedgerError> {
        let description = format!("{} {}", command.verb(), command.audit_target());
        let result = ledger.write(Actor::system(ledger.node()), Some(key), command).await;
        boot.recorder.event(format_args!("{description}: {:?}", result.as_ref().map(|applied| applied.index)));
        let mut inner = self.inner.lock();
        match &result {
            Ok(_) => drop(inner.last_ack_us.insert(boot.host, boot.recorder.world_us())),
            Err(LedgerError::Refused(_)) => inner.refused_writes += 1,
            Err(_) => inner.unknown_writes += 1,
        }
        result.map(drop)
    }

    /// Sets a register to a new value.
    async fn write_register(&self, boot: &Boot, ledger: &Ledger, number: u64) {
        let (started_us, value) = {
            let mut inner = self.inner.lock();
            inner.last_value += 1;
            (boot.recorder.world_us(), inner.last_value)
        };
        let quota = Quota { memory_bytes: Some(value), ..Quota::default() };
        let name = register_name(number);
        // Record the call before sending it, so that it counts as unknown if this host crashes.
        let index = {
            let mut inner = self.inner.lock();
            let calls = inner.calls.entry(number).or_default();
            calls.push(Call { started_us, ended_us: None, operation: Operation::Write(value) });
            calls.len() - 1
        };
        let command = Command::SetQuota { name: name.clone(), quota, expected_revision: None };
        let key = IdempotencyKey(random_bytes(&*boot.seams.entropy));
        let call = (number, index);
        // Other nodes retry this write if this host crashes. Writes from workers are not retried.
        if is_full_replica(ledger) {
            self.inner.lock().pending_writes.push(PendingWrite { key, command: command.clone(), call });
        }
        let result = self.write_with_key(boot, ledger, key, command).await;
        self.record_result(boot, key, call, &result);
        if matches!(&result, Err(LedgerError::Refused(refusal)) if refusal.code == Code::NotFound) {
            // The register's tenant does not exist yet, so create it.
            let command = Command::CreateTenant { name, parent: None, quota: Quota::default() };
            let _created = self.write(boot, ledger, command).await;
        }
    }

    /// Records the result of a register write.
    fn record_result(
        &self,
        boot: &Boot,
        key: IdempotencyKey,
        (number, index): (u64, usize),
        result: &Result<(), LedgerError>,
    ) {
        let mut inner = self.inner.lock();
        let call = &mut inner.calls.entry(number).or_default()[index];
        let (done, refused) = (call.ended_us.is_some(), call.operation == Operation::Rejected);
        match result {
            Ok(()) => call.ended_us = call.ended_us.or(Some(boot.recorder.world_us())),
            // The write had no effect, and never will have one.
            Err(LedgerError::Refused(_)) => call.operation = Operation::Rejected,
            Err(_) => return,
        }
        if (done && result.is_err()) || (refused && result.is_ok()) {
            let violation = format!(
                "I2: a write to register {number} was both applied and rejected under one idempotency key: {result:?}"
            );
            boot.recorder.violation(&violation);
        }
        inner.pending_writes.retain(|write| write.key != key);
    }

    /// Retries a pending write through this node. It must take effect only once.
    async fn retry_pending(&self, boot: &Boot, ledger: &Ledger, rng: &mut StdRng) {
        let Some(write) = self.inner.lock().pending_writes.choose(rng).cloned() else { return };
        if !is_full_replica(ledger) {
            return;
        }
        let PendingWrite { key, command, call } = write;
        let result = self.write_with_key(boot, ledger, key, command).await;
        self.record_result(boot, key, call, &result);
        self.inner.lock().retry_count += u64::from(result.is_ok());
    }

    /// Reads a register linearizably.
    async fn read_register(&self, boot: &Boot, ledger: &Ledger, number: u64) {
        let started_us = boot.recorder.world_us();
        if !is_up_to_date(ledger).await {
            return;
        }
        let value = register_value(ledger, &register_name(number)).unwrap_or(0);
        let ended_us = Some(boot.recorder.world_us());
        boot.recorder.event(format_args!("read register {number}: {value}"));
        let mut inner = self.inner.lock();
        inner.reads += 1;
        inner.calls.entry(number).or_default().push(Call { started_us, ended_us, operation: Operation::Read(value) });
    }

    /// Checks that a linearizable read returns the writes that were acknowledged before it began.
    async fn check_acknowledged_writes(&self, boot: &Boot, ledger: &Ledger) {
        let newest: Vec<Name> = self.inner.lock().acknowledged.iter().rev().take(READ_BACK_COUNT).cloned().collect();
        if !is_up_to_date(ledger).await {
            return;
        }
        self.inner.lock().reads += 1;
        if let Some(violation) = ledger.read(|state| acknowledged::check(state, newest.iter())) {
            boot.recorder.violation(&format!("I2: a linearizable read {violation}"));
        }
    }

    /// The leader according to the newest term that these hosts know.
    pub fn leader(&self, up: &[HostId]) -> Option<HostId> {
        let inner = self.inner.lock();
        let views = up.iter().filter_map(|host| inner.ledgers.get(host)).map(Ledger::status);
        let newest = views.filter(|view| view.leader.is_some()).max_by_key(|view| view.term)?;
        let leads = |ledger: &Ledger| Some(ledger.node()) == newest.leader;
        inner.ledgers.iter().find(|(_, ledger)| leads(ledger)).map(|(host, _)| *host)
    }

    /// Whether a write through this host was acknowledged recently.
    pub fn has_recent_write(&self, host: HostId, now_us: u64) -> bool {
        self.inner.lock().last_ack_us.get(&host).is_some_and(|at_us| at_us + RECENT_US > now_us)
    }

    /// Returns all violations by the hosts in `up` at the end of the run.
    pub fn final_violations(&self, up: &[HostId], calm_us: u64) -> Vec<String> {
        let inner = self.inner.lock();
        let mut violations = Vec::new();
        let with_ledger = |host: &HostId| Some((*host, inner.ledgers.get(host)?));
        let replicas: Vec<(HostId, &Ledger)> =
            up.iter().filter_map(with_ledger).filter(|(_, ledger)| is_full_replica(ledger)).collect();
        // Without a full replica, the checks below would pass trivially.
        if replicas.is_empty() {
            violations.push("I9: no host is in contact with a leader after the fault-free phase".to_owned());
        }
        // Workers cannot create tenants, so they are exempt. Read the role from a full replica, since the host itself
        // may be partitioned.
        let is_worker = |host: &HostId| {
            let (node, (_, reference)) = (inner.ledgers.get(host)?.node(), replicas.first()?);
            reference.read(|state| Some(state.nodes.get(&node)?.role == Role::Worker))
        };
        let silent = |host: &&HostId| inner.last_ack_us.get(host).is_none_or(|at_us| *at_us <= calm_us);
        let silent = up.iter().filter(silent).filter(|host| is_worker(host) != Some(true));
        violations.extend(silent.map(|host| format!("I9: no write through {host} succeeded in the fault-free phase")));
        for (number, calls) in &inner.calls {
            match linearizable::check(calls) {
                Verdict::Linearizable => {}
                Verdict::Violation(reason) => violations.push(format!("I2: register {number}: {reason}")),
                Verdict::Undecided => {
                    violations.push(format!("register {number}: the linearizability check was inconclusive"))
                }
            }
        }
        let missing = up.iter().filter(|host| !inner.ledgers.contains_key(host));
        violations.extend(missing.map(|host| format!("I9: {host} has no ledger")));
        for (host, ledger) in &replicas {
            let (lost, broken) =
                ledger.read(|state| (acknowledged::check(state, inner.acknowledged.iter()), check_state(state)));
            violations.extend(lost.map(|lost| format!("I2: {host} {lost}")));
            violations.extend(broken);
        }
        if let Some(((other, reference), rest)) = replicas.split_first() {
            for (host, ledger) in rest {
                let same = reference.read(|theirs| ledger.read(|ours| ours == theirs));
                let (ours, theirs) = (ledger.status().applied, reference.status().applied);
                // Nodes write usage and sink cursors until the run ends, so replicas may be a few entries apart.
                // Skipping them here is safe because their digests were compared throughout the run.
                if !same && !(1..=REPLICA_LAG_MAX).contains(&ours.abs_diff(theirs)) {
                    violations.push(format!(
                        "I10: {host} (applied {ours}) and {other} (applied {theirs}) hold different states"
                    ));
                }
            }
        }
        violations
    }

    /// Counts of operations and their results.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let inner = self.inner.lock();
        let (entries, digests) = inner.same_state.counts();
        tally([
            ("acknowledged", inner.acknowledged.len() as u64),
            ("digests", digests),
            ("entries", entries),
            ("operations", self.budget.spent()),
            ("reads", inner.reads),
            ("refused", inner.refused_writes),
            ("takeovers", inner.takeover_count),
            ("repeated", inner.retry_count),
            ("unknown", inner.unknown_writes),
            ("views-compared", inner.feed_views.comparison_count),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_without_any_ledger_fails() {
        let violations = History::new(Budget::default()).final_violations(&[HostId(1)], 0);
        assert_eq!(
            violations,
            [
                "I9: no host is in contact with a leader after the fault-free phase",
                "I9: no write through h1 succeeded in the fault-free phase",
                "I9: h1 has no ledger"
            ]
        );
    }
}
