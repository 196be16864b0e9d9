//! Decides which tenants yield the CPU, and how fast they may use the disk.

use std::time::Duration;

use fabric::model::Name;

use crate::cgroup::{BYTES_PER_OPERATION, Load};

/// CPU usage above a guarantee, and idle CPU, are ignored below this many thousandths of a core.
const THRESHOLD_MILLICORES: u64 = 100;
/// A tenant that was denied its guarantee while it yielded keeps its normal priority for this long.
const STARVATION_COOLDOWN: Duration = Duration::from_secs(10);
/// The lowest disk limit in bytes per second, and how much each guaranteed core adds to it.
const FLOOR_BYTES: u64 = 2 << 20;
const FLOOR_BYTES_PER_CORE: u64 = 16 << 20;
/// Disk traffic above the floor is never limited until it exceeds this amount.
const BURST_BYTES: u64 = 64 << 20;
/// A limit grows by 1/N in each sample in which the tenant uses it and the disk stays fast.
const GROWTH_DIVISOR: u64 = 32;
/// A limit grows only after this long without a slow write. It takes a hundred probe writes to estimate a p99.
const GROWTH_DELAY: Duration = Duration::from_secs(5);
/// The kernel splits requests into parts of about this size.
const REQUEST_BYTES_MAX: u64 = 1 << 20;
/// How long requests from before a limit may keep the disk slow.
const DRAIN_TIME: Duration = Duration::from_secs(20);
/// A limit ends after this long, so that a disk with occasional slow writes of its own cannot sustain it.
const LIMIT_LIFETIME: Duration = Duration::from_secs(600);

/// How many of a few synced writes were slow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Latency {
    #[default]
    Normal,
    SomeSlow,
    MostSlow,
}

/// The state of the node since the previous sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample<'a> {
    pub elapsed: Duration,
    pub loads: &'a [Load],
    pub idle_millis: u64,
    pub latency: Latency,
}

/// The decisions for one restricted tenant.
#[derive(Debug)]
pub(super) struct Tenant {
    pub name: Name,
    /// Whether other tenants' machines preempt this tenant's at once.
    pub yields_cpu: bool,
    /// In bytes per second.
    pub disk_limit: Option<u64>,
    /// A moving average of the size of disk requests.
    pub request_bytes: u64,
    /// The limit, whether or not a neighbour is active. Finding it again would cost a returning neighbour seconds.
    learned_limit: Option<u64>,
    limit_age: Duration,
    cooldown: Duration,
    /// A leaky bucket of disk traffic. Rates alone would mislead, since writeback submits seconds of work at once.
    excess_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Policy {
    pub tenants: Vec<Tenant>,
    /// Whether a heavy user shares the disk with a light one, so that its latency matters.
    pub is_disk_contended: bool,
    /// The sum of the guarantees of the tenants that yield the CPU.
    pub yielding_millis: u64,
    previous_latency: Latency,
    /// How long the disk has been contended without a slow write.
    fast_for: Duration,
}

impl Policy {
    pub(super) fn observe(&mut self, sample: Sample<'_>) {
        let load_of = |tenant: &Tenant| sample.loads.iter().find(|load| load.tenant.as_ref() == Some(&tenant.name));
        self.tenants.retain(|tenant| load_of(tenant).is_some());
        let (mut has_cpu_neighbour, mut has_disk_neighbour) = (false, false);
        for load in sample.loads {
            let (mut borrows, mut is_heavy) = (false, false);
            if let Some(name) = &load.tenant {
                let tenant = self.tenant(name);
                tenant.count_disk_traffic(load, sample.elapsed);
                (borrows, is_heavy) = (tenant.borrows_cpu(load), tenant.is_heavy());
            }
            has_cpu_neighbour |= load.uses_cpu && !borrows;
            has_disk_neighbour |= load.uses_disk && !is_heavy;
        }
        // A neighbour that is stuck behind the heavy user's queue submits nothing, and would look idle.
        has_disk_neighbour |= self.is_disk_contended && sample.latency == Latency::MostSlow && self.is_queue_draining();
        self.is_disk_contended = has_disk_neighbour && self.tenants.iter().any(Tenant::is_heavy);
        let is_fast = self.is_disk_contended && sample.latency == Latency::Normal;
        self.fast_for = if is_fast { self.fast_for + sample.elapsed } else { Duration::ZERO };
        self.yielding_millis = 0;
        for tenant in &mut self.tenants {
            let Some(load) = load_of(tenant) else { continue };
            tenant.decide_cpu(load, sample, has_cpu_neighbour);
            self.yielding_millis += if tenant.yields_cpu { load.guaranteed_millis } else { 0 };
            tenant.limit_age = tenant.learned_limit.map_or(Duration::ZERO, |_| tenant.limit_age + sample.elapsed);
            if !tenant.is_heavy() || tenant.limit_age >= LIMIT_LIFETIME {
                tenant.learned_limit = None;
            } else if has_disk_neighbour {
                tenant.learned_limit = tenant.next_disk_limit(load, sample, self.previous_latency, self.fast_for);
            }
            tenant.disk_limit = tenant.learned_limit.filter(|_| has_disk_neighbour);
        }
        self.previous_latency = sample.latency;
    }

