//! The typed admin API client of a deployment.

use std::time::Duration;

use bytes::Bytes;
use fabric::Code;
use fabric::model::ServiceChange;
use raft_store::command::ServiceCommand;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure, wait_reason};
use smartnode_api_types::ops::{self, Any, Call, JsonOperation, ListOptions, LongPoll, Paginated};
use smartnode_api_types::types::{
    App, CreateMachine, CreateNetwork, CreateService, CreateVolume, DeclaredProtection, Domain, DownProject, Image,
    InspectedImage, ItemResponse, LifecycleAction, List, LogLine, Machine, Network, Operation, Project, PullImage,
    RollBackService, Secret, Service, ServiceChanges, SetSecret, StoredKey, Tenant, UpdateMachine, UpdateProtection,
    UpdateVolume, Volume,
};
use tokio::time::Instant;

use crate::context::DeployContext;

/// Maximum duration of one long poll. The operation's phase is updated after each poll.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Prevents a busy loop if long polls time out at once.
const LONG_POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// An API client for one deployment, within one tenant.
#[derive(Clone, Copy)]
pub(crate) struct DeployJob<'a> {
    pub context: &'a dyn DeployContext,
    /// Timeout for each wait.
    pub timeout: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Image,
    Machine,
    Network,
    Project,
    Secret,
    Service,
    Volume,
}

impl Kind {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Kind::Image => "image",
            Kind::Machine => "machine",
            Kind::Network => "network",
            Kind::Project => "project",
            Kind::Secret => "secret",
            Kind::Service => "service",
            Kind::Volume => "volume",
        }
    }

    fn get(self, tenant: &str, name: &str) -> Call<Any> {
        match self {
            Kind::Image => ops::GetImage::at(tenant, name).erase(),
            Kind::Machine => ops::GetMachine::at(tenant, name).erase(),
            Kind::Network => ops::GetNetwork::at(tenant, name).erase(),
            Kind::Project => ops::GetProject::at(tenant, name).erase(),
            Kind::Secret => ops::GetSecret::at(tenant, name).erase(),
            Kind::Service => ops::GetService::at(tenant, name).erase(),
            Kind::Volume => ops::GetVolume::at(tenant, name).erase(),
        }
    }

    fn list(self, tenant: &str) -> Call<Any<ListOptions>> {
        match self {
            Kind::Image => ops::ListImages::at(tenant).accepting(),
            Kind::Machine => ops::ListMachines::at(tenant).accepting(),
            // No deployment reads a network's members, which may be all of the tenant's machines.
            Kind::Network => ops::ListNetworks::at(tenant).with(ops::ListNetworksQuery::MEMBERS, false).accepting(),
            Kind::Project => ops::ListProjects::at(tenant).accepting(),
            Kind::Secret => ops::ListSecrets::at(tenant).accepting(),
            Kind::Service => ops::ListServices::at(tenant).accepting(),
            Kind::Volume => ops::ListVolumes::at(tenant).accepting(),
        }
    }

    fn delete(self, tenant: &str, name: &str) -> Call<Any> {
        match self {
            Kind::Image => ops::DeleteImage::at(tenant, name).erase(),
            Kind::Machine => ops::DeleteMachine::at(tenant, name).erase(),
            Kind::Network => ops::DeleteNetwork::at(tenant, name).erase(),
            Kind::Project => ops::DeleteProject::at(tenant, name).erase(),
            Kind::Secret => ops::DeleteSecret::at(tenant, name).erase(),
            Kind::Service => ops::DeleteService::at(tenant, name).erase(),
            Kind::Volume => ops::DeleteVolume::at(tenant, name).erase(),
        }
    }
}

/// A tenant's resource as the API returns it, or a subset of its fields.
pub(crate) trait Resource: DeserializeOwned {
    const KIND: Kind;
}

macro_rules! resources {
    ($($resource:ty => $kind:ident),*) => {
        $(impl Resource for $resource {
            const KIND: Kind = Kind::$kind;
        })*
    };
}

