//! The service that follows a source.

use std::collections::BTreeMap;

use fabric::Code;
use fabric::model::{
    self, ADMIN_SOCKET, DEFAULT_NETWORK, Domain, NODE_SOCKETS_DIR, Name, ServiceChange, ServiceSpecUpdate,
};
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    Attachment, GIT_CREDENTIAL_FILE, GIT_FOLLOWER_COMMAND, GIT_HOOK_PORT, GIT_HOOK_SECRET_FILE, GIT_IMAGE,
    GIT_PREVIEW_SECRETS_FILE, GIT_SOURCE_LABEL, GIT_SOURCE_VARIABLE, GitSettings, HealthCheck, Init, MachineSpec,
    OnFailure, RegistryLogin, ServiceSpec, UpdatePolicy, git_follower_service, parse_name,
};

use crate::api::read_job;
use crate::client::DeployJob;
use crate::deployer::Deployer;
use crate::node_context::NodeDeployContext;
use crate::project::images;

/// Pulled as [`GIT_IMAGE`] if the tenant lacks that. The engine's layer would hide the loader of Alpine's.
const DEFAULT_IMAGE: &str = "docker.io/library/buildpack-deps:bookworm-scm";
const CPU_MILLIS_MAX: u32 = 1_000;
const MEMORY_BYTES_MAX: u64 = 1 << 30;
const PROCESSES_MAX: u32 = 512;
const STOP_TIMEOUT_MS: u64 = 15_000;

/// The spec has only the settings that need a new machine. The follower reads the others from the API.
fn follower_spec(tenant: &Name, name: &str, settings: &GitSettings) -> Result<model::ServiceSpec> {
    let secrets = [
        (GIT_CREDENTIAL_FILE, settings.credential.as_ref()),
        (GIT_HOOK_SECRET_FILE, settings.hook.as_ref().map(|hook| &hook.secret)),
        (GIT_PREVIEW_SECRETS_FILE, settings.previews.as_ref().and_then(|previews| previews.secrets.as_ref())),
    ];
    let secrets = secrets.into_iter().filter_map(|(path, secret)| Some((format!("{path}:mode=400"), secret?.clone())));
    let hook = settings.hook.as_ref().and_then(|hook| Domain::parse(&hook.domain));
    let machine = MachineSpec {
        engine: true,
        command: vec![GIT_FOLLOWER_COMMAND.to_owned()],
        env: BTreeMap::from([
            ("SMARTNODE_ADMIN".to_owned(), format!("unix:{NODE_SOCKETS_DIR}/{ADMIN_SOCKET}")),
            ("SMARTNODE_TENANT".to_owned(), tenant.to_string()),
            (GIT_SOURCE_VARIABLE.to_owned(), name.to_owned()),
        ]),
        labels: BTreeMap::from([(GIT_SOURCE_LABEL.to_owned(), name.to_owned())]),
        exclusive: true,
        user: "0".to_owned(),
        init: Init::Reaper,
        no_new_privileges: true,
        stop_timeout_ms: Some(STOP_TIMEOUT_MS),
        health: HealthCheck { test: vec!["NONE".to_owned()], ..HealthCheck::default() },
        burst_cpu_millis: Some(CPU_MILLIS_MAX),
        burst_memory_bytes: Some(MEMORY_BYTES_MAX),
        pids_max: PROCESSES_MAX,
        networks: vec![Attachment { network: DEFAULT_NETWORK.to_owned(), addresses: Vec::new() }],
        domains: hook.into_iter().map(|hook| Domain { port: Some(GIT_HOOK_PORT), ..hook }.to_string()).collect(),
        secrets: secrets.collect(),
        ..MachineSpec::with_image(GIT_IMAGE)
    };
    // An earlier template has no access, so a rollback could not help.
    let update = UpdatePolicy { on_failure: OnFailure::Pause, drain_ms: 0, ..UpdatePolicy::default() };
    ServiceSpec { update, ..ServiceSpec::new(machine) }.into_model(&service_name(name)?, None)
}

