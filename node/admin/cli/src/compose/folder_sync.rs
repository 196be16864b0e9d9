//! Uploads local folders: the whole folder for a new volume, and later its changes. A folder that is stored as
//! content is uploaded whenever it has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter};
use std::path::Path;

use clap::ValueEnum;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{ItemResponse, PlannedFolder, ProjectFolder};
use smartnode_compose::files::{FileKind, Files};
use smartnode_compose::plan::{FolderStorage, Plan};
use smartnode_file_copy::{Tree, pack_filtered};
use smartnode_project::manifest::{Changes, EXECUTABLE_SUFFIX, Manifest};
use smartnode_settings::error::{CliError, Exit, Result};

use super::folder_scan::{FolderScan, SyncState, is_copied_with, is_deleted};
use super::local_files::{self, LocalFiles};
use crate::session::Session;
use crate::upload::upload;

/// Maximum number of skipped sockets and devices that are listed by name.
const SKIPPED_LISTED_MAX: usize = 5;
/// Maximum total size of the fingerprints in one request. Files whose fingerprints do not fit are treated as changed by
/// the next `up`.
const FINGERPRINTS_BYTES_MAX: usize = 12 << 20;
const EXECUTABLES_SENT_MAX: usize = 128;
/// Marks a deletion in an image layer.
const WHITEOUT_PREFIX: &str = ".wh.";

/// Which changes of folders are copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SyncMode {
    /// Copy new and changed files
    Changes,
    /// Also delete files that were deleted locally
    Delete,
    /// Copy all files, including unchanged ones
    All,
}

/// How the changes of folders in volumes are treated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SyncPolicy<'a> {
    pub mode: Option<SyncMode>,
    /// Set for a release that nobody attends. Only a folder with `x-folder: volume` in this plan may then change.
    pub unattended: Option<&'a Plan>,
}

impl SyncPolicy<'_> {
    /// Copied files reach running machines before any health check, and no rollback restores the old ones.
    fn check(self, folder: &str, changes: &Changes) -> Result<()> {
        let Some((plan, first)) = self.unattended.zip(changes.changed.keys().next()) else { return Ok(()) };
        let mut allowed = plan.volumes.iter().filter(|it| it.storage == Some(FolderStorage::Volume));
        if allowed.any(|volume| volume.folder.as_ref().is_some_and(|path| Path::new(path).starts_with(folder))) {
            return Ok(());
        }
        let name = Path::new(folder).file_name().unwrap_or_default().display();
        let message = format!(
            "the commit changes {} in directory {name}, such as {first:?}, but that directory is a volume, which a \
             rollback cannot restore; the running version is unchanged",
            human::count(changes.changed.len(), "file")
        );
        Err(CliError::new(Exit::Usage, message).hint(
            "mount it with `:ro` and add `x-folder: content` to the service; or, to copy the files into running \
             machines before the health checks, add `x-folder: volume`",
        ))
    }
}

/// The uploaded folders of a project.
#[derive(Debug, Default)]
pub(crate) struct FolderUploads {
    /// The folders for the request, by path.
    pub folders: BTreeMap<String, ProjectFolder>,
    /// Sync states to save once the request has succeeded, by volume.
    pending_states: Vec<(String, SyncState)>,
    fingerprints_bytes: usize,
}

