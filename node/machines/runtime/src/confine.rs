//! Restrictions on a machine's processes: capabilities, system calls, resource limits. Applied just before exec.
//!
//! `docs/operations/security.md` lists every restriction, and `node/tests/machines/inside.rs` checks them.
//!
//! Set-user-ID files work by default, since images rely on `sudo` and `su`. They grant privileges only within the
//! machine's user namespace, and `--security-opt no-new-privileges` disables them.
#![expect(clippy::disallowed_methods, reason = "writes /proc/self, not the data directory")]

pub(crate) mod apparmor;
pub(crate) mod identity;
pub(crate) mod sync;

use std::collections::BTreeMap;
use std::io;

use fabric::model::{MachineOptions, Ulimit, capability_bits};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    sock_filter,
};

use self::identity::Identity;
use super::limits::{OOM_SCORE_ADJ, OPEN_FILES_MAX};
use super::sys;

/// Default capabilities of a machine's root, within its own user namespace: Docker's default set without `MKNOD`, which
/// a user namespace refuses anyway.
const CAPABILITIES: [&str; 13] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SYS_CHROOT",
    "AUDIT_WRITE",
    "SETFCAP",
];

/// The capability bitmask of a machine's root, following Docker's rules for `--cap-add` and `--cap-drop`.
fn capability_mask(options: &MachineOptions) -> u64 {
    fn bits<'a>(names: impl IntoIterator<Item = &'a str>) -> u64 {
        names.into_iter().filter_map(capability_bits).fold(0, |set, bits| set | bits)
    }
    let added = bits(options.cap_add.iter().map(String::as_str));
    let dropped = bits(options.cap_drop.iter().map(String::as_str));
    match Some(added) == capability_bits("ALL") {
        true => added & !dropped,
        false => (bits(CAPABILITIES) & !dropped) | added,
    }
}

/// ARM64 has this system call, but the libc crate does not define its number there.
#[cfg(target_arch = "aarch64")]
const SYS_SETRLIMIT: libc::c_long = 164;
#[cfg(not(target_arch = "aarch64"))]
const SYS_SETRLIMIT: libc::c_long = libc::SYS_setrlimit;

/// System calls that expose parts of the kernel that no machine needs. The user namespace refuses most of them, too;
/// this filter is a second barrier, and keeps bugs in those parts of the kernel out of reach.
const DENIED_SYSCALLS: &[libc::c_long] = &[
    libc::SYS_acct,
    libc::SYS_add_key,
    libc::SYS_bpf,
    libc::SYS_clock_settime,
    libc::SYS_delete_module,
    libc::SYS_fanotify_init,
    libc::SYS_finit_module,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fsopen,
    libc::SYS_fspick,
    libc::SYS_init_module,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    libc::SYS_io_uring_setup,
    libc::SYS_kcmp,
    libc::SYS_kexec_file_load,
    libc::SYS_kexec_load,
    libc::SYS_keyctl,
    libc::SYS_lookup_dcookie,
    libc::SYS_mount,
    libc::SYS_mount_setattr,
    libc::SYS_move_mount,
    libc::SYS_nfsservctl,
    libc::SYS_open_by_handle_at,
    libc::SYS_open_tree,
    libc::SYS_perf_event_open,
    libc::SYS_pivot_root,
    libc::SYS_quotactl,
    libc::SYS_quotactl_fd,
    libc::SYS_reboot,
    libc::SYS_request_key,
    libc::SYS_setdomainname,
    libc::SYS_sethostname,
    libc::SYS_setns,
    libc::SYS_settimeofday,
    libc::SYS_swapoff,
    libc::SYS_swapon,
    libc::SYS_syslog,
    libc::SYS_umount2,
    libc::SYS_unshare,
    libc::SYS_userfaultfd,
    libc::SYS_vhangup,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_ioperm,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_iopl,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_uselib,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_ustat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_sysfs,
];

