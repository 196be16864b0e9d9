//! A machine's virtual file systems: /proc, /sys, /dev and tmpfs mounts.
#![expect(clippy::disallowed_methods, reason = "works inside the machine's root, not in the data directory")]

use std::ffi::{CStr, CString};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::Path;

use fabric::model::{Init, MachineOptions, NODE_SOCKETS_DIR, TmpfsMount};

use super::standard_files::{ensure_dir, ensure_file};
use super::{attr, io_context, sys};
use crate::limits::SHM_BYTES;

/// Mount attributes for file systems without executables.
pub(crate) const HARDENED_ATTRS: u64 = attr::NOSUID | attr::NODEV | attr::NOEXEC;

/// Mounts that are created while the host's are still visible, and attached after `pivot_root`.
pub(crate) struct SystemMounts {
    proc: OwnedFd,
    sysfs: Option<OwnedFd>,
    dev: OwnedFd,
    pts: OwnedFd,
    shm: OwnedFd,
    mqueue: OwnedFd,
    devices: Vec<(&'static CStr, OwnedFd)>,
}

impl SystemMounts {
    /// Creates the mounts. `shm_bytes` is the size of /dev/shm. A `restricted` machine is limited to 64 PTYs, since all
    /// machines share the host's PTY limit.
    pub(crate) fn create(shm_bytes: Option<u64>, restricted: bool) -> io::Result<Self> {
        // The kernel lets a user namespace mount proc or sysfs only while an unmasked one is visible.
        let size = CString::new(shm_bytes.unwrap_or(SHM_BYTES).to_string())?;
        let terminals = if restricted { c"64" } else { c"1048576" };
        Ok(SystemMounts {
            proc: sys::new_mount(c"proc", &[], HARDENED_ATTRS)?,
            // This fails if the host's own sysfs is masked, as when the node runs in a container. The machine then has
            // no /sys.
            sysfs: sys::new_mount(c"sysfs", &[], HARDENED_ATTRS | attr::RDONLY).ok(),
            dev: sys::new_mount(c"tmpfs", &[(c"mode", c"755"), (c"size", c"65536")], attr::NOSUID | attr::NOEXEC)?,
            pts: sys::new_mount(
                c"devpts",
                &[
                    (c"newinstance", c""),
                    (c"ptmxmode", c"0666"),
                    (c"mode", c"0620"),
                    (c"gid", c"5"),
                    (c"max", terminals),
                ],
                attr::NOSUID | attr::NOEXEC,
            )?,
            shm: sys::new_mount(c"tmpfs", &[(c"mode", c"1777"), (c"size", size.as_c_str())], HARDENED_ATTRS)?,
            mqueue: sys::new_mount(c"mqueue", &[], HARDENED_ATTRS)?,
            devices: [c"/dev/null", c"/dev/zero", c"/dev/full", c"/dev/random", c"/dev/urandom", c"/dev/tty"]
                .into_iter()
                .map(|path| Ok((path, io_context(path.to_string_lossy(), sys::clone_mount(path, false))?)))
                .collect::<io::Result<_>>()?,
        })
    }

    pub(crate) fn attach(&self) -> io::Result<()> {
        for dir in ["/proc", "/sys", "/dev"] {
            ensure_dir(dir, 0o755)?;
        }
        let mount_at =
            |path: &CStr, mount: &OwnedFd| io_context(path.to_string_lossy(), sys::attach_mount(mount, path));
        mount_at(c"/proc", &self.proc)?;
        if let Some(sysfs) = &self.sysfs {
            mount_at(c"/sys", sysfs)?;
        }
        mount_at(c"/dev", &self.dev)?;
        for dir in ["/dev/pts", "/dev/shm", "/dev/mqueue"] {
            ensure_dir(dir, 0o755)?;
        }
        mount_at(c"/dev/pts", &self.pts)?;
        mount_at(c"/dev/shm", &self.shm)?;
        mount_at(c"/dev/mqueue", &self.mqueue)?;
        for (path, device) in &self.devices {
            io_context(path.to_string_lossy(), ensure_file(&path.to_string_lossy(), ""))?;
            mount_at(path, device)?;
        }
        let links = [
            ("pts/ptmx", "/dev/ptmx"),
            ("/proc/self/fd", "/dev/fd"),
            ("/proc/self/fd/0", "/dev/stdin"),
            ("/proc/self/fd/1", "/dev/stdout"),
            ("/proc/self/fd/2", "/dev/stderr"),
        ];
        links.iter().try_for_each(|(to, link)| io_context(link, symlink(to, link)))
    }
}

/// Attaches host devices at their configured paths.
pub(crate) fn attach_devices(devices: &[(String, OwnedFd)]) -> io::Result<()> {
    for (path, device) in devices {
        let parent = Path::new(path).parent().unwrap_or(Path::new("/dev"));
        io_context(path, fs::create_dir_all(parent).and_then(|()| ensure_file(path, "")))?;
        io_context(path, sys::attach_mount(device, &CString::new(path.as_str())?))?;
    }
    Ok(())
}

/// Mounts the node's socket directory read-only, which still allows connecting.
pub(crate) fn attach_sockets(sockets: &OwnedFd) -> io::Result<()> {
    io_context(NODE_SOCKETS_DIR, sys::set_mount_attr(sockets, HARDENED_ATTRS | attr::RDONLY, None))?;
    io_context(NODE_SOCKETS_DIR, fs::create_dir_all(NODE_SOCKETS_DIR))?;
    io_context(NODE_SOCKETS_DIR, sys::attach_mount(sockets, &CString::new(NODE_SOCKETS_DIR)?))
}

/// The tmpfs mounts that systemd requires, with their modes.
const SYSTEMD_TMPFS: [(&str, &str); 3] = [("/run", "755"), ("/run/lock", "1777"), ("/tmp", "1777")];

pub(crate) fn tmpfs_mounts(options: &MachineOptions) -> impl Iterator<Item = TmpfsMount> + '_ {
    let systemd =
        SYSTEMD_TMPFS.into_iter().filter(move |_| options.init == Init::Systemd).map(|(path, mode)| TmpfsMount {
            path: path.to_owned(),
            options: vec![("mode".to_owned(), mode.to_owned())],
            read_only: false,
            exec: true,
            suid: false,
        });
    systemd.chain(options.tmpfs.iter().filter_map(|spec| TmpfsMount::parse(spec)))
}

