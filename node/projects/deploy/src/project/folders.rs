//! Stores read-only folders as images, which any node can fetch, instead of in volumes.
//!
//! The request decides which folders are content, and records the name of each one's image in the project's version. A
//! rollback therefore restores the files too. The deployment creates the images, since that can take minutes.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{VOLUME_BYTES_DEFAULT, folder_image_name};
use fabric::{Code, Digest, human};
use raft_store::state::ProjectVersion;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{DeploymentPlan, Image, InspectedImage, PlannedFolder, ProjectFolder, ProjectSource};
use smartnode_compose::files::join;
use smartnode_compose::plan::{self, Plan};
use smartnode_project::manifest::{self, EXECUTABLE_SUFFIX, Manifest, fingerprint};
use smartnode_project::{Layout, ReadOnlyFolder, mount_as_content, mounts_folder, relative_path};

use super::spec::{LoadedProject, ProjectSpec, StoredFolder, base_directory, compose_error};
use super::storage::{self, Volumes};
use super::uploads::{FolderUpload, InlineFolder};
use super::{claims, images};
use crate::client::DeployJob;
use crate::encoding::unpack;
use crate::existing_service::ExistingService;

const CHECKSUM_BYTES_MAX: usize = 64;
/// Limits for the executable files that a version lists per folder.
const EXECUTABLES_MAX: usize = 128;
const EXECUTABLE_PATH_BYTES_MAX: usize = 255;

/// Stands in a plan for an image that the deployment has yet to create.
pub(super) fn pending_digest() -> String {
    Digest::default().to_string()
}

async fn find_image(job: &DeployJob<'_>, name: &str) -> Result<Option<Image>> {
    Ok(images::find(job, name).await?.filter(|image| image.name == name))
}

/// The folders of an `up` request that are stored as content.
#[derive(Default)]
pub(super) struct Selection {
    /// For [`ProjectSpec::folders`].
    pub stored: BTreeMap<String, StoredFolder>,
    pub planned: Vec<PlannedFolder>,
    /// The folders whose archive this node must build.
    pub inline: Vec<InlineFolder>,
    pub notes: Vec<String>,
}

/// An `up` request, and the project's current state.
pub(super) struct Selector<'a> {
    pub job: DeployJob<'a>,
    pub source: &'a ProjectSource,
    pub loaded: &'a LoadedProject,
    /// The plan for the requested services.
    pub planned: &'a Plan,
    pub services: &'a [ExistingService],
    pub versions: &'a [ProjectVersion],
    /// The version that supplies what the request lacks.
    pub base: Option<&'a ProjectSpec>,
    pub sync: bool,
    pub dry_run: bool,
}

/// Whether a folder stays in its existing volume. That may hold files which exist nowhere else, so only the user
/// converts it.
fn keeps_volume(folder: &ReadOnlyFolder, in_use: &BTreeSet<String>, was_content: bool) -> bool {
    !folder.is_forced && folder.volume.as_ref().is_some_and(|volume| in_use.contains(volume) || !was_content)
}

fn volume_note(folder: &ReadOnlyFolder, volumes: &Volumes, is_kept: bool) -> Option<String> {
    let (volume, source) = (volumes.get(folder.volume.as_ref()?)?, &folder.source);
    let (name, size) = (&volume.name, human::bytes(volume.size_bytes));
    (volume.host_path.is_none() && volume.nfs.is_none()).then(|| match is_kept {
        true => format!(
            "directory {source} is read-only, but stays in volume {name} ({size}); to store only its local files, for \
             any node, add `x-folder: content` to the service"
        ),
        false => format!(
            "directory {source} no longer needs volume {name} ({size}); once this version works, delete it with \
             `smartnode volume delete {name}`"
        ),
    })
}

fn stored_folder(folder: &ReadOnlyFolder, version: Digest, checksum: String, files: Option<&Manifest>) -> StoredFolder {
    let executables = files
        .into_iter()
        .flatten()
        .filter(|(path, hash)| hash.ends_with(EXECUTABLE_SUFFIX) && path.len() <= EXECUTABLE_PATH_BYTES_MAX);
    let executables = executables.map(|(path, _)| path.clone()).take(EXECUTABLES_MAX).collect();
    StoredFolder { image: folder_image_name(&folder.name, version), checksum, executables }
}