/// System calls that are allowed when an operator grants the machine a capability. They affect only the machine's own
/// user namespace, not the host.
const ALLOWED_BY_CAPABILITY: [(&str, &[libc::c_long]); 5] = [
    (
        "SYS_ADMIN",
        &[
            libc::SYS_fsconfig,
            libc::SYS_fsmount,
            libc::SYS_fsopen,
            libc::SYS_fspick,
            libc::SYS_mount,
            libc::SYS_mount_setattr,
            libc::SYS_move_mount,
            libc::SYS_open_tree,
            libc::SYS_pivot_root,
            libc::SYS_setdomainname,
            libc::SYS_sethostname,
            libc::SYS_setns,
            libc::SYS_umount2,
            libc::SYS_unshare,
        ],
    ),
    ("DAC_READ_SEARCH", &[libc::SYS_open_by_handle_at]),
    ("SYS_BOOT", &[libc::SYS_reboot]),
    ("SYS_PTRACE", &[libc::SYS_kcmp]),
    ("SYS_TTY_CONFIG", &[libc::SYS_vhangup]),
];

/// System calls that the builder profile allows. It adds `SYS_ADMIN`, but few of that capability's calls: buildah's
/// chroot isolation mounts overlays in new mount and UTS namespaces, and needs nothing else.
const ALLOWED_FOR_BUILDERS: [libc::c_long; 4] =
    [libc::SYS_mount, libc::SYS_pivot_root, libc::SYS_sethostname, libc::SYS_umount2];
/// The flags with which a builder may call `unshare`. The last two create no namespace.
const BUILDER_UNSHARE_FLAGS: i32 = libc::CLONE_NEWNS | libc::CLONE_NEWUTS | libc::CLONE_FS | libc::CLONE_FILES;

/// The newest system call reviewed for these lists: `removexattrat`, added in Linux 6.13. Its number is the same on all
/// architectures.
const NEWEST_SYSCALL: u32 = 466;

/// Socket families denied to all machines.
///
/// `AF_VSOCK` ignores network namespaces, so it would reach the host, other machines and the host's hypervisor.
/// `AF_ALG` exposes kernel cryptography, which user-space libraries can replace. Its bugs have allowed writes to
/// read-only files (CVE-2026-31431), which is dangerous because machines share image files.
const DENIED_SOCKETS: [libc::c_int; 2] = [libc::AF_VSOCK, libc::AF_ALG];

const NEW_NAMESPACES: [i32; 7] = [
    libc::CLONE_NEWNS,
    libc::CLONE_NEWCGROUP,
    libc::CLONE_NEWUTS,
    libc::CLONE_NEWIPC,
    libc::CLONE_NEWUSER,
    libc::CLONE_NEWPID,
    libc::CLONE_NEWNET,
];

fn arg_rule(argument: u8, op: SeccompCmpOp, value: u64) -> Result<SeccompRule, seccompiler::BackendError> {
    SeccompRule::new(vec![SeccompCondition::new(argument, SeccompCmpArgLen::Dword, op, value)?])
}

/// Rules that match a call whose first argument has any of these flags.
fn any_flag_rules(flags: i32) -> Result<Vec<SeccompRule>, seccompiler::BackendError> {
    let bits = (0..u32::BITS).map(|bit| 1_u64 << bit).filter(|bit| u64::from(flags as u32) & bit != 0);
    bits.map(|bit| arg_rule(0, SeccompCmpOp::MaskedEq(bit), bit)).collect()
}

fn errno_filter(rules: BTreeMap<i64, Vec<SeccompRule>>, errno: i32) -> Result<BpfProgram, seccompiler::BackendError> {
    let arch = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(errno as u32), arch)?.try_into()
}

