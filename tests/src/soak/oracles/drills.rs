//! Whatever is listed as a current copy, standby, snapshot or backup can be promoted or restored. Each drill yields
//! steps that must succeed; the next check then compares the data.

use std::collections::BTreeMap;

use fabric::testing::deadline;
use serde_json::Value;

use crate::machines::is_running;
use crate::sites::SITE_NAMES;
use crate::soak::inventory::{Key, array, text};
use crate::soak::step::Step;
use crate::soak::world::World;

type Drill = fn(&World) -> Vec<Step>;

pub(in crate::soak) const DRILLS: [(&str, Drill); 4] =
    [("backup", backups), ("snapshot", snapshots), ("copy", copies), ("standby", standbys)];

fn step(key: &Key, command: &str, clauses: &str) -> Step {
    let line = format!("{command} --wait --timeout {}s => {clauses}", deadline().as_secs());
    Step::new(SITE_NAMES[key.site], &key.tenant, line.trim_end_matches(" => "))
}

fn backups(world: &World) -> Vec<Step> {
    let mut steps = Vec::new();
    for (tenant, _) in world.inventory.all("tenant") {
        let listed = world.cli(tenant.site, &tenant.name, "volume backups list --from @repository -o json");
        let listed: Value = listed.stdout.parse().unwrap_or_default();
        let volumes: BTreeMap<_, _> =
            array(&listed["items"]).iter().map(|it| (text(&it["volume_id"]), text(&it["volume"]))).collect();
        for (index, (id, name)) in volumes.into_iter().enumerate() {
            let key = Key::new(tenant.site, &tenant.name, "volume", name);
            steps.extend((index == 0).then(|| step(&key, "volume backups verify --from @repository", "")));
            let source = if world.inventory.get(&key)["id"] == id { name } else { id };
            let command = format!("volume restore restored-{index} --volume {id} --from @repository");
            steps.push(step(&key, &command, &format!("copies backup/{source} volume/restored-{index}")));
        }
    }
    steps
}

fn snapshots(world: &World) -> Vec<Step> {
    let ready = world.inventory.all("snapshot").filter(|(_, it)| it["ready"] == true && it["lost"] != true);
    let clone = |key: &Key, name| {
        step(
            key,
            &format!("volume clone {name} cloned-{name}"),
            &format!("copies snapshot/{name} volume/cloned-{name}"),
        )
    };
    ready.map(|(key, _)| clone(key, &key.name)).collect()
}

/// Makes a copy of each volume its primary.
fn copies(world: &World) -> Vec<Step> {
    let promote = |(key, volume): (&Key, &Value)| {
        let copy = array(&volume["copies"]).iter().find(|it| it["complete"] == true && it["problem"].is_null())?;
        let runs = |name: &&str| {
            ["machine", "replica"].iter().any(|it| is_running(world.inventory.get(&key.sibling(it, name))))
        };
        let subject = match array(&volume["machines"]) {
            [] if world.inventory.standby_role(key).is_none() => format!("volume move {}", key.name),
            machines => format!("machine move {}", machines.iter().map(text).find(runs)?),
        };
        let node = text(&copy["node"]);
        let step = step(key, &format!("{subject} --to {node}"), &format!("has volume/{}:node={node}", key.name));
        Some((key.sibling("move", &subject), step))
    };
    // A machine with several volumes moves once.
    world.inventory.all("volume").filter_map(promote).collect::<BTreeMap<_, _>>().into_values().collect()
}

fn standbys(world: &World) -> Vec<Step> {
    let is_current = |group: &Value, role: &str| {
        group["role"] == role && group["problem"].is_null() && group["age_ms"].as_u64().is_some_and(|age| age < 10_000)
    };
    let groups = world.inventory.all("standby");
    let groups = groups.filter(|(key, it)| {
        is_current(it, "standby") && is_current(world.inventory.get(&key.at_other_site()), "primary")
    });
    groups
        .map(|(key, _)| {
            step(key, &format!("standby promote {}", key.name), &format!("has standby/{}:role=primary", key.name))
        })
        .collect()
}
