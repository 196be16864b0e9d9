//! The observer's knowledge: the clients' requests to the ledger with their answers, and the entries that every node
//! applied. The invariants judge it.
//!
//! A client at every node creates tenants under names that are never used twice, and writes and reads a few registers
//! (the quotas of tenants created for this purpose). The effect of a write that timed out is unknown: it may happen
//! now, later or never.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fabric::ids::{IdempotencyKey, MachineId};
use fabric::model::{Name, Quota, Role};
use fabric::seams::draw;
use raft_store::codes;
use raft_store::command::{Actor, Command};
use raft_store::ledger::{Ledger, LedgerError, Part};
use raft_store::state::State;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use crate::actor::{Boot, HostId};
use crate::invariants::linearizable::{self, Call, Operation, Verdict};
use crate::invariants::moved::DiskEvent;
use crate::invariants::same_state::{DIGEST_EVERY, SameState};
use crate::invariants::takeovers::Takeover;
use crate::invariants::{acknowledged, addresses, promises};
use crate::report::tally;
use crate::software::budget::Budget;
use crate::software::sharing;

/// Entries by which replicas may differ at the end of the calm.
const UNDER_WAY_MAX: u64 = 2;
/// Time in the calm during which clients still write. After that, the ledger replicas converge.
pub const WRITES_IN_CALM_US: u64 = 8_000_000;
/// Age from which an acknowledgement no longer counts as recent.
const LATELY_US: u64 = 2_000_000;
/// Pause between two operations of one client.
const PAUSE: Duration = Duration::from_millis(300);
/// One operation in so many is a linearizable read of acknowledged writes.
const READ_EVERY: u64 = 5;
/// Number of the newest acknowledged writes that such a read must return.
const READ_BACK: usize = 20;
/// Registers that all clients share.
const REGISTERS: u64 = 2;

#[derive(Debug, Default)]
struct Book {
    /// Names whose write was acknowledged, in order of acknowledgement.
    acknowledged: Vec<Name>,
    unknown: u64,
    refused: u64,
    /// Time of the last acknowledged write through each host, in microseconds.
    last_us: BTreeMap<HostId, u64>,
    same: SameState,
    /// The calls on each register.
    calls: BTreeMap<u64, Vec<Call>>,
    /// The last value written to any register. No value is used twice.
    value: u64,
    takeovers: Vec<Takeover>,
    taken_over: u64,
    told: Vec<DiskEvent>,
    reads: u64,
    /// Writes without an answer, which will be repeated.
    unanswered: Vec<Unanswered>,
    repeated: u64,
    /// The running ledgers.
    ledgers: BTreeMap<HostId, Ledger>,
}

/// A write that may take effect now or later. Its key allows any node to repeat it.
#[derive(Debug, Clone)]
struct Unanswered {
    key: IdempotencyKey,
    command: Command,
    /// The register, and the index of the call.
    call: (u64, usize),
}

/// The observer. Clones share it.
#[derive(Debug, Clone)]
pub struct History {
    book: Arc<Mutex<Book>>,
    budget: Budget,
}

fn register(number: u64) -> Name {
    format!("register-{number}").parse().expect("a valid name")
}

/// Whether this node has a complete ledger replica. A spare has only the records that concern it, and a worker is
/// always a spare.
pub fn is_whole(ledger: &Ledger) -> bool {
    ledger.status().part != Part::Spare
}

/// Whether this replica is complete and has all writes that were acknowledged before now.
pub async fn is_shown(ledger: &Ledger) -> bool {
    ledger.linearizable().await.is_ok() && is_whole(ledger)
}

/// Describes the first violation in a state. Our own rules come first, since the ledger's check of itself would say
/// less.
fn broken(state: &State) -> Option<String> {
    promises::check(state).or_else(|| addresses::check(state)).or_else(|| state.check_invariants().err())
}

fn value_of(ledger: &Ledger, register: &Name) -> Option<u64> {
    ledger.read(|state| Some(state.tenants.get(register)?.quota.memory_bytes.unwrap_or(0)))
}

