//! Control groups, version 1: a hierarchy per controller.
#![expect(clippy::disallowed_methods, reason = "accesses cgroupfs, not the data directory")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use fabric::model::Resources;

use super::pool::{Weights, cap_processes, raise_cap};
use super::{
    DetectError, Group, Usage, create_group, parents, read_field, read_number, read_pids, remove_group, with_path,
    write,
};

/// The allocation that fails is not charged, so the peak usage can stay this far below the limit.
const PEAK_MARGIN_BYTES: u64 = 256 << 10;
/// A process that forks before it is moved leaves a child for the next pass.
const REPAIR_PASSES_MAX: usize = 16;

/// Where the controllers are mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mounts {
    cpu: PathBuf,
    cpuacct: PathBuf,
    memory: PathBuf,
    pids: PathBuf,
    freezer: PathBuf,
    /// Optional. Without it, disk traffic is not limited.
    blkio: Option<PathBuf>,
}

impl Mounts {
    /// Parses `/proc/self/mountinfo`.
    pub(super) fn find(mountinfo: &str) -> Result<Self, DetectError> {
        let mut missing = vec![];
        let mount_of = |controller: &str| {
            mountinfo.lines().find_map(|line| {
                let (left, right) = line.split_once(" - ")?;
                let mut right = right.split(' ');
                let options = (right.next()? == "cgroup").then(|| right.nth(1))??;
                let mount = left.split(' ').nth(4)?;
                options.split(',').any(|option| option == controller).then(|| PathBuf::from(mount))
            })
        };
        let mut find = |controller: &'static str| {
            mount_of(controller).unwrap_or_else(|| {
                missing.push(controller);
                PathBuf::new()
            })
        };
        let mut mounts = Mounts {
            cpu: find("cpu"),
            cpuacct: find("cpuacct"),
            memory: find("memory"),
            pids: find("pids"),
            freezer: find("freezer"),
            blkio: None,
        };
        // Processes join a different group in this hierarchy, so it must be separate from the others.
        mounts.blkio = mount_of("blkio").filter(|mount| !mounts.distinct().contains(mount));
        if missing.is_empty() { Ok(mounts) } else { Err(DetectError::Missing { controllers: missing }) }
    }

    /// The distinct mounts; several controllers may share one.
    pub(super) fn distinct(&self) -> Vec<PathBuf> {
        let mut all =
            vec![self.cpu.clone(), self.cpuacct.clone(), self.memory.clone(), self.pids.clone(), self.freezer.clone()];
        all.extend(self.blkio.clone());
        all.sort();
        all.dedup();
        all
    }

    /// The mounts for memory, processes, weights and CPU time.
    pub(super) fn pool_mounts(&self) -> [&Path; 4] {
        [&self.memory, &self.pids, &self.cpu, &self.cpuacct]
    }

    pub(super) fn blkio(&self) -> Option<&Path> {
        self.blkio.as_deref()
    }

    pub(super) fn freezer(&self) -> &Path {
        &self.freezer
    }

    pub(super) fn group(&self, prefix: &str, name: &str) -> V1Group {
        let group_dir = |mount: &Path| mount.join(prefix).join(name);
        V1Group {
            dirs: self.distinct().iter().map(|mount| group_dir(mount)).collect(),
            cpu: group_dir(&self.cpu),
            cpuacct: group_dir(&self.cpuacct),
            memory: group_dir(&self.memory),
            pids: group_dir(&self.pids),
            freezer: group_dir(&self.freezer),
            blkio: self.blkio().map(group_dir),
        }
    }
}

/// One machine's cgroup directories, one per controller.
#[derive(Debug)]
pub(super) struct V1Group {
    dirs: Vec<PathBuf>,
    cpu: PathBuf,
    cpuacct: PathBuf,
    memory: PathBuf,
    pids: PathBuf,
    freezer: PathBuf,
    blkio: Option<PathBuf>,
}

pub(super) fn is_freezing(group: &Path) -> bool {
    std::fs::read_to_string(group.join("freezer.state")).is_ok_and(|state| state.trim() == "FREEZING")
}

const PERIOD_MICROS: u64 = 100_000;
pub(super) const WEIGHTS: Weights = Weights { file: "cpu.shares", per_core: 1_024, min: 2, max: 262_144 };

