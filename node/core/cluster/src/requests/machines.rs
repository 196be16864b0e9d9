//! Looks up the machine that a request addresses.

use std::sync::Arc;

use fabric::model::{Desired, MachineRecord, Name};
use fabric::{Code, Digest, NodeId};
use raft_store::command::Outcome;
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::failure::Failure;

use super::Requests;

impl Requests {
    pub fn machine_record(&self, tenant: &Name, name: &Name) -> Result<MachineRecord> {
        let found = self.cluster.ledger().read(|state| state.machine_by_name(tenant, name).cloned());
        found.ok_or_else(|| Failure::not_found("machine", name))
    }

    /// A machine's record and its present owner.
    pub fn record_and_owner(&self, tenant: &Name, name: &Name) -> Result<(MachineRecord, NodeId)> {
        let record = self.machine_record(tenant, name)?;
        let Some(placement) = record.placement else {
            let reason = record.wait_message().unwrap_or_else(|| "not scheduled yet".into());
            return Err(Failure::new(Code::NotPlaced, format!("machine {name} is not running: {reason}"))
                .hint(format!("smartnode machine inspect {name}")));
        };
        Ok((record, placement.node))
    }

    /// The machine's record after a write. Uses `fallback` if the local replica is behind or the machine is already
    /// gone, since a successful write must not return an error.
    pub fn written_record(&self, outcome: &Outcome, fallback: &MachineRecord) -> MachineRecord {
        let found = self.cluster.ledger().read(|state| state.machines.get(&fallback.id).cloned());
        let is_gone = found.is_none() && fallback.desired == Desired::Deleted;
        let record = self.cluster.ledger().as_written(outcome, found.unwrap_or_else(|| fallback.clone()));
        MachineRecord { placement: record.placement.filter(|_| !is_gone), ..record }
    }

    /// Looks up the machine that a write targets. A retry with the same idempotency key finds the machine even if it
    /// has since been deleted.
    pub fn write_target(&self, write: &Write, tenant: &Name, name: &Name) -> Result<MachineRecord> {
        self.machine_record(tenant, name).or_else(|not_found| {
            let actor = self.actor(&write.caller)?;
            let matches = |record: &MachineRecord| record.tenant == *tenant && record.name == *name;
            write.idempotency.and_then(|key| self.cluster.ledger().find_written(&actor, key, matches)).ok_or(not_found)
        })
    }

    /// Like [`Self::write_target`], without copying the record.
    pub fn shared_write_target(&self, write: &Write, tenant: &Name, name: &Name) -> Result<Arc<MachineRecord>> {
        let ledger = self.cluster.ledger();
        let found = ledger.read(|state| state.machines.get_shared(&state.machine_by_name(tenant, name)?.id));
        found.map_or_else(|| self.write_target(write, tenant, name).map(Arc::new), Ok)
    }

    /// Digest of the image that has this name now.
    pub fn image_digest(&self, tenant: &Name, image: &Name) -> Digest {
        let key = (tenant.clone(), image.clone());
        self.cluster.ledger().read(|state| state.images.get(&key).map(|image| image.digest).unwrap_or_default())
    }
}
