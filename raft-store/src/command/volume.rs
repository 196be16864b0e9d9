//! Requests about volumes.

use fabric::ids::{NodeId, VolumeId};
use fabric::model::{BackupPlan, ExternalSource, Name, Quota};
use rkyv::{Archive, Deserialize, Serialize};

/// A request about a volume. Users give its name, nodes its id.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum VolumeCommandV1 {
    /// Creates a volume, which is empty or has the content of another one.
    Create {
        /// Drawn by the caller.
        id: VolumeId,
        /// Its tenant.
        tenant: Name,
        /// Unique within the tenant.
        name: Name,
        /// Bytes of its file system; ignored when it gets the content of another volume.
        size_bytes: u64,
        /// Copies on other nodes.
        copies: u32,
        /// Time between two rounds of copies, milliseconds.
        sync_interval_ms: u64,
        /// The volume whose content it gets.
        source: Option<Name>,
        /// The new volume is a snapshot, which is never written to.
        snapshot: bool,
    },
    /// Changes a volume; `None` leaves a field as it is.
    Change {
        /// Its tenant.
        tenant: Name,
        /// Its name.
        name: Name,
        /// The new size, which cannot be smaller.
        size_bytes: Option<u64>,
        /// Copies on other nodes.
        copies: Option<u32>,
        /// Time between two rounds of copies, milliseconds.
        sync_interval_ms: Option<u64>,
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Gives a volume the content of one of its snapshots.
    Restore {
        /// Its tenant.
        tenant: Name,
        /// Its name.
        name: Name,
        /// The snapshot's name.
        from: Name,
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Deletes a volume that no machine uses.
    Delete {
        /// Its tenant.
        tenant: Name,
        /// Its name.
        name: Name,
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
    /// The volume's home reports that it has the content, and which nodes have complete and current copies.
    ReportCopies {
        /// The volume.
        volume: VolumeId,
        /// The home's epoch.
        epoch: u64,
        /// The nodes with copies.
        copies: Vec<NodeId>,
    },
    /// A node reports that it has removed everything of a deleted volume.
    Forget {
        /// The volume.
        volume: VolumeId,
    },
    /// Creates a volume whose content the requesting node has received from outside.
    Import {
        /// Drawn by the caller.
        id: VolumeId,
        /// Its tenant.
        tenant: Name,
        /// Unique within the tenant.
        name: Name,
        /// Bytes of its file system.
        size_bytes: u64,
        /// Copies on other nodes.
        copies: u32,
        /// Time between two rounds of copies, milliseconds.
        sync_interval_ms: u64,
    },
    /// Schedules backups of a volume.
    Schedule {
        /// Its tenant.
        tenant: Name,
        /// Its name.
        name: Name,
        /// The schedule; none ends the backups.
        plan: Option<Box<BackupPlan>>,
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
    /// The volume's home reports the result of a scheduled backup.
    BackedUp {
        /// The volume.
        volume: VolumeId,
        /// The home's epoch.
        epoch: u64,
        /// Time of the backup, Unix milliseconds; none when there is no new one.
        created_ms: Option<u64>,
        /// Why the backup failed.
        problem: Option<String>,
    },
    /// Creates a tenant with a limit for volumes, which [`super::CommandV1::CreateTenant`] does not support.
    LimitTenant {
        /// Unique in the cluster.
        name: Name,
        /// The tenant above it.
        parent: Option<Name>,
        /// Its other limits.
        quota: Quota,
        /// Bytes of its volumes and snapshots, with their copies.
        volume_bytes: u64,
    },
    /// The volume's home reports that the content is no longer on its disk.
    Lost {
        /// The volume.
        volume: VolumeId,
        /// The home's epoch.
        epoch: u64,
    },
    /// The volume's new home reports that it continues with a copy. This changes nothing in the ledger, but tells
    /// people how old the copy was.
    Resume {
        /// The volume.
        volume: VolumeId,
        /// The home's epoch.
        epoch: u64,
        /// Time of the copy, Unix milliseconds.
        as_of_ms: u64,
    },
    /// Changes the home of a volume that no machine uses. The new home must have the whole content: the present home
    /// has said so, or that one is lost and the new one has a good copy.
    SetPrimary {
        /// The volume.
        volume: VolumeId,
        /// The epoch of its home.
        epoch: u64,
        /// The new home.
        to: NodeId,
    },
    /// Gives a volume the content that a node keeps aside.
    RestoreRetained(Box<RestoreRetainedV1>),
    /// Creates a volume whose content no node keeps.
    Mount(Box<MountVolumeV1>),
    /// Recreates a deleted volume from retained content, with its former id and settings.
    Undelete(Box<UndeleteV1>),
    /// Like `Forget`, from a primary that could not retain the content. A node with a copy retains it instead.
    PassRetention {
        /// The deleted volume.
        volume: VolumeId,
    },
    /// Records the compose projects that use a volume, or the files that were copied into it.
    SetOrigin(Box<super::origin::SetOriginV1>),
    /// Applies to all volumes of a placement group.
    Group(Box<super::volume_group::GroupCommandV1>),
    /// The primary reports that its content is damaged, or no longer is.
    Damaged {
        /// The volume.
        volume: VolumeId,
        /// The primary's epoch.
        epoch: u64,
        /// A description of the damage; `None` clears the report.
        reason: Option<String>,
        /// Only some blocks are corrupt.
        is_mountable: bool,
    },
    /// Resumes a damaged volume and its placement group from their copies.
    Repair {
        /// The volume's tenant.
        tenant: Name,
        /// The volume's name.
        name: Name,
        /// Keep the damaged content instead.
        accept_damage: bool,
        /// A live node with the newest copy.
        to: Option<NodeId>,
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
}
/// Current version of a request about a volume.
pub type VolumeCommand = VolumeCommandV1;

/// Fields of [`VolumeCommandV1::RestoreKept`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RestoreRetainedV1 {
    /// The volume's tenant.
    pub tenant: Name,
    /// The volume's name. The volume is created if there is none.
    pub name: Name,
    /// The node that keeps the content.
    pub node: NodeId,
    /// The id by which that node keeps the content.
    pub retained_id: VolumeId,
    /// Bytes of its file system.
    pub size_bytes: u64,
    /// Id for a volume that is created, drawn by the caller.
    pub id: VolumeId,
    /// Copies on other nodes, for a volume that is created.
    pub copies: u32,
    /// Time between two rounds of copies for that volume, milliseconds.
    pub sync_interval_ms: u64,
    /// See [`super::CommandV1`].
    pub expected_revision: Option<u64>,
}
/// Current version of such a request.
pub type RestoreRetained = RestoreRetainedV1;

/// The feature level of [`VolumeCommandV1::Undelete`] and [`VolumeCommandV1::PassRetention`].
pub const UNDELETE_LEVEL: u32 = 5;

/// Fields of [`VolumeCommandV1::Undelete`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct UndeleteV1 {
    /// The retained content, with the deleted volume's id, copy count and sync interval.
    pub content: RestoreRetainedV1,
    /// The source volume, if a snapshot was deleted.
    pub snapshot_of: Option<VolumeId>,
    /// The backup schedule.
    pub backup: Option<Box<BackupPlan>>,
    /// The schedule covers the placement group.
    pub backup_group: bool,
    /// The members of the group snapshot that it was a part of.
    pub snapshot_group: Vec<VolumeId>,
    /// The original creation time, Unix milliseconds.
    pub created_ms: u64,
}
/// Current version of an undelete request.
pub type Undelete = UndeleteV1;

/// Fields of [`VolumeCommandV1::Mount`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MountVolumeV1 {
    /// Drawn by the caller.
    pub id: VolumeId,
    /// Its tenant.
    pub tenant: Name,
    /// Unique within the tenant.
    pub name: Name,
    /// Where its content is.
    pub external: ExternalSource,
}
/// Current version of such a request.
pub type MountVolume = MountVolumeV1;

impl VolumeCommandV1 {
    /// Name of the command for the audit: stable, `kebab-case`.
    pub fn verb(&self) -> &'static str {
        use VolumeCommandV1::*;
        match self {
            Create { snapshot: true, .. } => "create-snapshot",
            Create { .. } | Mount(_) => "create-volume",
            Change { .. } => "update-volume",
            Restore { .. } => "restore-volume",
            Delete { .. } => "delete-volume",
            ReportCopies { .. } => "settle-volume",
            Forget { .. } | PassRetention { .. } => "forget-volume",
            Import { .. } => "import-volume",
            Schedule { plan: Some(_), .. } => "schedule-backups",
            Schedule { plan: None, .. } => "end-backups",
            BackedUp { created_ms: Some(_), .. } => "back-up-volume",
            BackedUp { created_ms: None, .. } => "miss-backup",
            LimitTenant { .. } => "create-tenant",
            SetOrigin(_) => "set-volume-origin",
            Group(request) => request.action.verb(),
            Damaged { reason: Some(_), .. } => "report-volume-damage",
            Damaged { reason: None, .. } => "clear-volume-damage",
            Repair { accept_damage: true, .. } => "accept-volume-damage",
            Repair { .. } => "repair-volume",
            Lost { .. } => "lose-volume",
            Resume { .. } => "resume-volume",
            SetPrimary { .. } => "move-volume",
            RestoreRetained(_) | Undelete(_) => "restore-kept-volume",
        }
    }

    /// Tenant and name of the volume in requests of users. A request about a tenant gives only the tenant's name.
    pub fn qualified_name(&self) -> Option<(&Name, &Name)> {
        use VolumeCommandV1::*;
        match self {
            Create { tenant, name, .. }
            | Change { tenant, name, .. }
            | Restore { tenant, name, .. }
            | Delete { tenant, name, .. }
            | Repair { tenant, name, .. }
            | Import { tenant, name, .. }
            | Schedule { tenant, name, .. } => Some((tenant, name)),
            SetOrigin(request) => Some((&request.tenant, &request.name)),
            Group(request) => Some((&request.tenant, &request.name)),
            LimitTenant { name, .. } => Some((name, name)),
            RestoreRetained(ask) => Some((&ask.tenant, &ask.name)),
            Undelete(request) => Some((&request.content.tenant, &request.content.name)),
            Damaged { .. } | PassRetention { .. } => None,
            Mount(ask) => Some((&ask.tenant, &ask.name)),
            ReportCopies { .. } | Forget { .. } | BackedUp { .. } | Lost { .. } | Resume { .. } | SetPrimary { .. } => {
                None
            }
        }
    }

    /// The volume's id in requests of nodes.
    pub fn volume(&self) -> Option<VolumeId> {
        match self {
            VolumeCommandV1::ReportCopies { volume, .. }
            | VolumeCommandV1::Forget { volume }
            | VolumeCommandV1::PassRetention { volume }
            | VolumeCommandV1::BackedUp { volume, .. }
            | VolumeCommandV1::Damaged { volume, .. }
            | VolumeCommandV1::Lost { volume, .. }
            | VolumeCommandV1::Resume { volume, .. }
            | VolumeCommandV1::SetPrimary { volume, .. } => Some(*volume),
            _ => None,
        }
    }

    /// See [`super::CommandV1::needs_level`].
    pub fn needs_level(&self) -> u32 {
        match self {
            VolumeCommandV1::SetPrimary { .. } | VolumeCommandV1::RestoreRetained(_) | VolumeCommandV1::Mount(_) => 4,
            VolumeCommandV1::Undelete(_) | VolumeCommandV1::PassRetention { .. } => UNDELETE_LEVEL,
            VolumeCommandV1::SetOrigin(_) => 5,
            VolumeCommandV1::Group(_) => 5,
            VolumeCommandV1::Damaged { .. } | VolumeCommandV1::Repair { .. } => fabric::model::VOLUME_DAMAGE_LEVEL,
            _ => 3,
        }
    }

    /// The object of the command, for the audit. It is the same in a repeated request.
    pub fn audit_target(&self) -> String {
        let id = self.volume().map(|volume| volume.to_string());
        self.qualified_name().map(|(tenant, name)| format!("{tenant}/{name}")).or(id).unwrap_or_default()
    }
}
