//! Turns requests for group snapshots into ledger commands.

use fabric::model::{Name, VolumeRecord};
use fabric::{Code, VolumeId, random_bytes};
use raft_store::command::{GroupAction, GroupCommand, VolumeCommand};
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::failure::Failure;

use crate::backup;
use crate::manager::VolumeManager;

pub(crate) fn group_command(tenant: &Name, name: &Name, action: GroupAction) -> VolumeCommand {
    VolumeCommand::Group(Box::new(GroupCommand { tenant: tenant.clone(), name: name.clone(), action }))
}

impl VolumeManager {
    /// Builds the command that snapshots volume `source` together with the rest of its placement group. `first` is the
    /// record for the snapshot of `source`.
    pub async fn snapshot_group(&self, first: &VolumeRecord, source: &Name) -> Result<VolumeCommand> {
        // Catch up first: a stale ledger replica could miss a volume of the group.
        self.cluster.ledger().linearizable().await?;
        let mut sources = vec![(source.clone(), first.id)];
        self.cluster.ledger().read(|state| {
            let group = state.volume_by_name(&first.tenant, source).map(|volume| backup::group_of(state, volume));
            let others = group.into_iter().flatten().skip(1);
            sources.extend(
                others.map(|other| (other.name.clone(), VolumeId(random_bytes(&*self.cluster.seams().entropy)))),
            );
        });
        let action =
            GroupAction::Snapshot { sources, copies: first.desired_copies, sync_interval_ms: first.interval_ms };
        Ok(group_command(&first.tenant, &first.name, action))
    }

    /// Builds the command that restores a snapshot. If the snapshot is part of a group snapshot, the client must set
    /// `group`, because neither default is safe: restoring one volume leaves the group inconsistent, and restoring all
    /// overwrites volumes that the request does not name.
    pub async fn restore_command(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        from: Name,
        group: Option<bool>,
    ) -> Result<VolumeCommand> {
        let (ledger, expected_revision) = (self.cluster.ledger(), write.if_revision);
        ledger.linearizable().await?;
        let members = ledger.read(|state| Some(state.volume_by_name(tenant, &from)?.options.snapshot_group.len()));
        match (group, members) {
            (Some(true), _) => Ok(group_command(tenant, name, GroupAction::Restore { from, expected_revision })),
            (None, Some(count @ 2..)) => {
                Err(Failure::new(Code::Invalid, format!("{from} is part of a group snapshot of {count} volumes"))
                    .hint("add --group to restore all of them, or --group=false to restore only this one"))
            }
            _ => Ok(VolumeCommand::Restore { tenant: tenant.clone(), name: name.clone(), from, expected_revision }),
        }
    }

    /// If the request is a group restore, runs `prepare_restore` for each volume. Returns whether any snapshot was on a
    /// different node than its volume.
    pub async fn prepare_group_restore(&self, write: &Write, request: &GroupCommand) -> Result<bool> {
        let GroupCommand { tenant, name, action: GroupAction::Restore { from, .. } } = request else {
            return Ok(false);
        };
        let mut needs_transfer = false;
        for (volume, snapshot) in self.cluster.ledger().read(|state| state.group_restore_pairs(tenant, name, from))? {
            let write = Write { if_revision: write.if_revision.filter(|_| volume == *name), ..write.clone() };
            needs_transfer |= self.prepare_restore(&write, tenant, &volume, &snapshot).await?;
        }
        Ok(needs_transfer)
    }

    /// The names of the remaining members of a snapshot's group.
    pub fn snapshot_group_names(&self, snapshot: &VolumeRecord) -> Vec<String> {
        self.cluster.ledger().read(|state| {
            let members = snapshot.options.snapshot_group.iter().filter_map(|id| state.volumes.get(id));
            members.filter(|member| !member.deleted).map(|member| member.name.to_string()).collect()
        })
    }
}
