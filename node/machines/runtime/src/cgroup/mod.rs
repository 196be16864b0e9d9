//! Control groups: a machine's limits, freezing and usage accounting.
//!
//! There is one group per machine, `smartnode-<short node id>/<machine id>`; groups without that prefix are never
//! touched. Machines of a restricted tenant are nested in an intermediate group, `tenant-<name>`, which caps their
//! combined processes and memory.
//!
//! Guaranteed memory is a soft floor that the kernel reclaims only as a last resort. With a hard floor (`memory.min`),
//! machines would keep their page caches while other machines are OOM-killed.
#![expect(clippy::disallowed_methods, reason = "accesses cgroupfs, not the data directory")]

mod load;
mod pool;
mod threads;
mod throttle;
mod traffic;
mod v1;
mod v2;

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use fabric::MachineId;
use fabric::model::{Name, Resources};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

pub use load::load_source;
pub(crate) use load::{Load, LoadMeter};
pub(crate) use pool::idle_micros;
pub use pool::{BurstLimits, Pool, TenantCpuUsage};
use threads::ThreadState;
pub(crate) use throttle::{BYTES_PER_OPERATION, Disk, is_busy_sync_volume};
pub(crate) use traffic::Traffic;

/// CPU time and memory that a machine has used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time, microseconds.
    pub cpu_micros: u64,
    /// Memory now, bytes.
    pub memory_bytes: u64,
}

const TENANT_PREFIX: &str = "tenant-";

/// A machine's cgroup path relative to the node's parent group. Includes the tenant's group if `tenant` is given.
pub fn group_name(machine: MachineId, tenant: Option<&Name>) -> String {
    tenant.map_or_else(|| machine.to_string(), |tenant| format!("{TENANT_PREFIX}{tenant}/{machine}"))
}

/// The machine id in a group name: its last component.
pub fn machine_of(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

/// A restricted tenant's cgroup path relative to the node's parent group.
pub(crate) fn tenant_group(tenant: &Name) -> PathBuf {
    format!("{TENANT_PREFIX}{tenant}").into()
}

fn tenant_of(group: &Path) -> Option<Name> {
    group.file_name()?.to_str()?.strip_prefix(TENANT_PREFIX)?.parse().ok()
}

/// Whether `groups`, the content of `/proc/PID/cgroup`, places the process in a machine of this restricted tenant.
pub(crate) fn lists_tenant(groups: &str, prefix: &str, tenant: &Name) -> bool {
    lists_machine_group(groups, prefix, &format!("{TENANT_PREFIX}{tenant}/"))
}

fn is_tenant_group(group: &Path) -> bool {
    group.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(TENANT_PREFIX.as_bytes()))
}

/// A machine group's ancestors: its tenant's group, if any, and the group of all machines.
fn parents(group: &Path) -> (Option<&Path>, &Path) {
    let parent = group.parent().unwrap_or(group);
    match parent.parent().filter(|_| is_tenant_group(parent)) {
        Some(all) => (Some(parent), all),
        None => (None, parent),
    }
}

/// The control group of one machine.
pub trait Group: Debug + Send + Sync {
    /// Creates the group if necessary, and sets its limits.
    fn create(&self, limits: &Resources) -> io::Result<()>;
    /// Changes the memory cap of a group that is in use. If the group uses more than the new cap, the kernel reclaims
    /// memory and kills no process.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] when the group uses more than can be reclaimed: it keeps its old cap.
    fn resize_memory(&self, cap_bytes: u64) -> io::Result<()>;
    /// The files to which a single-threaded process writes `0` to join the group.
    ///
    /// The process must move itself and have only one thread. The kernel then skips a lock whose first acquisition
    /// waits for every CPU, so joining takes 0.3 ms instead of 16 ms.
    fn task_files(&self) -> Vec<PathBuf>;
    /// The group's directory, for `clone3` to start a process inside the group. `None` if processes can only join after
    /// they start.
    fn dir_for_clone3(&self) -> Option<File>;
    /// Asks the kernel to freeze the group, or to thaw it.
    fn set_frozen(&self, frozen: bool) -> io::Result<()>;
    /// Whether a requested freeze has completed. On cgroup v1, an incomplete freeze is also requested again.
    fn is_frozen(&self) -> io::Result<bool>;
    /// Pids in the group.
    fn processes(&self) -> Vec<u32>;
    /// Usage so far; zero if the group does not exist.
    fn usage(&self) -> Usage;
    /// Number of times that the kernel killed a process in the group for lack of memory.
    fn oom_kills(&self) -> u64;
    /// Whether the group has ever hit its own memory cap. This distinguishes its OOM kills from those caused by a
    /// parent group's cap.
    fn has_hit_cap(&self) -> bool;
    /// Removes the group if there is one.
    ///
    /// # Errors
    /// When processes are left in it.
    fn remove(&self) -> io::Result<()>;

