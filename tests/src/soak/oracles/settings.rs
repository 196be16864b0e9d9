//! A resource's settings change only by a command that names them, in the same tenant and at the same site.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::soak::inventory::{Inventory, Key, array, field, text};
use crate::soak::oracle::{Failure, Oracle, Outcome, is_refusal};
use crate::soak::step::{Clause, Target};
use crate::soak::world::World;

/// The fields of each kind that only a user changes.
fn setting_fields(kind: &str) -> &'static [&'static str] {
    match kind {
        "machine" => &["id", "spec", "desired"],
        "service" | "app" => &["created_ms", "spec", "stopped"],
        "volume" | "snapshot" => &[
            "id",
            "size_bytes",
            "copies_wanted",
            "every_ms",
            "max_loss",
            "verify",
            "throttle",
            "backups.to",
            "backups.every_ms",
            "backups.keep",
            "backup_group",
        ],
        "secret" => &["version"],
        "image" => &["digest"],
        "network" => &["created_ms", "subnets", "firewall", "routes"],
        "tenant" => &["created_ms", "parent", "quota", "walls.ports", "walls.reach"],
        "site" => &["grant"],
        _ => &[],
    }
}

/// The paths at or below `path` whose values differ.
fn differences(path: &str, old: &Value, new: &Value) -> Vec<String> {
    match (field(old, path), field(new, path)) {
        (Value::Object(one), Value::Object(other)) => {
            let names = one.keys().chain(other.keys().filter(|name| !one.contains_key(*name)));
            names.flat_map(|name| differences(&format!("{path}.{name}"), old, new)).collect()
        }
        // A new schedule gets defaults.
        _ if path.starts_with("backups.") && old["backups"].is_null() => Vec::new(),
        (one, other) => Vec::from_iter((one != other).then(|| path.to_owned())),
    }
}

struct Permission {
    /// Has the site and tenant of the command.
    scope: Key,
    target: Target,
    /// The command failed or was still running, and may take effect until the next check.
    is_pending: bool,
    /// The command declared protection, which a controller applies whenever nodes allow it.
    is_lasting: bool,
}

impl Permission {
    fn covers(&self, key: &Key, path: &str) -> bool {
        (self.scope.site, &self.scope.tenant) == (key.site, &key.tenant)
            && self.target.matches(&key.kind, &key.name)
            && path.starts_with(&self.target.field)
    }
}

/// The members of a group at a site that the other site has taken over from. That site can become the standby and
/// delete them between two inventories, so that it is never seen in that role.
fn superseded_members(inventory: &Inventory, group: &Key) -> Vec<Key> {
    let generation = |key: &Key| inventory.get(key)["generation"].as_u64();
    let is_superseded = |key: &Key| generation(key).is_some() && generation(key) < generation(&key.at_other_site());
    let Some(old) = [group.clone(), group.at_other_site()].into_iter().find(is_superseded) else { return Vec::new() };
    let mut members = Vec::new();
    for (kind, list) in [("volume", "volumes"), ("machine", "machines"), ("service", "machines"), ("app", "machines")] {
        members.extend(array(&inventory.get(&old)[list]).iter().map(|name| old.sibling(kind, text(name))));
    }
    members
}

#[derive(Default)]
pub(super) struct Settings {
    /// The last state of each resource that a command has created by name.
    tracked: BTreeMap<Key, Value>,
    permissions: Vec<Permission>,
}

impl Settings {
    fn compare(&mut self, inventory: &Inventory) -> Vec<Failure> {
        let mut failures = Vec::new();
        // A standby follows its primary at the other site.
        self.tracked.retain(|key, _| inventory.standby_role(key).is_none_or(|role| role == "primary"));
        for (key, old) in &mut self.tracked {
            let new = inventory.get(key);
            let paths = match new {
                Value::Null => vec![String::new()],
                // A failed update is undone automatically.
                _ if text(&new["rollout"]["state"]).contains("back") => Vec::new(),
                _ => setting_fields(&key.kind).iter().flat_map(|path| differences(path, old, new)).collect(),
            };
            for path in paths.iter().filter(|path| !self.permissions.iter().any(|it| it.covers(key, path))) {
                failures.push(if new.is_null() {
                    Failure::new(format!("unrequested deletion of a {}", key.kind), key.to_string())
                } else {
                    let details = format!("{key}: from {} to {}", field(old, path), field(new, path));
                    Failure::new(format!("unrequested change of {} {path}", key.kind), details)
                });
            }
            *old = new.clone();
        }
        self.tracked.retain(|_, item| !item.is_null());
        self.permissions.retain(|it| it.is_pending || it.is_lasting || !inventory.is_current[it.scope.site]);
        failures
    }