fn service_name(source: &str) -> Result<Name> {
    parse_name("name", &git_follower_service(source))
}

/// Returns whether the image exists, since a dry run does not pull it. Only its name is safe from deployers, who can
/// give any reference to an imported image.
async fn provide_image(job: &DeployJob<'_>, dry_run: bool) -> Result<bool> {
    let exists = images::find(job, GIT_IMAGE).await?.is_some_and(|image| image.name == GIT_IMAGE);
    if exists || dry_run {
        return Ok(exists);
    }
    let pulled = images::pull_as(job, GIT_IMAGE, Some(DEFAULT_IMAGE.to_owned()), RegistryLogin::default()).await;
    pulled.map(|_| true).map_err(|failure| {
        failure.hint("to use a node's own git package, an operator can run: smartnode image create-builder")
    })
}

impl Deployer {
    /// Creates a source's follower, or replaces its whole spec and starts it. Returns the service's revision.
    pub(super) async fn provide_follower(
        &self,
        write: &Write,
        (tenant, name): (&Name, &str),
        settings: &GitSettings,
    ) -> Result<Option<u64>> {
        let service = &service_name(name)?;
        let (exists, is_own) = self
            .cluster
            .ledger()
            .read(|state| (state.service(tenant, service).is_some(), state.follower_service(tenant, name).is_some()));
        if exists && !is_own {
            return Err(Failure::new(
                Code::Exists,
                format!("service {service} has the name of this source's follower"),
            )
            .hint("choose another name for the project or app"));
        }
        let context = NodeDeployContext::new(self, &write.caller, tenant, None)?;
        if !provide_image(&read_job(&context), write.dry_run).await? {
            return Ok(None);
        }
        let spec = follower_spec(tenant, name, settings)?;
        if !exists {
            return Ok(Some(self.services.create_service(write, tenant, service, spec).await?.record.revision));
        }
        let change = ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: true }));
        let mut record = self.services.change_service(write, tenant, service, change).await?.record;
        if record.options.stopped && !write.dry_run {
            let write = Write { if_revision: Some(record.revision), ..write.clone() };
            record = self.services.change_service(&write, tenant, service, ServiceChange::Start).await?.record;
        }
        Ok(Some(record.revision))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(settings: Value) -> model::ServiceSpec {
        let settings = serde_json::from_value(settings).unwrap();
        follower_spec(&"acme".parse().unwrap(), "shop", &settings).unwrap()
    }

    #[test]
    fn follower_is_capped_exclusive_and_outside_the_project() {
        let model::ServiceSpec { machine, replicas, .. } = spec(json!({}));
        assert!(replicas == 1 && machine.exclusive && machine.is_git_follower());
        assert_eq!(Vec::from_iter(machine.labels.keys()), [GIT_SOURCE_LABEL]);
        assert_eq!(machine.resources.burst_memory_bytes, Some(MEMORY_BYTES_MAX));
        assert!(machine.publish.is_empty() && machine.options.domains.is_empty() && machine.options.secrets.is_empty());
    }

    #[test]
    fn secrets_are_for_root_and_hooks_reach_the_follower() {
        let hook = json!({ "domain": "Shop.example/.hook", "secret": "hook" });
        let options = spec(json!({ "credential": "key", "hook": hook })).machine.options;
        assert_eq!(options.domains, ["shop.example/.hook=8080"]);
        let secrets: Vec<String> = options.secrets.iter().map(|(path, name)| format!("{path} {name}")).collect();
        assert_eq!(secrets, ["/run/secrets/git-credential:mode=400 key", "/run/secrets/git-hook:mode=400 hook"]);
    }

    #[test]
    fn other_settings_keep_the_machine() {
        assert_eq!(spec(json!({})), spec(json!({ "branch": "next", "variables": { "A": "1" }, "interval_ms": 5_000 })));
    }
}
