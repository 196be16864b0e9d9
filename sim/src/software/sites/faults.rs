//! Faults between sites, and faults that are aimed at the steps of a transfer.

use std::collections::BTreeMap;
use std::ops::Range;

use rand::RngExt;
use rand::rngs::StdRng;

use super::observer::{Observer, ReachedStep};
use crate::disk::WriteLoss;
use crate::faults::Action;
use crate::net::WanState;
use crate::random;
use crate::scenario::{Interrupt, InterruptTarget, TransferStep};
use crate::site::Site;

/// The source of a run's requests and of the faults between its sites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    Script,
    /// The seed selects both. `interrupts_hosts` allows power cuts that are aimed at the steps of a transfer.
    Random {
        seed: u64,
        interrupts_hosts: bool,
        has_unit: bool,
    },
}

/// One-way delay between sites.
const DELAY_US: Range<u64> = 5_000..80_000;
const SCRIPT_DELAY_US: u64 = 20_000;
/// The sites are linked by then, unless other faults delay that.
const FIRST_FAULT_US: u64 = 8_000_000;
const GAP_US: Range<u64> = 4_000_000..25_000_000;
/// Some outages are shorter than the timeouts of a lease and a connection, and some are longer.
const OUTAGE_US: Range<u64> = 200_000..12_000_000;
/// A random interrupt follows its step by up to this long, so that it also hits the work between two commits.
const INTERRUPT_LAG_US: Range<u64> = 0..60_000;
/// Time from the request for a transfer until its copying is under way.
const COPYING_LAG_US: u64 = 200_000;
const UNIT_STEPS: [TransferStep; 3] = [TransferStep::Stopping, TransferStep::Released, TransferStep::Primary];

#[derive(Debug)]
pub(super) struct SiteFaults {
    host_count: u64,
    calm_us: u64,
    driver: Driver,
    rng: StdRng,
    now_us: u64,
    next_fault_us: u64,
    /// Actions with the time at which they are due.
    planned: Vec<(u64, Action)>,
    armed: Option<Interrupt>,
    /// Whether `armed` waits for a step of the unit instead of a group.
    is_armed_for_unit: bool,
    pub counts: BTreeMap<String, u64>,
}

impl SiteFaults {
    pub(super) fn new(host_count: u64, calm_us: u64, driver: Driver) -> Self {
        let (seed, next_fault_us) = match driver {
            Driver::Script => (0, u64::MAX),
            Driver::Random { seed, .. } => (seed, FIRST_FAULT_US),
        };
        let (rng, planned, counts) = (random::stream(seed, "sites", &[]), Vec::new(), BTreeMap::new());
        let (armed, is_armed_for_unit) = (None, false);
        let mut faults = SiteFaults {
            host_count,
            calm_us,
            driver,
            rng,
            now_us: 0,
            next_fault_us,
            planned,
            armed,
            is_armed_for_unit,
            counts,
        };
        for (one, other) in [(Site::Ams, Site::Fra), (Site::Ams, Site::Lon)] {
            faults.restore(0, one, other);
        }
        faults
    }

    pub(super) fn is_calm(&self, now_us: u64) -> bool {
        now_us >= self.calm_us
    }

    fn plan_link(&mut self, at_us: u64, (from, to): (Site, Site), state: WanState) {
        self.planned.push((at_us, Action::Wan(from.hosts(self.host_count), to.hosts(self.host_count), state)));
    }

    fn restore(&mut self, at_us: u64, one: Site, other: Site) {
        let delay_us = if self.driver == Driver::Script { SCRIPT_DELAY_US } else { self.rng.random_range(DELAY_US) };
        for direction in [(one, other), (other, one)] {
            self.plan_link(at_us.min(self.calm_us), direction, WanState::Delayed(delay_us));
        }
    }

