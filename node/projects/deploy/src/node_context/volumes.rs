//! The volume claims and uploads of a deployment.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use fabric::model::{EpochOrigin, VolumeRecord};
use fabric::{Code, Digest};
use futures_util::{Stream, StreamExt, stream};
use raft_store::command::OriginChange;
use smartnode_agent::COPY_SOURCE_MISSING;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::frames::{ExecFrame, FRAME_PAYLOAD_BYTES_MAX};
use smartnode_api_types::types::{CopyFiles, parse_name};
use smartnode_project::manifest::Manifest;
use smartnode_project::{Claims, PROJECT_LABEL};
use tokio::time::timeout;

use super::{IDLE_TIMEOUT, NodeDeployContext, STDERR_BYTES_MAX, wait_for_exit};
use crate::archive_scan::ArchiveScan;
use crate::context::{DeployContext, DeployVolumes, RestoredVolume};

/// Maximum number of paths per `rm` command.
const REMOVE_BATCH: usize = 32;
/// Bytes of a manifest in one ledger entry.
const MANIFEST_PART_BYTES: usize = 200 << 10;

impl NodeDeployContext<'_> {
    /// Copies an uploaded tar archive into a running machine.
    pub(crate) async fn copy_archive(&self, machine: &str, query: CopyFiles, archive: &[Digest]) -> Result<()> {
        let chunks = stream::iter(0..archive.len()).then(|done| async move {
            self.set_phase(&format!("copying files to machine {machine} ({}%)", 100 * done / archive.len()));
            self.deployer.read_or_fetch_chunk(&self.tenant, archive[done]).await
        });
        self.copy_stream(machine, query, chunks).await
    }

    pub(crate) async fn copy_stream(
        &self,
        machine: &str,
        query: CopyFiles,
        archive: impl Stream<Item = Result<Vec<u8>>>,
    ) -> Result<()> {
        let stream = self
            .deployer
            .agent
            .copy(&self.authorize_session()?, &self.tenant, &parse_name("machine", machine)?, query)
            .await?;
        let (mut reader, mut writer) = tokio::io::split(stream);
        let sending = async {
            let mut archive = std::pin::pin!(archive);
            while let Some(bytes) = archive.next().await {
                for part in bytes?.chunks(FRAME_PAYLOAD_BYTES_MAX) {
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
}

#[async_trait]
impl DeployVolumes for NodeDeployContext<'_> {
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

    fn restored_volumes(&self, project: &str) -> Vec<RestoredVolume> {
        self.deployer.cluster.ledger().read(|state| {
            let restored = |volume: &VolumeRecord| {
                let primary = volume.primary?;
                let EpochOrigin::Volume(source) = primary.origin else { return None };
                let users = state.users_of(volume);
                users.iter().filter_map(|user| user.spec.labels.get(PROJECT_LABEL)).find(|it| *it == project)?;
                let snapshot_ms = state.volumes.get(&source)?.created_ms;
                Some(RestoredVolume { name: volume.name.clone(), snapshot_ms, restored_ms: primary.since_ms })
            };
            state.volumes_of(&self.tenant).filter_map(restored).collect()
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
        let query = CopyFiles { path: path.to_owned(), into: true, follow: false, unpack: false, owners: true };
        self.copy_archive(machine, query, archive).await
    }

    async fn scan_files(&self, machine: &str, path: &str, mut scan: ArchiveScan<'_>) -> Result<Manifest> {
        let failed = |cause: &str| {
            Failure::new(Code::Failed, format!("failed to read {path} in machine {machine}: {cause}"))
                .hint("retry the command, or skip the check for changed files with `smartnode up --overwrite`")
        };
        let query = CopyFiles { path: path.to_owned(), ..CopyFiles::default() };
        let name = parse_name("machine", machine)?;
        let mut stream = self.deployer.agent.copy(&self.authorize_session()?, &self.tenant, &name, query).await?;
        let mut stderr = Vec::new();
        loop {
            let Ok(Ok(Some(frame))) = timeout(IDLE_TIMEOUT, ExecFrame::read(&mut stream)).await else {
                return Err(failed("lost the connection"));
            };
            match frame {
                ExecFrame::Stdout(bytes) => scan.push(&bytes).map_err(|error| failed(&error.to_string()))?,
                ExecFrame::Stderr(bytes) if stderr.len() < STDERR_BYTES_MAX => stderr.extend(bytes),
                ExecFrame::Exit(0) => return scan.finish().map_err(|error| failed(&error.to_string())),
                ExecFrame::Exit(COPY_SOURCE_MISSING) => return Ok(Manifest::new()),
                ExecFrame::Exit(_) => return Err(failed(String::from_utf8_lossy(&stderr).trim())),
                ExecFrame::Failed(reason) => return Err(failed(&reason)),
                _ => {}
            }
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
}