impl Group for V1Group {
    fn create(&self, limits: &Resources) -> io::Result<()> {
        self.dirs.iter().try_for_each(|dir| create_group(dir))?;
        let shares = (u64::from(limits.cpu_millis) * WEIGHTS.per_core / 1000).max(WEIGHTS.min);
        write(&self.cpu.join("cpu.shares"), shares.to_string())?;
        WEIGHTS.update_parent(&self.cpu)?;
        if let Some(cap) = limits.burst_cpu_millis {
            let quota = (u64::from(cap) * PERIOD_MICROS / 1000).max(1000);
            write(&self.cpu.join("cpu.cfs_period_us"), PERIOD_MICROS.to_string())?;
            write(&self.cpu.join("cpu.cfs_quota_us"), quota.to_string())?;
        }
        write(&self.memory.join("memory.soft_limit_in_bytes"), limits.memory_bytes.to_string())?;
        if let (Some(tenant), _) = parents(&self.memory) {
            // Estimate the other machines' guarantees from current usage, since newer kernels do not report soft
            // limits.
            let used = read_number(&tenant.join("memory.usage_in_bytes")).unwrap_or(0);
            raise_cap(&tenant.join("memory.limit_in_bytes"), used + limits.memory_bytes)?;
        }
        if let Some(cap) = limits.burst_memory_bytes {
            write(&self.memory.join("memory.limit_in_bytes"), cap.to_string())?;
            // The file is absent if the kernel does not account swap.
            let _ = write(&self.memory.join("memory.memsw.limit_in_bytes"), cap.to_string());
        }
        cap_processes(&self.pids, limits.pids_max)
    }

    fn repair(&self, limits: &Resources) -> io::Result<()> {
        if !self.dirs.iter().all(|dir| dir.exists()) {
            self.create(limits)?;
        }
        // systemd does not manage the freezer hierarchy, so that group still has all processes.
        let all = self.freezer.join("cgroup.procs");
        self.task_files().iter().try_for_each(|file| add_missing_processes(&all, &file.with_file_name("cgroup.procs")))
    }

    fn resize_memory(&self, cap_bytes: u64) -> io::Result<()> {
        let (cap, with_swap) = (cap_bytes.to_string(), self.memory.join("memory.memsw.limit_in_bytes"));
        // memsw must stay >= the memory limit, so write it before (to grow) and after (to shrink). The file is absent
        // if the kernel does not account swap.
        let _ = write(&with_swap, &cap);
        write(&self.memory.join("memory.limit_in_bytes"), &cap)?;
        let _ = write(&with_swap, &cap);
        Ok(())
    }

    fn task_files(&self) -> Vec<PathBuf> {
        // Disk limits do not apply to subgroups, so a restricted tenant's processes join the tenant's group. The
        // machine's empty group keeps that one from being removed. Machines started by version 0.4 have neither.
        let blkio = self.blkio.as_deref().filter(|dir| dir.exists()).map(|dir| parents(dir).0.unwrap_or(dir));
        let others = self.dirs.iter().map(PathBuf::as_path).filter(|dir| Some(*dir) != self.blkio.as_deref());
        others.chain(blkio).map(|dir| dir.join("tasks")).collect()
    }

    fn dir_for_clone3(&self) -> Option<File> {
        None
    }

    fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        write(&self.freezer.join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" })
    }

    fn is_frozen(&self) -> io::Result<bool> {
        // The kernel changes the state from FREEZING to FROZEN when the file is read after the last process has
        // stopped.
        let frozen = std::fs::read_to_string(self.freezer.join("freezer.state"))?.trim() == "FROZEN";
        if !frozen {
            // A process in the middle of a fork may have missed the freeze; repeating it catches that process.
            self.set_frozen(true)?;
        }
        Ok(frozen)
    }

    fn processes(&self) -> Vec<u32> {
        let mut pids: Vec<u32> = self.dirs.iter().flat_map(|dir| read_pids(&dir.join("cgroup.procs"))).collect();
        pids.sort();
        pids.dedup();
        pids
    }

    fn usage(&self) -> Usage {
        Usage {
            cpu_micros: read_number(&self.cpuacct.join("cpuacct.usage")).unwrap_or(0) / 1000,
            memory_bytes: read_number(&self.memory.join("memory.usage_in_bytes")).unwrap_or(0),
        }
    }

    fn oom_kills(&self) -> u64 {
        read_field(&self.memory.join("memory.oom_control"), "oom_kill").unwrap_or(0)
    }

