//! Stops a unit, and creates or updates its networks, secrets and workloads. Every step can be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::Code;
use fabric::model::{self, Name, SERVICE_LABEL};
use raft_store::policies::units::{Unit, UnitKind};
use serde::Serialize;
use serde_json::{Value, json};
use smartnode_api_types::backend::{Caller, Result};
use smartnode_api_types::failure::{Class, Failure, wait_reason};
use smartnode_api_types::ops::{self, Call, LongPoll};
use smartnode_api_types::types::{
    CreateMachine, CreateNetwork, CreateService, Desired, MachineSpec, create_merge_patch, parse_name,
};
use smartnode_cluster::Progress;
use tokio::time::Instant;

use super::capture::{machine_spec, service_spec};
use super::definition::{Definition, MachineDefinition, SecretDefinition, ServiceDefinition};
use super::preflight::{is_own_secret, stored_version};
use super::write_as;
use crate::handle::Protect;

const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Prevents a busy loop if long polls time out at once.
const LONG_POLL_PAUSE: Duration = Duration::from_millis(50);
/// The shortest limit for a shutdown.
const STOP_TIMEOUT_MIN: Duration = Duration::from_secs(600);

/// Changes one unit through the admin API.
pub(super) struct Installer<'a> {
    pub protect: &'a Protect,
    pub caller: &'a Caller,
    pub definition: &'a Definition,
    pub progress: &'a Progress,
    /// The limit of each wait for health.
    pub timeout: Duration,
}

fn merge_patch<T: Serialize>(old: &T, new: &T) -> Value {
    create_merge_patch(&json!(old), &json!(new))
}

/// Moves a network to other subnets, in its firewall rules too.
fn with_subnets(network: &CreateNetwork, subnets: Vec<String>) -> CreateNetwork {
    let translate = |word: &str| {
        let is_own = network.subnets.iter().any(|old| old == word);
        let new = subnets.iter().find(|new| is_own && new.contains(':') == word.contains(':'));
        new.map_or(word, String::as_str).to_owned()
    };
    let firewall =
        network.firewall.iter().map(|rule| Vec::from_iter(rule.split(' ').map(translate)).join(" ")).collect();
    CreateNetwork { subnets, firewall, ..network.clone() }
}

impl Protect {
    /// The request that creates a network, with free subnets if its own are taken. `None` if it exists.
    pub(super) async fn plan_network(
        &self,
        caller: &Caller,
        tenant: &Name,
        network: &CreateNetwork,
    ) -> Result<Option<CreateNetwork>> {
        let name = parse_name("network", &network.name)?;
        if self.read(|state| state.network_by_name(tenant, &name).is_some()) {
            return Ok(None);
        }
        let check = ops::CreateNetwork::at(tenant.as_str()).dry_run(true);
        match self.call(caller, check.clone().body(network)).await {
            Ok(_) => Ok(Some(network.clone())),
            Err(failure) if network.attach.is_none() && [Class::Conflict, Class::Invalid].contains(&failure.class) => {
                let any = CreateNetwork { subnets: Vec::new(), firewall: Vec::new(), ..network.clone() };
                Ok(Some(with_subnets(network, self.call(caller, check.body(&any)).await?.subnets)))
            }
            Err(failure) => Err(failure),
        }
    }
}

