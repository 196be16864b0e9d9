//! Mounts the machine's cgroups, from which the JVM, Go, Node.js and other runtimes read their limits.
//!
//! The process has its own cgroup namespace, so each hierarchy is rooted at the machine's cgroup.
#![expect(clippy::disallowed_methods, reason = "accesses cgroupfs, not the data directory")]

use std::ffi::{CStr, CString};
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

use nix::mount::{MntFlags, umount2};

use super::standard_files::ensure_file;
use super::system_mounts::HARDENED_ATTRS;
use super::{attr, io_context, sys};

const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// The cgroup v1 controllers in which each machine has its own cgroup.
const MACHINE_CONTROLLERS: [&str; 4] = ["cpu", "cpuacct", "memory", "pids"];

/// Mounts the machine's cgroups read-only. With `delegate`, mounts cgroup v2 writable, so that systemd can create
/// cgroups for its services.
pub(crate) fn mount_cgroups(delegate: bool) -> io::Result<()> {
    if !Path::new(MOUNT_POINT).is_dir() {
        return Err(io::Error::other("/sys is not accessible on this host"));
    }
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    let hierarchies = v1_hierarchies(&groups);
    if delegate || hierarchies.is_empty() {
        let flags = if delegate { 0 } else { attr::RDONLY };
        return sys::attach_mount(&sys::new_mount(c"cgroup2", &[], HARDENED_ATTRS | flags)?, c"/sys/fs/cgroup");
    }
    let tmpfs = sys::new_mount(c"tmpfs", &[(c"mode", c"755"), (c"size", c"65536")], HARDENED_ATTRS)?;
    sys::attach_mount(&tmpfs, c"/sys/fs/cgroup")?;
    hierarchies.iter().try_for_each(|controllers| mount_hierarchy(controllers))?;
    sys::set_mount_attr(&tmpfs, attr::RDONLY, None)
}

/// Parses `/proc/self/cgroup` and returns the controller list of each relevant v1 hierarchy.
fn v1_hierarchies(groups: &str) -> Vec<&str> {
    let all = groups.lines().filter_map(|line| line.split(':').nth(1));
    all.filter(|controllers| controllers.split(',').any(|name| name == "cpuset" || MACHINE_CONTROLLERS.contains(&name)))
        .collect()
}

fn mount_hierarchy(controllers: &str) -> io::Result<()> {
    let dir = format!("{MOUNT_POINT}/{controllers}");
    fs::create_dir(&dir)?;
    let flags = controllers.split(',').map(CString::new).collect::<Result<Vec<_>, _>>()?;
    let flags: Vec<(&CStr, &CStr)> = flags.iter().map(|flag| (flag.as_c_str(), c"")).collect();
    let hierarchy = io_context(controllers, sys::new_mount(c"cgroup", &flags, HARDENED_ATTRS | attr::RDONLY))?;
    sys::attach_mount(&hierarchy, &CString::new(dir.as_str())?)?;
    if !controllers.split(',').any(|name| MACHINE_CONTROLLERS.contains(&name)) {
        // This is the cpuset hierarchy, where the machine has no cgroup of its own and would see other groups. Java
        // ignores all cgroup limits unless it finds this hierarchy, so expose only `cpuset.cpus`.
        let path = format!("{dir}/cpuset.cpus");
        let cpus = sys::clone_mount(&CString::new(path.as_str())?, false)?;
        umount2(dir.as_str(), MntFlags::MNT_DETACH)?;
        ensure_file(&path, "")?;
        sys::attach_mount(&cpus, &CString::new(path)?)?;
    }
    let mut aliases = controllers.split(',').filter(|name| *name != controllers);
    aliases.try_for_each(|name| symlink(controllers, format!("{MOUNT_POINT}/{name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v1_hierarchies_are_selected_by_controller() {
        let groups = "9:name=systemd:/\n8:pids:/\n6:freezer:/\n3:cpuset:/\n2:cpu,cpuacct:/\n0::/\n";
        assert_eq!(v1_hierarchies(groups), ["pids", "cpuset", "cpu,cpuacct"]);
        assert_eq!(v1_hierarchies("0::/\n"), [""; 0]);
    }
}
