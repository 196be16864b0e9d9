//! The execution context that this node provides for project and app deployments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fabric::codes;
use fabric::ids::Digest;
use fabric::model::{Name, ServiceSpec};
use fabric::seams::random_bytes;
use raft_store::command::{Command, ImageAction, ImageCommand, ImageContent, OriginChange, SetOrigin, VolumeCommand};
use raft_store::state::step_name;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::frames::{ExecFrame, FRAME_PAYLOAD_BYTES_MAX};
use smartnode_api_types::limits::{API_BULK_BYTES_MAX, UPLOAD_CHUNK_BYTES_MAX};
use smartnode_api_types::types::parse_name;
use smartnode_cluster::Progress;
use smartnode_project::Claims;
use smartnode_storage::images::manifest::{ImageEntryV1, ImageKindV1};
use smartnode_storage::images::{PackOptions, PackedImage, UploadedFile};
use tokio::io::AsyncRead;
use tokio::time::{sleep, timeout};

use crate::context::{ActiveEngine, AppImage, BorrowedFile, DeployContext, ImageFile};
use crate::deployer::Deployer;

/// Delay before retrying a request while the ledger has no leader.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A session fails if the machine sends nothing for this long, not even a heartbeat.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of paths per `rm` command.
const REMOVE_BATCH: usize = 32;
/// How much of a command's stderr is reported.
const STDERR_BYTES_MAX: usize = 4096;
/// Bytes of a manifest in one ledger entry.
const MANIFEST_PART_BYTES: usize = 200 << 10;

/// Runs deployment steps on this node for one caller and tenant.
pub(crate) struct NodeDeployContext<'a> {
    deployer: &'a Deployer,
    api: Arc<dyn LocalApi>,
    caller: Caller,
    tenant: Name,
    /// The operation's progress handle, and the steps completed by previous executors. `None` while a request is only
    /// being validated.
    execution: Option<(&'a Progress, &'a BTreeSet<String>)>,
}

