//! The typed admin API client of a deployment. Paths and HTTP methods appear only here.

use std::time::Duration;

use bytes::Bytes;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_api_types::backend::{Method, Result};
use smartnode_api_types::client::encode_segment;
use smartnode_api_types::failure::{Class, Failure, wait_reason};
use smartnode_api_types::limits::API_LIST_MAX;
use smartnode_api_types::types::{
    CreateMachine, CreateNetwork, CreateService, CreateVolume, Domain, Image, InspectedImage, ItemResponse,
    LifecycleAction, List, LogLine, Machine, Network, Operation, Project, PullImage, Secret, ServiceChanges, SetSecret,
    Tenant, UpdateMachine, UpdateVolume, Volume,
};
use tokio::time::Instant;

use crate::context::DeployContext;

/// Maximum duration of one long poll. The operation's phase is updated after each poll.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// An API client for one deployment, within one tenant.
#[derive(Clone, Copy)]
pub(crate) struct DeployJob<'a> {
    pub context: &'a dyn DeployContext,
    /// Timeout for each wait.
    pub timeout: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Domain,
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
            Kind::Domain => "domain",
            Kind::Image => "image",
            Kind::Machine => "machine",
            Kind::Network => "network",
            Kind::Project => "project",
            Kind::Secret => "secret",
            Kind::Service => "service",
            Kind::Volume => "volume",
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
    Domain => Domain, Image => Image, InspectedImage => Image, Machine => Machine, Network => Network,
    Project => Project, Secret => Secret, Volume => Volume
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
    },
    /// Resumes a paused update.
    Resume {},
}

#[derive(Deserialize)]
struct ServiceWriteResponse {
    #[serde(default)]
    changes: ServiceChanges,
}

#[derive(Serialize)]
struct EmptyBody {}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let body = if body.is_empty() { b"null" } else { body };
    serde_json::from_slice(body).map_err(|error| Failure::internal(format!("failed to parse API response: {error}")))
}

/// Converts part of a spec to JSON, for use in a merge patch.
pub(crate) fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("specs have only string keys")
}

pub(crate) fn not_found_as_none<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(failure) if failure.class == Class::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn with_dry_run(path: String, dry_run: bool) -> String {
    if dry_run { path + "?dry_run=true" } else { path }
}

