//! Captures the volumes of a backup at one instant.

use std::path::PathBuf;
use std::time::Duration;

use fabric::model::VolumeRecord;
use fabric::{Code, NodeId, Refusal, VolumeId, random_bytes};
use futures_util::future::join_all;
use raft_store::state::State;
use smartnode_cluster::Progress;
use smartnode_data_io::space::usable_bytes;
use smartnode_data_io::stream::{Pipe, StreamError};
use smartnode_repository::{BackupBase, BackupWriter, Capture, RepoError, SpoolLimits, VolumeCheckpoint, pre_copy};
use smartnode_volume_store::{SetMember, SetSync, Stamp, SyncResult, backup_node_id};

use crate::activity::operations::report_transfers;
use crate::controller::PIPE_BYTES;
use crate::manager::VolumeManager;
use crate::sets;

const CAPTURE_ATTEMPTS: u32 = 5;
/// Delay between capture attempts. A capture can be interrupted by a machine that starts with the volume.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// File next to a volume that spools blocks before upload.
const SPOOL_FILE: &str = "backup";

/// Awaits `work`, unless the client cancels the operation.
pub(super) async fn unless_cancelled<T>(
    progress: &Progress,
    work: impl Future<Output = Result<T, RepoError>>,
) -> Result<T, Refusal> {
    tokio::select! {
        biased;
        () = progress.cancelled.cancelled() => Err(Refusal::new(Code::Cancelled, "the backup was cancelled")),
        done = work => Ok(done?),
    }
}

/// A volume that is being backed up.
pub(super) struct Source {
    pub volume: VolumeRecord,
    pub path: PathBuf,
    pub writer: BackupWriter,
    pub base: BackupBase,
}

impl Source {
    /// Finds the previous backup, and uploads what need not wait for the capture.
    pub(super) async fn prepare(
        volume: VolumeRecord,
        path: PathBuf,
        mut writer: BackupWriter,
        progress: &Progress,
    ) -> Result<Self, Refusal> {
        let lineage = volume.options.lineage.as_deref();
        let mut base = unless_cancelled(progress, BackupBase::load(&mut writer, &path, lineage)).await?;
        progress.set_phase("merging earlier changes", 20);
        let meter = progress.meter();
        let report = |done: u64, all: u64| {
            meter.set(20 + (done * 280 / all.max(1)) as u32);
            meter.set_bytes(done, all);
        };
        unless_cancelled(progress, base.rewrite_chunks(&mut writer, &report)).await?;
        let mut source = Source { volume, path, writer, base };
        if source.writer.is_empty() {
            source.pre_upload(progress).await?;
        }
        Ok(source)
    }

    /// Uploads the volume's current content while it keeps changing.
    async fn pre_upload(&mut self, progress: &Progress) -> Result<(), Refusal> {
        progress.set_phase("uploading the volume", 20);
        let meter = progress.meter();
        let report = |done: u64, all: u64| {
            meter.set(20 + (done * 630 / all.max(1)) as u32);
            meter.set_bytes(done, all);
        };
        unless_cancelled(progress, pre_copy(&mut self.writer, &self.path, &report)).await
    }
}

