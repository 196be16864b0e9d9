//! Caps, weights and usage of the parent groups: the pool of all machines, and the groups of restricted tenants.
//!
//! A parent's weight is the sum of its machines' guarantees, so that the guarantees also hold against the rest of the
//! host. But a machine that runs while the others are idle gets that whole weight, and would outweigh the daemon. The
//! daemon therefore lowers the pool's weight while the guarantees do not need it: see [`BurstLimits`].
#![expect(clippy::disallowed_methods, reason = "accesses cgroupfs, not the data directory")]

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use fabric::model::Name;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::{Pid, SysconfVar, sysconf};

use super::{Host, groups_in, parents, read_field, read_number, tenant_group, tenant_of, write, write_sum};

/// Combined usage and limits of all machines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pool {
    /// Memory in use, caches included.
    pub memory_bytes: u64,
    /// Processes and threads.
    pub processes: u64,
    pub processes_max: u64,
    /// The highest process and thread count of any restricted tenant.
    pub tenant_processes: u64,
    /// The restricted tenants that have machines here.
    pub tenants: BTreeMap<Name, TenantCpuUsage>,
    /// The number of the node's cores.
    pub cores: u64,
    /// Idle time of the node's cores so far.
    pub idle_micros: u64,
    /// CPU time of all machines so far.
    pub used_micros: u64,
}

impl Pool {
    /// Maximum processes and threads of one restricted tenant.
    pub fn tenant_processes_max(&self) -> u64 {
        self.processes_max / TENANT_DIVISOR
    }
}

/// Combined CPU figures of a restricted tenant's machines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TenantCpuUsage {
    /// In thousandths of a core.
    pub guaranteed_millis: u64,
    /// CPU time so far, in microseconds.
    pub used_micros: u64,
}

/// Limits on what machines use beyond their guarantees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BurstLimits {
    /// Upper limit for the CPU weight with which all machines together compete against host processes, in thousandths
    /// of a core.
    pub cpu_millis: Option<u64>,
    /// The memory that each tenant's machines may use together.
    pub memory_bytes: BTreeMap<Name, u64>,
}

/// One restricted tenant may use `1 / TENANT_DIVISOR` of the pool's process limit.
const TENANT_DIVISOR: u64 = 2;

/// The CPU weight file and scale of a cgroup version.
#[derive(Debug, Clone, Copy)]
pub(super) struct Weights {
    pub file: &'static str,
    /// The weight of one core, which is also the default weight of a host service.
    pub per_core: u64,
    /// `min..=max` is the range that the kernel accepts.
    pub min: u64,
    pub max: u64,
}

impl Weights {
    /// Updates the CPU weight of a machine's parent group. For a restricted tenant's machine, only the tenant's group
    /// is updated and the daemon sets the pool's weight. Otherwise the tenant could undo [`BurstLimits`] by restarting
    /// a machine.
    pub(crate) fn update_parent(self, group: &Path) -> io::Result<()> {
        match parents(group) {
            (Some(tenant), _) => self.update_tenant(tenant),
            (None, all) => self.update_pool(all, None),
        }
    }

    fn update_tenant(self, group: &Path) -> io::Result<()> {
        match write_sum(group, self.file, |sum| sum.clamp(self.min, self.max)) {
            // The kernel rejects a weight while the tenant yields the CPU. The weight is set when that ends.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            result => result,
        }
    }

    /// The weight that a tenant's guarantees amount to, even while it yields the CPU.
    pub(super) fn of_tenant(self, group: &Path) -> Option<u64> {
        let weight = |group: &Path| read_number(&group.join(self.file));
        if is_idle(group) { Some(groups_in(group).iter().filter_map(|it| weight(it)).sum()) } else { weight(group) }
    }

    fn update_pool(self, pool_dir: &Path, max_millis: Option<u64>) -> io::Result<()> {
        let max = max_millis.map_or(self.max, |millis| (millis * self.per_core / 1_000).clamp(self.min, self.max));
        write_sum(pool_dir, self.file, |sum| pool_weight(sum, self.per_core, cores()).min(max))
    }
}

