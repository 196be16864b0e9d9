//! Reports to the ledger that a new primary has its content, where no machine's confirmation does that.

use fabric::model::{MachineRecord, VolumeRecord};
use fabric::{Code, Refusal, VolumeId};
use raft_store::command::{Command, VolumeCommand};

use crate::manager::VolumeManager;

pub(crate) async fn settle(manager: &VolumeManager, volume: VolumeId, epoch: u64) -> Result<(), Refusal> {
    let (ledger, mut command) = (manager.cluster.ledger(), VolumeCommand::Settle { volume, epoch });
    if ledger.read(|state| state.settings.feature_level) < command.needs_level() {
        // The older command would delist the copies of a volume that has already settled.
        ledger.linearizable().await?;
        let primary = ledger.read(|state| state.volumes.get(&volume)?.primary);
        if primary.is_some_and(|primary| primary.epoch == epoch && primary.settled) {
            return Ok(());
        }
        command = VolumeCommand::ReportCopies { volume, epoch, copies: Vec::new() };
    }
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
