//! Invariant I1, for volumes: all machines that write to the same volume run on one host, regardless of faults.
//!
//! If the volume were mounted on two hosts, the writes of one host would be lost.

use std::collections::BTreeMap;

use fabric::MachineId;
use raft_store::state::State;

use crate::ids::HostId;
use crate::kernel::RunningMachine;

/// The volumes that each machine writes to, as `tenant/volume`. A machine's volumes never change.
#[derive(Debug, Default)]
pub struct Writers(BTreeMap<MachineId, Vec<String>>);

impl Writers {
    /// Records machines that were not seen before.
    pub fn update(&mut self, state: &State) {
        for record in state.machines.values() {
            self.0.entry(record.id).or_insert_with(|| {
                let written = record.spec.options.mounts().filter(|mount| !mount.read_only);
                written.map(|mount| format!("{}/{}", record.tenant, mount.source)).collect()
            });
        }
    }

    /// Describes the first violation among the machines that run now.
    pub fn check(&self, running: &[(HostId, RunningMachine)]) -> Option<String> {
        let mut first: BTreeMap<&str, (HostId, MachineId)> = BTreeMap::new();
        running.iter().find_map(|(host, RunningMachine { id, .. })| {
            let mut written = self.0.get(id).into_iter().flatten();
            written.find_map(|volume| {
                let (other_host, other) = *first.entry(volume).or_insert((*host, *id));
                (other_host != *host).then(|| {
                    format!(
                        "I1: machine {other:?} on {other_host} and machine {id:?} on {host} both write to volume \
                         {volume}"
                    )
                })
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::fixtures::{machine, state};
    use crate::kernel::DiskContent;

    #[test]
    fn a_volume_is_written_on_one_host() {
        let mounting = |number, mount: &str| {
            let mut record = machine(number, 1);
            record.spec.options.volumes = vec![mount.to_owned()];
            record
        };
        let mut writers = Writers::default();
        writers.update(&state([mounting(1, "a:/a"), mounting(2, "a:/b")]));
        writers.update(&state([mounting(3, "a:/a:ro"), mounting(4, "b:/a")]));
        let on = |host, number| {
            let disk = DiskContent { created_epoch: 1, writes: 0 };
            (HostId(host), RunningMachine { id: MachineId([number; 16]), epoch: 1, exclusive: true, disk })
        };
        assert_eq!(writers.check(&[on(1, 1), on(1, 2), on(2, 3), on(2, 4), on(2, 5)]), None);
        let found = writers.check(&[on(1, 1), on(2, 2)]).unwrap();
        assert!(found.contains("on h1 and machine") && found.ends_with("write to volume default/a"), "{found}");
    }
}
