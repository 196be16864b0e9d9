//! Parses machine options in `docker run` syntax.
//!
//! Options are stored and sent as text, so that older versions can forward syntax that they cannot parse.

use std::net::IpAddr;

/// A process resource limit: `nofile=1024`, or `nofile=1024:2048` for soft and hard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ulimit {
    /// One of [`Ulimit::RESOURCES`].
    pub resource: &'static str,
    /// The initial limit; `u64::MAX` means no limit.
    pub soft: u64,
    /// The ceiling for the soft limit.
    pub hard: u64,
}

impl Ulimit {
    /// The resources of `setrlimit(2)`.
    pub const RESOURCES: [&'static str; 15] = [
        "core",
        "cpu",
        "data",
        "fsize",
        "locks",
        "memlock",
        "msgqueue",
        "nice",
        "nofile",
        "nproc",
        "rss",
        "rtprio",
        "rttime",
        "sigpending",
        "stack",
    ];

    pub fn parse(text: &str) -> Option<Self> {
        let (name, limits) = text.split_once('=')?;
        let resource = Self::RESOURCES.into_iter().find(|candidate| *candidate == name)?;
        let number = |text: &str| match text {
            "-1" | "unlimited" => Some(u64::MAX),
            number => number.parse().ok(),
        };
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        let (soft, hard) = (number(soft)?, number(hard)?);
        (soft <= hard).then_some(Ulimit { resource, soft, hard })
    }
}

/// An entry of a machine's hosts file: `db:10.0.0.5` or `db=10.0.0.5`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostEntry {
    pub name: String,
    pub address: IpAddr,
}

impl HostEntry {
    pub fn parse(text: &str) -> Option<Self> {
        let (name, address) = text.split_once(['=', ':'])?;
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let bare = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
        let is_name = (1..=253).contains(&name.len()) && name.bytes().all(plain);
        is_name.then_some(())?;
        Some(HostEntry { name: name.to_owned(), address: bare.parse().ok()? })
    }
}

/// A tmpfs mount: `/run` or `/run:size=64m,mode=1777,exec`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TmpfsMount {
    /// Absolute mount point.
    pub path: String,
    /// Options of the file system: `size`, `mode`, `uid`, `gid`, `nr_inodes`.
    pub options: Vec<(String, String)>,
    pub read_only: bool,
    /// Allows executing files.
    pub exec: bool,
    /// Honors setuid bits.
    pub suid: bool,
}

impl TmpfsMount {
    pub fn parse(text: &str) -> Option<Self> {
        let (path, options) = text.split_once(':').unwrap_or((text, ""));
        if !is_mount_path(path) {
            return None;
        }
        let mut mount =
            TmpfsMount { path: path.to_owned(), options: vec![], read_only: false, exec: false, suid: false };
        for option in options.split(',').filter(|option| !option.is_empty()) {
            match option {
                "ro" => mount.read_only = true,
                "rw" => mount.read_only = false,
                "exec" => mount.exec = true,
                "noexec" => mount.exec = false,
                "suid" => mount.suid = true,
                "nosuid" => mount.suid = false,
                "nodev" => {}
                _ => {
                    let (key, value) = option.split_once('=')?;
                    let digits = value.trim_end_matches(|unit: char| "kmgKMG%".contains(unit));
                    let is_size = matches!(key, "size" | "nr_inodes") && value.len() <= digits.len() + 1;
                    let is_number = matches!(key, "mode" | "uid" | "gid") && digits == value;
                    let has_valid_digits =
                        !digits.is_empty() && digits.len() <= 15 && digits.bytes().all(|b| b.is_ascii_digit());
                    (has_valid_digits && (is_size || is_number)).then_some(())?;
                    mount.options.push((key.to_owned(), value.to_owned()));
                }
            }
        }
        Some(mount)
    }
}

/// Whether a path is absolute, is not the root, and has no `.` or `..` in it.
fn is_mount_path(path: &str) -> bool {
    let mut parts = path.split('/').skip(1).filter(|part| !part.is_empty()).peekable();
    path.starts_with('/')
        && !path.contains('\0')
        && parts.peek().is_some()
        && parts.all(|part| part != ".." && part != ".")
}