    /// Recreates deleted parts of the group, and moves the machine's processes back into them. On cgroup v1, systemd
    /// empties and deletes all groups of a controller that no unit uses, as after the package's removal.
    fn repair(&self, _limits: &Resources) -> io::Result<()> {
        Ok(())
    }

    /// Moves the calling process, which must be single-threaded, into the group.
    fn join(&self) -> io::Result<()> {
        self.task_files().iter().try_for_each(|file| write(file, "0"))
    }

    /// Kills all processes in the group, including frozen ones.
    ///
    /// The group is thawed only after all have been sent SIGKILL, so that none executes another instruction.
    fn kill(&self) {
        for pid in self.processes() {
            let _ = kill(Pid::from_raw(pid.try_into().unwrap_or(i32::MAX)), Signal::SIGKILL);
        }
        let _ = self.set_frozen(false);
    }
}

/// The version of control groups on this host, with its mounts.
#[derive(Debug, Clone)]
pub enum Host {
    /// Separate hierarchies.
    V1(v1::Mounts),
    /// One hierarchy.
    V2(PathBuf),
}

/// Why the host's control groups are unusable.
#[derive(Debug, thiserror::Error)]
pub enum DetectError {
    #[error("failed to read /proc: {0}")]
    MountInfo(io::Error),
    #[error("missing cgroup controllers: {}", .controllers.join(", "))]
    Missing { controllers: Vec<&'static str> },
}

impl Host {
    /// Detects the cgroup version from this process's mounts. The error lists the missing controllers.
    pub fn detect() -> Result<Self, DetectError> {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").map_err(DetectError::MountInfo)?;
        if let Some(mount) = v2::find_mount(&mounts) {
            return Ok(Host::V2(mount));
        }
        v1::Mounts::find(&mounts).map(Host::V1)
    }

    /// A machine's group, by its [`group_name`]. The group need not exist.
    pub fn group(&self, prefix: &str, name: &str) -> Box<dyn Group> {
        match self {
            Host::V1(mounts) => Box::new(mounts.group(prefix, name)),
            Host::V2(mount) => Box::new(v2::group(mount, prefix, name)),
        }
    }

    /// Names of the groups of machines below `prefix`.
    pub fn group_names(&self, prefix: &str) -> Vec<String> {
        let roots = match self {
            Host::V1(mounts) => mounts.distinct(),
            Host::V2(mount) => vec![mount.clone()],
        };
        let mut names = Vec::new();
        for all in roots.iter().map(|root| root.join(prefix)) {
            let (tenants, machines): (Vec<_>, Vec<_>) = groups_in(&all).into_iter().partition(|it| is_tenant_group(it));
            let machines = machines.into_iter().chain(tenants.iter().flat_map(|tenant| groups_in(tenant)));
            names.extend(machines.filter_map(|group| Some(group.strip_prefix(&all).ok()?.to_str()?.to_owned())));
        }
        names.sort();
        names.dedup();
        names
    }

    /// Enables the controllers before any supervisor does, since only the daemon records changed host settings.
    pub(crate) fn enable_root_controllers(&self) {
        if let Host::V2(mount) = self {
            v2::enable_root_controllers(mount);
        }
    }

    /// Moves KVM's kernel threads out of the machines' groups. Supervisors from before version 0.6 outlive an upgrade,
    /// and cannot confirm a freeze while such a thread is present.
    pub(crate) fn evict_kernel_threads(&self, prefix: &str) {
        let Host::V2(mount) = self else { return };
        let pids = read_pids(&mount.join(prefix).join("cgroup.procs"));
        for pid in pids.into_iter().filter(|pid| ThreadState::read(*pid) == ThreadState::Kernel) {
            if let Err(error) = write(&mount.join("cgroup.procs"), pid.to_string()) {
                tracing::debug!(pid, %error, "failed to move a kernel thread out of a machine's cgroup");
            }
        }
    }

