//! The governor's loop: measure, decide, apply.
#![expect(clippy::disallowed_methods, reason = "cgroups are not simulated")]

use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{SigSet, Signal};

use super::affinity::LONG_SLICE;
use super::catch_up::CatchUp;
use super::controls::Controls;
use super::policy::{Policy, Sample};
use super::probe::Probe;
use super::waiters::{self, Waiters};
use crate::cgroup::{self, Disk, Host, LoadMeter};

/// The sampling interval while a tenant is active, and while none is.
const ACTIVE_INTERVAL_MS: u16 = 250;
const IDLE_INTERVAL_MS: u16 = 1_000;
/// How often a disk that is in use but not contended is probed, to learn its normal latency.
const CALIBRATION_INTERVAL: Duration = Duration::from_secs(30);
/// A tenant may have loaded the disk since before the first probe. Heavy users are therefore held at this many bytes per
/// second for the first moment of contention, so that the probe sees the normal latency.
const FIRST_CONTENTION_LIMIT: u64 = 8 << 20;
const FIRST_CONTENTION_TIME: Duration = Duration::from_millis(700);
/// Minimum time between scans for waiting threads.
const SCAN_INTERVAL: Duration = Duration::from_millis(450);

/// Runs until standard input closes, and then removes all limits.
pub(crate) fn main(prefix: &str, data_dir: &Path) -> i32 {
    let Ok(host) = Host::detect() else { return 1 };
    let _ = nix::sys::prctl::set_name(c"smartnode-gov");
    // A signal to all of the node's processes must not prevent the cleanup.
    let _ = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]).thread_block();
    let Ok(mut probe) = Probe::start(data_dir) else { return 1 };
    // Machines should preempt the sampling and scanning. The probe's thread keeps the default slice.
    let _ = crate::sys::set_time_slice(nix::unistd::gettid(), LONG_SLICE);
    let controls = Controls::new(host.clone(), prefix, data_dir);
    // Recent kernels count disk traffic on cgroup v1 only once a rule has been written.
    controls.reset();
    let mut meter = LoadMeter::new(host, prefix, controls.disk.clone());
    let (mut policy, mut inversion, started_at) = (Policy::default(), InversionCheck::default(), Instant::now());
    let (mut idle_micros, mut calibrate_at, mut interval_ms) = (0, Duration::ZERO, 0);
    let mut first_contended_at: Option<Duration> = None;
    while poll(&mut [PollFd::new(std::io::stdin().as_fd(), PollFlags::POLLIN)], interval_ms) == Ok(0) {
        let (now, (elapsed, loads)) = (started_at.elapsed(), meter.sample());
        let idle_before = std::mem::replace(&mut idle_micros, cgroup::idle_micros().unwrap_or(0));
        let idle_millis = idle_micros.saturating_sub(idle_before) / (elapsed.as_millis() as u64).max(1);
        policy.observe(Sample { elapsed, loads: &loads, idle_millis, latency: probe.latency() });
        let factor = inversion.limit_factor(now, &controls, &policy);
        let is_calibrating =
            policy.is_disk_contended && now - *first_contended_at.get_or_insert(now) < FIRST_CONTENTION_TIME;
        for tenant in &policy.tenants {
            controls.set_yields_cpu(&tenant.name, tenant.yields_cpu, policy.yielding_millis);
            let limit =
                if is_calibrating && tenant.is_heavy() { Some(FIRST_CONTENTION_LIMIT) } else { tenant.disk_limit };
            let limit = limit.zip(factor).map(|(limit, factor)| limit.saturating_mul(factor));
            let load = loads.iter().find(|load| load.tenant.as_ref() == Some(&tenant.name));
            if let Some((disk, load)) = controls.disk.as_ref().zip(load) {
                disk.set_limit(&tenant.name, limit, &load.limit_share, tenant.request_bytes);
            }
        }
        if policy.is_disk_contended || (now >= calibrate_at && loads.iter().any(|load| load.uses_disk)) {
            probe.start_round();
            calibrate_at = now + CALIBRATION_INTERVAL;
        }
        let is_active = loads.iter().any(|load| load.uses_cpu || load.uses_disk);
        interval_ms = if is_active { ACTIVE_INTERVAL_MS } else { IDLE_INTERVAL_MS };
    }
    controls.reset();
    0
}

/// Raises the disk limits while they may be holding up anything but the limited tenants.
#[derive(Default)]
struct InversionCheck {
    waiters: Waiters,
    scan_at: Duration,
    is_stalled: bool,
    catch_up: CatchUp,
}

impl InversionCheck {
    /// See [`CatchUp::factor`].
    fn limit_factor(&mut self, now: Duration, controls: &Controls, policy: &Policy) -> Option<u64> {
        let limited = || policy.tenants.iter().filter(|tenant| tenant.disk_limit.is_some()).map(|tenant| &tenant.name);
        if limited().next().is_none() {
            self.catch_up = CatchUp::default();
            return Some(1);
        }
        let is_disk_busy = controls.disk.as_ref().is_some_and(Disk::is_busy);
        if now >= self.scan_at {
            let found = waiters::scan(&|groups| limited().any(|it| cgroup::lists_tenant(groups, &controls.prefix, it)));
            self.is_stalled = self.waiters.observe(now, found, is_disk_busy);
            self.scan_at = now + SCAN_INTERVAL;
        }
        // A process that waits for the disk cannot be frozen, and its machine would be killed when its lease expires.
        let is_freezing = limited().any(|tenant| controls.host.is_freezing(&controls.prefix, tenant));
        self.catch_up.factor(now, self.is_stalled, is_disk_busy).filter(|_| !is_freezing)
    }
}