/// The mount point must exist.
pub(crate) fn mount_tmpfs(mount: &TmpfsMount) -> io::Result<()> {
    let text = |text: &String| CString::new(text.as_str());
    let pair = |(key, value): &(String, String)| -> io::Result<_> { Ok((text(key)?, text(value)?)) };
    let pairs: Vec<(CString, CString)> = mount.options.iter().map(pair).collect::<io::Result<_>>()?;
    let pairs: Vec<(&CStr, &CStr)> = pairs.iter().map(|(key, value)| (key.as_c_str(), value.as_c_str())).collect();
    let unless = |allowed: bool, attribute: u64| if allowed { 0 } else { attribute };
    let attributes = attr::NODEV | unless(mount.exec, attr::NOEXEC) | unless(mount.suid, attr::NOSUID);
    let tmpfs = sys::new_mount(c"tmpfs", &pairs, attributes | unless(!mount.read_only, attr::RDONLY));
    io_context(&mount.path, sys::attach_mount(&io_context(&mount.path, tmpfs)?, &CString::new(mount.path.as_str())?))
}

/// Paths in /proc and /sys that expose or control the host. Files are masked with /dev/null, directories with an empty
/// tmpfs.
const MASKED_PATHS: [&CStr; 12] = [
    c"/proc/acpi",
    c"/proc/asound",
    c"/proc/interrupts",
    c"/proc/kcore",
    c"/proc/keys",
    c"/proc/latency_stats",
    c"/proc/sched_debug",
    c"/proc/scsi",
    c"/proc/timer_list",
    c"/proc/timer_stats",
    c"/sys/firmware",
    c"/sys/devices/virtual/powercap",
];

/// Also masked for restricted machines: the host's hardware, and its disks, which reveal other machines' volumes.
const MASKED_IF_RESTRICTED: [&CStr; 8] = [
    c"/proc/diskstats",
    c"/proc/partitions",
    c"/proc/fs",
    c"/sys/block",
    c"/sys/class/block",
    c"/sys/devices/virtual/block",
    c"/sys/devices/virtual/dmi",
    c"/sys/fs/ext4",
];

/// Parts of /proc that may be read but not written.
const READ_ONLY_PATHS: [&CStr; 5] = [c"/proc/bus", c"/proc/fs", c"/proc/irq", c"/proc/sys", c"/proc/sysrq-trigger"];

/// Covers the parts of /proc and /sys that a machine must not see, and protects those that it must not write.
pub(crate) fn mask_paths(restricted: bool) -> io::Result<()> {
    for path in MASKED_PATHS.into_iter().chain(MASKED_IF_RESTRICTED.into_iter().filter(|_| restricted)) {
        let Ok(meta) = fs::symlink_metadata(Path::new(&*path.to_string_lossy())) else { continue };
        let cover = if meta.is_dir() {
            sys::new_mount(c"tmpfs", &[(c"size", c"4096")], HARDENED_ATTRS | attr::RDONLY)?
        } else {
            sys::clone_mount(c"/dev/null", false)?
        };
        io_context(path.to_string_lossy(), sys::attach_mount(&cover, path))?;
    }
    for path in READ_ONLY_PATHS {
        if !Path::new(&*path.to_string_lossy()).exists() {
            continue;
        }
        let copy = sys::clone_mount(path, false)?;
        sys::set_mount_attr(&copy, attr::RDONLY | HARDENED_ATTRS, None)?;
        io_context(path.to_string_lossy(), sys::attach_mount(&copy, path))?;
    }
    Ok(())
}

/// Links `/proc/1/fd` to the main process's stdio, since the machine cannot access init's descriptors. Applications
/// assume that PID 1 is the main process and that `/proc/1/fd/1` reaches the log.
pub(crate) fn link_pid1_stdio() -> io::Result<()> {
    let tmpfs = sys::new_mount(c"tmpfs", &[(c"mode", c"755"), (c"size", c"4096")], HARDENED_ATTRS)?;
    sys::attach_mount(&tmpfs, c"/proc/1/fd")?;
    // The main process is the first child of PID 1, so it has PID 2.
    (0..3).try_for_each(|fd| symlink(format!("/proc/2/fd/{fd}"), format!("/proc/1/fd/{fd}")))?;
    sys::set_mount_attr(&tmpfs, attr::RDONLY, None)
}
