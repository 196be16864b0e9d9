//! Applies the lag policy to a volume set.
#![expect(clippy::disallowed_methods, reason = "reads a kernel counter")]

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::VolumeId;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, spawn_blocking};

use super::HostVolumes;
use crate::volumes::changes::SharedTracer;
use crate::volumes::lag::meter::SharedMeter;
use crate::volumes::lag::policy::{Backlog, Policy};
use crate::volumes::lag::{LagLimit, brake};
use crate::volumes::{BLOCK, Throttle, boottime};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Used while a volume is written to, or a transfer may reveal a slow link.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The policy is not consulted for fewer bytes, so an idle volume costs almost nothing.
const NEGLIGIBLE_BYTES: u64 = 256 << 10;
/// After a flush has found nothing, the host's dirty pages belong to other files.
const IDLE_FLUSH_GAP: Duration = Duration::from_secs(1);

/// The bytes that the host has dirtied in its page cache since boot. The kernel has no such counter for one device.
fn read_dirtied_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/vmstat").unwrap_or_default();
    let pages = text.lines().find_map(|line| line.strip_prefix("nr_dirtied ")?.parse::<u64>().ok());
    pages.unwrap_or(0) * BLOCK
}

/// A volume of the set. Dropping it ends its throttle.
struct Member {
    meter: SharedMeter,
    flush: Option<JoinHandle<()>>,
    /// At the start of the last flush: the time, the host's dirtied bytes, and the volume's written bytes.
    flushed: (Duration, u64, u64),
}

impl Drop for Member {
    fn drop(&mut self) {
        self.meter.lock().throttle = None;
    }
}

impl Member {
    fn pending_bytes(&self) -> u64 {
        self.meter.lock().copies.values().map(|copy| copy.pending_bytes()).max().unwrap_or(0)
    }

    /// Makes buffered writes visible, if there may be `due_bytes` of them. Returns whether the volume is busy.
    fn flush_if_due(&mut self, dirtied_bytes: u64, due_bytes: u64, tracer: &SharedTracer) -> bool {
        let (now, meter) = (boottime(), self.meter.lock());
        let added_bytes = meter.copies.values().map(|copy| copy.added_bytes).max().unwrap_or(0);
        let is_busy = added_bytes > self.flushed.2 + NEGLIGIBLE_BYTES;
        let is_due = dirtied_bytes > self.flushed.1.saturating_add(due_bytes)
            && (is_busy || now > self.flushed.0 + IDLE_FLUSH_GAP);
        let is_flushing = self.flush.as_ref().is_some_and(|flush| !flush.is_finished());
        if let Some(device) = meter.device.upgrade().filter(|_| is_due && !is_flushing && !meter.is_braking) {
            let tracer = tracer.clone();
            self.flushed = (now, dirtied_bytes, added_bytes);
            self.flush = Some(spawn_blocking(move || {
                if device.flush().is_ok() {
                    tracer.lock().poll();
                }
            }));
            return true;
        }
        is_flushing || (is_busy && now < self.flushed.0 + IDLE_FLUSH_GAP)
    }

    fn set_throttle(&self, throttle: Option<Throttle>, tracer: &SharedTracer) {
        let mut meter = self.meter.lock();
        meter.throttle = throttle.filter(|_| boottime() >= meter.released_until);
        if let Some(device) = meter.device.upgrade().filter(|_| meter.throttle.is_some() && !meter.is_braking) {
            meter.is_braking = true;
            let (tracer, meter) = (tracer.clone(), self.meter.clone());
            spawn_blocking(move || brake::run(&device, &tracer, &meter));
        }
    }
}

fn backlogs(members: &BTreeMap<VolumeId, Member>, limit: &LagLimit) -> Vec<Backlog> {
    let mut backlogs = Vec::new();
    for (&volume, member) in members {
        let (mut meter, is_limited) = (member.meter.lock(), |node| limit.copies.contains(&(volume, node)));
        meter.forget_unused(is_limited, boottime());
        for (&node, copy) in meter.copies.iter().filter(|(node, _)| is_limited(**node)) {
            let (bytes_per_sec, progress_at) = (copy.cautious_bytes_per_sec(boottime()), copy.progress_at);
            backlogs.push(Backlog { volume, node, pending_bytes: copy.pending_bytes(), bytes_per_sec, progress_at });
        }
    }
    backlogs
}

impl HostVolumes {
    /// One reading serves all sets.
    fn dirtied_bytes(&self) -> u64 {
        let (now, mut last) = (boottime(), self.dirtied.lock());
        if now >= last.0 + BUSY_POLL_INTERVAL / 2 {
            *last = (now, read_dirtied_bytes());
        }
        last.1
    }

    /// See [`crate::volumes::traits::VolumeReplication::limit_lag`].
    pub(super) async fn run_lag_policy(
        &self,
        volumes: &[VolumeId],
        limit: &(dyn Fn() -> LagLimit + Sync),
        sync_now: &Notify,
    ) {
        let flushed = (boottime(), self.dirtied_bytes(), 0);
        let member = |id: &VolumeId| (*id, Member { meter: self.state(*id).meter.clone(), flush: None, flushed });
        let mut members: BTreeMap<VolumeId, Member> = volumes.iter().map(member).collect();
        let (mut policy, mut seen_bytes, mut is_active, mut is_busy) = (Policy::default(), flushed.1, false, false);
        loop {
            tokio::time::sleep(if is_busy { BUSY_POLL_INTERVAL } else { POLL_INTERVAL }).await;
            let (Some(Some(tracer)), dirtied_bytes) = (self.tracer.get(), self.dirtied_bytes()) else { continue };
            let was_active = is_active;
            is_active = members.values().any(|member| member.pending_bytes() > NEGLIGIBLE_BYTES);
            is_busy = is_active && members.values().any(|member| !member.meter.lock().transfers.is_empty());
            if !is_active && !was_active && dirtied_bytes < seen_bytes + NEGLIGIBLE_BYTES {
                continue;
            }
            seen_bytes = dirtied_bytes;
            let limit = limit();
            let decision = policy.decide(&backlogs(&members, &limit), limit.allowance, boottime());
            if decision.sync_now {
                sync_now.notify_waiters();
            }
            for (volume, member) in &mut members {
                member.set_throttle(decision.throttles.get(volume).copied(), tracer);
                is_busy |= member.flush_if_due(dirtied_bytes, decision.flush_bytes, tracer);
            }
        }
    }
}
