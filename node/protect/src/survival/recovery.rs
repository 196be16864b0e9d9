//! The copies of a unit's data outside the cluster's volumes, and the cost of the failures that need them.

use fabric::model::{BackupPlan, OnLoss, VolumeRecord};
use smartnode_api_types::types::FailureImpact;

use super::facts::UnitFacts;
use super::findings::Finding;
use super::outages::machines_with_disks;
use crate::outcomes::Success;

#[derive(Debug, Clone, Copy)]
pub(super) enum Data<'a> {
    Volume(&'a VolumeRecord),
    Store,
}

impl Data<'_> {
    fn describe(self) -> String {
        match self {
            Data::Volume(volume) => format!("volume {}", volume.name),
            Data::Store => "its key-value store".to_owned(),
        }
    }
}

/// A state to which data can be returned.
#[derive(Debug, Clone)]
struct RecoveryPoint {
    /// The age of the data, or the age that it reaches before the next scheduled copy.
    lost_ms: u64,
    action: String,
}

fn standby_point(site: &str, age_ms: u64, every_ms: u64) -> RecoveryPoint {
    // A sync that takes longer than its interval is reported as a problem.
    RecoveryPoint { lost_ms: age_ms.max(every_ms.saturating_mul(2)), action: format!("promote the standby at {site}") }
}

fn from_standby(facts: &UnitFacts<'_>, data: Data<'_>) -> Option<RecoveryPoint> {
    match data {
        Data::Volume(volume) => facts.records.volume_standbys.iter().find_map(|standby| {
            let has_volume = standby.volumes.iter().any(|name| name == volume.name.as_str());
            let age_ms = standby.age_ms.filter(|_| has_volume && standby.problem.is_none() && standby.every_ms > 0)?;
            Some(standby_point(&standby.site, age_ms, standby.every_ms))
        }),
        Data::Store => whole_standby(facts),
    }
}

fn whole_standby(facts: &UnitFacts<'_>) -> Option<RecoveryPoint> {
    let standby = facts.records.standby.as_ref().filter(|standby| standby.problem.is_none())?;
    Some(standby_point(&standby.site, standby.age_ms?, standby.every_ms))
}

/// No node can tell whether a directory is on a host's own disk.
fn restore_action(backup: &str, location: &str) -> String {
    let caveat = if location.starts_with("s3://") { "" } else { ", if its directory is not on a lost host" };
    format!("restore {backup}{caveat}")
}

fn unit_backup(facts: &UnitFacts<'_>, has_data: impl Fn(&Success) -> bool) -> Option<RecoveryPoint> {
    let success = facts.records.backup.last_success.as_ref().filter(|success| has_data(success))?;
    let name = success.source.parse().ok()?;
    let target = facts.state().named_target(&name)?;
    let every_ms = if facts.protection.backup.as_ref() == Some(&name) { target.every_ms } else { 0 };
    let age_ms = facts.cluster.now_ms.saturating_sub(success.data_ms);
    let action = restore_action(&format!("the backup in {name}"), &target.location);
    Some(RecoveryPoint { lost_ms: age_ms.max(every_ms.saturating_add(success.duration_ms)), action })
}

fn scheduled_backup(facts: &UnitFacts<'_>, plan: &BackupPlan, backup: &str) -> Option<RecoveryPoint> {
    // The last backup may be incomplete if there is a problem.
    let age_ms = facts.cluster.now_ms.saturating_sub(plan.last_ms.filter(|_| plan.problem.is_none())?);
    Some(RecoveryPoint { lost_ms: age_ms.max(plan.interval_ms), action: restore_action(backup, &plan.target) })
}

fn from_backup(facts: &UnitFacts<'_>, data: Data<'_>) -> Option<RecoveryPoint> {
    let state = facts.state();
    let points = match data {
        Data::Volume(volume) => {
            let of_group = || {
                let mut siblings = state.sibling_volumes(volume).into_iter().filter(|it| it.options.backup_group);
                let plan = siblings.find_map(|sibling| sibling.backup.as_deref());
                plan.filter(|plan| plan.last_ms >= Some(volume.created_ms))
            };
            let plan = volume.backup.as_deref().or_else(of_group);
            // An earlier volume with the same name had other data.
            let has_volume = |success: &Success| {
                success.finished_ms >= volume.created_ms && success.volumes.iter().any(|it| it == volume.name.as_str())
            };
            [unit_backup(facts, has_volume), plan.and_then(|it| scheduled_backup(facts, it, "the volume's backup"))]
        }
        Data::Store => {
            let plan = state.settings.extension.backup.as_deref();
            [unit_backup(facts, |_| true), plan.and_then(|it| scheduled_backup(facts, it, "the cluster's backup"))]
        }
    };
    points.into_iter().flatten().min_by_key(|point| point.lost_ms)
}