impl FolderUploads {
    /// Uploads the content for the planned volumes. `directory` is the project directory. A dry run only checks
    /// sizes and reports changes.
    ///
    /// # Errors
    /// A folder cannot be read or does not fit in its volume.
    pub(crate) async fn upload(
        session: &Session,
        planned: &[PlannedFolder],
        directory: &str,
        sync: SyncPolicy<'_>,
    ) -> Result<Self> {
        let mut uploads = FolderUploads::default();
        for volume in planned {
            let folder = &volume.path;
            if volume.content {
                let content = upload_content(session, volume, sync.mode).await?;
                uploads.folders.extend(content.map(|content| (folder.clone(), content)));
                continue;
            }
            if LocalFiles.kind_of(folder) != Some(FileKind::Folder) {
                warn_missing(session, volume, directory);
                continue;
            }
            // Projects created by version 0.3 may have several volumes for one folder. They all get the same content.
            let volumes: Vec<&PlannedFolder> = planned.iter().filter(|other| other.path == *folder).collect();
            let empty = volumes.iter().find(|volume| volume.empty);
            if uploads.folders.contains_key(folder) {
                continue;
            }
            if let Some(empty) = empty {
                // Check the size before hashing what may be many gigabytes.
                check_size(
                    empty.size_bytes,
                    folder,
                    FolderScan::size(folder).map_err(|error| scan_error(folder, &error))?,
                )?;
                if session.global.dry_run {
                    continue;
                }
            }
            let state = volume.volume_id.as_deref().and_then(SyncState::read);
            let scan = FolderScan::new(folder, state.as_ref().map_or(&BTreeMap::new(), |state| &state.hashes))
                .map_err(|error| scan_error(folder, &error))?;
            let mut content = match empty {
                Some(empty) => uploads.upload_all(session, empty, scan).await?,
                None => uploads.sync_changes(session, &volumes, scan, state, sync).await?,
            };
            content.fingerprints = content.fingerprints.map(|all| uploads.cap_fingerprints(all));
            uploads.folders.insert(folder.clone(), content);
        }
        Ok(uploads)
    }

    fn cap_fingerprints(&mut self, mut fingerprints: Manifest) -> Manifest {
        fingerprints.retain(|path, hash| {
            self.fingerprints_bytes += path.len() + hash.len() + 6;
            self.fingerprints_bytes <= FINGERPRINTS_BYTES_MAX
        });
        fingerprints
    }

    async fn upload_all(
        &mut self,
        session: &Session,
        volume: &PlannedFolder,
        scan: FolderScan,
    ) -> Result<ProjectFolder> {
        let folder = &volume.path;
        let mut content = ProjectFolder { fingerprints: Some(scan.manifest()), ..ProjectFolder::default() };
        let users: Vec<&str> = volume.users.iter().map(String::as_str).collect();
        if !local_files::is_empty_dir(folder) || scan.has_custom_permissions(nix::unistd::geteuid().as_raw(), &users) {
            content.chunks = upload_archive(session, folder, None).await?;
            warn_skipped(session, folder, &scan.special_files);
        }
        let state = SyncState { folder: folder.clone(), files: scan.files, hashes: scan.hashes };
        self.pending_states.push((volume.volume.clone(), state));
        Ok(content)
    }

    /// Prints the files that changed since the folder was last uploaded to `volumes`. Uploads them if the policy has a
    /// mode, or if the cluster checks for conflicts.
    async fn sync_changes(
        &mut self,
        session: &Session,
        volumes: &[&PlannedFolder],
        scan: FolderScan,
        state: Option<SyncState>,
        policy: SyncPolicy<'_>,
    ) -> Result<ProjectFolder> {
        let PlannedFolder { path: folder, checks_conflicts, .. } = volumes[0];
        let sync = policy.mode.or(checks_conflicts.then_some(SyncMode::Changes));
        let mut current = scan.manifest();
        let is_unrecorded = volumes.iter().all(|volume| volume.copied.is_none());
        let state = state.filter(|state| is_unrecorded || state.folder == *folder).unwrap_or_default();
        let local = (is_unrecorded && !state.files.is_empty()).then(|| state.manifest(&scan));
        let mut changes = Changes::between(volumes.iter().map(|it| it.copied.as_ref().or(local.as_ref())), &current);
        changes.removed.retain(|path| is_deleted(folder, path));
        current.retain(|path, _| sync == Some(SyncMode::All) || state.permissions_changed(&scan, path));
        changes.changed.append(&mut current);
        policy.check(folder, &changes)?;
        let deletes = sync == Some(SyncMode::Delete);
        changes.describe(folder, sync.is_some(), deletes).iter().for_each(|line| session.info(line));

        let mut content = ProjectFolder { partial: true, fingerprints: local, ..ProjectFolder::default() };
        let mut files = state.files;
        if sync.is_some() && !session.global.dry_run {
            if !changes.changed.is_empty() {
                let names = changes.changed.keys().map(|path| format!("./{path}")).collect();
                content.chunks = upload_archive(session, folder, Some(names)).await?;
                content.fingerprints.get_or_insert_default().append(&mut changes.changed);
            }
            if deletes {
                content.removed = changes.removed;
                files.clear();
            }
            files.extend(scan.files);
        }
        self.pending_states
            .push((volumes[0].volume.clone(), SyncState { folder: folder.clone(), files, hashes: scan.hashes }));
        Ok(content)
    }

