//! Choosing the sites of services, projects, apps, exports and domains.

use std::collections::BTreeMap;

use fabric::Code;
use fabric::model::{AccessRole, Domain, Name};
use raft_store::command::{SiteAction, SiteTarget, TargetMode};
use raft_store::policies::sites::{deployment_key, route_key};
use raft_store::state::State;
use smartnode_api_types::backend::{Caller, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    self, DomainSites, LOCAL_SITE, PutSiteDeployment, SiteDeployment, SiteDeploymentKind, SiteState, SiteTargetState,
    parse_name,
};

use crate::access::{check_outgoing, is_local_name, may_use, not_granted};
use crate::deployments::drift::has_drifted;
use crate::deployments::plan::{Deployment, is_from_backup, lineage_id};
use crate::handle::Sites;
use crate::protocol::LinkStatus;
use crate::traffic::EXPORT_PORTS_MAX;

/// Maximum sites of one deployment or domain, including this one.
const SITES_MAX: usize = 16;
const HELD_CAUSE: &str = "held since this cluster was restored, because the site may have a newer version";
const DRIFT_CAUSE: &str = "the deployment was changed at that site";

/// Checks that a caller may place a tenant's work at a site, and that the site will accept it.
pub(crate) fn check_target(state: &State, caller: &Caller, tenant: &Name, site: &str) -> Result<Name> {
    check_outgoing(state, caller, site, Some(tenant))?;
    let link = state.require_site(site)?;
    if !may_use(state, link, tenant) {
        return Err(not_granted(site, tenant));
    }
    if link.peer_grant.role != AccessRole::Member {
        return Err(Failure::denied(format!(
            "site {site} grants the role {}, and this needs member",
            link.peer_grant.role
        ))
        .hint(format!("an operator of {site} can run: smartnode site update {} --role member", link.own_name)));
    }
    parse_name("site", site)
}

/// The sites other than this one, in order and without repeats.
fn other_sites(state: &State, caller: &Caller, tenant: &Name, sites: &[String]) -> Result<Vec<Name>> {
    if sites.len() > SITES_MAX {
        return Err(Failure::invalid("sites", sites.len(), format!("at most {SITES_MAX} sites")));
    }
    let mut others = Vec::new();
    for site in sites.iter().filter(|site| !is_local_name(state, site)) {
        let site = check_target(state, caller, tenant, site)?;
        others.extend((!others.contains(&site)).then_some(site));
    }
    Ok(others)
}

/// Gives `sites` this mode, and marks the other targets that had it as removed.
fn set_targets(state: &State, targets: &mut Vec<SiteTarget>, mode: TargetMode, sites: Vec<Name>) {
    let mut old = std::mem::take(targets);
    for site in sites {
        let known = old.extract_if(.., |it| it.site == site).next().filter(|it| it.mode == mode);
        // A repeated request retries a failed version at once, releases a held one, and undoes changes at the site.
        let known = known.filter(|it| it.error.is_none() && !is_from_backup(state, it));
        let version = lineage_id(state, mode);
        targets.push(match known {
            Some(known) if mode == TargetMode::Export => known,
            known => SiteTarget { site, mode, version, error: None, replicas: known.map_or(0, |it| it.replicas) },
        });
    }
    old.iter_mut()
        .filter(|it| it.mode == mode)
        .for_each(|it| (it.mode, it.version, it.error) = (TargetMode::Removed, None, None));
    targets.extend(old);
}

