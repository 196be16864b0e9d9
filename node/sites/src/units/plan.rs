//! Decides a unit's next step, the direction of a promotion, and whether the unit needs attention. Pure.

use raft_store::command::Phase;
use smartnode_api_types::failure::{Class, Failure};

use crate::protocol::units::UnitReport;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Update the standby.
    Sync,
    /// All parts are at the other site, so the rest follows them.
    HandOver,
    /// Undo an interrupted transfer, since a part has stayed here.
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
        Phase::Stopping => Step::Abort,
        _ if all(Phase::Primary) => Step::Sync,
        _ => Step::Split,
    }
}

/// Whether a planned promotion makes this site the primary. The goal does not depend on the current primary, so that
/// a repeated request never moves the unit back.
pub(super) fn is_destination(is_home: bool, is_failback: bool) -> bool {
    is_home == is_failback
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
    use raft_store::command::Ownership;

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
            (stopping, vec![standby, primary], false, Step::Abort),
            (stopping, vec![standby], true, Step::HandOver),
            (standby, vec![standby], true, Step::Wait),
        ] {
            assert_eq!(next_step(phase, &parts, Some(&report(standby, has_parts))), step, "{phase:?} {parts:?}");
        }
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
