//! `volume create`, `list`, `inspect`, `grow`, `copies`, `clone` and `delete`; `snapshot create`, `list`, `restore` and
//! `delete`. Backups are in [`super::repository`], and retained content in [`super::retained_volumes`].

mod activity;
pub(crate) mod destructive;
mod failover;
mod group;
mod repair;
mod replication;
pub(crate) mod resync;
pub(crate) mod settings;

use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::human;
use fabric::model::VOLUME_SYNC_INTERVAL_MS;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateVolume, MachineSpec, UpdateVolume, Volume, VolumeReplication};
use smartnode_settings::error::{CliError, Exit};
use smartnode_settings::units;

use self::activity::{TaskProgress, print_notes};
use self::destructive::delete;
use self::replication::{find_synchronous, format_mode, mode_and_copies_complete};
use self::settings::{Mode, ReplicationFlags, SnapshotScheduleArgs};
use super::constraint_flags::ConstraintFlags;
use super::flags::{Output, millis};
use super::lists::list_all;
use super::output::{self, Row};
use super::repository::{self, BackupArgs, BackupsCommand, RestoreArgs};
use super::retained_volumes::{self, RetainedCommand};
use super::session::Session;
use super::waiting::{VolumeGoal, wait_for_volume};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum VolumeCommand {
    /// Create a volume
    ///
    /// A volume is also created automatically when a machine first mounts it.
    Create {
        /// Name of the volume.
        name: String,
        /// Size of the volume [default: 10GiB]
        #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
        size: Option<u64>,
        /// Grow the volume automatically up to this size when it is 80% full, or none
        #[arg(long, value_name = "SIZE", value_parser = settings::parse_growth_limit)]
        grow_to: Option<u64>,
        #[command(flatten)]
        outside: ExternalFlags,
        /// Number of copies to keep on other nodes; a failover uses the newest copy [default: see `protect default`]
        #[arg(long, value_name = "N")]
        copies: Option<u32>,
        /// Interval at which the copies are synced [default: 10s]
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
        every: Option<Duration>,
        /// Longest span of writes that an automatic failover may discard: a duration, any, or default (six sync
        /// intervals, at least 60s)
        #[arg(long, value_name = "DURATION", value_parser = failover::parse_max_loss)]
        max_loss: Option<String>,
        #[command(flatten)]
        replication: ReplicationFlags,
        #[command(flatten, next_help_heading = "Placement of copies")]
        placement: ConstraintFlags,
    },
    /// List volumes and the age of their copies
    #[command(visible_alias = "ls")]
    List,
    /// Show a volume and its copies
    Inspect {
        /// Name of the volume.
        name: String,
    },
    /// Increase a volume's size, even while it is in use
    Grow {
        /// Name of the volume.
        name: String,
        /// New size
        #[arg(value_name = "SIZE", value_parser = units::parse_size, required_unless_present = "grow_to")]
        size: Option<u64>,
        /// Grow the volume automatically up to this size when it is 80% full, or none
        #[arg(long, value_name = "SIZE", value_parser = settings::parse_growth_limit)]
        grow_to: Option<u64>,
    },
    /// Free the disk space of a volume's deleted files
    ///
    /// The volume can stay in use. Volumes of running machines are also trimmed automatically.
    Trim {
        /// Name of the volume.
        name: String,
    },
    /// Set a volume's copies, replication mode and maximum loss
    Copies {
        /// Name of the volume.
        name: String,
        /// Number of copies to keep on other nodes
        #[arg(value_name = "N")]
        copies: u32,
        /// Interval at which the copies are synced
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
        every: Option<Duration>,
        /// Longest span of writes that an automatic failover may discard: a duration, any, or default (six sync
        /// intervals, at least 60s)
        #[arg(long, value_name = "DURATION", value_parser = failover::parse_max_loss)]
        max_loss: Option<String>,
        #[command(flatten)]
        replication: ReplicationFlags,
        #[command(flatten, next_help_heading = "Placement of copies")]
        placement: ConstraintFlags,
    },
    /// Create a volume from another volume or a snapshot
    Clone {
        /// Source volume or snapshot
        from: String,
        /// Name of the new volume.
        name: String,
    },
    /// Move an unused volume to another node
    ///
    /// A volume that is in use moves with its machine.
    Move {
        /// Name of the volume.
        name: String,
        /// Destination node, by name or ID [default: chosen by the scheduler]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },
    /// Repair a damaged volume from a good copy
    ///
    /// The other volumes in its placement group also resume from their copies.
    Repair {
        /// Name of the volume.
        name: String,
        /// Keep the damaged content instead, and overwrite the copies with it
        #[arg(long)]
        accept_damage: bool,
    },
    /// Fail over to a copy that lacks more writes than allowed
    ///
    /// This applies once, to the volume and its placement group. If the old primary returns, it retains its data for seven days.
    AcceptLoss {
        /// Name of the volume.
        name: String,
    },
    /// Manage data retained after a deletion or failover
    ///
    /// Nodes retain deleted volumes, and the data left on a former primary after a failover, for seven days.
    #[command(subcommand, name = "retained")]
    Kept(RetainedCommand),
    /// Delete an unused volume
    ///
    /// The data can be restored for seven days with smartnode volume retained restore. Backups are not deleted.
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the volume.
        name: String,
    },
    /// Back up a volume now or on a schedule
    ///
    /// The volume can stay in use.
    Backup(BackupArgs),
    /// Manage backup repositories and keys
    ///
    /// These commands access the repository directly, and work without a cluster.
    #[command(subcommand)]
    Backups(BackupsCommand),
    /// Create a volume from a backup of any cluster
    Restore(RestoreArgs),
    /// List the backups in the target of a volume's schedule
    ListBackups {
        /// Name of the volume
        name: String,
    },
    /// Restore a backup from the target of a volume's schedule
    RestoreBackup(repository::scheduled::RestoreBackupArgs),
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SnapshotCommand {
    /// Take a snapshot of a volume, even while it is in use
    Create {
        /// Name of the volume.
        volume: String,
        /// Name of the snapshot.
        name: String,
        /// Also snapshot the other volumes of its placement group at the same instant, as NAME-VOLUME
        #[arg(long)]
        group: bool,
    },
    /// Take snapshots of a volume regularly
    ///
    /// Omitted settings are kept. Without flags, shows the schedule. Expired snapshots are deleted permanently; those
    /// that you created yourself never expire.
    Schedule(SnapshotScheduleArgs),
    /// List snapshots
    #[command(visible_alias = "ls")]
    List,
    /// Copy files out of a snapshot
    ///
    /// Follows the rules of smartnode machine cp, and needs no machine.
    Cp(repository::files::CopyFilesArgs),
    /// Roll a volume back to a snapshot
    ///
    /// Changes made since the snapshot are discarded.
    Restore {
        /// Name of the snapshot.
        name: String,
        /// Restore all volumes of a group snapshot; --group=false restores only this one
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        group: Option<bool>,
    },
    /// Delete a snapshot
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the snapshot.
        name: String,
        /// Delete all snapshots of a group snapshot
        #[arg(long)]
        group: bool,
    },
}