    /// Whether one of a restricted tenant's machines has been asked to freeze, and has not frozen yet.
    pub(crate) fn is_freezing(&self, prefix: &str, tenant: &Name) -> bool {
        let (mount, is_freezing): (&Path, fn(&Path) -> bool) = match self {
            Host::V1(mounts) => (mounts.freezer(), v1::is_freezing),
            Host::V2(mount) => (mount, v2::is_freezing),
        };
        groups_in(&mount.join(prefix).join(tenant_group(tenant))).iter().any(|group| is_freezing(group))
    }

    /// Describes how strictly memory guarantees are enforced. They are best effort on both cgroup versions, since the
    /// kernel may reclaim guaranteed memory as a last resort.
    pub fn memory_floor(&self) -> &'static str {
        "best-effort"
    }

    /// The version, for display.
    pub fn describe(&self) -> &'static str {
        match self {
            Host::V1(_) => "version 1",
            Host::V2(_) => "version 2",
        }
    }
}

/// Maximum number of times that [`write_sum`] recomputes a sum that other supervisors keep changing. Giving up is safe,
/// since those supervisors recompute it too.
const PASSES_MAX: usize = 64;

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Writes a cgroup control file. Errors include its path.
fn write(path: &Path, value: impl AsRef<[u8]>) -> io::Result<()> {
    std::fs::write(path, value).map_err(|error| with_path(path, &error))
}

fn read_number(path: &Path) -> Option<u64> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// The number after `key` in a file of `key value` lines.
fn read_field(path: &Path, key: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.split_once(' ').filter(|(k, _)| *k == key)?.1.trim().parse().ok())
}

/// Reads the pids in a group's process list, and in all subgroups that the machine created.
fn read_pids(path: &Path) -> Vec<u32> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let mut pids: Vec<u32> = text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid != 0).collect();
    let children = path.parent().map(groups_in).unwrap_or_default();
    pids.extend(children.iter().flat_map(|group| read_pids(&group.join(path.file_name().unwrap_or_default()))));
    pids
}

