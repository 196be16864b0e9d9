//! The execution context that this node provides for project and app deployments.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fabric::model::{AccessRole, Name, ServiceSpec};
use fabric::{Code, Digest, random_bytes};
use raft_store::command::{Command, OriginChange, SetOrigin, VolumeCommand};
use raft_store::policies::staged_secrets::set_staged;
use raft_store::state::step_name;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::frames::ExecFrame;
use smartnode_api_types::types::parse_name;
use smartnode_cluster::Progress;
use smartnode_image_store::images::manifest::ImageEntryV1;
use smartnode_image_store::images::{PackedImage, UploadedFile};
use tokio::io::AsyncRead;
use tokio::time::{sleep, timeout};

use crate::client::is_transient;
use crate::context::{BorrowedFile, DeployContext, ImageFile};
use crate::deployer::Deployer;

mod images;
mod versions;
mod volumes;

/// Delay before retrying a request while the ledger has no leader.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A session fails if the machine sends nothing for this long, not even a heartbeat.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How much of a command's stderr is reported.
pub(crate) const STDERR_BYTES_MAX: usize = 4096;

/// Runs deployment steps on this node for one caller and tenant.
pub(crate) struct NodeDeployContext<'a> {
    deployer: &'a Deployer,
    api: Arc<dyn LocalApi>,
    caller: Caller,
    is_service_scoped: bool,
    tenant: Name,
    /// The operation's progress handle, and the steps completed by previous executors. `None` while a request is only
    /// being validated.
    execution: Option<(&'a Progress, &'a BTreeSet<String>)>,
}

impl<'a> NodeDeployContext<'a> {
    pub(crate) fn new(
        deployer: &'a Deployer,
        caller: &Caller,
        tenant: &Name,
        execution: Option<(&'a Progress, &'a BTreeSet<String>)>,
    ) -> Result<Self> {
        Ok(NodeDeployContext {
            deployer,
            api: deployer.api()?,
            caller: caller.clone(),
            is_service_scoped: false,
            tenant: tenant.clone(),
            execution,
        })
    }

    /// Lifts the limit of a service-scoped token, which has been authorized for one app. See [`crate::app::scope`].
    pub(crate) fn for_app(mut self) -> Self {
        self.is_service_scoped = !std::mem::take(&mut self.caller.services).is_empty();
        self
    }

    fn write_options(&self) -> Write {
        Write { caller: self.caller.clone(), idempotency: None, if_revision: None, dry_run: false }
    }

    /// Checks that the caller may open exec and copy sessions in machines. Returns the request options for such a
    /// session.
    fn authorize_session(&self) -> Result<Read> {
        self.api.check_permission(&self.caller, "cp", "machine")?;
        Ok(Read { caller: self.caller.clone(), linearizable: false })
    }

    async fn set_origin(&self, volume: &str, change: OriginChange) -> Result<()> {
        let request = SetOrigin { tenant: self.tenant.clone(), name: parse_name("volume", volume)?, change };
        let command = Command::Volume(Box::new(VolumeCommand::SetOrigin(Box::new(request))));
        self.write_with_retries(self.caller.clone(), command).await
    }

    async fn write_with_retries(&self, caller: Caller, command: Command) -> Result<()> {
        let key = fabric::IdempotencyKey(random_bytes(&*self.deployer.cluster.seams().entropy));
        let write = Write { caller, idempotency: Some(key), ..self.write_options() };
        loop {
            match self.deployer.requests.write(&write, command.clone()).await {
                Err(failure) if is_transient(&failure) || failure.class == Class::Timeout => sleep(RETRY_DELAY).await,
                written => return written.map(drop),
            }
        }
    }

    async fn uploaded_files(&self, files: &[ImageFile]) -> Result<Vec<UploadedFile>> {
        let mut inputs = Vec::new();
        for ImageFile { path, mode, chunks } in files {
            if path.len() > smartnode_data_io::tree::limits::PATH_BYTES_MAX {
                return Err(Failure::invalid("command", format!("{} bytes", path.len()), "a path of up to 4096 bytes"));
            }
            if !path.starts_with('/') || path[1..].split('/').any(|part| matches!(part, "" | "." | "..")) {
                return Err(Failure::invalid("command", path, "an absolute path after --packed"));
            }
            let parts = self.deployer.fetch_chunk_files(&self.tenant, chunks.clone()).await?;
            inputs.push(UploadedFile { path: path.clone(), mode: *mode, parts });
        }
        Ok(inputs)
    }

    /// The entry of a file, after fetching its image to this node. `None` if the image lacks the file.
    async fn find_stored_file(&self, BorrowedFile { image, path }: &BorrowedFile) -> Result<Option<ImageEntryV1>> {
        let store = self.deployer.images.store();
        store.download(*image, self.deployer.cluster.image_sources(*image)).await?;
        let manifest = store.manifest(*image, Vec::new()).await?;
        let entries = manifest.map(|manifest| manifest.entries).unwrap_or_default();
        Ok(entries.into_iter().find(|entry| entry.path == path.trim_start_matches('/')))
    }

    async fn stored_file(&self, file: &BorrowedFile) -> Result<ImageEntryV1> {
        let missing =
            || Failure::new(Code::Image, format!("file {} not found in image {}", file.path, file.image.short()));
        self.find_stored_file(file).await?.ok_or_else(missing)
    }

