//! Each tenant's billed machine time is within 1% of an independent count, apart from marked gaps. No total falls.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use crate::poll;
use crate::sites::{AMS, FRA, SITE_NAMES};
use crate::soak::billing::{Comparison, METER_INTERVAL_MS, Totals, Verdict, falls};
use crate::soak::census::{Census, Run};
use crate::soak::inventory::{array, text};
use crate::soak::monitor::now_ms;
use crate::soak::oracle::{Failure, Oracle, Outcome, is_refusal};
use crate::soak::world::World;

/// Bills are read this long after the nodes have metered, when little usage is more recent.
const READ_WINDOW_MS: std::ops::Range<u64> = 1_500..3_500;
/// A busy node can meter late, and replicas need time to merge after a fault.
const ATTEMPTS: usize = 4;

fn totals(report: &Value) -> Totals {
    let mut totals = Totals::new();
    for line in array(&report["lines"]) {
        let key = (text(&line["tenant"]).to_owned(), text(&line["meter"]).to_owned());
        *totals.entry(key).or_default() += line["quantity"].as_f64().unwrap_or_default();
    }
    totals
}

fn machine_ms(totals: &Totals, tenant: &str) -> u64 {
    totals.get(&(tenant.to_owned(), "machine".to_owned())).map_or(0, |hours| (hours * 3_600_000.0) as u64)
}

#[derive(Default)]
struct Site {
    /// The ids of all nodes so far, and of those from before the last restore.
    nodes: BTreeSet<String>,
    former_nodes: BTreeSet<String>,
    /// The bill that the last restore brought back.
    restored: Totals,
    /// The highest totals that the site has shown.
    shown: Totals,
}

pub(super) struct Bills {
    census: Census,
    sites: [Site; 2],
    /// The tenant of each machine that was ever listed.
    owners: BTreeMap<String, String>,
    results: Vec<String>,
}

impl Bills {
    pub(super) fn start() -> Self {
        Bills { census: Census::start(), sites: Default::default(), owners: BTreeMap::new(), results: Vec::new() }
    }

    fn note_ids(&mut self, world: &World) {
        for (key, node) in world.inventory.all("node") {
            self.sites[key.site].nodes.insert(text(&node["id"]).to_owned());
        }
        for (key, machine) in world.inventory.all("machine").chain(world.inventory.all("replica")) {
            self.owners.insert(text(&machine["id"]).to_owned(), key.tenant.clone());
        }
    }

    fn owner<'a>(&'a self, run: &'a Run) -> &'a str {
        self.owners.get(&run.group.machine).or(run.group.tenant.as_ref()).map_or("default", String::as_str)
    }

    /// A report that is marked as partial may lack usage, but what it shows must stay.
    fn check_falls(&mut self, world: &World, site: usize, report: &Value) -> Option<Failure> {
        let (shown, now) = (&mut self.sites[site].shown, totals(report));
        // The lines of a deleted tenant get another name.
        shown.retain(|(tenant, _), _| world.inventory.at(site, "tenant").any(|(key, _)| key.name == *tenant));
        let fallen = if report["partial"] == true { Vec::new() } else { falls(shown, &now) };
        if !fallen.is_empty() {
            shown.clear();
        }
        for (key, quantity) in now {
            shown.entry(key).and_modify(|old| *old = quantity.max(*old)).or_insert(quantity);
        }
        (!fallen.is_empty())
            .then(|| Failure::new("falling bill", format!("{}: {}", SITE_NAMES[site], fallen.join("; "))))
    }

    /// One result for each tenant that has run a machine or is billed for one.
    fn compare(&self, world: &World, site: usize, report: &Value, metered_ms: u64) -> Vec<(Verdict, String)> {
        let (mut runs, billed, mut results) = (self.census.runs(), totals(report), Vec::new());
        let Site { nodes, former_nodes, restored, .. } = &self.sites[site];
        runs.retain(|run| nodes.difference(former_nodes).any(|id| id.starts_with(&run.group.node)));
        for (key, tenant) in world.inventory.at(site, "tenant") {
            let (name, created_ms) = (key.name.as_str(), tenant["created_ms"].as_u64().unwrap_or_default());
            let own: Vec<&Run> = runs.iter().filter(|it| self.owner(it) == name && it.until_ms >= created_ms).collect();
            let gaps = array(&report["gaps"]).iter().filter(|gap| gap["tenant"] == name);
            let gaps = gaps.filter_map(|gap| Some(gap["start_ms"].as_u64()?..gap["end_ms"].as_u64()?)).collect();
            let billed_ms = machine_ms(&billed, name).saturating_sub(machine_ms(restored, name));
            if billed_ms > 0 || !own.is_empty() {
                let comparison = Comparison::new(billed_ms, &own, gaps, metered_ms);
                results.push((comparison.verdict(), format!("{name} at {}: {comparison}", SITE_NAMES[site])));
            }
        }
        results
    }

    /// Waits for the nodes' next metering if necessary, and compares both sites' bills.
    fn attempt(&self, world: &World) -> Vec<(Verdict, String)> {
        let read_time = || Some(now_ms()).filter(|ms| READ_WINDOW_MS.contains(&(ms % METER_INTERVAL_MS)));
        let (at_ms, _) = poll::until_every(Duration::from_millis(100), Duration::MAX, read_time, String::new);
        let mut results = Vec::new();
        for site in [FRA, AMS] {
            // An unreadable bill counts as empty.
            let report = world.get(site, "/v1/usage").unwrap_or_default();
            results.extend(self.compare(world, site, &report, at_ms - at_ms % METER_INTERVAL_MS));
        }
        results
    }
}

fn failure_kind(verdict: Verdict) -> Option<&'static str> {
    match verdict {
        Verdict::Agrees => None,
        Verdict::Coarse => Some("bill off by the metering interval"),
        Verdict::TooLow => Some("bill too low"),
        Verdict::TooHigh => Some("bill too high"),
    }
}

impl Oracle for Bills {
    fn after(&mut self, world: &mut World, outcome: &Outcome<'_>) -> Vec<Failure> {
        let site = outcome.site;
        let may_have_changed = world.inventory.is_current[site] && !is_refusal(outcome.output.code);
        let report = may_have_changed.then(|| world.get(site, "/v1/usage")).flatten();
        if outcome.is_restore() && outcome.output.code == 0 {
            // Usage after the backup is lost by design, so the count starts again with the new node.
            let restored = totals(&world.get(site, "/v1/usage").unwrap_or_default());
            let nodes = std::mem::take(&mut self.sites[site].nodes);
            self.sites[site] = Site { former_nodes: nodes.clone(), nodes, restored, shown: Totals::new() };
        }
        self.note_ids(world);
        report.and_then(|report| self.check_falls(world, site, &report)).into_iter().collect()
    }

    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        self.note_ids(world);
        let mut results = self.attempt(world);
        for _ in 1..ATTEMPTS {
            if results.iter().any(|(verdict, _)| matches!(verdict, Verdict::TooLow | Verdict::TooHigh)) {
                poll::holds_for("the read window ends", Duration::from_millis(READ_WINDOW_MS.end), || true);
                results = self.attempt(world);
            }
        }
        let mut failures: Vec<Failure> =
            results.iter().filter_map(|(verdict, line)| Some(Failure::new(failure_kind(*verdict)?, line))).collect();
        self.results = results.into_iter().map(|(_, line)| line).collect();
        for site in [FRA, AMS] {
            failures.extend(world.get(site, "/v1/usage").and_then(|report| self.check_falls(world, site, &report)));
        }
        failures
    }

    fn measurements(&self) -> Vec<String> {
        self.results.clone()
    }
}
