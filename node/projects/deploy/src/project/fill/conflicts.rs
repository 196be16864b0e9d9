//! Refuses a deployment that would replace files which a service has changed.
//!
//! Three versions of a file are compared: the last deployed one, the one in the cluster, and the new one. A file that
//! cannot be read fails the deployment, since it may have changed.
//!
//! A machine keeps a single file that it has written to, whatever content is deployed. The check therefore protects the
//! local edit of such a file, and `--overwrite` leaves a marker in the store.

use std::collections::BTreeSet;

use fabric::human::count;
use fabric::model::{InlineFile, SERVICE_LABEL};
use fabric::{Code, Digest};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{Desired, Machine, MachineState};
use smartnode_compose::plan::{self, Service};
use smartnode_project::conflicts::{downloads, is_conflict, lookup, parent};
use smartnode_project::manifest::{self, Fingerprinter, Manifest};

use super::{MOUNT_POINT, VolumeFiller, Writer, mount_spec};
use crate::archive_scan::ArchiveScan;
use crate::client::DeployJob;
use crate::project::file_stores::{parse_files, store_of};
use crate::project::storage::volume_names;
use crate::project::uploads::{FolderUpload, FolderUploads};

/// Maximum number of files that the error lists.
const LISTED_MAX: usize = 10;

/// The single files that a deployment changes in one store.
struct StoreChange {
    store: String,
    /// The running machine that mounts the store.
    writer: Option<Writer>,
    /// The files with their new content.
    files: Vec<(InlineFile, Vec<u8>)>,
}

/// A tar archive of the markers that allow this content to replace a machine's writes.
fn marker_archive(files: &[(InlineFile, Vec<u8>)]) -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut add = |path: &str, kind: tar::EntryType, mode: u32, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(bytes.len() as u64);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        archive.append_data(&mut header, path, bytes)
    };
    add(".", tar::EntryType::Directory, 0o755, &[])?;
    for (file, content) in files {
        let digest = Digest::of(content).to_string();
        add(&file.overwrite_marker_path(), tar::EntryType::Regular, 0o600, digest.as_bytes())?;
    }
    archive.into_inner()
}

fn fingerprint_of(content: &[u8]) -> String {
    let mut fingerprinter = Fingerprinter::default();
    fingerprinter.push(content);
    fingerprinter.finish()
}

fn conflict_failure(files: &[String]) -> Failure {
    let listed: Vec<String> = files.iter().take(LISTED_MAX).map(|it| it.replace(char::is_control, "?")).collect();
    let more = if files.len() > LISTED_MAX { ", ..." } else { "" };
    let message = format!(
        "the deployment would discard changes that services made to {}: {}{more}; no file or service was changed",
        count(files.len(), "file"),
        listed.join(", ")
    );
    Failure::new(Code::Conflict, message).hint(
        "to keep a change, download the file with `smartnode machine cp` and deploy that; to replace the files, \
         repeat the command with --overwrite",
    )
}