impl Selector<'_> {
    /// The specs that may have a folder's files, most relevant first.
    fn earlier_specs(&self) -> Vec<ProjectSpec> {
        let stored = self.versions.iter().rev().filter_map(|version| unpack::<ProjectSpec>(&version.spec).ok());
        self.base.cloned().into_iter().chain(stored).collect()
    }

    pub(super) async fn select(&self) -> Result<Selection> {
        let (job, project, mut selection) = (&self.job, &self.loaded.project, Selection::default());
        if project.services().all(|(_, it)| it.get("volumes").is_none()) {
            return Ok(selection);
        }
        let full_plan = &plan::plan(&self.loaded.bundle, project).map_err(compose_error)?;
        let volumes = &storage::list_volumes(job).await?;
        let names: BTreeSet<String> = full_plan.volumes.iter().map(|volume| volume.name.clone()).collect();
        let claims = &claims::load(job, &full_plan.project, volumes, &names).await?;
        let in_use = &storage::mounted_volumes(self.services);
        let layout = Layout { full_plan, directory: &project.folder, volumes, claims, in_use };
        let (folders, earlier) = (layout.read_only_folders(), self.earlier_specs());
        for folder in &folders {
            let was_content = earlier.first().is_some_and(|spec| spec.folders.contains_key(&folder.source));
            if keeps_volume(folder, in_use, was_content) {
                selection.notes.extend(volume_note(folder, volumes, true));
            } else if self.add(folder, &earlier, &mut selection).await? {
                selection.notes.extend(volume_note(folder, volumes, false));
            } else if folder.is_forced && mounts_folder(self.planned, &folder.path) {
                selection
                    .notes
                    .push(format!("directory {} uses a volume, since its files were not sent", folder.source));
            }
        }
        Ok(selection)
    }

    /// Adds a folder with the files in the request, or else the stored ones. Returns false if there are neither.
    async fn add(&self, folder: &ReadOnlyFolder, earlier: &[ProjectSpec], selection: &mut Selection) -> Result<bool> {
        let mut previous = None;
        for spec in earlier {
            // A deployment may have failed before it created its image.
            if let Some(stored) = spec.folders.get(&folder.source)
                && find_image(&self.job, &stored.image).await?.is_some()
            {
                previous = Some(stored);
                break;
            }
        }
        if !folder.exists && previous.is_none() {
            return Ok(false);
        }
        let stored = match self.uploaded(folder, previous, &mut selection.inline).await? {
            Some(stored) => stored,
            None => match previous {
                Some(previous) => previous.clone(),
                // The client uploads the files once it has seen the plan.
                None if self.dry_run => stored_folder(folder, Digest::default(), String::new(), None),
                None => return Ok(false),
            },
        };
        if mounts_folder(self.planned, &folder.path) {
            // Without a checksum, the client uploads the files again. That repairs an image that no node has.
            let is_available = matches!(self.job.find::<InspectedImage>(&stored.image).await, Ok(Some(_)));
            selection.planned.push(PlannedFolder {
                path: folder.path.clone(),
                volume: folder.name.clone(),
                volume_id: None,
                empty: true,
                tracked: true,
                checks_conflicts: false,
                copied: None,
                size_bytes: VOLUME_BYTES_DEFAULT,
                users: Vec::new(),
                content: true,
                checksum: is_available.then(|| stored.checksum.clone()),
            });
        }
        selection.stored.insert(folder.source.clone(), stored);
        Ok(true)
    }

    /// The version of a folder whose files the request has.
    async fn uploaded(
        &self,
        folder: &ReadOnlyFolder,
        previous: Option<&StoredFolder>,
        inline: &mut Vec<InlineFolder>,
    ) -> Result<Option<StoredFolder>> {
        let sent = sent_folder(self.source, &folder.path);
        if sent.is_some_and(|sent| sent.partial) {
            let message =
                format!("{} requires a full upload, but the request contains only changed files", folder.source);
            return Err(Failure::new(Code::Conflict, message).hint("retry the command"));
        }
        if let Some(sent) = sent.filter(|sent| !sent.chunks.is_empty()) {
            let checksum = sent.checksum.clone().unwrap_or_default();
            if checksum.len() > CHECKSUM_BYTES_MAX {
                return Err(Failure::invalid("checksum", format!("{} bytes", checksum.len()), "up to 64 bytes"));
            }
            let version = Digest::of(sent.chunks.concat().as_bytes());
            return Ok(Some(stored_folder(folder, version, checksum, sent.fingerprints.as_ref())));
        }
        let is_emptied = sent.is_some_and(|sent| sent.fingerprints.is_some());
        // An edit may send a single file, such as a secret, that happens to be in the folder.
        let is_edit = self.base.is_some() && previous.is_some() && !self.sync;
        if !is_emptied && (sent.is_some() || is_edit) {
            return Ok(None);
        }
        let mut files = Manifest::new();
        for (path, file) in self.loaded.bundle.files_in(&folder.path) {
            // Browsers cannot read file modes.
            let is_executable = file.is_executable || previous.is_some_and(|it| it.executables.contains(path));
            files.insert(path.to_owned(), fingerprint(&file.bytes[..], is_executable).unwrap_or_default());
        }
        if files.is_empty() && !is_emptied {
            return Ok(None);
        }
        let version = manifest::checksum(&files);
        let stored = stored_folder(folder, version, version.to_string(), Some(&files));
        if find_image(&self.job, &stored.image).await?.is_none() {
            inline.push(InlineFolder::whole(folder.path.clone(), files));
        }
        Ok(Some(stored))
    }

    /// Rejects a request that would replace a folder's content with an empty volume.
    pub(super) fn check_refilled(&self, plan: &DeploymentPlan) -> Result<()> {
        let last = self.versions.last().filter(|_| !self.dry_run).and_then(|it| unpack::<ProjectSpec>(&it.spec).ok());
        for source in last.iter().flat_map(|spec| spec.folders.keys()) {
            let old = join(&self.loaded.project.folder, source);
            let lacks_files = |new: &PlannedFolder| match sent_folder(self.source, &new.path) {
                Some(sent) => sent.chunks.is_empty() && sent.fingerprints.is_none(),
                None => self.loaded.bundle.files_in(&new.path).next().is_none(),
            };
            let covers =
                |new: &PlannedFolder| relative_path(&old, &new.path).or(relative_path(&new.path, &old)).is_some();
            if plan.folders.iter().any(|new| new.empty && !new.content && covers(new) && lacks_files(new)) {
                let message = format!("directory {source} now needs a volume, but the request lacks its files");
                return Err(
                    Failure::new(Code::Conflict, message).hint("run `smartnode up` on a host that has the directory")
                );
            }
        }
        Ok(())
    }
}