fn apply_request(
    state: &State,
    caller: &Caller,
    deployment: &mut Deployment,
    request: PutSiteDeployment,
) -> Result<()> {
    let drift = state.site_status(&deployment.key).map_or(0, |status| status.watermark);
    let targets = deployment.record.targets.iter().zip(0..).filter(|(_, index)| has_drifted(drift, *index));
    let drifted: Vec<Name> = targets.map(|(target, _)| target.site.clone()).collect();
    let Deployment { tenant, kind, record, .. } = deployment;
    let (is_export, PutSiteDeployment { sites, overflow, shared_kv, ports, alias, .. }) =
        (*kind == SiteDeploymentKind::Export, request);
    let misplaced = [
        ("overflow", overflow.is_some(), SiteDeploymentKind::Service),
        ("shared_kv", shared_kv.is_some(), SiteDeploymentKind::App),
        ("ports", ports.is_some(), SiteDeploymentKind::Export),
        ("alias", alias.is_some(), SiteDeploymentKind::Export),
    ];
    if let Some((field, _, only)) = misplaced.iter().find(|(_, is_set, only)| *is_set && only != kind) {
        return Err(Failure::malformed(
            field,
            kind.as_str(),
            format!("{field} applies only to the kind {}", only.as_str()),
        ));
    }
    if let Some(sites) = sites {
        if sites.iter().any(|site| is_local_name(state, site)) == is_export {
            let rule = if is_export { "only other sites" } else { "a list that includes this site (local)" };
            let failure = Failure::invalid("sites", sites.join(","), rule);
            return Err(if is_export {
                failure
            } else {
                failure.hint("to deploy at one other site only, use --site NAME")
            });
        }
        let mode = if is_export { TargetMode::Export } else { TargetMode::Copy };
        set_targets(state, &mut record.targets, mode, other_sites(state, caller, tenant, &sites)?);
    }
    if let Some(site) = overflow {
        if is_local_name(state, &site)
            || record.targets.iter().any(|it| it.mode == TargetMode::Copy && it.site.as_str() == site)
        {
            return Err(Failure::invalid("overflow", &site, "a site that does not run the service already"));
        }
        let sites = Vec::from_iter((!site.is_empty()).then_some(site));
        set_targets(state, &mut record.targets, TargetMode::Overflow, other_sites(state, caller, tenant, &sites)?);
    }
    if let Some(ports) = ports.as_ref().filter(|ports| ports.len() > EXPORT_PORTS_MAX || ports.contains(&0)) {
        return Err(Failure::invalid(
            "ports",
            format!("{ports:?}"),
            format!("up to {EXPORT_PORTS_MAX} ports from 1 to 65535"),
        ));
    }
    let alias = alias.map(|alias| parse_name("alias", &alias)).transpose()?;
    if alias.is_some()
        && alias != record.alias
        && record.targets.iter().any(|it| it.version.is_some() && it.error.is_none())
    {
        return Err(Failure::new(Code::Conflict, "the export already has a name at other sites")
            .hint(format!("remove it first: smartnode service unexport {}", deployment.name)));
    }
    // A repeated export repairs a proxy that was changed at its site.
    record.targets.iter_mut().filter(|it| is_export && drifted.contains(&it.site)).for_each(|it| it.version = None);
    record.shares_kv = shared_kv.unwrap_or(record.shares_kv);
    record.alias = alias.or(record.alias.take());
    ports.into_iter().for_each(|ports| record.ports = ports);
    Ok(())
}

/// Why a site keeps something other than the current version, and how to replace it.
fn overwrite_reason(cause: &str, target: &SiteTarget) -> String {
    let flag = match target.mode {
        TargetMode::Overflow => "--overflow",
        TargetMode::Export => "service export",
        TargetMode::Copy | TargetMode::Removed => "--sites",
    };
    format!("{cause}; compare with --site {}, then deploy again with {flag} to overwrite it", target.site)
}

fn view(state: &State, deployment: &Deployment, links: &BTreeMap<String, LinkStatus>) -> SiteDeployment {
    let (mut sites, mut failed_at) = (Vec::new(), None);
    let status = state.site_status(&deployment.key).filter(|status| status.revision == deployment.revision);
    for (target, index) in deployment.record.targets.iter().zip(0..) {
        let is_changed = status.as_ref().is_some_and(|status| has_drifted(status.watermark, index));
        let (version, is_copy) = (deployment.version(state, target), target.mode == TargetMode::Copy);
        let is_connected = links.get(target.site.as_str()).is_some_and(|link| link.state == SiteState::Connected);
        let (progress, reason) = match (&target.error, failed_at) {
            _ if version.is_held => (SiteTargetState::Failed, Some(overwrite_reason(HELD_CAUSE, target))),
            (None, _) if target.version == Some(version.id) && is_changed => {
                (SiteTargetState::Failed, Some(overwrite_reason(DRIFT_CAUSE, target)))
            }
            (None, _) if target.version == Some(version.id) => (SiteTargetState::Deployed, None),
            (Some(error), _) if target.version == Some(version.id) => (SiteTargetState::Failed, Some(error.clone())),
            (_, Some(site)) => (SiteTargetState::Blocked, Some(format!("the rollout failed at site {site}"))),
            _ if !is_connected => (SiteTargetState::Pending, Some("the site is unreachable".to_owned())),
            _ => (SiteTargetState::Deploying, (!version.is_proven).then(|| "waiting for the local rollout".to_owned())),
        };
        let blocks_others = progress == SiteTargetState::Failed && is_copy && !version.is_held && !is_changed;
        failed_at = failed_at.or(blocks_others.then_some(&target.site));
        let mode = match target.mode {
            TargetMode::Copy => "copy",
            TargetMode::Overflow => "overflow",
            TargetMode::Export => "export",
            TargetMode::Removed => "removed",
        };
        sites.push(types::SiteTarget {
            site: target.site.to_string(),
            mode: mode.into(),
            state: progress,
            reason,
            held: version.is_held,
            replicas: target.replicas,
        });
    }
    let problem = status.and_then(|status| status.problem).map(|(problem, _)| problem.clone());
    let (shared_kv, ports) = (deployment.record.shares_kv, deployment.record.ports.clone());
    SiteDeployment { kind: deployment.kind, name: deployment.name.clone(), sites, shared_kv, ports, problem }
}

impl Sites {
    pub(super) async fn deployment_views(&self, deployments: &[Deployment]) -> Vec<SiteDeployment> {
        let links = if deployments.is_empty() { BTreeMap::new() } else { self.link_statuses().await };
        self.read(|state| deployments.iter().map(|deployment| view(state, deployment, &links)).collect())
    }

