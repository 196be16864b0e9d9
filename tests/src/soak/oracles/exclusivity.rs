//! By the heartbeats of `probe.pl`, no exclusive machine ever runs twice, and only the listed machines run in the end.

use std::time::Duration;

use fabric::testing::{deadline, scaled};

use crate::soak::monitor::{Heartbeats, now_ms};
use crate::soak::oracle::{Failure, Oracle};
use crate::soak::world::{World, retry};

/// The longest time that a heartbeat may be in flight.
const DELAY_MS_MAX: u64 = 500;
/// An instance without a heartbeat for this long has ended.
const SILENCE_MAX: Duration = Duration::from_secs(1);

pub(super) struct Exclusivity;

impl Oracle for Exclusivity {
    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        let result = retry(deadline(), || {
            world.refresh();
            verify_count(world)
        });
        let mut failures = Vec::from_iter(result.err());
        let instances: Vec<Heartbeats> = world.monitor.received().instances.values().cloned().collect();
        // Every standalone machine of a chaos run is exclusive.
        for (key, _) in world.inventory.all("machine") {
            failures.extend(verify_succession(&key.name, &instances).err());
        }
        failures
    }
}

fn verify_count(world: &World) -> Result<(), Failure> {
    let listed = world.inventory.all("machine").chain(world.inventory.all("replica")).count();
    let since_ms = now_ms() - scaled(SILENCE_MAX).as_millis() as u64;
    let received = world.monitor.received();
    let running: Vec<&Heartbeats> = received.instances.values().filter(|it| it.last_ms >= since_ms).collect();
    if running.len() != listed {
        return Err(Failure::new("wrong instance count", format!("{listed} are listed; running: {running:?}")));
    }
    Ok(())
}

fn verify_succession(name: &str, instances: &[Heartbeats]) -> Result<(), Failure> {
    let mut own: Vec<&Heartbeats> = instances.iter().filter(|it| it.name == name).collect();
    own.sort_by_key(|it| it.first_ms);
    let Some(first) = own.first() else { return Err(Failure::new("no heartbeat", name)) };
    let mut previous_end_ms = first.last_ms;
    for instance in &own[1..] {
        let overlap_ms = previous_end_ms.saturating_sub(instance.first_ms);
        if overlap_ms > DELAY_MS_MAX {
            let details = format!("{name} sent a heartbeat {overlap_ms} ms after its successor started");
            return Err(Failure::new("two instances of an exclusive machine", details));
        }
        previous_end_ms = previous_end_ms.max(instance.last_ms);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_or_missing_instances_are_reported() {
        let instance = |name: &str, first_ms, last_ms| Heartbeats { name: name.to_owned(), first_ms, last_ms };
        assert!(verify_succession("a", &[instance("a", 5_000, 9_000), instance("a", 0, 5_000)]).is_ok());
        assert!(verify_succession("a", &[instance("a", 0, 5_000), instance("b", 0, 5_000)]).is_ok());
        assert!(verify_succession("a", &[instance("a", 0, 5_000), instance("a", 4_000, 9_000)]).is_err());
        assert!(verify_succession("a", &[instance("b", 0, 5_000)]).is_err());
    }
}
