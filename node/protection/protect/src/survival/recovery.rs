//! The copies of a unit's data outside the cluster's volumes, and the cost of the failures that need them.

use fabric::NodeId;
use fabric::model::{BackupSchedule, OnLoss, VolumeRecord};
use smartnode_api_types::types::FailureImpact;
use smartnode_scheduler::Outage;

use super::facts::{UnitFacts, has_store};
use super::findings::Finding;
use super::outages::{machines_with_disks, without_disk};
use super::remedies::Remedies;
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
    /// The nodes of this cluster on whose disks it may be.
    hosts: Vec<NodeId>,
}

impl RecoveryPoint {
    /// Without an `outage`, all nodes are lost.
    fn survives(&self, outage: Option<&Outage>) -> bool {
        self.hosts.iter().all(|node| outage.is_some_and(|outage| !outage.has_lost(*node)))
    }
}

fn standby_point(site: &str, age_ms: u64, every_ms: u64) -> RecoveryPoint {
    // A sync that takes longer than its interval is reported as a problem.
    let lost_ms = age_ms.max(every_ms.saturating_mul(2));
    RecoveryPoint { lost_ms, action: format!("promote the standby at {site}"), hosts: Vec::new() }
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

fn unit_backup(facts: &UnitFacts<'_>, has_data: impl Fn(&Success) -> bool) -> Option<RecoveryPoint> {
    let success = facts.records.backup.last_success.as_ref().filter(|success| has_data(success))?;
    let name = success.source.parse().ok()?;
    let target = facts.state().named_target(&name)?;
    let every_ms = if facts.protection.backup.as_ref() == Some(&name) { target.every_ms } else { 0 };
    let age_ms = facts.cluster.now_ms.saturating_sub(success.data_ms);
    let lost_ms = age_ms.max(every_ms.saturating_add(success.duration_ms));
    let hosts = facts.cluster.directories.hosts(&target.location, None);
    Some(RecoveryPoint { lost_ms, action: format!("restore the backup in {name}"), hosts })
}

/// `volume` is `None` for the backup of the cluster.
fn scheduled_backup(
    facts: &UnitFacts<'_>,
    schedule: BackupSchedule<'_>,
    volume: Option<&VolumeRecord>,
) -> Option<RecoveryPoint> {
    // The last backup may be incomplete if there is a problem.
    if schedule.problem().is_some() {
        return None;
    }
    let plan = schedule.plan;
    let age_ms = facts.cluster.now_ms.saturating_sub(plan.last_ms?);
    let action = format!("restore the {}'s backup", if volume.is_some() { "volume" } else { "cluster" });
    let hosts = facts.cluster.directories.hosts(&plan.target, volume.and_then(|it| Some(it.primary?.node)));
    Some(RecoveryPoint { lost_ms: age_ms.max(plan.interval_ms), action, hosts })
}

fn backups(facts: &UnitFacts<'_>, data: Data<'_>) -> [Option<RecoveryPoint>; 2] {
    let state = facts.state();
    match data {
        Data::Volume(volume) => {
            let of_group = || {
                let mut siblings = state.sibling_volumes(volume).into_iter().filter(|it| it.options.backup_group);
                let schedule = siblings.find_map(|sibling| sibling.backup_schedule());
                schedule.filter(|schedule| schedule.plan.last_ms >= Some(volume.created_ms))
            };
            let schedule = volume.backup_schedule().or_else(of_group);
            // An earlier volume with the same name had other data.
            let has_volume = |success: &Success| {
                success.finished_ms >= volume.created_ms && success.volumes.iter().any(|it| it == volume.name.as_str())
            };
            [unit_backup(facts, has_volume), schedule.and_then(|it| scheduled_backup(facts, it, Some(volume)))]
        }
        Data::Store => {
            let schedule = state.backup_schedule();
            [unit_backup(facts, |_| true), schedule.and_then(|it| scheduled_backup(facts, it, None))]
        }
    }
}

fn from_snapshot(facts: &UnitFacts<'_>, data: Data<'_>) -> Option<RecoveryPoint> {
    let Data::Volume(volume) = data else { return None };
    let schedule = volume.options.snapshot_schedule.as_deref()?;
    let lost_ms = facts.cluster.now_ms.saturating_sub(schedule.ready_ms?).max(schedule.interval_ms);
    Some(RecoveryPoint { lost_ms, action: "restore a snapshot".to_owned(), hosts: Vec::new() })
}

/// Softens the loss of data by the newest of `points`.
fn recover(lost: Finding, points: impl Iterator<Item = RecoveryPoint>) -> Finding {
    let Some(point) = points.min_by_key(|point| point.lost_ms) else { return lost };
    Finding { impact: FailureImpact::Manual, lost_ms: Some(point.lost_ms), ..lost.noting(&point.action) }
}

/// The cost of losing all copies that the cluster has of some data. Without an `outage`, all nodes are lost.
pub(super) fn after_loss(facts: &UnitFacts<'_>, outage: Option<&Outage>, data: Data<'_>, lost: Finding) -> Finding {
    let points = from_standby(facts, data).into_iter().chain(backups(facts, data).into_iter().flatten());
    recover(lost, points.filter(|point| point.survives(outage)))
}

/// The findings for all data of a unit. `find` gives the cost of losing one item.
fn data_findings(facts: &UnitFacts<'_>, lack: &str, find: impl Fn(Data<'_>, Finding) -> Finding) -> Vec<Finding> {
    let (mut findings, volumes) = (Vec::new(), facts.data_volumes());
    for data in volumes.into_iter().map(Data::Volume).chain(has_store(facts.members).then_some(Data::Store)) {
        let (lost, name) = (Finding::new(FailureImpact::Lost, facts.subject(), ""), data.describe());
        findings.push(match data {
            Data::Volume(volume) if volume.options.outside.is_some() => {
                lost.because(format!("{name} is external, so backups and standbys omit it"))
            }
            _ => find(data, lost.because(format!("{name} is lost"))),
        });
    }
    for machine in machines_with_disks(facts) {
        let reason = format!("the files of machine {} outside its volumes have no {lack}", machine.name);
        let is_precious = machine.spec.options.on_loss == OnLoss::Wait;
        let impact = if is_precious { FailureImpact::Lost } else { FailureImpact::Manual };
        findings.push(without_disk(Finding::new(impact, facts.subject(), reason), machine));
    }
    findings
}

