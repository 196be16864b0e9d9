//! Thin wrappers for system calls that nix lacks. Kernel errors are returned unchanged.
#![expect(unsafe_code, reason = "makes raw system calls")]

use std::ffi::{CStr, c_int, c_uint};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use nix::unistd::Pid;
use tokio::io::unix::AsyncFd;

fn check_errno(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn into_owned_fd(result: libc::c_long) -> io::Result<OwnedFd> {
    let fd = RawFd::try_from(check_errno(result)?).map_err(|_| io::ErrorKind::InvalidData)?;
    // SAFETY: the kernel just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Registers a descriptor with tokio's reactor.
pub(crate) fn async_fd(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the returned value owns the descriptor, and neither replaces nor closes it before being dropped.
    Ok(unsafe { AsyncFd::register(fd) }?)
}

/// Forks with `clone3` into new namespaces and, optionally, a cgroup. Returns `None` in the child.
pub(crate) fn fork_into(namespaces: c_int, group: Option<BorrowedFd<'_>>) -> io::Result<Option<Pid>> {
    const CLONE_INTO_CGROUP: u64 = 1 << 33;
    // SAFETY: all-zero is a valid clone_args.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    args.flags = namespaces as u64;
    args.exit_signal = libc::SIGCHLD as u64;
    if let Some(group) = group {
        args.flags |= CLONE_INTO_CGROUP;
        args.cgroup = group.as_raw_fd() as u64;
    }
    // SAFETY: without CLONE_VM and a stack this is a fork. The supervisor is single-threaded, so no lock is held in the
    // child.
    let pid = check_errno(unsafe { libc::syscall(libc::SYS_clone3, &raw mut args, size_of::<libc::clone_args>()) })?;
    let pid = i32::try_from(pid).map_err(|_| io::ErrorKind::InvalidData)?;
    Ok((pid != 0).then(|| Pid::from_raw(pid)))
}

/// Like [`fork_into`], but the new process is a sibling of the caller and stays in its cgroup.
pub(crate) fn fork_sibling(namespaces: c_int) -> io::Result<Option<Pid>> {
    // SAFETY: all-zero is a valid clone_args.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    // The exit signal is inherited from the caller (clone(2), CLONE_PARENT).
    args.flags = (namespaces | libc::CLONE_PARENT) as u64;
    // SAFETY: as in `fork_into`.
    let pid = check_errno(unsafe { libc::syscall(libc::SYS_clone3, &raw mut args, size_of::<libc::clone_args>()) })?;
    let pid = i32::try_from(pid).map_err(|_| io::ErrorKind::InvalidData)?;
    Ok((pid != 0).then(|| Pid::from_raw(pid)))
}

pub(crate) fn fork() -> io::Result<Option<Pid>> {
    // SAFETY: only processes with a single thread call this (supervisor, its children, the exec helper).
    match unsafe { nix::unistd::fork() }? {
        nix::unistd::ForkResult::Child => Ok(None),
        nix::unistd::ForkResult::Parent { child } => Ok(Some(child)),
    }
}

/// Exits immediately, without running the parent's exit handlers.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit has no preconditions.
    unsafe { libc::_exit(code) }
}

/// Sets the time slice of a thread with the normal scheduling policy; zero restores the default. Kernels before 6.12
/// ignore it.
pub(crate) fn set_time_slice(thread: Pid, slice: Duration) -> io::Result<()> {
    // SAFETY: all-zero is a valid sched_attr.
    let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: `attr` has the given size and outlives the call.
    check_errno(unsafe {
        libc::syscall(libc::SYS_sched_getattr, thread.as_raw(), &raw mut attr, size_of::<libc::sched_attr>(), 0)
    })?;
    if attr.sched_policy.cast_signed() == libc::SCHED_OTHER && attr.sched_runtime != slice.as_nanos() as u64 {
        attr.sched_runtime = slice.as_nanos() as u64;
        // SAFETY: the kernel has stored the size in `attr`, which outlives the call.
        check_errno(unsafe { libc::syscall(libc::SYS_sched_setattr, thread.as_raw(), &raw const attr, 0) })?;
    }
    Ok(())
}

/// Whether the wall clock is synchronized. Like `timedatectl(1)`, checks that the kernel's error estimate is below 16
/// s.
pub(crate) fn clock_is_synced() -> io::Result<bool> {
    // SAFETY: all-zero is a valid timex, and makes the call read-only.
    let mut clock: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: `clock` outlives the call.
    let state = unsafe { libc::adjtimex(&raw mut clock) };
    check_errno(libc::c_long::from(state))?;
    Ok(clock.maxerror < 16_000_000)
}

const OPEN_TREE_CLONE: c_uint = 1;

/// Creates a detached bind mount of `path`. With `recursive`, it includes the mounts below `path`.
pub(crate) fn clone_mount(path: &CStr, recursive: bool) -> io::Result<OwnedFd> {
    let recursive = if recursive { libc::AT_RECURSIVE as c_uint } else { 0 };
    let flags = OPEN_TREE_CLONE | libc::O_CLOEXEC as c_uint | recursive;
    // SAFETY: `path` is a C string that outlives the call.
    into_owned_fd(unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags) })
}