impl Host {
    /// The pool's cgroup directories for memory, processes, CPU weights and CPU time.
    pub(super) fn pool_dirs(&self, prefix: &str) -> [PathBuf; 4] {
        match self {
            Host::V1(mounts) => mounts.pool_mounts(),
            Host::V2(mount) => [mount.as_path(); 4],
        }
        .map(|mount| mount.join(prefix))
    }

    fn weights(&self) -> Weights {
        match self {
            Host::V1(_) => super::v1::WEIGHTS,
            Host::V2(_) => super::v2::WEIGHTS,
        }
    }

    /// Caps a group's memory at `bytes` and returns its usage. If the group already uses more, the cap stays slightly
    /// above its usage, and later calls lower it as the usage drops.
    fn cap_memory(&self, group: &Path, bytes: u64) -> Option<u64> {
        let [used, cap] = match self {
            Host::V1(_) => ["memory.usage_in_bytes", "memory.limit_in_bytes"],
            Host::V2(_) => ["memory.current", "memory.max"],
        }
        .map(|file| group.join(file));
        let (used, current) = (read_number(&used)?, read_number(&cap).unwrap_or(u64::MAX));
        // Round down to 64 KiB, since the kernel stores the cap in whole pages.
        write_if_changed(&cap, bytes.max(current.min(used + used / 8)) & !0xffff);
        Some(used)
    }

    /// See [`crate::traits::MachineResources::limit_pool`].
    pub fn cap_and_measure_pool(&self, prefix: &str, memory_bytes: u64) -> Option<Pool> {
        let [memory, pids, cpu, times] = self.pool_dirs(prefix);
        let count = |group: &Path| read_number(&group.join("pids.current"));
        let memory_bytes = self.cap_memory(&memory, memory_bytes)?;
        let mut pool =
            Pool { memory_bytes, processes: count(&pids)?, processes_max: processes_max(), ..Pool::default() };
        write_if_changed(&pids.join("pids.max"), pool.processes_max);
        for group in groups_in(&pids) {
            let (Some(name), Some(tenant)) = (group.file_name(), tenant_of(&group)) else { continue };
            write_if_changed(&group.join("pids.max"), pool.tenant_processes_max());
            pool.tenant_processes = pool.tenant_processes.max(count(&group).unwrap_or(0));
            pool.tenants.extend(self.cpu_use(&cpu.join(name), &times.join(name)).map(|cpu| (tenant, cpu)));
        }
        let (idle_micros, used_micros) = (idle_micros().unwrap_or(0), self.cpu_micros(&times).unwrap_or(0));
        Some(Pool { cores: own_cores().len() as u64, idle_micros, used_micros, ..pool })
    }

    fn cpu_use(&self, cpu: &Path, times: &Path) -> Option<TenantCpuUsage> {
        Some(TenantCpuUsage { guaranteed_millis: self.guaranteed_millis(cpu)?, used_micros: self.cpu_micros(times)? })
    }

    pub(super) fn guaranteed_millis(&self, tenant_dir: &Path) -> Option<u64> {
        Some(self.weights().of_tenant(tenant_dir)? * 1_000 / self.weights().per_core)
    }

    pub(super) fn cpu_micros(&self, group: &Path) -> Option<u64> {
        match self {
            Host::V1(_) => Some(read_number(&group.join("cpuacct.usage"))? / 1_000),
            Host::V2(_) => read_field(&group.join("cpu.stat"), "usage_usec"),
        }
    }

    fn cpu_dir(&self, prefix: &str) -> PathBuf {
        let [_, _, cpu, _] = self.pool_dirs(prefix);
        cpu
    }

    /// The restricted tenants that have machines here.
    pub(crate) fn tenants(&self, prefix: &str) -> Vec<Name> {
        groups_in(&self.cpu_dir(prefix)).iter().filter_map(|group| tenant_of(group)).collect()
    }

    /// Whether the pool has more than one restricted tenant or unrestricted machine.
    pub(crate) fn is_shared(&self, prefix: &str) -> bool {
        groups_in(&self.cpu_dir(prefix)).len() > 1
    }

    /// The threads of all of a restricted tenant's machines.
    pub(crate) fn threads(&self, prefix: &str, tenant: &Name) -> Vec<u32> {
        let file = if matches!(self, Host::V1(_)) { "tasks" } else { "cgroup.threads" };
        super::read_pids(&self.cpu_dir(prefix).join(tenant_group(tenant)).join(file))
    }