/// The seccomp filters for a machine. A filter returns a single error code, so there is one per code.
fn seccomp_filters(options: &MachineOptions) -> Result<Vec<BpfProgram>, seccompiler::BackendError> {
    let capabilities = capability_mask(options);
    let has = |name: &str| capability_bits(name).is_some_and(|bit| capabilities & bit != 0);
    let allowed: Vec<libc::c_long> = ALLOWED_BY_CAPABILITY
        .iter()
        .filter(|(name, _)| has(name))
        .flat_map(|(_, calls)| calls.iter().copied())
        .chain(ALLOWED_FOR_BUILDERS.into_iter().filter(|_| options.builder))
        .collect();
    let denied = DENIED_SYSCALLS.iter().filter(|call| !allowed.contains(call));
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = denied.map(|call| (*call, vec![])).collect();
    // TIOCSTI puts characters into the input of a terminal that another process reads.
    rules.insert(libc::SYS_ioctl, vec![arg_rule(1, SeccompCmpOp::Eq, libc::TIOCSTI)?]);
    let sockets = DENIED_SOCKETS.iter().map(|family| arg_rule(0, SeccompCmpOp::Eq, *family as u64));
    rules.insert(libc::SYS_socket, sockets.collect::<Result<_, _>>()?);
    // If two filters deny a call, the later one determines the error.
    let mut filters = if options.guarded { restricted_filters()?.into() } else { vec![] };
    if !allowed.contains(&libc::SYS_unshare) {
        let allowed_flags = if options.builder { BUILDER_UNSHARE_FLAGS } else { 0 };
        let namespaces = NEW_NAMESPACES.into_iter().fold(0, |all, flag| all | flag);
        rules.insert(libc::SYS_clone, any_flag_rules(namespaces & !allowed_flags)?);
        if options.builder {
            rules.insert(libc::SYS_unshare, any_flag_rules(!allowed_flags)?);
        }
        // Seccomp cannot inspect the flags of clone3, which are behind a pointer. ENOSYS makes libc fall back to clone.
        filters.push(errno_filter(BTreeMap::from([(libc::SYS_clone3, vec![])]), libc::ENOSYS)?);
    }
    filters.push(errno_filter(rules, libc::EPERM)?);
    filters.push(deny_unknown_calls());
    Ok(filters)
}

/// Additional filters for the machines of restricted tenants.
fn restricted_filters() -> Result<[BpfProgram; 3], seccompiler::BackendError> {
    let condition = |argument, length, op, value: u64| SeccompCondition::new(argument, length, op, value);
    // Any other family would load a rarely audited kernel driver.
    let families = [libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK, libc::AF_PACKET];
    let other = families.map(|family| condition(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Ne, family as u64));
    let other = vec![SeccompRule::new(other.into_iter().collect::<Result<_, _>>()?)?];
    let sockets = BTreeMap::from([(libc::SYS_socket, other.clone()), (libc::SYS_socketpair, other)]);
    // Turn attempts to change the core dump limit into no-ops that report success.
    let core = u64::from(libc::RLIMIT_CORE);
    let sets_core = vec![
        condition(1, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, core)?,
        condition(2, SeccompCmpArgLen::Qword, SeccompCmpOp::Ne, 0)?,
    ];
    let cores = [
        (libc::SYS_prlimit64, vec![SeccompRule::new(sets_core)?]),
        (SYS_SETRLIMIT, vec![arg_rule(0, SeccompCmpOp::Eq, core)?]),
    ];
    // The AIO limit is host-wide and cannot be set per machine, so deny `io_setup`.
    let no_aio = errno_filter(BTreeMap::from([(libc::SYS_io_setup, vec![])]), libc::ENOSYS)?;
    Ok([errno_filter(sockets, libc::EAFNOSUPPORT)?, errno_filter(cores.into(), 0)?, no_aio])
}