fn groups_in(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

/// Removes the subgroups that a machine created, except those that still have processes.
fn remove_subgroups(directory: &Path) {
    for group in groups_in(directory) {
        remove_subgroups(&group);
        let _ = std::fs::remove_dir(&group);
    }
}

/// Limits on the number and depth of a machine's subgroups.
const SUBGROUP_LIMITS: [(&str, &str); 2] = [("cgroup.max.descendants", "1000"), ("cgroup.max.depth", "16")];
/// The files that the owner of a delegated group may write, as listed in `/sys/kernel/cgroup/delegate`. They exclude
/// the group's own limits and freezer.
const DELEGATED_FILES: [&str; 3] = ["cgroup.procs", "cgroup.subtree_control", "cgroup.threads"];

/// Delegates the group to the machine's root user (host uid `owner`), so that systemd in the machine can create
/// subgroups for its services. Called before each start, while the group is empty. Fails on cgroup v1, which cannot
/// delegate.
pub fn delegate_to(group: &dyn Group, owner: u32) -> io::Result<()> {
    let files = group.task_files();
    let Some(dir) = files.first().and_then(|file| file.parent()).filter(|_| group.dir_for_clone3().is_some()) else {
        return Err(io::Error::other("systemd requires cgroup v2, which this host does not use"));
    };
    remove_subgroups(dir);
    // No process can join a group that has controllers enabled for its children, so disable them.
    let control = dir.join("cgroup.subtree_control");
    let enabled = std::fs::read_to_string(&control).unwrap_or_default();
    if !enabled.trim().is_empty() {
        let disable: Vec<String> = enabled.split_whitespace().map(|controller| format!("-{controller}")).collect();
        write(&control, disable.join(" "))?;
    }
    SUBGROUP_LIMITS.iter().try_for_each(|(file, max)| write(&dir.join(file), max))?;
    for path in DELEGATED_FILES.iter().map(|file| dir.join(file)).chain([dir.to_owned()]) {
        std::os::unix::fs::chown(&path, Some(owner), Some(owner)).map_err(|error| with_path(&path, &error))?;
    }
    Ok(())
}

/// Whether the process with this pid is in a group of this machine, or in one below it.
pub fn contains_pid(prefix: &str, name: &str, pid: u32) -> bool {
    lists_machine_group(&std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default(), prefix, name)
}

/// Whether `groups`, the content of `/proc/PID/cgroup`, places the process in this machine's group. The rest of the
/// path is ignored, since a machine can name its subgroups freely.
fn lists_machine_group(groups: &str, prefix: &str, name: &str) -> bool {
    let parent = format!("/{prefix}/");
    groups.lines().filter_map(|line| line.split_once(&parent)).any(|(_, rest)| rest.starts_with(name))
}

/// Like [`Group::task_files`], for the exact group that contains `pid`: `group` itself or, under systemd, a subgroup.
pub fn task_files_for_pid(group: &dyn Group, pid: u32) -> Vec<PathBuf> {
    let files = group.task_files();
    let nested = |file: &PathBuf| -> Option<PathBuf> {
        let (dir, name) = (file.parent()?, file.file_name()?);
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let path = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
        let (_, rest) = path.split_once(&format!("/{}/", dir.file_name()?.to_str()?))?;
        Some(dir.join(rest).join(name))
    };
    match &files[..] {
        [file] => vec![nested(file).unwrap_or_else(|| file.clone())],
        _ => files,
    }
}

/// Creates `directory` and its parent. Retries, since another supervisor may remove the empty parent in between.
fn create_group(directory: &Path) -> io::Result<()> {
    let mut result = Ok(());
    for _ in 0..8 {
        result = std::fs::create_dir_all(directory).map_err(|error| with_path(directory, &error));
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Removes the group of a machine, and those above it that are empty now.
fn remove_group(directory: &Path) -> io::Result<()> {
    remove_subgroups(directory);
    fabric::ignore_not_found(std::fs::remove_dir(directory)).map_err(|error| with_path(directory, &error))?;
    let (tenant, all) = parents(directory);
    for parent in tenant.into_iter().chain([all]) {
        let _ = std::fs::remove_dir(parent);
    }
    Ok(())
}

/// Sums `file` over the children of `parent`, and writes `map(sum)` to the same file of `parent`.
fn write_sum(parent: &Path, file: &str, map: impl Fn(u64) -> u64) -> io::Result<()> {
    let mut written = None;
    // Several supervisors may do this concurrently. Each recomputes the sum after writing it, so the last write
    // includes all changes.
    for _ in 0..PASSES_MAX {
        let entries = std::fs::read_dir(parent).map_err(|error| with_path(parent, &error))?.flatten();
        let groups = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let sum = groups.filter_map(|group| read_number(&group.path().join(file))).fold(0, u64::saturating_add);
        if written.replace(sum) == Some(sum) {
            break;
        }
        write(&parent.join(file), map(sum).to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_belongs_to_the_machine_of_its_group() {
        let belongs = |groups: &str| lists_machine_group(groups, "smartnode-01", "aa");
        assert!(belongs("5:pids:/smartnode-01/aa\n0::/\n") && belongs("0::/outer/smartnode-01/aa/init.scope\n"));
        assert!(!belongs("0::/smartnode-01/bb/smartnode-01/aa\n") && !belongs("0::/smartnode-02/aa\n") && !belongs(""));
    }

    #[test]
    fn parent_gets_the_sum_of_its_children() {
        let parent = tempfile::tempdir().unwrap();
        for (name, value) in [("a", "100"), ("b", "50\n"), ("c", "max")] {
            std::fs::create_dir(parent.path().join(name)).unwrap();
            std::fs::write(parent.path().join(name).join("cpu.weight"), value).unwrap();
        }
        write_sum(parent.path(), "cpu.weight", |sum| sum * 2).unwrap();
        assert_eq!(read_number(&parent.path().join("cpu.weight")), Some(300));
        assert!(write_sum(&parent.path().join("none"), "cpu.weight", |sum| sum).is_err());
    }
}