    pub(crate) fn yields_cpu(&self, prefix: &str, tenant: &Name) -> bool {
        is_idle(&self.cpu_dir(prefix).join(tenant_group(tenant)))
    }

    /// Lets a tenant run only when no other machine needs the core, or restores its weight. Has no effect before Linux
    /// 5.15.
    pub(crate) fn set_yields_cpu(&self, prefix: &str, tenant: &Name, yields: bool) {
        let group = self.cpu_dir(prefix).join(tenant_group(tenant));
        if is_idle(&group) != yields && write(&group.join("cpu.idle"), if yields { "1" } else { "0" }).is_ok() {
            let _ = self.weights().update_tenant(&group);
        }
    }

    /// See [`crate::traits::MachineResources::set_burst_limits`]. Errors are ignored, since a group may have been
    /// removed along with its last machine.
    pub fn apply_burst_limits(&self, prefix: &str, limits: &BurstLimits) {
        let [memory, _, cpu, _] = self.pool_dirs(prefix);
        let _ = self.weights().update_pool(&cpu, limits.cpu_millis);
        for (tenant, bytes) in &limits.memory_bytes {
            self.cap_memory(&memory.join(tenant_group(tenant)), *bytes);
        }
    }

    /// The number of processes and threads in a machine's group.
    pub fn process_count(&self, prefix: &str, name: &str) -> u64 {
        read_number(&self.pool_dirs(prefix)[1].join(name).join("pids.current")).unwrap_or(0)
    }
}

/// Writes `number` unless the file already has it. Ignores errors: the group may have been removed with its last
/// machine.
fn write_if_changed(file: &Path, number: u64) {
    if read_number(file) != Some(number) {
        let _ = write(file, number.to_string());
    }
}

/// Raises a tenant's memory cap to at least `min`, so that a new machine can use its guaranteed memory before the
/// daemon next updates the cap.
pub(super) fn raise_cap(cap: &Path, min: u64) -> io::Result<()> {
    if read_number(cap).is_some_and(|current| current < min) { write(cap, min.to_string()) } else { Ok(()) }
}

fn is_idle(group: &Path) -> bool {
    read_number(&group.join("cpu.idle")) == Some(1)
}

/// The cores that this process may run on.
fn own_cores() -> Vec<usize> {
    let Ok(own) = sched_getaffinity(Pid::from_raw(0)) else { return Vec::new() };
    (0..CpuSet::count()).filter(|core| own.is_set(*core) == Ok(true)).collect()
}

/// Idle time of the node's cores so far.
pub(crate) fn idle_micros() -> Option<u64> {
    let own = own_cores();
    let ticks = idle_ticks(&std::fs::read_to_string("/proc/stat").ok()?, |core| own.contains(&core));
    Some(ticks * (1_000_000 / u64::try_from(sysconf(SysconfVar::CLK_TCK).ok()??).ok()?))
}

/// Sums the idle and iowait ticks in `/proc/stat` for the cores selected by `is_own`.
fn idle_ticks(stat: &str, is_own: impl Fn(usize) -> bool) -> u64 {
    let cores = stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' '));
    let own = cores.filter(|(core, _)| core.parse().is_ok_and(&is_own));
    own.flat_map(|(_, ticks)| ticks.split(' ').skip(3).take(2).filter_map(|ticks| ticks.parse::<u64>().ok())).sum()
}

/// Sets a machine's process limit. Also sets the limit of its tenant's group, so that it applies before the tenant's
/// first process starts.
pub(super) fn cap_processes(group: &Path, max: u32) -> io::Result<()> {
    if let (Some(tenant), all) = parents(group) {
        let pool_max = read_number(&all.join("pids.max")).unwrap_or_else(processes_max);
        write(&tenant.join("pids.max"), (pool_max / TENANT_DIVISOR).to_string())?;
    }
    write(&group.join("pids.max"), max.to_string())
}

/// Process limit for all machines together. A quarter of the host's limit is left for the node and everything else.
fn processes_max() -> u64 {
    let rlimit = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NPROC).ok().map(|(max, _)| max);
    let sysctls = ["pid_max", "threads-max"].map(|name| read_number(&Path::new("/proc/sys/kernel").join(name)));
    sysctls.into_iter().chain([rlimit]).flatten().min().unwrap_or(32_768) / 4 * 3
}

