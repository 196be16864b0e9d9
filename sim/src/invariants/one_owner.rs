//! Invariant I1: at any instant, an exclusive machine runs unfrozen on at most one node.
//!
//! The caller excludes a host whose clock stopped (such as a paused VM) for as long as that host may trust an expired
//! lease. This is a documented limitation of leases.

use std::collections::BTreeMap;

use crate::ids::HostId;
use crate::kernel::RunningMachine;

/// Describes the first violation among the running machines.
pub fn check(running: impl IntoIterator<Item = (HostId, RunningMachine)>) -> Option<String> {
    let mut owners = BTreeMap::new();
    for (host, machine) in running.into_iter().filter(|(_, machine)| machine.exclusive) {
        if let Some((other, epoch)) = owners.insert(machine.id, (host, machine.epoch)) {
            let (id, second) = (machine.id, machine.epoch);
            return Some(format!(
                "I1: exclusive machine {id:?} runs on {other} (epoch {epoch}) and on {host} (epoch {second})"
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::DiskContent;
    use fabric::MachineId;

    #[test]
    fn only_exclusive_machines_need_a_single_owner() {
        let disk = DiskContent { created_epoch: 1, writes: 0 };
        let on = |host, machine, exclusive| {
            (HostId(host), RunningMachine { id: MachineId([machine; 16]), epoch: host, exclusive, disk })
        };
        assert_eq!(check([on(1, 1, true), on(2, 2, true), on(1, 3, false), on(2, 3, false)]), None);
        let found = check([on(1, 1, true), on(2, 1, true)]).unwrap();
        assert!(found.contains("runs on h1 (epoch 1) and on h2 (epoch 2)"), "{found}");
    }
}