/// A detached bind mount of an open directory.
pub(crate) fn clone_directory(directory: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = OPEN_TREE_CLONE | (libc::O_CLOEXEC | libc::AT_EMPTY_PATH) as c_uint;
    // SAFETY: the descriptor is open, and the path is a static C string.
    into_owned_fd(unsafe { libc::syscall(libc::SYS_open_tree, directory.as_raw_fd(), c"".as_ptr(), flags) })
}

/// Attaches a detached mount at `path`.
pub(crate) fn attach_mount(mount: &OwnedFd, path: &CStr) -> io::Result<()> {
    const MOVE_MOUNT_F_EMPTY_PATH: c_uint = 4;
    // SAFETY: both strings are C strings that outlive the call, the descriptor is open.
    check_errno(unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            path.as_ptr(),
            MOVE_MOUNT_F_EMPTY_PATH,
        )
    })?;
    Ok(())
}

/// Mount attributes.
pub(crate) mod attr {
    pub(crate) const RDONLY: u64 = 1;
    /// Set-user-id has no effect.
    pub(crate) const NOSUID: u64 = 2;
    /// Device nodes cannot be opened.
    pub(crate) const NODEV: u64 = 4;
    /// Nothing can be executed.
    pub(crate) const NOEXEC: u64 = 8;
    /// Owners are mapped by a user namespace.
    pub(crate) const IDMAP: u64 = 0x0010_0000;
}

#[repr(C)]
struct MountAttr {
    attr_set: u64,
    attr_clr: u64,
    propagation: u64,
    userns_fd: u64,
}

/// Sets attributes of a detached mount. [`attr::IDMAP`] requires `user_ns`.
pub(crate) fn set_mount_attr(mount: &OwnedFd, set: u64, user_ns: Option<&OwnedFd>) -> io::Result<()> {
    let fd = user_ns.map_or(0, |fd| fd.as_raw_fd() as u64);
    let mut args = MountAttr { attr_set: set, attr_clr: 0, propagation: 0, userns_fd: fd };
    // SAFETY: `args` has the kernel's layout and outlives the call, the descriptors are open.
    check_errno(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw mut args,
            size_of::<MountAttr>(),
        )
    })?;
    Ok(())
}

/// Whether the kernel has the newest system call that machines need.
pub(crate) fn has_mount_setattr() -> bool {
    // SAFETY: the kernel rejects the size of zero before it reads either pointer.
    let result =
        unsafe { libc::syscall(libc::SYS_mount_setattr, -1, c"".as_ptr(), 0, std::ptr::null::<MountAttr>(), 0usize) };
    check_errno(result).err().and_then(|error| error.raw_os_error()) != Some(libc::ENOSYS)
}

