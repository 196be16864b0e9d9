//! The lease waivers that this node may use. After a reboot the ledger replica can be stale, so only this file counts.
//!
//! An entry is added after the ledger has granted the waiver, and removed before the node returns it. Losing the file
//! is therefore safe: the machines need a lease until their waivers are granted again.

use std::io;
use std::sync::Arc;

use fabric::model::MachineRecord;
use fabric::{Disk, MachineId, records, wire};
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};

/// File name in the data directory.
pub const LEASE_WAIVERS_FILE: &str = "lease-waivers";

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
struct HeldWaiverV1 {
    machine: MachineId,
    epoch: u64,
    /// The machine's restart counter at the grant. An older record may list volumes that have moved since.
    restarts: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
struct HeldWaiversV1(Vec<HeldWaiverV1>);

records!(HeldWaiversV1 = (690, 1));

pub(crate) struct HeldWaivers {
    disk: Arc<dyn Disk>,
    held: Mutex<HeldWaiversV1>,
}

impl HeldWaivers {
    pub(super) fn load(disk: Arc<dyn Disk>) -> Self {
        let decode = |content: Vec<u8>| wire::decode::<HeldWaiversV1>(&content).map_err(io::Error::other);
        let loaded = disk.read(LEASE_WAIVERS_FILE).and_then(|content| content.map(decode).transpose());
        if let Err(error) = &loaded {
            tracing::warn!(%error, "failed to read the lease waivers; exclusive machines need a quorum to start");
        }
        HeldWaivers { disk, held: Mutex::new(loaded.ok().flatten().unwrap_or_default()) }
    }

    /// Whether there is a waiver for any placement of the machine.
    pub(crate) fn contains(&self, machine: MachineId) -> bool {
        self.held.lock().0.iter().any(|held| held.machine == machine)
    }

    /// Whether the machine may run without a lease, as `record` describes it.
    pub(crate) fn covers(&self, record: &MachineRecord) -> bool {
        let covers = |held: &HeldWaiverV1| {
            held.machine == record.id && held.epoch == record.epoch && held.restarts <= record.restarts
        };
        record.spec.exclusive && self.held.lock().0.iter().any(covers)
    }

    pub(crate) fn add(&self, record: &MachineRecord) -> io::Result<()> {
        let mut held = self.held.lock();
        held.0.retain(|held| held.machine != record.id);
        held.0.push(HeldWaiverV1 { machine: record.id, epoch: record.epoch, restarts: record.restarts });
        self.disk.write(LEASE_WAIVERS_FILE, &wire::encode(&*held)).inspect_err(|_| _ = held.0.pop())
    }

    /// Writes even if the entry is missing, because an earlier removal may not have reached the disk.
    pub(super) fn remove(&self, machine: MachineId) -> io::Result<()> {
        let mut held = self.held.lock();
        held.0.retain(|held| held.machine != machine);
        match self.disk.write(LEASE_WAIVERS_FILE, &wire::encode(&*held)) {
            // Machines must be able to leave a full disk.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                held.0.clear();
                self.disk.remove(LEASE_WAIVERS_FILE)
            }
            written => written,
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::HostDirectory;
    use smartnode_cluster::fixtures;

    use super::*;

    #[test]
    fn waiver_survives_a_restart_until_it_is_removed_or_damaged() {
        let temporary = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(HostDirectory::open(temporary.path()).unwrap());
        let load = || HeldWaivers::load(disk.clone());
        let mut record = MachineRecord { epoch: 2, restarts: 1, ..fixtures::machine(1, None) };
        record.spec.exclusive = true;
        load().add(&record).unwrap();
        let covers = |epoch, restarts| load().covers(&MachineRecord { epoch, restarts, ..record.clone() });
        assert_eq!([covers(2, 1), covers(2, 2), covers(2, 0), covers(3, 1)], [true, true, false, false]);
        load().remove(record.id).unwrap();
        assert!(!covers(2, 1));
        disk.write(LEASE_WAIVERS_FILE, b"garbage").unwrap();
        assert!(!covers(2, 1));
    }
}