#[derive(Debug, Args)]
pub struct ExternalFlags {
    /// Use a host directory on --node as the volume; its machines run on that node, and it has no copies or backups
    #[arg(long, value_name = "PATH", requires = "node", conflicts_with_all = ["size", "nfs"])]
    host_path: Option<String>,
    /// Node that has the --host-path directory
    #[arg(long, value_name = "NODE", requires = "host_path")]
    node: Option<String>,
    /// Use an NFS export as the volume; it has no copies or backups
    #[arg(long, value_name = "SERVER:/PATH", conflicts_with = "size")]
    nfs: Option<String>,
}

#[derive(Debug, Args)]
pub struct DiskFlags {
    /// Store the disk on a volume, NAME-disk, and keep this many failover copies of it and of each volume created for the machine
    #[arg(long, value_name = "N")]
    copies: Option<u32>,
    /// Interval at which the copies are synced [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration, requires = "copies")]
    every: Option<Duration>,
    /// Longest span of writes that an automatic failover may discard: a duration, any, or default (six sync
    /// intervals, at least 60s)
    #[arg(long, value_name = "DURATION", value_parser = failover::parse_max_loss, requires = "copies")]
    max_loss: Option<String>,
    /// Update the copies at an interval (async, the default) or before each flush returns (sync); strict also blocks
    /// writes while no copy is in sync. sync and strict are experimental
    #[arg(long, value_name = "MODE", value_enum, requires = "copies")]
    replication: Option<Mode>,
    /// Store the disk on a volume, NAME-disk, of this size; VMs always have one [default: 10GiB, or more if the image
    /// needs it]
    #[arg(long = "disk", value_name = "SIZE", value_parser = units::parse_size)]
    pub size: Option<u64>,
}

