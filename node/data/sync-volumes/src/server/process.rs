//! The block server's process.
#![expect(unsafe_code, reason = "no dependency wraps these system calls")]

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::thread::JoinHandleExt;
use std::path::Path;
use std::process;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use fabric::{KernelEntropy, random_bytes};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::control::{self, Event};
use super::files::open_store;
use super::fuse;
use super::parent::{self, PARENT_ARGV0, RESTART_EXIT_CODE, SERVER_ARGV0};
use super::resident::lock_code;
use super::volume::Volume;
use super::watchdog::Watchdog;
use crate::block::{BLOCK_BYTES, REGION_BLOCKS};
use crate::store::{Store, StoreError};

const WORKERS: usize = 4;
const TICK: Duration = Duration::from_millis(100);
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(1);
/// One region is verified this often, here and on the copies.
const SCRUB_INTERVAL: Duration = Duration::from_secs(5);
const REGION_BYTES: u64 = REGION_BLOCKS * BLOCK_BYTES;

/// Runs the parent or the server if `argv[0]` selects it, and returns its exit code.
pub fn dispatch(args: &[OsString], init_logging: fn()) -> Option<i32> {
    let result = match args {
        [name, epoch] if name == PARENT_ARGV0 => {
            init_logging();
            parent::run(&epoch.to_string_lossy()).map(|()| 0).map_err(StoreError::from)
        }
        [name] if name == SERVER_ARGV0 => {
            init_logging();
            serve(Path::new("."))
        }
        _ => return None,
    };
    let log = |error: &StoreError| tracing::error!("{}", fabric::human::with_causes(error));
    Some(result.inspect_err(log).unwrap_or(1))
}

/// The periodic work of the main thread.
struct Timers {
    watchdog: Watchdog,
    last_tick: Instant,
    next_scrub: Instant,
    scrub_offset: u64,
}

impl Timers {
    fn new(volume: &Volume) -> Self {
        let (now, random) = (Instant::now(), u64::from_le_bytes(random_bytes(&KernelEntropy)));
        let scrub_offset = random % volume.size_bytes().max(1);
        Timers { watchdog: Watchdog::default(), last_tick: now, next_scrub: now + SCRUB_INTERVAL, scrub_offset }
    }

    fn tick(&mut self, volume: &Volume) -> Result<(), StoreError> {
        // A pause of this process must not make a copy look stalled.
        let now = Instant::now();
        let elapsed = (now - std::mem::replace(&mut self.last_tick, now)).min(2 * TICK);
        volume.tick(elapsed);
        if volume.store.has_failed() {
            return Err(StoreError::Failed);
        }
        if !Path::new(Store::LOG).exists() {
            return Err(StoreError::Replaced);
        }
        let report = volume.report();
        if let Some(reason) = self.watchdog.tick(elapsed, Duration::from_millis(report.blocked_ms)) {
            return Err(io::Error::other(format!("aborted blocked requests, because {reason}")).into());
        }
        if report.is_serving && now >= self.next_scrub {
            self.next_scrub = now + SCRUB_INTERVAL;
            self.scrub(volume);
        }
        Ok(())
    }

    fn scrub(&mut self, volume: &Volume) {
        let offset = volume.store.seek(self.scrub_offset, true).or_else(|| volume.store.seek(0, true));
        let Some(region) = offset.map(|offset| offset / REGION_BYTES) else { return };
        self.scrub_offset = (region + 1) * REGION_BYTES;
        if let Some(Err(error)) = volume.update(|primary| primary.scrub(region)) {
            tracing::warn!(error = &error as &dyn std::error::Error, region, "failed to verify a region");
        }
    }
}

/// Serves the FUSE connection on standard input. The process must exit when this returns.
fn serve(dir: &Path) -> Result<i32, StoreError> {
    // The requests of a dead thread would never be answered.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        process::abort();
    }));
    lock_code();
    let volume = Arc::new(Volume::new(open_store(dir, None)?)?);
    let ((sender, events), is_stopping) = (mpsc::channel(), Arc::new(AtomicBool::new(false)));
    control::listen(dir, volume.clone(), sender)?;
    let start_worker = |_| {
        let (volume, is_stopping) = (volume.clone(), is_stopping.clone());
        thread::Builder::new().name("fuse".into()).spawn(move || {
            let (mut worker, device) = (fuse::Worker::new(), io::stdin());
            while !is_stopping.load(Ordering::SeqCst) && worker.serve_next(device.as_fd(), &volume)? {}
            Ok(())
        })
    };
    let workers: Vec<JoinHandle<io::Result<()>>> = (0..WORKERS).map(start_worker).collect::<io::Result<_>>()?;
    let mut timers = Timers::new(&volume);
    // After an abort, workers may wait for copies forever.
    while is_connected()? && !workers.iter().all(JoinHandle::is_finished) {
        is_stopping.fetch_or(workers.iter().any(JoinHandle::is_finished), Ordering::SeqCst);
        let is_stopping_now = is_stopping.load(Ordering::SeqCst);
        workers.iter().filter(|_| is_stopping_now).for_each(interrupt);
        match events.recv_timeout(if is_stopping_now { INTERRUPT_INTERVAL } else { TICK }) {
            Ok(Event::Configured { daemon_pid }) => timers.watchdog.record_contact(daemon_pid),
            Ok(Event::Restart) => is_stopping.store(true, Ordering::SeqCst),
            Err(_) => {}
        }
        timers.tick(&volume)?;
    }
    workers
        .into_iter()
        .filter(JoinHandle::is_finished)
        .try_for_each(|worker| worker.join().expect("a panic aborts"))?;
    volume.store.checkpoint()?;
    Ok(if is_connected()? { RESTART_EXIT_CODE } else { 0 })
}

fn is_connected() -> io::Result<bool> {
    let device = io::stdin();
    Ok(poll(&mut [PollFd::new(device.as_fd(), PollFlags::empty())], PollTimeout::ZERO)? == 0)
}

/// Makes a thread's blocking read return.
fn interrupt<T>(thread: &JoinHandle<T>) {
    extern "C" fn ignore(_: libc::c_int) {}
    // SAFETY: a zeroed `sigaction` is valid and lacks SA_RESTART, the handler does nothing, and the thread has not been
    // joined.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = ignore as *const () as libc::sighandler_t;
        libc::sigaction(libc::SIGUSR1, &raw const action, std::ptr::null_mut());
        libc::pthread_kill(thread.as_pthread_t() as libc::pthread_t, libc::SIGUSR1);
    }
}