    fn cut(&mut self, at_us: u64, length_us: u64, directions: &[(Site, Site)]) {
        directions.iter().for_each(|direction| self.plan_link(at_us, *direction, WanState::Cut));
        self.restore(at_us + length_us, directions[0].0, directions[0].1);
        *self.counts.entry("wan-cuts".to_owned()).or_default() += 1;
    }

    pub(super) fn due_actions(&mut self, now_us: u64) -> Vec<Action> {
        self.now_us = now_us;
        if now_us >= self.next_fault_us && !self.is_calm(now_us) {
            self.next_fault_us = now_us + self.rng.random_range(GAP_US);
            let other = if self.rng.random_bool(0.8) { Site::Fra } else { Site::Lon };
            let (both, length_us) = ([(Site::Ams, other), (other, Site::Ams)], self.rng.random_range(OUTAGE_US));
            match self.rng.random_range(0..6) {
                one_way @ 0..2 => self.cut(now_us, length_us, &both[one_way..=one_way]),
                _ => self.cut(now_us, length_us, &both),
            }
        }
        self.planned.extract_if(.., |(at_us, _)| *at_us <= now_us).map(|(_, action)| action).collect()
    }

    pub(super) fn arm(&mut self, interrupt: Interrupt) {
        self.armed = Some(interrupt);
    }

    pub(super) fn arm_at_random(&mut self) {
        let (step, _) = TransferStep::ALL[self.rng.random_range(0..TransferStep::ALL.len())];
        let target = match self.driver {
            Driver::Random { interrupts_hosts: true, .. } => {
                InterruptTarget::ALL[self.rng.random_range(0..InterruptTarget::ALL.len())].0
            }
            _ => InterruptTarget::Link,
        };
        self.armed = Some(Interrupt { target, step, length_us: self.rng.random_range(OUTAGE_US) });
        self.is_armed_for_unit = false;
    }

    pub(super) fn arm_for_unit(&mut self) {
        self.arm_at_random();
        let step = UNIT_STEPS[self.rng.random_range(0..UNIT_STEPS.len())];
        (self.armed, self.is_armed_for_unit) = (self.armed.map(|armed| Interrupt { step, ..armed }), true);
    }

    pub(super) fn is_armed(&self) -> bool {
        self.armed.is_some()
    }

    pub(super) fn interrupt_count(&self) -> u64 {
        self.counts.iter().filter(|(name, _)| name.starts_with("interrupted-")).map(|(_, count)| count).sum()
    }

    /// Injects the armed interrupt, if it waits for this step.
    pub(super) fn reach(&mut self, reached: ReachedStep, observer: &Observer) {
        let ReachedStep { group, source, step, is_unit } = reached;
        let is_due = |armed: &mut Interrupt| armed.step == step && self.is_armed_for_unit == is_unit;
        let Some(Interrupt { target, length_us, .. }) = self.armed.take_if(is_due) else { return };
        let mut at_us = self.now_us + if step == TransferStep::Copying { COPYING_LAG_US } else { 0 };
        if self.driver != Driver::Script {
            at_us += self.rng.random_range(INTERRUPT_LAG_US);
        }
        if self.is_calm(at_us) {
            return;
        }
        let name = TransferStep::ALL.into_iter().find(|(it, _)| *it == step).map_or("", |(_, name)| name);
        let subject = if is_unit { "unit-" } else { "" };
        *self.counts.entry(format!("interrupted-in-{subject}{name}")).or_default() += 1;
        let hosts = match target {
            InterruptTarget::Source => source.hosts(self.host_count),
            InterruptTarget::Destination => source.peer().hosts(self.host_count),
            InterruptTarget::SourceNode => Vec::from_iter(observer.storage_host(source, group)),
            InterruptTarget::DestinationNode => Vec::from_iter(observer.storage_host(source.peer(), group)),
            InterruptTarget::Link => {
                return self.cut(at_us, length_us, &[(source, source.peer()), (source.peer(), source)]);
            }
        };
        self.planned.extend(hosts.into_iter().map(|host| (at_us, Action::Crash(host, WriteLoss::DropAll, length_us))));
    }
}