    fn is_queue_draining(&self) -> bool {
        self.tenants.iter().any(|tenant| tenant.is_heavy() && tenant.limit_age < DRAIN_TIME)
    }

    fn tenant(&mut self, name: &Name) -> &mut Tenant {
        let at = self.tenants.iter().position(|tenant| tenant.name == *name).unwrap_or(self.tenants.len());
        if at == self.tenants.len() {
            let (name, limit_age, cooldown) = (name.clone(), Duration::ZERO, Duration::ZERO);
            self.tenants.push(Tenant {
                name,
                yields_cpu: false,
                disk_limit: None,
                request_bytes: 0,
                learned_limit: None,
                limit_age,
                cooldown,
                excess_bytes: 0,
            });
        }
        &mut self.tenants[at]
    }
}

fn disk_floor(load: &Load) -> u64 {
    FLOOR_BYTES + load.guaranteed_millis * FLOOR_BYTES_PER_CORE / 1_000
}

fn disk_cost(load: &Load) -> u64 {
    load.disk_bytes.max(load.disk_operations * BYTES_PER_OPERATION)
}

impl Tenant {
    fn borrows_cpu(&self, load: &Load) -> bool {
        load.used_millis > load.guaranteed_millis + if self.yields_cpu { 0 } else { THRESHOLD_MILLICORES }
    }

    fn decide_cpu(&mut self, load: &Load, sample: Sample<'_>, has_neighbour: bool) {
        let borrows = self.borrows_cpu(load);
        let is_starved = self.yields_cpu && !borrows && sample.idle_millis < THRESHOLD_MILLICORES;
        self.cooldown = if is_starved { STARVATION_COOLDOWN } else { self.cooldown.saturating_sub(sample.elapsed) };
        self.yields_cpu = borrows && has_neighbour && self.cooldown.is_zero();
    }

    fn count_disk_traffic(&mut self, load: &Load, elapsed: Duration) {
        // A tenant that is held at the floor must not appear to have calmed down.
        let leak_rate = disk_floor(load) / if self.disk_limit.is_some() { 2 } else { 1 };
        // The counters omit the later parts of split requests, so they can stand still while a backlog drains.
        let has_backlog = self.disk_limit.is_some() && load.backlog_bytes > REQUEST_BYTES_MAX;
        let leaked = if has_backlog { 0 } else { leak_rate * elapsed.as_millis() as u64 / 1_000 };
        if let Some(size) = load.disk_bytes.checked_div(load.disk_operations) {
            self.request_bytes = ((3 * self.request_bytes + size) / 4).min(REQUEST_BYTES_MAX);
        }
        self.excess_bytes = (self.excess_bytes + disk_cost(load)).saturating_sub(leaked).min(2 * BURST_BYTES);
    }

    pub(super) fn is_heavy(&self) -> bool {
        self.excess_bytes > BURST_BYTES
    }

    fn next_disk_limit(&self, load: &Load, sample: Sample<'_>, previous: Latency, fast_for: Duration) -> Option<u64> {
        let rate = disk_cost(load) * 1_000 / (sample.elapsed.as_millis() as u64).max(1);
        let limit = match self.learned_limit {
            None if [previous, sample.latency] == [Latency::MostSlow; 2] => rate / 2,
            None => return None,
            Some(limit) if sample.latency == Latency::MostSlow => limit / 4,
            Some(limit) if sample.latency == Latency::SomeSlow => limit / 2,
            Some(limit) if fast_for >= GROWTH_DELAY && rate >= limit / 2 => limit + limit / GROWTH_DIVISOR,
            Some(limit) => limit,
        };
        Some(limit.max(disk_floor(load)))
    }
}

#[cfg(test)]
mod tests {
    use super::Latency::{MostSlow, Normal, SomeSlow};
    use super::*;

