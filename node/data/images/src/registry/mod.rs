//! The cluster's own OCI registry. `smartnode-api` serves its HTTP protocol.
//!
//! Every ingress forwards its connections to the same voter, so unfinished pushes are only in that node's memory
//! (`registry_state`). A pushed manifest becomes a *bundle*: an image whose files are the manifest and all its parts. A tag is
//! an ordinary image that records its manifest's digest (`catalog`). Replication, backups, quotas and retention
//! therefore need no further rules. `push` acknowledges a manifest, and `pull` serves content.

mod catalog;
mod pull;
mod push;
mod settings;
mod uploads;

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Role;
use fabric::{Code, ConnectionClass, NodeId, Refusal, RpcKind, StreamRequest};
use smartnode_api::LocalServer;
use smartnode_api::handler::Body;
use smartnode_api::registry::{Action, RegistryBackend, RegistryError, Reply, Repository};
use smartnode_api_types::backend::{Caller, Duplex, Read};
use smartnode_cluster::{Starting, accept_or_refuse, require_started, require_voter};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

pub(crate) use self::settings::routes;
use crate::replication::replica_nodes;
use crate::service::ImageService;

/// A connection from an ingress to the registry, in plain HTTP. The header is empty.
pub(crate) const REGISTRY_STREAM: RpcKind = 1440;

const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);

impl ImageService {
    /// Sets the server that authenticates the registry's clients.
    pub fn bind_api(&self, api: Weak<LocalServer>) {
        let _ = self.registry.api.set(api);
    }

    /// The first live node that stores replicas.
    fn registry_node(&self) -> NodeId {
        let (me, alive) = (self.cluster.me(), self.cluster.membership().active());
        replica_nodes(&self.cluster).into_iter().find(|node| *node == me || alive.contains_key(node)).unwrap_or(me)
    }

    /// Opens a connection to the registry for this node's ingress. Returns `None` if this node serves the registry,
    /// which then takes the ingress's own connection through [`Self::accept_registry_client`].
    pub async fn connect_registry(&self) -> Result<Option<Duplex>, Refusal> {
        if self.cluster.role() != Role::Voter {
            return Err(Refusal::new(
                Code::Denied,
                "a worker must not see API tokens, so it does not serve the registry",
            ));
        }
        let node = self.registry_node();
        if node == self.cluster.me() {
            return Ok(None);
        }
        let stream = self.cluster.open_stream(node, ConnectionClass::Bulk, REGISTRY_STREAM, Vec::new(), OPEN_TIMEOUT);
        Ok(Some(Box::new(stream.await?)))
    }

    /// Serves a connection from an ingress. Closes it if too many are waiting.
    pub fn accept_registry_client(&self, stream: Duplex) {
        self.registry.accept(stream);
    }
}

/// Serves [`REGISTRY_STREAM`]. Only a voter is trusted to report the client's address and protocol.
pub(crate) async fn serve_forwarded(starting: Starting<ImageService>, request: StreamRequest) {
    let prepared = require_voter(request.peer).and_then(|()| require_started(&starting));
    if let Some((stream, service)) = accept_or_refuse(request, prepared).await {
        service.accept_registry_client(Box::new(stream));
    }
}

/// Serves connections and expires abandoned uploads, until the node stops.
pub(crate) async fn run(service: Arc<ImageService>) {
    let (mut accepted, mut connections) = (service.registry.accepted.lock().await, JoinSet::new());
    let mut next_expiry = Instant::now();
    loop {
        let is_idle = connections.is_empty() && service.registry.uploads.is_empty();
        tokio::select! {
            biased;
            () = service.cluster.shutdown().cancelled() => return,
            () = sleep_until(next_expiry), if !is_idle => {
                service.registry.uploads.expire(Instant::now());
                next_expiry = Instant::now() + EXPIRY_INTERVAL;
            }
            Some(_) = connections.join_next() => {}
            Some(stream) = accepted.recv() => {
                let (service, api) = (service.clone(), service.registry.api.get().and_then(Weak::upgrade));
                if let Some(api) = api {
                    connections.spawn(async move { api.serve_registry(&*service, stream).await });
                }
            }
        }
    }
}

#[async_trait]
impl RegistryBackend for ImageService {
    async fn execute(
        &self,
        caller: &Caller,
        repository: &Repository,
        action: Action,
        body: &mut Body,
    ) -> Result<Reply, RegistryError> {
        // Pulls work without a quorum.
        let linearizable = matches!(action, Action::PutManifest(_) | Action::DeleteManifest(_));
        self.requests.prepare_read(&Read { caller: caller.clone(), linearizable }).await?;
        self.requests.check_tenant(&repository.tenant)?;
        match action {
            Action::GetBlob { digest, is_head, offset } => self.get_blob(repository, digest, is_head, offset).await,
            Action::GetManifest { version, is_head } => self.get_manifest(repository, &version, is_head).await,
            Action::ListTags { after, limit } => self.list_tags(repository, &after, limit),
            Action::StartUpload { mount, digest } => self.start_upload(caller, repository, mount, digest, body).await,
            Action::Upload { id, offset, digest } => {
                let upload = self.registry.uploads.take(&self.owner(repository), &id, offset)?;
                self.continue_upload(caller, upload, digest, body).await
            }
            Action::GetUpload(id) => {
                let size = self.registry.uploads.size_of(&self.owner(repository), &id)?;
                Ok(Reply::Upload { id, size, is_status: true })
            }
            Action::CancelUpload(id) => {
                self.registry.uploads.take(&self.owner(repository), &id, None).map(|_| Reply::Cancelled)
            }
            Action::PutManifest(version) => self.put_manifest(caller, repository, &version, body).await,
            Action::DeleteManifest(version) => self.delete_manifest(caller, repository, &version).await,
        }
    }

    fn is_selected(&self) -> bool {
        self.registry_node() == self.cluster.me()
    }
}
