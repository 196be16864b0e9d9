//! A volume has every acknowledged write, except those that a failover has reported and that are within its bound.
//! With default settings, a report excuses nothing: only a command that accepts a loss does.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use fabric::testing::deadline;

use crate::soak::inventory::{Key, array, text};
use crate::soak::monitor::{Content, Journal, now_ms};
use crate::soak::oracle::{Failure, Oracle, Outcome, is_refusal};
use crate::soak::step::{Clause, Step};
use crate::soak::world::{World, retry};

/// The default maximum loss, for the sync intervals that the test uses.
const LOSS_MAX_MS: u64 = 60_000;
/// Allows for rounded ages, and for the difference between cluster time and the host's clock.
const SLACK_MS: u64 = 3_000;

/// A period whose writes were reported as lost.
struct ReportedLoss {
    volume: Key,
    period_ms: RangeInclusive<u64>,
    /// An operator has accepted the loss, so it has no bound.
    is_accepted: bool,
}

/// Checks the loss of the writes that were acknowledged at these times.
fn validate_loss(lost_ms: &[u64], reports: &[&ReportedLoss], uses_defaults: bool) -> Result<(), &'static str> {
    let is_covered =
        |at: &u64, is_accepted| reports.iter().any(|it| it.is_accepted == is_accepted && it.period_ms.contains(at));
    let unaccepted: Vec<u64> = lost_ms.iter().copied().filter(|at| !is_covered(at, true)).collect();
    match unaccepted[..] {
        _ if !unaccepted.iter().all(|at| is_covered(at, false)) => Err("lost volume writes"),
        [_, ..] if uses_defaults => Err("writes discarded by a failover"),
        [first, .., last] if last - first > LOSS_MAX_MS + SLACK_MS => Err("volume loss above the bound"),
        _ => Ok(()),
    }
}

fn volume_of(world: &World, journal: &Journal) -> Key {
    Key::new(world.sites[&journal.host], &journal.tenant, "volume", &journal.volume)
}

#[derive(Default)]
pub(super) struct Volumes {
    /// The least content of each volume, snapshot, latest backup and deleted volume.
    expected: BTreeMap<Key, Content>,
    /// The value of `expected` when the current step started.
    before: BTreeMap<Key, Content>,
    /// The records that have been added to `expected`.
    counted: Content,
    losses: Vec<ReportedLoss>,
}

impl Volumes {
    fn collect_writes(&mut self, world: &World) {
        for (id, journal) in &world.monitor.received().journals {
            let count = journal.acked_ms.len();
            if self.counted.insert(*id, count) != Some(count) {
                self.expected.entry(volume_of(world, journal)).or_default().insert(*id, count);
            }
        }
        // After a move or promotion, the other site must have the writes.
        for (key, _) in world.inventory.all("volume") {
            let [here, there] = [key, &key.at_other_site()].map(|key| world.inventory.standby_role(key));
            if (here, there) == (Some("standby"), Some("primary")) {
                let content = self.expected.remove(key).unwrap_or_default();
                self.expected.entry(key.at_other_site()).or_default().extend(content);
            }
        }
    }

    fn collect_losses(&mut self, world: &World) {
        for (key, volume) in world.inventory.all("volume") {
            for loss in array(&volume["losses"]) {
                let [from_ms, until_ms] = ["synced_ms", "until_ms"].map(|name| loss[name].as_u64().unwrap_or_default());
                let period_ms = from_ms.saturating_sub(SLACK_MS)..=until_ms + SLACK_MS;
                if !self.losses.iter().any(|it| it.volume == *key && it.period_ms == period_ms) {
                    let is_accepted = loss["accepted"] == true || volume["max_loss"] == "any";
                    self.losses.push(ReportedLoss { volume: key.clone(), period_ms, is_accepted });
                }
            }
        }
    }

    /// A forced promotion loses the writes since the standby's listed age, until the old primary stops.
    fn accept_promotion(&mut self, outcome: &Outcome<'_>, standby: &Key) {
        let group = outcome.before.get(standby);
        let from_ms = group["age_ms"].as_u64().map_or(0, |age_ms| outcome.started_ms.saturating_sub(age_ms + SLACK_MS));
        for name in array(&group["volumes"]) {
            let volume = standby.sibling("volume", text(name)).at_other_site();
            self.losses.push(ReportedLoss { volume, period_ms: from_ms..=u64::MAX, is_accepted: true });
        }
    }

    fn replace(&mut self, key: Key, content: Content) {
        if key.kind == "volume" {
            // A schedule may now back up the new content at any time.
            self.expected.remove(&key.sibling("backup", &key.name));
        }
        self.expected.insert(key, content);
    }

    fn verify(&mut self, world: &World, key: &Key, found: &Content) -> Option<Failure> {
        let (received, mut failure) = (world.monitor.received(), None);
        for (id, count) in self.expected.get_mut(key)? {
            let (journal, present) = (&received.journals[id], found.get(id).map_or(0, |it| *it).min(*count));
            let (lost_ms, origin) = (&journal.acked_ms[present..*count], volume_of(world, journal));
            let reports: Vec<_> = self.losses.iter().filter(|it| [key, &origin].contains(&&it.volume)).collect();
            if let Err(kind) = validate_loss(lost_ms, &reports, world.uses_defaults) {
                let (period, node) = (lost_ms[0]..=lost_ms[lost_ms.len() - 1], journal.host + 1);
                let reported: Vec<_> = reports.iter().map(|it| &it.period_ms).collect();
                let details = format!(
                    "{key} has {present} of {count} writes from n{node}; lost {period:?}, reported {reported:?}"
                );
                failure = Some(Failure::new(kind, details));
            }
            *count = present;
        }
        failure
    }
}