/// Returns a checkpoint for each source. Retries an interrupted capture.
pub(super) async fn capture(
    manager: &VolumeManager,
    sources: &mut [Source],
    progress: &Progress,
) -> Result<Vec<VolumeCheckpoint>, Refusal> {
    let mut attempts_left = CAPTURE_ATTEMPTS;
    loop {
        progress.set_phase("creating a checkpoint", 650);
        let error = match try_capture(manager, sources, progress).await {
            Ok(checkpoints) => return Ok(checkpoints),
            Err(error) => error,
        };
        attempts_left -= 1;
        // After a failed upload, the writer's index lists blocks that the target lacks.
        if attempts_left == 0 || progress.cancelled.is_cancelled() || matches!(error, RepoError::Store(_)) {
            return Err(error.into());
        }
        tracing::info!(volume = %sources[0].volume.name, %error, "failed to capture a volume's data for a backup; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
        if matches!(error, RepoError::SpoolFull) {
            // Upload the changes since the last pass. Each pass is shorter than the previous one, so it leaves fewer
            // changes to spool.
            for source in &mut *sources {
                source.pre_upload(progress).await?;
            }
        }
    }
}

async fn try_capture(
    manager: &VolumeManager,
    sources: &mut [Source],
    progress: &Progress,
) -> Result<Vec<VolumeCheckpoint>, RepoError> {
    let volumes: Vec<VolumeRecord> = sources.iter().map(|source| source.volume.clone()).collect();
    let (limits, mut captures) = (SpoolLimits::for_volumes(volumes.len()), Vec::new());
    for Source { path, writer, base, .. } in sources {
        let content = Some(base.content.clone());
        captures.push(Capture::open(writer, content, &path.with_file_name(SPOOL_FILE), limits).await?);
    }
    let (mut pipes, mut receivers) = (Vec::new(), Vec::new());
    for (volume, capture) in volumes.iter().zip(&captures) {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        pipes.push((volume.id, Pipe::split(near)));
        receivers.push(async move {
            let mut claim = manager.agent.incoming_bytes().claim();
            let mut reserve =
                |needed| manager.agent.host().disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
            capture.receive(Pipe::split(far), &mut reserve).await
        });
    }
    let copy = backup_node_id(random_bytes(&*manager.cluster.seams().entropy));
    let export = Export { manager, volumes: &volumes, copy, progress };
    let (sent, received) = tokio::join!(export.run(pipes, &captures), join_all(receivers));
    let mut commits = Vec::new();
    for result in received {
        match result {
            // This stream error is only a consequence; the sender or another receiver reports the cause.
            Err(RepoError::Stream(_)) if sent.is_err() => {}
            result => commits.push(result?),
        }
    }
    sent?;
    Ok(captures.into_iter().zip(commits).map(|(capture, commit)| capture.into_checkpoint(commit)).collect())
}

fn refused(refusal: impl Into<Refusal>) -> RepoError {
    StreamError::Refused(refusal.into()).into()
}

/// The sending side of a capture. Unlike the sender of a clone, it waits for the receivers between two syncs.
struct Export<'a> {
    manager: &'a VolumeManager,
    volumes: &'a [VolumeRecord],
    copy: NodeId,
    progress: &'a Progress,
}

impl Export<'_> {
    async fn run(&self, pipes: Vec<(VolumeId, Pipe)>, captures: &[Capture<'_>]) -> Result<(), RepoError> {
        let ids: Vec<VolumeId> = self.volumes.iter().map(|volume| volume.id).collect();
        let sent = tokio::select! {
            biased;
            sent = self.send(pipes, captures) => sent,
            never = report_transfers(self.manager, ids, self.copy, self.progress) => match never {},
        };
        for volume in self.volumes {
            self.manager.store.disconnect_copy(volume.id, self.copy).await;
        }
        sent
    }

    async fn send(&self, pipes: Vec<(VolumeId, Pipe)>, captures: &[Capture<'_>]) -> Result<(), RepoError> {
        for (volume, pipe) in pipes {
            self.manager.store.connect_copy(volume, self.copy, pipe).await.map_err(refused)?;
        }
        while self.is_wanted() {
            let syncs = self.sync().await?;
            let has_committed =
                |it: &SyncResult| it.copies.contains(&self.copy) || it.advanced.contains_key(&self.copy);
            if syncs.iter().all(has_committed) {
                return Ok(());
            }
            if !syncs.iter().all(|result| result.lagging.contains_key(&self.copy)) {
                return Err(refused(Refusal::new(Code::Volume, "the copy was interrupted")));
            }
            for capture in captures {
                let uploaded = self.progress.cancelled.run_until_cancelled(capture.upload_if_large(&|_, _| ())).await;
                uploaded.unwrap_or(Ok(()))?;
            }
            tokio::time::sleep(sets::max_pause(&syncs) * sets::RUN_TO_PAUSE_RATIO).await;
        }
        Err(refused(Refusal::new(Code::Cancelled, "copying of the volumes was cancelled")))
    }

    /// False once any primary has changed, since a restore or move may have replaced only some of the volumes.
    fn is_wanted(&self) -> bool {
        let is_unchanged = |state: &State| {
            self.volumes
                .iter()
                .all(|volume| state.volumes.get(&volume.id).and_then(|now| now.primary) == volume.primary)
        };
        !self.progress.cancelled.is_cancelled() && self.manager.cluster.ledger().read(is_unchanged)
    }

    async fn sync(&self) -> Result<Vec<SyncResult>, RepoError> {
        let (now, mut members) = (sets::new_stamp(self.manager, 0), Vec::new());
        for volume in self.volumes {
            let stamp = Stamp { epoch: volume.primary.map_or(0, |primary| primary.epoch), ..now };
            members.push(SetMember { volume: volume.id, stamp, copies: vec![self.copy], required: vec![self.copy] });
        }
        // With a spool on the primary, the checkpoint is reached even if the writer is faster than the target.
        let set = SetSync { atomic: false, may_spool: true, ..SetSync::new(members) };
        self.manager.store.sync_set(&set).await.map_err(refused)
    }
}
