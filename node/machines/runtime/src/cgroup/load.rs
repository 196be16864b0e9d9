//! Measures each tenant's CPU and disk load from the counters of its cgroups.
#![expect(clippy::disallowed_methods, reason = "cgroups are not simulated")]

use std::time::{Duration, Instant};

use fabric::model::Name;
use fabric::{LoadSource, TenantLoad};

use super::throttle::Disk;
use super::traffic::{LimitShare, Traffic};
use super::{Host, groups_in, tenant_of};

/// Machines that use fewer thousandths of a core are idle.
const ACTIVE_MILLICORES: u64 = 5;
/// A tenant is active if it worked in two samples within this time. A single sample may be just a health check.
const ACTIVE_WINDOW: Duration = Duration::from_secs(3);

/// A tenant's load between two samples.
#[derive(Debug, Clone, Default)]
pub(crate) struct Load {
    /// A restricted tenant, or `None` for all other machines together.
    pub tenant: Option<Name>,
    pub guaranteed_millis: u64,
    pub used_millis: u64,
    pub disk_bytes: u64,
    pub disk_operations: u64,
    pub limit_share: LimitShare,
    /// Unfinished writeback of a restricted tenant.
    pub backlog_bytes: u64,
    pub uses_cpu: bool,
    pub uses_disk: bool,
}

#[derive(Default)]
struct Counters {
    tenant: Option<Name>,
    guaranteed_millis: u64,
    cpu_micros: u64,
    traffic: Traffic,
    backlog_bytes: u64,
    cpu_activity: Activity,
    disk_activity: Activity,
}

/// The times of the last two samples that showed work.
#[derive(Clone, Copy, Default)]
struct Activity {
    last: Option<Instant>,
    previous: Option<Instant>,
}

impl Activity {
    fn observe(&mut self, now: Instant, has_worked: bool) -> bool {
        if has_worked {
            self.previous = self.last.replace(now);
        }
        self.previous.is_some_and(|at| now - at < ACTIVE_WINDOW)
    }
}

pub(crate) struct LoadMeter {
    host: Host,
    prefix: String,
    disk: Option<Disk>,
    sampled_at: Instant,
    previous: Vec<Counters>,
}

impl LoadMeter {
    pub(crate) fn new(host: Host, prefix: &str, disk: Option<Disk>) -> Self {
        LoadMeter { host, prefix: prefix.to_owned(), disk, sampled_at: Instant::now(), previous: Vec::new() }
    }

    /// Returns the time since the previous sample, and the loads of the tenants that are in both samples.
    pub(crate) fn sample(&mut self) -> (Duration, Vec<Load>) {
        let (now, mut current, mut loads) = (Instant::now(), self.read_counters(), Vec::new());
        let elapsed = now - std::mem::replace(&mut self.sampled_at, now);
        for new in &mut current {
            let Some(old) = self.previous.iter().find(|old| old.tenant == new.tenant) else { continue };
            let used_millis = new.cpu_micros.saturating_sub(old.cpu_micros) / (elapsed.as_millis() as u64).max(1);
            let is_counted = |device: &str| self.disk.as_ref().is_some_and(|disk| disk.covers(device));
            let usage = new.traffic.advance_from(&old.traffic, is_counted);
            (new.cpu_activity, new.disk_activity) = (old.cpu_activity, old.disk_activity);
            loads.push(Load {
                tenant: new.tenant.clone(),
                guaranteed_millis: new.guaranteed_millis,
                used_millis,
                disk_bytes: usage.bytes,
                disk_operations: usage.operations,
                limit_share: new.traffic.limit_share(),
                backlog_bytes: new.backlog_bytes,
                uses_cpu: new.cpu_activity.observe(now, used_millis >= ACTIVE_MILLICORES),
                uses_disk: new.disk_activity.observe(now, usage.operations > 0),
            });
        }
        self.previous = current;
        (elapsed, loads)
    }

    /// Unrestricted machines are read one by one. Subtracting the tenants from the pool's total would attribute to them
    /// whatever a busy tenant does between two reads.
    fn read_counters(&self) -> Vec<Counters> {
        let [_, _, cpu, times] = self.host.pool_dirs(&self.prefix);
        let mut all = vec![Counters::default()];
        for group in groups_in(&cpu) {
            let (name, tenant) = (group.file_name().unwrap_or_default(), tenant_of(&group));
            let mut at = 0;
            if tenant.is_some() {
                at = all.len();
                let guaranteed_millis = self.host.guaranteed_millis(&group).unwrap_or(0);
                let backlog_bytes = self.disk.as_ref().map_or(0, |disk| disk.backlog_bytes(name.as_ref()));
                all.push(Counters { tenant, guaranteed_millis, backlog_bytes, ..Counters::default() });
            }
            all[at].cpu_micros += self.host.cpu_micros(&times.join(name)).unwrap_or(0);
            if let Some(disk) = &self.disk {
                disk.add_usage(name.as_ref(), &mut all[at].traffic);
            }
        }
        all
    }
}

/// Measures the CPU load of the tenants below the cgroup `prefix`. `None` if the host has no usable cgroups.
pub fn load_source(prefix: &str) -> Option<LoadSource> {
    let mut meter = LoadMeter::new(Host::detect().ok()?, prefix, None);
    let convert =
        |it: Load| TenantLoad { tenant: it.tenant, guaranteed_millis: it.guaranteed_millis, is_active: it.uses_cpu };
    Some(Box::new(move || meter.sample().1.into_iter().map(convert).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occasional_work_is_not_activity() {
        let (start, mut activity) = (Instant::now(), Activity::default());
        let samples = [(0, true), (1, false), (10, true), (11, true), (12, false), (13, false)];
        let active = samples.map(|(second, worked)| activity.observe(start + Duration::from_secs(second), worked));
        assert_eq!(active, [false, false, false, true, true, false]);
    }
}