impl Installer<'_> {
    fn unit(&self) -> &Unit {
        &self.definition.unit
    }

    fn tenant(&self) -> &str {
        self.unit().tenant.as_str()
    }

    async fn send<O>(&self, call: Call<O>) -> Result<()> {
        self.protect.send(self.caller, call).await.map(drop)
    }

    async fn wait_for(&self, call: Call<impl LongPoll>, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.send(call.clone().timeout(LONG_POLL_TIMEOUT)).await {
                Err(mut failure) if [Class::Timeout, Class::Unreachable].contains(&failure.class) => {
                    let reason = wait_reason(&failure.refusal.message);
                    if Instant::now() >= deadline {
                        failure.refusal.message =
                            format!("timed out after {}: {reason}", fabric::human::duration(timeout));
                        return Err(failure);
                    }
                    self.progress.set_phase(reason, self.progress.view().progress_permille);
                    tokio::time::sleep(LONG_POLL_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    async fn wait_stopped(&self, call: Call<impl LongPoll>) -> Result<()> {
        match self.wait_for(call, self.timeout.max(STOP_TIMEOUT_MIN)).await {
            Err(failure) if failure.class == Class::NotFound => Ok(()),
            result => result,
        }
    }

    /// Stops the unit's services and machines. An app's jobs and previews are deleted, since they follow its version.
    pub(super) async fn stop(&self) -> Result<()> {
        let (unit, tenant) = (self.unit(), self.tenant());
        let (mut stopped, mut deleted, mut machines) = (Vec::new(), Vec::new(), Vec::new());
        self.protect.read(|state| {
            let members = state.unit_members(unit);
            for service in members.services {
                if unit.kind == UnitKind::App && service.name.as_str() != unit.name {
                    deleted.push(service.name.to_string());
                } else if service.spec.job.is_none() {
                    stopped.push(service.name.to_string());
                }
            }
            let running = members.machines.into_iter().filter(|it| it.desired == model::Desired::Running);
            machines.extend(running.filter(|it| state.service_of(it.id).is_none()).map(|it| it.name.to_string()));
        });
        for name in &deleted {
            self.send(ops::DeleteService::at(tenant, name)).await?;
        }
        for name in &stopped {
            self.send(ops::StopService::at(tenant, name)).await?;
        }
        for name in &machines {
            self.send(ops::StopMachine::at(tenant, name)).await?;
        }
        // A machine on a removed node never reports that it has stopped, and cannot write to the restored volumes.
        let (lost, reachable): (Vec<_>, Vec<_>) = self.protect.read(|state| {
            let is_lost =
                |it: &model::MachineRecord| it.placement.is_some_and(|at| !state.nodes.contains_key(&at.node));
            let own = state.unit_members(unit).machines.into_iter().filter(|it| it.desired != model::Desired::Running);
            own.map(|it| (it.name.to_string(), is_lost(it))).partition(|(_, is_lost)| *is_lost)
        });
        // Without a lost machine, the wait for each service covers its machines.
        let mut awaited: Vec<String> = reachable.into_iter().map(|(name, _)| name).collect();
        awaited.retain(|name| !lost.is_empty() || machines.contains(name));
        for name in &awaited {
            self.wait_stopped(ops::GetMachine::at(tenant, name).wait("stopped")).await?;
        }
        if !lost.is_empty() {
            return Ok(());
        }
        for name in &stopped {
            self.wait_stopped(ops::GetService::at(tenant, name).wait("stopped")).await?;
        }
        Ok(())
    }

    /// Returns the version that has the secret's value.
    async fn ensure_secret(&self, secret: &SecretDefinition) -> Result<u64> {
        if let Some(version) = self.protect.read(|state| stored_version(state, &self.unit().tenant, secret)) {
            return Ok(version);
        }
        let set = ops::SetSecret::at(self.tenant(), &secret.name).body(&secret.value);
        Ok(self.protect.call(self.caller, set).await?.version)
    }

    /// Makes the backup's value the current one of the unit's own secrets, since a restart applies the current value.
    async fn revert_secrets(&self) -> Result<()> {
        for secret in &self.definition.secrets {
            let (name, unit) = (parse_name("secret", &secret.name)?, self.unit());
            let is_newest = self.definition.secret(&secret.name).is_some_and(|it| it.version == secret.version);
            let is_superseded = self.protect.read(|state| {
                let current = state.secret(&unit.tenant, &name).map(|record| record.version());
                stored_version(state, &unit.tenant, secret).is_some_and(|version| Some(version) != current)
                    && is_own_secret(state, unit, &name)
            });
            if is_newest && is_superseded {
                self.send(ops::SetSecret::at(self.tenant(), &secret.name).body(&secret.value)).await?;
            }
        }
        Ok(())
    }

    /// Creates the missing secrets that a rollback needs, each with all its versions in their original order.
    async fn create_secret_histories(&self) -> Result<()> {
        let (protect, tenant, write) = (self.protect, &self.unit().tenant, write_as(self.caller));
        let names: BTreeSet<&str> = self.definition.earlier_secrets.iter().map(|it| it.name.as_str()).collect();
        for text in names {
            let name = parse_name("secret", text)?;
            if protect.read(|state| state.secret(tenant, &name).is_some()) {
                continue;
            }
            protect.api()?.check_permission(self.caller, "set", "secret")?;
            let mut versions: Vec<&SecretDefinition> =
                self.definition.all_secrets().filter(|it| it.name == text).collect();
            versions.sort_by_key(|secret| secret.version);
            for secret in versions {
                protect.parts.secrets.append_version(&write, tenant, &name, secret.value.decode()?).await?;
            }
        }
        Ok(())
    }

    /// Stores a spec's secrets just before its first use, since a secret keeps only the versions in use.
    async fn localize(&self, spec: &MachineSpec) -> Result<MachineSpec> {
        let mut spec = spec.clone();
        for reference in spec.secrets.values_mut() {
            let secret = self.definition.secret(reference).ok_or_else(|| Failure::not_found("secret", &*reference))?;
            *reference = format!("{}@{}", secret.name, self.ensure_secret(secret).await?);
        }
        for attachment in spec.networks.iter_mut().filter(|it| !it.addresses.is_empty()) {
            let name = parse_name("network", &attachment.network)?;
            let subnets =
                self.protect.read(|state| Some(state.network_by_name(&self.unit().tenant, &name)?.subnets.clone()));
            let subnets: Vec<String> = subnets.iter().flatten().map(ToString::to_string).collect();
            if !self.definition.networks.iter().any(|it| it.name == attachment.network && it.subnets == subnets) {
                attachment.addresses.clear();
                self.progress
                    .add_note(format!("warning: network {name} has other subnets, so static addresses change"));
            }
        }
        Ok(spec)
    }

    fn image_digest(&self, spec: &MachineSpec) -> Result<fabric::Digest> {
        Ok(self.protect.parts.requests.image_digest(&self.unit().tenant, &parse_name("image", &spec.image)?))
    }

    async fn put_service(&self, service: &ServiceDefinition) -> Result<()> {
        let (tenant, name, mut spec) = (self.tenant(), service.name.as_str(), service.spec.clone());
        spec.machine = self.localize(&spec.machine).await?;
        spec.machine.labels.insert(SERVICE_LABEL.to_owned(), name.to_owned());
        let (key, is_job) = (parse_name("name", name)?, spec.job.is_some());
        let existing = self.protect.read(|state| {
            let record = state.service(&self.unit().tenant, &key)?;
            Some((service_spec(state, record), record.image))
        });
        let Some((current, image)) = existing else {
            self.send(ops::CreateService::at(tenant).body(&CreateService { name: name.to_owned(), spec })).await?;
            return if service.is_stopped { self.send(ops::StopService::at(tenant, name)).await } else { Ok(()) };
        };
        let pull = image != self.image_digest(&spec.machine)?;
        if pull || current != spec {
            let update = json!({ "spec": merge_patch(&current, &spec), "pull": pull });
            self.send(ops::UpdateService::at(tenant, name).partial_body(&update)).await?;
        }
        if is_job || service.is_stopped { Ok(()) } else { self.send(ops::StartService::at(tenant, name)).await }
    }

    async fn put_machine(&self, machine: &MachineDefinition) -> Result<()> {
        let (tenant, name, spec) = (self.tenant(), machine.name.as_str(), self.localize(&machine.spec).await?);
        let key = parse_name("name", name)?;
        let existing = self.protect.read(|state| {
            let record = state.machine_by_name(&self.unit().tenant, &key)?;
            Some((machine_spec(state, record), record.image, record.desired == model::Desired::Deleted))
        });
        if existing.as_ref().is_some_and(|(.., is_deleted)| *is_deleted) {
            self.wait_stopped(ops::GetMachine::at(tenant, name).wait("gone")).await?;
        }
        let Some((current, image, false)) = existing else {
            let desired = if machine.is_stopped { Desired::Stopped } else { Desired::Running };
            return self
                .send(ops::CreateMachine::at(tenant).body(&CreateMachine { name: name.into(), spec, desired }))
                .await;
        };
        let pull = image != self.image_digest(&spec)?;
        if pull || current != spec {
            let update = json!({ "spec": merge_patch(&current, &spec), "pull": pull });
            self.send(ops::UpdateMachine::at(tenant, name).partial_body(&update)).await?;
        }
        if machine.is_stopped { Ok(()) } else { self.send(ops::StartMachine::at(tenant, name)).await }
    }

    /// Creates or updates everything except volumes, images and stores, and starts what was running.
    pub(super) async fn start(&self) -> Result<()> {
        let Definition { services, machines, .. } = self.definition;
        for network in &self.definition.networks {
            if let Some(request) = self.protect.plan_network(self.caller, &self.unit().tenant, network).await? {
                self.send(ops::CreateNetwork::at(self.tenant()).body(&request)).await?;
            }
        }
        self.revert_secrets().await?;
        self.create_secret_histories().await?;
        for service in services {
            let awaited = services.iter().filter(|it| service.after.contains(&it.name) && !service.is_stopped);
            for dependency in awaited.collect::<Vec<_>>() {
                // The final wait reports the failure. Until then, the rest of the unit must be restored too.
                _ = self.wait_ready(dependency).await;
            }
            self.progress.set_phase(&format!("starting service {}", service.name), 900);
            self.put_service(service).await?;
        }
        for machine in machines {
            self.put_machine(machine).await?;
        }
        for secret in &self.definition.secrets {
            self.ensure_secret(secret).await?;
        }
        Ok(())
    }

    async fn wait_ready(&self, service: &ServiceDefinition) -> Result<()> {
        if service.is_stopped || service.spec.job.is_some() {
            return Ok(());
        }
        self.wait_for(ops::GetService::at(self.tenant(), &service.name).wait("ready"), self.timeout).await
    }

    pub(super) async fn wait_healthy(&self) -> Result<()> {
        let unhealthy = |failure: Failure| {
            let code = if failure.class == Class::Timeout { Code::Timeout } else { Code::Failed };
            Failure::new(code, format!("{} is restored, but not healthy: {}", self.unit(), failure.refusal.message))
                .hint("read its logs, or restore an earlier backup with --at TIME")
        };
        for service in &self.definition.services {
            self.wait_ready(service).await.map_err(unhealthy)?;
        }
        for machine in &self.definition.machines {
            if !machine.is_stopped {
                let ready = ops::GetMachine::at(self.tenant(), &machine.name).wait("ready");
                self.wait_for(ready, self.timeout).await.map_err(unhealthy)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::internal_firewall;

    use super::*;

    #[test]
    fn an_internal_network_stays_internal_on_other_subnets() {
        let old = vec!["10.0.1.0/24".to_owned(), "fd00:1::/64".to_owned()];
        let new = vec!["10.0.2.0/24".to_owned(), "fd00:2::/64".to_owned()];
        let firewall = internal_firewall(&old);
        let network =
            CreateNetwork { name: "back".into(), subnets: old, ipv6: true, mtu: None, firewall, attach: None };
        assert_eq!(with_subnets(&network, new.clone()).firewall, internal_firewall(&new));
    }
}
