//! Simulates the entropy and clocks that code takes directly from the operating system instead of through `Seams`.
//!
//! Third-party code draws entropy (`RandomState`, `rand::rng()`, ring) and reads the monotonic clock directly. While
//! the simulator runs a host (a step), `interpose.rs` redirects those libc calls to this module, which returns the
//! host's seeded random stream and virtual time. Calls that are illegal inside a step (reading the wall clock, starting
//! a thread, opening a real socket or file) go to [`forbid`], which prints the caller and aborts.
//!
//! The state is thread-local, since a run has one thread. It has no destructor, so that it can be read at any time.

use std::cell::{Cell, RefCell};
use std::ffi::CStr;
use std::time::Duration;

use nix::unistd::alarm;
use rand::rngs::{StdRng, SysRng};
use rand::{Rng, TryRng};

thread_local! {
    static STREAM: RefCell<Option<StdRng>> = const { RefCell::new(None) };
    static NOW_US: Cell<u64> = const { Cell::new(0) };
    static STEPPING: Cell<bool> = const { Cell::new(false) };
    static LABEL: Cell<u64> = const { Cell::new(0) };
    static LOGGING: Cell<bool> = const { Cell::new(false) };
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    static AT_ABORT: RefCell<Option<Box<dyn Fn()>>> = const { RefCell::new(None) };
}

/// Start of the world's monotonic clock: above zero, so that software may subtract from it.
const MONOTONIC_ORIGIN: Duration = Duration::from_secs(1_000_000);

/// Timeout for printing the backtrace of a forbidden call, after which the process exits anyway.
const BACKTRACE_SECONDS: u32 = 20;

/// The seeded random stream that replaces OS entropy for one boot of one host.
#[derive(Debug)]
pub struct Ambient {
    /// The host's number, for logs.
    host_number: u64,
    /// `None` only while the entropy is in use.
    stream: Option<StdRng>,
}

impl Ambient {
    pub fn new(host_number: u64, stream: StdRng) -> Self {
        Ambient { host_number, stream: Some(stream) }
    }
}

/// Runs `work` inside the simulated world: entropy comes from `ambient`, and the clock is fixed at `now_us`.
pub fn run_simulated<T>(ambient: &mut Ambient, now_us: u64, work: impl FnOnce() -> T) -> T {
    struct StepGuard<'a>(&'a mut Ambient);
    impl Drop for StepGuard<'_> {
        fn drop(&mut self) {
            STEPPING.set(false);
            self.0.stream = STREAM.take();
        }
    }
    STREAM.set(ambient.stream.take());
    NOW_US.set(now_us);
    LABEL.set(ambient.host_number);
    STEPPING.set(true);
    let _guard = StepGuard(ambient);
    work()
}

/// Whether this thread is inside the simulated world.
pub fn is_stepping() -> bool {
    STEPPING.get()
}

/// Fills `out` from the host's stream. Returns `false` outside the simulation, where the caller falls back to the
/// kernel.
pub fn fill_random(out: &mut [u8]) -> bool {
    if !STEPPING.get() {
        return false;
    }
    STREAM.with_borrow_mut(|slot| match slot.as_mut() {
        Some(stream) => {
            stream.fill_bytes(out);
            true
        }
        None => false,
    })
}

/// The simulated monotonic clock. It does not advance during a step.
pub fn monotonic() -> Option<Duration> {
    STEPPING.get().then(|| MONOTONIC_ORIGIN + Duration::from_micros(NOW_US.get()))
}

/// Allows direct reads of the wall clock, for openraft's log format and hyper's `Date` header. Such reads return the
/// simulated time.
pub fn allow_wall_clock() {
    LOGGING.set(true);
}

/// The wall clock inside the world, if direct reads of it are allowed.
pub fn wall() -> Option<Duration> {
    (STEPPING.get() && LOGGING.get()).then(|| crate::clock::EPOCH + Duration::from_micros(NOW_US.get()))
}

/// Whether simulated software may read this file on the real host. Only time zone files are allowed, and only with
/// logging enabled, because openraft logs local time. This is safe: logs affect neither behaviour nor the trace.
pub fn may_read(path: &CStr) -> bool {
    let path = path.to_bytes();
    LOGGING.get() && (path == b"/etc/localtime" || path.starts_with(b"/usr/share/zoneinfo/"))
}

/// Simulated time in microseconds, and the number of the host being stepped.
pub fn current_step() -> Option<(u64, u64)> {
    STEPPING.get().then(|| (NOW_US.get(), LABEL.get()))
}

/// Records a panic in simulated software. tokio catches task panics, and the task may never be awaited.
pub fn record_panic(message: String) {
    PANICS.with_borrow_mut(|panics| panics.push(message));
}

/// The panics since the last call.
pub fn take_panics() -> Vec<String> {
    PANICS.take()
}

/// Sets a hook that [`forbid`] runs on this thread before aborting.
pub fn at_abort(hook: impl Fn() + 'static) {
    AT_ABORT.set(Some(Box::new(hook)));
}

/// Inside the simulation, prints the call and its backtrace and aborts. Otherwise does nothing.
pub fn forbid(what: &str) {
    if !STEPPING.get() || std::thread::panicking() {
        return;
    }
    STEPPING.set(false); // the report itself reads files and clocks
    eprintln!("simulated software accessed {what} directly, which breaks replay; use `Seams` instead. Backtrace:");
    if let Ok(Some(hook)) = AT_ABORT.try_with(RefCell::take) {
        hook();
    }
    // The alarm breaks a deadlock: if this call came from printing a backtrace (for example when out of memory), a
    // second backtrace would wait for the first.
    alarm::set(BACKTRACE_SECONDS);
    eprintln!("{}", std::backtrace::Backtrace::force_capture());
    std::process::abort();
}

/// Whether libc's entropy is interposed in this binary, which replay requires.
pub fn is_interposed() -> bool {
    let probe = || crate::random::stream(0, "probe", &[]);
    let (mut expected, mut actual) = ([0; 16], [0; 16]);
    probe().fill_bytes(&mut expected);
    let result = run_simulated(&mut Ambient::new(0, probe()), 0, || SysRng.try_fill_bytes(&mut actual));
    result.is_ok() && actual == expected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draws_inside_come_from_the_stream_and_advance_it() {
        let ambient = || Ambient::new(1, crate::random::stream(1, "t", &[]));
        let (mut stream, mut again) = (ambient(), ambient());
        let draw = |ambient: &mut Ambient| {
            let mut out = [0; 8];
            assert!(run_simulated(ambient, 5, || fill_random(&mut out)));
            out
        };
        let (first, second) = (draw(&mut stream), draw(&mut stream));
        assert_ne!(first, second);
        assert_eq!(first, draw(&mut again));
        assert!(!fill_random(&mut [0; 8]), "outside the world the kernel answers");
        assert_eq!(run_simulated(&mut stream, 7, monotonic), Some(MONOTONIC_ORIGIN + Duration::from_micros(7)));
        assert_eq!(monotonic(), None);
    }

    #[test]
    fn test_binary_is_not_interposed() {
        assert!(!is_interposed());
    }
}
