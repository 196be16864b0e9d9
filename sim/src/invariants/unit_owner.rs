//! Invariant I51: a unit has one primary, and its services without volumes run only there, except after a forced
//! promotion. A site becomes the primary only after the other's release, or on an operator's request.
//!
//! I26 to I28 cover the services with volumes. The others have no lease, so a promotion does not wait for them: their
//! machines may overlap while they stop, and for as long as a fault within their site delays that.

use std::collections::BTreeSet;

use raft_store::command::{Ownership, Phase};

use super::site_owner::{self, Instance};
use crate::site::Site;

/// Time for a machine to stop.
const OVERLAP_MAX_US: u64 = 2_000_000;

/// The history of one unit's ownership.
#[derive(Debug, Default)]
pub struct UnitOwners {
    /// The generations that a release has given to a site.
    released: BTreeSet<(u64, Site)>,
    /// The generations that began with a forced promotion.
    forced: BTreeSet<u64>,
    /// The last generation in which each site was the primary.
    generations: [u64; 2],
    /// Forced promotions that operators requested at each site, and that its ledger has not applied.
    force_requests: [u32; 2],
    overlap_since_us: Option<u64>,
}

impl UnitOwners {
    pub fn request_force(&mut self, site: Site) {
        self.force_requests[site as usize] += 1;
    }

    /// Checks a committed change of the unit's record. `before` is `None` for a new one.
    pub fn check_change(&mut self, site: Site, before: Option<Ownership>, after: Ownership) -> Option<String> {
        let violation =
            |problem| Some(format!("I51: the unit at {} {problem}: {before:?}, then {after:?}", site.name()));
        if after.phase.is_owner() {
            self.generations[site as usize] = after.generation;
        } else if after.phase == Phase::Released {
            self.released.insert((after.generation, site.peer()));
        }
        let before = before?;
        if after.generation < before.generation {
            return violation("returned to an earlier generation");
        }
        let takes_over = after.phase.is_owner() && (!before.phase.is_owner() || after.generation > before.generation);
        if !takes_over || self.released.contains(&(after.generation, site)) {
            return None;
        }
        let Some(remaining) = self.force_requests[site as usize].checked_sub(1) else {
            return violation("took over without a release");
        };
        self.force_requests[site as usize] = remaining;
        self.forced.insert(after.generation);
        None
    }

    pub fn is_forced(&self, generation: u64) -> bool {
        self.forced.contains(&generation)
    }

    fn is_overlap_excused(&self) -> bool {
        let [one, other] =
            Site::PAIR.map(|site| Instance { site: site.name(), generation: self.generations[site as usize] });
        site_owner::check("", one, other, &self.forced).is_none()
    }

    /// `is_started` is whether each site's ledger wants a service without volumes to run.
    pub fn check_ledgers(&self, is_started: [bool; 2]) -> Option<String> {
        (is_started == [true; 2] && !self.is_overlap_excused())
            .then(|| format!("I51: both sites have started the unit, in generations {:?}", self.generations))
    }

    /// `is_running` is whether each site runs a machine of such a service.
    pub fn check_machines(&mut self, is_running: [bool; 2], now_us: u64) -> Option<String> {
        let overlaps = is_running == [true; 2] && !self.is_overlap_excused();
        self.overlap_since_us = overlaps.then(|| self.overlap_since_us.unwrap_or(now_us));
        (now_us - self.overlap_since_us? > OVERLAP_MAX_US)
            .then(|| format!("I51: the unit runs at both sites, in generations {:?}", self.generations))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(owners: &mut UnitOwners, site: Site, before: Phase, after: Phase) -> Option<String> {
        let state = |generation, phase| Ownership { generation, phase, attempt: 0 };
        owners.check_change(site, Some(state(1, before)), state(2, after))
    }

    #[test]
    fn a_planned_promotion_needs_a_release_and_allows_only_a_short_overlap() {
        let mut owners = UnitOwners { generations: [1, 0], ..UnitOwners::default() };
        assert!(change(&mut owners, Site::Fra, Phase::Standby, Phase::Primary).is_some());
        assert_eq!(change(&mut owners, Site::Ams, Phase::Stopping, Phase::Released), None);
        assert_eq!(change(&mut owners, Site::Fra, Phase::Standby, Phase::Primary), None);
        assert!(owners.check_ledgers([true, true]).is_some() && owners.check_ledgers([false, true]).is_none());
        assert_eq!(owners.check_machines([true, true], 5), None);
        assert!(owners.check_machines([true, true], 6 + OVERLAP_MAX_US).is_some());
    }

    #[test]
    fn a_forced_promotion_excuses_the_overlap() {
        let mut owners = UnitOwners { generations: [1, 0], ..UnitOwners::default() };
        owners.request_force(Site::Fra);
        assert_eq!(change(&mut owners, Site::Fra, Phase::Standby, Phase::Primary), None);
        assert_eq!(owners.check_ledgers([true, true]), None);
        assert_eq!([0, 2 * OVERLAP_MAX_US].map(|now_us| owners.check_machines([true, true], now_us)), [None, None]);
    }
}
