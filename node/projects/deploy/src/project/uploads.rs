//! Converts the folders in a request into tar archives for their volumes.
//!
//! The CLI finds changed files and uploads an archive itself. The web console sends all files inline in the request, so
//! for it the node finds the changes and builds the archive.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Digest;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{DeploymentPlan, PlannedAction, ProjectSource, UpOptions, parse_chunks};
use smartnode_compose::bundle::FileBundle;
use smartnode_compose::files::join;
use smartnode_project::manifest::{Changes, EXECUTABLE_SUFFIX, Manifest, fingerprint};

use super::spec::{REDACTED, base_directory};
use crate::client::DeployJob;
use crate::encoding::pack;

/// Browsers skip these directories when they send a folder, so their absence is not a deletion.
const BROWSER_SKIPPED_DIRS: [&str; 2] = [".git", "node_modules"];
/// Limit for the archive of an inline folder, in which each file and parent directory takes at least 512 bytes.
const ARCHIVE_BYTES_MAX: usize = 32 << 20;

/// The content that a client has sent for a folder.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FolderUpload {
    /// A tar archive.
    pub chunks: Vec<Digest>,
    /// The archive contains only changes.
    pub partial: bool,
    /// Paths in the folder to delete.
    pub removed: Vec<String>,
    /// Chunks that hold the uploaded files' fingerprints, to be added to the volume's manifest. Empty if the client
    /// sent none.
    #[serde(default)]
    pub fingerprints: Vec<Digest>,
    /// The files go into a volume that is in use, after a check for conflicts. A resumed first copy must not do that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_update: bool,
}

/// Uploads by the absolute path of their folder.
pub(crate) type FolderUploads = BTreeMap<String, FolderUpload>;

/// The inline files to copy for a folder.
pub(crate) struct InlineFolder {
    folder: String,
    changes: Changes,
    partial: bool,
}

impl InlineFolder {
    pub(super) fn whole(folder: String, files: Manifest) -> Self {
        InlineFolder { folder, changes: Changes { changed: files, ..Changes::default() }, partial: false }
    }
}

/// Compares each inline folder with the manifest of its last upload, and adds the differences to the plan.
pub(crate) fn diff_inline_folders(
    source: &ProjectSource,
    bundle: &FileBundle,
    options: &UpOptions,
    is_edit: bool,
    plan: &mut DeploymentPlan,
) -> Vec<InlineFolder> {
    let (directory, mut all) = (base_directory(source), vec![]);
    for folder in plan.folders.iter().map(|planned| &planned.path).collect::<BTreeSet<_>>() {
        let volumes = || plan.folders.iter().filter(|planned| planned.path == *folder);
        let partial = volumes().all(|volume| !volume.empty);
        let copies = options.sync || volumes().all(|volume| volume.checks_conflicts);
        let display_path = folder.strip_prefix(&format!("{directory}/")).unwrap_or(folder);
        if let Some((_, uploaded)) = source.folders.iter().find(|(path, _)| join(&directory, path) == *folder) {
            if partial && !copies && !uploaded.chunks.is_empty() {
                plan.notes.push(format!(
                    "skipped {display_path} because its volume is not empty; copy the files anyway with `smartnode up \
                         --sync`"
                ));
            }
            continue;
        }
        let mut current = Manifest::new();
        for (path, content) in bundle.files_in(folder) {
            // Browsers cannot read file modes, so keep the executable bit from the previous upload.
            let was_executable =
                volumes().filter_map(|it| it.copied.as_ref()?.get(path)).any(|it| it.ends_with(EXECUTABLE_SUFFIX));
            let hash = fingerprint(&content.bytes[..], content.is_executable || was_executable);
            current.insert(path.to_owned(), hash.unwrap_or_default());
        }
        if current.is_empty() {
            continue;
        }
        let mut changes = Changes::between(volumes().map(|volume| volume.copied.as_ref()), &current);
        changes.removed.retain(|path| {
            let is_directory = bundle.files_in(&format!("{folder}/{path}")).next().is_some();
            is_relative(path) && !is_directory && !path.split('/').any(|part| BROWSER_SKIPPED_DIRS.contains(&part))
        });
        // An edit inherits placeholders for the files of secrets, which must not replace the real files.
        let is_placeholder = |path: &str| bundle.files.get(path).is_some_and(|file| file.bytes == REDACTED.as_bytes());
        changes.changed.retain(|path, _| !is_edit || !is_placeholder(&format!("{folder}/{path}")));
        let deletes = options.sync && options.sync_delete;
        if partial {
            plan.notes.extend(changes.describe(display_path, copies, deletes));
        }
        changes.removed.retain(|_| deletes);
        if partial && (!copies || (changes.changed.is_empty() && changes.removed.is_empty())) {
            continue;
        }
        for change in plan.changes.iter_mut().filter(|it| it.kind == "volume" && it.action != PlannedAction::Create) {
            if volumes().any(|volume| volume.volume == change.name) {
                (change.action, change.fields) = (PlannedAction::Update, vec!["files".to_owned()]);
            }
        }
        all.push(InlineFolder { folder: folder.clone(), changes, partial });
    }
    all
}