    /// The TCP ports that a service or machine publishes, or that its image exposes.
    async fn default_ports(&self, deployment: &Deployment) -> Result<Vec<u16>> {
        let name = parse_name("name", &deployment.name)?;
        let found = self.read(|state| match state.service(&deployment.tenant, &name) {
            Some(service) => Some((service.spec.machine.publish.clone(), service.image)),
            None => state.machine_by_name(&deployment.tenant, &name).map(|it| (it.spec.publish.clone(), it.image)),
        });
        let (published, image) = found.ok_or_else(|| Failure::not_found("service", &name))?;
        let details =
            self.parts.images.store().inspect_local_or_remote(image, self.cluster.image_sources(image)).await?;
        let exposed = details.config.exposed_ports.iter().filter_map(|it| it.trim_end_matches("/tcp").parse().ok());
        let ports: std::collections::BTreeSet<u16> =
            exposed.chain(published.iter().map(|it| it.machine_port)).collect();
        match ports.len() {
            1..=EXPORT_PORTS_MAX => Ok(ports.into_iter().collect()),
            _ => Err(Failure::new(Code::Invalid, format!("the ports of {name} are unknown")).hint("pass --port PORT")),
        }
    }

    pub async fn put_deployment(
        &self,
        write: &Write,
        (tenant, kind, name): (&Name, SiteDeploymentKind, &str),
        mut request: PutSiteDeployment,
    ) -> Result<SiteDeployment> {
        if !raft_store::state::is_deployment_name(raft_store::command::DeploymentKind::Project, name) {
            return Err(Failure::invalid("name", name, format!("the name of a {}", kind.as_str())));
        }
        self.cluster.ledger().linearizable().await?;
        let services = std::mem::take(&mut request.check);
        let mut deployment = self.read(|state| {
            let mut deployment = Deployment::read(state, &deployment_key(tenant, kind.as_str(), name))
                .ok_or_else(|| Failure::not_found(kind.as_str(), name))?;
            // A dry run precedes the creation of a service, project or app.
            let may_be_missing = write.dry_run && kind != SiteDeploymentKind::Export;
            if !deployment.exists(state) && deployment.revision == 0 && !may_be_missing {
                return Err(Failure::not_found(
                    if kind == SiteDeploymentKind::Export { "service" } else { kind.as_str() },
                    name,
                ));
            }
            apply_request(state, &write.caller, &mut deployment, request)?;
            for target in
                deployment.record.targets.iter().filter(|it| matches!(it.mode, TargetMode::Copy | TargetMode::Overflow))
            {
                deployment.check_portable(state, target.mode == TargetMode::Overflow)?;
            }
            Ok(deployment)
        })?;
        if !services.is_empty() {
            self.check_names(&deployment, &services).await?;
        }
        if deployment.record.ports.is_empty()
            && deployment.record.targets.iter().any(|it| it.mode == TargetMode::Export)
        {
            deployment.record.ports = self.default_ports(&deployment).await?;
        }
        let action = SiteAction::set_deployment(deployment.record.clone(), deployment.revision);
        self.write(write, &deployment.key, action).await?;
        self.deployment_views(&[deployment]).await.pop().ok_or_else(|| Failure::not_found(kind.as_str(), name))
    }

    pub(super) fn route_view(&self, others: &[Name]) -> DomainSites {
        DomainSites { sites: [LOCAL_SITE.to_owned()].into_iter().chain(others.iter().map(Name::to_string)).collect() }
    }

    pub(super) async fn put_route(
        &self,
        write: &Write,
        tenant: &Name,
        domain: &str,
        sites: &[String],
    ) -> Result<DomainSites> {
        let parsed = Domain::parse(&domain.to_ascii_lowercase())
            .filter(|it| it.path.is_empty() && it.port.is_none() && it.options.is_empty());
        let host = parsed.ok_or_else(|| Failure::invalid("domain", domain, "a host name without a path or port"))?.host;
        let key = route_key(tenant, &host);
        self.cluster.ledger().linearizable().await?;
        let (others, revision) = self.read(|state| {
            if sites.first().is_none_or(|first| !is_local_name(state, first)) {
                return Err(Failure::invalid("sites", sites.join(","), "a list that starts with this site (local)"));
            }
            let (others, revision) = (
                other_sites(state, &write.caller, tenant, sites)?,
                state.site_status(&key).map_or(0, |it| it.revision),
            );
            let routes =
                |domains: &[String]| domains.iter().filter_map(|text| Domain::parse(text)).any(|it| it.host == host);
            let is_routed = state.machines_at(&host).any(|it| it.tenant == *tenant)
                || state.services_of(tenant).any(|it| routes(&it.spec.machine.options.domains));
            if !is_routed && !others.is_empty() {
                return Err(Failure::not_found("route", &host)
                    .hint(format!("give a service the domain first, with --domain {host}")));
            }
            Ok((others, revision))
        })?;
        let view = self.route_view(&others);
        self.write(write, &key, SiteAction::set_route(others, revision)).await?;
        Ok(view)
    }
}
