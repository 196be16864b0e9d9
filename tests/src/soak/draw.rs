//! Draws steps from a seed. The seed alone selects the commands; their arguments also depend on the existing resources.

use std::collections::BTreeMap;

use super::catalogue::{AT_PEER, Scope, Template};
use super::inventory::{Inventory, Key, text};
use super::random::SplitMix;
use super::step::{NO_TENANT, Step, rows};
use crate::sites::{AMS, FRA, SITE_NAMES, other_site};

/// All kinds, tenants and sites share these names, so that they collide.
const NAMES: [&str; 9] = ["a", "a", "b", "b", "c", "c", "d", "e", "f"];
/// A seed favours two topics by this factor, since a bug usually needs several related commands.
const FOCUS_FACTOR: usize = 8;
const ROUNDS_PER_CHECK: usize = 20;
/// The flags that override a default which decides whether a write survives. Each takes one value.
const OVERRIDES: [&str; 5] = ["--copies", "--every", "--max-loss", "--verify", "--on-loss"];
/// The commands that exist to override such a default.
const OVERRIDING_COMMANDS: [&str; 2] = ["volume copies ", "protect set "];

/// Removes the overrides from a row that creates a volume. `None` if the row makes no sense without its overrides.
fn with_defaults(row: &str) -> Option<String> {
    if OVERRIDING_COMMANDS.iter().any(|command| row.contains(command)) || row.contains("copies_wanted=") {
        return None;
    }
    if !row.contains("volume create ") {
        return Some(row.to_owned());
    }
    let mut words = row.split(' ');
    let mut kept = Vec::new();
    while let Some(word) = words.next() {
        if OVERRIDES.contains(&word) {
            words.next();
        } else {
            kept.push(word);
        }
    }
    Some(kept.join(" "))
}

fn pick<T: Clone>(rng: &mut SplitMix, choices: &[T]) -> T {
    choices[rng.below(choices.len())].clone()
}

/// Fills in the placeholders of one template. Equal placeholders get the same value.
struct Arguments<'a> {
    rng: SplitMix,
    inventory: &'a Inventory,
    site: usize,
    tenant: &'a str,
    values: BTreeMap<String, String>,
}

impl Arguments<'_> {
    fn fill(&mut self, template: &str) -> String {
        let Some((head, rest)) = template.split_once('{') else { return template.to_owned() };
        let (placeholder, tail) = rest.split_once('}').expect("a closing brace");
        let value = self.values.get(placeholder).cloned().unwrap_or_else(|| self.choose(placeholder));
        self.values.insert(placeholder.to_owned(), value.clone());
        format!("{head}{value}{}", self.fill(tail))
    }

    fn choose(&mut self, placeholder: &str) -> String {
        let (inventory, site) = (self.inventory, self.site);
        let owned = |kind| inventory.at(site, kind).filter(|(key, _)| [self.tenant, NO_TENANT].contains(&&*key.tenant));
        let existing: Vec<&str> = match placeholder.trim_end_matches('2') {
            _ if placeholder.contains('|') => {
                return pick(&mut self.rng, &placeholder.split('|').collect::<Vec<_>>()).into();
            }
            "number" => return (100 + self.rng.below(900)).to_string(),
            "site" => return SITE_NAMES[site].into(),
            "peer" => return SITE_NAMES[other_site(site)].into(),
            "node" => {
                let nodes: Vec<&str> = owned("node").map(|(key, _)| key.name.as_str()).collect();
                return pick(&mut self.rng, if nodes.is_empty() { &["n1"] } else { &nodes }).into();
            }
            "name" => Vec::new(),
            // Some machine commands act on a service if they are given its name.
            "strict" => {
                let name = self.fill("{machine}");
                let exists = |kind| inventory.items.contains_key(&Key::new(site, self.tenant, kind, &name));
                return if exists("service") && !exists("machine") { "none".into() } else { name };
            }
            "free" => ["d", "e", "f", "g", "h", "i"]
                .into_iter()
                .filter(|name| {
                    !inventory
                        .items
                        .keys()
                        .any(|key| key.site == site && key.tenant == self.tenant && key.name == *name)
                })
                .collect(),
            "retained" => owned("retained").map(|(_, item)| text(&item["volume"])).collect(),
            "origin" => {
                let snapshot = Key::new(site, self.tenant, "snapshot", &self.fill("{snapshot}"));
                return inventory.get(&snapshot)["snapshot_of"].as_str().unwrap_or(&snapshot.name).into();
            }
            "writer" => {
                let volume = Key::new(site, self.tenant, "volume", &self.fill("{origin}"));
                inventory.get(&volume)["machines"][0].as_str().into_iter().collect()
            }
            "unused" => {
                owned("volume").filter(|(_, it)| it["machines"][0].is_null()).map(|(key, _)| &*key.name).collect()
            }
            kind @ ("machine" | "replica" | "service" | "app" | "volume" | "snapshot" | "secret" | "network"
            | "standby") => owned(kind).map(|(key, _)| key.name.as_str()).filter(|name| !is_fixture(name)).collect(),
            _ => panic!("unknown placeholder {placeholder:?}"),
        };
        let is_arbitrary = self.rng.below(8) == 0 || existing.is_empty();
        pick(&mut self.rng, if is_arbitrary { &NAMES } else { &existing }).into()
    }
}