fn is_relative(path: &str) -> bool {
    !path.split('/').any(|part| matches!(part, "" | ".."))
}

/// Stores the folders of a request as chunks, and returns them by absolute path.
pub(crate) async fn store(
    job: &DeployJob<'_>,
    source: &ProjectSource,
    bundle: &FileBundle,
    inline: Vec<InlineFolder>,
) -> Result<FolderUploads> {
    let (mut all, directory) = (BTreeMap::new(), base_directory(source));
    for (path, folder) in &source.folders {
        if let Some(path) = folder.removed.iter().find(|path| !is_relative(path)) {
            return Err(Failure::invalid("removed", path, "a path within the directory"));
        }
        let chunks = parse_chunks(&folder.chunks)?;
        let fingerprints = job.context.store_chunks(folder.fingerprints.as_ref().map(pack).unwrap_or_default()).await?;
        let removed = folder.removed.clone();
        let upload = FolderUpload { chunks, partial: folder.partial, removed, fingerprints, is_update: false };
        all.insert(join(&directory, path), upload);
    }
    for InlineFolder { folder, changes, partial } in inline {
        let archive = build_archive(bundle, &folder, &changes.changed, job.context.now_ms() / 1000);
        let archive = archive.map_err(|error| Failure::malformed("files", &folder, error.to_string()))?;
        let (chunks, fingerprints) =
            (job.context.store_chunks(archive).await?, job.context.store_chunks(pack(&changes.changed)).await?);
        all.insert(folder, FolderUpload { chunks, partial, removed: changes.removed, fingerprints, is_update: false });
    }
    Ok(all)
}

/// Marks the uploads that change a volume in use. Deletions still need `sync`.
pub(crate) fn mark_updates(uploads: &mut FolderUploads, plan: &DeploymentPlan, sync: bool) {
    for planned in plan.folders.iter().filter(|planned| planned.checks_conflicts && !planned.empty) {
        let Some(upload) = uploads.get_mut(&planned.path) else { continue };
        if !sync {
            upload.removed.clear();
        }
        upload.is_update = !upload.chunks.is_empty() || !upload.removed.is_empty();
    }
}

/// A tar archive of the `wanted` files of a folder, owned by root and readable by all. Web servers derive their cache
/// validators from `mtime`, so it must change with the content.
fn build_archive(bundle: &FileBundle, folder: &str, wanted: &Manifest, mtime: u64) -> std::io::Result<Vec<u8>> {
    let (mut archive, mut directories) = (tar::Builder::new(Vec::new()), BTreeSet::new());
    let mut add = |path: &str, kind, mode, bytes: &[u8]| {
        let size = archive.get_ref().len() + bytes.len();
        if size > ARCHIVE_BYTES_MAX {
            let rule =
                format!("a directory of up to {ARCHIVE_BYTES_MAX} bytes as a tar archive, found at least {size}");
            return Err(std::io::Error::other(rule));
        }
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(bytes.len() as u64);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(mtime);
        archive.append_data(&mut header, path, bytes)
    };
    add(".", tar::EntryType::Directory, 0o755, &[])?;
    for (path, content) in bundle.files_in(folder) {
        let Some(hash) = wanted.get(path) else { continue };
        for parent in path.match_indices('/').map(|(at, _)| &path[..at]).filter(|parent| directories.insert(*parent)) {
            add(parent, tar::EntryType::Directory, 0o755, &[])?;
        }
        add(
            path,
            tar::EntryType::Regular,
            if hash.ends_with(EXECUTABLE_SUFFIX) { 0o755 } else { 0o644 },
            &content.bytes,
        )?;
    }
    archive.into_inner()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn implied_directories_count_towards_the_archive_limit() {
        let paths = || (0..300).map(|n| format!("{n:04000}{}", "/a".repeat(40)));
        let files = paths().map(|path| (format!("/p/{path}"), Default::default())).collect();
        let wanted = paths().map(|path| (path, String::new())).collect();
        let error =
            build_archive(&FileBundle { files, ..FileBundle::default() }, "/p", &wanted, 0).map(drop).unwrap_err();
        assert!(error.to_string().contains("33554432 bytes"), "{error}");
    }
}
