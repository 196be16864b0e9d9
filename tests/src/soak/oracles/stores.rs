//! Whatever a store has acknowledged or shown stays readable, unless a forced operation has announced its loss.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::testing::{deadline, scaled};
use serde_json::Value;

use crate::sites::{AMS, FRA, SITE_NAMES};
use crate::soak::fixtures::UPLOAD;
use crate::soak::inventory::{array, text};
use crate::soak::oracle::{Failure, Oracle, Outcome};
use crate::soak::step::{Clause, NO_TENANT, Step};
use crate::soak::world::{World, retry};

/// Time for replicas to merge after a fault.
const MERGED_WITHIN: Duration = Duration::from_secs(30);
/// The tenants that no command deletes.
const TENANTS: [&str; 2] = ["acme", "beta"];
/// The stores are written and read before these commands, which can take a replica away.
const RISKY_COMMANDS: [&str; 7] = ["leave", "node remove", "node demote", "node drain", "recover", "restore", "fault"];

/// A store's entries, each with a quantity that must never fall.
type Entries = BTreeMap<String, u64>;

struct Store {
    name: &'static str,
    /// A forced operation announces a loss with one of these words.
    words: &'static [&'static str],
    is_in_cluster_backup: bool,
    read: fn(&World, usize) -> Entries,
}

const KV: &str = "key-value entries";
const LOGS: &str = "log lines";
const AUDIT: &str = "audit entries";
const USAGE: &str = "usage";
const IMAGES: &str = "images";
const STORES: [Store; 5] = [
    Store { name: KV, words: &["key-value"], is_in_cluster_backup: true, read: read_keys },
    Store { name: LOGS, words: &["log", "logs"], is_in_cluster_backup: false, read: read_logs },
    Store { name: AUDIT, words: &["audit"], is_in_cluster_backup: false, read: read_audit },
    Store { name: USAGE, words: &["usage"], is_in_cluster_backup: false, read: read_usage },
    Store { name: IMAGES, words: &["image", "images"], is_in_cluster_backup: true, read: read_images },
];

fn list(world: &World, site: usize, path: &str, name: &str) -> Vec<Value> {
    array(&world.get(site, path).unwrap_or_default()[name]).to_vec()
}

fn read_keys(world: &World, site: usize) -> Entries {
    let keys = list(world, site, "/v1/tenants/acme/kv/kv?prefix=kept", "items");
    keys.iter().map(|it| (text(&it["key"]).to_owned(), it["bytes"].as_u64().unwrap_or_default())).collect()
}

fn read_logs(world: &World, site: usize) -> Entries {
    let search = |tenant| list(world, site, &format!("/v1/tenants/{tenant}/logs?search=line-&lines=10000"), "lines");
    TENANTS.into_iter().flat_map(search).map(|line| (text(&line["text"]).to_owned(), 1)).collect()
}

fn audit_entries(world: &World, site: usize) -> Vec<Value> {
    world.cli(site, NO_TENANT, "audit export").stdout.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Only the tenants' entries, since the first few others precede the sinks.
fn read_audit(world: &World, site: usize) -> Entries {
    let entries = audit_entries(world, site).into_iter().filter(|it| TENANTS.contains(&text(&it["tenant"])));
    entries.map(|entry| (text(&entry["hash"]).to_owned(), 1)).collect()
}

/// Seconds of running time.
fn read_usage(world: &World, site: usize) -> Entries {
    let lines = list(world, site, "/v1/usage", "lines").into_iter();
    let lines = lines.filter(|it| it["meter"] == "machine" && TENANTS.contains(&text(&it["tenant"])));
    let name = |line: &Value| ["tenant", "kind", "name"].map(|part| text(&line[part])).join("/");
    lines.map(|it| (name(&it), (it["quantity"].as_f64().unwrap_or_default() * 3_600.0) as u64)).collect()
}

fn image_id(image: &Value) -> String {
    format!("{}/{}@{}", text(&image["tenant"]), text(&image["name"]), image["revision"])
}

fn read_images(world: &World, site: usize) -> Entries {
    let images = TENANTS.into_iter().flat_map(|it| list(world, site, &format!("/v1/tenants/{it}/images"), "items"));
    images.filter(|image| !array(&image["nodes"]).is_empty()).map(|image| (image_id(&image), 1)).collect()
}

fn require_none<'a>(site: usize, missing: impl Iterator<Item = &'a String>) -> Result<(), String> {
    let missing: Vec<_> = missing.collect();
    missing.first().map_or(Ok(()), |first| Err(format!("{} at {}, such as {first}", missing.len(), SITE_NAMES[site])))
}

fn require_all(site: usize, expected: &Entries, found: &Entries) -> Result<(), String> {
    require_none(site, expected.keys().filter(|name| found.get(*name).unwrap_or(&0) < &expected[*name]))
}