    /// A tenant with a guarantee of half a core, and so with a disk floor of 10 MiB/s.
    fn load(tenant: &str, used_millis: u64, disk_mib: u64) -> Load {
        Load {
            tenant: tenant.parse().ok(),
            guaranteed_millis: 500,
            used_millis,
            disk_bytes: disk_mib << 20,
            disk_operations: disk_mib,
            limit_share: Default::default(),
            backlog_bytes: 0,
            uses_cpu: used_millis > 0,
            uses_disk: disk_mib > 0,
        }
    }

    fn second<'a>(policy: &'a mut Policy, loads: &[Load], latency: Latency) -> &'a Tenant {
        policy.observe(Sample { elapsed: Duration::from_secs(1), loads, idle_millis: 0, latency });
        &policy.tenants[0]
    }

    /// The limit in MiB/s after each second of a tenant that wants `wanted` MiB/s.
    fn limits(policy: &mut Policy, wanted: u64, other: u64, slow: &[Latency]) -> Vec<Option<u64>> {
        let step = |slow: &Latency| {
            let limit = policy.tenants.first().and_then(|tenant| tenant.disk_limit).unwrap_or(u64::MAX) >> 20;
            second(policy, &[load("a", 0, wanted.min(limit)), load("b", 0, other)], *slow).disk_limit.map(|it| it >> 20)
        };
        slow.iter().map(step).collect()
    }

    #[test]
    fn borrower_yields_only_to_a_tenant_that_does_not_borrow() {
        for (other, used, expected) in [("b", 0, false), ("b", 50, true), ("b", 900, false), ("", 900, true)] {
            let loads = [load("a", 900, 0), load(other, used, 0)];
            assert_eq!(second(&mut Policy::default(), &loads, Normal).yields_cpu, expected, "{other:?} uses {used}");
        }
    }

    #[test]
    fn starved_borrower_regains_its_priority_for_the_cooldown() {
        let mut policy = Policy::default();
        let yields = |used| second(&mut policy, &[load("a", used, 0), load("", 900, 0)], Normal).yields_cpu;
        let actual: Vec<bool> = [900, 550, 300].into_iter().chain([900; 10]).map(yields).collect();
        assert_eq!(actual, [&[true, true][..], &[false; 10], &[true]].concat());
    }

    #[test]
    fn disk_limit_falls_to_the_floor_and_recovers() {
        let mut policy = Policy::default();
        assert_eq!(limits(&mut policy, 200, 1, &[MostSlow; 3]), [None, Some(100), Some(25)]);
        assert_eq!(limits(&mut policy, 200, 1, &[SomeSlow]), [Some(12)]);
        assert_eq!(limits(&mut policy, 200, 1, &[SomeSlow; 100]), [Some(10); 100]);
        assert_eq!(limits(&mut policy, 200, 1, &[Normal; 4]), [Some(10); 4]);
        assert_eq!(limits(&mut policy, 200, 1, &[Normal; 23])[22], Some(20));
        assert_eq!(limits(&mut policy, 0, 1, &[Normal; 13])[11..], [Some(20), None]);
    }

    #[test]
    fn disk_limit_pauses_while_the_neighbour_is_idle() {
        let mut policy = Policy::default();
        assert_eq!(limits(&mut policy, 200, 1, &[MostSlow; 2])[1], Some(100));
        assert_eq!(limits(&mut policy, 200, 0, &[MostSlow, SomeSlow]), [Some(25), None]);
        assert_eq!(limits(&mut policy, 200, 1, &[Normal]), [Some(25)]);
    }

    #[test]
    fn disk_limit_lasts_while_a_backlog_drains() {
        let mut policy = Policy::default();
        limits(&mut policy, 200, 1, &[MostSlow; 2]);
        let loads = [Load { backlog_bytes: 200 << 20, ..load("a", 0, 0) }, load("b", 0, 1)];
        assert!((0..60).all(|_| second(&mut policy, &loads, Normal).disk_limit.is_some()));
    }

    #[test]
    fn disk_limit_expires_if_only_some_writes_are_slow() {
        let mut policy = Policy::default();
        limits(&mut policy, 200, 1, &[MostSlow; 2]);
        assert_eq!(limits(&mut policy, 200, 1, &[SomeSlow; 601])[598..], [Some(10), None, None]);
    }

    #[test]
    fn disk_is_not_limited_without_harm_to_a_lighter_tenant() {
        for (wanted, other, slow) in [(200, 0, MostSlow), (200, 200, MostSlow), (200, 1, SomeSlow), (10, 1, MostSlow)] {
            assert_eq!(limits(&mut Policy::default(), wanted, other, &[slow; 30]), [None; 30], "{wanted}, {other}");
        }
    }
}