impl DiskFlags {
    /// Creates the volume for a machine's disk and adds its mount to the spec. Reuses an existing volume with
    /// that name.
    pub async fn add_disk(
        &self,
        session: &mut Session,
        machine: &str,
        size: Option<u64>,
        spec: &mut MachineSpec,
    ) -> Result<(), CliError> {
        if self.copies.is_none() && size.is_none() {
            return Ok(());
        }
        let name = format!("{machine}-disk");
        let synchronous = find_synchronous(session, &spec.volumes).await?.filter(|_| self.copies != Some(0));
        replication::check_same_mode(self.mode(), synchronous.as_ref())?;
        spec.volumes.push(format!("{name}:/"));
        crate::dry_run::validate_spec(session, machine, spec).await?;
        // Reserve the idempotency key for the later request that creates the machine. Creating the volume is safe to
        // retry without one.
        let key = session.client.idempotency_key.take();
        let result = self.ensure_volume(session, &name, size, synchronous.as_ref()).await;
        session.client.idempotency_key = key;
        let volume = result?;
        let request =
            UpdateVolume { every_ms: self.every.map(millis), max_loss: self.max_loss.clone(), ..Default::default() };
        let notes = volume.max_loss_warning().into_iter().chain(replication::notes(&volume, &request));
        notes.for_each(|note| session.info(&note));
        Ok(())
    }

    fn mode(&self) -> Option<VolumeReplication> {
        self.replication.map(Into::into)
    }

    /// The requested number of copies; 0 without the flag.
    pub fn copies(&self) -> u32 {
        self.copies.unwrap_or(0)
    }

    /// Whether the flags request a disk volume.
    pub fn wants_volume(&self) -> bool {
        self.copies.is_some() || self.size.is_some()
    }

    /// A new volume takes the mode of the machine's `synchronous` volume, so that both can fail over together.
    async fn ensure_volume(
        &self,
        session: &mut Session,
        name: &str,
        size: Option<u64>,
        synchronous: Option<&Volume>,
    ) -> Result<Volume, CliError> {
        let every_ms = self.every.map(millis);
        match session.client.call(ops::GetVolume::at(session.tenant(), name)).await.map_err(CliError::from) {
            Err(error) if error.exit == Exit::NotFound => {
                let new = CreateVolume::named(name.to_owned());
                let new = CreateVolume {
                    copies: self.copies.or(synchronous.map(|volume| volume.copies_wanted)).unwrap_or(0),
                    replication: self.mode().or(synchronous.and_then(|volume| volume.replication)),
                    max_loss: self.max_loss.clone(),
                    every_ms: every_ms.unwrap_or(new.every_ms),
                    size_bytes: size.unwrap_or(new.size_bytes),
                    ..new
                };
                let created = session.write(ops::CreateVolume::at(session.tenant()).body(&new)).await?;
                if self.copies == Some(0) {
                    decline_default_copies(session, name).await?;
                }
                Ok(created)
            }
            Err(error) => Err(error),
            Ok(existing) => {
                session.info(&format!("using existing volume {name} and its data"));
                if !self.wants_volume() {
                    return Ok(existing.item);
                }
                let update = UpdateVolume {
                    copies: self.copies,
                    replication: self.mode(),
                    every_ms,
                    max_loss: self.max_loss.clone(),
                    size_bytes: self.size,
                    ..UpdateVolume::default()
                };
                session.write(ops::UpdateVolume::at(session.tenant(), name).body(&update)).await
            }
        }
    }
}

/// Records `--copies 0` for a new volume, since a request to create one does not distinguish that from no count.
async fn decline_default_copies(session: &Session, name: &str) -> Result<(), CliError> {
    if session.global.dry_run {
        return Ok(());
    }
    let update = UpdateVolume { copies: Some(0), ..UpdateVolume::default() };
    // A separate client has no idempotency key, which covers only one request.
    Ok(session.client.duplicate().call_only(ops::UpdateVolume::at(session.tenant(), name).body(&update)).await?)
}

