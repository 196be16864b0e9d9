//! Decides what guarded tenants may take beyond their guarantees, so that others do not wait for it.
//!
//! **CPU.** Machines compete with the host's own programs as one group, which weighs as much as all guarantees. While a
//! tenant borrows, that weight is lowered to the borrowers' own, so that the daemon and the kernel's threads come first.
//! No guarantee suffers: within the group, time is divided by guarantees, so as long as one tenant gets more than its
//! own, every machine can. When none does and no core is idle, the group gets its weight back.
//!
//! **Memory.** At the cap of all machines, every machine that needs a page waits while the kernel reclaims or kills. So
//! a tenant has a lower cap, which leaves others what they use of their guarantees, and room to grow.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::Name;
use smartnode_runtime::{CpuUse, Pool};
use tokio::time::Instant;

/// Thousandths of a core: less use above a guarantee is no borrowing, less idle time is none, and no weight is lower.
const LITTLE_MILLIS: u64 = 100;
/// The weight stays low for this long after the last use above a guarantee, so that a tenant gains nothing by pauses.
const REMEMBERED: Duration = Duration::from_secs(60);
/// A weight that had to be given back is not lowered for this long.
const RESPITE: Duration = Duration::from_secs(10);
/// The part of a node's memory that is kept for guarantees that are not used yet, as a divisor.
const ROOM_DIVISOR: u64 = 16;

/// Follows the CPU time of guarded tenants.
#[derive(Debug, Default)]
pub struct Borrowers {
    before: Option<(Instant, Pool)>,
    /// The lowered weight, and when a tenant was last above its guarantee.
    lowered: Option<(u64, Instant)>,
    given_back: Option<Instant>,
}

impl Borrowers {
    /// Takes the counters of this moment. Returns [`smartnode_runtime::Loans::cpu_millis`].
    pub fn look(&mut self, now: Instant, pool: &Pool) -> Option<u64> {
        let (then, before) = self.before.replace((now, pool.clone()))?;
        let millis = |micros: u64| micros / ((now - then).as_millis() as u64).max(1);
        let excess = |(tenant, cpu): (&Name, &CpuUse)| {
            // A tenant that is new here has used all its time since the last look.
            let had = before.tenants.get(tenant).map_or(0, |cpu| cpu.used_micros);
            let used = millis(cpu.used_micros.saturating_sub(had));
            (used > cpu.guaranteed_millis).then(|| (used - cpu.guaranteed_millis, cpu.guaranteed_millis))
        };
        let above: Vec<(u64, u64)> = pool.tenants.iter().filter_map(excess).collect();
        let borrowers = above.iter().filter(|(excess, _)| *excess > LITTLE_MILLIS).map(|(_, own)| *own);
        let may_lower = self.given_back.is_none_or(|at| now - at >= RESPITE);
        let is_busy = millis(pool.idle_micros.saturating_sub(before.idle_micros)) < LITTLE_MILLIS;
        self.lowered = match (borrowers.reduce(u64::saturating_add).filter(|_| may_lower), self.lowered) {
            (Some(own), _) => Some((own.max(LITTLE_MILLIS), now)),
            (None, Some((weight, _))) if !above.is_empty() => Some((weight, now)),
            (None, Some(_)) if is_busy => {
                self.given_back = Some(now);
                None
            }
            (None, lowered) => lowered.filter(|(_, at)| now - *at < REMEMBERED),
        };
        self.lowered.map(|(weight, _)| weight)
    }
}

/// The memory of one machine.
#[derive(Debug)]
pub struct Holding {
    /// The tenant whose share it uses, if that is guarded.
    pub tenant: Option<Name>,
    /// Its guarantee.
    pub guaranteed_bytes: u64,
    /// What it uses.
    pub used_bytes: u64,
}