impl VolumeFiller<'_> {
    /// Fails if copying `folders` or deploying the single files of `services` would discard a service's changes.
    pub(crate) async fn check_conflicts(
        &self,
        folders: &FolderUploads,
        services: &[&Service],
        is_rollback: bool,
    ) -> Result<()> {
        if self.job.context.feature_level() < SAFE_DEFAULTS_LEVEL {
            return Ok(());
        }
        let mut conflicts = vec![];
        for volume in self.plan.volumes.iter().filter(|volume| !self.needs_fill(&volume.name)) {
            let upload = volume.filled_from.as_ref().and_then(|folder| folders.get(folder));
            if let Some(upload) = upload.filter(|upload| upload.is_update) {
                conflicts.extend(self.folder_conflicts(volume, upload).await?);
            }
        }
        // A deployer may change single files, but not open sessions. It learns only which of those files differ.
        let member = self.job.context.as_member();
        let reader = VolumeFiller { job: DeployJob { context: &*member, ..self.job }, ..*self };
        for service in services {
            conflicts.extend(reader.store_conflicts(service, is_rollback).await?);
            conflicts.extend(reader.memory_conflicts(service).await?);
        }
        if conflicts.is_empty() { Ok(()) } else { Err(conflict_failure(&conflicts)) }
    }

    /// Allows the changed single files of `services` to replace their machines' writes at the next start.
    pub(crate) async fn allow_overwrites(&self, services: &[&Service]) -> Result<()> {
        if self.job.context.feature_level() < SAFE_DEFAULTS_LEVEL {
            return Ok(());
        }
        // A deployer may change single files, but not open sessions.
        let member = self.job.context.as_member();
        let filler = VolumeFiller { job: DeployJob { context: &*member, ..self.job }, ..*self };
        for service in services {
            for change in self.store_changes(service) {
                filler.write_markers(change).await?;
            }
        }
        Ok(())
    }

    async fn write_markers(&self, change: StoreChange) -> Result<()> {
        let StoreChange { store, writer, mut files } = change;
        files.retain(|(file, _)| !file.read_only);
        if files.is_empty() {
            return Ok(());
        }
        let context = self.job.context;
        let archive = marker_archive(&files).map_err(|error| Failure::internal(error.to_string()))?;
        let chunks = context.store_chunks(archive).await?;
        // A crashing machine may have exited since it was listed, so a helper makes a second attempt.
        if let Some(writer) = writer
            && context.unpack_archive(&writer.machine, &writer.path, &chunks).await.is_ok()
        {
            return Ok(());
        }
        let mounts = [mount_spec(&store, MOUNT_POINT.to_owned(), "")];
        let Some(helper) = self.start_helper(&store, &mounts, false).await? else {
            return Err(Failure::internal(format!(
                "failed to write to volume {store}: no service has an image for it"
            )));
        };
        let written = context.unpack_archive(&helper.machine, &helper.path, &chunks).await;
        self.release_writer(helper).await?;
        written
    }

    async fn folder_conflicts(&self, volume: &plan::Volume, upload: &FolderUpload) -> Result<Vec<String>> {
        // The request's own fingerprints are optional, and may omit files.
        let malformed =
            |error: std::io::Error| Failure::new(Code::Invalid, format!("invalid directory archive: {error}"));
        let mut scan = ArchiveScan::new("", None);
        for chunk in &upload.chunks {
            scan.push(&self.job.context.read_chunks(&[*chunk]).await?).map_err(malformed)?;
        }
        let new = scan.finish().map_err(malformed)?;
        let paths: BTreeSet<String> = new.keys().chain(&upload.removed).cloned().collect();
        // Without a manifest, every file that differs from the new one is a conflict.
        let deployed = manifest::subtree(self.manifest(&volume.name).unwrap_or_default(), &volume.subpath);
        let current = self.read_volume(&volume.name, &volume.subpath, self.find_running_writer(volume), &paths).await?;
        let mut conflicts = vec![];
        for path in &paths {
            if is_conflict(lookup(&deployed, path), lookup(&current, path), lookup(&new, path)) {
                conflicts.push(format!("{path} in volume {}", volume.name));
            }
        }
        Ok(conflicts)
    }

    fn machines_of(&self, service: &Service) -> Vec<&Machine> {
        let is_own = |machine: &&Machine| machine.spec.labels.get(SERVICE_LABEL) == Some(&service.name);
        self.machines.iter().filter(is_own).filter(|machine| machine.desired != Desired::Deleted).collect()
    }

    /// The service's existing stores, each with the files that may change in it.
    fn store_changes(&self, service: &Service) -> Vec<StoreChange> {
        let machines = self.machines_of(service);
        let mut stores: BTreeSet<String> = machines.iter().filter_map(|it| store_of(&it.spec.volumes)).collect();
        // After `down`, the stores have no machines.
        if let Some(pattern) = store_of(&service.machine.volumes) {
            stores.extend(volume_names(&plan::Volume::named(pattern), self.plan));
        }
        let mut changes = vec![];
        for store in stores.iter().filter(|store| !self.needs_fill(store)) {
            let user = machines.iter().find(|it| store_of(&it.spec.volumes).as_ref() == Some(store));
            let mut files = parse_files(&service.machine.files);
            if let Some(user) = user {
                let running = parse_files(&user.spec.files);
                files.retain(|(new, content)| match running.iter().find(|(old, _)| old.path == new.path) {
                    Some((old, old_content)) if !old.read_only => new.read_only || old_content != content,
                    _ => !new.read_only,
                });
            }
            let writer = user.filter(|it| it.status.state == MachineState::Running).map(|it| Writer {
                machine: it.name.clone(),
                path: InlineFile::STORE_PATH.to_owned(),
                is_helper: false,
            });
            changes.push(StoreChange { store: store.clone(), writer, files });
        }
        changes
    }

    /// The single files whose content changes, and that the service has written to in its stores.
    async fn store_conflicts(&self, service: &Service, is_rollback: bool) -> Result<Vec<String>> {
        let mut conflicts = vec![];
        for StoreChange { store, writer, mut files } in self.store_changes(service) {
            // A rollback has no local edit, and hides writes only if it makes the file read-only.
            files.retain(|(file, _)| file.read_only || !is_rollback);
            let paths: BTreeSet<String> =
                files.iter().flat_map(|(file, _)| [file.stored_path(), file.deployed_path()]).collect();
            let found = self.read_volume(&store, "", writer, &paths).await?;
            for (file, content) in &files {
                let new = fingerprint_of(content);
                let deployed = lookup(&found, &file.deployed_path());
                let is_replaced = file.read_only || deployed != Some(new.as_str());
                if is_replaced && is_conflict(deployed, lookup(&found, &file.stored_path()), Some(&new)) {
                    conflicts.push(format!("{} in volume {store}", file.path));
                }
            }
        }
        Ok(conflicts)
    }

    /// The files that a machine without a store has changed in memory. Adding the store replaces that machine.
    async fn memory_conflicts(&self, service: &Service) -> Result<Vec<String>> {
        let mut conflicts = vec![];
        if store_of(&service.machine.volumes).is_none() {
            return Ok(conflicts);
        }
        let planned = parse_files(&service.machine.files);
        for machine in self.machines_of(service) {
            if machine.status.state != MachineState::Running || store_of(&machine.spec.volumes).is_some() {
                continue;
            }
            for (file, deployed) in parse_files(&machine.spec.files).into_iter().filter(|(it, _)| !it.read_only) {
                let Some((_, new)) = planned.iter().find(|(new, _)| new.path == file.path) else { continue };
                let path = file.path.trim_start_matches('/');
                let found = self.read_files(&machine.name, "", &BTreeSet::from([path.to_owned()])).await?;
                if is_conflict(Some(&fingerprint_of(&deployed)), lookup(&found, path), Some(&fingerprint_of(new))) {
                    conflicts.push(format!("{} in machine {}", file.path, machine.name));
                }
            }
        }
        Ok(conflicts)
    }

    /// The fingerprints of those `paths` that exist in a volume's directory `subpath`.
    async fn read_volume(
        &self,
        volume: &str,
        subpath: &str,
        running: Option<Writer>,
        paths: &BTreeSet<String>,
    ) -> Result<Manifest> {
        if paths.is_empty() {
            return Ok(Manifest::new());
        }
        // A crashing machine may have exited since it was listed, so a helper makes a second attempt.
        if let Some(writer) = running
            && let Ok(found) = self.read_files(&writer.machine, &writer.path, paths).await
        {
            return Ok(found);
        }
        let mounts = [mount_spec(volume, MOUNT_POINT.to_owned(), subpath)];
        let Some(helper) = self.start_helper(volume, &mounts, false).await? else {
            return Err(Failure::internal(format!("failed to read volume {volume}: no service has an image for it")));
        };
        let found = self.read_files(&helper.machine, &helper.path, paths).await;
        self.release_writer(helper).await?;
        found
    }

    /// The fingerprints of those `paths` that exist below the directory `root` of a running machine.
    async fn read_files(&self, machine: &str, root: &str, paths: &BTreeSet<String>) -> Result<Manifest> {
        self.job.context.set_phase(&format!("comparing files in machine {machine}"));
        let mut found = Manifest::new();
        for path in downloads(paths) {
            let source = if path.is_empty() { format!("{root}/.") } else { format!("{root}/{path}") };
            let scan = ArchiveScan::new(parent(path), Some(paths));
            found.extend(self.job.context.scan_files(machine, &source, scan).await?);
        }
        Ok(found)
    }
}