/// Warns about mounted volumes that `--copies` did not cover, such as those that already existed.
pub(crate) async fn warn_missing_copies(session: &mut Session, mounts: &[String], copies: u32) {
    if copies == 0 {
        return;
    }
    for (name, _) in mounts.iter().filter_map(|mount| mount.split_once(':')) {
        let Ok(volume) = session.client.call(ops::GetVolume::at(session.tenant(), name)).await else {
            continue;
        };
        if volume.item.copies_wanted == 0 && external_location(&volume.item).is_none() {
            session.info(&format!(
                "warning: volume {name} has no copies and cannot fail over; add copies with: smartnode volume copies \
                 {name} {copies}"
            ));
        }
    }
}

impl VolumeCommand {
    pub fn is_read_only(&self) -> bool {
        match self {
            VolumeCommand::Kept(command) => command.is_read_only(),
            VolumeCommand::List
            | VolumeCommand::Inspect { .. }
            | VolumeCommand::Backups(_)
            | VolumeCommand::ListBackups { .. } => true,
            _ => false,
        }
    }
}

impl SnapshotCommand {
    pub fn is_read_only(&self) -> bool {
        match self {
            SnapshotCommand::Schedule(args) => args.is_read_only(),
            command => matches!(command, SnapshotCommand::List | SnapshotCommand::Cp(_)),
        }
    }
}

/// Formats `complete/desired` copies and the age of the oldest complete copy, such as `2/2, 3s ago`. Only complete
/// copies can be used for failover. The copies of a synchronous volume have no age: `2/2 in sync (strict)`.
fn format_copies(volume: &Volume, now_ms: u64) -> String {
    let complete: Vec<_> = volume.copies.iter().filter(|copy| copy.complete).collect();
    let mode = format_mode(volume).map(|mode| format!(" ({mode})")).unwrap_or_default();
    if volume.is_synchronous() {
        let in_sync = volume.copies.iter().filter(|copy| copy.in_sync == Some(true) && !copy.unreachable).count();
        let unreachable = match volume.copies.iter().filter(|copy| copy.unreachable).count() {
            0 => String::new(),
            count => format!(", {count} unreachable"),
        };
        return format!("{in_sync}/{} in sync{unreachable}{mode}", volume.copies_wanted);
    }
    if volume.copies_wanted == 0 && complete.is_empty() {
        return "-".into();
    }
    let number = format!("{}/{}", complete.len(), volume.copies_wanted);
    match complete.iter().filter_map(|copy| copy.as_of_ms).min() {
        Some(oldest) => format!("{number}, {}{mode}", human::age(now_ms, oldest)),
        None => format!("{number}{mode}"),
    }
}

/// The location of an external volume, such as `nas:/srv/media`.
fn external_location(volume: &Volume) -> Option<String> {
    let on_host = |path| format!("{}:{path}", volume.node.as_deref().unwrap_or_default());
    volume.host_path.as_ref().map(on_host).or_else(|| volume.nfs.clone())
}

impl Row for Volume {
    const COLUMNS: &'static [&'static str] =
        &["name", "size", "used", "node", "copies", "machines", "snapshot of", "created"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".into());
        let (size, current) = (human::bytes(self.size_bytes), self.present_bytes.map(human::bytes));
        let size = current.map_or(size.clone(), |current| format!("{current} (growing to {size})"));
        let external = external_location(self);
        let node = self.node.as_ref().map(|node| match (self.lost, self.ready) {
            (true, _) => format!("{node} (lost)"),
            _ if self.failover.as_ref().is_some_and(|it| it.blocked) => format!("{node} (failover blocked)"),
            _ if self.damage.is_some() => format!("{node} (damaged)"),
            (_, true) => node.to_string(),
            _ if self.failover.is_some() => format!("{node} (failing over)"),
            (_, false) => format!("{node} (preparing)"),
        });
        vec![
            self.name.clone(),
            if external.is_some() { "-".into() } else { size },
            or_none(self.used_bytes.map(human::bytes)),
            or_none(external.or(node)),
            format_copies(self, now_ms),
            or_none(Some(self.machines.join(" ")).filter(|names| !names.is_empty())),
            or_none(self.snapshot_of.clone()),
            human::age(now_ms, self.created_ms),
        ]
    }
}