/// A device of the host for a machine: `/dev/fuse`, `/dev/fuse:/dev/other` or `/dev/fuse:/dev/fuse:rw`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    pub host_path: String,
    /// Path in the machine, under `/dev`.
    pub machine_path: String,
    pub readable: bool,
    pub writable: bool,
}

impl Device {
    pub fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let is_access = |text: &str| !text.is_empty() && text.bytes().all(|byte| b"rwm".contains(&byte));
        let (host, machine, access) = match parts[..] {
            [host] => (host, host, "rwm"),
            [host, access] if is_access(access) => (host, host, access),
            [host, machine] => (host, machine, "rwm"),
            [host, machine, access] if is_access(access) => (host, machine, access),
            _ => return None,
        };
        let is_device = |path: &str| is_mount_path(path) && path.starts_with("/dev/") && path.len() > "/dev/".len();
        (is_device(host) && is_device(machine)).then(|| Device {
            host_path: host.to_owned(),
            machine_path: machine.to_owned(),
            readable: access.contains('r'),
            writable: access.contains('w'),
        })
    }
}

/// Names of signals in the order of their numbers, from 1.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];
/// The first and the last real-time signal, as the C library counts them.
const REALTIME_SIGNALS: (i32, i32) = (34, 64);

/// The number of a signal: `15`, `TERM`, `SIGTERM`, `SIGRTMIN+3`; none when there is no such signal.
pub fn signal_number(text: &str) -> Option<i32> {
    let (first, last) = REALTIME_SIGNALS;
    if let Ok(number) = text.parse() {
        return (1..=last).contains(&number).then_some(number);
    }
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    if let Some(at) = SIGNALS.iter().position(|candidate| *candidate == name) {
        return i32::try_from(at + 1).ok();
    }
    let offset = |rest: &str, sign: char| match rest.strip_prefix(sign) {
        Some(digits) => digits.parse::<i32>().ok(),
        None => rest.is_empty().then_some(0),
    };
    let number = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(rest), _) => first.checked_add(offset(rest, '+')?),
        (_, Some(rest)) => last.checked_sub(offset(rest, '-')?),
        _ => None,
    };
    number.filter(|number| (first..=last).contains(number))
}

/// Names of capabilities in the order of their numbers, from 0 (`linux/capability.h`).
const CAPABILITIES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// Returns the bit mask for a name such as `NET_ADMIN`, `cap_net_admin` or `ALL`, or `None` if it is unknown.
pub fn capability_bits(text: &str) -> Option<u64> {
    let name = text.to_ascii_uppercase();
    if name == "ALL" {
        return Some((1 << CAPABILITIES.len()) - 1);
    }
    let name = name.strip_prefix("CAP_").unwrap_or(&name);
    CAPABILITIES.iter().position(|candidate| *candidate == name).map(|at| 1 << at)
}

/// Sysctls that belong to the IPC namespace and are therefore per machine.
const IPC_SYSCTLS: [&str; 9] = [
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
    "fs.mqueue.",
];

/// The namespace to which a kernel setting belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SysctlNamespace {
    Ipc,
    Network,
}