/// The memory that each guarded tenant may use of `offered` bytes. Never less than it is guaranteed.
pub fn memory_caps(machines: &[Holding], offered: u64) -> BTreeMap<Name, u64> {
    let (mut all, mut tenants) = ([0; 2], BTreeMap::<&Name, [u64; 2]>::new());
    for machine in machines {
        for [guaranteed, held] in
            machine.tenant.as_ref().map(|it| tenants.entry(it).or_default()).into_iter().chain([&mut all])
        {
            *guaranteed += machine.guaranteed_bytes;
            *held += machine.used_bytes.min(machine.guaranteed_bytes);
        }
    }
    let cap = |[guaranteed, held]: [u64; 2]| {
        let of_others = (all[0] - guaranteed).min(all[1] - held + offered / ROOM_DIVISOR);
        offered.saturating_sub(of_others).max(guaranteed)
    };
    tenants.into_iter().map(|(tenant, own)| (tenant.clone(), cap(own))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The weight after each second, in which a tenant with this guarantee uses so much, and cores are idle so much.
    fn weights(guaranteed_millis: u64, seconds: &[(u64, u64)]) -> Vec<Option<u64>> {
        let (mut borrowers, mut now, mut pool) = (Borrowers::default(), Instant::now(), Pool::default());
        let mut second = |(used, idle): &(u64, u64)| {
            let cpu = pool.tenants.entry("acme".parse().unwrap()).or_default();
            *cpu = CpuUse { guaranteed_millis, used_micros: cpu.used_micros + used * 1_000 };
            pool.idle_micros += idle * 1_000;
            now += Duration::from_secs(1);
            borrowers.look(now, &pool)
        };
        assert_eq!(second(&(9_999, 0)), None, "what it has used before is not of this second");
        seconds.iter().map(second).collect()
    }

    #[test]
    fn all_weigh_as_much_as_the_borrower_while_it_gets_more_than_its_guarantee() {
        assert_eq!(weights(500, &[(550, 0), (900, 0), (550, 0), (400, 0)]), [None, Some(500), Some(500), None]);
        assert_eq!(weights(10, &[(900, 0)]), [Some(LITTLE_MILLIS)]);
    }

    #[test]
    fn a_tenant_that_is_new_on_the_node_is_judged_at_the_first_look() {
        let (mut borrowers, now) = (Borrowers::default(), Instant::now());
        borrowers.look(now, &Pool::default());
        let tenants = [("acme".parse().unwrap(), CpuUse { guaranteed_millis: 200, used_micros: 500_000 })].into();
        assert_eq!(borrowers.look(now + Duration::from_secs(1), &Pool { tenants, ..Pool::default() }), Some(200));
    }

    #[test]
    fn a_pause_gains_nothing_but_a_borrower_is_forgotten_after_a_minute() {
        let seen = weights(10, &[&[(900, 0)][..], &[(0, 900); 60]].concat());
        assert_eq!(seen, [&[Some(LITTLE_MILLIS); 60][..], &[None]].concat());
    }

    #[test]
    fn a_weight_that_guarantees_need_is_not_taken_again_at_once() {
        let seen = weights(500, &[&[(900, 0), (300, 0)][..], &[(900, 0); 10]].concat());
        assert_eq!(seen, [&[Some(500)][..], &[None; 10], &[Some(500)]].concat());
    }

    #[test]
    fn a_tenant_leaves_others_what_they_use_of_their_guarantees_and_room_to_grow() {
        let caps = |machines: &[(&str, u64, u64)]| {
            let holding = |(tenant, guaranteed_bytes, used_bytes): &(&str, u64, u64)| Holding {
                tenant: tenant.parse().ok(),
                guaranteed_bytes: *guaranteed_bytes,
                used_bytes: *used_bytes,
            };
            memory_caps(&machines.iter().map(holding).collect::<Vec<_>>(), 1_600).into_values().collect::<Vec<_>>()
        };
        assert_eq!(caps(&[("a", 64, 900), ("a", 64, 0)]), [1_600]);
        assert_eq!(caps(&[("a", 64, 900), ("", 800, 300)]), [1_200]);
        assert_eq!(caps(&[("a", 64, 900), ("b", 800, 790)]), [800, 1_536]);
        assert_eq!(caps(&[("a", 1_000, 0), ("", 1_000, 1_000)]), [1_000]);
    }
}
