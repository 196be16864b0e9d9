//! Previews: versions that run beside the app's own. Each is a service with its own address. Front doors may send them
//! a part of the requests.

use std::collections::BTreeSet;

use fabric::codes;
use fabric::model::{self, SERVICE_LABEL};
use serde_json::{Value, json};
use smartnode_api::backend::Result;
use smartnode_api::failure::Failure;
use smartnode_api::types::{AppPart, AppPreview, Domain, MachineSpec, Publish, Share};

use super::database;
use super::rollout::{between, create, free_port, is_begun, patch, replace, settle};
use super::service::{PORT, Service, existing, others};
use crate::Job;

fn service(app: &str, version: u32) -> String {
    format!("{app}-v{version}")
}

/// The previews of an app: version and service.
pub async fn running(job: &Job<'_>, app: &str) -> Result<Vec<(u32, Service)>> {
    let version =
        |service: &Service| -> Option<u32> { service.name.strip_prefix(app)?.strip_prefix("-v")?.parse().ok() };
    Ok(others(job, app).await?.into_iter().filter_map(|service| Some((version(&service)?, service))).collect())
}

/// The previews of an app, as the API shows them.
pub async fn list(job: &Job<'_>, app: &str) -> Result<Vec<AppPreview>> {
    let shown = |(version, service): (u32, Service)| AppPreview {
        version,
        url: String::new(),
        port: service.spec.machine.publish.first().map(|port| port.host_port),
        percent: service.spec.share.map_or(100, |share| share.to.saturating_sub(share.from)),
    };
    Ok(running(job, app).await?.into_iter().map(shown).collect())
}

/// Runs a version with a share of the requests, and waits until it is ready. `old` is its service, if it runs already.
pub async fn run(job: &Job<'_>, app: &Service, version: u32, old: Option<&Service>, share: Share) -> Result<()> {
    let name = service(&app.name, version);
    let machine = |publish| {
        let mut machine = MachineSpec { publish, ..app.with_version(version, job.site.level()) };
        // The ledger adds this label itself, with the name of each service.
        machine.labels.remove(SERVICE_LABEL);
        machine
    };
    let replicas = (app.wanted * u32::from(share.to - share.from)).div_ceil(100).max(1);
    let with_share = |mut spec: Value| {
        (spec["replicas"], spec["share"]) = (replicas.into(), json!(share));
        spec
    };
    match old.map(|old| &old.spec.machine) {
        _ if is_begun(job, &name) => {}
        Some(old) => patch(job, &name, with_share(between(old, &machine(old.publish.clone())))).await?,
        None if requires_login(job, app).await? => {
            create(job, &name, with_share(json!({ "machine": machine(vec![]) })), false).await?;
            job.say(format!(
                "version {version} has no public port because the app requires a login; \
                 to reach it: smartnode machine forward {name}-1 {PORT}:{PORT}"
            ));
        }
        None => {
            let port = Publish::new(free_port(job).await?, PORT);
            create(job, &name, with_share(json!({ "machine": machine(vec![port]) })), false).await?;
        }
    }
    settle(job, &name).await
}

/// Whether a published port would open a new path around the login of one of the app's domains.
async fn requires_login(job: &Job<'_>, app: &Service) -> Result<bool> {
    let machine = &app.spec.machine;
    if !machine.publish.is_empty() {
        return Ok(false);
    }
    let routes: Vec<Domain> = job.list("domains", None).await?;
    let mut domains = machine.domains.iter().filter_map(|text| model::Domain::parse(text));
    Ok(domains.any(|domain| routes.iter().any(|route| route.login && route.domain == domain.host)))
}

/// Refuses an app that cannot run two versions at once.
pub fn check(app: &Service) -> Result<()> {
    if !database::is_there(app) {
        return Ok(());
    }
    let words = format!("{} has a database, which one version at a time can write to", app.name);
    Err(Failure::new("conflict", words).hint("try the version by smartnode app dev, or deploy it under another --name"))
}