/// Whether the oracles depend on a resource's content, or a build may discard it.
fn is_fixture(name: &str) -> bool {
    name == "default" || name.starts_with("app-") || name.starts_with("build-") || name.contains("upload")
}

pub(super) struct Generator {
    rng: SplitMix,
    /// Each template, repeated by its weight.
    templates: Vec<Template>,
    round: usize,
    hosts: usize,
    heal_round: Option<usize>,
    /// True for even seeds.
    uses_defaults: bool,
}

impl Generator {
    pub(super) fn new(seed: u64, templates: &[Template]) -> Self {
        let mut rng = SplitMix(seed);
        let uses_defaults = seed.is_multiple_of(2);
        let adapt = |it: &Template| match uses_defaults {
            true => Some(Template { text: with_defaults(&it.text)?, ..it.clone() }),
            false => Some(it.clone()),
        };
        let templates: Vec<Template> = templates.iter().filter_map(adapt).collect();
        let weighted: Vec<&Template> = templates.iter().flat_map(|it| std::iter::repeat_n(it, it.weight)).collect();
        let focus = [(); 2].map(|()| &pick(&mut rng, &weighted).topic);
        let repeat = |it: &&Template| vec![(*it).clone(); if focus.contains(&&it.topic) { FOCUS_FACTOR } else { 1 }];
        let templates = weighted.iter().flat_map(repeat).collect();
        Generator { rng, templates, round: 0, hosts: 2, heal_round: None, uses_defaults }
    }

    fn arguments<'a>(&mut self, inventory: &'a Inventory, site: usize, tenant: &'a str) -> Arguments<'a> {
        Arguments { rng: SplitMix(self.rng.below(usize::MAX) as u64), inventory, site, tenant, values: BTreeMap::new() }
    }

    fn new_host(&mut self) -> String {
        self.hosts += 1;
        format!("n{}", self.hosts)
    }

    /// The steps that grow `fra` to its first size, followed by those of `setup.txt`.
    pub(super) fn setup(&mut self, table: &str, nodes: Option<usize>) -> Vec<Step> {
        let nodes = nodes.unwrap_or(pick(&mut self.rng, &[1, 2, 2, 3, 3, 3, 4, 5]));
        let join = |_| Step::new("fra", NO_TENANT, &format!("join {} voter", self.new_host()));
        let (mut steps, empty): (Vec<Step>, _) = ((1..nodes).map(join).collect(), Inventory::default());
        if self.uses_defaults {
            steps.push(Step::new("fra", NO_TENANT, "defaults-only"));
        }
        for row in rows(table) {
            let row = if self.uses_defaults { with_defaults(row).expect("a setup step") } else { row.to_owned() };
            let mut arguments = self.arguments(&empty, FRA, NO_TENANT);
            arguments.values.insert("copies".into(), (nodes - 1).min(1 + self.rng.below(2)).to_string());
            steps.push(arguments.fill(&row).parse().expect("a valid step"));
        }
        steps
    }

