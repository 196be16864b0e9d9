//! Alerts for unreachable sites, lagging standbys and failed rollouts.

use fabric::model::VolumeRecord;
use raft_store::command::{GroupAlert, Phase, SiteDeployment, SiteGroup, SiteLink};
use raft_store::policies::Stored;
use raft_store::policies::units::Unit;
use raft_store::state::State;

use super::policies::record_alert;
use super::{Alert, Observed};
use crate::outbox::alerts::AlertEvent;

pub(super) const STANDBY_RETAINED: &str = "standby-retained";
/// Links reconnect within seconds after a change of leader, so shorter outages raise no alert.
const LINK_FAILURE_GRACE_MS: u64 = 60_000;

pub(super) fn alerts(state: &State, now_ms: u64) -> Vec<Alert> {
    let links = state.stored_site_links().filter_map(|link| link_alert(state, link, now_ms));
    let groups = state.site_groups().filter_map(|group| group_alert(state, group));
    let backups = state.site_groups().flat_map(|group| stopped_backup_alerts(state, group));
    let units = state.site_units().filter_map(|unit| unit_alert(state, &unit));
    links
        .chain(groups)
        .chain(backups)
        .chain(units)
        .chain(state.site_deployments().filter_map(deployment_alert))
        .collect()
}

/// A split unit serves at neither site, and an unconfirmed one may not.
fn unit_alert(state: &State, unit: &Unit) -> Option<Alert> {
    let record = state.site_unit(unit).filter(|record| {
        record.watermark == GroupAlert::PromoteHere as u64 || record.value.ownership.phase == Phase::Unconfirmed
    })?;
    let (reason, since_ms) = record.problem.cloned()?;
    let command = format!("protect status {unit}");
    Some(record_alert(record.key, format!("standby {unit}"), "no-primary", reason, Some(since_ms), &command))
}

/// A volume's own backup schedule stays at this site, and runs only while this is the primary.
fn stopped_backup_alerts(state: &State, group: Stored<'_, &SiteGroup>) -> Vec<Alert> {
    let is_away = group.value.ownership.phase == Phase::Standby;
    let volumes = group.key.tenant.iter().filter(|_| is_away).flat_map(|it| state.site_volumes(it, group.value));
    let alert = |volume: &VolumeRecord| {
        let reason = format!(
            "its scheduled backups have stopped, because its primary is now at site {}; schedule them there, and remove \
             this schedule",
            group.value.site
        );
        Alert::for_volume(volume, "backups-stopped", reason, &format!("volume backup {} --every never", volume.name))
    };
    volumes.filter(|volume| volume.backup.is_some()).map(alert).collect()
}

pub(super) fn retention_alerts(state: &State, observed: &Observed) -> Vec<Alert> {
    let alerts = observed.retained_checkpoints.iter().filter_map(|(volume, (id, since_ms))| {
        let (volume, id) = (state.volumes.get(volume).filter(|it| !it.deleted)?, id.short());
        let reason =
            format!("the standby may have had writes that its primary lacks; they are in retained volume {id}");
        let command = format!("volume retained restore {id} --to {}-newer", volume.name);
        Some(Alert { since_ms: Some(*since_ms), ..Alert::for_volume(volume, STANDBY_RETAINED, reason, &command) })
    });
    alerts.chain(observed.reported.open().filter_map(|open| unlisted_retention_alert(state, observed, open))).collect()
}