    fn observe(&mut self, inventory: &Inventory, outcome: &Outcome<'_>) -> Vec<Failure> {
        let code = outcome.output.code;
        for clause in &outcome.step.clauses {
            if let Clause::Sets(target) | Clause::May(target) | Clause::Deletes(target) = clause
                // A command can fail after its change, while it waits.
                && (!is_refusal(code)  || outcome.step.command.contains("--wait"))
            {
                let is_pending = code != 0 && !is_refusal(code);
                let is_lasting = outcome.step.command.starts_with("protect set ");
                let mut targets = vec![target.clone()];
                if target.kind == "volume" && !target.field.is_empty() {
                    targets.push(Target { kind: "snapshot".into(), ..target.clone() });
                }
                let permission = |target| Permission { scope: outcome.key(&target), target, is_pending, is_lasting };
                self.permissions.extend(targets.into_iter().map(permission));
                if matches!(clause, Clause::Deletes(_)) && target.kind == "standby" {
                    for scope in superseded_members(outcome.before, &outcome.key(target)) {
                        let target = Target { kind: scope.kind.clone(), name: scope.name.clone(), ..target.clone() };
                        self.permissions.push(Permission { scope, target, is_pending, is_lasting });
                    }
                }
            }
            if let Clause::Has(target) | Clause::Sets(target) = clause
                && let Some((key, item)) = inventory.items.get_key_value(&outcome.key(target))
                && code == 0
                && outcome.before.is_current[key.site]
                && outcome.before.get(key).is_null()
                && !setting_fields(&key.kind).is_empty()
            {
                self.tracked.insert(key.clone(), item.clone());
            }
        }
        self.compare(inventory)
    }
}

impl Oracle for Settings {
    fn after(&mut self, world: &mut World, outcome: &Outcome<'_>) -> Vec<Failure> {
        self.observe(&world.inventory, outcome)
    }

    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        self.permissions.iter_mut().for_each(|permission| permission.is_pending = false);
        self.compare(&world.inventory)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::CommandOutput;
    use crate::soak::step::Step;

    #[test]
    fn standby_deletion_covers_only_the_members_at_a_superseded_primary() {
        let is_allowed = |generations: [u64; 2], volume: &str, code| {
            let tracked = BTreeMap::from([(Key::new(0, "acme", "volume", volume), json!({}))]);
            let group = |site: usize| {
                let item = json!({"role": "primary", "generation": generations[site], "volumes": ["a"]});
                (Key::new(site, "acme", "standby", "db"), item)
            };
            let before = Inventory { items: [group(0), group(1)].into(), is_current: [true; 2] };
            let step = Step::new("fra", "acme", "standby delete db => deletes standby/db");
            let output = CommandOutput { code, stdout: String::new(), stderr: String::new() };
            let outcome = Outcome { step: &step, site: 0, output: &output, before: &before, started_ms: 0 };
            Settings { tracked, permissions: Vec::new() }.observe(&Inventory::default(), &outcome).is_empty()
        };
        assert!(is_allowed([1, 2], "a", 0));
        assert!(!is_allowed([1, 1], "a", 0) && !is_allowed([2, 1], "a", 0));
        assert!(!is_allowed([1, 2], "b", 0) && !is_allowed([1, 2], "a", 5));
    }

    #[test]
    fn change_needs_an_accepted_command_for_that_field_kind_and_tenant() {
        let state = |size| Inventory {
            items: [(Key::new(0, "acme", "volume", "a"), json!({"size_bytes": size}))].into(),
            is_current: [true; 2],
        };
        let is_allowed = |tenant, target, code| {
            let step = Step::new("fra", tenant, &format!("grow => sets {target}"));
            let output = CommandOutput { code, stdout: String::new(), stderr: String::new() };
            let outcome = Outcome { step: &step, site: 0, output: &output, before: &state(1), started_ms: 0 };
            Settings { tracked: state(1).items, permissions: Vec::new() }.observe(&state(2), &outcome).is_empty()
        };
        assert!(is_allowed("acme", "volume/a:size_bytes", 0) && is_allowed("acme", "volume/a", 6));
        assert!(!is_allowed("acme", "volume/a:every_ms", 0) && !is_allowed("acme", "snapshot/a", 0));
        assert!(!is_allowed("beta", "volume/a", 0) && !is_allowed("acme", "volume/a", 5));
    }
}
