//! This node's volumes: gives each the content that the ledger names, replicates it while in use, and removes it when
//! no longer needed. A volume's primary is the node with its writable content; other nodes have copies.
//!
//! | event | action | module |
//! |---|---|---|
//! | a machine is placed | pick a node with its volumes, or the newest copies if the primary is dead | `locality` |
//! | a primary fails | bound and record the lost writes | `failover`, `sync_times` |
//! | it starts | start each volume's epoch and attach its device | `prepare` |
//! | it uses a host directory or NFS export | mount that instead of a device | `external` |
//! | it runs | sync all copies to one instant every few seconds | `copier`, `sets`, `copy_placement`, `copy_lag` |
//! | its volumes are synchronous | serve them, and keep their copies in sync | `synchronous` |
//! | it moves | move its volumes along | `machine_move` |
//! | a volume is damaged | record that; send and start nothing until it is repaired | `damage` |
//! | a node loses a machine's volume | move the machine to the newest copy | `stranded` |
//! | a node is drained | move the volumes that no machine takes along | `evacuation`, `volume_move` |
//! | it has standbys or retained data | move those too | `handover` |
//! | a volume is deleted or fails over | retain its old content for seven days | `retained` |
//! | it fails over during a snapshot or clone | keep that if it is complete, or else fail it | `unfinished_clones` |
//! | a volume is backed up | send a point-in-time capture to an external target | `backup` |
//! | it has a snapshot schedule | start each snapshot, and report its result | `snapshot_schedule` |
//! | it is nearly full | grow it up to its limit | `growth` |
//! | its files are deleted | free their disk space | `trim` |
//! | a volume has a standby at another site | send it checkpoints; promote it | `sites` |
//! | a client lists problems | report volumes with missing or stale copies | `degraded` |
//! | it is transferred, verified or throttled | report the progress; keep older data until it is verified | `activity` |
//! | always | create snapshots and clones, grow volumes, remove unused content | `controller` |
//!
//! `smartnode_volume_store` manages the files on disk. Only the ledger decides which node is a volume's primary.
//!
//! The primary changes in the ledger entry that gives its machine a new owner, and the record names the origin of the
//! new epoch, so no node mistakes old or missing content for the volume's. Copies replicate blocks rather than files,
//! because a database changes single pages of large files and a copy must be consistent at one instant.

mod activity;
mod agent_hooks;
mod api;
mod backup;
mod colocate;
mod controller;
mod copier;
mod copy_lag;
mod copy_placement;
mod damage;
mod degraded;
mod deletion;
mod evacuation;
mod eviction;
mod external;
mod failover;
mod final_sync;
mod fs_errors;
mod group_snapshot;
mod growth;
mod handover;
mod last_copy;
mod locality;
mod lookup;
mod machine_move;
mod manager;
mod prepare;
mod replication;
mod retained;
mod serve;
mod server_checks;
mod server_states;
mod sets;
mod settle;
mod sites;
mod sizes;
mod snapshot_schedule;
mod status;
mod store_grants;
mod stranded;
mod sync_times;
mod synchronous;
mod tasks;
mod trim;
mod unfinished_clones;
mod volume_move;

pub use api::routes;
pub use backup::directories::directory_servers;
pub use backup::schedule::backup_lineages;
pub use backup::secrets::{ScheduleSecrets, load_cluster_backup_secrets};
pub use backup::sources::has_data;
pub use backup::units::backup_groups;
pub use backup::{
    BACKUP_POLL_INTERVAL, build_backup_plan, check_backup_target, next_backup_due_ms, open_backup_target,
    parse_write_key,
};
pub use copy_placement::can_replace_copy;
pub use degraded::DegradedVolumes;
pub use evacuation::Selection;
pub use lookup::group_volumes;
pub use manager::{MachineMover, VolumeManager};
pub use serve::register;
pub use sites::{Ancestry, SiteSender, SiteSync};
pub use sync_times::SYNC_TIMES_FILE;

/// Peer messages, for the test that decodes malformed input.
#[doc(hidden)]
pub mod messages {
    pub use crate::activity::verification::{VerificationRequestV1, VerificationResponseV1};
    pub use crate::activity::{ActivityRequestV1, ActivityResponseV1};
    pub use crate::backup::remote::{BackupProgressV1, BackupRequestV1};
    pub use crate::backup::secrets::{TargetRequestV1, TargetResponseV1};
    pub use crate::copier::CopyRequestV1;
    pub use crate::copy_placement::{HoldersRequestV2, HoldersResponseV1};
    pub use crate::degraded::DegradedRequestV1;
    pub use crate::evacuation::VolumeTargetsRequestV1;
    pub use crate::external::{FolderRequestV1, FolderResponseV1};
    pub use crate::failover::{TimesRequestV1, TimesResponseV1};
    pub use crate::handover::retained::{RetainedMoveV1, RetainedTargetsRequestV1, RetainedTransferV1};
    pub use crate::handover::standbys::{StandbyContentV1, StandbyMoveV1, StandbyVolumesV1};
    pub use crate::retained::{ListRetainedResponseV1, RemoveRetainedRequestV1, RetainedRecordRequestV1};
    pub use crate::retained::{UnusedCopyRequestV1, UnusedCopyResponseV1};
    pub use crate::sizes::{SizeRequestV1, SizeResponseV1};
    pub use crate::status::{VolumesRequestV1, VolumesRequestV2, VolumesResponseV1, VolumesResponseV2};
    pub use crate::sync_times::ConfirmSyncV1;
    pub use crate::synchronous::receive::BlockStreamRequestV1;
    pub use crate::trim::TrimResultV1;
    pub use crate::trim::remote::{TrimProgressV1, TrimRequestV1};
    pub use crate::volume_move::{VolumeMoveRequestV1, VolumeMoveResponseV1};
}
