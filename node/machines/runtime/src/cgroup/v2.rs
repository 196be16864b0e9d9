//! Control groups, version 2: one hierarchy. On a version 1 host, test this with `make test-hosts`.
#![expect(clippy::disallowed_methods, reason = "accesses cgroupfs, not the data directory")]

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use fabric::model::Resources;

use super::pool::{Weights, cap_processes, raise_cap};
use super::threads::{ThreadState, have_halted};
use super::{
    Group, Usage, create_group, groups_in, parents, read_field, read_number, read_pids, remove_group, write, write_sum,
};

const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

/// The mount of the hierarchy, if it has the controllers that machines need.
pub(super) fn find_mount(mountinfo: &str) -> Option<PathBuf> {
    mountinfo.lines().find_map(|line| {
        let (left, right) = line.split_once(" - ")?;
        let mount = (right.split(' ').next()? == "cgroup2").then(|| left.split(' ').nth(4))??;
        let controllers = std::fs::read_to_string(Path::new(mount).join("cgroup.controllers")).ok()?;
        let has = |wanted: &&str| controllers.split_whitespace().any(|have| have == *wanted);
        CONTROLLERS.iter().all(has).then(|| PathBuf::from(mount))
    })
}

pub(super) fn group(mount: &Path, prefix: &str, name: &str) -> V2Group {
    V2Group { mount: mount.to_owned(), dir: mount.join(prefix).join(name) }
}

fn is_freeze_requested(group: &Path) -> bool {
    read_number(&group.join("cgroup.freeze")) == Some(1)
}

/// `None` if the group does not exist.
fn is_frozen(group: &Path) -> Option<bool> {
    let is_reported = read_field(&group.join("cgroup.events"), "frozen")? == 1;
    let is_halted = || have_halted(&read_pids(&group.join("cgroup.threads")), ThreadState::read);
    // The request is read twice, since another process may thaw the group meanwhile.
    Some(is_reported || (is_freeze_requested(group) && is_halted() && is_freeze_requested(group)))
}

pub(super) fn is_freezing(group: &Path) -> bool {
    is_freeze_requested(group) && is_frozen(group) == Some(false)
}

/// The group of one machine.
#[derive(Debug)]
pub(super) struct V2Group {
    mount: PathBuf,
    dir: PathBuf,
}

const PERIOD_MICROS: u64 = 100_000;

/// Enables the controllers for the groups below `group`, if they are not enabled yet.
fn enable_controllers(group: &Path) -> io::Result<()> {
    let file = group.join("cgroup.subtree_control");
    let have = std::fs::read_to_string(&file).unwrap_or_default();
    if !have.split_whitespace().any(|have| have == "io") {
        // The `io` controller is optional.
        let _ = write(&file, "+io");
    }
    let missing: Vec<String> = CONTROLLERS
        .iter()
        .filter(|wanted| !have.split_whitespace().any(|have| have == **wanted))
        .map(|wanted| format!("+{wanted}"))
        .collect();
    if missing.is_empty() { Ok(()) } else { write(&file, missing.join(" ")) }
}

pub(super) fn enable_root_controllers(mount: &Path) {
    let file = mount.join("cgroup.subtree_control");
    let read = || std::fs::read_to_string(&file).unwrap_or_default();
    let before = read();
    // Each supervisor tries again, and reports the error.
    let _ = enable_controllers(mount);
    fabric::host_changes::record(&file.to_string_lossy(), &before, &read());
}

/// Converts a CPU guarantee to `cpu.weight`: 100 per core, within 1 to 10,000.
fn cpu_weight(cpu_millis: u32) -> u64 {
    (u64::from(cpu_millis) * WEIGHTS.per_core / 1000).clamp(WEIGHTS.min, WEIGHTS.max)
}

pub(super) const WEIGHTS: Weights = Weights { file: "cpu.weight", per_core: 100, min: 1, max: 10_000 };
/// Maximum value of `io.bfq.weight`, the weight file of the BFQ I/O scheduler.
const BFQ_WEIGHT_MAX: u64 = 1_000;

