//! Overrides the libc functions that could make a run depend on the real host. This module belongs in the binary only,
//! never in a library.
//!
//! Outside a simulation step, each call is forwarded to libc. Inside a step, entropy and clocks come from
//! [`smartnode_sim::ambient`], and any other use of the real host (its clocks, threads, processes, sockets, files and
//! directories) aborts the process and prints the caller. The overrides take no locks and allocate no memory.
//!
//! Only calls from std and other libraries to the functions below are caught. Other functions, calls inside libc
//! (`fopen` opens a file unnoticed) and raw system calls are not. `vfork` cannot be overridden, because the child would
//! return through a stack frame that the parent still needs. This module is therefore only a safety net. The main
//! defences are the determinism tests and the lints in `clippy.toml`.
#![expect(unsafe_code, reason = "overrides libc symbols with matching signatures")]

use std::ffi::{CStr, c_char, c_int, c_long, c_uint, c_void};
use std::mem::transmute;
use std::sync::atomic::{AtomicPtr, Ordering};

use libc::{clockid_t, mode_t, timespec};
use smartnode_sim::ambient::{self, forbid};

const CLOCK: &str = "a host clock";
const DIRECTORY: &str = "a host directory";
const FILE: &str = "a host file";
const PROCESS: &str = "a host process";

/// The address of a real libc function, looked up by name on first use.
struct LibcSymbol {
    name: &'static CStr,
    address: AtomicPtr<c_void>,
}

impl LibcSymbol {
    /// `name` must end in a zero byte.
    const fn new(name: &'static str) -> Self {
        let Ok(name) = CStr::from_bytes_with_nul(name.as_bytes()) else { panic!("no C string") };
        LibcSymbol { name, address: AtomicPtr::new(std::ptr::null_mut()) }
    }

    fn get(&self) -> *mut c_void {
        let cached = self.address.load(Ordering::Relaxed);
        if !cached.is_null() {
            return cached;
        }
        // SAFETY: the name is a C string; a lookup has no other precondition.
        let found = unsafe { libc::dlsym(libc::RTLD_NEXT, self.name.as_ptr()) };
        if found.is_null() {
            std::process::abort();
        }
        self.address.store(found, Ordering::Relaxed);
        found
    }
}

/// Defines overrides of libc functions. The block runs first; unless it returns, the real function is called.
macro_rules! interposed {
    ($(fn $name:ident($($argument:ident: $kind:ty),*) -> $result:ty $first:block)*) => {$(
        /// # Safety
        /// Same as the libc function of this name.
        #[unsafe(no_mangle)]
        pub(crate) unsafe extern "C" fn $name($($argument: $kind),*) -> $result {
            static REAL_SYMBOL: LibcSymbol = LibcSymbol::new(concat!(stringify!($name), "\0"));
            // SAFETY: libc's symbol of this name has this signature. The caller guarantees that the arguments meet
            // libc's requirements, and nothing else is read or written here.
            unsafe {
                $first
                transmute::<*mut c_void, unsafe extern "C" fn($($kind),*) -> $result>(REAL_SYMBOL.get())($($argument),*)
            }
        }
    )*};
}

/// Defines overrides of the `open` functions, which take a mode only if they may create a file.
macro_rules! interposed_open {
    ($($name:ident($($at:ident)?)),*) => {$(
        /// # Safety
        /// Same as the libc function of this name.
        #[unsafe(no_mangle)]
        pub(crate) unsafe extern "C" fn $name($($at: c_int,)? path: *const c_char, flags: c_int, mut rest: ...) -> c_int {
            static REAL_SYMBOL: LibcSymbol = LibcSymbol::new(concat!(stringify!($name), "\0"));
            let has_mode = flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE;
            // SAFETY: libc's symbol of this name has this signature, and the caller passes a mode with those flags.
            unsafe {
                check_path(path);
                let mode: mode_t = if has_mode { rest.next_arg() } else { 0 };
                type Real = unsafe extern "C" fn($($at: c_int,)? *const c_char, c_int, ...) -> c_int;
                transmute::<*mut c_void, Real>(REAL_SYMBOL.get())($($at,)? path, flags, mode)
            }
        }
    )*};
}

