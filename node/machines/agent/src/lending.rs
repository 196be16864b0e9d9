//! Limits what restricted tenants may borrow (use beyond their guarantees), so that others are not delayed.
//!
//! **CPU.** All machines compete with host processes as one cgroup, weighted by the sum of all guarantees. While a
//! tenant borrows, that weight is lowered to the sum of the borrowers' guarantees, so that the daemon and kernel
//! threads come first. Guarantees still hold: CPU time within the cgroup is divided in proportion to them, so if one
//! tenant gets more than its guarantee, every machine can. The weight is restored when no tenant borrows and no core is
//! idle.
//!
//! **Memory.** Once the machines reach their shared cap, every allocation stalls while the kernel reclaims or kills. So
//! each tenant gets a lower cap, which reserves the used part of the others' guarantees plus headroom.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::Name;
use smartnode_runtime::{Pool, TenantCpuUsage};
use tokio::time::Instant;

/// Excess CPU usage and idle CPU below this many millicores are ignored. Also used as the minimum CPU weight.
pub(crate) const THRESHOLD_MILLICORES: u64 = 100;
/// How long the weight stays low after a tenant last exceeded its guarantee, so that borrowing in bursts gains nothing.
const HOLD_TIME: Duration = Duration::from_secs(60);
/// A restored weight is not lowered again for this long.
const COOLDOWN: Duration = Duration::from_secs(10);
/// 1/N of the offered memory is reserved as headroom for unused guarantees.
const HEADROOM_DIVISOR: u64 = 16;

/// Tracks the CPU usage of restricted tenants.
#[derive(Debug, Default)]
pub(crate) struct BorrowingTracker {
    previous: Option<(Instant, Pool)>,
    /// The lowered weight, and when a tenant was last above its guarantee.
    lowered: Option<(u64, Instant)>,
    restored_at: Option<Instant>,
}

impl BorrowingTracker {
    /// Records the current counters and returns the CPU weight to apply, if lowered.
    pub(crate) fn observe(&mut self, now: Instant, pool: &Pool) -> Option<u64> {
        let (then, before) = self.previous.replace((now, pool.clone()))?;
        let millis = |micros: u64| micros / ((now - then).as_millis() as u64).max(1);
        let excess = |(tenant, cpu): (&Name, &TenantCpuUsage)| {
            // A new tenant's entire CPU time was used since the last sample.
            let last_micros = before.tenants.get(tenant).map_or(0, |cpu| cpu.used_micros);
            let used = millis(cpu.used_micros.saturating_sub(last_micros));
            (used > cpu.guaranteed_millis).then(|| (used - cpu.guaranteed_millis, cpu.guaranteed_millis))
        };
        let above: Vec<(u64, u64)> = pool.tenants.iter().filter_map(excess).collect();
        let borrowers =
            above.iter().filter(|(excess, _)| *excess > THRESHOLD_MILLICORES).map(|(_, guarantee)| *guarantee);
        let may_lower = self.restored_at.is_none_or(|at| now - at >= COOLDOWN);
        let is_busy = millis(pool.idle_micros.saturating_sub(before.idle_micros)) < THRESHOLD_MILLICORES;
        self.lowered = match (borrowers.reduce(u64::saturating_add).filter(|_| may_lower), self.lowered) {
            (Some(guarantee), _) => Some((guarantee.max(THRESHOLD_MILLICORES), now)),
            (None, Some((weight, _))) if !above.is_empty() => Some((weight, now)),
            (None, Some(_)) if is_busy => {
                self.restored_at = Some(now);
                None
            }
            (None, lowered) => lowered.filter(|(_, at)| now - *at < HOLD_TIME),
        };
        self.lowered.map(|(weight, _)| weight)
    }
}

#[derive(Debug)]
pub(crate) struct MachineMemory {
    /// The restricted tenant that the machine's memory is charged to. `None` if the machine's tenant is unrestricted.
    pub tenant: Option<Name>,
    pub guaranteed_bytes: u64,
    pub used_bytes: u64,
}

