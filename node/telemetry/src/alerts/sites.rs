//! Alerts for unreachable sites, lagging standbys and failed rollouts.

use fabric::model::VolumeRecord;
use raft_store::command::{GroupAlert, Phase, Policy, PolicyKind, SiteGroup};
use raft_store::state::{PolicyRecord, State};
use smartnode_api_types::types::AlertKind;

use super::{Alert, Observed, tenant_command};
use crate::outbox::alerts::AlertEvent;

pub(super) const STANDBY_RETAINED: &str = "standby-retained";
/// Links reconnect within seconds after a change of leader, so shorter outages raise no alert.
const LINK_FAILURE_GRACE_MS: u64 = 60_000;

pub(super) fn alerts(state: &State, now_ms: u64) -> Vec<Alert> {
    let kinds = [PolicyKind::SiteLink, PolicyKind::SiteGroup, PolicyKind::SiteDeployment];
    kinds
        .into_iter()
        .flat_map(|kind| state.policies_of(kind))
        .filter_map(|record| alert(state, record, now_ms))
        .collect()
}

pub(super) fn retention_alerts(state: &State, observed: &Observed) -> Vec<Alert> {
    let alerts = observed.retained_checkpoints.iter().filter_map(|(volume, (id, since_ms))| {
        let (volume, id) = (state.volumes.get(volume).filter(|it| !it.deleted)?, id.short());
        Some(Alert {
            kind: AlertKind::Volume,
            tenant: Some(volume.tenant.clone()),
            name: volume.name.to_string(),
            code: STANDBY_RETAINED,
            reason: format!("the standby may have had writes that its primary lacks; they are in retained volume {id}"),
            since_ms: Some(*since_ms),
            hint: tenant_command(&volume.tenant, &format!("volume retained restore {id} --to {}-newer", volume.name)),
        })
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
    Some(Alert {
        kind: AlertKind::Volume,
        tenant: Some(tenant.clone()),
        name: key.name.clone(),
        code: STANDBY_RETAINED,
        reason: format!("the standby may have had writes that its primary lacks; {data}"),
        since_ms: Some(open.update.since_ms),
        hint: tenant_command(tenant, "volume retained list"),
    })
}

/// The alert for a lost volume that has a standby, which is usually newer than its backups.
pub(super) fn offer_promotion(state: &State, volume: &VolumeRecord, code: &'static str, cause: &str) -> Option<Alert> {
    let (standby, site) = state.standby_of(volume)?;
    Some(Alert {
        kind: AlertKind::Volume,
        tenant: Some(volume.tenant.clone()),
        name: volume.name.to_string(),
        code,
        reason: format!("{cause}; site {site} has a standby, so promote that instead of restoring a backup"),
        since_ms: None,
        hint: tenant_command(&volume.tenant, &format!("standby promote {standby} --force --site {site}")),
    })
}

/// Whether this site is a group's primary, although another copy of this cluster has taken over the link.
fn is_displaced_primary(state: &State, group: &SiteGroup) -> bool {
    let claims = state.link_claims(group.site.as_str());
    let is_drill = claims.own_ms == 0 && state.backup_lineage().is_some();
    claims.is_paused && !is_drill && group.ownership.phase == Phase::Primary
}

fn alert(state: &State, record: &PolicyRecord, now_ms: u64) -> Option<Alert> {
    let (name, problem) = (&record.key.name, record.problem.clone());
    let (mut reason, since_ms) = problem.unzip();
    let (name, code, command) = match &record.policy {
        Policy::SiteLink(_) if state.link_claims(name).is_paused => {
            reason = Some("the link is paused, because another copy of this cluster may be running".to_owned());
            (format!("site {name}"), "site-paused", format!("site resume {name}"))
        }
        Policy::SiteLink(_) if now_ms < since_ms? + LINK_FAILURE_GRACE_MS => return None,
        Policy::SiteLink(_) => (format!("site {name}"), "site-unreachable", format!("site inspect {name}")),
        Policy::SiteGroup(group) if is_displaced_primary(state, group) => {
            reason = Some(format!(
                "site {} is linked to another copy of this cluster, and either may also run {name}; shut down one copy",
                group.site
            ));
            (format!("standby {name}"), "two-primaries", format!("standby inspect {name}"))
        }
        Policy::SiteGroup(group) => {
            let (inspect, promote) = (format!("standby inspect {name}"), format!("standby promote {name} --force"));
            let (code, command) = match GroupAlert::from_watermark(record.watermark) {
                GroupAlert::Behind => ("standby-behind", inspect),
                GroupAlert::Lost => ("standby-lost", inspect),
                GroupAlert::Outdated => ("standby-outdated", inspect),
                GroupAlert::TwoPrimaries => ("two-primaries", "machine list --site all".to_owned()),
                GroupAlert::PromoteHere => ("no-primary", promote),
                GroupAlert::PromotePeer => ("no-primary", format!("{promote} --site {}", group.site)),
            };
            (format!("standby {name}"), code, command)
        }
        Policy::SiteDeployment(deployment) => {
            let mut targets = deployment.targets.iter();
            let failure = targets.find_map(|target| Some(format!("at {}: {}", target.site, target.error.as_ref()?)));
            reason = failure.or(reason);
            (format!("sites {name}"), "site-deployment-failed", "site deployments".to_owned())
        }
        _ => return None,
    };
    let tenant = record.key.tenant.clone();
    let (kind, hint) = match &tenant {
        Some(tenant) => (AlertKind::Tenant, tenant_command(tenant, &command)),
        None => (AlertKind::Cluster, format!("smartnode {command}")),
    };
    Some(Alert { kind, tenant, name, code, reason: reason?, since_ms, hint })
}