/// Creates a detached mount of a new file system. Errors name the rejected option or step.
pub(crate) fn new_mount(kind: &CStr, options: &[(&CStr, &CStr)], attributes: u64) -> io::Result<OwnedFd> {
    const FSOPEN_CLOEXEC: c_uint = 1;
    const FSMOUNT_CLOEXEC: c_uint = 1;
    const FSCONFIG_SET_FLAG: c_uint = 0;
    const FSCONFIG_SET_STRING: c_uint = 1;
    const FSCONFIG_CMD_CREATE: c_uint = 6;
    let context = |what: &CStr| {
        let what = what.to_string_lossy().into_owned();
        move |error: io::Error| io::Error::new(error.kind(), format!("{what}: {error}"))
    };
    // SAFETY: `kind` is a C string that outlives the call.
    let fs = into_owned_fd(unsafe { libc::syscall(libc::SYS_fsopen, kind.as_ptr(), FSOPEN_CLOEXEC) })
        .map_err(context(kind))?;
    let config = |command: c_uint, key: *const libc::c_char, value: *const libc::c_char| {
        // SAFETY: callers pass null or C strings that outlive the call.
        check_errno(unsafe { libc::syscall(libc::SYS_fsconfig, fs.as_raw_fd(), command, key, value, 0) })
    };
    for (key, value) in options {
        if value.is_empty() {
            config(FSCONFIG_SET_FLAG, key.as_ptr(), std::ptr::null()).map_err(context(key))?;
        } else {
            config(FSCONFIG_SET_STRING, key.as_ptr(), value.as_ptr()).map_err(context(key))?;
        }
    }
    config(FSCONFIG_CMD_CREATE, std::ptr::null(), std::ptr::null()).map_err(context(kind))?;
    // SAFETY: the descriptor is open.
    into_owned_fd(unsafe { libc::syscall(libc::SYS_fsmount, fs.as_raw_fd(), FSMOUNT_CLOEXEC, attributes) })
        .map_err(context(kind))
}

/// Closes all descriptors except `keep` (which are renumbered) and stderr, and points stdin and stdout at /dev/null.
/// Only for a forked child that never returns to its parent's code.
pub(crate) fn close_all_except<const N: usize>(keep: [&OwnedFd; N]) -> io::Result<[OwnedFd; N]> {
    use nix::fcntl::{FcntlArg, OFlag, fcntl};
    /// Higher than any descriptor that a supervisor has open.
    const TEMP_FD_BASE: RawFd = 200;
    let null = nix::fcntl::open("/dev/null", OFlag::O_RDWR | OFlag::O_CLOEXEC, nix::sys::stat::Mode::empty())?;
    for standard in [0, 1] {
        // SAFETY: no pointers; both numbers are this process's own.
        check_errno(unsafe { libc::dup2(null.as_raw_fd(), standard) }.into())?;
    }
    drop(null);
    let mut temp_fds = [0; N];
    for (slot, fd) in temp_fds.iter_mut().zip(keep) {
        *slot = fcntl(fd, FcntlArg::F_DUPFD_CLOEXEC(TEMP_FD_BASE))?;
    }
    for (at, fd) in temp_fds.iter().enumerate() {
        // SAFETY: no pointers. The replaced descriptor was owned by the parent's code, which does not run here.
        check_errno(unsafe { libc::dup3(*fd, 3 + at as c_int, libc::O_CLOEXEC) }.into())?;
    }
    // SAFETY: no code that runs in this child uses the closed descriptors.
    check_errno(unsafe { libc::syscall(libc::SYS_close_range, 3 + N as c_uint, c_uint::MAX, 0) })?;
    // SAFETY: dup3 just created these descriptors, so they have no other owner.
    Ok(std::array::from_fn(|at| unsafe { OwnedFd::from_raw_fd(3 + at as RawFd) }))
}

/// Closes all descriptors except stdio.
pub(crate) fn close_non_stdio() -> io::Result<()> {
    // SAFETY: only called in a forked child that never returns to the code that owns these descriptors.
    check_errno(unsafe { libc::syscall(libc::SYS_close_range, 3 as c_uint, c_uint::MAX, 0) }).map(drop)
}