/// The state of a standby that exists or is declared, but does not count.
fn standby_delay(facts: &UnitFacts<'_>, data: Option<Data<'_>>) -> Option<String> {
    let part = facts.records.volume_standbys.iter().find(|standby| match data {
        Some(Data::Volume(volume)) => standby.volumes.iter().any(|name| name == volume.name.as_str()),
        _ => false,
    });
    let part = part.filter(|it| it.every_ms > 0).map(|it| (&it.site, &it.problem));
    let (site, problem) = part.or(facts.records.standby.as_ref().map(|it| (&it.site, &it.problem)))?;
    Some(match problem {
        Some(problem) => format!("the standby at {site} does not count while it reports: {problem}"),
        None => format!("the standby at {site} is not complete yet"),
    })
}

/// Adds the reason and the remedy for something that does not survive the site: data, or else the definition.
fn site_gap(facts: &UnitFacts<'_>, data: Option<Data<'_>>, finding: Finding) -> Finding {
    let remedies = Remedies::new(facts, &facts.cluster.current_outage);
    if let Some(delay) = standby_delay(facts, data) {
        return finding.noting(&delay).closed_by("standby-pending", remedies.wait());
    }
    let has_backup = match data {
        Some(data) => backups(facts, data).iter().any(Option::is_some),
        None => unit_backup(facts, |_| true).is_some(),
    };
    match data {
        _ if has_backup => remedies.move_backups(finding),
        Some(data) => {
            remedies.back_up_off_site(finding.because(format!("{} has no backup or standby", data.describe())))
        }
        None => remedies.back_up_off_site(finding),
    }
}

/// The finding for the unit's specs, secrets and images.
fn definition_finding(
    facts: &UnitFacts<'_>,
    point: Option<RecoveryPoint>,
    add_remedy: impl Fn(Finding) -> Finding,
) -> Finding {
    let manual = |reason: String| Finding::new(FailureImpact::Manual, facts.subject(), reason);
    match point {
        Some(point) => manual(point.action),
        None => add_remedy(manual("must be deployed again from its sources".to_owned())),
    }
}

pub(super) fn site_findings(facts: &UnitFacts<'_>) -> Vec<Finding> {
    let find = |data: Data<'_>, lost: Finding| match after_loss(facts, None, data, lost) {
        finding if finding.impact == FailureImpact::Lost => site_gap(facts, Some(data), finding),
        finding => finding,
    };
    let mut findings = data_findings(facts, "backup or standby", find);
    let point = whole_standby(facts).or_else(|| unit_backup(facts, |_| true).filter(|point| point.survives(None)));
    findings.push(definition_finding(facts, point, |finding| site_gap(facts, None, finding)));
    findings
}

/// A standby does not count, since it repeats the deletion. Neither does a retained volume, which lacks deleted files.
pub(super) fn deletion_findings(facts: &UnitFacts<'_>) -> Vec<Finding> {
    let (now, lack) = (&facts.cluster.current_outage, "backup or scheduled snapshot");
    let remedies = Remedies::new(facts, now);
    let find = |data: Data<'_>, lost: Finding| {
        let points = from_snapshot(facts, data).into_iter().chain(backups(facts, data).into_iter().flatten());
        match recover(lost, points) {
            finding if finding.impact == FailureImpact::Lost => {
                remedies.back_up(finding.because(format!("{} has no {lack}", data.describe())))
            }
            finding => finding,
        }
    };
    let mut findings = data_findings(facts, lack, find);
    findings.push(definition_finding(facts, unit_backup(facts, |_| true), |finding| remedies.back_up(finding)));
    findings
}
