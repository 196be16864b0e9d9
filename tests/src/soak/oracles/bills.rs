//! Each tenant's billed machine time is within 1% of an independent count, apart from marked gaps. No total falls.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use crate::poll;
use crate::sites::{AMS, FRA, SITE_NAMES};
use crate::soak::billing::{Comparison, REPORT_AGE_MAX_MS, Totals, Verdict, falls};
use crate::soak::census::{Census, Run};
use crate::soak::inventory::{array, text};
use crate::soak::monitor::now_ms;
use crate::soak::oracle::{Failure, Oracle, Outcome, is_refusal};
use crate::soak::world::World;

/// Replicas need time to merge after a fault, and a gap that is still pending excuses too much.
const RETRY_DELAY: Duration = Duration::from_secs(5);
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

    /// A cgroup names only the top-level tenant, and the inventory misses a subtenant's short-lived replica.
    fn note_machines_of_subtenants(&mut self, world: &World, site: usize) {
        for (key, _) in world.inventory.at(site, "tenant").filter(|(_, tenant)| tenant["parent"].is_string()) {
            let list = world.get(site, &format!("/v1/tenants/{}/machines", key.name)).unwrap_or_default();
            let ids = array(&list["items"]).iter().map(|machine| text(&machine["id"]).to_owned());
            self.owners.extend(ids.map(|id| (id, key.name.clone())));
        }
    }

    fn owner<'a>(&'a self, run: &'a Run) -> &'a str {
        self.owners.get(&run.group.machine).or(run.group.tenant.as_ref()).map_or("default", String::as_str)
    }

    /// A report that is marked as partial may lack usage, but what it shows must stay unless it is provisional.
    fn check_falls(&mut self, world: &World, site: usize, report: &Value) -> Option<Failure> {
        let (shown, now) = (&mut self.sites[site].shown, totals(report));
        // The lines of a deleted tenant get another name.
        shown.retain(|(tenant, _), _| world.inventory.at(site, "tenant").any(|(key, _)| key.name == *tenant));
        let fallen = if report["partial"] == true { Vec::new() } else { falls(shown, &now) };
        if !fallen.is_empty() {
            shown.clear();
        }
        let is_final = report["provisional_since_ms"].is_null();
        for (key, quantity) in now.into_iter().filter(|_| is_final) {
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

    /// Compares both sites' bills. Also returns whether both were complete.
    fn attempt(&self, world: &World) -> (Vec<(Verdict, String)>, bool) {
        let (mut results, mut is_complete) = (Vec::new(), true);
        for site in [FRA, AMS] {
            let metered_ms = now_ms().saturating_sub(REPORT_AGE_MAX_MS);
            // An unreadable bill counts as empty.
            let report = world.get(site, "/v1/usage").unwrap_or_default();
            is_complete &= report["partial"] == false;
            results.extend(self.compare(world, site, &report, metered_ms));
        }
        (results, is_complete)
    }
}

fn failure_kind(verdict: Verdict) -> Option<&'static str> {
    match verdict {
        Verdict::Agrees => None,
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
        if may_have_changed {
            self.note_machines_of_subtenants(world, site);
        }
        report.and_then(|report| self.check_falls(world, site, &report)).into_iter().collect()
    }

    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        self.note_ids(world);
        let (mut results, mut is_complete) = self.attempt(world);
        for _ in 1..ATTEMPTS {
            if !is_complete || results.iter().any(|(verdict, _)| *verdict != Verdict::Agrees) {
                poll::holds_for("replicas have time to merge", RETRY_DELAY, || true);
                (results, is_complete) = self.attempt(world);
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