/// Computes each restricted tenant's memory cap, given the bytes that this node offers to machines. A cap is never
/// below the tenant's guarantee.
pub(crate) fn memory_caps(machines: &[MachineMemory], offered: u64) -> BTreeMap<Name, u64> {
    let (mut all, mut tenants) = ([0; 2], BTreeMap::<&Name, [u64; 2]>::new());
    for machine in machines {
        for [guaranteed, used] in
            machine.tenant.as_ref().map(|it| tenants.entry(it).or_default()).into_iter().chain([&mut all])
        {
            *guaranteed += machine.guaranteed_bytes;
            *used += machine.used_bytes.min(machine.guaranteed_bytes);
        }
    }
    let cap = |[guaranteed, used]: [u64; 2]| {
        let reserved = (all[0] - guaranteed).min(all[1] - used + offered / HEADROOM_DIVISOR);
        offered.saturating_sub(reserved).max(guaranteed)
    };
    tenants.into_iter().map(|(tenant, own)| (tenant.clone(), cap(own))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The weight after each second, given (used, idle) millicores per second.
    fn weights(guaranteed_millis: u64, seconds: &[(u64, u64)]) -> Vec<Option<u64>> {
        let (mut borrowers, mut now, mut pool) = (BorrowingTracker::default(), Instant::now(), Pool::default());
        let mut second = |(used, idle): &(u64, u64)| {
            let cpu = pool.tenants.entry("acme".parse().unwrap()).or_default();
            *cpu = TenantCpuUsage { guaranteed_millis, used_micros: cpu.used_micros + used * 1_000 };
            pool.idle_micros += idle * 1_000;
            now += Duration::from_secs(1);
            borrowers.observe(now, &pool)
        };
        assert_eq!(second(&(9_999, 0)), None, "earlier usage does not count towards this second");
        seconds.iter().map(second).collect()
    }

    #[test]
    fn weight_drops_to_the_borrowers_guarantee_while_it_borrows() {
        assert_eq!(weights(500, &[(550, 0), (900, 0), (550, 0), (400, 0)]), [None, Some(500), Some(500), None]);
        assert_eq!(weights(10, &[(900, 0)]), [Some(THRESHOLD_MILLICORES)]);
    }

    #[test]
    fn new_tenant_is_evaluated_on_its_first_sample() {
        let (mut borrowers, now) = (BorrowingTracker::default(), Instant::now());
        borrowers.observe(now, &Pool::default());
        let tenants =
            [("acme".parse().unwrap(), TenantCpuUsage { guaranteed_millis: 200, used_micros: 500_000 })].into();
        assert_eq!(borrowers.observe(now + Duration::from_secs(1), &Pool { tenants, ..Pool::default() }), Some(200));
    }

    #[test]
    fn weight_stays_low_for_a_minute_after_borrowing() {
        let actual = weights(10, &[&[(900, 0)][..], &[(0, 900); 60]].concat());
        assert_eq!(actual, [&[Some(THRESHOLD_MILLICORES); 60][..], &[None]].concat());
    }

    #[test]
    fn restored_weight_is_not_lowered_during_cooldown() {
        let actual = weights(500, &[&[(900, 0), (300, 0)][..], &[(900, 0); 10]].concat());
        assert_eq!(actual, [&[Some(500)][..], &[None; 10], &[Some(500)]].concat());
    }

    #[test]
    fn memory_cap_leaves_others_their_usage_plus_headroom() {
        let caps = |machines: &[(&str, u64, u64)]| {
            let memory = |(tenant, guaranteed_bytes, used_bytes): &(&str, u64, u64)| MachineMemory {
                tenant: tenant.parse().ok(),
                guaranteed_bytes: *guaranteed_bytes,
                used_bytes: *used_bytes,
            };
            memory_caps(&machines.iter().map(memory).collect::<Vec<_>>(), 1_600).into_values().collect::<Vec<_>>()
        };
        assert_eq!(caps(&[("a", 64, 900), ("a", 64, 0)]), [1_600]);
        assert_eq!(caps(&[("a", 64, 900), ("", 800, 300)]), [1_200]);
        assert_eq!(caps(&[("a", 64, 900), ("b", 800, 790)]), [800, 1_536]);
        assert_eq!(caps(&[("a", 1_000, 0), ("", 1_000, 1_000)]), [1_000]);
    }
}
