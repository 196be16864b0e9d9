//! Decides whether a group needs attention, and why. Pure.

use std::time::Duration;

use fabric::human;
use raft_store::command::{GroupAlert, Phase, SiteGroup};
use smartnode_api_types::failure::{Class, Failure};

use super::record::SyncStatus;
use crate::protocol::Report;

/// A standby lags once its data is this much older than its interval explains.
const LAG_MARGIN: Duration = Duration::from_secs(30);
/// A transfer or recovery that takes longer is an alert.
const STUCK_AFTER_MS: u64 = 30_000;

#[derive(Default)]
pub(super) struct Facts<'a> {
    pub sync: SyncStatus,
    /// Whether this site has lost one of the volumes.
    pub has_lost_volume: bool,
    /// The other site's response to the group's current state.
    pub peer: Option<Report>,
    pub error: Option<&'a Failure>,
    /// Why the standby's machines could not start.
    pub obstacle: Option<&'a Failure>,
    pub now_ms: u64,
}

pub(super) fn diagnose(group: &SiteGroup, facts: &Facts<'_>) -> Option<(GroupAlert, String)> {
    let behind = || Some((GroupAlert::Behind, problem(group, facts.sync.age, facts.error, facts.now_ms)?));
    let outdated = || {
        let cause = facts.sync.spec_error.as_ref()?;
        Some((GroupAlert::Outdated, format!("the standby's volumes are synced, but its spec is outdated: {cause}")))
    };
    let unusable = || {
        // A new standby gets its specs during the first sync, and the copy that a move leaves behind promises nothing.
        let cause = facts.obstacle.filter(|_| facts.sync.age.is_some() && group.interval_ms > 0)?;
        Some((GroupAlert::Unusable, format!("the standby could not start: {}", cause.refusal.message)))
    };
    no_primary(group, facts).or_else(|| lost_copy(group, facts)).or_else(behind).or_else(outdated).or_else(unusable)
}

/// These pairs of states arise only if a ledger has lost entries, and only a forced promotion ends them.
fn no_primary(group: &SiteGroup, facts: &Facts<'_>) -> Option<(GroupAlert, String)> {
    let (own, peer) = (group.ownership, facts.peer?);
    let is_peer_newer = peer.ownership.generation > own.generation;
    match (own.phase, peer.ownership.phase) {
        (Phase::Standby | Phase::Released, Phase::Standby) | (Phase::Standby, Phase::Released) => {}
        (Phase::Unconfirmed, Phase::Standby) if is_peer_newer => {}
        (Phase::Primary, Phase::Standby) if is_peer_newer && !peer.has_lost_volume => {
            let text = "has writes that this site lacks, and refuses its syncs; force a promotion there";
            return Some((GroupAlert::PromotePeer, format!("site {} {text}", group.site)));
        }
        _ => return None,
    }
    let (alert, place) = match (facts.has_lost_volume, peer.has_lost_volume) {
        (true, true) => return Some((GroupAlert::Lost, "both sites have lost the volumes".to_owned())),
        (is_lost, false) if is_lost || is_peer_newer => (GroupAlert::PromotePeer, format!("site {}", group.site)),
        _ => (GroupAlert::PromoteHere, "this site".to_owned()),
    };
    Some((alert, format!("neither site is the primary; force a promotion at {place}")))
}

fn lost_copy(group: &SiteGroup, facts: &Facts<'_>) -> Option<(GroupAlert, String)> {
    let is_peer_lost = facts.peer.is_some_and(|peer| peer.has_lost_volume);
    let (is_primary_lost, is_standby_lost, promote) = match group.ownership.phase {
        Phase::Primary => (facts.has_lost_volume, is_peer_lost, GroupAlert::PromotePeer),
        Phase::Standby => (is_peer_lost, facts.has_lost_volume, GroupAlert::PromoteHere),
        _ => return None,
    };
    if is_standby_lost || facts.sync.is_lost {
        let text = "the standby has no copy, because its node was removed";
        let text = facts.error.map_or(text.to_owned(), |error| format!("{text}: {}", error.refusal.message));
        // The copy that a move leaves behind promises no protection.
        return (group.interval_ms > 0).then_some((GroupAlert::Lost, text));
    }
    is_primary_lost.then(|| (promote, "the primary has lost a volume, and the standby has its last copy".to_owned()))
}