/// Returns ENOSYS for system calls above [`NEWEST_SYSCALL`], which the deny list would miss: those of newer kernels,
/// and x32 calls, which are the usual numbers with an extra bit set.
fn deny_unknown_calls() -> BpfProgram {
    const LOAD_WORD: u16 = 0x20;
    const JUMP_IF_ABOVE: u16 = 0x25;
    const RETURN: u16 = 0x06;
    const ALLOW: u32 = 0x7fff_0000;
    const ERRNO: u32 = 0x0005_0000;
    let op = |code, jt, k| sock_filter { code, jt, jf: 0, k };
    vec![
        op(LOAD_WORD, 0, 0),
        op(JUMP_IF_ABOVE, 1, NEWEST_SYSCALL),
        op(RETURN, 0, ALLOW),
        op(RETURN, 0, ERRNO | libc::ENOSYS as u32),
    ]
}

fn rlimit_by_name(name: &str) -> Option<Resource> {
    Some(match name {
        "core" => Resource::RLIMIT_CORE,
        "cpu" => Resource::RLIMIT_CPU,
        "data" => Resource::RLIMIT_DATA,
        "fsize" => Resource::RLIMIT_FSIZE,
        "locks" => Resource::RLIMIT_LOCKS,
        "memlock" => Resource::RLIMIT_MEMLOCK,
        "msgqueue" => Resource::RLIMIT_MSGQUEUE,
        "nice" => Resource::RLIMIT_NICE,
        "nofile" => Resource::RLIMIT_NOFILE,
        "nproc" => Resource::RLIMIT_NPROC,
        "rss" => Resource::RLIMIT_RSS,
        "rtprio" => Resource::RLIMIT_RTPRIO,
        "rttime" => Resource::RLIMIT_RTTIME,
        "sigpending" => Resource::RLIMIT_SIGPENDING,
        "stack" => Resource::RLIMIT_STACK,
        _ => return None,
    })
}

/// The requested limits that exceed this process's own, each as `NAME=LIMIT` with the limit that applies instead.
pub(crate) fn capped_ulimits(requested: &[String]) -> Vec<String> {
    let capped = |spec: &String| {
        let limit = Ulimit::parse(spec)?;
        let (_, max) = getrlimit(rlimit_by_name(limit.resource)?).ok()?;
        (limit.hard > max).then(|| format!("{}={max}", limit.resource))
    };
    requested.iter().filter_map(capped).collect()
}

/// The kernel's default limit for locked memory. The daemon has no limit, so that machines can request more.
const LOCKED_BYTES_DEFAULT: u64 = 8 << 20;

/// Sets the requested resource limits, and stricter defaults for some others. No limit exceeds this process's own.
fn limit_resources(requested: &[String], is_restricted: bool) -> io::Result<()> {
    let defaults = [
        Ulimit { resource: "nofile", soft: OPEN_FILES_MAX, hard: OPEN_FILES_MAX },
        Ulimit { resource: "core", soft: 0, hard: 0 },
        Ulimit { resource: "memlock", soft: LOCKED_BYTES_DEFAULT, hard: LOCKED_BYTES_DEFAULT },
    ];
    let requested: Vec<Ulimit> = requested.iter().filter_map(|spec| Ulimit::parse(spec)).collect();
    let is_requested = |limit: &Ulimit| requested.iter().any(|spec| spec.resource == limit.resource);
    let remaining = defaults.into_iter().filter(|limit| !is_requested(limit));
    for limit in remaining.chain(requested.iter().copied()).filter(|limit| !is_restricted || limit.resource != "core") {
        let Some(resource) = rlimit_by_name(limit.resource) else { continue };
        let (_, max) = getrlimit(resource)?;
        setrlimit(resource, limit.soft.min(max), limit.hard.min(max))?;
    }
    Ok(())
}

