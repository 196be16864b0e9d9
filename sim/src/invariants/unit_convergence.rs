//! Invariant I52: after the faults stop, exactly one site is a unit's primary and runs all of its services, or the unit
//! is split and the primary reports that.
//!
//! Source: docs/operations/protection.md, "Promotion and failback". I31 checks each service with volumes.

use raft_store::command::{Ownership, Phase};

/// A unit as one site has it.
#[derive(Debug, Clone)]
pub struct Side {
    pub site: &'static str,
    pub ownership: Option<Ownership>,
    /// The services that have a running machine.
    pub running: Vec<&'static str>,
    /// The number of the unit's groups whose primary is this site.
    pub parts: usize,
    /// The problem that `protect status` shows.
    pub problem: Option<String>,
}

impl Side {
    fn is_in(&self, phase: Phase) -> bool {
        self.ownership.is_some_and(|ownership| ownership.phase == phase)
    }
}

pub fn is_split(sides: &[Side; 2]) -> bool {
    sides.iter().all(|side| side.parts > 0)
}

pub fn check(sides: &[Side; 2], service_count: usize) -> Option<String> {
    let [primary, standby] =
        if sides[0].is_in(Phase::Primary) { [&sides[0], &sides[1]] } else { [&sides[1], &sides[0]] };
    let generation = |side: &Side| side.ownership.map(|ownership| ownership.generation);
    let problem = if !primary.is_in(Phase::Primary) || !standby.is_in(Phase::Standby) {
        "does not have one primary and one standby"
    } else if generation(primary) != generation(standby) {
        "has different generations"
    } else if primary.running.len() + standby.running.len() != service_count {
        "does not run each service once"
    } else if is_split(sides) && primary.problem.is_none() {
        "is split without a report"
    } else if !is_split(sides) && !standby.running.is_empty() {
        "runs at its standby's site"
    } else {
        return None;
    };
    Some(format!("I52: the unit {problem}: {primary:?}; {standby:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn side(phase: Phase, running: &[&'static str], problem: Option<&str>) -> Side {
        let ownership = Some(Ownership { generation: 1, phase, attempt: 0 });
        let parts = running.iter().filter(|service| **service != "web").count();
        Side { site: "ams", ownership, running: running.to_vec(), parts, problem: problem.map(str::to_owned) }
    }

    #[test]
    fn a_unit_is_whole_at_one_site_or_reported_as_split() {
        let (primary, standby) = (Phase::Primary, Phase::Standby);
        for (sides, is_valid) in [
            ([side(standby, &[], None), side(primary, &["web", "db", "queue"], None)], true),
            ([side(primary, &["web", "db"], Some("split")), side(standby, &["queue"], None)], true),
            ([side(primary, &["web", "db"], None), side(standby, &["queue"], None)], false),
            ([side(primary, &["web"], Some("split")), side(standby, &["db", "queue"], None)], false),
            ([side(primary, &["db", "queue"], None), side(standby, &[], None)], false),
            ([side(primary, &["web", "db", "queue"], None), side(primary, &[], None)], false),
            ([side(Phase::Stopping, &["web", "db", "queue"], None), side(standby, &[], None)], false),
        ] {
            assert_eq!(check(&sides, 3).is_none(), is_valid, "{sides:?}");
        }
    }
}