/// Whether the ledger is only temporarily unavailable.
pub(crate) fn is_transient(failure: &Failure) -> bool {
    matches!(failure.refusal.code.as_str(), "no-leader" | "no-quorum" | "not-ready")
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
            tenant: tenant.clone(),
            execution,
        })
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
        let key = fabric::ids::IdempotencyKey(random_bytes(&*self.deployer.cluster.seams().entropy));
        let write = Write { idempotency: Some(key), ..self.write_options() };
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
            if path.len() > smartnode_storage::tree::limits::PATH_BYTES_MAX {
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

    /// The entry of a file, after fetching its image to this node.
    async fn stored_file(&self, BorrowedFile { image, path }: &BorrowedFile) -> Result<ImageEntryV1> {
        let store = self.deployer.images.store();
        store.download(*image, self.deployer.cluster.image_sources(*image)).await?;
        let entries = store.manifest(*image, Vec::new()).await?.map(|manifest| manifest.entries).unwrap_or_default();
        let entry = entries.into_iter().find(|entry| entry.path == path.trim_start_matches('/'));
        entry.ok_or_else(|| Failure::new("image", format!("file {path} not found in image {}", image.short())))
    }

    async fn register_image(&self, image: &str, PackedImage { digest, size_bytes, .. }: &PackedImage) -> Result<()> {
        let (deployer, name) = (self.deployer, parse_name("image", image)?);
        let (tenant, digest, size_bytes) = (self.tenant.clone(), *digest, *size_bytes);
        let command = Command::PutImage { tenant, name, digest, size_bytes, expected_revision: None };
        deployer.copy_image(&self.tenant, digest).await;
        deployer.requests.write(&self.write_options(), command).await.map(drop)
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
    Err(Failure::new(codes::FAILED, reason))
}

#[async_trait]
impl DeployContext for NodeDeployContext<'_> {
    fn tenant(&self) -> &Name {
        &self.tenant
    }

    fn feature_level(&self) -> u32 {
        self.deployer.cluster.ledger().read(|state| state.settings.feature_level)
    }

    fn node_count(&self) -> usize {
        self.deployer.cluster.ledger().read(|state| state.nodes.len())
    }

    fn exceeded_limit(&self, services: &[(Name, ServiceSpec)], removed: &[Name]) -> Option<String> {
        let token = self.deployer.requests.actor(&self.caller).ok()?.tenant;
        let state = self.deployer.cluster.ledger().read(Clone::clone);
        state.check_demand(&self.tenant, token.as_ref(), services, removed).err().map(|refusal| refusal.message)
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

    fn pulled_image_name(&self, reference: &str) -> Result<String> {
        Ok(smartnode_images::parse_reference(reference)?.ledger_name().to_string())
    }

    async fn store_chunks(&self, content: Vec<u8>) -> Result<Vec<Digest>> {
        let mut chunks = Vec::new();
        for chunk in content.chunks(UPLOAD_CHUNK_BYTES_MAX) {
            chunks.push(self.deployer.replicate_chunk(&self.tenant, chunk.to_vec()).await?);
        }
        Ok(chunks)
    }

    async fn read_chunks(&self, chunks: &[Digest]) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        for digest in chunks {
            content.extend(self.deployer.read_or_fetch_chunk(&self.tenant, *digest).await?);
        }
        Ok(content)
    }

    fn now_ms(&self) -> u64 {
        self.deployer.cluster.ledger().now_ms()
    }

    fn volume_claims(&self) -> BTreeMap<String, Claims> {
        self.deployer.cluster.ledger().read(|state| {
            let claims = |id| state.volume_origins.get(&id).map(|origin| origin.claims.clone()).unwrap_or_default();
            state.volumes_of(&self.tenant).map(|volume| (volume.name.to_string(), claims(volume.id))).collect()
        })
    }

    fn mounting_machine_labels(&self, volume: &str, label: &str) -> BTreeSet<String> {
        self.deployer.cluster.ledger().read(|state| {
            let volume = volume.parse().ok().and_then(|name| state.volume_by_name(&self.tenant, &name));
            let users = volume.into_iter().flat_map(|volume| state.users_of(volume));
            users.filter_map(|machine| machine.spec.labels.get(label).cloned()).collect()
        })
    }

    async fn set_claim(&self, volume: &str, project: &str, sources: &BTreeSet<String>) -> Result<()> {
        let sources = sources.iter().cloned().collect();
        self.set_origin(volume, OriginChange::Claim { project: project.to_owned(), sources }).await
    }

    fn manifest(&self, volume: &str) -> Vec<u8> {
        let origin = self.deployer.cluster.ledger().read(|state| {
            state.volume_origins.get(&state.volume_by_name(&self.tenant, &volume.parse().ok()?)?.id).cloned()
        });
        origin.map(|origin| origin.manifest.clone()).unwrap_or_default()
    }

    async fn set_manifest(&self, volume: &str, packed: &[u8]) -> Result<()> {
        for offset in (0..packed.len().max(1)).step_by(MANIFEST_PART_BYTES) {
            let bytes = packed[offset..packed.len().min(offset + MANIFEST_PART_BYTES)].to_vec();
            let part = OriginChange::Manifest { offset: offset as u32, total_bytes: packed.len() as u32, bytes };
            self.set_origin(volume, part).await?;
        }
        Ok(())
    }

    async fn unpack_archive(&self, machine: &str, path: &str, archive: &[Digest]) -> Result<()> {
        let query =
            CopyQuery { path: path.to_owned(), upload: true, follow_symlink: false, unpack: false, keep_owners: true };
        let stream = self
            .deployer
            .agent
            .copy(&self.authorize_session()?, &self.tenant, &parse_name("machine", machine)?, query)
            .await?;
        let (mut reader, mut writer) = tokio::io::split(stream);
        let sending = async {
            for (done, digest) in archive.iter().enumerate() {
                self.set_phase(&format!("copying files to machine {machine} ({}%)", 100 * done / archive.len()));
                for part in
                    self.deployer.read_or_fetch_chunk(&self.tenant, *digest).await?.chunks(FRAME_PAYLOAD_BYTES_MAX)
                {
                    if ExecFrame::Stdin(part.to_vec()).write(&mut writer).await.is_err() {
                        // Stop sending, and let `wait_for_exit` report the cause.
                        return std::future::pending().await;
                    }
                }
            }
            let _ = ExecFrame::Stdin(Vec::new()).write(&mut writer).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            result = wait_for_exit(&mut reader) => result,
            failed = sending => failed,
        }
    }

    async fn remove_files(&self, machine: &str, paths: &[String]) -> Result<()> {
        for part in paths.chunks(REMOVE_BATCH) {
            let argv = ["/bin/rm", "-f", "--"].map(str::to_owned).into_iter().chain(part.iter().cloned()).collect();
            let exec = smartnode_api_types::types::Exec { argv, user: "0".into(), ..Default::default() }.validate()?;
            let name = parse_name("machine", machine)?;
            wait_for_exit(&mut self.deployer.agent.exec(&self.authorize_session()?, &self.tenant, &name, exec).await?)
                .await?;
        }
        Ok(())
    }

    async fn pack_image(&self, image: &str, files: &[ImageFile], with_binary: bool) -> Result<Option<String>> {
        let inputs = self.uploaded_files(files).await?;
        let packed = self.deployer.images.store().pack_uploads(inputs, with_binary).await?;
        self.register_image(image, &packed).await?;
        Ok(packed.manifest.command.into_iter().next())
    }

    async fn pack_app_image(&self, image: &str, content: &AppImage) -> Result<()> {
        let (uploads, env) = (self.uploaded_files(&content.files).await?, content.env.clone());
        let mut options = PackOptions { uploads, env, ..PackOptions::default() };
        for file in &content.borrowed {
            options.stored.push(self.stored_file(file).await?);
        }
        let PackedImage { digest, size_bytes, manifest, .. } = self.deployer.images.store().pack_files(options).await?;
        let content = ImageContent { digest, is_pulled: false, layers: manifest.engine_layers() };
        let action =
            ImageAction::Register { content, size_bytes, reference: String::new(), resolved_digest: String::new() };
        let command = ImageCommand { tenant: self.tenant.clone(), name: parse_name("image", image)?, action };
        self.deployer.copy_image(&self.tenant, digest).await;
        self.deployer.requests.write(&self.write_options(), Command::Image(Box::new(command))).await.map(drop)
    }

    async fn image_variables(&self, image: &str) -> Result<Option<(Digest, Vec<(String, String)>)>> {
        let (cluster, key) = (&self.deployer.cluster, (self.tenant.clone(), parse_name("image", image)?));
        let Some(record) = cluster.ledger().read(|state| state.images.get(&key).cloned()) else { return Ok(None) };
        match self.deployer.images.store().manifest(record.digest, cluster.image_sources(record.digest)).await {
            Err(_) if record.source.layers.is_empty() => Ok(None),
            manifest => Ok(manifest?.map(|manifest| (record.digest, manifest.env))),
        }
    }

    async fn read_image_file(&self, file: &BorrowedFile) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        if let ImageKindV1::File { size, chunks } = self.stored_file(file).await?.kind {
            if size > API_BULK_BYTES_MAX as u64 {
                return Err(Failure::new("too-large", format!("file {} in the app's image is too large", file.path)));
            }
            for chunk in chunks {
                content.extend(self.deployer.images.store().read_chunk(chunk).await?);
            }
        }
        Ok(content)
    }

    fn active_engine(&self) -> Option<ActiveEngine> {
        self.deployer.cluster.ledger().read(|state| crate::engines::active(state, &self.tenant))
    }

    async fn pack_sleep_image(&self, image: &str) -> Result<()> {
        self.register_image(image, &self.deployer.images.store().pack(vec!["/bin/sleep".to_owned()], false).await?)
            .await
    }

    async fn delete_image(&self, image: &str) -> Result<()> {
        match self.deployer.images.delete_image(&self.write_options(), &self.tenant, &parse_name("image", image)?).await
        {
            Err(failure) if failure.class != Class::NotFound => Err(failure),
            _ => Ok(()),
        }
    }
}
