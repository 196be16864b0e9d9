//! Software that fails whenever a host reboots. The tests of `swarm`, `replay` and `shrink` use it to get failing runs.

use std::collections::BTreeMap;

use fabric::BoxFuture;

use crate::actor::{Boot, HostId, Software};

#[derive(Debug)]
pub struct Fragile;

impl Software for Fragile {
    fn boot(&self, boot: Boot) -> BoxFuture<()> {
        Box::pin(async move {
            if boot.number > 1 {
                boot.recorder.violation("F1: host rebooted");
            }
        })
    }

    fn on_boot_ended(&self, _: HostId) {}

    fn final_violations(&self, _: &[HostId]) -> Vec<String> {
        Vec::new()
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }
}