/// Only has an effect if the host shares its disks by weight, with BFQ or io.cost.
fn set_io_weight(group: &Path, weight: u64) {
    let _ = write(&group.join("io.weight"), weight.to_string());
    let _ = write(&group.join("io.bfq.weight"), weight.min(BFQ_WEIGHT_MAX).to_string());
}

/// Sets the I/O and memory guarantees of a tenant's group from its machines. Its CPU weight must already be set.
fn update_tenant_guarantees(group: &Path) -> io::Result<()> {
    set_io_weight(group, WEIGHTS.of_tenant(group).unwrap_or(WEIGHTS.per_core));
    write_sum(group, "memory.low", |sum| sum)?;
    raise_cap(&group.join("memory.max"), read_number(&group.join("memory.low")).unwrap_or(0))
}

impl V2Group {
    /// Creates the group and enables the controllers in its ancestors. The directory is created first, because that
    /// stops an exiting machine from removing the otherwise empty ancestors.
    fn init(&self) -> io::Result<()> {
        create_group(&self.dir)?;
        let (tenant, all) = parents(&self.dir);
        [&self.mount, all].into_iter().chain(tenant).try_for_each(enable_controllers)
    }

    /// Updates the parent groups' guarantees, which limit how much of a machine's guarantee takes effect. A parent's
    /// `memory.low` is exactly the sum of its children's: with `memory_recursiveprot`, any surplus would protect the
    /// machines' page caches.
    fn update_parents(&self) -> io::Result<()> {
        self.migrate_memory_min();
        let (tenant, all) = parents(&self.dir);
        let result = WEIGHTS.update_parent(&self.dir).and(tenant.map_or(Ok(()), update_tenant_guarantees));
        write_sum(all, "memory.low", |sum| sum).and(result)
    }

    /// Converts `memory.min` to `memory.low` for running machines that were started by an earlier version.
    fn migrate_memory_min(&self) {
        let (_, all) = parents(&self.dir);
        for group in groups_in(all) {
            let (guarantee, floor) = (group.join("memory.low"), group.join("memory.min"));
            let Some(bytes) = read_number(&floor).filter(|bytes| *bytes > 0) else { continue };
            // Do not overwrite a `memory.low` that is already set. Errors are ignored, since the machine may just have
            // exited.
            if read_number(&guarantee) == Some(0) {
                let _ = write(&guarantee, bytes.to_string());
            }
            let _ = write(&floor, "0");
        }
        let _ = write(&all.join("memory.min"), "0");
    }
}

impl Group for V2Group {
    fn create(&self, limits: &Resources) -> io::Result<()> {
        self.init()?;
        write(&self.dir.join("cpu.weight"), cpu_weight(limits.cpu_millis).to_string())?;
        set_io_weight(&self.dir, cpu_weight(limits.cpu_millis));
        if let Some(cap) = limits.burst_cpu_millis {
            let quota = (u64::from(cap) * PERIOD_MICROS / 1000).max(1000);
            write(&self.dir.join("cpu.max"), format!("{quota} {PERIOD_MICROS}"))?;
        }
        write(&self.dir.join("memory.low"), limits.memory_bytes.to_string())?;
        self.update_parents()?;
        if let Some(cap) = limits.burst_memory_bytes {
            write(&self.dir.join("memory.max"), cap.to_string())?;
            // The file is absent if the kernel does not account swap.
            let _ = write(&self.dir.join("memory.swap.max"), "0");
        }
        cap_processes(&self.dir, limits.pids_max)
    }