impl DeployJob<'_> {
    pub(crate) fn note(&self, message: impl Into<String>) {
        self.context.note(message.into());
    }

    pub(crate) async fn inspect<T: Resource>(&self, name: &str) -> Result<T> {
        Ok(self.get::<ItemResponse<T>>(&self.item_path(T::KIND, name)).await?.item)
    }

    /// Gets a resource, or `None` if it does not exist.
    pub(crate) async fn find<T: Resource>(&self, name: &str) -> Result<Option<T>> {
        not_found_as_none(self.inspect(name).await)
    }

    pub(crate) async fn exists(&self, kind: Kind, name: &str) -> Result<bool> {
        Ok(not_found_as_none(self.get::<IgnoredAny>(&self.item_path(kind, name)).await)?.is_some())
    }

    /// Lists all resources of a kind, optionally filtered by label.
    pub(crate) async fn list<T: Resource>(&self, label: Option<&str>) -> Result<Vec<T>> {
        let label = label.map(|label| format!("&label={}", encode_segment(label))).unwrap_or_default();
        // No deployment reads a network's members, which may be all of the tenant's machines.
        let members = if matches!(T::KIND, Kind::Network) { "&members=false" } else { "" };
        let first = format!("{}?limit={API_LIST_MAX}{label}{members}", self.list_path(T::KIND));
        let (mut items, mut path) = (Vec::new(), first.clone());
        loop {
            let page: List<T> = self.get(&path).await?;
            items.extend(page.items);
            let Some(cursor) = page.next_cursor else { return Ok(items) };
            path = format!("{first}&cursor={}", encode_segment(&cursor));
        }
    }

    /// Deletes a resource. Returns false if it did not exist.
    pub(crate) async fn delete(&self, kind: Kind, name: &str) -> Result<bool> {
        Ok(not_found_as_none(self.write(Method::DELETE, &self.item_path(kind, name), &EmptyBody {}).await)?.is_some())
    }

    pub(crate) async fn tenant(&self) -> Result<Tenant> {
        Ok(self.get::<ItemResponse<Tenant>>(&format!("/v1/tenants/{}", self.context.tenant())).await?.item)
    }

    /// The images with this name or registry reference.
    pub(crate) async fn images_by_reference(&self, reference: &str) -> Result<Vec<Image>> {
        let path = format!("{}?reference={}", self.list_path(Kind::Image), encode_segment(reference));
        Ok(self.get::<List<Image>>(&path).await?.items)
    }

    pub(crate) async fn pull_image(&self, name: &str, request: &PullImage) -> Result<Operation> {
        self.send(Method::POST, &(self.item_path(Kind::Image, name) + "/pull"), request).await
    }

    /// Waits briefly for an operation to finish, and returns its current state.
    pub(crate) async fn poll_operation(&self, operation: &Operation) -> Result<Operation> {
        let path = format!("/v1/operations/{}", operation.id);
        match self.get(&format!("{path}?wait=done&timeout_ms=200")).await {
            Err(failure) if failure.class == Class::Timeout => self.get(&path).await,
            result => result,
        }
    }

    pub(crate) async fn create_network(&self, request: &CreateNetwork, dry_run: bool) -> Result<Network> {
        self.send(Method::POST, &with_dry_run(self.list_path(Kind::Network), dry_run), request).await
    }

    pub(crate) async fn set_secret(&self, name: &str, request: &SetSecret, dry_run: bool) -> Result<Secret> {
        self.send(Method::PUT, &format!("{}?dry_run={dry_run}", self.item_path(Kind::Secret, name)), request).await
    }

    pub(crate) async fn create_volume(&self, request: &CreateVolume) -> Result<Volume> {
        self.send(Method::POST, &self.list_path(Kind::Volume), request).await
    }

    pub(crate) async fn update_volume(&self, name: &str, request: &UpdateVolume) -> Result<Volume> {
        self.send(Method::PATCH, &self.item_path(Kind::Volume, name), request).await
    }

    pub(crate) async fn create_service(&self, request: &CreateService) -> Result<()> {
        self.write(Method::POST, &self.list_path(Kind::Service), request).await
    }

    pub(crate) async fn write_service(
        &self,
        name: &str,
        request: &ServiceWrite,
        dry_run: bool,
    ) -> Result<ServiceChanges> {
        let (method, path) = match request {
            ServiceWrite::Create { .. } => (Method::POST, self.list_path(Kind::Service)),
            ServiceWrite::Update { .. } => (Method::PATCH, self.item_path(Kind::Service, name)),
            ServiceWrite::Resume {} => (Method::POST, self.item_path(Kind::Service, name) + "/resume"),
        };
        Ok(self.send::<ServiceWriteResponse>(method, &with_dry_run(path, dry_run), request).await?.changes)
    }

    pub(crate) async fn switch_service(&self, name: &str, action: LifecycleAction, dry_run: bool) -> Result<()> {
        let path = format!("{}/{}", self.item_path(Kind::Service, name), action.verb());
        self.write(Method::POST, &with_dry_run(path, dry_run), &EmptyBody {}).await
    }

    pub(crate) async fn wait_stopped(&self, service: &str) -> Result<()> {
        self.wait_for(&(self.item_path(Kind::Service, service) + "?wait=stopped")).await
    }

    pub(crate) async fn wait_ready(&self, service: &str) -> Result<()> {
        self.wait_for(&(self.item_path(Kind::Service, service) + "?wait=ready")).await
    }

    pub(crate) async fn create_machine(&self, request: &CreateMachine) -> Result<()> {
        self.write(Method::POST, &self.list_path(Kind::Machine), request).await
    }

    pub(crate) async fn set_machine_image(&self, name: &str, image: &str) -> Result<()> {
        let request = UpdateMachine { spec: [("image".to_owned(), image.into())].into(), ..UpdateMachine::default() };
        self.write(Method::PATCH, &self.item_path(Kind::Machine, name), &request).await
    }

    pub(crate) async fn start_machine(&self, name: &str) -> Result<()> {
        self.write(Method::POST, &(self.item_path(Kind::Machine, name) + "/start"), &EmptyBody {}).await
    }

    pub(crate) async fn restart_machine(&self, name: &str) -> Result<()> {
        self.write(Method::POST, &(self.item_path(Kind::Machine, name) + "/restart"), &EmptyBody {}).await
    }

    pub(crate) async fn tail_log(&self, machine: &str, lines: u64) -> Result<Vec<LogLine>> {
        let path = format!("{}/logs?tail={lines}", self.item_path(Kind::Machine, machine));
        let log = self.context.request(Method::GET, &path, Bytes::new()).await?;
        Ok(log.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect())
    }

    pub(crate) async fn wait_running(&self, machine: &str) -> Result<()> {
        self.wait_for(&(self.item_path(Kind::Machine, machine) + "?wait=running")).await
    }

    pub(crate) async fn check_machine_ready(&self, machine: &str) -> Result<()> {
        self.get::<IgnoredAny>(&(self.item_path(Kind::Machine, machine) + "?wait=ready&timeout_ms=0")).await.map(drop)
    }

    /// Waits until a machine that was deleted is gone.
    pub(crate) async fn wait_gone(&self, machine: &str) -> Result<()> {
        self.wait_for(&(self.item_path(Kind::Machine, machine) + "?wait=gone")).await
    }

    fn list_path(&self, kind: Kind) -> String {
        format!("/v1/tenants/{}/{}s", self.context.tenant(), kind.as_str())
    }

    fn item_path(&self, kind: Kind, name: &str) -> String {
        format!("{}/{}", self.list_path(kind), encode_segment(name))
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        parse(&self.context.request(Method::GET, path, Bytes::new()).await?)
    }

    async fn send<T: DeserializeOwned>(&self, method: Method, path: &str, body: &impl Serialize) -> Result<T> {
        let body = serde_json::to_vec(body).map_err(|error| Failure::internal(error.to_string()))?;
        parse(&self.context.request(method, path, body.into()).await?)
    }

    async fn write(&self, method: Method, path: &str, body: &impl Serialize) -> Result<()> {
        self.send::<IgnoredAny>(method, path, body).await.map(drop)
    }

    /// Repeats a long poll until it succeeds or the timeout expires.
    async fn wait_for(&self, path: &str) -> Result<()> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self
                .get::<IgnoredAny>(&format!("{path}&timeout_ms={}", remaining.min(LONG_POLL_TIMEOUT).as_millis()))
                .await
            {
                Err(mut failure) if failure.class == Class::Timeout => {
                    let reason = wait_reason(&failure.refusal.message);
                    if !remaining.is_zero() {
                        self.context.set_phase(reason);
                        continue;
                    }
                    failure.refusal.message =
                        format!("timed out after {}: {reason}", fabric::human::duration(self.timeout));
                    return Err(failure);
                }
                result => return result.map(drop),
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
        assert_eq!(body(ServiceWrite::Update { spec: spec(), pull: true }), r#"{"spec":{"replicas":2},"pull":true}"#);
        assert_eq!(body(ServiceWrite::Resume {}), "{}");
    }
}
