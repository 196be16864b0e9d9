//! Decides a unit's next step, the direction of a promotion, and whether the unit needs attention. Pure.

use raft_store::command::{Ownership, Phase};
use raft_store::ownership::GENERATION_MAX;
use smartnode_api_types::failure::{Class, Failure};

use crate::protocol::units::UnitReport;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Update the standby.
    Sync,
    /// All parts are at the other site, so the rest follows them.
    HandOver,
    /// Move the remaining parts of an interrupted transfer, since the unit is down until they follow the others.
    Finish,
    /// Undo an interrupted transfer, since no part has left.
    Abort,
    /// Some parts are at the other site.
    Split,
    Wait,
}

/// `parts` has this site's phase of each group. `peer` is `None` if the other site has no record of the unit.
pub(super) fn next_step(phase: Phase, parts: &[Phase], peer: Option<&UnitReport>) -> Step {
    let all = |wanted: Phase| parts.iter().all(|part| *part == wanted);
    let is_unsettled = parts.iter().any(|part| part.is_transferring() || *part == Phase::Unconfirmed);
    match phase {
        _ if !phase.is_owner() || is_unsettled => Step::Wait,
        _ if !parts.is_empty() && all(Phase::Standby) && peer.is_some_and(|peer| peer.has_parts) => Step::HandOver,
        Phase::Stopping if !parts.is_empty() && all(Phase::Standby) && peer.is_none() => Step::Wait,
        Phase::Stopping if parts.contains(&Phase::Standby) && parts.contains(&Phase::Primary) => Step::Finish,
        Phase::Stopping => Step::Abort,
        _ if all(Phase::Primary) => Step::Sync,
        _ => Step::Split,
    }
}

/// Whether some of a unit's parts belong to another site than the unit. It then serves at neither.
pub(super) fn is_split(phase: Phase, parts: &[Phase]) -> bool {
    parts.iter().any(|part| part.is_owner() != phase.is_owner())
}

/// Whether a planned promotion makes this site the primary. The goal does not depend on the current primary, so that
/// a repeated request never moves the unit back.
pub(super) fn is_destination(is_home: bool, is_failback: bool) -> bool {
    is_home == is_failback
}

/// Whether the other site's fresh report shows that it has not been promoted.
pub(super) fn confirms_primary(own: Ownership, peer: Ownership) -> bool {
    own.with_phase(Phase::Unconfirmed).after_observing(peer, true, true).phase == Phase::Primary
}

/// The generation after a forced promotion. `above` is the other site's, or 0 if it did not respond.
///
/// A restored or unconfirmed primary keeps its own, as its parts do. So they all lose to a promotion that it has missed.
pub(super) fn forced_generation(own: Ownership, above: u64) -> u64 {
    match own.phase.is_owner() && above <= own.generation {
        true => own.generation,
        false => own.generation.max(above).min(GENERATION_MAX) + 1,
    }
}

/// Whether a lone standby is away from its home, and if so, whether a failback brings it to this site.
pub(super) fn failback_direction(is_home: Option<bool>, phase: Phase) -> Option<bool> {
    is_home.filter(|is_home| *is_home != phase.is_owner())
}

/// The command that makes this site the primary, or the other one.
pub(super) fn command_for(unit: &str, is_home: bool, to_here: bool) -> String {
    format!("smartnode protect {} {unit}", if is_home == to_here { "failback" } else { "promote" })
}