/// Makes the OOM killer prefer a process and its future children over the node's own processes. `process` is its name
/// under `/proc`. Must be called as host root, so that the machine cannot lower the score again (`proc(5)`).
pub(crate) fn raise_oom_score(process: impl std::fmt::Display) {
    let file = format!("/proc/{process}/oom_score_adj");
    let current = std::fs::read_to_string(&file).ok().and_then(|text| text.trim().parse::<i32>().ok()).unwrap_or(0);
    if current < OOM_SCORE_ADJ {
        let _ = std::fs::write(&file, OOM_SCORE_ADJ.to_string());
    }
}

/// Irreversibly confines this process and the binary that it will execute, and switches to `user`. The caller must be
/// root of its user namespace, with all capabilities there.
pub(crate) fn confine(options: &MachineOptions, user: &Identity) -> io::Result<()> {
    let context = |what: &'static str| move |error: io::Error| io::Error::new(error.kind(), format!("{what}: {error}"));
    limit_resources(&options.ulimits, options.guarded).map_err(context("failed to set resource limits"))?;
    if options.guarded {
        // Set the core limit to 1. It is the only value that stops a crash from starting the host's core dump handler,
        // which runs as root (`core(5)`).
        let max = getrlimit(Resource::RLIMIT_CORE)?.1.min(1);
        setrlimit(Resource::RLIMIT_CORE, max, max)?;
    }
    let keep = capability_mask(options) | capability_bits("SYS_ADMIN").filter(|_| options.builder).unwrap_or(0);
    let programs = seccomp_filters(options)
        .map_err(|error| io::Error::other(format!("failed to build the seccomp filter: {error}")))?;
    // The filters come first, while this process has CAP_SYS_ADMIN in its namespace. Without that, the kernel demands
    // `no_new_privs`, under which set-user-ID programs such as `sudo` and `su` do not work.
    programs.iter().try_for_each(|program| sys::install_seccomp(program)).map_err(context("seccomp"))?;
    sys::limit_bounding_set(keep).map_err(context("capabilities"))?;
    become_user(user).map_err(context("user"))?;
    if user.uid == 0 {
        // Only needed for root: switching to any other user has already dropped all capabilities.
        sys::set_capabilities(keep).map_err(context("capabilities"))?;
    }
    if options.no_new_privileges {
        prctl::set_no_new_privs().map_err(|errno| context("no_new_privs")(errno.into()))?;
    }
    Ok(())
}

/// Switches user and groups. This makes the kernel clear the parent-death signal, so the signal is restored afterwards.
fn become_user(user: &Identity) -> io::Result<()> {
    let death_signal = prctl::get_pdeathsig()?;
    let groups: Vec<Gid> = user.groups.iter().map(|gid| Gid::from_raw(*gid)).collect();
    setgroups(&groups)?;
    let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;
    prctl::set_pdeathsig(death_signal)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filters_compile_and_fit_the_kernel() {
        for (cap_add, builder) in [(vec![], false), (vec![], true), (vec!["ALL".to_owned()], false)] {
            let options = MachineOptions { cap_add, builder, guarded: true, ..Default::default() };
            let programs = seccomp_filters(&options).unwrap();
            assert!(programs.iter().all(|program| !program.is_empty() && program.len() < 4096));
        }
    }

    #[test]
    fn cap_add_and_cap_drop_follow_docker_rules() {
        let caps = |add: &[&str], drop: &[&str]| {
            let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
            capability_mask(&MachineOptions { cap_add: list(add), cap_drop: list(drop), ..Default::default() })
        };
        let defaults = 0xa004_25fb;
        assert_eq!(caps(&[], &[]), defaults);
        assert_eq!(caps(&["NET_ADMIN"], &["CHOWN"]), (defaults | 1 << 12) & !1);
        assert_eq!(caps(&["KILL"], &["ALL"]), 1 << 5);
        assert_eq!(caps(&["ALL"], &["CHOWN"]), ((1 << 41) - 1) & !1);
    }

    #[test]
    fn every_ulimit_name_maps_to_a_resource() {
        assert!(Ulimit::RESOURCES.into_iter().all(|name| rlimit_by_name(name).is_some()));
    }
}