/// Keeps an alert open although no node lists its retained data. Only an acknowledgement closes it, since the data's
/// node may be down, or a full disk may have evicted the data.
fn unlisted_retention_alert(state: &State, observed: &Observed, open: &AlertEvent) -> Option<Alert> {
    let key = &open.update.key;
    let tenant = key.tenant.as_ref().filter(|_| key.code == STANDBY_RETAINED)?;
    let volume = state.volume_by_name(tenant, &key.name.parse().ok()?)?;
    if volume.deleted || observed.retained_checkpoints.contains_key(&volume.id) {
        return None;
    }
    let data = match volume.primary.filter(|primary| observed.is_down(primary.node)) {
        Some(primary) => format!("the retained data cannot be listed while {} is down", state.name_of(primary.node)),
        None => "its node reports no retained data, which may have moved, expired, been deleted or been evicted".into(),
    };
    let reason = format!("the standby may have had writes that its primary lacks; {data}");
    let alert = Alert::for_volume(volume, STANDBY_RETAINED, reason, "volume retained list");
    Some(Alert { since_ms: Some(open.update.since_ms), ..alert })
}

/// The alert for a lost volume that has a standby, which is usually newer than its backups.
pub(super) fn offer_promotion(state: &State, volume: &VolumeRecord, code: &'static str, cause: &str) -> Option<Alert> {
    let (standby, site) = state.standby_of(volume)?;
    let reason = format!("{cause}; site {site} has a standby, so promote that instead of restoring a backup");
    Some(Alert::for_volume(volume, code, reason, &format!("standby promote {standby} --force --site {site}")))
}

/// Whether this site is a group's primary, although another copy of this cluster has taken over the link.
fn is_displaced_primary(state: &State, group: &SiteGroup) -> bool {
    let claims = state.link_claims(group.site.as_str());
    let is_drill = claims.own_ms == 0 && state.backup_lineage().is_some();
    claims.is_paused && !is_drill && group.ownership.phase == Phase::Primary
}

fn link_alert(state: &State, link: Stored<'_, &SiteLink>, now_ms: u64) -> Option<Alert> {
    let (name, (reason, since_ms)) = (&link.key.name, link.problem.cloned().unzip());
    let (code, reason, command) = if state.link_claims(name).is_paused {
        let reason = "the link is paused, because another copy of this cluster may be running".to_owned();
        ("site-paused", reason, format!("site resume {name}"))
    } else if now_ms < since_ms? + LINK_FAILURE_GRACE_MS {
        return None;
    } else {
        ("site-unreachable", reason?, format!("site inspect {name}"))
    };
    Some(record_alert(link.key, format!("site {name}"), code, reason, since_ms, &command))
}

fn group_alert(state: &State, group: Stored<'_, &SiteGroup>) -> Option<Alert> {
    let (name, site, (mut reason, since_ms)) = (&group.key.name, &group.value.site, group.problem.cloned().unzip());
    let (inspect, promote) = (format!("standby inspect {name}"), format!("standby promote {name} --force"));
    let (code, command) = match GroupAlert::from_watermark(group.watermark) {
        _ if is_displaced_primary(state, group.value) => {
            reason = Some(format!(
                "site {site} is linked to another copy of this cluster, and either may also run {name}; shut down one copy"
            ));
            ("two-primaries", inspect)
        }
        GroupAlert::Behind => ("standby-behind", inspect),
        GroupAlert::Lost => ("standby-lost", inspect),
        GroupAlert::Outdated => ("standby-outdated", inspect),
        GroupAlert::Unusable => ("standby-unusable", inspect),
        GroupAlert::TwoPrimaries => ("two-primaries", "machine list --site all".to_owned()),
        GroupAlert::PromoteHere => ("no-primary", promote),
        GroupAlert::PromotePeer => ("no-primary", format!("{promote} --site {site}")),
    };
    Some(record_alert(group.key, format!("standby {name}"), code, reason?, since_ms, &command))
}

fn deployment_alert(deployment: Stored<'_, &SiteDeployment>) -> Option<Alert> {
    let (key, (problem, since_ms)) = (deployment.key, deployment.problem.cloned().unzip());
    let mut targets = deployment.value.targets.iter();
    let failure = targets.find_map(|target| Some(format!("at {}: {}", target.site, target.error.as_ref()?)));
    let (name, reason) = (format!("sites {}", key.name), failure.or(problem)?);
    Some(record_alert(key, name, "site-deployment-failed", reason, since_ms, "site deployments"))
}
