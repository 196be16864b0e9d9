//! Previews: versions that run alongside the app's current one. Each is a service that has a port if the app has one,
//! and may receive a share of the ingress traffic.

use std::collections::BTreeSet;

use fabric::Code;
use fabric::model::{self, RouteOptions, SERVICE_LABEL};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    APP_PORT, AppPreview, AppTrafficShare, Domain, MachineSpec, Publish, ServiceSpec, Share,
};

use super::rollout::{
    ServicePatch, create_service, find_free_port, is_rollout_started, machine_patch, patch_service, replace_instances,
    wait_ready,
};
use super::service::{Service, auxiliary_services, require_app};
use super::version::WorkerInfo;
use super::{companion, database, home, version};
use crate::client::{DeployJob, Kind};

/// The `app-server` flag that leaves the app's queues to its main version.
const PREVIEW_FLAG: &str = "--preview";

fn service_name(app: &str, version: u32) -> String {
    format!("{app}-v{version}")
}

/// The previews of an app: version and service.
pub(crate) async fn list_services(job: &DeployJob<'_>, app: &str) -> Result<Vec<(u32, Service)>> {
    let version =
        |service: &Service| -> Option<u32> { service.name.strip_prefix(app)?.strip_prefix("-v")?.parse().ok() };
    Ok(auxiliary_services(job, app)
        .await?
        .into_iter()
        .filter_map(|service| Some((version(&service)?, service)))
        .collect())
}

/// The previews of an app, as the API shows them.
pub(crate) async fn list(job: &DeployJob<'_>, app: &str) -> Result<Vec<AppPreview>> {
    let to_preview = |(version, service): (u32, Service)| AppPreview {
        version,
        url: String::new(),
        port: service.spec.machine.publish.first().map(|port| port.host_port),
        percent: service.spec.share.map_or(100, |share| share.to.saturating_sub(share.from)),
    };
    Ok(list_services(job, app).await?.into_iter().map(to_preview).collect())
}

/// A preview has no volume. It uses the stores of the main version.
async fn machine_for(job: &DeployJob<'_>, app: &Service, number: u32) -> Result<MachineSpec> {
    let info = version::read(job, &app.name, number).await?.map(|(_, info)| info);
    check_supported(job, app, info.as_ref()).await?;
    let mut machine = version::machine_for(job, app, number).await?;
    if database::has_volume(app) {
        machine.volumes.retain(|mount| *mount != database::mount_entry(&app.name));
        machine.command = companion::with_home(machine.command, &app.name);
    }
    machine.command.extend(info.is_some_and(|info| info.consumes_queues()).then(|| PREVIEW_FLAG.to_owned()));
    Ok(machine)
}

/// Runs `version` as a preview that receives `share` of the traffic, and waits until it is ready. `old` is the
/// preview's existing service, if any.
pub(crate) async fn deploy_preview(
    job: &DeployJob<'_>,
    app: &Service,
    version: u32,
    old: Option<&Service>,
    share: Share,
) -> Result<()> {
    let name = service_name(&app.name, version);
    let template = machine_for(job, app, version).await?;
    let machine = |publish| {
        let mut machine = MachineSpec { publish, ..template.clone() };
        // Drop the label copied from the main service. The ledger sets it to the new service's name.
        machine.labels.remove(SERVICE_LABEL);
        machine
    };
    let replicas = (app.wanted * u32::from(share.to - share.from)).div_ceil(100).max(1);
    let new_spec = |publish| ServiceSpec { replicas, share: Some(share), ..ServiceSpec::new(machine(publish)) };
    match old.map(|old| &old.spec.machine) {
        _ if is_rollout_started(job, &name) => {}
        Some(old) => {
            let change = machine_patch(old, &machine(old.publish.clone()));
            patch_service(job, &name, ServicePatch { replicas: Some(replicas), share: Some(Some(share)), ..change })
                .await?;
        }
        None if is_restricted(job, app).await? => {
            create_preview(job, &name, new_spec(vec![])).await?;
            job.note(format!(
                "version {version} has no port because the app has none that is open to everyone; connect with \
                 `smartnode machine forward {name}-1 {APP_PORT}:{APP_PORT}`"
            ));
        }
        None => {
            let port = Publish::new(find_free_port(job).await?, APP_PORT);
            create_preview(job, &name, new_spec(vec![port])).await?;
        }
    }
    wait_ready(job, &name).await
}