/// The version that the app's own service runs, and the share of each version. None unless the percentages add up to
/// 100.
fn plan(wanted: &[AppPart], runs: u32) -> Option<(u32, Vec<(u32, Share)>)> {
    let numbers: BTreeSet<u32> = wanted.iter().map(|part| part.version).collect();
    let sum: u32 = wanted.iter().map(|part| u32::from(part.percent)).sum();
    if sum != 100 || numbers.len() != wanted.len() {
        return None;
    }
    let (largest, mut to) = (wanted.iter().max_by_key(|part| part.percent)?.version, 0);
    let share = |part: &AppPart| {
        to += part.percent;
        (part.version, Share { from: to - part.percent, to })
    };
    let shares = wanted.iter().map(share).collect();
    Some((if numbers.contains(&runs) { runs } else { largest }, shares))
}

fn planned(app: &Service, wanted: &[AppPart]) -> Result<(u32, Vec<(u32, Share)>)> {
    plan(wanted, app.version()).ok_or_else(|| {
        let words = "the parts must be those of different versions, and 100 percent together";
        let refusal = fabric::rpc::Refusal::new(codes::INVALID, words).field("parts", wanted.len());
        refusal.hint(format!("smartnode app traffic {} {}=100", app.name, app.version())).into()
    })
}

/// Refuses parts that an app with these versions cannot have.
pub fn check_parts(app: &Service, wanted: &[AppPart], known: &[u32]) -> Result<()> {
    let name = &app.name;
    planned(app, wanted)?;
    if let Some(missing) = wanted.iter().find(|part| !known.contains(&part.version)) {
        let words = format!("{name} has no version {}", missing.version);
        return Err(Failure::new(codes::NOT_FOUND, words).hint(format!("smartnode app inspect {name}")));
    }
    if wanted.len() > 1 {
        check(app)?;
        if app.spec.machine.domains.is_empty() {
            let words = format!("front doors share requests out, and no domain leads to {name}");
            return Err(Failure::new("conflict", words).hint("smartnode app deploy --domain HOST"));
        }
    }
    Ok(())
}

/// Runs the named versions, and ends all others.
pub async fn split(job: &Job<'_>, app: &Service, wanted: &[AppPart]) -> Result<()> {
    let ((own, shares), name) = (planned(app, wanted)?, &app.name);
    if own != app.version() || is_begun(job, name) {
        replace(job, app, &app.with_version(own, job.site.level())).await?;
    }
    let (app, before) = (existing(job, name).await?, running(job, name).await?);
    for (version, share) in shares {
        let old = before.iter().find(|(number, _)| *number == version).map(|(_, service)| service);
        match version == own {
            true => patch(job, name, json!({ "share": share })).await?,
            false => run(job, &app, version, old, share).await?,
        }
    }
    let is_named = |version: u32| version != own && wanted.iter().any(|part| part.version == version);
    for (_, service) in before.iter().filter(|(version, _)| !is_named(*version)) {
        job.delete("services", &service.name).await?;
    }
    Ok(())
}

/// Sends all requests to the app's own version. The previews stay available at their own addresses.
pub async fn rest(job: &Job<'_>, app: &str) -> Result<()> {
    let running = running(job, app).await?;
    if !running.is_empty() {
        patch(job, app, json!({ "share": null })).await?;
    }
    for (_, service) in running {
        patch(job, &service.name, json!({ "share": Share { from: 0, to: 0 } })).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_follow_each_other_and_are_all() {
        let plan = |parts: &[(u32, u8)]| {
            let parts: Vec<_> = parts.iter().map(|&(version, percent)| AppPart { version, percent }).collect();
            let (own, shares) = plan(&parts, 3)?;
            Some((own, shares.into_iter().map(|(version, share)| (version, share.from, share.to)).collect::<Vec<_>>()))
        };
        assert_eq!(plan(&[(3, 90), (4, 10)]), Some((3, vec![(3, 0, 90), (4, 90, 100)])));
        assert_eq!(plan(&[(4, 100)]), Some((4, vec![(4, 0, 100)])));
        for wrong in [&[(3, 90)][..], &[(3, 50), (3, 50)], &[(3, 200), (4, 156)], &[]] {
            assert_eq!(plan(wrong), None, "{wrong:?}");
        }
    }
}
