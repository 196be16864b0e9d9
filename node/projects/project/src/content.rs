//! Finds the folders that can be stored as read-only content instead of in a volume, and rewrites their mounts. Pure.
//!
//! Nested folders are one unit, as in a volume: a writable mount of any of them keeps all in a volume.

use fabric::model::VolumeMount;
use smartnode_compose::plan::{FolderStorage, Plan, Volume};

use crate::layout::{Layout, mount_source, relative_path};

/// An outermost mounted folder in which no service writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadOnlyFolder {
    /// The absolute path.
    pub path: String,
    /// The path in a form that does not depend on where the project is checked out.
    pub source: String,
    /// The name that its volume would have.
    pub name: String,
    /// Whether the folder, and every mounted folder in it, exists on the client's host.
    pub exists: bool,
    /// Whether the file sets `x-folder: content`.
    pub is_forced: bool,
    /// An existing volume that stores files of the folder.
    pub volume: Option<String>,
}

/// The path of a volume's folder within `outer`. `None` if the volume replaces no folder in there.
fn subpath_in<'a>(volume: &'a Volume, outer: &str) -> Option<&'a str> {
    relative_path(volume.folder.as_deref().filter(|_| !volume.is_scratch())?, outer)
}

/// Whether a service of the plan mounts `folder`, or a folder in it.
pub fn mounts_folder(plan: &Plan, folder: &str) -> bool {
    plan.volumes.iter().any(|volume| subpath_in(volume, folder).is_some())
}

/// Replaces the volumes of `folder`, and of the folders in it, with mounts of the image `digest`. Call this before
/// [`Layout::apply`].
pub fn mount_as_content(plan: &mut Plan, folder: &str, digest: &str) {
    for volume in std::mem::take(&mut plan.volumes) {
        let Some(subpath) = subpath_in(&volume, folder).map(str::to_owned) else {
            plan.volumes.push(volume);
            continue;
        };
        for machine in plan.services.iter_mut().map(|service| &mut service.machine) {
            for text in std::mem::take(&mut machine.volumes) {
                match VolumeMount::parse(&text).filter(|mount| mount.source == volume.name) {
                    Some(mount) => {
                        let mount = VolumeMount { source: digest.to_owned(), subpath: subpath.clone(), ..mount };
                        machine.folders.push(mount.to_string());
                    }
                    None => machine.volumes.push(text),
                }
            }
        }
    }
}

impl Layout<'_> {
    /// The read-only folders of the whole project, except those for which the file requests a volume.
    pub fn read_only_folders(&self) -> Vec<ReadOnlyFolder> {
        self.full_plan.volumes.iter().filter_map(|volume| self.read_only_folder(volume)).collect()
    }

    fn read_only_folder(&self, outer: &Volume) -> Option<ReadOnlyFolder> {
        let (plan, path) = (self.full_plan, outer.folder.as_deref().filter(|_| !outer.is_scratch())?);
        let encloses = |other: &Volume| {
            let other = other.folder.as_deref().filter(|_| !other.is_scratch());
            other.is_some_and(|other| other != path && relative_path(path, other).is_some())
        };
        let members: Vec<&Volume> = plan.volumes.iter().filter(|it| subpath_in(it, path).is_some()).collect();
        let is_written = |text: &String| {
            members.iter().any(|member| member.name == mount_source(text))
                && VolumeMount::parse(text).is_none_or(|mount| !mount.read_only)
        };
        let storage = members.iter().filter_map(|member| member.storage).max();
        let wants_volume = match storage {
            Some(storage) => storage == FolderStorage::Volume,
            None => members.iter().any(|member| member.wanted.size_bytes.is_some()),
        };
        let mut mounts = plan.services.iter().flat_map(|service| &service.machine.volumes);
        if wants_volume || plan.volumes.iter().any(encloses) || mounts.any(is_written) {
            return None;
        }
        Some(ReadOnlyFolder {
            path: path.to_owned(),
            source: outer.sources.first()?.clone(),
            name: outer.name.clone(),
            exists: members.iter().all(|member| member.filled_from.is_some()),
            is_forced: storage.is_some(),
            volume: members.iter().find_map(|member| self.existing_volume(member)),
        })
    }

    fn existing_volume(&self, planned: &Volume) -> Option<String> {
        let storage = self.backing_volume(planned.folder.as_deref()?).filter(|it| self.volume_exists(it))?;
        let mut names = [&storage.name].into_iter().chain(storage.formerly.values());
        names.find(|name| self.volumes.contains_key(*name)).cloned()
    }
}