/// A deployer may run previews: each has the spec of the app, which that role can already update and scale.
async fn create_preview(job: &DeployJob<'_>, name: &str, spec: ServiceSpec) -> Result<()> {
    let member = job.context.as_member();
    create_service(&DeployJob { context: &*member, timeout: job.timeout }, name, spec, false).await
}

async fn delete_preview(job: &DeployJob<'_>, name: &str) -> Result<()> {
    let member = job.context.as_member();
    let job = DeployJob { context: &*member, timeout: job.timeout };
    job.delete(Kind::Service, name).await.map(drop)
}

/// Whether a port of a preview would admit clients that the app does not.
async fn is_restricted(job: &DeployJob<'_>, app: &Service) -> Result<bool> {
    let machine = &app.spec.machine;
    let routes = Vec::from_iter(machine.domains.iter().filter_map(|text| model::Domain::parse(text)));
    let domains: Vec<Domain> = if routes.is_empty() { Vec::new() } else { job.domains().await? };
    let has_login = routes.iter().any(|route| domains.iter().any(|domain| domain.login && domain.domain == route.host));
    let has_rule =
        |route: &model::Domain| RouteOptions::parse(&route.options).is_ok_and(|it| it.access_rule().is_some());
    let is_protected = has_login || routes.iter().any(has_rule);
    if job.context.feature_level() < SAFE_DEFAULTS_LEVEL {
        return Ok(machine.publish.is_empty() && (routes.is_empty() || is_protected));
    }
    // An app from before that level can have both a requested port and access rules.
    let is_published = machine.publish.iter().any(|port| port.ip.is_none());
    Ok(!is_published || is_protected)
}

/// Rejects a version that cannot run beside the app's current one.
pub(crate) async fn check_supported(job: &DeployJob<'_>, app: &Service, info: Option<&WorkerInfo>) -> Result<()> {
    if !database::has_volume(app) && !info.is_some_and(|info| info.needs_volume) {
        return Ok(());
    }
    let is_served = home::key_of(app).is_some() && !app.spec.machine.networks.is_empty();
    let current = version::current(job, app).await.filter(|current| is_served && current.workerd.is_some());
    let reason = match version::volume_reason(info) {
        Some(reason) => format!("the preview {reason}"),
        None if current.is_some() => return Ok(()),
        None => "the current version does not serve its stores to a preview".to_owned(),
    };
    let message = format!("app {} has a database and can run only one version at a time: {reason}", app.name);
    Err(Failure::new(Code::Conflict, message)
        .hint("test the version with `smartnode app dev`, or deploy it under another --name with --private-stores"))
}

/// Returns the version that the main service should run, and each version's traffic share. Returns `None` if the
/// percentages do not total 100 or a version is repeated.
fn plan_shares(parts: &[AppTrafficShare], current: u32) -> Option<(u32, Vec<(u32, Share)>)> {
    let numbers: BTreeSet<u32> = parts.iter().map(|part| part.version).collect();
    let sum: u32 = parts.iter().map(|part| u32::from(part.percent)).sum();
    if sum != 100 || numbers.len() != parts.len() {
        return None;
    }
    let (largest, mut to) = (parts.iter().max_by_key(|part| part.percent)?.version, 0);
    let share = |part: &AppTrafficShare| {
        to += part.percent;
        (part.version, Share { from: to - part.percent, to })
    };
    let shares = parts.iter().map(share).collect();
    Some((if numbers.contains(&current) { current } else { largest }, shares))
}