/// A standby that lags, or a step that has stalled.
fn problem(group: &SiteGroup, age: Option<Duration>, error: Option<&Failure>, now_ms: u64) -> Option<String> {
    let (site, unchanged_ms) = (&group.site, now_ms.saturating_sub(group.changed_ms));
    let limit = Duration::from_millis(group.interval_ms).saturating_mul(2) + LAG_MARGIN;
    let is_lagging = group.interval_ms > 0 && age.unwrap_or(Duration::from_millis(unchanged_ms)) > limit;
    let summary = match group.ownership.phase {
        Phase::Standby if error.is_some_and(|error| error.class == Class::NotFound) => {
            return Some(format!(
                "the primary at {site} is deleted or unlinked; force the standby's promotion, or delete it"
            ));
        }
        // The primary keeps syncing after it has withdrawn the grant, so the standby does not lag.
        Phase::Standby if group.interval_ms > 0 && error.is_some_and(|error| error.class == Class::Denied) => {
            "the standby's promotion would be refused".to_owned()
        }
        Phase::Primary | Phase::Standby if is_lagging => {
            format!("the standby is more than {} behind", human::duration(limit))
        }
        Phase::Primary | Phase::Standby | Phase::Stopping => return None,
        _ if unchanged_ms < STUCK_AFTER_MS => return None,
        Phase::Released | Phase::Prepared => format!("stopped at both sites until the move is confirmed with {site}"),
        Phase::Unconfirmed => format!("stopped until {site} confirms that this site is still the primary"),
        Phase::Starting => "the volumes could not be activated".to_owned(),
        Phase::Deleting => "the standby could not be deleted".to_owned(),
    };
    Some(error.map_or(summary.clone(), |error| format!("{summary}: {}", error.refusal.message)))
}

#[cfg(test)]
mod tests {
    use fabric::Code;
    use raft_store::command::Ownership;

    use super::*;

    fn group(phase: Phase, interval_ms: u64) -> SiteGroup {
        SiteGroup {
            id: fabric::MoveId([1; 16]),
            site: "ams".parse().unwrap(),
            ownership: Ownership { generation: 1, phase, attempt: 0 },
            machines: Vec::new(),
            running: Vec::new(),
            volumes: Vec::new(),
            stopped_epochs: Vec::new(),
            interval_ms,
            has_diverged: false,
            is_forced: false,
            changed_ms: 0,
        }
    }

    #[test]
    fn lag_is_a_problem_after_two_intervals_and_a_margin() {
        let at_age =
            |interval_ms, secs| problem(&group(Phase::Primary, interval_ms), Some(Duration::from_secs(secs)), None, 0);
        assert_eq!(at_age(10_000, 50), None);
        assert_eq!(at_age(10_000, 51).as_deref(), Some("the standby is more than 50s behind"));
        assert_eq!(at_age(0, 1_000_000), None);
    }

    #[test]
    fn a_standby_without_a_primary_is_a_problem() {
        let with = |error| problem(&group(Phase::Standby, 0), None, Some(&error), 0);
        assert!(with(Failure::not_found("standby", "db")).unwrap().contains("deleted or unlinked"));
        assert_eq!(with(Failure::unreachable("site ams is unreachable")), None);
    }

    #[test]
    fn a_stalled_transfer_is_a_problem() {
        let after = |now_ms| problem(&group(Phase::Released, 0), None, None, now_ms);
        assert_eq!(after(STUCK_AFTER_MS - 1), None);
        assert!(after(STUCK_AFTER_MS).unwrap().starts_with("stopped at both sites"));
    }

    #[test]
    fn a_synced_standby_that_could_not_start_is_a_problem() {
        let obstacle = Failure::new(Code::Capacity, "not enough memory");
        let alert = |interval_ms, age| {
            let sync = SyncStatus { age, ..SyncStatus::default() };
            let facts = Facts { sync, obstacle: Some(&obstacle), ..Facts::default() };
            diagnose(&group(Phase::Standby, interval_ms), &facts).map(|it| it.0)
        };
        assert_eq!(alert(1_000, Some(Duration::ZERO)), Some(GroupAlert::Unusable));
        assert_eq!((alert(1_000, None), alert(0, Some(Duration::ZERO))), (None, None));
    }

    fn report(phase: Phase, has_lost_volume: bool) -> Option<Report> {
        Some(Report { ownership: group(phase, 0).ownership, has_lost_volume, specs: None, volume_count: 0 })
    }

    #[test]
    fn without_a_usable_primary_the_site_with_the_data_is_named() {
        let alert = |phase, has_lost_volume, peer| {
            diagnose(&group(phase, 1_000), &Facts { has_lost_volume, peer, ..Facts::default() }).map(|it| it.0)
        };
        assert_eq!(alert(Phase::Standby, false, report(Phase::Standby, true)), Some(GroupAlert::PromoteHere));
        assert_eq!(alert(Phase::Standby, true, report(Phase::Standby, false)), Some(GroupAlert::PromotePeer));
        assert_eq!(alert(Phase::Standby, false, report(Phase::Primary, true)), Some(GroupAlert::PromoteHere));
        assert_eq!(alert(Phase::Primary, true, None), Some(GroupAlert::PromotePeer));
        assert_eq!(alert(Phase::Primary, false, report(Phase::Standby, true)), Some(GroupAlert::Lost));
        assert_eq!(alert(Phase::Released, false, report(Phase::Starting, false)), None);
        assert_eq!(alert(Phase::Standby, false, report(Phase::Primary, false)), None);
        assert_eq!(alert(Phase::Primary, false, report(Phase::Standby, false)), None);
        let ownership = Ownership { generation: 3, phase: Phase::Standby, attempt: 0 };
        let newer = Some(Report { ownership, has_lost_volume: false, specs: None, volume_count: 0 });
        assert_eq!(alert(Phase::Primary, false, newer), Some(GroupAlert::PromotePeer));
    }
}