resources!(
    Image => Image, InspectedImage => Image, Machine => Machine, Network => Network,
    Project => Project, Secret => Secret, Service => Service, Volume => Volume
);

/// A service write request with a partial, untyped spec. The API validates the fields and reports invalid ones by name.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum ServiceWrite {
    Create {
        name: String,
        spec: Value,
    },
    /// `spec` is a JSON merge patch. `pull` resolves the image name again.
    Update {
        spec: Value,
        pull: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        image_digest: Option<String>,
    },
    /// Resumes a paused update.
    Resume {},
}

#[derive(Deserialize)]
struct ServiceWriteResponse {
    #[serde(default)]
    changes: ServiceChanges,
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let body = if body.is_empty() { b"null" } else { body };
    serde_json::from_slice(body).map_err(|error| Failure::internal(format!("failed to parse API response: {error}")))
}

/// Converts part of a spec to JSON, for use in a merge patch.
pub(crate) fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("specs have only string keys")
}

/// Whether the ledger is only temporarily unavailable.
pub(crate) fn is_transient(failure: &Failure) -> bool {
    matches!(failure.refusal.code, Code::NoLeader | Code::NoQuorum | Code::NotReady)
}

pub(crate) fn not_found_as_none<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(failure) if failure.class == Class::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl DeployJob<'_> {
    pub(crate) fn note(&self, message: impl Into<String>) {
        self.context.note(message.into());
    }

    /// Whether an interrupted attempt at this deployment already made this kind of change, with any arguments.
    pub(crate) fn has_changed_service(&self, name: &str, change: ServiceChange) -> bool {
        let command = ServiceCommand::Change { change, expected_revision: None };
        self.context.has_written(command.verb(), name)
    }

    pub(crate) async fn inspect<T: Resource>(&self, name: &str) -> Result<T> {
        Ok(self.call_as::<ItemResponse<T>>(T::KIND.get(self.tenant_name(), name)).await?.item)
    }

    /// Gets a resource, or `None` if it does not exist.
    pub(crate) async fn find<T: Resource>(&self, name: &str) -> Result<Option<T>> {
        not_found_as_none(self.inspect(name).await)
    }

    pub(crate) async fn exists(&self, kind: Kind, name: &str) -> Result<bool> {
        Ok(not_found_as_none(self.call_only(kind.get(self.tenant_name(), name)).await)?.is_some())
    }

    /// Lists all resources of a kind, optionally filtered by label.
    pub(crate) async fn list<T: Resource>(&self, label: Option<&str>) -> Result<Vec<T>> {
        self.list_all(T::KIND.list(self.tenant_name()).full_page().with_each(ListOptions::LABEL, label)).await
    }

    /// Lists some fields of all resources of a kind.
    pub(crate) async fn list_as<T: DeserializeOwned>(&self, kind: Kind) -> Result<Vec<T>> {
        self.list_all(kind.list(self.tenant_name()).full_page()).await
    }

    pub(crate) async fn domains(&self) -> Result<Vec<Domain>> {
        self.list_all(ops::ListDomains::at(self.tenant_name()).full_page()).await
    }

    async fn list_all<T: DeserializeOwned>(&self, first: Call<impl Paginated>) -> Result<Vec<T>> {
        let (mut items, mut call) = (Vec::new(), first.clone());
        loop {
            let page: List<T> = self.call_as(call).await?;
            items.extend(page.items);
            let Some(cursor) = page.next_cursor else { return Ok(items) };
            call = first.clone().after(&cursor);
        }
    }

    /// Deletes a resource. Returns false if it did not exist.
    pub(crate) async fn delete(&self, kind: Kind, name: &str) -> Result<bool> {
        Ok(not_found_as_none(self.call_only(kind.delete(self.tenant_name(), name)).await)?.is_some())
    }

    pub(crate) async fn delete_project_with_data(&self, name: &str) -> Result<Operation> {
        let request = DownProject { volumes: true, purge: true, ..DownProject::default() };
        self.call_as(ops::DownProject::at(self.tenant_name(), name).body(&request)).await
    }

    pub(crate) async fn delete_app(&self, name: &str) -> Result<Operation> {
        self.call_as(ops::DeleteApp::at(self.tenant_name(), name)).await
    }

    pub(crate) async fn has_keys(&self, store: &str) -> Result<bool> {
        let page: List<IgnoredAny> =
            self.call_as(ops::ListKeys::at(self.tenant_name(), store).with(ops::ListKeysQuery::LIMIT, 1)).await?;
        Ok(!page.items.is_empty() || page.next_cursor.is_some())
    }

    pub(crate) async fn delete_keys(&self, store: &str) -> Result<()> {
        for stored in self.list_all::<StoredKey>(ops::ListKeys::at(self.tenant_name(), store)).await? {
            let key = ops::DeleteKey::at(self.tenant_name(), store).with(ops::DeleteKeyQuery::KEY, &stored.key);
            self.call_only(key).await?;
        }
        Ok(())
    }

    pub(crate) async fn find_app(&self, name: &str) -> Result<Option<App>> {
        Ok(not_found_as_none(self.call(ops::GetApp::at(self.tenant_name(), name)).await)?.map(|it| it.item))
    }

    /// `unit` is `project/NAME` or `app/NAME`.
    pub(crate) async fn unset_protection(&self, unit: &str) -> Result<()> {
        not_found_as_none(self.call_only(ops::UnsetProtection::at(self.tenant_name(), unit)).await).map(drop)
    }

    pub(crate) async fn tenant(&self) -> Result<Tenant> {
        Ok(self.call(ops::GetTenant::at(self.tenant_name())).await?.item)
    }

    /// The images with this name or registry reference.
    pub(crate) async fn images_by_reference(&self, reference: &str) -> Result<Vec<Image>> {
        Ok(self
            .call(ops::ListImages::at(self.tenant_name()).with(ops::ListImagesQuery::REFERENCE, reference))
            .await?
            .items)
    }

    pub(crate) async fn pull_image(&self, name: &str, request: &PullImage) -> Result<Operation> {
        self.call(ops::PullImage::at(self.tenant_name(), name).body(request)).await
    }

    /// Waits briefly for an operation to finish, and returns its current state.
    pub(crate) async fn poll_operation(&self, operation: &Operation) -> Result<Operation> {
        let get = ops::GetOperation::at(&operation.id);
        match self.call(get.clone().wait("done").timeout(Duration::from_millis(200))).await {
            Err(failure) if failure.class == Class::Timeout => self.call(get).await,
            result => result,
        }
    }

    pub(crate) async fn create_network(&self, request: &CreateNetwork, dry_run: bool) -> Result<Network> {
        self.call(ops::CreateNetwork::at(self.tenant_name()).dry_run(dry_run).body(request)).await
    }

    pub(crate) async fn set_secret(&self, name: &str, request: &SetSecret, dry_run: bool) -> Result<Secret> {
        self.call(ops::SetSecret::at(self.tenant_name(), name).with(ops::WriteOptions::DRY_RUN, dry_run).body(request))
            .await
    }

    pub(crate) async fn create_volume(&self, request: &CreateVolume) -> Result<Volume> {
        self.call(ops::CreateVolume::at(self.tenant_name()).body(request)).await
    }

    /// Gets a volume even if this node's ledger replica lags behind its creation.
    pub(crate) async fn current_volume(&self, name: &str) -> Result<Volume> {
        Ok(self.call(ops::GetVolume::at(self.tenant_name(), name).linearizable()).await?.item)
    }

    /// A dry run of [`Self::create_volume`].
    pub(crate) async fn check_volume(&self, request: &CreateVolume) -> Result<()> {
        self.call_only(ops::CreateVolume::at(self.tenant_name()).dry_run(true).body(request)).await
    }

    pub(crate) async fn update_volume(&self, name: &str, request: &UpdateVolume) -> Result<Volume> {
        self.call(ops::UpdateVolume::at(self.tenant_name(), name).body(request)).await
    }

    /// A dry run of [`Self::update_volume`].
    pub(crate) async fn check_volume_update(&self, name: &str, request: &UpdateVolume) -> Result<()> {
        self.call_only(ops::UpdateVolume::at(self.tenant_name(), name).dry_run(true).body(request)).await
    }

    /// `None` if the unit does not exist yet.
    pub(crate) async fn protection(&self, unit: &str) -> Result<Option<DeclaredProtection>> {
        not_found_as_none(self.call(ops::GetProtection::at(self.tenant_name(), unit).linearizable()).await)
    }

    pub(crate) async fn set_protection(
        &self,
        unit: &str,
        request: &UpdateProtection,
        dry_run: bool,
    ) -> Result<DeclaredProtection> {
        self.call(ops::SetProtection::at(self.tenant_name(), unit).dry_run(dry_run).body(request)).await
    }

    pub(crate) async fn create_service(&self, request: &CreateService) -> Result<()> {
        self.call_only(ops::CreateService::at(self.tenant_name()).body(request)).await
    }

    pub(crate) async fn write_service(
        &self,
        name: &str,
        request: &ServiceWrite,
        dry_run: bool,
    ) -> Result<ServiceChanges> {
        let tenant = self.tenant_name();
        let call: Call<Any<ops::WriteOptions>> = match request {
            ServiceWrite::Create { .. } => ops::CreateService::at(tenant).partial_body(request).accepting(),
            ServiceWrite::Update { .. } => ops::UpdateService::at(tenant, name).partial_body(request).accepting(),
            ServiceWrite::Resume {} => ops::ResumeService::at(tenant, name).accepting(),
        };
        Ok(self.call_as::<ServiceWriteResponse>(call.dry_run(dry_run)).await?.changes)
    }

    pub(crate) async fn switch_service(&self, name: &str, action: LifecycleAction, dry_run: bool) -> Result<()> {
        let call: Call<Any<ops::WriteOptions>> = match action {
            LifecycleAction::Start => ops::StartService::at(self.tenant_name(), name).accepting(),
            LifecycleAction::Stop => ops::StopService::at(self.tenant_name(), name).accepting(),
            LifecycleAction::Restart => ops::RestartService::at(self.tenant_name(), name).accepting(),
        };
        self.call_only(call.dry_run(dry_run)).await
    }

    /// Replaces a service's machines in a rolling update.
    pub(crate) async fn recreate_service(&self, name: &str) -> Result<()> {
        let restart = ops::RestartService::at(self.tenant_name(), name);
        self.call_only(restart.with_each(ops::RestartServiceQuery::RECREATE, Some(true))).await
    }

    pub(crate) async fn roll_back_service(&self, name: &str, template: u64) -> Result<()> {
        let request = RollBackService { to: Some(template) };
        self.call_only(ops::RollBackService::at(self.tenant_name(), name).body(&request)).await
    }

    pub(crate) async fn wait_stopped(&self, service: &str) -> Result<()> {
        self.wait_for(ops::GetService::at(self.tenant_name(), service).wait("stopped")).await
    }

    pub(crate) async fn wait_ready(&self, service: &str) -> Result<()> {
        self.wait_for(ops::GetService::at(self.tenant_name(), service).wait("ready")).await
    }

    pub(crate) async fn create_machine(&self, request: &CreateMachine) -> Result<()> {
        self.call_only(ops::CreateMachine::at(self.tenant_name()).body(request)).await
    }

    pub(crate) async fn set_machine_image(&self, name: &str, image: &str) -> Result<()> {
        let request = UpdateMachine { spec: [("image".to_owned(), image.into())].into(), ..UpdateMachine::default() };
        self.call_only(ops::UpdateMachine::at(self.tenant_name(), name).body(&request)).await
    }

    /// Makes a machine run its node's binary with this argument.
    pub(crate) async fn set_engine_command(&self, name: &str, argument: &str) -> Result<()> {
        let spec =
            [("engine", Value::Bool(true)), ("entrypoint", Value::Null), ("command", Value::from(vec![argument]))];
        let spec = spec.into_iter().map(|(field, value)| (field.to_owned(), value)).collect();
        let request = UpdateMachine { spec, ..UpdateMachine::default() };
        self.call_only(ops::UpdateMachine::at(self.tenant_name(), name).body(&request)).await
    }

    pub(crate) async fn start_machine(&self, name: &str) -> Result<()> {
        self.call_only(ops::StartMachine::at(self.tenant_name(), name)).await
    }

    pub(crate) async fn restart_machine(&self, name: &str) -> Result<()> {
        self.call_only(ops::RestartMachine::at(self.tenant_name(), name)).await
    }

    pub(crate) async fn tail_log(&self, machine: &str, lines: u64) -> Result<Vec<LogLine>> {
        let log =
            self.send(ops::GetMachineLogs::at(self.tenant_name(), machine).with(ops::LogsQuery::TAIL, lines)).await?;
        Ok(log.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect())
    }

    pub(crate) async fn wait_running(&self, machine: &str) -> Result<()> {
        self.wait_for(ops::GetMachine::at(self.tenant_name(), machine).wait("running")).await
    }

    pub(crate) async fn wait_machine_stopped(&self, machine: &str) -> Result<()> {
        self.wait_for(ops::GetMachine::at(self.tenant_name(), machine).wait("stopped")).await
    }

    pub(crate) async fn check_machine_ready(&self, machine: &str) -> Result<()> {
        self.call_only(ops::GetMachine::at(self.tenant_name(), machine).wait("ready").timeout(Duration::ZERO)).await
    }

    /// Waits until a machine that was deleted is gone.
    pub(crate) async fn wait_gone(&self, machine: &str) -> Result<()> {
        self.wait_for(ops::GetMachine::at(self.tenant_name(), machine).wait("gone")).await
    }

    fn tenant_name(&self) -> &str {
        self.context.tenant().as_str()
    }

    async fn send<O>(&self, call: Call<O>) -> Result<Bytes> {
        self.context.request(call.method(), call.target(), call.http_body()).await
    }

    async fn call<O: JsonOperation>(&self, call: Call<O>) -> Result<O::Output> {
        self.call_as(call).await
    }

    async fn call_as<T: DeserializeOwned>(&self, call: Call<impl Sized>) -> Result<T> {
        parse(&self.send(call).await?)
    }

    async fn call_only<O>(&self, call: Call<O>) -> Result<()> {
        self.call_as::<IgnoredAny>(call).await.map(drop)
    }

    /// Repeats a long poll until it succeeds or the timeout expires.
    async fn wait_for(&self, call: Call<impl LongPoll>) -> Result<()> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let next_poll = Instant::now() + LONG_POLL_INTERVAL_MIN;
            match self.call_only(call.clone().timeout(remaining.min(LONG_POLL_TIMEOUT))).await {
                Err(mut failure) if failure.class == Class::Timeout => {
                    let reason = wait_reason(&failure.refusal.message);
                    if !remaining.is_zero() {
                        self.context.set_phase(reason);
                        tokio::time::sleep_until(next_poll).await;
                        continue;
                    }
                    failure.refusal.message =
                        format!("timed out after {}: {reason}", fabric::human::duration(self.timeout));
                    return Err(failure);
                }
                result => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_writes_serialize_as_request_bodies() {
        let body = |request: ServiceWrite| serde_json::to_string(&request).unwrap();
        let spec = || Value::from_iter([("replicas", 2)]);
        assert_eq!(
            body(ServiceWrite::Create { name: "a".into(), spec: spec() }),
            r#"{"name":"a","spec":{"replicas":2}}"#
        );
        assert_eq!(
            body(ServiceWrite::Update { spec: spec(), pull: true, image_digest: None }),
            r#"{"spec":{"replicas":2},"pull":true}"#
        );
        assert_eq!(body(ServiceWrite::Resume {}), "{}");
    }
}
