//! The faults of a seed. Pure.

use std::time::Duration;

/// Hosts of the cluster.
pub const HOSTS: usize = 3;

/// What happens to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It is cut off from the others.
    Cut,
    /// It hears nothing of the others, which hear it.
    Deaf,
    /// It is cut off from one other host.
    HalfCut,
    /// It is cut off and connected by turns.
    Flapping,
    /// It loses a third of the others' packets.
    Loss,
    /// Its packets queue behind a narrow link.
    Delay,
    /// Its daemon gets SIGKILL.
    Kill,
    /// Its daemon gets SIGSTOP.
    Pause,
    /// It is switched off.
    PowerCut,
    /// Its kernel panics.
    Panic,
    /// Its disk has no room.
    FullDisk,
    /// Its disk stands for seconds at a time.
    SlowDisk,
    /// Its clock is an hour ahead.
    Clock,
    /// Its daemon is stopped in order and started again, as by an upgrade.
    Upgrade,
}

impl Kind {
    /// For people.
    pub fn words(self) -> &'static str {
        match self {
            Kind::Cut => "cut off",
            Kind::Deaf => "one-way cut",
            Kind::HalfCut => "cut from one",
            Kind::Flapping => "flapping",
            Kind::Loss => "loss",
            Kind::Delay => "delay",
            Kind::Kill => "kill -9",
            Kind::Pause => "pause",
            Kind::PowerCut => "power cut",
            Kind::Panic => "kernel panic",
            Kind::FullDisk => "full disk",
            Kind::SlowDisk => "slow disk",
            Kind::Clock => "clock jump",
            Kind::Upgrade => "upgrade",
        }
    }
}

/// A fault with its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    pub kind: Kind,
    pub host: usize,
    pub from: Duration,
    pub until: Duration,
}

/// Numbers from a seed (SplitMix64).
pub struct Dice(pub u64);

impl Dice {
    /// The next one below `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

/// A host has one fault at a time, and two hosts may have one at once. Some faults last longer than a lease. All times are
/// multiplied by `slowness`.
pub fn of(seed: u64, length: Duration, kinds: &[Kind], slowness: u32) -> Vec<Fault> {
    let (mut dice, mut faults, mut from) = (Dice(seed), Vec::<Fault>::new(), Duration::ZERO);
    let span = |dice: &mut Dice, least: usize, most: usize| {
        Duration::from_millis((least + dice.below(most - least)) as u64) * slowness
    };
    while from < length {
        from += span(&mut dice, 3_000, 9_000);
        let struck: Vec<usize> =
            faults.iter().filter(|it| it.until + Duration::from_secs(2) * slowness > from).map(|it| it.host).collect();
        let (kind, host) = (kinds[dice.below(kinds.len())], dice.below(HOSTS));
        if struck.len() < 2 && !struck.contains(&host) {
            faults.push(Fault { kind, host, from, until: from + span(&mut dice, 2_000, 16_000) });
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_schedule_in_which_a_host_has_one_fault_at_a_time() {
        let of = |seed| of(seed, Duration::from_secs(600), &[Kind::Cut, Kind::Kill], 1);
        assert!(of(1) == of(1) && of(1) != of(2) && of(1).len() > 30);
        for host in 0..HOSTS {
            let own: Vec<Fault> = of(1).into_iter().filter(|fault| fault.host == host).collect();
            assert!(own.windows(2).all(|pair| pair[0].until < pair[1].from));
        }
    }
}
