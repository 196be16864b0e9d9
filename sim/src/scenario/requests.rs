//! The steps of a script with the setting `database`, in which the script is the only operator.

/// How a run deploys the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    pub is_service: bool,
    pub copies: u32,
}

/// A request that concerns the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatabaseRequest {
    Deploy,
    Start,
    Stop,
    Update,
    Repair,
    /// Makes all volumes large, so that a failover finds a copy's corruption only after the start.
    Enlarge,
    /// Makes a failover verify the first volume before the start.
    VerifyFirst,
    /// Schedules snapshots of the first volume.
    ScheduleSnapshots,
}

impl DatabaseRequest {
    pub const ALL: [(Self, &str); 8] = [
        (Self::Deploy, "deploy"),
        (Self::Start, "start"),
        (Self::Stop, "stop"),
        (Self::Update, "update"),
        (Self::Repair, "repair"),
        (Self::Enlarge, "enlarge"),
        (Self::VerifyFirst, "verify-first"),
        (Self::ScheduleSnapshots, "schedule-snapshots"),
    ];
}

/// A request that concerns one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostRequest {
    Cordon,
    Uncordon,
    Drain,
    Demote,
    Promote,
    /// Corrupts the host's content of the database's first volume.
    Corrupt,
    /// Truncates that content.
    Truncate,
    /// Corrupts the host's content of the second volume.
    CorruptWal,
    /// Moves the database to the host, as soon as it starts on another.
    MoveTo,
    /// Sends a batch of ledger writes through the host.
    Write,
    /// Delivers an outdated report from the host that the first volume has no copies.
    LateReport,
    /// Cuts the host off when the database next starts on it, before the start is confirmed.
    CutOnStart,
    /// Cuts the host's power when a volume of the database next gets a new primary, before that one confirms it.
    CrashOnSwitch {
        down_us: u64,
    },
}

impl HostRequest {
    pub const ALL: [(Self, &str); 13] = [
        (Self::Cordon, "cordon"),
        (Self::Uncordon, "uncordon"),
        (Self::Drain, "drain"),
        (Self::Demote, "demote"),
        (Self::Promote, "promote"),
        (Self::Corrupt, "corrupt"),
        (Self::Truncate, "truncate"),
        (Self::CorruptWal, "corrupt-wal"),
        (Self::MoveTo, "move-to"),
        (Self::Write, "write"),
        (Self::CutOnStart, "cut-on-start"),
        (Self::CrashOnSwitch { down_us: 0 }, "crash-on-switch"),
        (Self::LateReport, "late-report"),
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    Database(DatabaseRequest),
    Host(HostRequest, crate::ids::HostId),
}
