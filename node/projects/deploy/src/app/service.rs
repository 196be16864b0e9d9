//! An app in the cluster: its service, and its versions, each of which is an image.

use fabric::Code;
use fabric::model::Domain;
use serde::Deserialize;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    APP_LABEL, APP_PORT, AppVersion, Image, MachineSpec, Rollout, Scaling, ServiceMachine, Share, is_app_command,
};

use crate::client::{DeployJob, Kind, Resource};

/// The fields of a service that apps need.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Service {
    pub name: String,
    pub spec: ServiceSpec,
    pub template: u64,
    pub rollout: Rollout,
    pub wanted: u32,
    pub ready: u32,
    #[serde(default)]
    pub stopped: bool,
    #[serde(default)]
    pub machines: Vec<ServiceMachine>,
    #[serde(default)]
    pub waiting: Option<String>,
    pub created_ms: u64,
}

/// The fields of a service spec that apps need.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct ServiceSpec {
    pub machine: MachineSpec,
    #[serde(default)]
    pub share: Option<Share>,
    #[serde(default)]
    pub scaling: Option<Scaling>,
    #[serde(default)]
    pub update: UpdatePolicy,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct UpdatePolicy {
    pub monitor_ms: u64,
}

impl Resource for Service {
    const KIND: Kind = Kind::Service;
}

impl Service {
    /// Whether this is an app's main service. Jobs and previews also carry the app label, but their names differ from
    /// its value.
    pub(crate) fn is_app(&self) -> bool {
        self.spec.machine.labels.get(APP_LABEL) == Some(&self.name) && is_app_command(&self.spec.machine.command)
    }

    /// The version that the app's main service runs.
    pub(crate) fn version(&self) -> u32 {
        parse_version(&self.name, &self.spec.machine.image).unwrap_or(0)
    }

    /// Builds the app's machine spec for version `number`. An app deployed before smartnode 0.4 runs an engine from its
    /// image, and is switched to the node's built-in engine.
    pub(crate) fn with_version(&self, number: u32) -> MachineSpec {
        let mut machine = MachineSpec { image: image_name(&self.name, number), ..self.spec.machine.clone() };
        if !machine.engine && !machine.command.is_empty() {
            machine.engine = true;
            machine.command.remove(0);
        }
        machine
    }
}

/// Routes a domain without a port to the app's port.
pub(super) fn with_app_port(text: &str) -> String {
    match Domain::parse(text) {
        Some(domain) => Domain { port: domain.port.or(Some(APP_PORT)), ..domain }.to_string(),
        None => text.to_owned(),
    }
}

pub(crate) fn image_name(app: &str, version: u32) -> String {
    format!("app-{app}-{version}")
}

/// Parses the version from an image name. Returns `None` if the image does not belong to this app.
pub(crate) fn parse_version(app: &str, image: &str) -> Option<u32> {
    image.strip_prefix("app-")?.strip_prefix(app)?.strip_prefix('-')?.parse().ok()
}

/// Finds an app's main service. Fails if a service with this name exists but is not an app.
pub(crate) async fn find_app(job: &DeployJob<'_>, name: &str) -> Result<Option<Service>> {
    match job.find::<Service>(name).await? {
        Some(service) if !service.is_app() => {
            Err(Failure::new(Code::Exists, format!("service {name} already exists and is not an app"))
                .hint("choose another --name"))
        }
        found => Ok(found),
    }
}

/// The service of an app, which must exist.
pub(crate) async fn require_app(job: &DeployJob<'_>, name: &str) -> Result<Service> {
    job.find::<Service>(name).await?.filter(Service::is_app).ok_or_else(|| Failure::not_found("app", name))
}

/// An app's preview and schedule services.
pub(crate) async fn auxiliary_services(job: &DeployJob<'_>, app: &str) -> Result<Vec<Service>> {
    let services: Vec<Service> = job.list(Some(&format!("{APP_LABEL}={app}"))).await?;
    Ok(services
        .into_iter()
        .filter(|service| service.name != app && is_app_command(&service.spec.machine.command))
        .collect())
}

/// The versions of an app, oldest first.
pub(crate) async fn versions(job: &DeployJob<'_>, name: &str) -> Result<Vec<AppVersion>> {
    let to_version = |image: Image| {
        Some(AppVersion { number: parse_version(name, &image.name)?, created_ms: image.created_ms, commit: None })
    };
    let mut versions: Vec<AppVersion> = job.list(None).await?.into_iter().filter_map(to_version).collect();
    versions.sort_by_key(|version| version.number);
    Ok(versions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_parsed_from_the_image_name() {
        assert_eq!(parse_version("shop", &image_name("shop", 12)), Some(12));
        assert_eq!(parse_version("shop-2", "app-shop-2-3"), Some(3));
        for other in ["app-shop-2-3", "app-shop", "shop-1", "app-shops-1"] {
            assert_eq!(parse_version("shop", other), None, "{other}");
        }
    }

    #[test]
    fn app_from_0_3_switches_to_the_node_engine() {
        let machine = serde_json::json!({ "image": "app-shop-1", "command": ["/usr/bin/smartnode", "app-server"] });
        let app = serde_json::json!({
            "name": "shop", "spec": { "machine": machine }, "template": 1, "rollout": { "state": "done", "since_ms": 1 },
            "wanted": 1, "ready": 1, "created_ms": 1,
        });
        let mut app: Service = serde_json::from_value(app).unwrap();
        app.spec.machine = app.with_version(2);
        assert_eq!((app.version(), app.spec.machine.engine), (2, true));
        assert_eq!(app.with_version(1).command, ["app-server"]);
    }
}