fn try_plan_shares(app: &Service, parts: &[AppTrafficShare]) -> Result<(u32, Vec<(u32, Share)>)> {
    plan_shares(parts, app.version()).ok_or_else(|| {
        let message = "traffic shares must total 100% and list each version only once";
        let refusal = fabric::Refusal::new(Code::Invalid, message).field("parts", parts.len());
        refusal.hint(format!("smartnode app traffic {} {}=100", app.name, app.version())).into()
    })
}

/// Validates a traffic split against the app and its versions.
pub(crate) async fn check_split(
    job: &DeployJob<'_>,
    name: &str,
    parts: &[AppTrafficShare],
    versions: &[u32],
) -> Result<()> {
    let app = &require_app(job, name).await?;
    let (main, _) = try_plan_shares(app, parts)?;
    if let Some(missing) = parts.iter().find(|part| !versions.contains(&part.version)) {
        let message = format!("version {} of app {name} not found", missing.version);
        return Err(Failure::new(Code::NotFound, message).hint(format!("smartnode app inspect {name}")));
    }
    for part in parts.iter().filter(|part| part.version != main) {
        machine_for(job, app, part.version).await?;
    }
    if parts.len() > 1 && app.spec.machine.domains.is_empty() {
        let message = format!("traffic splitting requires a domain, but app {name} has none");
        return Err(Failure::new(Code::Conflict, message).hint("smartnode app deploy --domain HOST"));
    }
    Ok(())
}

fn share_patch(share: Option<Share>) -> ServicePatch {
    ServicePatch { share: Some(share), ..ServicePatch::default() }
}

/// Runs the listed versions and stops all others.
pub(crate) async fn split_traffic(job: &DeployJob<'_>, app: &Service, parts: &[AppTrafficShare]) -> Result<()> {
    let ((main, shares), name) = (try_plan_shares(app, parts)?, &app.name);
    if main != app.version() || is_rollout_started(job, name) {
        replace_instances(job, app, &version::machine_for(job, app, main).await?).await?;
    }
    let (app, before) = (require_app(job, name).await?, list_services(job, name).await?);
    for (version, share) in shares {
        let old = before.iter().find(|(number, _)| *number == version).map(|(_, service)| service);
        match version == main {
            true => patch_service(job, name, share_patch(Some(share))).await?,
            false => deploy_preview(job, &app, version, old, share).await?,
        }
    }
    let is_listed = |version: u32| version != main && parts.iter().any(|part| part.version == version);
    for (_, service) in before.iter().filter(|(version, _)| !is_listed(*version)) {
        delete_preview(job, &service.name).await?;
    }
    Ok(())
}

/// Routes all requests to the app's main version. Previews stay available at their own addresses.
pub(crate) async fn reset_traffic(job: &DeployJob<'_>, app: &str) -> Result<()> {
    let running = list_services(job, app).await?;
    if !running.is_empty() {
        patch_service(job, app, share_patch(None)).await?;
    }
    for (_, service) in running {
        patch_service(job, &service.name, share_patch(Some(Share { from: 0, to: 0 }))).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_contiguous_and_total_100() {
        let plan = |parts: &[(u32, u8)]| {
            let parts: Vec<_> = parts.iter().map(|&(version, percent)| AppTrafficShare { version, percent }).collect();
            let (main, shares) = plan_shares(&parts, 3)?;
            Some((main, shares.into_iter().map(|(version, share)| (version, share.from, share.to)).collect::<Vec<_>>()))
        };
        assert_eq!(plan(&[(3, 90), (4, 10)]), Some((3, vec![(3, 0, 90), (4, 90, 100)])));
        assert_eq!(plan(&[(4, 100)]), Some((4, vec![(4, 0, 100)])));
        for wrong in [&[(3, 90)][..], &[(3, 50), (3, 50)], &[(3, 200), (4, 156)], &[]] {
            assert_eq!(plan(wrong), None, "{wrong:?}");
        }
    }
}