fn sent_folder<'a>(source: &'a ProjectSource, path: &str) -> Option<&'a ProjectFolder> {
    let directory = base_directory(source);
    source.folders.iter().find(|(sent, _)| join(&directory, sent) == path).map(|(_, folder)| folder)
}

/// Mounts the images of a version's folders in its plans.
pub(super) struct Mounter<'a> {
    pub job: DeployJob<'a>,
    pub spec: &'a ProjectSpec,
    pub directory: &'a str,
    /// The uploaded archives, by path. `None` in a dry run, which creates no image.
    pub uploads: Option<&'a BTreeMap<String, FolderUpload>>,
    pub is_rollback: bool,
}

impl Mounter<'_> {
    pub(super) async fn apply(&self, plan: &mut Plan, full_plan: &mut Plan) -> Result<()> {
        for (source, stored) in &self.spec.folders {
            let path = join(self.directory, source);
            let digest = match mounts_folder(plan, &path) {
                true => self.provide(source, &path, &stored.image).await?,
                false => pending_digest(),
            };
            mount_as_content(plan, &path, &digest);
            mount_as_content(full_plan, &path, &digest);
        }
        Ok(())
    }

    /// Creates a folder's image if its files were uploaded, and returns the digest.
    async fn provide(&self, source: &str, path: &str, name: &str) -> Result<String> {
        let job = &self.job;
        if let Some(upload) = self.uploads.and_then(|all| all.get(path)).filter(|it| !it.chunks.is_empty()) {
            job.context.set_phase(&format!("storing directory {source}"));
            job.context.pack_folder(name, &upload.chunks).await?;
        }
        match find_image(job, name).await? {
            Some(image) => {
                job.note(format!("directory {source} ({}) is stored as image {name}", human::bytes(image.size_bytes)));
                Ok(image.digest)
            }
            None if self.uploads.is_none() && !self.is_rollback => Ok(pending_digest()),
            None => {
                Err(Failure::new(Code::NotFound, format!("the files of {source} in that version are no longer stored"))
                    .hint("run `smartnode up` on a host that has the directory"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::storage::tests::{plan_of, volumes_named};
    use super::*;

    fn read_only(services: &str, existing: &[&str]) -> Vec<ReadOnlyFolder> {
        let (full_plan, volumes) = (&plan_of(&format!("services: {services}")), &volumes_named(existing));
        let (claims, in_use) = (&BTreeMap::new(), &BTreeSet::new());
        Layout { full_plan, directory: "/shop", volumes, claims, in_use }.read_only_folders()
    }

    #[test]
    fn only_folders_without_writers_or_volume_settings_are_content() {
        for (services, expected) in [
            ("{a: {image: x, volumes: ['./s:/s:ro', './s/t:/t:ro', './u:/u', '/tmp:/tmp:ro']}}", vec!["./s"]),
            ("{a: {image: x, volumes: ['./s:/s:ro']}, b: {image: x, volumes: ['./s:/s']}}", vec![]),
            ("{a: {image: x, volumes: ['./s:/s:ro', './s/t:/t']}}", vec![]),
            ("{a: {image: x, volumes: ['./s:/s', './s/t:/t:ro']}}", vec![]),
            ("{a: {image: x, volumes: ['./s:/s:ro'], x-folder: volume}}", vec![]),
            ("{a: {image: x, volumes: ['./s:/s:ro'], x-size: 1GiB}}", vec![]),
            ("{a: {image: x, volumes: ['./s:/s:ro', './u:/u'], x-size: 1GiB, x-folder: content}}", vec!["./s"]),
        ] {
            let found: Vec<String> = read_only(services, &[]).into_iter().map(|it| it.source).collect();
            assert_eq!(found, expected, "{services}");
        }
    }

    #[test]
    fn an_existing_volume_stays_until_the_file_converts_it() {
        let (unused, services) = (BTreeSet::new(), "{a: {image: x, volumes: ['./s:/s:ro', './s/t:/t:ro']}}");
        assert!(!keeps_volume(&read_only(services, &["shop-other"])[0], &unused, false));
        for name in ["shop-s", "shop-s-t", "shop-a-from-s"] {
            let folder = read_only(services, &[name]).remove(0);
            assert!(keeps_volume(&folder, &unused, false), "{name}");
            assert!(keeps_volume(&folder, &BTreeSet::from([name.to_owned()]), true), "a failed conversion");
            assert!(!keeps_volume(&folder, &unused, true), "a completed conversion");
            assert!(!keeps_volume(&ReadOnlyFolder { is_forced: true, ..folder }, &unused, false));
        }
    }

    #[test]
    fn nested_folders_mount_one_image() {
        let mut plan = plan_of("services: {a: {image: x, volumes: ['./s:/s:ro', './u:/u', './s/t:/t:ro']}}");
        mount_as_content(&mut plan, "/shop/s", "0a");
        let machine = &plan.services[0].machine;
        assert_eq!(machine.folders, ["0a:/s:ro", "0a:/t:ro:subpath=t"]);
        assert_eq!(machine.volumes, ["shop-u:/u"]);
        assert_eq!(plan.volumes.len(), 1);
    }
}