    /// Saves the local sync states. They are optional, so errors are ignored.
    pub(crate) async fn save_states(self, session: &mut Session) {
        for (volume, state) in self.pending_states {
            if let Ok(ItemResponse { item, .. }) =
                session.client.call(ops::GetVolume::at(session.tenant(), &volume)).await
            {
                let _ = state.write(&item.id);
            }
        }
    }
}

/// Uploads a folder that is stored as content, unless the cluster has the same files.
async fn upload_content(
    session: &Session,
    planned: &PlannedFolder,
    sync: Option<SyncMode>,
) -> Result<Option<ProjectFolder>> {
    let folder = &planned.path;
    if LocalFiles.kind_of(folder) != Some(FileKind::Folder) {
        let message = format!("read-only directory {folder} does not exist on this host; nothing was changed");
        return Err(CliError::new(Exit::Usage, message).hint("build or check out the directory, and retry"));
    }
    let bytes = FolderScan::size(folder).map_err(|error| scan_error(folder, &error))?;
    if bytes > planned.size_bytes {
        let (size, limit) = (human::bytes(bytes), human::bytes(planned.size_bytes));
        let message = format!("{folder} ({size}) exceeds the limit of {limit} for a read-only directory");
        let gib = (bytes / 4 * 5).div_ceil(1 << 30);
        let hint = format!("store it in a volume: add `x-folder: volume` and `x-size: {gib}GiB` to the service");
        return Err(CliError::new(Exit::Usage, message).hint(hint));
    }
    let cache = fabric::Digest::of(folder.as_bytes()).to_string();
    let cached = SyncState::read(&cache).unwrap_or_default().hashes;
    let scan = FolderScan::new(folder, &cached).map_err(|error| scan_error(folder, &error))?;
    if !session.global.dry_run {
        // The cache is optional.
        let _ = SyncState { folder: folder.clone(), files: BTreeMap::new(), hashes: scan.hashes.clone() }.write(&cache);
    }
    let mut paths = scan.files.keys().chain(scan.directories.keys());
    if let Some(path) = paths.find(|path| path.split('/').any(|name| name.starts_with(WHITEOUT_PREFIX))) {
        let message = format!("{folder} contains {path:?}, but images reserve names that start with {WHITEOUT_PREFIX}");
        return Err(CliError::new(Exit::Usage, message).hint("add `x-folder: volume` to the service"));
    }
    let checksum = Some(scan.checksum());
    if checksum == planned.checksum && sync != Some(SyncMode::All) {
        return Ok(None);
    }
    if session.global.dry_run {
        session.info(&format!("{folder} ({}) would be uploaded as read-only content", human::bytes(bytes)));
        return Ok(None);
    }
    let chunks = upload_archive(session, folder, None).await?;
    warn_skipped(session, folder, &scan.special_files);
    // The cluster needs only the modes, for a later upload from a browser.
    let executables = scan.manifest().into_iter().filter(|(_, hash)| hash.ends_with(EXECUTABLE_SUFFIX));
    let fingerprints = Some(executables.take(EXECUTABLES_SENT_MAX).collect());
    Ok(Some(ProjectFolder { chunks, fingerprints, checksum, ..ProjectFolder::default() }))
}