#[derive(Default)]
pub(super) struct Stores {
    /// By site and store.
    expected: BTreeMap<(usize, &'static str), Entries>,
    /// Entries that the sinks need not deliver, because their loss was announced or already reported.
    undeliverable: Entries,
    keys_written: usize,
    /// By site: the usage just before the last risky command.
    last_usage: [Entries; 2],
}

impl Stores {
    fn record(&mut self, world: &World, site: usize) {
        self.last_usage[site] = read_usage(world, site);
        self.keys_written += 1;
        let key = format!("kept-{}", self.keys_written);
        if world.cli(site, "acme", &format!("app kv put kv {key} {key}")).code == 0 {
            self.expected.entry((site, KV)).or_default().insert(key.clone(), key.len() as u64);
        }
        for store in &STORES {
            let expected = self.expected.entry((site, store.name)).or_default();
            for (name, quantity) in (store.read)(world, site) {
                expected.entry(name).and_modify(|old| *old = quantity.max(*old)).or_insert(quantity);
            }
        }
    }

    fn verify(&mut self, world: &World, site: usize, store: &Store) -> Option<Failure> {
        let expected = self.expected.get_mut(&(site, store.name))?;
        if store.name == IMAGES {
            expected.retain(|id, _| world.inventory.at(site, "image").any(|(_, image)| image_id(image) == *id));
        }
        let details = retry(scaled(MERGED_WITHIN), || require_all(site, expected, &(store.read)(world, site)));
        let failure = Failure::new(format!("lost {}", store.name), details.err()?);
        expected.clear();
        Some(failure)
    }

    fn verify_sink(&mut self, world: &World, site: usize, store: &'static str) -> Option<Failure> {
        let expected = self.expected.get(&(site, store))?;
        let details = retry(deadline(), || {
            let received = world.monitor.received();
            let due = expected.keys().filter(|name| !self.undeliverable.contains_key(*name));
            require_none(site, due.filter(|name| !received.delivered.contains(*name)))
        });
        let failure = Failure::new(format!("undelivered {store}"), details.err()?);
        self.undeliverable.extend(expected.clone());
        Some(failure)
    }
}

/// Checks the project's stored versions and its uploaded directory.
fn verify_project(world: &World, site: usize) -> Result<(), String> {
    let path = "/v1/tenants/acme/projects/shop";
    for number in list(world, site, path, "versions").iter().map(|version| &version["number"]) {
        world.get(site, &format!("{path}/versions/{number}")).ok_or(format!("version {number} is unreadable"))?;
    }
    for (key, machine) in world.inventory.at(site, "replica") {
        if key.name.starts_with("shop-upload") && machine["status"]["state"] == "running" {
            let output = world.cli(site, &key.tenant, &format!("exec {} -- /bin/cat /upload/file", key.name));
            if output.stdout != UPLOAD && output.code <= 1 {
                return Err(format!("{key}: {output:?}"));
            }
        }
    }
    Ok(())
}

impl Oracle for Stores {
    fn before(&mut self, world: &World, site: usize, step: &Step) {
        if world.inventory.is_current[site] && RISKY_COMMANDS.iter().any(|start| step.command.starts_with(start)) {
            self.record(world, site);
        }
    }

    fn after(&mut self, world: &mut World, outcome: &Outcome<'_>) -> Vec<Failure> {
        let site = outcome.site;
        for store in &STORES {
            let is_lost = match outcome.is_restore() {
                true => !store.is_in_cluster_backup,
                false => store.words.iter().any(|word| outcome.announces(word)),
            };
            if is_lost {
                self.undeliverable.extend(self.expected.remove(&(site, store.name)).unwrap_or_default());
            }
            // The lost nodes may disappear from the inventory only at a later step.
            if is_lost && store.name == USAGE {
                self.last_usage[site].clear();
            }
        }
        // A running machine's usage grows, which would hide a loss by the next check.
        let has_left = outcome.before.at(site, "node").count() > world.inventory.at(site, "node").count();
        let is_planned = has_left && !world.has_faults() && !outcome.step.clauses.contains(&Clause::Forces);
        if !is_planned {
            return Vec::new();
        }
        let result = retry(scaled(Duration::from_secs(5)), || {
            require_all(site, &self.last_usage[site], &read_usage(world, site))
        });
        Vec::from_iter(result.err().map(|details| {
            self.expected.remove(&(site, USAGE));
            Failure::new("usage lost in a planned removal", details)
        }))
    }

    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        let mut failures = Vec::new();
        for site in [FRA, AMS] {
            self.record(world, site);
            failures.extend([LOGS, AUDIT].into_iter().filter_map(|store| self.verify_sink(world, site, store)));
            failures.extend(STORES.iter().filter_map(|store| self.verify(world, site, store)));
            let project = retry(MERGED_WITHIN, || verify_project(world, site));
            failures.extend(project.err().map(|details| Failure::new("lost project files", details)));
        }
        failures
    }
}
