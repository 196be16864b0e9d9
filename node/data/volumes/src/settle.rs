//! Reports to the ledger that a new primary has its content, where no machine's confirmation does that.

use fabric::model::{MachineRecord, VolumeRecord};
use fabric::{Code, Refusal, VolumeId};
use raft_store::command::{Command, VolumeCommand};

use crate::manager::VolumeManager;

pub(crate) async fn settle(manager: &VolumeManager, volume: VolumeId, epoch: u64) -> Result<(), Refusal> {
    let command = VolumeCommand::Settle { volume, epoch };
    manager.cluster.submit(Command::Volume(Box::new(command))).await.map(drop)
}

/// Settles a volume that a machine has gained since its placement, before the machine writes to it. Neither the
/// announcement of the start nor the confirmation covers such a volume.
pub(crate) async fn settle_added(
    manager: &VolumeManager,
    machine: &MachineRecord,
    volume: &VolumeRecord,
) -> Result<(), Refusal> {
    let (Some(placement), Some(primary)) = (machine.placement, volume.primary) else { return Ok(()) };
    let is_added = placement.confirmed || primary.since_ms > placement.since_ms;
    if primary.settled || !is_added || !machine.spec.options.writes_to(Some(&volume.name)) {
        return Ok(());
    }
    settle(manager, volume.id, primary.epoch).await.map_err(|refusal| {
        Refusal::new(Code::Filling, format!("volume {} is not ready: {}", volume.name, refusal.message))
    })
}