fn scan_error(folder: &str, error: &io::Error) -> CliError {
    CliError::new(Exit::Failed, format!("failed to read directory {folder}: {error}"))
}

/// Rejects a nested folder whose files would be missing from the enclosing folder's volume.
pub(crate) fn check_nested(plan: &Plan, planned: &[PlannedFolder]) -> Result<()> {
    for (name, inner) in plan.volumes.iter().filter_map(|it| Some((&it.name, it.folder.as_ref()?))) {
        let ancestors = planned.iter().map(|it| &it.path).filter(|outer| Path::new(inner).starts_with(outer));
        if let Some(outer) = ancestors.max_by_key(|outer| outer.len()).filter(|outer| !is_copied_with(inner, outer)) {
            let message = format!(
                "{inner} cannot share the volume of {outer}: its path crosses a symbolic link or a mount point"
            );
            let hint = format!("mount its real path, or give it a separate volume: smartnode volume create {name}");
            return Err(CliError::new(Exit::Usage, message).hint(hint));
        }
    }
    Ok(())
}

/// Warns if a mounted folder outside the project does not exist on this host. The user may have meant a directory on a
/// node.
fn warn_missing(session: &Session, PlannedFolder { path, volume, empty, .. }: &PlannedFolder, directory: &str) {
    if *empty && !Path::new(path).starts_with(directory) && !Path::new(path).exists() {
        session.info(&format!(
            "{path} does not exist on this host, so volume {volume} starts empty. To mount a directory on a node: \
             smartnode volume create NAME --host-path {path} --node NODE"
        ));
    }
}

/// Refuses a folder that is larger than its volume.
fn check_size(volume_bytes: u64, folder: &str, folder_bytes: u64) -> Result<()> {
    // Leave 3 % for file system overhead. A size of 0 means a host-path volume, which has no limit.
    if folder_bytes <= volume_bytes / 100 * 97 || volume_bytes == 0 {
        return Ok(());
    }
    let message = format!(
        "{folder} ({}) does not fit in its volume ({})",
        human::bytes(folder_bytes),
        human::bytes(volume_bytes)
    );
    let suggested_gib = (folder_bytes / 4 * 5).div_ceil(1 << 30);
    Err(CliError::new(Exit::Usage, message).hint(format!(
        "add `x-size: {suggested_gib}GiB` next to the service's `volumes:`, or mount files that are already on a \
         node: smartnode volume create NAME --host-path PATH --node NODE"
    )))
}

/// Lists the sockets and devices that were skipped.
fn warn_skipped(session: &Session, folder: &str, special: &[String]) {
    if !special.is_empty() {
        let more = if special.len() > SKIPPED_LISTED_MAX {
            format!(" and {} more", special.len() - SKIPPED_LISTED_MAX)
        } else {
            String::new()
        };
        let names = special.iter().take(SKIPPED_LISTED_MAX).cloned().collect::<Vec<_>>().join(", ");
        session.info(&format!("skipped sockets and devices in {folder}: {names}{more}"));
    }
}

/// Sends a folder, or some of its files, as an archive with owners, modes and times.
#[expect(clippy::disallowed_methods, reason = "reads the user's files, which no seam covers")]
async fn upload_archive(session: &Session, folder: &str, wanted: Option<BTreeSet<String>>) -> Result<Vec<String>> {
    let ((archive, writer), path) = (io::pipe()?, format!("{folder}/."));
    let packed = tokio::task::spawn_blocking(move || {
        let is_wanted = |name: &Path| wanted.as_ref().is_none_or(|wanted| wanted.contains(&*name.to_string_lossy()));
        pack_filtered(&Tree::process_root()?, &path, false, &is_wanted, BufWriter::new(writer))
    });
    let chunks = upload(session, folder, archive).await?;
    packed.await.map_err(io::Error::from)??;
    Ok(chunks)
}