/// Reads a volume through one of its machines, or else through a temporary one.
fn read(world: &World, key: &Key, since_ms: u64) -> Result<Option<Content>, String> {
    let report = || {
        let received = world.monitor.received();
        let journal = received.journals.values().find(|it| it.read_ms > since_ms && volume_of(world, it) == *key);
        journal.map(|journal| Some(journal.content.clone())).ok_or(())
    };
    let run = |line: &str| world.cli(key.site, &key.tenant, line);
    retry(Duration::from_millis((since_ms + 2_000).saturating_sub(now_ms())), report).or_else(|()| {
        // A group with a standby takes no further machine.
        if world.inventory.standby_role(key).is_some() {
            return Ok(None);
        }
        run("image from-host reader /usr/bin/perl");
        let created = run(&format!("machine create reader --image reader -v {0}:/v/{0} @writer", key.name));
        let content = retry(if created.code == 0 { deadline() } else { Duration::ZERO }, report);
        let content = content.map_err(|()| format!("{key}: {}{}", created.stderr, run("machine list").stdout));
        run("machine delete reader --wait");
        content
    })
}

impl Oracle for Volumes {
    fn before(&mut self, world: &World, _site: usize, _step: &Step) {
        self.collect_writes(world);
        self.before = self.expected.clone();
    }

    fn after(&mut self, world: &mut World, outcome: &Outcome<'_>) -> Vec<Failure> {
        self.collect_writes(world);
        self.collect_losses(world);
        for clause in outcome.step.clauses.iter().filter(|_| !is_refusal(outcome.output.code)) {
            match clause {
                Clause::Copies { from, to } => {
                    let content = self.before.get(&outcome.key(from)).filter(|_| outcome.output.code == 0);
                    self.replace(outcome.key(to), content.cloned().unwrap_or_default());
                }
                Clause::Discards(it) if it.kind == "standby" => self.accept_promotion(outcome, &outcome.key(it)),
                Clause::Discards(target) => self.replace(outcome.key(target), Content::new()),
                _ => {}
            }
        }
        for (key, old) in outcome.before.all("volume").chain(outcome.before.all("snapshot")) {
            let is_named = outcome.is_restore() || outcome.announces(&format!("{}/{}", key.tenant, key.name));
            let new = world.inventory.get(key);
            // The settings oracle reports a volume that disappears without a command.
            if new.is_null() || (new["id"] != old["id"] && self.expected.get(key) == self.before.get(key)) {
                let content = self.expected.remove(key).unwrap_or_default();
                self.expected.insert(key.sibling("deleted", &key.name), content);
                self.expected.remove(&key.sibling("backup", &key.name));
            } else if is_named && key.site == outcome.site {
                self.expected.remove(key);
            }
        }
        Vec::new()
    }

    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        self.collect_writes(world);
        let (since_ms, mut failures, mut contents) = (now_ms(), Vec::new(), Vec::new());
        for (key, volume) in world.inventory.all("volume") {
            if self.expected.get(key).is_none_or(Content::is_empty) {
                continue;
            }
            let is_lost = volume["lost"] == true;
            match if is_lost { Ok(Some(Content::new())) } else { read(world, key, since_ms) } {
                Ok(content) => contents.extend(content.map(|content| (key.clone(), content))),
                Err(details) => {
                    self.expected.remove(key);
                    failures.push(Failure::new("unreadable volume", details));
                }
            }
        }
        world.refresh();
        self.collect_losses(world);
        failures.extend(contents.iter().filter_map(|(key, content)| self.verify(world, key, content)));
        for loss in self.losses.iter_mut().filter(|loss| loss.is_accepted) {
            loss.period_ms = *loss.period_ms.start()..=now_ms().min(*loss.period_ms.end());
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_must_be_reported_and_either_bounded_or_accepted() {
        let volume = || Key::new(0, "acme", "volume", "a");
        let report = |is_accepted| ReportedLoss { volume: volume(), period_ms: 1_000..=99_000, is_accepted };
        assert_eq!(validate_loss(&[], &[], false), Ok(()));
        assert_eq!(validate_loss(&[1_000, 9_000], &[&report(false)], false), Ok(()));
        assert_eq!(validate_loss(&[999, 9_000], &[&report(true)], false), Err("lost volume writes"));
        assert_eq!(validate_loss(&[1_000, 99_000], &[&report(false)], false), Err("volume loss above the bound"));
        assert_eq!(validate_loss(&[1_000, 99_000], &[&report(true)], false), Ok(()));
        assert_eq!(validate_loss(&[1_000], &[&report(false)], true), Err("writes discarded by a failover"));
        assert_eq!(validate_loss(&[1_000], &[&report(true)], true), Ok(()));
    }
}
