//! Each volume of a chaos run has acknowledged writes, and its journals contain nothing but intact records.

use fabric::testing::deadline;

use crate::soak::oracle::{Failure, Oracle};
use crate::soak::world::{World, retry};

pub(super) struct Journals;

impl Oracle for Journals {
    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        let mut failures = Vec::from_iter(retry(deadline(), || verify_writes(world)).err());
        let received = world.monitor.received();
        failures.extend(received.damaged_journals.iter().map(|path| Failure::new("damaged journal", path)));
        failures
    }
}

fn verify_writes(world: &World) -> Result<(), Failure> {
    let received = world.monitor.received();
    for (key, _) in world.inventory.all("volume") {
        if !received.journals.values().any(|journal| journal.tenant == key.tenant && journal.volume == key.name) {
            return Err(Failure::new("no volume writes", key.to_string()));
        }
    }
    Ok(())
}