/// Creates a volume. With `--wait`, waits until its content is complete.
///
/// Always waits for a clone or snapshot, because an incomplete one still picks up new writes to the source. A snapshot
/// taken before an upgrade could otherwise contain the upgrade's writes.
async fn create(session: &mut Session, body: CreateVolume) -> Result<(), CliError> {
    let created = match (session.write(ops::CreateVolume::at(session.tenant()).body(&body)).await, &body.of) {
        (Err(error), Some(source)) => {
            return Err(crate::hints::suggest_volumes(&session.client, session.global.tenant(), source, error).await);
        }
        (created, _) => created?,
    };
    created.max_loss_warning().into_iter().for_each(|warning| session.info(&warning));
    let request = UpdateVolume {
        every_ms: Some(body.every_ms).filter(|every_ms| *every_ms != VOLUME_SYNC_INTERVAL_MS),
        max_loss: body.max_loss.clone(),
        verify: body.verify,
        throttle: body.throttle,
        ..UpdateVolume::default()
    };
    replication::notes(&created, &request).iter().for_each(|note| session.info(note));
    if !created.snapshot_group.is_empty() {
        session.info(&format!("creating a consistent group of snapshots: {}", created.snapshot_group.join(", ")));
    }
    session.global.wait |= body.of.is_some();
    if session.should_wait() {
        for member in created.snapshot_group.iter().filter(|member| **member != created.name) {
            let member = session.client.call(ops::GetVolume::at(session.tenant(), member)).await?.item;
            wait_ready(session, member).await?;
        }
    }
    wait_and_print(session, created).await
}

async fn wait_and_print(session: &mut Session, volume: Volume) -> Result<(), CliError> {
    let volume = wait_ready(session, volume).await?;
    output::print_name(session.global.output, &volume, &volume.name)
}

pub(crate) async fn wait_ready(session: &mut Session, mut volume: Volume) -> Result<Volume, CliError> {
    if session.should_wait() {
        let timeout = session.global.timeout;
        let wait = async {
            let mut progress = TaskProgress::new(&session.global);
            while !volume.ready {
                tokio::time::sleep(POLL_INTERVAL).await;
                volume = session.client.call(ops::GetVolume::at(session.tenant(), &volume.name)).await?.item;
                progress.show_until_ready(&volume);
                if volume.lost && !volume.ready {
                    let problem = volume.problem.as_deref().unwrap_or("no node has its data");
                    return Err(CliError::new(Exit::Failed, format!("volume {} failed: {problem}", volume.name))
                        .hint(format!("smartnode volume inspect {}", volume.name)));
                }
            }
            Ok::<_, CliError>(())
        };
        let waited = tokio::time::timeout(timeout, wait).await;
        waited.map_err(|_| {
            let cause = volume.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
            CliError::new(Exit::Timeout, format!("timed out waiting for volume {} to become ready{cause}", volume.name))
                .hint("copying continues and includes new writes to the source; use --timeout 10m to wait longer")
        })??;
    }
    Ok(volume)
}

async fn patch_volume(
    session: &mut Session,
    name: &str,
    update: UpdateVolume,
    goal: VolumeGoal<'_>,
) -> Result<(), CliError> {
    let volume = session.write(ops::UpdateVolume::at(session.tenant(), name).body(&update)).await?;
    volume.max_loss_warning().into_iter().for_each(|warning| session.info(&warning));
    if update.copies.is_some() && volume.managed_copies {
        let copies = volume.copies_wanted;
        session.info(&format!("volume {name} keeps the count {copies}, which `smartnode protect set` has declared"));
    }
    if update.copies.is_some() {
        replication::notes(&volume, &update).iter().for_each(|note| session.info(note));
    }
    let volume = wait_for_volume(session, volume, goal).await?;
    pending_resize_note(&volume).into_iter().for_each(|message| session.info(&message));
    output::print_name(session.global.output, &volume, &volume.name)
}

/// A [`VolumeGoal`] that is reached once the file system has grown to the volume's size.
fn resize_complete(volume: &Volume) -> Result<Option<String>, CliError> {
    match pending_resize_note(volume) {
        Some(note) if volume.machines.is_empty() => Err(CliError::new(Exit::Conflict, note)),
        None if volume.node.is_some() && volume.used_bytes.is_none() => {
            Ok(Some(format!("waiting for the node of volume {} to report the new size", volume.name)))
        }
        note => Ok(note),
    }
}