    async fn register_image(&self, image: &str, PackedImage { digest, size_bytes, .. }: &PackedImage) -> Result<()> {
        let (deployer, name) = (self.deployer, parse_name("image", image)?);
        let (tenant, digest, size_bytes) = (self.tenant.clone(), *digest, *size_bytes);
        let command = Command::PutImage { tenant, name, digest, size_bytes, expected_revision: None };
        deployer.copy_image(&self.tenant, digest).await;
        deployer.requests.write(&self.write_options(), command).await?;
        deployer.images.record_architecture(&self.tenant, digest).await;
        Ok(())
    }
}

/// Waits for a command in a machine to exit.
async fn wait_for_exit(reader: &mut (impl AsyncRead + Unpin)) -> Result<()> {
    let mut stderr = Vec::new();
    let reason = loop {
        match timeout(IDLE_TIMEOUT, ExecFrame::read(reader)).await {
            Ok(Ok(Some(ExecFrame::Exit(0)))) => return Ok(()),
            Ok(Ok(Some(ExecFrame::Exit(_)))) => break String::from_utf8_lossy(&stderr).trim().to_owned(),
            Ok(Ok(Some(ExecFrame::Failed(reason)))) => break reason,
            Ok(Ok(Some(ExecFrame::Stderr(bytes)))) if stderr.len() < STDERR_BYTES_MAX => stderr.extend(bytes),
            Ok(Ok(Some(_))) => {}
            _ => return Err(Failure::unreachable("lost connection to the machine")),
        }
    };
    Err(Failure::new(Code::Failed, reason))
}

#[async_trait]
impl DeployContext for NodeDeployContext<'_> {
    fn tenant(&self) -> &Name {
        &self.tenant
    }

    fn git_source(&self) -> Option<&str> {
        Some(self.caller.git_source()?.1)
    }

    fn feature_level(&self) -> u32 {
        self.deployer.cluster.ledger().read(|state| state.settings.feature_level)
    }

    fn node_count(&self) -> usize {
        self.deployer.cluster.ledger().read(|state| state.nodes.len())
    }

    fn is_local_site(&self, name: &str) -> bool {
        self.deployer.cluster.ledger().read(|state| {
            state.stored_site_links().any(|link| link.value.cluster.is_some() && link.value.own_name.as_str() == name)
        })
    }

    fn exceeded_limit(&self, services: &[(Name, ServiceSpec)], removed: &[Name]) -> Option<String> {
        let token = self.deployer.requests.actor(&self.caller).ok()?.tenant;
        let state = self.deployer.cluster.ledger().read(Clone::clone);
        state.check_demand(&self.tenant, token.as_ref(), services, removed).err().map(|refusal| refusal.message)
    }

    fn check_deletions(&self, services: &[&str]) -> Result<()> {
        let names: Vec<Name> = services.iter().filter_map(|name| name.parse().ok()).collect();
        let state = self.deployer.cluster.ledger().read(Clone::clone);
        Ok(state.check_service_deletions(&self.tenant, &names)?)
    }

    fn check_permission(&self, verb: &str, kind: &str) -> Result<()> {
        self.api.check_permission(&self.caller, verb, kind)
    }

    fn as_member(&self) -> Box<dyn DeployContext + '_> {
        let role = if self.caller.role == AccessRole::Deployer { AccessRole::Member } else { self.caller.role };
        let (api, tenant, caller) = (self.api.clone(), self.tenant.clone(), Caller { role, ..self.caller.clone() });
        Box::new(NodeDeployContext { api, caller, tenant, ..*self })
    }

    fn is_service_scoped(&self) -> bool {
        self.is_service_scoped
    }

    fn staged_secrets(&self, app: &str) -> Vec<String> {
        self.deployer.cluster.ledger().read(|state| state.staged_secrets(&self.tenant, app))
    }

    async fn set_staged_secret(&self, app: &str, key: &str, is_staged: bool) -> Result<()> {
        // The ledger accepts no such step of a deployment, and repeating the write is harmless.
        let write = Write { caller: Caller { fence: None, ..self.caller.clone() }, ..self.write_options() };
        self.deployer.requests.set_policy(&write, set_staged(&self.tenant, app, key, is_staged)).await
    }

    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes> {
        let is_write = method != Method::GET;
        let key = is_write.then(|| Digest(random_bytes(&*self.deployer.cluster.seams().entropy)).to_string());
        loop {
            match self.api.request(&self.caller, method.clone(), path, body.clone(), key.as_deref()).await {
                // A running deployment retries until the ledger is available again. The idempotency key prevents a
                // timed-out write from being applied twice.
                Err(failure)
                    if self.execution.is_some()
                        && (is_transient(&failure) || (is_write && failure.class == Class::Timeout)) =>
                {
                    self.set_phase(&failure.refusal.message);
                    sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    fn has_written(&self, verb: &str, name: &str) -> bool {
        // Steps on an existing machine are recorded under its id, without the tenant prefix, so check both forms.
        let names = [step_name(verb, &format!("{}/{name}", self.tenant)), step_name(verb, name)];
        self.execution.is_some_and(|(_, steps)| names.iter().any(|name| steps.contains(name)))
    }

    fn note(&self, message: String) {
        self.execution.into_iter().for_each(|(progress, _)| progress.add_note(message.clone()));
    }

    fn set_phase(&self, message: &str) {
        self.execution.into_iter().for_each(|(progress, _)| progress.set_phase(message, 0));
    }

    fn random_key(&self) -> String {
        Digest(random_bytes(&*self.deployer.cluster.seams().entropy)).to_string()
    }

    fn now_ms(&self) -> u64 {
        self.deployer.cluster.ledger().now_ms()
    }
}
