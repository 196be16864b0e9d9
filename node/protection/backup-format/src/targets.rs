//! Stores backups of the cluster in the directories and buckets that volumes are backed up to.

use std::sync::Arc;

use fabric::human::{count, with_causes};
use fabric::model::Retention;
use fabric::{Code, Refusal};
use futures_util::{Stream, StreamExt, pin_mut};
use smartnode_repository::{
    ArchiveBuilder, Backup, BackupEnv, BackupWriter, CLUSTER_PREFIX, LockHolder, ObjectStore, RepoError, Repository,
    WriteKey,
};

use super::{BackupHeader, BackupScanner};

#[derive(Debug)]
pub struct StoredBackup {
    /// Unix milliseconds.
    pub created_ms: u64,
    /// A partial failure: missing content, or older backups that were not removed.
    pub warning: Option<Refusal>,
}

/// Describes the requested data that a backup lacks, if any.
pub fn missing_content(scanner: &BackupScanner) -> Option<String> {
    let mut parts = Vec::new();
    let images = scanner.end.as_ref().map_or(0, |end| end.missing_images.len());
    if images > 0 {
        parts.push(format!("skipped {} because no node has the image files", count(images, "image")));
    }
    if let Some(problem) = &scanner.stores_problem {
        parts.push(format!("the backup does not include app data in env.KV, or bills: {problem}"));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Combines a stored backup's own problem with the error from pruning older backups.
pub fn merge_warnings(warning: Option<Refusal>, prune_error: Option<RepoError>) -> Option<Refusal> {
    let prune_error = prune_error.map(Refusal::from);
    let prune_error = prune_error
        .map(|refusal| Refusal { message: format!("failed to prune old backups: {}", refusal.message), ..refusal });
    match (warning, prune_error) {
        (Some(warning), Some(prune_error)) => {
            Some(Refusal { message: format!("{}; {}", warning.message, prune_error.message), ..warning })
        }
        (warning, prune_error) => warning.or(prune_error),
    }
}

#[derive(Debug, Clone, Copy)]
pub struct BackupOptions {
    /// Whether to create the repository if the target has none for this cluster.
    pub create_repository: bool,
    /// `None` keeps all backups.
    pub keep: Option<Retention>,
}

/// Opens the cluster's backup repository and locks it for writing. With `may_create`, creates it if it is missing.
async fn open_writer(
    header: &BackupHeader,
    (store, key, env): (&Arc<dyn ObjectStore>, &WriteKey, &BackupEnv),
    (holder, may_create): (&LockHolder, bool),
) -> Result<BackupWriter, Refusal> {
    let folder = format!("{CLUSTER_PREFIX}{}", header.cluster);
    let repository = match Repository::open(store, &folder, key, env).await? {
        Some(repository) => repository,
        None if may_create => Repository::create(store, &folder, key, env).await?,
        None => {
            let message = "this cluster's backup repository is missing; the disk or bucket may have changed";
            return Err(Refusal::new(Code::Backup, message)
                .hint("create a new repository with a manual backup: smartnode backup --to TARGET"));
        }
    };
    Ok(BackupWriter::begin(repository, holder).await?)
}

/// Stores a backup that a node streams in chunks. Stores nothing if the stream fails or ends early.
pub async fn store_backup<E: From<Refusal>>(
    chunks: impl Stream<Item = Result<Vec<u8>, E>>,
    target: (&Arc<dyn ObjectStore>, &WriteKey, &BackupEnv),
    holder: &LockHolder,
    BackupOptions { create_repository: may_create, keep }: BackupOptions,
) -> Result<StoredBackup, E> {
    pin_mut!(chunks);
    let (mut scanner, mut archive, mut writer) = (BackupScanner::default(), ArchiveBuilder::default(), None);
    while let Some(chunk) = chunks.next().await {
        let frames = scanner.push(&chunk?).map_err(|error| Refusal::internal(with_causes(&error)))?;
        for frame in frames {
            if writer.is_none() {
                let header =
                    scanner.header.as_ref().ok_or_else(|| Refusal::internal("the backup header is missing"))?;
                writer = Some(open_writer(header, target, (holder, may_create)).await?);
            }
            let Some(writer) = &mut writer else { continue };
            archive.add(writer, &frame).await.map_err(Refusal::from)?;
        }
    }
    let incomplete = missing_content(&scanner).map(|missing| Refusal::new(Code::Backup, missing));
    let BackupScanner { header, end, lineage, .. } = scanner;
    let (Some(header), Some(_), Some(mut writer)) = (header, end, writer) else {
        return Err(Refusal::new(Code::Unreachable, "the node stopped before the backup was complete").into());
    };
    let metadata =
        Backup { cluster: header.cluster.to_string(), made_ms: header.created_ms, lineage, ..Backup::default() };
    let stored = archive.finish(&mut writer, metadata).await.map_err(Refusal::from)?;
    let prune_error = match keep {
        Some(keep) => writer.prune(keep, &stored).await.err(),
        None => None,
    };
    if let Err(error) = writer.close().await {
        tracing::info!(%error, "failed to release the backup lock; it will expire");
    }
    Ok(StoredBackup { created_ms: stored.made_ms, warning: merge_warnings(incomplete, prune_error) })
}