/// Why a site that is not the primary needs attention, given the result of its last exchange.
pub(super) fn standby_problem(
    (unit, site): (&str, &str),
    parts: &[Phase],
    peer: Result<&UnitReport, &Failure>,
) -> Option<String> {
    let force = format!("smartnode protect promote {unit} --force");
    match peer {
        Err(failure) if failure.class == Class::NotFound => Some(format!(
            "the primary at {site} is deleted or unlinked; run `{force}`, or `smartnode protect unset {unit}`"
        )),
        Err(_) if parts.contains(&Phase::Primary) => {
            Some(format!("only some parts run at this site; to start the others: {force}"))
        }
        Err(failure) => Some(failure.refusal.message.clone()),
        Ok(peer) if peer.ownership.phase == Phase::Standby => {
            Some(format!("neither site is the primary; at the one with the newer data, run: {force}"))
        }
        Ok(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use fabric::Digest;

    use super::*;

    fn report(phase: Phase, has_parts: bool) -> UnitReport {
        UnitReport { ownership: Ownership { generation: 1, phase, attempt: 0 }, digest: Digest::default(), has_parts }
    }

    #[test]
    fn a_unit_follows_its_parts_only_once_the_other_site_has_them_all() {
        let (primary, standby, stopping) = (Phase::Primary, Phase::Standby, Phase::Stopping);
        for (phase, parts, has_parts, step) in [
            (primary, vec![], true, Step::Sync),
            (primary, vec![primary, primary], false, Step::Sync),
            (primary, vec![primary, standby], false, Step::Split),
            (primary, vec![standby, standby], true, Step::HandOver),
            (primary, vec![standby, standby], false, Step::Split),
            (primary, vec![Phase::Unconfirmed], false, Step::Wait),
            (stopping, vec![], true, Step::Abort),
            (stopping, vec![standby, Phase::Released], false, Step::Wait),
            (stopping, vec![standby, primary], false, Step::Finish),
            (stopping, vec![primary, primary], false, Step::Abort),
            (stopping, vec![standby], true, Step::HandOver),
            (standby, vec![standby], true, Step::Wait),
        ] {
            assert_eq!(next_step(phase, &parts, Some(&report(standby, has_parts))), step, "{phase:?} {parts:?}");
        }
    }

    fn state(generation: u64, phase: Phase) -> Ownership {
        Ownership { generation, phase, attempt: 0 }
    }

    #[test]
    fn only_a_standby_that_was_never_promoted_confirms_the_primary() {
        let confirms = |generation, phase| confirms_primary(state(2, Phase::Primary), state(generation, phase));
        assert!(confirms(2, Phase::Standby));
        assert!(!confirms(3, Phase::Standby) && !confirms(3, Phase::Primary) && !confirms(2, Phase::Primary));
    }

    #[test]
    fn a_primary_that_is_forced_in_a_partition_yields_to_a_promoted_standby() {
        assert_eq!(forced_generation(state(1, Phase::Standby), 0), 2);
        assert_eq!(forced_generation(state(1, Phase::Unconfirmed), 0), 1);
        assert_eq!(forced_generation(state(1, Phase::Primary), 1), 1);
        assert_eq!(forced_generation(state(1, Phase::Primary), 3), 4);
    }

    #[test]
    fn a_failback_moves_only_standbys_that_are_away_from_home() {
        assert_eq!(failback_direction(Some(true), Phase::Standby), Some(true));
        assert_eq!(failback_direction(Some(false), Phase::Primary), Some(false));
        for (is_home, phase) in [(Some(true), Phase::Primary), (Some(false), Phase::Standby), (None, Phase::Primary)] {
            assert_eq!(failback_direction(is_home, phase), None);
        }
    }

    #[test]
    fn both_sites_see_a_split() {
        let mixed = [Phase::Primary, Phase::Standby];
        assert!(is_split(Phase::Stopping, &mixed) && is_split(Phase::Standby, &mixed));
        assert!(!is_split(Phase::Stopping, &[Phase::Stopping]) && !is_split(Phase::Standby, &[Phase::Prepared]));
    }

    #[test]
    fn both_sites_agree_on_the_destination() {
        assert!(is_destination(false, false) && !is_destination(true, false));
        assert!(is_destination(true, true) && !is_destination(false, true));
        assert_eq!(command_for("app/a", true, true), "smartnode protect failback app/a");
        assert_eq!(command_for("app/a", true, false), "smartnode protect promote app/a");
    }

    #[test]
    fn a_standby_without_a_primary_names_the_forced_promotion() {
        let problem = |peer: Result<&UnitReport, &Failure>| standby_problem(("app/a", "fra"), &[], peer);
        assert_eq!(problem(Ok(&report(Phase::Primary, true))), None);
        assert!(problem(Ok(&report(Phase::Standby, true))).unwrap().ends_with("promote app/a --force"));
        assert!(problem(Err(&Failure::not_found("standby", "a"))).unwrap().contains("deleted or unlinked"));
    }
}