impl History {
    /// Clients that together may start as many operations before the calm as `budget` allows.
    pub fn new(budget: Budget) -> Self {
        History { book: Arc::default(), budget }
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops the ledger of a boot that has ended.
    pub fn ended(&self, host: HostId) {
        let gone = self.book().ledgers.remove(&host);
        drop(gone);
    }

    /// The ledger of the first of these hosts that has a complete replica.
    pub fn ledger(&self, hosts: &[HostId]) -> Option<Ledger> {
        let book = self.book();
        hosts.iter().filter_map(|host| book.ledgers.get(host)).find(|ledger| is_whole(ledger)).cloned()
    }

    /// Takeovers that were applied since the last call.
    pub fn takeovers(&self) -> Vec<Takeover> {
        std::mem::take(&mut self.book().takeovers)
    }

    /// Events of machines' disks that were applied since the last call.
    pub fn told(&self) -> Vec<DiskEvent> {
        std::mem::take(&mut self.book().told)
    }

    /// Watches a boot's ledger, and compares each entry applied here with that of other hosts at the same index. Never
    /// returns.
    pub async fn watch<T>(&self, boot: &Boot, ledger: &Ledger) -> T {
        self.book().ledgers.insert(boot.host, ledger.clone());
        let mut entries = ledger.subscribe();
        loop {
            let entry = match entries.recv().await {
                Ok(entry) => entry,
                Err(RecvError::Lagged(lost)) => {
                    boot.recorder.violation(&format!("{lost} entries were applied unseen"));
                    continue;
                }
                Err(RecvError::Closed) => std::future::pending().await,
            };
            let words = format!("{entry:?}");
            boot.recorder.event(format_args!("applied {words}"));
            if matches!(entry.verb, "takeover" | "confirm" | "failed" | "move-switch") && entry.refused.is_none() {
                self.note_owner(ledger, entry.verb, (entry.index, &entry.about));
            }
            let is_new = self.book().same.is_new(entry.index);
            let found = self.book().same.applied(boot.host, entry.index, &words);
            let wrong = (is_new && is_whole(ledger)).then(|| ledger.read(broken));
            found.into_iter().chain(wrong.flatten()).for_each(|found| boot.recorder.violation(&found));
            self.compare(boot, ledger);
        }
    }

    /// Notes how an entry changes the owner of a machine, and of those that share volumes with it: once, except for
    /// moves. For these every host is asked, since the state may already be newer than the entry, and differs a little
    /// between hosts.
    fn note_owner(&self, ledger: &Ledger, verb: &str, (index, about): (u64, &str)) {
        let is_new = self.book().same.is_new(index);
        let Some(machine) = about.parse::<MachineId>().ok() else { return };
        if verb == "move-switch" {
            let left = ledger.read(sharing::left);
            self.book().told.extend(left);
        }
        let taken = ledger.read(|state| sharing::taken(state, machine));
        let record = ledger.read(|state| state.machines.get(&machine).map(|record| (record.epoch, record.placement)));
        let Some((epoch, placement)) = record else { return };
        let mut book = self.book();
        match verb {
            // This owner got the machine by a takeover, so the epoch that the move ended is no longer in the record.
            "move-switch" if placement.is_some_and(|placement| placement.fresh) => {}
            "move-switch" => {
                let previous = placement.and_then(|placement| Some(placement.previous?.epoch));
                let ended = previous.into_iter().chain(epoch.checked_sub(1));
                book.told.extend(ended.map(|epoch| DiskEvent::Left(machine, epoch)));
            }
            _ if !is_new => {}
            "takeover" => {
                book.taken_over += 1;
                book.takeovers.extend(taken);
            }
            _ => {
                let confirmed = placement.filter(|placement| placement.confirmed);
                book.told.extend(confirmed.map(|placement| DiskEvent::Confirmed(machine, placement.epoch)));
            }
        }
    }

    /// Compares the digest of the whole state at some indexes, between complete replicas.
    fn compare(&self, boot: &Boot, ledger: &Ledger) {
        let status = ledger.status();
        if !is_whole(ledger) || !status.applied.is_multiple_of(DIGEST_EVERY) {
            return;
        }
        let shown = ledger.read_at(|index, state| {
            let digest = (index == status.applied).then(|| state.digest())?;
            Some((state.settings.epoch, index, digest))
        });
        let Some((epoch, index, digest)) = shown else { return };
        let differs = self.book().same.shown(boot.host, (epoch, index), digest);
        differs.into_iter().for_each(|found| boot.recorder.violation(&found));
    }

    /// Sends requests to a boot's ledger until late in the calm.
    pub async fn work(&self, boot: &Boot, ledger: &Ledger) {
        let until_us = boot.calm_us + WRITES_IN_CALM_US;
        let mut rng = StdRng::seed_from_u64(boot.seed ^ 1);
        for count in 0_u64.. {
            let now_us = boot.recorder.world_us();
            if now_us > until_us {
                return;
            }
            // Writes in the calm show whether the cluster has recovered, so the budget does not limit them.
            if now_us >= boot.calm_us || self.budget.take() {
                let number = rng.random_range(0..REGISTERS);
                match count % 4 {
                    1 => self.set(boot, ledger, number).await,
                    3 => self.get(boot, ledger, number).await,
                    _ => self.make(boot, ledger, count).await,
                }
                if count.is_multiple_of(READ_EVERY) {
                    self.read_back(boot, ledger).await;
                    self.repeat(boot, ledger, &mut rng).await;
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Creates a tenant with a new name.
    async fn make(&self, boot: &Boot, ledger: &Ledger, count: u64) {
        let Ok(name) = format!("t-{}-{}-{count}", boot.host, boot.number).parse::<Name>() else { return };
        let command = Command::CreateTenant { name: name.clone(), parent: None, quota: Quota::default() };
        if self.write(boot, ledger, command).await.is_ok() {
            self.book().acknowledged.push(name);
        }
    }

    /// Writes, and counts the result.
    async fn write(&self, boot: &Boot, ledger: &Ledger, command: Command) -> Result<(), LedgerError> {
        let key = IdempotencyKey(draw(&*boot.seams.entropy));
        self.write_with(boot, ledger, key, command).await
    }

    async fn write_with(
        &self,
        boot: &Boot,
        ledger: &Ledger,
        key: IdempotencyKey,
        command: Command,
    ) -> Result<(), LedgerError> {
        let what = format!("{} {}", command.verb(), command.about());
        let answer = ledger.write(Actor::fabric(ledger.node()), Some(key), command).await;
        boot.recorder.event(format_args!("{what}: {:?}", answer.as_ref().map(|applied| applied.index)));
        let mut book = self.book();
        match &answer {
            Ok(_) => drop(book.last_us.insert(boot.host, boot.recorder.world_us())),
            Err(LedgerError::Refused(_)) => book.refused += 1,
            Err(_) => book.unknown += 1,
        }
        answer.map(drop)
    }

    /// Sets a register to a new value.
    async fn set(&self, boot: &Boot, ledger: &Ledger, number: u64) {
        let (begun_us, value) = {
            let mut book = self.book();
            book.value += 1;
            (boot.recorder.world_us(), book.value)
        };
        let quota = Quota { memory_bytes: Some(value), ..Quota::default() };
        let name = register(number);
        // The call is noted before it is sent, so that it counts as unknown if this host crashes.
        let at = {
            let mut book = self.book();
            let calls = book.calls.entry(number).or_default();
            calls.push(Call { begun_us, ended_us: None, operation: Operation::Write(value) });
            calls.len() - 1
        };
        let command = Command::SetQuota { name: name.clone(), quota, expected_revision: None };
        let key = IdempotencyKey(draw(&*boot.seams.entropy));
        let call = (number, at);
        // Other nodes repeat this write if this host crashes meanwhile. They do not repeat those of workers.
        if is_whole(ledger) {
            self.book().unanswered.push(Unanswered { key, command: command.clone(), call });
        }
        let answer = self.write_with(boot, ledger, key, command).await;
        self.answered(boot, key, call, &answer);
        if matches!(&answer, Err(LedgerError::Refused(refusal)) if refusal.code == codes::NOT_FOUND) {
            // The first write finds no register yet.
            let command = Command::CreateTenant { name, parent: None, quota: Quota::default() };
            let _made = self.write(boot, ledger, command).await;
        }
    }

    /// Notes the answer to a write of a register.
    fn answered(&self, boot: &Boot, key: IdempotencyKey, (number, at): (u64, usize), answer: &Result<(), LedgerError>) {
        let mut book = self.book();
        let call = &mut book.calls.entry(number).or_default()[at];
        let (done, refused) = (call.ended_us.is_some(), call.operation == Operation::Nothing);
        match answer {
            Ok(()) => call.ended_us = call.ended_us.or(Some(boot.recorder.world_us())),
            // The write had no effect, and never will have one.
            Err(LedgerError::Refused(_)) => call.operation = Operation::Nothing,
            Err(_) => return,
        }
        if (done && answer.is_err()) || (refused && answer.is_ok()) {
            let found = format!("I2: a write of register {number} was done and refused under one key: {answer:?}");
            boot.recorder.violation(&found);
        }
        book.unanswered.retain(|write| write.key != key);
    }

    /// Repeats a write without an answer, through this node. It must take effect only once.
    async fn repeat(&self, boot: &Boot, ledger: &Ledger, rng: &mut StdRng) {
        let Some(write) = self.book().unanswered.choose(rng).cloned() else { return };
        if !is_whole(ledger) {
            return;
        }
        let Unanswered { key, command, call } = write;
        let answer = self.write_with(boot, ledger, key, command).await;
        self.answered(boot, key, call, &answer);
        self.book().repeated += u64::from(answer.is_ok());
    }

    /// Reads a register linearizably.
    async fn get(&self, boot: &Boot, ledger: &Ledger, number: u64) {
        let begun_us = boot.recorder.world_us();
        if !is_shown(ledger).await {
            return;
        }
        let value = value_of(ledger, &register(number)).unwrap_or(0);
        let ended_us = Some(boot.recorder.world_us());
        boot.recorder.event(format_args!("register {number} shows {value}"));
        let mut book = self.book();
        book.reads += 1;
        book.calls.entry(number).or_default().push(Call { begun_us, ended_us, operation: Operation::Read(value) });
    }

    /// Checks that a linearizable read returns the writes that were acknowledged before it began.
    async fn read_back(&self, boot: &Boot, ledger: &Ledger) {
        let newest: Vec<Name> = self.book().acknowledged.iter().rev().take(READ_BACK).cloned().collect();
        if !is_shown(ledger).await {
            return;
        }
        self.book().reads += 1;
        if let Some(found) = ledger.read(|state| acknowledged::check(state, newest.iter())) {
            boot.recorder.violation(&format!("I2: a linearizable read {found}"));
        }
    }

    /// The leader according to the newest term that these hosts know.
    pub fn leader(&self, up: &[HostId]) -> Option<HostId> {
        let book = self.book();
        let views = up.iter().filter_map(|host| book.ledgers.get(host)).map(Ledger::status);
        let newest = views.filter(|view| view.leader.is_some()).max_by_key(|view| view.term)?;
        let leads = |ledger: &Ledger| Some(ledger.node()) == newest.leader;
        book.ledgers.iter().find(|(_, ledger)| leads(ledger)).map(|(host, _)| *host)
    }

    /// Whether a write through this host was acknowledged recently.
    pub fn has_written(&self, host: HostId, now_us: u64) -> bool {
        self.book().last_us.get(&host).is_some_and(|at_us| at_us + LATELY_US > now_us)
    }

    /// Describes all violations by the hosts in `up` after the calm.
    pub fn verdict(&self, up: &[HostId], calm_us: u64) -> Vec<String> {
        let book = self.book();
        let mut failed = Vec::new();
        let known = |host: &HostId| Some((*host, book.ledgers.get(host)?));
        let whole: Vec<(HostId, &Ledger)> =
            up.iter().filter_map(known).filter(|(_, ledger)| is_whole(ledger)).collect();
        // Otherwise no host would be judged below.
        if whole.is_empty() {
            failed.push("I9: nobody hears a leader at the end of the calm".to_owned());
        }
        // All hosts but workers create tenants. The role comes from the cluster and not from the host, which may be cut
        // off.
        let is_worker = |host: &HostId| {
            let (node, (_, reference)) = (book.ledgers.get(host)?.node(), whole.first()?);
            reference.read(|state| Some(state.nodes.get(&node)?.role == Role::Worker))
        };
        let silent = |host: &&HostId| book.last_us.get(host).is_none_or(|at_us| *at_us <= calm_us);
        let silent = up.iter().filter(silent).filter(|host| is_worker(host) != Some(true));
        failed.extend(silent.map(|host| format!("I9: no write through {host} in the calm")));
        for (number, calls) in &book.calls {
            match linearizable::check(calls) {
                Verdict::Linearizable => {}
                Verdict::Not(words) => failed.push(format!("I2: register {number}: {words}")),
                Verdict::Undecided => {
                    failed.push(format!("register {number}: nobody could decide what its calls show"))
                }
            }
        }
        let missing = up.iter().filter(|host| !book.ledgers.contains_key(host));
        failed.extend(missing.map(|host| format!("I9: {host} has no ledger")));
        for (host, ledger) in &whole {
            let (lost, broken) =
                ledger.read(|state| (acknowledged::check(state, book.acknowledged.iter()), broken(state)));
            failed.extend(lost.map(|lost| format!("I2: {host} {lost}")));
            failed.extend(broken);
        }
        if let Some(((other, reference), rest)) = whole.split_first() {
            for (host, ledger) in rest {
                let same = reference.read(|theirs| ledger.read(|ours| ours == theirs));
                let (ours, theirs) = (ledger.status().applied, reference.status().applied);
                // Nodes report usage and cursors to the end, so such an entry may be under way. Digests were compared all along.
                if !same && !(1..=UNDER_WAY_MAX).contains(&ours.abs_diff(theirs)) {
                    failed.push(format!(
                        "I10: {host} (applied {ours}) and {other} (applied {theirs}) hold different states"
                    ));
                }
            }
        }
        failed
    }

    /// Counts of operations and their results.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let book = self.book();
        let (entries, digests) = book.same.counts();
        tally([
            ("acknowledged", book.acknowledged.len() as u64),
            ("digests", digests),
            ("entries", entries),
            ("operations", self.budget.spent()),
            ("reads", book.reads),
            ("refused", book.refused),
            ("takeovers", book.taken_over),
            ("repeated", book.repeated),
            ("unknown", book.unknown),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_calm_that_nobody_can_be_judged_by_has_failed() {
        let failed = History::new(Budget::default()).verdict(&[HostId(1)], 0);
        assert_eq!(
            failed,
            [
                "I9: nobody hears a leader at the end of the calm",
                "I9: no write through h1 in the calm",
                "I9: h1 has no ledger"
            ]
        );
    }
}
