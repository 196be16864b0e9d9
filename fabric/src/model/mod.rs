//! The domain model: ledger records and the data that nodes exchange.
//!
//! Archive layouts never change once released. New fields go into a record's extension ([`crate::extension`]), such as
//! [`MachineOptions`] for a machine spec. Values are plain data; functions such as [`check_spec`] validate input.

mod access;
mod access_rules;
mod architecture;
mod check;
mod exposure;
mod firewall;
mod folder;
mod follower;
mod guest;
mod image_usage;
mod machine;
mod names;
mod network;
mod node;
mod options;
mod overlay;
mod retention;
mod service;
mod tenant_policy;
mod usage;
mod vm_spec;
mod volume;

pub use access::{AccessRole, AccessRoleError, AccessRoleV1, SERVICE_SUBJECT_PREFIX};
pub use access_rules::{
    CurrentAccess, credentials_need_https, deletion_order, inherited_from, protected_routes, public_successor,
    select_route,
};
pub use architecture::{
    IDLE_FLAG, ImageVariant, ImageVariants, MissingVariant, VM_ARCHITECTURE, VariantPulls, node_architecture,
};
pub use check::{addresses_overlap, check_firewall, check_labels, check_network, check_spec, check_zone};
pub use exposure::{APP_LABEL, AUTOMATIC_NETWORK_LABEL, AUTOMATIC_PORT_LABEL, PREVIEW_LABEL, is_app_command};
pub use firewall::{
    FirewallAction, FirewallDirection, FirewallPeer, FirewallProtocol, FirewallRule, FirewallRuleError, FirewallTag,
    NewFlow,
};
pub use folder::{FolderMount, folder_image_name, folder_of_image};
pub use follower::{ADMIN_SOCKET, GIT_FOLLOWER_DISK_BYTES, GIT_SOURCE_LABEL, git_follower_service};
pub use guest::{
    DISK_BYTES_LABEL, DISK_FILE, DISK_FORMAT_LABEL, GUEST_FACING_IP, GuestNic, Hypervisor, IN_VM_FLAG, KvmMode,
    MONITOR_SOCKET, MachineKind, NicAddress, PROCESSOR_BYTES_MAX, SCREEN_COMMAND, TRIM_COMMAND,
};
pub use image_usage::total_image_bytes;
pub use machine::{
    Desired, ImageRecord, ImageSource, Limit, MachineRecord, MachineSpec, MachineState, MachineStatus, MoveV1,
    NO_DOWNGRADE_LABEL, ONE_SHOT_LABEL, Placement, PortKind, PreviousOwnerV1, Publish, Quota, QuotaExtension,
    Resources, Restart, SERVICE_LABEL, TenantRecord, is_host_interruption,
};
pub use names::{INTERNAL_DOMAIN, Name, NameError};
pub use network::{Mac, Subnet, SubnetError, Vni};
pub use node::{
    Capacity, HostFacts, Labels, NatInfo, NodeCondition, NodeRecord, NodeState, Pressure, RaftRole, Role, Tombstone,
};
pub use options::{
    AbandonedDisk, AuthUrl, BackendProtocol, BackendVerify, BasicUser, Constraint, Device, Domain, EngineImage,
    GATEWAY_PORT, Health, HealthCheck, HostEntry, ImageConfig, Init, InlineFile, KV_BINDING_BYTES_MAX, KV_LINKS_MAX,
    KV_SOCKET, KeepAlive, KvLink, LeaseWaiver, MachineHistory, MachineOptions, MetricUnavailable, NODE_SOCKETS_DIR,
    OnLoss, PastMove, PastRun, Probe, Redirect, RequestRate, RouteOptions, RouteSource, SECRET_BYTES_MAX, SecretRef,
    StatusDetails, SysctlNamespace, TmpfsMount, Ulimit, capability_bits, check_constraints, default_secret_mount,
    has_path_prefix, hide_route_secrets, host_matches, is_exact_host, is_wildcard, normalize_route, parse_host,
    signal_number, sysctl_namespace, unicode_host, wildcard_of,
};
pub use overlay::{Attachment, DEFAULT_NETWORK, Interface, MTU, NetworkRecord};
pub use retention::{RETENTION_COUNT_MAX, Retention};
pub use service::{
    EVICTION_TTL_MS, Job, JobRun, Metric, OnFailure, REPLICAS_MAX, ReplicaEviction, Rollout, RolloutState, Scaling,
    Schedule, ScheduleError, ServiceChange, ServiceMember, ServiceOptions, ServiceRecord, ServiceSpec,
    ServiceSpecUpdate, Template, UpdateOrder, UpdatePolicy,
};
pub use tenant_policy::{Bound, CONNECTIONS_DEFAULT, EgressFilter, PortGrant, TenantBounds};
pub use usage::{
    Amounts, BilledKind, BilledKindV1, HOUR_MS, Meter, UsageRecord, UsageRecordV1, add_amounts, format_month, month_of,
    next_month, parse_month,
};
pub use volume::{
    BACKUP_INTERVAL_RANGE, BACKUP_TARGET_BYTES_MAX, BACKUPS_RETAINED_MAX, BackupPlan, BackupSchedule,
    CHECKPOINT_INTERVAL_RANGE_MS, COPY_SET_NODES_MAX, CopyChange, CopySet, CopySetError, CopyState, EpochOrigin,
    ExternalSource, Fallback, GROUP_MACHINES_MAX, MAX_LOSS_LEVEL, MaxLoss, MountSource, PendingFailover, Promotion,
    Replication, ReplicationV1, SNAPSHOT_HOLD_MS, SNAPSHOT_INTERVAL_RANGE_MS, STANDBY_CHECKPOINTS_MAX,
    SYNC_VOLUMES_LEVEL, ScheduledSnapshot, SnapshotSchedule, SnapshotSettings, StandbyOptions, StandbyOptionsV1,
    StoreId, SyncState, VOLUME_BYTES_DEFAULT, VOLUME_COPIES_MAX, VOLUME_DAMAGE_LEVEL, VOLUME_MAINTENANCE_LEVEL,
    VOLUME_SYNC_INTERVAL_MS, VolumeCopy, VolumeDamage, VolumeLineage, VolumeLoss, VolumeMount, VolumeOptions,
    VolumePrimary, VolumeRecord, VolumeRepair, VolumeSettings, VolumeSite, VolumeSiteRole, VolumeUses, backup_warning,
    check_backup, check_external_source, check_volume, round_volume_size, split_nfs_export,
};

pub(crate) use check::Invalid;
pub(crate) use machine::MachineSpecV1;
pub(crate) use node::NodeStateV1;
