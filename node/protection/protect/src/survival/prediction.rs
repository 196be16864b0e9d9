//! Combines the findings of all failures into a unit's prediction.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::human;
use smartnode_api_types::types::{FailureCost, FailureImpact, FailureKind, ProtectionGap, ProtectionResult, Survival};

use super::facts::UnitFacts;
use super::findings::Findings;
use super::outages::Exposure;
use super::recovery::{deletion_findings, site_findings};
use super::remedies::Remedies;
use super::violations::{copy_shortage, violations};
use crate::outcomes::Outcome;

/// The findings for the loss of each single node.
pub(super) fn node_findings(facts: &UnitFacts<'_>) -> Findings {
    if facts.is_standby() {
        return Findings::default();
    }
    let (exposure, mut findings) = (Exposure::of(facts), Findings::default());
    for node in exposure.nodes() {
        let Some(outage) = facts.cluster.node_outages.get(&node) else { continue };
        findings.add(Some(&facts.state().name_of(node)), exposure.findings(outage));
    }
    findings
}

fn zone_findings(facts: &UnitFacts<'_>) -> Findings {
    let (exposure, mut findings) = (Exposure::of(facts), Findings::default());
    let nodes = exposure.nodes().into_iter().filter_map(|node| facts.state().nodes.get(&node));
    for zone in nodes.map(|node| node.zone.as_str()).collect::<BTreeSet<&str>>() {
        let Some(outage) = facts.cluster.zone_outages.get(zone) else { continue };
        findings.add(Some(zone).filter(|zone| !zone.is_empty()), exposure.findings(outage));
    }
    findings
}

/// The gap of a unit that is stopped until the other site confirms this one as its primary.
fn unconfirmed_gap(facts: &UnitFacts<'_>) -> Option<ProtectionGap> {
    let (site, promote) = match &facts.records.standby {
        Some(whole) if whole.role == "unconfirmed" => (&whole.site, format!("protect promote {}", facts.unit)),
        _ => {
            let part = facts.records.volume_standbys.iter().find(|it| it.role == "unconfirmed")?;
            (&part.site, format!("standby promote {}", part.name))
        }
    };
    Some(ProtectionGap {
        failure: FailureKind::Site,
        impact: FailureImpact::Manual,
        code: "unconfirmed".to_owned(),
        subject: facts.unit.to_string(),
        reason: format!(
            "stopped until {site} confirms that this site is still the primary; promote it if {site} is lost"
        ),
        command: facts.command(&format!("{promote} --force")),
    })
}

/// The state of the standby that this site has.
fn standby_reason(facts: &UnitFacts<'_>) -> String {
    let (whole, parts) = (facts.records.standby.as_ref(), &facts.records.volume_standbys);
    let Some(site) = whole.map(|it| &it.site).or(parts.first().map(|it| &it.site)) else {
        return "this site has the standby".to_owned();
    };
    let oldest_part_ms = || parts.iter().try_fold(0, |oldest: u64, part| Some(oldest.max(part.age_ms?)));
    let age = whole.map_or_else(oldest_part_ms, |it| it.age_ms).map(Duration::from_millis);
    let age = age.map_or("not complete yet".to_owned(), |age| format!("{} old", human::duration(age)));
    let problem = whole.and_then(|it| it.problem.as_ref()).or(parts.iter().find_map(|it| it.problem.as_ref()));
    let problem = problem.map(|problem| format!("; {problem}")).unwrap_or_default();
    format!("this site has the standby, which is {age}; the primary is at {site}{problem}")
}

fn result_view(outcome: &Outcome) -> Option<ProtectionResult> {
    let success = outcome.last_success.as_ref();
    (outcome.attempted_ms > 0).then(|| ProtectionResult {
        succeeded_ms: success.map(|success| success.finished_ms),
        duration_ms: success.map(|success| success.duration_ms),
        attempted_ms: outcome.attempted_ms,
        problem: outcome.error.clone(),
    })
}

/// `nodes` is the result of [`node_findings`]. Zones take the most time, so a caller can omit them.
pub(super) fn predict(facts: &UnitFacts<'_>, mut nodes: Findings, with_zones: bool) -> Survival {
    let (unit, records, node) = (facts.unit, &facts.records, nodes.cost());
    let mut survival = Survival {
        tenant: unit.tenant.to_string(),
        kind: unit.kind.as_str().to_owned(),
        name: unit.name.clone(),
        backup: result_view(&records.backup),
        backup_drill: result_view(&records.backup_drill),
        standby_drill: result_view(&records.standby_drill),
        violations: violations(facts, &node).into_iter().map(|violation| violation.text).collect(),
        retained_stores: records.standby.iter().flat_map(|it| it.retained_stores.clone()).collect(),
        node,
        ..Survival::default()
    };
    if facts.is_standby() {
        survival.gaps.extend(unconfirmed_gap(facts));
        let reason = match survival.gaps.first() {
            Some(_) => "unconfirmed: the other site may have become the primary".to_owned(),
            None => standby_reason(facts),
        };
        let cost = FailureCost { lost_writes_seconds: Some(0), reason, ..FailureCost::default() };
        return Survival { is_standby: true, node: cost.clone(), site: cost.clone(), deletion: cost, ..survival };
    }
    if let Some(shortage) = copy_shortage(facts).filter(|_| survival.node.impact.is_automatic()) {
        nodes.add(None, vec![Remedies::new(facts, &facts.cluster.current_outage).add_copies(shortage)]);
    }
    nodes.append_gaps(FailureKind::Node, &mut survival.gaps);
    if with_zones && !facts.cluster.zone_outages.is_empty() {
        let zones = zone_findings(facts);
        survival.zone = Some(zones.cost());
        zones.append_gaps(FailureKind::Zone, &mut survival.gaps);
    }
    let (mut site, mut deletion) = (Findings::default(), Findings::default());
    site.add(None, site_findings(facts));
    deletion.add(None, deletion_findings(facts));
    (survival.site, survival.deletion) = (site.cost(), deletion.cost());
    site.append_gaps(FailureKind::Site, &mut survival.gaps);
    deletion.append_gaps(FailureKind::Deletion, &mut survival.gaps);
    survival
}