/// Marks all descriptors except stdio close-on-exec, including those that the daemon inherited from its parent.
pub(crate) fn close_at_exec() -> io::Result<()> {
    // SAFETY: no pointers, and nothing is closed yet.
    let marked = unsafe { libc::syscall(libc::SYS_close_range, 3 as c_uint, c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    check_errno(marked).map(drop)
}

/// Opens a pidfd, which is immune to PID reuse.
pub(crate) fn pidfd(pid: Pid) -> io::Result<OwnedFd> {
    // SAFETY: no pointers.
    into_owned_fd(unsafe { libc::syscall(libc::SYS_pidfd_open, pid.as_raw(), 0) })
}

/// Takes ownership of descriptor 0, the daemon's initial connection.
pub(crate) fn take_initial_connection() -> OwnedFd {
    // SAFETY: called once, at the start of the supervisor, which never uses standard input otherwise.
    unsafe { OwnedFd::from_raw_fd(0) }
}

/// A timer on `CLOCK_BOOTTIME`, which counts the time that the host was suspended.
#[derive(Debug)]
pub(crate) struct BootTimer(OwnedFd);

impl BootTimer {
    /// A timer that is not armed.
    pub(crate) fn new() -> io::Result<Self> {
        // SAFETY: no pointers.
        let fd = unsafe { libc::timerfd_create(libc::CLOCK_BOOTTIME, libc::TFD_CLOEXEC | libc::TFD_NONBLOCK) };
        Ok(BootTimer(into_owned_fd(fd.into())?))
    }

    /// Arms the timer so that its descriptor becomes readable at `at`. `None` disarms it.
    pub(crate) fn arm(&self, at: Option<Duration>) -> io::Result<()> {
        // A zero value would disarm the timer, so round it up to one nanosecond.
        let at = at.map_or(Duration::ZERO, |at| at.max(Duration::from_nanos(1)));
        let value = libc::timespec {
            tv_sec: at.as_secs().try_into().unwrap_or(libc::time_t::MAX),
            tv_nsec: at.subsec_nanos().into(),
        };
        let spec = libc::itimerspec { it_interval: libc::timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
        // SAFETY: `spec` outlives the call, the descriptor is open.
        let result = unsafe {
            libc::timerfd_settime(self.0.as_raw_fd(), libc::TFD_TIMER_ABSTIME, &raw const spec, std::ptr::null_mut())
        };
        check_errno(result.into()).map(drop)
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        use std::os::fd::AsFd;
        self.0.as_fd()
    }

    /// Consumes the expiration, so that the descriptor is no longer readable.
    pub(crate) fn clear(&self) {
        let mut count = [0u8; 8];
        let _ = nix::unistd::read(&self.0, &mut count);
    }
}

/// Reduces the capability bounding set to the bit mask `keep`, so that no binary executed later can gain other
/// capabilities, even as root.
pub(crate) fn limit_bounding_set(keep: u64) -> io::Result<()> {
    for capability in 0..64 {
        if keep & (1 << capability) == 0 {
            // SAFETY: no pointers.
            let result = unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) };
            // EINVAL: beyond the kernel's last capability.
            if result < 0 && io::Error::last_os_error().raw_os_error() != Some(libc::EINVAL) {
                return Err(io::Error::last_os_error());
            }
        }
    }
    // SAFETY: no pointers.
    unsafe { libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0) };
    Ok(())
}

/// Reduces this process's capabilities to the bit mask `keep`, which must be a subset of the current ones.
pub(crate) fn set_capabilities(keep: u64) -> io::Result<()> {
    #[repr(C)]
    struct Header {
        version: u32,
        pid: c_int,
    }
    #[repr(C)]
    #[derive(Clone, Copy)]
    struct Data {
        effective: u32,
        permitted: u32,
        inheritable: u32,
    }
    let half = |bits: u32| Data { effective: bits, permitted: bits, inheritable: 0 };
    const VERSION_3: u32 = 0x2008_0522;
    let mut header = Header { version: VERSION_3, pid: 0 };
    let data = [half(keep as u32), half((keep >> 32) as u32)];
    // SAFETY: both have the kernel's layout and outlive the call.
    check_errno(unsafe { libc::syscall(libc::SYS_capset, &raw mut header, data.as_ptr()) })?;
    Ok(())
}

