//! Compares a unit's declared protection with its state. The texts contain no ages, since the ledger stores them.

use fabric::model::{BackupPlan, BackupSchedule, Name, Replication, VolumeRecord, backup_warning};
use smartnode_api_types::types::FailureCost;

use super::facts::UnitFacts;

/// Covers a failover, a restart or the first sync of a small volume.
const GRACE_MS: u64 = 60_000;
/// The first backup transfers all data.
const FIRST_BACKUP_GRACE_MS: u64 = 900_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rule {
    Copies,
    Failover,
    Replication,
    Backup,
    Standby,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violation {
    pub rule: Rule,
    pub text: String,
    /// How long it must last to raise an alert.
    pub grace_ms: u64,
}

impl Violation {
    fn new(rule: Rule, text: String) -> Self {
        Violation { rule, text, grace_ms: GRACE_MS }
    }
}

/// `node` is the cost of losing the worst node.
pub(super) fn violations(facts: &UnitFacts<'_>, node: &FailureCost) -> Vec<Violation> {
    // An alert shows only the first, and the standby's problem may be an outage.
    let mut all = Vec::from_iter(standby_violation(facts));
    if facts.records.has_interrupted_restore {
        let text = "a restore was interrupted, and backups are paused; repeat that `protect restore` command";
        all.insert(0, Violation { grace_ms: 0, ..Violation::new(Rule::Backup, text.to_owned()) });
    }
    if !facts.is_standby() && !facts.members.is_empty() {
        all.extend(copy_violation(facts, node));
        all.extend(replication_violation(facts));
        all.extend(facts.protection.backup.as_ref().and_then(|target| backup_violation(facts, target)));
    }
    all
}

/// The copies that a rule promises. The cluster's default is best effort, and the volumes' own alerts cover the counts
/// that users stated.
fn promised_copies(facts: &UnitFacts<'_>, volume: &VolumeRecord) -> Option<usize> {
    facts.state().protection_source(facts.unit).filter(|key| key.tenant.is_some())?;
    facts.state().copy_goal(facts.unit, volume).filter(|it| it.is_promised).map(|it| it.copies as usize)
}

/// A volume with fewer copies than promised.
pub(super) struct Shortage<'a> {
    pub volume: &'a VolumeRecord,
    pub promised: usize,
    pub text: String,
}

pub(super) fn copy_shortage<'a>(facts: &UnitFacts<'a>) -> Option<Shortage<'a>> {
    facts.data_volumes().into_iter().find_map(|volume| {
        let mut holders = facts.state().nodes_with_good_copy(volume);
        holders.retain(|node| volume.dropped_copies().all(|dropped| dropped != *node));
        let copies =
            holders.iter().filter(|node| !facts.cluster.current_outage.has_lost(**node)).count().saturating_sub(1);
        let promised = promised_copies(facts, volume).filter(|promised| copies < *promised)?;
        let state = if volume.options.sync.is_some() { " in sync" } else { "" };
        let text = format!("volume {} has {copies} of {promised} copies{state}", volume.name);
        Some(Shortage { volume, promised, text })
    })
}

fn copy_violation(facts: &UnitFacts<'_>, node: &FailureCost) -> Option<Violation> {
    if let Some(shortage) = copy_shortage(facts) {
        return Some(Violation::new(Rule::Copies, shortage.text));
    }
    let is_declared = facts.state().declared_protection(facts.unit).is_some_and(|it| it.value.copies > Some(0));
    let expects_failover = is_declared || facts.data_volumes().iter().any(|it| promised_copies(facts, it) > Some(0));
    (expects_failover && !node.impact.is_automatic())
        .then(|| Violation::new(Rule::Failover, format!("cannot fail over: {}", node.reason)))
}

fn replication_violation(facts: &UnitFacts<'_>) -> Option<Violation> {
    facts.protection.replication?;
    facts.data_volumes().into_iter().find_map(|volume| {
        let active = volume.active_replication();
        let goal = facts.state().replication_goal(facts.unit, volume).filter(|goal| *goal != active)?;
        let remedy = replication_remedy(facts, volume, goal);
        let text = format!("volume {} uses {active} replication instead of {goal}; {remedy}", volume.name);
        Some(Violation::new(Rule::Replication, text))
    })
}

fn replication_remedy(facts: &UnitFacts<'_>, volume: &VolumeRecord, goal: Replication) -> String {
    if volume.options.replication != goal {
        if volume.copies.is_empty() {
            return "the mode changes once a copy is up to date".to_owned();
        }
        let configure = format!("volume copies {} {} --replication {goal}", volume.name, volume.desired_copies);
        return format!("run: {}", facts.command(&configure));
    }
    let (state, users) = (facts.state(), facts.state().users_of(volume));
    match users.first() {
        None => "the primary has not switched yet".to_owned(),
        Some(user) if state.scheduling_group(user).machines().len() == 1 => {
            format!("run: {}", facts.command(&format!("machine restart {}", user.name)))
        }
        Some(_) => "stop all machines that share its placement group, then start them".to_owned(),
    }
}

fn backup_violation(facts: &UnitFacts<'_>, name: &Name) -> Option<Violation> {
    let (outcome, violation) = (&facts.records.backup, |text: String| Violation::new(Rule::Backup, text));
    let target = facts.state().named_target(name);
    let Some(target) = target.filter(|target| facts.state().may_use_target(&facts.unit.tenant, target)) else {
        return Some(violation(format!("backup target {name} is not available")));
    };
    if target.is_paused {
        return Some(violation(format!("backups to {name} are paused since the cluster was restored")));
    }
    if let Some(error) = &outcome.error {
        return Some(Violation { grace_ms: 0, ..violation(format!("the last backup failed: {error}")) });
    }
    let Some(success) = outcome.last_success.as_ref().filter(|success| success.source == name.as_str()) else {
        return Some(Violation { grace_ms: FIRST_BACKUP_GRACE_MS, ..violation(format!("{name} has no backup yet")) });
    };
    let schedule = BackupPlan::new(String::new(), target.every_ms, 1, Vec::new());
    let plan = BackupPlan { last_ms: Some(success.finished_ms), ..schedule };
    backup_warning(BackupSchedule::from_plan(&plan), facts.cluster.now_ms)?;
    Some(violation(format!("the backup to {name} is overdue")))
}

fn standby_violation(facts: &UnitFacts<'_>) -> Option<Violation> {
    let rule = facts.protection.standby.as_ref().filter(|_| !facts.members.is_empty())?;
    let text = match &facts.records.standby {
        None => format!("there is no standby at {}", rule.site),
        Some(standby) => match (&standby.problem, standby.age_ms) {
            (Some(problem), _) => format!("standby with {}: {problem}", standby.site),
            (None, None) => format!("standby with {}: the first sync has not finished", standby.site),
            (None, Some(_)) => return None,
        },
    };
    Some(Violation::new(Rule::Standby, text))
}

/// The failure of the last drill of a declared backup or standby.
pub(super) fn drill_failure(facts: &UnitFacts<'_>) -> Option<String> {
    let (protection, records) = (&facts.protection, &facts.records);
    let of_standby = protection.standby.as_ref().and(records.standby_drill.error.as_ref()).map(|it| ("standby", it));
    let of_backup = protection.backup.as_ref().and(records.backup_drill.error.as_ref()).map(|it| ("backup", it));
    of_standby.or(of_backup).map(|(source, error)| format!("the last {source} drill failed: {error}"))
}