interposed_open!(open(), open64(), openat(at), openat64(at));

// `syscall` is declared with as many arguments as the kernel takes: the supported targets pass fixed and variadic
// arguments alike.
interposed! {
    fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
        if ambient::is_stepping() && ambient::fill_random(std::slice::from_raw_parts_mut(buffer.cast(), length)) {
            return length as isize;
        }
    }
    fn syscall(n: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long {
        if n == libc::SYS_getrandom {
            return getrandom(a as *mut c_void, b, c as c_uint) as c_long;
        }
    }

    fn clock_gettime(clock: clockid_t, out: *mut timespec) -> c_int {
        if let Some(time) = simulated_time(clock) {
            out.write(time);
            return 0;
        }
    }
    fn gettimeofday(out: *mut c_void, zone: *mut c_void) -> c_int { forbid(CLOCK); }

    fn pthread_create(thread: *mut c_void, how: *const c_void, main: *const c_void, argument: *mut c_void) -> c_int {
        forbid("a thread");
    }
    fn fork() -> c_int { forbid(PROCESS); }
    fn posix_spawn(
        pid: *mut c_int, path: *const c_char, actions: *const c_void, how: *const c_void, argv: *const c_void,
        envp: *const c_void
    ) -> c_int { forbid(PROCESS); }
    fn posix_spawnp(
        pid: *mut c_int, file: *const c_char, actions: *const c_void, how: *const c_void, argv: *const c_void,
        envp: *const c_void
    ) -> c_int { forbid(PROCESS); }

    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int { forbid("a host socket"); }
    fn getaddrinfo(host: *const c_char, port: *const c_char, hints: *const c_void, out: *mut c_void) -> c_int {
        forbid("the host's DNS resolver");
    }

    fn statx(at: c_int, path: *const c_char, flags: c_int, mask: c_uint, out: *mut c_void) -> c_int { check_path(path); }
    fn rename(from: *const c_char, to: *const c_char) -> c_int { forbid(FILE); }
    fn unlink(path: *const c_char) -> c_int { forbid(FILE); }

    fn mkdir(path: *const c_char, mode: mode_t) -> c_int { forbid(DIRECTORY); }
    fn rmdir(path: *const c_char) -> c_int { forbid(DIRECTORY); }
    fn opendir(path: *const c_char) -> *mut c_void { forbid(DIRECTORY); }
}

/// The simulated time, for clocks that are available inside a step.
fn simulated_time(clock: clockid_t) -> Option<timespec> {
    let now = match clock {
        libc::CLOCK_MONOTONIC | libc::CLOCK_MONOTONIC_RAW | libc::CLOCK_MONOTONIC_COARSE => ambient::monotonic(),
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => ambient::wall(),
        // The API charges tenants for CPU time. A step uses none.
        libc::CLOCK_THREAD_CPUTIME_ID => ambient::monotonic().map(|_| std::time::Duration::ZERO),
        _ => None,
    };
    if now.is_none() {
        forbid(CLOCK);
    }
    now.map(|now| timespec { tv_sec: now.as_secs() as libc::time_t, tv_nsec: now.subsec_nanos().into() })
}

/// Aborts if a simulation step accesses a host file that is not allowed. A null or empty path refers to an open file,
/// which was checked when it was opened.
///
/// # Safety
/// `path` is a C string, or null.
unsafe fn check_path(path: *const c_char) {
    // SAFETY: the caller guarantees that a non-null `path` is a C string.
    let path = (!path.is_null()).then(|| unsafe { CStr::from_ptr(path) });
    if path.is_some_and(|path| !path.is_empty() && !ambient::may_read(path)) {
        forbid(FILE);
    }
}