/// Installs a seccomp filter, which is inherited across exec. Requires CAP_SYS_ADMIN in the user namespace, or
/// `no_new_privs`.
pub(crate) fn install_seccomp(program: &[seccompiler::sock_filter]) -> io::Result<()> {
    set_seccomp_filter(program, 0).map(drop)
}

/// Like [`install_seccomp`], and returns the close-on-exec listener for the calls that the filter suspends. Once a call
/// has been received, only a fatal signal interrupts it.
pub(crate) fn install_seccomp_listener(program: &[seccompiler::sock_filter]) -> io::Result<OwnedFd> {
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    into_owned_fd(set_seccomp_filter(program, flags)?)
}

fn set_seccomp_filter(program: &[seccompiler::sock_filter], flags: libc::c_ulong) -> io::Result<libc::c_long> {
    let len = u16::try_from(program.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let program = libc::sock_fprog { len, filter: program.as_ptr().cast_mut().cast() };
    // SAFETY: both instruction types have the kernel's layout, and the kernel only reads them during the call.
    check_errno(unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) })
}

/// Receives a suspended call from a seccomp listener, and returns its id. Blocks unless the listener polled readable.
pub(crate) fn receive_call(listener: &OwnedFd) -> io::Result<u64> {
    // SAFETY: all-zero is a valid seccomp_notif, and the kernel requires it.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: the request number encodes the size of `call`, which outlives the call.
    check_errno(unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) }.into())?;
    Ok(call.id)
}

/// Whether the thread that made a received call still waits for its result.
pub(crate) fn is_call_waiting(listener: &OwnedFd, id: u64) -> bool {
    // SAFETY: the kernel reads a u64 from `id`, which outlives the call.
    let result = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ID_VALID, &raw const id) };
    check_errno(result.into()).err().and_then(|error| error.raw_os_error()) != Some(libc::ENOENT)
}

/// Makes a received call return 0.
pub(crate) fn complete_call(listener: &OwnedFd, id: u64) -> io::Result<()> {
    let response = libc::seccomp_notif_resp { id, val: 0, error: 0, flags: 0 };
    // SAFETY: the request number encodes the size of `response`, which outlives the call.
    let result = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response) };
    check_errno(result.into()).map(drop)
}

/// Sends a signal by number. Unlike nix's `kill`, this supports real-time signals.
pub(crate) fn signal(pid: Pid, number: c_int) -> io::Result<()> {
    // SAFETY: no pointers.
    check_errno(unsafe { libc::kill(pid.as_raw(), number) }.into()).map(drop)
}

/// Sets the process title by overwriting the argument strings at `start..end`.
pub(crate) fn set_process_title(text: &[u8], (start, end): (usize, usize)) {
    let length = end.saturating_sub(start);
    let argv = std::ptr::with_exposed_provenance_mut::<u8>(start);
    if argv.is_null() || length == 0 {
        return;
    }
    // SAFETY: the kernel placed the arguments in this writable range, and nothing reads them after startup.
    unsafe {
        argv.write_bytes(0, length);
        argv.copy_from_nonoverlapping(text.as_ptr(), text.len().min(length - 1));
    }
}

/// Sets the loopback interface of the current network namespace up.
pub(crate) fn loopback_up() -> io::Result<()> {
    let socket = nix::sys::socket::socket(
        nix::sys::socket::AddressFamily::Inet,
        nix::sys::socket::SockType::Datagram,
        nix::sys::socket::SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    // SAFETY: all-zero is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[0] = b'l' as libc::c_char;
    request.ifr_name[1] = b'o' as libc::c_char;
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // SAFETY: `request` has the layout that this ioctl wants and outlives the call.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) };
    check_errno(result.into()).map(drop)
}

/// Exit code of a `waitpid` status as shells count it: the code, or 128 + signal.
pub(crate) fn exit_code(status: nix::sys::wait::WaitStatus) -> Option<i32> {
    use nix::sys::wait::WaitStatus;
    match status {
        WaitStatus::Exited(_, code) => Some(code),
        WaitStatus::Signaled(_, signal, _) => Some(128 + signal as i32),
        _ => None,
    }
}
