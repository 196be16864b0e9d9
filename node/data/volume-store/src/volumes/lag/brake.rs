//! Slows a volume's writers by freezing its file system for a part of the time.
//!
//! Cgroup v1 cannot limit buffered writes, and a limit on the device would also delay reads and the syncs' own flushes.
//! A freeze works on every host, leaves reads alone, and ends by itself if the daemon dies.
#![expect(clippy::disallowed_methods, reason = "runs on a blocking thread, and is not simulated")]

use std::io;
use std::thread::sleep;
use std::time::Duration;

use parking_lot::Mutex;

use super::meter::Meter;
use crate::volumes::boottime;
use crate::volumes::device::Device;
use crate::volumes::trace::Tracer;

/// During a hold, each waiting writer completes a call this often, unless those calls alone exceed the rate.
const PAUSE: Duration = Duration::from_secs(1);
/// A paused process cannot even be killed.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The window is sized so that a cycle takes about this long.
const CYCLE: Duration = Duration::from_millis(400);
const WINDOW_MIN: Duration = Duration::from_micros(200);
const WINDOW_INITIAL: Duration = Duration::from_millis(20);
/// A shorter throttle may only have awaited the first measurement of a link.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// How often a hold checks whether the throttle has ended.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Divides time into windows in which writers run, and holds that pay for their writes.
#[derive(Debug)]
struct Cycle {
    window: Duration,
    /// The time between a writer's calls during a hold.
    pause: Duration,
    /// The time at which the writes so far would have ended at the permitted rate.
    paid_until: Duration,
    bytes_per_sec: u64,
}

impl Cycle {
    fn new(window: Duration, bytes_per_sec: u64) -> Self {
        Cycle { window, pause: PAUSE, paid_until: Duration::ZERO, bytes_per_sec: bytes_per_sec.max(1) }
    }

    /// Applies another rate to the rest of the hold, since the first estimates of a link can be far off.
    fn set_rate(&mut self, bytes_per_sec: u64, now: Duration) {
        let previous = std::mem::replace(&mut self.bytes_per_sec, bytes_per_sec.max(1));
        if let Some(rest) = self.paid_until.checked_sub(now) {
            self.paid_until = now + rest.mul_f64(previous as f64 / self.bytes_per_sec as f64);
        }
    }

    fn cost(&self, bytes: u64) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_sec as f64)
    }

    /// Charges the calls that completed during a hold, and spaces the next ones so that the debt does not grow.
    fn charge_calls(&mut self, bytes: u64) {
        let cost = self.cost(bytes);
        (self.paid_until, self.pause) = (self.paid_until + cost, cost.clamp(PAUSE, PAUSE_MAX));
    }

    /// Charges the writes of a window that began at `opened_at`, and sizes the next one.
    fn charge(&mut self, bytes: u64, opened_at: Duration) {
        let cost = self.cost(bytes);
        (self.paid_until, self.pause) = (self.paid_until.max(opened_at) + cost, PAUSE);
        self.window = self.window.mul_f64(CYCLE.div_duration_f64(cost.max(CYCLE / 2))).clamp(WINDOW_MIN, CYCLE);
    }
}

/// Enforces the meter's throttle until it ends, or the volume is unmounted.
pub(crate) fn run(device: &Device, tracer: &Mutex<Tracer>, meter: &Mutex<Meter>) {
    if let Err(error) = run_cycles(device, tracer, meter) {
        tracing::warn!(device = %device.path.display(), %error, "failed to throttle writes to a volume");
        device.gate.open();
        // The next attempt would follow at once.
        sleep(PAUSE);
    }
    device.gate.open();
    meter.lock().is_braking = false;
}

fn run_cycles(device: &Device, tracer: &Mutex<Tracer>, meter: &Mutex<Meter>) -> io::Result<()> {
    let mut cycle = Cycle::new(WINDOW_INITIAL, 0);
    let added = |node| meter.lock().copies.get(&node).map_or(0, |copy| copy.added_bytes);
    let throttle = || meter.lock().throttle;
    // `opened_at` is `None` while a hold continues.
    let (mut counted, mut opened_at) = (None, Some(boottime()));
    let reported_from = boottime() + REPORT_DELAY;
    while let Some(limit) = throttle() {
        // Both flush the page cache, which makes its writes visible. A writer within the limit needs no freeze.
        let is_flushed = match cycle.window < CYCLE || opened_at.is_none() {
            true => device.gate.close(|| device.root_if_mounted())?,
            false => device.root_if_mounted()?.map(rustix::fs::syncfs).transpose()?.is_some(),
        };
        if !is_flushed {
            break;
        }
        tracer.lock().poll();
        let total = added(limit.node);
        cycle.set_rate(limit.bytes_per_sec, boottime());
        if let Some((_, before)) = counted.replace((limit.node, total)).filter(|(node, _)| *node == limit.node) {
            match opened_at {
                Some(opened_at) => cycle.charge(total.saturating_sub(before), opened_at),
                None => cycle.charge_calls(total.saturating_sub(before)),
            }
        }
        let unpaid = |cycle: &Cycle| throttle().filter(|_| boottime() < cycle.paid_until);
        while let Some(limit) = unpaid(&cycle).filter(|_| device.gate.extend(cycle.pause)) {
            cycle.set_rate(limit.bytes_per_sec, boottime());
            meter.lock().held_at = Some(boottime()).filter(|now| *now >= reported_from);
            sleep(cycle.paid_until.saturating_sub(boottime()).min(HOLD_POLL_INTERVAL));
        }
        opened_at = unpaid(&cycle).is_none().then(boottime);
        if opened_at.is_some() {
            device.gate.open();
            sleep(cycle.window);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cycles_hold_a_writer_to_the_permitted_rate() {
        let (limit, writer) = (10 << 20, 500u64 << 20);
        let mut cycle = Cycle::new(WINDOW_INITIAL, limit);
        let (mut now, mut total, mut last_cycle) = (Duration::ZERO, 0, Duration::ZERO);
        while now < Duration::from_secs(60) {
            let (written, ended) = ((writer as f64 * cycle.window.as_secs_f64()) as u64, now + cycle.window);
            cycle.charge(written, now);
            (last_cycle, now, total) =
                (ended.max(cycle.paid_until) - now, ended.max(cycle.paid_until), total + written);
        }
        assert!((59 * limit..62 * limit).contains(&total), "{total}");
        assert!(last_cycle < PAUSE, "{last_cycle:?}");
    }

    #[test]
    fn window_opens_fully_for_a_slow_writer() {
        let mut cycle = Cycle::new(WINDOW_MIN, 1);
        (0..12).for_each(|_| cycle.charge(0, Duration::ZERO));
        assert_eq!(cycle.window, CYCLE);
    }

    #[test]
    fn large_calls_lengthen_the_pause() {
        let mut cycle = Cycle::new(WINDOW_MIN, 100_000);
        for (bytes, pause) in [(4_096, PAUSE), (400_000, Duration::from_secs(4)), (1 << 30, PAUSE_MAX)] {
            cycle.charge_calls(bytes);
            assert_eq!(cycle.pause, pause);
        }
    }

    #[test]
    fn higher_rate_shortens_a_running_hold() {
        let mut cycle = Cycle::new(WINDOW_INITIAL, 1 << 10);
        cycle.charge(9 << 10, Duration::ZERO);
        cycle.set_rate(8 << 10, Duration::from_secs(1));
        assert_eq!(cycle.paid_until, Duration::from_secs(2));
    }
}