/// Cores that this process may use, considering its CPU quota.
fn cores() -> u64 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64)
}

/// Computes the CPU weight of the pool, given the `sum` of its machines' guaranteed weights. The rest of the host is
/// modelled as one service with the weight `per_core`.
///
/// The result is high enough for machines to get their guarantees when that service is busy, but leaves at least a
/// tenth of the host to host services, which include the daemon. It is never below `per_core`, since machines may use
/// more than their guarantees.
fn pool_weight(sum: u64, per_core: u64, cores: u64) -> u64 {
    let host = per_core * cores;
    let left = host.saturating_sub(sum).max(host / 10).clamp(1, per_core);
    (sum.saturating_mul(per_core) / left).max(per_core)
}

#[cfg(test)]
mod tests {
    use fabric::MachineId;

    use super::super::{create_group, group_name, machine_of};
    use super::*;

    #[test]
    fn guarantees_hold_beside_a_busy_service() {
        for (guaranteed, cores) in [(10, 1), (90, 1), (150, 2), (180, 2), (100, 8), (700, 8), (6_300, 64)] {
            let weight = pool_weight(guaranteed, 100, cores);
            // The pool's CPU share when competing with one busy service, in hundredths of a core.
            let share = 100 * cores * weight / (weight + 100);
            assert!(share >= guaranteed, "{guaranteed} of {cores} cores: {share}");
        }
        assert_eq!(pool_weight(150, 100, 2), 300);
        assert_eq!(pool_weight(1_536, 1_024, 2), 3_072, "shares of version 1 mean the same");
        assert_eq!(pool_weight(0, 100, 4), 100);
        assert_eq!(pool_weight(200, 100, 2), 1_000, "a host that is given away whole keeps a tenth");
    }

    #[test]
    fn restricted_tenant_gets_half_of_the_process_limit() {
        let mount = tempfile::tempdir().unwrap();
        let (all, acme) = (mount.path().join("all"), "acme".parse().unwrap());
        let names = [group_name(MachineId([1; 16]), None), group_name(MachineId([2; 16]), Some(&acme))];
        // A machine may create subgroups with any name.
        names.iter().for_each(|name| create_group(&all.join(name).join("tenant-own")).unwrap());
        write(&all.join("pids.max"), "900").unwrap();
        names.iter().for_each(|name| cap_processes(&all.join(name), 1_024).unwrap());
        let caps = ["", "tenant-acme", &names[0], &names[1]].map(|name| read_number(&all.join(name).join("pids.max")));
        assert_eq!(caps, [900, 450, 1_024, 1_024].map(Some));
        assert_eq!(Host::V2(mount.path().to_owned()).group_names("all"), names);
        assert_eq!(machine_of(&names[1]), MachineId([2; 16]).to_string());
    }

    #[test]
    fn tenant_cap_follows_usage_and_rises_for_guarantees() {
        let mount = tempfile::tempdir().unwrap();
        let (host, tenant) = (Host::V2(mount.path().to_owned()), mount.path().join("all/tenant-acme"));
        create_group(&tenant).unwrap();
        let limits = BurstLimits { cpu_millis: None, memory_bytes: [("acme".parse().unwrap(), 32 << 20)].into() };
        let cap = || read_number(&tenant.join("memory.max")).map(|bytes| bytes >> 20);
        for (used, wanted) in [(80, 90), (88, 90), (8, 32)] {
            write(&tenant.join("memory.current"), (used << 20).to_string()).unwrap();
            host.apply_burst_limits("all", &limits);
            assert_eq!(cap(), Some(wanted));
        }
        [64, 48].into_iter().for_each(|min| raise_cap(&tenant.join("memory.max"), min << 20).unwrap());
        assert_eq!(cap(), Some(64));
    }

    #[test]
    fn only_the_nodes_own_cores_count_as_idle() {
        let stat = "cpu  9 9 9 330 33 9\ncpu0 1 1 1 10 1 1\ncpu1 1 1 1 20 2 1\ncpu12 1 1 1 300 30 1\nctxt 1 1 1 1 1\n";
        assert_eq!(idle_ticks(stat, |core| core != 1), 341);
    }
}
