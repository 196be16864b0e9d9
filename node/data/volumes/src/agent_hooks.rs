//! The volume steps that the agent runs when it starts a machine or runs out of disk space.

use std::collections::BTreeMap;

use async_trait::async_trait;
use fabric::model::{MachineRecord, MachineSpec};
use fabric::{MachineId, NewEvent, Refusal};
use smartnode_agent::VolumeHooks;
use smartnode_volume_store::AttachedVolume;

use crate::activity::verification;
use crate::manager::VolumeManager;
use crate::{eviction, prepare};

#[async_trait]
impl VolumeHooks for VolumeManager {
    async fn activate(&self, record: &MachineRecord) -> Result<(), Refusal> {
        prepare::activate(self, record).await
    }

    async fn attach(&self, record: &MachineRecord, spec: &mut MachineSpec) -> Result<Vec<AttachedVolume>, Refusal> {
        prepare::attach(self, record, spec).await
    }

    async fn evict_retained(&self) -> Option<NewEvent> {
        eviction::evict_next(self).await
    }

    async fn verification_waits(&self, machines: &[&MachineRecord]) -> BTreeMap<MachineId, String> {
        verification::wait_reasons(self, machines).await
    }
}