    fn has_hit_cap(&self) -> bool {
        ["memory", "memory.memsw"].iter().any(|counter| has_reached_limit(&self.memory, counter))
    }

    fn remove(&self) -> io::Result<()> {
        let existed = self.dirs.iter().any(|dir| dir.exists());
        self.dirs.iter().try_for_each(|dir| remove_group(dir))?;
        if existed {
            // Best effort: the parent may be gone, and the next machine start corrects its CPU weight.
            let _ = WEIGHTS.update_parent(&self.cpu);
        }
        Ok(())
    }
}

/// Adds the processes of one `cgroup.procs` file to another, in a different hierarchy.
fn add_missing_processes(from: &Path, to: &Path) -> io::Result<()> {
    for _ in 0..REPAIR_PASSES_MAX {
        let mut missing = read_pids(from);
        if !missing.is_empty() {
            let present: BTreeSet<u32> = read_pids(to).into_iter().collect();
            missing.retain(|pid| !present.contains(pid));
        }
        if missing.is_empty() {
            break;
        }
        for pid in missing {
            match std::fs::write(to, pid.to_string()) {
                Err(error) if error.raw_os_error() != Some(libc::ESRCH) => return Err(with_path(to, &error)),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Also checks the peak usage, because some kernels, such as Linux 6.18, count no failures at the `memsw` limit.
fn has_reached_limit(group: &Path, counter: &str) -> bool {
    let read = |name: &str| read_number(&group.join(format!("{counter}.{name}")));
    let peak_and_limit = read("max_usage_in_bytes").zip(read("limit_in_bytes"));
    read("failcnt") > Some(0) || peak_and_limit.is_some_and(|(peak, limit)| peak + PEAK_MARGIN_BYTES >= limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reached_limit_is_detected_without_a_failure_count() {
        let group = tempfile::tempdir().unwrap();
        assert!(!has_reached_limit(group.path(), "memory.memsw"));
        let limit: u64 = 64 << 20;
        for (failures, peak, expected) in [(0, limit, true), (0, limit - 4096, true), (0, 4096, false), (1, 0, true)] {
            for (name, value) in [("failcnt", failures), ("max_usage_in_bytes", peak), ("limit_in_bytes", limit)] {
                write(&group.path().join(format!("memory.memsw.{name}")), value.to_string()).unwrap();
            }
            assert_eq!(has_reached_limit(group.path(), "memory.memsw"), expected, "{failures} failures, peak {peak}");
        }
    }

    #[test]
    fn repair_restores_a_deleted_group_with_its_limit_and_process() {
        let root = tempfile::tempdir().unwrap();
        let [cpu, cpuacct, memory, pids, freezer] =
            ["cpu", "cpuacct", "memory", "pids", "freezer"].map(|name| root.path().join(name));
        let mounts = Mounts { cpu, cpuacct, memory, pids, freezer, blkio: None };
        let group = mounts.group("node", "machine");
        let limits = Resources { burst_cpu_millis: Some(500), ..Resources::default() };
        group.create(&limits).unwrap();
        write(&group.freezer.join("cgroup.procs"), "42\n").unwrap();
        std::fs::remove_dir_all(&mounts.cpu).unwrap();
        group.repair(&limits).unwrap();
        assert_eq!(read_number(&group.cpu.join("cpu.cfs_quota_us")), Some(50_000));
        for dir in &group.dirs {
            assert_eq!(read_pids(&dir.join("cgroup.procs")), [42], "{}", dir.display());
        }
    }

    #[test]
    fn mounts_are_found_by_their_controllers() {
        let line =
            |mount: &str, options: &str| format!("30 24 0:27 / {mount} rw,relatime - cgroup cgroup rw,{options}\n");
        let mut text = "29 24 0:26 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n".to_owned();
        text += &line("/cg/cpu,cpuacct", "cpu,cpuacct");
        text += &line("/cg/memory", "memory");
        text += &line("/cg/pids", "pids");
        assert_eq!(Mounts::find(&text).unwrap_err().to_string(), "missing cgroup controllers: freezer");
        text += &line("/cg/freezer", "freezer");
        let mounts = Mounts::find(&text).unwrap();
        assert_eq!(mounts.cpuacct, Path::new("/cg/cpu,cpuacct"));
        assert_eq!(mounts.distinct().len(), 4);
        assert_eq!(mounts.group("p", "m").memory, Path::new("/cg/memory/p/m"));
    }
}
