//! Keeps the copied volumes of a placement group in one replication mode. A failover would otherwise roll back only
//! some of them.

use fabric::model::{MachineRecord, MachineSpec, Name, Replication, VolumeRecord};
use fabric::{Code, Refusal, reason};

use super::super::State;
use super::volume_error;

/// Refuses a synchronous volume without copies.
pub(super) fn check_has_copy(volume: &VolumeRecord) -> Result<(), Refusal> {
    if volume.desired_copies > 0 || volume.options.replication.is_async() {
        return Ok(());
    }
    Err(volume_error(Code::Invalid, &volume.name, reason!(SyncNeedsCopy, volume.name))
        .hint(reason!(ChooseCopiesOrAsync)))
}

fn is_copied(volume: &VolumeRecord) -> bool {
    volume.desired_copies > 0 && volume.snapshot_of.is_none() && volume.options.outside.is_none()
}

impl State {
    /// The other copied volumes that are written together with `volume`.
    pub fn replication_peers<'a>(&'a self, volume: &VolumeRecord) -> Vec<&'a VolumeRecord> {
        let mut peers = self.with_former_peers(volume.id, |member| {
            let writer = self.users_of(member).into_iter().find(|it| it.spec.options.writes_to(Some(&member.name)));
            writer.map(|writer| self.written_volumes(writer)).unwrap_or_default()
        });
        peers.retain(|peer| peer.id != volume.id && is_copied(peer));
        peers
    }

    /// The volumes that a machine's placement group writes to, except external ones.
    fn written_volumes<'a>(&'a self, machine: &'a MachineRecord) -> Vec<&'a VolumeRecord> {
        let mounts = self.group_members(machine).into_iter().flat_map(|member| self.mounts_of(member));
        mounts.filter(|(mount, it)| !mount.read_only && it.options.outside.is_none()).map(|(_, it)| it).collect()
    }

    /// The volume and its peers, all with the volume's mode.
    pub(super) fn with_peers_in_mode(&self, volume: VolumeRecord) -> Vec<VolumeRecord> {
        let peers = if is_copied(&volume) { self.replication_peers(&volume) } else { Vec::new() };
        let mut peers: Vec<VolumeRecord> = peers.into_iter().cloned().collect();
        peers.iter_mut().for_each(|peer| peer.options.replication = volume.options.replication);
        [vec![volume], peers].concat()
    }

    /// The mode for a volume that gets its first copy.
    pub(super) fn inherited_mode(&self, volume: &VolumeRecord) -> Replication {
        let peers = if is_copied(volume) { self.replication_peers(volume) } else { Vec::new() };
        peers.first().map_or(volume.options.replication, |peer| peer.options.replication)
    }

    /// A volume with a synchronous mode that a machine writes to.
    pub(super) fn synchronous_mount(&self, tenant: &Name, spec: &MachineSpec) -> Option<&VolumeRecord> {
        let written = spec.options.mounts().filter(|mount| !mount.read_only);
        let mut volumes = written.filter_map(|mount| self.volume_by_name(tenant, &mount.volume()?));
        volumes.find(|volume| !volume.options.replication.is_async())
    }

    /// See [`fabric::model::VolumeOptions::trails_sync_peer`]. Any loss then needs acceptance.
    pub(super) fn trails_sync_peer(&self, volume: &VolumeRecord) -> bool {
        let is_waiting = volume.options.sync.is_none() && volume.is_switching_mode();
        is_waiting && self.replication_peers(volume).iter().any(|peer| peer.options.sync.is_some())
    }

    /// Refuses a machine whose placement group would write to copied volumes of both kinds.
    pub(in crate::state) fn check_one_mode(&self, machine: &MachineRecord) -> Result<(), Refusal> {
        let volumes = self.written_volumes(machine);
        let find = |is_async| volumes.iter().find(|it| is_copied(it) && it.options.replication.is_async() == is_async);
        let Some((synchronous, other)) = find(false).zip(find(true)) else { return Ok(()) };
        let message = reason!(MixedReplication, synchronous.name, other.name);
        Err(volume_error(Code::Invalid, &other.name, message).hint(reason!(
            MakeSynchronous,
            other.name,
            other.desired_copies
        )))
    }
}
