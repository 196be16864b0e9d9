//! Invariant I9, for machine updates: once faults stop, each running machine has the options in its ledger record,
//! regardless of how or through which node it was changed.
//!
//! Source: docs/guides/machines.md.

use std::collections::BTreeMap;

use fabric::MachineId;
use fabric::model::{MachineSpec, Resources};

use crate::ids::HostId;

/// Reduces a spec to the options that the host applies. Labels, ports, firewall rules and the like take effect through
/// the ledger alone. Burst limits are ignored, since the host fills in missing ones.
fn host_options(spec: &MachineSpec) -> MachineSpec {
    MachineSpec {
        command: if spec.options.is_vm() { Vec::new() } else { spec.command.clone() },
        env: spec.env.clone(),
        resources: Resources { burst_cpu_millis: None, burst_memory_bytes: None, ..spec.resources },
        exclusive: spec.exclusive,
        restart: spec.restart,
        networks: spec.networks.clone(),
        ..MachineSpec::new(spec.image.clone())
    }
}

/// Reports all machines whose running options differ from those `recorded` in the ledger.
pub fn check(recorded: &BTreeMap<MachineId, MachineSpec>, running: &[(HostId, MachineId, MachineSpec)]) -> Vec<String> {
    let differs = |(host, id, actual): &(HostId, MachineId, MachineSpec)| {
        let (actual, wanted) = (host_options(actual), host_options(recorded.get(id)?));
        (actual != wanted).then(|| format!("I9: machine {id:?} runs on {host} with {actual:?}, expected {wanted:?}"))
    };
    running.iter().filter_map(differs).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unapplied_machine_update_is_reported() {
        let (id, old) = (MachineId([1; 16]), MachineSpec::new("image".parse().unwrap()));
        let mut runs = old.clone();
        runs.resources.burst_cpu_millis = Some(4_000);
        let found = |recorded: MachineSpec| check(&[(id, recorded)].into(), &[(HostId(2), id, runs.clone())]);
        assert_eq!(found(MachineSpec { exclusive: false, ..old.clone() }), Vec::<String>::new());
        let grown = Resources { memory_bytes: 1 << 30, ..old.resources };
        let violations = found(MachineSpec { resources: grown, ..old });
        assert!(violations.len() == 1 && violations[0].contains("runs on h2"), "{violations:?}");
        assert!(check(&BTreeMap::new(), &[(HostId(2), id, runs)]).is_empty(), "machines_once reports that");
    }
}
