//! External volumes: host directories and NFS exports.
//!
//! They have no primary and no copies. A machine that uses a host directory must run on that host, whereas an NFS
//! export is reachable from every node. Any number of machines may write; the host file system or the NFS server
//! coordinates them. Requires feature level 4.

use fabric::model::{
    ExternalSource, MachineRecord, MachineSpec, VOLUME_SYNC_INTERVAL_MS, VolumeMount, VolumeRecord,
    check_external_source,
};
use fabric::{Code, NodeId, Reason, Refusal, reason};

use super::super::State;
use super::volume_error;
use crate::command::{MountVolume, Outcome, VolumeCommand};
use crate::state::violation::{Invariant, Violation};

/// Rejects volume names with the replica placeholder `#`, which only services may use.
pub(super) fn check_no_replica_volumes(spec: &MachineSpec) -> Result<(), Refusal> {
    match spec.options.mounts().find(VolumeMount::is_per_replica) {
        Some(mount) => Err(Refusal::new(Code::Invalid, reason!(ReplicaVolumeOutsideService))
            .field("volumes", mount.source)
            .hint(reason!(NameVolume))),
        None => Ok(()),
    }
}

/// Checks that an external volume has no content, copies or backups.
pub(super) fn check_invariants(volume: &VolumeRecord) -> Result<(), Violation> {
    let has_content = volume.primary.is_some() || !volume.copies.is_empty() || volume.desired_copies > 0;
    if has_content || volume.size_bytes > 0 || volume.snapshot_of.is_some() || volume.backup.is_some() {
        return Err(Invariant::Volumes.violated(format!("external volume {} has data, copies or backups", volume.name)));
    }
    Ok(())
}

/// The node and path of a host directory volume.
fn host_dir(volume: &VolumeRecord) -> Option<(NodeId, &str)> {
    match volume.options.outside.as_ref()? {
        ExternalSource::HostPath { node, path } => Some((*node, path)),
        ExternalSource::Nfs(_) => None,
    }
}

impl State {
    pub(super) fn create_external_volume(&mut self, request: &MountVolume) -> Result<Outcome, Refusal> {
        let MountVolume { id, tenant, name, external } = request;
        self.check_new_volume(*id, (tenant, name), 0)?;
        check_external_source(external)?;
        if let ExternalSource::HostPath { node, .. } = external {
            self.node_of(*node)?;
        }
        let key = (*id, tenant.clone(), name.clone());
        let mut volume = VolumeRecord::new(key, 0, (0, VOLUME_SYNC_INTERVAL_MS), self.now_ms());
        volume.options.outside = Some(external.clone());
        self.put_volume(volume);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Rejects an external volume, with an error that names its location.
    pub fn check_not_external(&self, volume: &VolumeRecord) -> Result<(), Refusal> {
        let location = match &volume.options.outside {
            None => return self.check_not_standby(volume),
            Some(ExternalSource::HostPath { node, path }) => reason!(HostDirectory, path, self.name_of(*node)),
            Some(ExternalSource::Nfs(export)) => export.into(),
        };
        let (name, lacks) = (&volume.name, reason!(ExternalLimits));
        Err(volume_error(Code::Invalid, name, reason!(ExternalVolume, name, location, lacks)))
    }

    /// Applies [`State::check_not_external`] to a command's target or source volume.
    pub(super) fn check_target_not_external(&self, command: &VolumeCommand) -> Result<(), Refusal> {
        let (tenant, name) = match command {
            // A standby keeps the schedule that it had as the primary.
            VolumeCommand::Schedule { tenant, name, plan: None, .. }
                if self.volume_by_name(tenant, name).is_some_and(|it| self.is_movable_standby(it.id)) =>
            {
                return Ok(());
            }
            VolumeCommand::Create { tenant, source: Some(name), .. }
            | VolumeCommand::Change { tenant, name, .. }
            | VolumeCommand::Restore { tenant, name, .. }
            | VolumeCommand::Schedule { tenant, name, .. } => (tenant, name),
            VolumeCommand::RestoreRetained(request) => (&request.tenant, &request.name),
            _ => return Ok(()),
        };
        self.volume_by_name(tenant, name).map_or(Ok(()), |volume| self.check_not_external(volume))
    }

    /// The nodes that have the host directories that a machine mounts.
    pub(in crate::state) fn host_dir_nodes<'a>(
        &'a self,
        machine: &'a MachineRecord,
    ) -> impl Iterator<Item = NodeId> + 'a {
        self.mounts_of(machine).filter_map(|(_, volume)| host_dir(volume).map(|(node, _)| node))
    }

    /// Why the machine cannot run on `node`, if its host directory is elsewhere.
    pub(in crate::state) fn missing_host_dir(
        &self,
        machine: &MachineRecord,
        node: NodeId,
        article: &str,
    ) -> Option<Reason> {
        self.mounts_of(machine).find_map(|(_, volume)| {
            let (host_node, path) = host_dir(volume).filter(|(host_node, _)| *host_node != node)?;
            let name = &volume.name;
            Some(match self.nodes.get(&host_node) {
                Some(record) => reason!(HostDirectoryUnavailable, record.name, article, name, path),
                None => reason!(VolumeOnRemovedNode, article, name, self.name_of(host_node)),
            })
        })
    }

    /// Rejects moving a machine away from a host directory that it mounts.
    pub(super) fn check_host_dirs(&self, machine: &MachineRecord, to: NodeId) -> Result<(), Refusal> {
        let is_elsewhere = |volume: &VolumeRecord| host_dir(volume).is_some_and(|(host_node, _)| host_node != to);
        match self.mounts_of(machine).find(|(_, volume)| is_elsewhere(volume)) {
            Some((_, volume)) => {
                let (host_node, path) = host_dir(volume).unwrap_or_default();
                let message = reason!(HostDirectoryImmovable, volume.name, path, self.name_of(host_node));
                Err(Refusal::new(Code::InUse, message).field("machine", &machine.name))
            }
            None => Ok(()),
        }
    }

    /// Checks that a machine can mount an external volume on its current node, if it has one.
    pub(super) fn check_external_mount(
        &self,
        mount: &VolumeMount,
        external: &ExternalSource,
        machine_node: Option<NodeId>,
    ) -> Result<(), Refusal> {
        let refuse = |message: Reason| Err(Refusal::new(Code::InUse, message).field("volume", &mount.source));
        if mount.is_root_disk() {
            return refuse(reason!(ExternalDisk, mount.source));
        }
        match external {
            ExternalSource::HostPath { node, .. } if machine_node.is_some_and(|machine_node| machine_node != *node) => {
                let host_name = self.name_of(*node);
                refuse(reason!(MountElsewhere, mount.source, host_name))
                    .map_err(|refusal: Refusal| refusal.hint(reason!(MoveToVolume, host_name)))
            }
            _ => Ok(()),
        }
    }
}
