//! Invariant I9, for machines: once faults stop, every machine that should run has exactly one instance, in the epoch
//! that the ledger records. No other machine runs.

use std::collections::BTreeMap;

use fabric::MachineId;

use crate::ids::HostId;
use crate::kernel::RunningMachine;

/// Describes all differences between `wanted` (each machine's host and epoch according to the ledger) and `running`.
pub fn check(wanted: &BTreeMap<MachineId, Option<(HostId, u64)>>, running: &[(HostId, RunningMachine)]) -> Vec<String> {
    let mut violations = Vec::new();
    for (id, placement) in wanted {
        let Some((host, epoch)) = placement else {
            violations.push(format!("I9: machine {id:?} should be running but has no owner"));
            continue;
        };
        if !running.iter().any(|(running_on, machine)| (running_on, machine.id, machine.epoch) == (host, *id, *epoch)) {
            violations.push(format!("I9: machine {id:?} is not running; expected on {host} in epoch {epoch}"));
        }
    }
    for (running_on, machine) in running {
        let placement = wanted.get(&machine.id).copied().flatten();
        if placement != Some((*running_on, machine.epoch)) {
            let (id, epoch) = (machine.id, machine.epoch);
            violations.push(format!(
                "I9: machine {id:?} runs on {running_on} in epoch {epoch}, but its placement in the ledger is \
                 {placement:?}"
            ));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::DiskContent;

    #[test]
    fn missing_and_extra_machines_are_reported() {
        let id = |n| MachineId([n; 16]);
        let on = |host, n, epoch| {
            (
                HostId(host),
                RunningMachine {
                    id: id(n),
                    epoch,
                    exclusive: false,
                    disk: DiskContent { created_epoch: epoch, writes: 0 },
                },
            )
        };
        let wanted = BTreeMap::from([(id(1), Some((HostId(1), 4))), (id(2), Some((HostId(2), 1))), (id(3), None)]);
        assert_eq!(check(&BTreeMap::from([(id(1), Some((HostId(1), 4)))]), &[on(1, 1, 4)]), Vec::<String>::new());
        let found = check(&wanted, &[on(1, 1, 3), on(2, 2, 1), on(3, 2, 1)]);
        assert_eq!(found.len(), 4, "{found:?}");
        assert!(found[0].contains("expected on h1 in epoch 4"), "{found:?}");
        assert!(found[1].contains("has no owner"), "{found:?}");
        assert!(found[2].contains("runs on h1 in epoch 3"), "{found:?}");
        assert!(found[3].contains("runs on h3"), "{found:?}");
    }
}