    /// The steps of one template, and any `heal` or `check` that is due.
    pub(super) fn next_round(&mut self, inventory: &Inventory) -> Vec<Step> {
        let template = pick(&mut self.rng, &self.templates);
        let mut steps = self.instantiate(&template, inventory);
        self.round += 1;
        if steps.iter().any(|step| step.command.starts_with("fault ")) {
            self.heal_round.get_or_insert(self.round + self.rng.below(4));
        }
        if self.heal_round.take_if(|round| *round <= self.round).is_some() {
            steps.push(Step::new("fra", NO_TENANT, "heal"));
        }
        if self.round.is_multiple_of(ROUNDS_PER_CHECK) {
            steps.push(Step::new("fra", NO_TENANT, "check"));
        }
        steps
    }

    fn instantiate(&mut self, template: &Template, inventory: &Inventory) -> Vec<Step> {
        let site = pick(&mut self.rng, &[FRA, FRA, FRA, FRA, AMS]);
        let is_forwarded = template.scope == Scope::Remote && self.rng.below(5) == 0;
        let tenant = match template.scope {
            Scope::Cluster | Scope::Node => NO_TENANT,
            _ if self.rng.below(if is_forwarded || template.text.starts_with("--site") { 2 } else { 10 }) == 0 => {
                "team"
            }
            _ => "acme",
        };
        let mut arguments = self.arguments(inventory, site, tenant);
        if template.text.contains("{host}") {
            arguments.values.insert("host".into(), self.new_host());
        }
        let (place, prefix) = match template.scope {
            Scope::Node => (arguments.fill("{node}"), String::new()),
            _ if is_forwarded => (arguments.fill("{peer}"), format!("--site {} ", SITE_NAMES[site])),
            _ => (SITE_NAMES[site].to_owned(), String::new()),
        };
        let lines = arguments.fill(&template.text);
        let step = |line: &str| match line.strip_prefix(AT_PEER) {
            Some(line) => Step::new(SITE_NAMES[other_site(site)], tenant, line),
            None => Step::new(&place, tenant, &format!("{prefix}{line}")),
        };
        lines.split(" && ").map(step).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::catalogue::{read_table, templates};
    use super::*;

    #[test]
    fn seed_determines_the_steps() {
        let draw = |seed| {
            let mut generator = Generator::new(seed, &templates());
            let mut steps = generator.setup(&read_table("setup.txt"), None);
            steps.extend((0..50).flat_map(|_| generator.next_round(&Inventory::default())));
            steps
        };
        assert!(draw(1) == draw(1) && draw(1) != draw(2));
    }

    #[test]
    fn even_seeds_override_no_default_of_a_volume() {
        let overrides = |seed| {
            let mut generator = Generator::new(seed, &templates());
            let mut steps = generator.setup(&read_table("setup.txt"), None);
            steps.extend((0..500).flat_map(|_| generator.next_round(&Inventory::default())));
            steps.retain(|step| step.command.contains("volume c") && step.command.contains("--every"));
            steps.len()
        };
        assert!(overrides(1) > 0 && overrides(2) == 0);
    }

    #[test]
    fn every_template_yields_valid_steps() {
        let mut generator = Generator::new(1, &templates());
        for template in templates() {
            let steps = generator.instantiate(&template, &Inventory::default());
            assert!(steps.iter().all(|step| !step.to_string().contains(['{', '}', '|'])), "{steps:?}");
        }
    }
}
