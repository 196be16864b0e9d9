//! Converts services to the API's app type.

use std::time::Duration;

use fabric::model::{Domain, credentials_need_https};
use futures_util::future::{join, join_all};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{self, APP_LABEL, APP_VARIABLE_PREFIX, App, AppInstance, ServiceMachine};

use super::service::{Service, require_app, versions};
use super::worker::QUICKJS;
use super::{database, home, previews, schedules, secrets, version};
use crate::client::DeployJob;
use crate::engines::WORKERD;

/// How long a read waits for the image's manifest, which a node that is cut off cannot fetch. The response then omits
/// the engine, the bindings and the commits.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(4);

/// The addresses of the routes that redirect to HTTPS. Skips the request if none of the services has a domain.
async fn https_routes(job: &DeployJob<'_>, services: &[Service]) -> Result<Vec<String>> {
    if services.iter().all(|service| service.spec.machine.domains.is_empty()) {
        return Ok(Vec::new());
    }
    let domains: Vec<types::Domain> = job.domains().await?;
    let has_safe_defaults = job.context.feature_level() >= SAFE_DEFAULTS_LEVEL;
    let entries = services.iter().flat_map(|service| &service.spec.machine.domains);
    let routes: Vec<Domain> = entries.filter_map(|text| Domain::parse(text)).collect();
    let redirects = |route: &&Domain| {
        let domain = domains.iter().find(|domain| domain.domain == route.host);
        let certificate = domain.and_then(|domain| domain.certificate.as_ref());
        certificate.is_some_and(|it| it.until_ms.is_some())
            || (has_safe_defaults && credentials_need_https(&routes, route, domain.is_some_and(|it| it.login)))
    };
    Ok(routes.iter().filter(redirects).map(Domain::host_path).collect())
}

fn to_app(service: Service, https_routes: &[String]) -> App {
    let scheme = |domain: &Domain| if https_routes.contains(&domain.host_path()) { "https" } else { "http" };
    let machine = &service.spec.machine;
    let variables = machine.env.keys().filter_map(|key| key.strip_prefix(APP_VARIABLE_PREFIX));
    let domain = machine.domains.iter().find_map(|text| Domain::parse(text));
    let instance = |ServiceMachine { name, node, ready, reason, .. }| AppInstance { name, node, ready, reason };
    App {
        url: domain.map(|domain| format!("{}://{}", scheme(&domain), domain.host_path())).unwrap_or_default(),
        port: machine.publish.first().map(|port| port.host_port),
        version: service.version(),
        limits: Some(version::limits_of(&machine.command)),
        variables: variables.map(str::to_owned).collect(),
        secrets: secrets::names_by_key(machine).into_keys().collect(),
        volume: database::has_volume(&service).then(|| database::volume_name(&service.name)),
        stores_service: home::has_companion(&service).then(|| types::app_stores_service(&service.name)),
        name: service.name,
        ready: service.ready,
        wanted: service.wanted,
        created_ms: service.created_ms,
        waiting: service.waiting,
        instances: service.machines.into_iter().map(instance).collect(),
        ..App::default()
    }
}

async fn add_commit(job: &DeployJob<'_>, app: &str, view: &mut types::AppVersion) {
    view.commit = version::read_commit(job, app, view.number).await;
}

/// An app with its versions, schedules and previews.
pub(crate) async fn inspect(job: &DeployJob<'_>, name: &str) -> Result<App> {
    let service = require_app(job, name).await?;
    let (mut versions, schedules) = (versions(job, name).await?, schedules::list(job, &service).await?);
    let https_routes = https_routes(job, std::slice::from_ref(&service)).await?;
    let read = tokio::time::timeout(IMAGE_TIMEOUT, version::read(job, name, service.version()));
    let commits = join_all(versions.iter_mut().map(|it| add_commit(job, name, it)));
    let (read, _) = join(read, tokio::time::timeout(IMAGE_TIMEOUT, commits)).await;
    let read = read.unwrap_or_else(|_| Err(Failure::timeout("the app's image", IMAGE_TIMEOUT)));
    let read = read.map(|read| read.map(|(_, info)| info));
    let uploaded = service.spec.machine.command.windows(2).find(|pair| pair[0] == "--engine").map(|pair| &pair[1]);
    let engine = read.as_ref().ok().map(|info| match info {
        Some(info) if info.is_static => "none".to_owned(),
        Some(info) if info.workerd.is_some() => WORKERD.to_owned(),
        _ => uploaded.map_or(QUICKJS, String::as_str).to_owned(),
    });
    let info = read.ok().flatten().unwrap_or_default();
    Ok(App {
        versions,
        schedules,
        previews: previews::list(job, name).await?,
        engine,
        engine_version: info.workerd,
        declared_bindings_only: info.follows_miniflare && info.project.is_some(),
        project: info.project,
        bindings: info.bindings,
        ..to_app(service, &https_routes)
    })
}

/// The tenant's apps whose labels pass `filter`, sorted by name.
pub(crate) async fn list(job: &DeployJob<'_>, filter: impl Fn(&fabric::model::Labels) -> bool) -> Result<Vec<App>> {
    let services: Vec<Service> = job.list(Some(APP_LABEL)).await?;
    let https_routes = https_routes(job, &services).await?;
    Ok(services
        .into_iter()
        .filter(|service| service.is_app() && filter(&service.spec.machine.labels))
        .map(|service| to_app(service, &https_routes))
        .collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_is_shown_as_an_app() {
        let service = json!({
            "name": "shop", "wanted": 2, "ready": 1, "created_ms": 5, "template": 4, "rollout": { "state": "done", "since_ms": 1 },
            "spec": { "replicas": 2, "machine": {
                "image": "app-shop-3", "env": { "APP_VAR_A": "1", "PATH": "/" }, "secrets": { "/run/secrets/app/B:ro": "b@1" },
                "publish": [{ "host_port": 8081, "machine_port": 8080 }], "labels": { "app": "shop" },
            } },
            "machines": [{ "name": "shop-1", "node": "n1", "state": "running", "ready": true, "template": 4 }],
        });
        let mut service: Service = serde_json::from_value(service).unwrap();
        let app = to_app(service.clone(), &[]);
        assert_eq!((app.url.as_str(), app.port, app.version, app.instances.len()), ("", Some(8081), 3, 1));
        assert_eq!((app.variables, app.secrets), (vec!["A".to_owned()], vec!["B".to_owned()]));
        service.spec.machine.domains = vec!["shop.example.org/a=8080".into()];
        assert_eq!(to_app(service.clone(), &[]).url, "http://shop.example.org/a");
        assert_eq!(to_app(service, &["shop.example.org/a".into()]).url, "https://shop.example.org/a");
    }
}