/// Explains when a pending resize will take effect; `None` if there is none.
fn pending_resize_note(volume: &Volume) -> Option<String> {
    let (name, present) = (&volume.name, human::bytes(volume.present_bytes?));
    let prefix = format!("volume {name} will grow from {present} to {}", human::bytes(volume.size_bytes));
    Some(match &volume.machines[..] {
        [] => format!("{prefix} when a machine next mounts it"),
        [machine, ..] => format!("{prefix} when its machine restarts: smartnode machine restart {machine}"),
    })
}

async fn list(session: &mut Session, snapshots_only: bool) -> Result<(), CliError> {
    let mut volumes = list_all(session, ops::ListVolumes::at(session.tenant()).full_page()).await?;
    volumes.items.retain(|volume| !snapshots_only || volume.snapshot_of.is_some());
    output::print_list(session.global.output, &volumes)?;
    print_notes(session, &volumes.items);
    Ok(())
}

async fn inspect(session: &mut Session, name: &str) -> Result<(), CliError> {
    let mut volume = session.client.call(ops::GetVolume::at(session.tenant(), name)).await?;
    if session.global.output == Output::Table && !volume.item.wants_synchronous() {
        // The API omits the default mode.
        let has_mode = volume.item.copies_wanted > 0 || volume.item.is_synchronous();
        volume.item.replication = has_mode.then_some(VolumeReplication::Async);
        volume.item.flush_latency_us = volume.item.flush_latency_us.filter(|_| volume.item.is_synchronous());
    }
    output::print_details(session.global.output, &volume, &volume.item.name)?;
    print_notes(session, std::slice::from_ref(&volume.item));
    Ok(())
}

pub(crate) async fn run(session: &mut Session, command: VolumeCommand) -> Result<(), CliError> {
    match command {
        VolumeCommand::Create { name, size, grow_to, outside, copies, every, max_loss, replication, placement } => {
            let new = CreateVolume {
                replication: replication.mode(),
                verify: replication.verify(),
                throttle: replication.throttle(),
                grow_to_bytes: grow_to,
                constraints: placement.required().unwrap_or_default(),
                preferences: placement.preferred().unwrap_or_default(),
                ..CreateVolume::named(name)
            };
            let (size_bytes, every_ms) = (size.unwrap_or(new.size_bytes), every.map_or(new.every_ms, millis));
            let ExternalFlags { host_path, node, nfs } = outside;
            let (declines_copies, copies) = (copies == Some(0), copies.unwrap_or(0));
            let new = CreateVolume { size_bytes, copies, every_ms, max_loss, host_path, node, nfs, ..new };
            let declined = (declines_copies && !new.is_external()).then(|| new.name.clone());
            create(session, new).await?;
            match declined {
                Some(name) => decline_default_copies(session, &name).await,
                None => Ok(()),
            }
        }
        VolumeCommand::Repair { name, accept_damage } => repair::run(session, &name, accept_damage).await,
        VolumeCommand::AcceptLoss { name } => failover::accept_loss(session, &name).await,
        VolumeCommand::List => list(session, false).await,
        VolumeCommand::Inspect { name } => inspect(session, &name).await,
        VolumeCommand::Grow { name, size, grow_to } => {
            let update = UpdateVolume { size_bytes: size, grow_to_bytes: grow_to, ..UpdateVolume::default() };
            patch_volume(session, &name, update, &resize_complete).await
        }
        VolumeCommand::Trim { name } => settings::trim(session, &name).await,
        VolumeCommand::Copies { name, copies, every, max_loss, replication, placement } => {
            let update = UpdateVolume {
                copies: Some(copies),
                every_ms: every.map(millis),
                max_loss,
                replication: replication.mode(),
                verify: replication.verify(),
                throttle: replication.throttle(),
                constraints: placement.required(),
                preferences: placement.preferred(),
                ..UpdateVolume::default()
            };
            patch_volume(session, &name, update, &mode_and_copies_complete).await
        }
        VolumeCommand::Clone { from, name } => {
            create(session, CreateVolume { of: Some(from), ..CreateVolume::named(name) }).await
        }
        VolumeCommand::Delete { name } => {
            crate::kinds::check_volume(session, &name).await?;
            delete(session, "volume", &name).await
        }
        VolumeCommand::Move { name, to } => retained_volumes::move_volume(session, &name, to).await,
        VolumeCommand::Kept(command) => retained_volumes::run(session, command).await,
        VolumeCommand::ListBackups { name } => repository::scheduled::list(session, &name).await,
        VolumeCommand::RestoreBackup(args) => repository::scheduled::restore(session, args).await,
        VolumeCommand::Backup(args) => repository::back_up(session, args).await,
        VolumeCommand::Backups(command) => repository::run_backups(session, command).await,
        VolumeCommand::Restore(args) => repository::restore(session, args).await,
    }
}

