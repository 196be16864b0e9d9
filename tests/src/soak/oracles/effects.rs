//! A command that exits with 0 has had its effect, and a forwarded one was within the site's grant.
#![expect(clippy::disallowed_methods, reason = "reads fixture files")]

use std::time::Duration;

use fabric::testing::scaled;

use crate::sites::other_site;
use crate::soak::inventory::{Key, array, field, text};
use crate::soak::oracle::{Failure, Oracle, Outcome};
use crate::soak::step::Clause;
use crate::soak::world::{World, retry};

/// Time for an effect to become visible at the node that the test reads.
const VISIBLE_WITHIN: Duration = Duration::from_secs(20);

pub(super) struct Effects;

impl Oracle for Effects {
    fn after(&mut self, world: &mut World, outcome: &Outcome<'_>) -> Vec<Failure> {
        let Outcome { step, output, .. } = outcome;
        let failure = |kind: &str, details: String| Failure::new(format!("{kind} `{}`", step.verb()), details);
        if output.stderr.contains("panicked") || (output.code == -1 && !world.has_faults()) {
            return vec![failure("crash or hang of", output.stderr.clone())];
        }
        // An older release lacks some commands and flags.
        let is_current =
            || world.cli(outcome.site, &step.tenant, "--version").stdout.contains(env!("CARGO_PKG_VERSION"));
        if output.code == 2 && output.stderr.contains("Usage:") && is_current() {
            return vec![failure("invalid syntax of", output.stderr.clone())];
        }
        if output.code != 0 {
            return Vec::new();
        }
        let mut failures = Vec::from_iter(check_grant(outcome));
        for clause in &step.clauses {
            // During a fault, only the ledger is certain to show an effect.
            let is_in_ledger = matches!(clause, Clause::Sets(_) | Clause::Deletes(_));
            if !world.has_faults() || (is_in_ledger && world.inventory.is_current[outcome.site]) {
                let result =
                    retry(scaled(VISIBLE_WITHIN), || verify(world, outcome, clause).inspect_err(|_| world.refresh()));
                failures.extend(result.err().map(|details| failure("no effect of", details)));
            }
        }
        failures
    }
}

fn check_grant(outcome: &Outcome<'_>) -> Option<Failure> {
    let Outcome { step, site, before, .. } = *outcome;
    if !step.is_forwarded() || before.is_current.contains(&false) {
        return None;
    }
    let [caller, owner] = [other_site(site), site].map(|site| before.tenant_path(site, &step.tenant));
    let mut granted = before.at(site, "site").flat_map(|(_, link)| array(&link["grant"]["tenants"]));
    let is_granted = granted.any(|name| owner.iter().any(|it| name == it));
    let details = format!("tenant {caller:?} acted as {owner:?} at the other site");
    (caller != owner || !is_granted).then(|| Failure::new("access outside the grant", details))
}

fn verify(world: &World, outcome: &Outcome<'_>, clause: &Clause) -> Result<(), String> {
    let (site, tenant) = (outcome.site, outcome.step.tenant.as_str());
    let require = |holds: bool, details: String| if holds { Ok(()) } else { Err(details) };
    match clause {
        Clause::Has(target) | Clause::Sets(target) => {
            let key = outcome.key(target);
            // Commands that do not destroy anything treat a snapshot as a volume.
            let snapshot =
                world.inventory.items.get(&key.sibling("snapshot", &key.name)).filter(|_| key.kind == "volume");
            let item = world.inventory.items.get(&key).or(snapshot).ok_or(format!("{key} does not exist"))?;
            let found = field(item, &target.field).to_string();
            let holds = target.value.as_ref().is_none_or(|value| value == found.trim_matches('"'));
            require(holds, format!("{key} has {} = {found}", target.field))
        }
        Clause::Deletes(target) => {
            let key = outcome.key(target);
            let (old, new) = (outcome.before.get(&key), world.inventory.get(&key));
            require(new.is_null() || new["created_ms"] != old["created_ms"], format!("{key} still exists"))
        }
        Clause::Prints { text, command, is_present } => {
            let output = world.cli(site, tenant, command);
            let mut words = output.stdout.split(|it: char| it.is_whitespace() || "\",".contains(it));
            require(words.any(|word| word == text) == *is_present, format!("`{command}` printed {output:?}"))
        }
        Clause::Serves { variable, file } => {
            let app = world.inventory.get(&Key::new(site, tenant, "app", "kv"));
            let (at, port) = (world.entry(site), &app["spec"]["machine"]["publish"][0]["host_port"]);
            let request = format!("curl -s --noproxy '*' -m 5 http://{}:{port}/{variable}", world.hosts.address(at));
            let served = world.hosts.shell(at, &request).stdout;
            let sent = std::fs::read_to_string(world.directory.join(file)).unwrap_or_default();
            let is_deployed = app["ready"] != 0 && app["rollout"]["state"] == "done";
            require(served == sent || !is_deployed, format!("the app has {} of {} bytes", served.len(), sent.len()))
        }
        Clause::Retains(target) => {
            let key = outcome.key(target);
            let is_retained = world.inventory.at(site, "retained").any(|(id, item)| {
                text(&item["volume"]) == key.name && item["since_ms"] != outcome.before.get(id)["since_ms"]
            });
            let old = outcome.before.get(&key);
            let had_data = old["used_bytes"].as_u64() > Some(0) && old["lost"] != true;
            require(is_retained || !had_data, format!("the former data of {key} is not retained"))
        }
        Clause::May(_) | Clause::Copies { .. } | Clause::Discards(_) | Clause::Forces => Ok(()),
    }
}
