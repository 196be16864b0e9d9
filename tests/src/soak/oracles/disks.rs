//! With default settings, a file on a machine's own disk ends only by a command that deletes it.

use std::process::Command;

use fabric::testing::deadline;

use crate::soak::inventory::{Key, array, text};
use crate::soak::oracle::{Failure, Oracle, Outcome, is_refusal};
use crate::soak::step::{Clause, Step};
use crate::soak::world::{World, retry};

/// The only tenant whose machines are marked. No command deletes it.
const TENANT: &str = "acme";
/// Machines are marked before commands with these words, which can replace or move a disk.
const RISKY_WORDS: [&str; 10] =
    ["fault", "lose", "leave", "drain", "move", "restart", "update", "scale", "rollback", "up"];
/// These commands give up disks that they do not name as a machine or service.
const DISCARDING_COMMANDS: [&str; 6] = ["disk ", "down ", "standby ", "machine move *--site", "recover", "restore "];

/// A file that `machine cp` has written.
struct Marker {
    machine: Key,
    machine_id: String,
    /// The machine's service, or else the machine.
    owner: String,
    file: String,
    /// The machine has neither a service nor a volume, so it must not start on another disk.
    is_lone: bool,
}

#[derive(Default)]
pub(super) struct Disks {
    markers: Vec<Marker>,
    written: usize,
}

impl Disks {
    fn mark(&mut self, world: &World, site: usize) {
        for (key, machine) in world.inventory.at(site, "machine").chain(world.inventory.at(site, "replica")) {
            let machine_id = text(&machine["id"]);
            let is_marked = self.markers.iter().any(|marker| marker.machine_id == machine_id);
            let is_writer = machine["spec"]["image"] == "base" && machine["status"]["state"] == "running";
            if key.tenant != TENANT || is_marked || !is_writer {
                continue;
            }
            self.written += 1;
            let file = format!("soak-marker-{}", self.written);
            if world.cli(site, TENANT, &format!("machine cp short.txt {}:/{file}", key.name)).code == 0 {
                self.markers.push(Marker {
                    machine: key.clone(),
                    machine_id: machine_id.to_owned(),
                    owner: machine["spec"]["labels"]["service"].as_str().unwrap_or(&key.name).to_owned(),
                    file,
                    is_lone: key.kind == "machine" && array(&machine["spec"]["volumes"]).is_empty(),
                });
            }
        }
    }
}

/// Whether a step asked for the end of the marked disk.
fn is_given_up(marker: &Marker, step: &Step) -> bool {
    let names_it = |clause: &Clause| match clause {
        Clause::Deletes(target) => [&marker.owner, &marker.machine.name].contains(&&target.name),
        clause => *clause == Clause::Forces,
    };
    let is_discarding = |pattern: &&str| {
        let (start, flag) = pattern.split_once('*').unwrap_or((pattern, ""));
        step.command.starts_with(start) && step.command.contains(flag)
    };
    step.clauses.iter().any(names_it) || DISCARDING_COMMANDS.iter().any(is_discarding)
}

fn is_on_a_host(world: &World, marker: &Marker) -> bool {
    world.members_of(marker.machine.site).into_iter().any(|at| {
        let mut find = Command::new("find");
        find.args([&world.hosts.disk(at), "-xdev", "-name", &marker.file, "-print", "-quit"]);
        !find.output().expect("find runs").stdout.is_empty()
    })
}

fn verify(world: &World, marker: &Marker) -> Result<(), Failure> {
    let Marker { machine: key, file, .. } = marker;
    let machine = world.inventory.get(key);
    let is_still_lone = machine["id"] == marker.machine_id && array(&machine["spec"]["volumes"]).is_empty();
    if marker.is_lone && is_still_lone && machine["status"]["state"] == "running" {
        let output = world.cli(key.site, TENANT, &format!("machine cp {}:/{file} -", key.name));
        if output.code != 0 {
            return Err(Failure::new("machine without its files", format!("{key}: {}", output.stderr)));
        }
    }
    if !is_on_a_host(world, marker) {
        return Err(Failure::new("destroyed disk", format!("no node has the file /{file} of {key}")));
    }
    Ok(())
}

impl Oracle for Disks {
    fn before(&mut self, world: &World, site: usize, step: &Step) {
        let is_risky = step.command.split(' ').any(|word| RISKY_WORDS.contains(&word));
        if world.uses_defaults && is_risky && !world.has_faults() {
            self.mark(world, site);
        }
    }

    fn after(&mut self, _world: &mut World, outcome: &Outcome<'_>) -> Vec<Failure> {
        if !is_refusal(outcome.output.code) {
            self.markers.retain(|marker| !is_given_up(marker, outcome.step));
        }
        Vec::new()
    }

    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        let mut failures = Vec::new();
        self.markers.retain(|marker| {
            // Only the first failure waits for moves that are under way.
            let limit = if failures.is_empty() { deadline() } else { std::time::Duration::ZERO };
            retry(limit, || verify(world, marker)).map_err(|failure| failures.push(failure)).is_ok()
        });
        failures
    }

    fn measurements(&self) -> Vec<String> {
        vec![format!("{} marked disks", self.markers.len())]
    }
}