pub(crate) async fn run_snapshot(session: &mut Session, command: SnapshotCommand) -> Result<(), CliError> {
    if let SnapshotCommand::Restore { name, .. } | SnapshotCommand::Delete { name, .. } = &command {
        crate::kinds::check_snapshot(session, name).await?;
    }
    match command {
        SnapshotCommand::Create { volume, name, group } => {
            create(session, CreateVolume { of: Some(volume), snapshot: true, group, ..CreateVolume::named(name) }).await
        }
        SnapshotCommand::Schedule(args) => settings::schedule(session, args).await,
        SnapshotCommand::List => list(session, true).await,
        SnapshotCommand::Cp(args) => repository::files::copy_from_snapshot(session, args).await,
        SnapshotCommand::Restore { name, group: Some(true) } => group::restore(session, name).await,
        SnapshotCommand::Restore { name, group } => destructive::restore_snapshot(session, &name, group).await,
        SnapshotCommand::Delete { name, group: true } => group::delete(session, &name).await,
        SnapshotCommand::Delete { name, group: false } => delete(session, "snapshot", &name).await,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use smartnode_api_types::types::VolumeCopy;

    use super::*;

    fn volume() -> Volume {
        serde_json::from_value(json!({
            "tenant": "default", "name": "data", "id": "", "size_bytes": 1, "ready": true, "copies_wanted": 2,
            "every_ms": 1, "copies": [], "machines": [], "created_ms": 0, "revision": 1
        }))
        .unwrap()
    }

    #[test]
    fn pending_resize_explains_when_it_applies() {
        let grown = Volume { size_bytes: 832 << 20, ..volume() };
        assert_eq!(pending_resize_note(&grown), None);
        let small = Volume { present_bytes: Some(488 << 20), machines: vec!["pg".into()], ..grown };
        let message = pending_resize_note(&small).unwrap();
        assert!(
            message.starts_with("volume data will grow from 488 MiB to 832 MiB when its machine restarts"),
            "{message}"
        );
        assert!(message.ends_with("smartnode machine restart pg"), "{message}");
    }

    #[test]
    fn list_shows_mode_and_copies_in_sync() {
        let copy = |in_sync: bool| -> VolumeCopy {
            serde_json::from_value(json!({"node": "n2", "as_of_ms": 1, "complete": true, "in_sync": in_sync})).unwrap()
        };
        let replication = Some(VolumeReplication::Strict);
        let mut volume = Volume { replication, copies: vec![copy(true), copy(false)], ..volume() };
        assert_eq!(format_copies(&volume, 1), "1/2 in sync (strict)");
        volume.copies[0].unreachable = true;
        assert_eq!(format_copies(&volume, 1), "0/2 in sync, 1 unreachable (strict)");
        volume.active_replication = Some(VolumeReplication::Async);
        assert_eq!(format_copies(&volume, 1), "2/2, now (async, strict pending)");
    }

    #[test]
    fn list_shows_age_of_oldest_complete_copy() {
        let copy = |as_of_ms, complete| -> VolumeCopy {
            serde_json::from_value(json!({"node": "n2", "as_of_ms": as_of_ms, "complete": complete})).unwrap()
        };
        let mut volume = volume();
        assert_eq!(format_copies(&volume, 9_000), "0/2");
        volume.copies = vec![copy(Some(8_000), true), copy(Some(5_000), true), copy(Some(1_000), false)];
        assert_eq!(format_copies(&volume, 9_000), "2/2, 4s ago");

        (volume.size_bytes, volume.present_bytes) = (832 << 20, Some(488 << 20));
        assert_eq!(volume.cells(9_000)[1], "488 MiB (growing to 832 MiB)");
        volume.present_bytes = None;
        assert_eq!(volume.cells(9_000)[1], "832 MiB");
    }
}
