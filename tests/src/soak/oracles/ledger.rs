//! The ledger has every write that it acknowledged to the chaos run's client, and no linearizable read missed one.

use std::collections::BTreeSet;

use crate::sites::FRA;
use crate::soak::inventory::{array, text};
use crate::soak::oracle::{Failure, Oracle};
use crate::soak::step::NO_TENANT;
use crate::soak::world::World;

#[derive(Default)]
pub(super) struct Ledger {
    writes: usize,
}

impl Oracle for Ledger {
    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        let output = world.cli(FRA, NO_TENANT, "tenant list -o json");
        if output.code != 0 {
            return vec![Failure::new("unreadable ledger", output.stderr)];
        }
        let list = output.json();
        let present: BTreeSet<&str> = array(&list["items"]).iter().map(|tenant| text(&tenant["name"])).collect();
        let observed = world.clients.observations();
        self.writes = observed.tenants.len();
        let mut failures = Vec::new();
        if observed.has_started && observed.tenants.is_empty() {
            failures.push(Failure::new("no ledger writes", "none was acknowledged"));
        }
        let lost: Vec<&String> = observed.tenants.iter().filter(|name| !present.contains(name.as_str())).collect();
        if !lost.is_empty() {
            failures.push(Failure::new("lost ledger writes", format!("{lost:?}")));
        }
        if !observed.stale_reads.is_empty() {
            failures.push(Failure::new("stale linearizable reads", format!("{:?}", observed.stale_reads)));
        }
        failures
    }

    fn measurements(&self) -> Vec<String> {
        vec![format!("{} acknowledged writes", self.writes)]
    }
}