fn from_snapshot(facts: &UnitFacts<'_>, data: Data<'_>) -> Option<RecoveryPoint> {
    let Data::Volume(volume) = data else { return None };
    let schedule = volume.options.snapshot_schedule.as_deref()?;
    let lost_ms = facts.cluster.now_ms.saturating_sub(schedule.ready_ms?).max(schedule.interval_ms);
    Some(RecoveryPoint { lost_ms, action: "restore a snapshot".to_owned() })
}

/// Softens the loss of data by the newest of `points`.
fn recover(lost: Finding, points: [Option<RecoveryPoint>; 2]) -> Finding {
    let Some(point) = points.into_iter().flatten().min_by_key(|point| point.lost_ms) else { return lost };
    let reason = format!("{}; {}", lost.reason, point.action);
    Finding { impact: FailureImpact::Manual, lost_ms: Some(point.lost_ms), reason, ..lost }
}

/// The cost of losing all copies that the cluster has of some data.
pub(super) fn after_loss(facts: &UnitFacts<'_>, data: Data<'_>, lost: Finding) -> Finding {
    recover(lost, [from_standby(facts, data), from_backup(facts, data)])
}

/// Adds the step that creates a first or a newer backup.
fn closed_by_backup(facts: &UnitFacts<'_>, finding: Finding) -> Finding {
    let (state, unit) = (facts.state(), facts.unit);
    if facts.protection.backup.is_some() {
        return finding.closed_by("backup-pending", facts.command(&format!("protect backup {unit}")));
    }
    let usable = state.named_targets().into_iter().find(|(_, target)| state.may_use_target(&unit.tenant, target));
    let target = usable.map_or("TARGET".to_owned(), |(name, _)| name.to_string());
    finding.closed_by("no-backup", facts.command(&format!("protect set {unit} --backup {target}")))
}

/// The findings for all data of a unit. `find` gives the cost of losing one item.
fn data_findings(facts: &UnitFacts<'_>, lack: &str, find: impl Fn(Data<'_>, Finding) -> Finding) -> Vec<Finding> {
    let (mut findings, volumes) = (Vec::new(), facts.data_volumes());
    for data in volumes.into_iter().map(Data::Volume).chain(facts.has_store().then_some(Data::Store)) {
        let (lost, name) =
            (|reason: String| Finding::new(FailureImpact::Lost, facts.subject(), reason), data.describe());
        if matches!(data, Data::Volume(volume) if volume.options.outside.is_some()) {
            findings.push(lost(format!("{name} is external, so backups and standbys omit it")));
            continue;
        }
        let finding = find(data, lost(format!("{name} is lost")));
        findings.push(match finding.impact {
            FailureImpact::Lost => closed_by_backup(facts, lost(format!("{name} has no {lack}"))),
            _ => finding,
        });
    }
    for machine in machines_with_disks(facts) {
        let reason = format!("the files of machine {} outside its volumes have no {lack}", machine.name);
        let is_precious = machine.spec.options.on_loss == OnLoss::Wait;
        let impact = if is_precious { FailureImpact::Lost } else { FailureImpact::Manual };
        findings.push(Finding::new(impact, facts.subject(), reason).losing(None));
    }
    findings
}

/// The finding for the unit's specs, secrets and images.
fn definition_finding(facts: &UnitFacts<'_>, point: Option<RecoveryPoint>) -> Finding {
    let manual = |reason: String| Finding::new(FailureImpact::Manual, facts.subject(), reason);
    match point {
        Some(point) => manual(point.action),
        None => closed_by_backup(facts, manual("must be deployed again from its sources".to_owned())),
    }
}

pub(super) fn site_findings(facts: &UnitFacts<'_>) -> Vec<Finding> {
    let mut findings = data_findings(facts, "backup or standby", |data, lost| after_loss(facts, data, lost));
    findings.push(definition_finding(facts, whole_standby(facts).or_else(|| unit_backup(facts, |_| true))));
    findings
}

/// A standby does not count, since it repeats the deletion. Neither does a retained volume, which lacks deleted files.
pub(super) fn deletion_findings(facts: &UnitFacts<'_>) -> Vec<Finding> {
    let find = |data: Data<'_>, lost: Finding| recover(lost, [from_snapshot(facts, data), from_backup(facts, data)]);
    let mut findings = data_findings(facts, "backup or scheduled snapshot", find);
    findings.push(definition_finding(facts, unit_backup(facts, |_| true)));
    findings
}