/// Returns `None` if the sysctl is host-wide.
pub fn sysctl_namespace(name: &str) -> Option<SysctlNamespace> {
    let is_valid = name.split('.').all(|part| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-')
    });
    if !is_valid {
        return None;
    }
    if name.starts_with("net.") {
        return Some(SysctlNamespace::Network);
    }
    let is_ipc = |candidate: &&str| *candidate == name || (candidate.ends_with('.') && name.starts_with(*candidate));
    IPC_SYSCTLS.iter().any(is_ipc).then_some(SysctlNamespace::Ipc)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_ulimit_syntax() {
        let limit = |resource, soft, hard| Some(Ulimit { resource, soft, hard });
        assert_eq!(Ulimit::parse("nofile=1024"), limit("nofile", 1024, 1024));
        assert_eq!(Ulimit::parse("nofile=1024:2048"), limit("nofile", 1024, 2048));
        assert_eq!(Ulimit::parse("memlock=-1:-1"), limit("memlock", u64::MAX, u64::MAX));
        for bad in ["nofile", "nofile=", "nofile=2:1", "files=1", "nofile=1:2:3", "nofile=-2"] {
            assert_eq!(Ulimit::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn parses_host_entries() {
        let entry = HostEntry::parse("db:10.0.0.5").unwrap();
        assert_eq!((entry.name.as_str(), entry.address.is_ipv4()), ("db", true));
        assert_eq!(HostEntry::parse("db:fd00::5"), HostEntry::parse("db=[fd00::5]"));
        for bad in ["db", ":10.0.0.5", "db:", "a b:10.0.0.5", "db:host-gateway", "a\nb:10.0.0.5"] {
            assert_eq!(HostEntry::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn tmpfs_accepts_only_supported_options() {
        let plain = TmpfsMount::parse("/run").unwrap();
        assert!(plain.options.is_empty() && !plain.exec && !plain.suid && !plain.read_only);
        let mount = TmpfsMount::parse("/run/x:rw,exec,size=64m,mode=1777").unwrap();
        assert!(mount.exec);
        let options: Vec<(&str, &str)> = mount.options.iter().map(|(key, value)| (&key[..], &value[..])).collect();
        assert_eq!(options, [("size", "64m"), ("mode", "1777")]);
        for bad in ["", "run", "/", "/a/../b", "/a:colour=red", "/a:size=", "/a:size=1mm", "/a:mode=7m", "/a:dev"] {
            assert_eq!(TmpfsMount::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn devices_are_below_dev() {
        let device = Device::parse("/dev/fuse").unwrap();
        assert_eq!((device.host_path.as_str(), device.machine_path.as_str()), ("/dev/fuse", "/dev/fuse"));
        let device = Device::parse("/dev/sda:/dev/xvda:r").unwrap();
        assert_eq!((device.machine_path.as_str(), device.readable, device.writable), ("/dev/xvda", true, false));
        assert!(!Device::parse("/dev/kvm:r").unwrap().writable);
        for bad in ["fuse", "/dev/", "/etc/passwd", "/dev/../etc/passwd", "/dev/fuse:/etc/x", "/dev/a:/dev/b:x", ""] {
            assert_eq!(Device::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn signals_and_capabilities_map_to_kernel_numbers() {
        let signals =
            ["15", "TERM", "sigterm", "SIGQUIT", "SIGWINCH", "SIGRTMIN+3", "RTMAX", "SIGSYS"].map(signal_number);
        assert_eq!(signals, [15, 15, 15, 3, 28, 37, 64, 31].map(Some));
        for bad in ["", "0", "65", "SIGNONE", "SIGRTMIN-1", "RTMIN+31", "RTMIN+2147483647", "-1"] {
            assert_eq!(signal_number(bad), None, "{bad}");
        }
        let bits = ["CHOWN", "cap_net_admin", "CHECKPOINT_RESTORE", "ALL", "FLY"].map(capability_bits);
        assert_eq!(bits, [Some(1), Some(1 << 12), Some(1 << 40), Some((1 << 41) - 1), None]);
    }

    #[test]
    fn only_namespaced_sysctls_are_allowed() {
        assert_eq!(sysctl_namespace("net.core.somaxconn"), Some(SysctlNamespace::Network));
        assert_eq!(sysctl_namespace("kernel.shmmax"), Some(SysctlNamespace::Ipc));
        assert_eq!(sysctl_namespace("fs.mqueue.msg_max"), Some(SysctlNamespace::Ipc));
        for host_wide in [
            "kernel.panic",
            "vm.swappiness",
            "fs.file-max",
            "kernel.shm",
            "net",
            "net./../vm.x",
            "net..ipv4",
            "fs.mqueue.",
        ] {
            assert_eq!(sysctl_namespace(host_wide), None, "{host_wide}");
        }
    }
}