    fn resize_memory(&self, cap_bytes: u64) -> io::Result<()> {
        let (soft, cap) = (self.dir.join("memory.high"), cap_bytes.to_string());
        // Try the new cap as `memory.high` first, which only reclaims memory and throttles processes. Setting
        // `memory.max` below the current usage would kill them.
        write(&soft, &cap)?;
        let fits = read_number(&self.dir.join("memory.current")).is_none_or(|used| used <= cap_bytes);
        let set = match fits {
            true => write(&self.dir.join("memory.max"), &cap),
            false => Err(io::ErrorKind::ResourceBusy.into()),
        };
        set.and(write(&soft, "max"))
    }

    fn task_files(&self) -> Vec<PathBuf> {
        vec![self.dir.join("cgroup.procs")]
    }

    fn dir_for_clone3(&self) -> Option<File> {
        File::open(&self.dir).ok()
    }

    fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        write(&self.dir.join("cgroup.freeze"), if frozen { "1" } else { "0" })
    }

    fn is_frozen(&self) -> io::Result<bool> {
        is_frozen(&self.dir).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn processes(&self) -> Vec<u32> {
        read_pids(&self.dir.join("cgroup.procs"))
    }

    fn usage(&self) -> Usage {
        Usage {
            cpu_micros: read_field(&self.dir.join("cpu.stat"), "usage_usec").unwrap_or(0),
            memory_bytes: read_number(&self.dir.join("memory.current")).unwrap_or(0),
        }
    }

    fn oom_kills(&self) -> u64 {
        read_field(&self.dir.join("memory.events"), "oom_kill").unwrap_or(0)
    }

    fn has_hit_cap(&self) -> bool {
        read_field(&self.dir.join("memory.events"), "oom") > Some(0)
    }

    fn remove(&self) -> io::Result<()> {
        remove_group(&self.dir)?;
        // Best effort: the parents may be gone, and the next machine start corrects their guarantees.
        let _ = self.update_parents();
        Ok(())
    }

    fn kill(&self) {
        // Frozen processes are killed, too.
        let _ = write(&self.dir.join("cgroup.kill"), "1");
        let _ = self.set_frozen(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_keep_proportions_within_the_kernels_range() {
        assert_eq!((cpu_weight(1), cpu_weight(1000), cpu_weight(4000), cpu_weight(1_024_000)), (1, 100, 400, 10_000));
    }

    #[test]
    fn halted_threads_confirm_only_a_requested_freeze() {
        use nix::sys::wait::{Id, WaitPidFlag, waitid};
        let (group, mut child) = (tempfile::tempdir().unwrap(), std::process::Command::new("true").spawn().unwrap());
        let pid = nix::unistd::Pid::from_raw(child.id().cast_signed());
        waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).unwrap();
        let check = |freeze: &str, thread: nix::unistd::Pid| {
            write(&group.path().join("cgroup.events"), "populated 1\nfrozen 0\n").unwrap();
            write(&group.path().join("cgroup.freeze"), freeze).unwrap();
            write(&group.path().join("cgroup.threads"), thread.to_string()).unwrap();
            is_frozen(group.path()).unwrap()
        };
        assert_eq!([check("1", pid), check("0", pid), check("1", nix::unistd::gettid())], [true, false, false]);
        child.wait().unwrap();
    }

    #[test]
    fn legacy_memory_floors_become_guarantees() {
        let mount = tempfile::tempdir().unwrap();
        let path = |name: &str, file: &str| mount.path().join("all").join(name).join(file);
        for (name, low, min) in [("earlier", 0, 64), ("resized", 32, 64), ("later", 16, 0)] {
            std::fs::create_dir_all(mount.path().join("all").join(name)).unwrap();
            write(&path(name, "memory.low"), low.to_string()).unwrap();
            write(&path(name, "memory.min"), min.to_string()).unwrap();
        }
        group(mount.path(), "all", "later").migrate_memory_min();
        let number = |name: &str, file: &str| read_number(&path(name, file));
        assert_eq!(["earlier", "resized", "later"].map(|name| number(name, "memory.low")), [64, 32, 16].map(Some));
        assert_eq!(["earlier", "resized", "later"].map(|name| number(name, "memory.min")), [0; 3].map(Some));
    }
}
