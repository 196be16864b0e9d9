//! Chooses the volume that stores each mounted folder. Pure.
//!
//! A folder inside another mounted folder becomes a subpath of the outer folder's volume. Existing data takes
//! precedence: a folder stays in the volume where an earlier `smartnode up` put it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use fabric::model::{VOLUME_BYTES_DEFAULT, VolumeMount};
use smartnode_api_types::types;
use smartnode_compose::files::join;
use smartnode_compose::plan::{Plan, Volume};

/// Records what a cluster volume was created for: for each project, the Compose volume names or folders that it stores.
pub type Claims = BTreeMap<String, BTreeSet<String>>;

/// Whether a mount source is a folder path instead of a volume name.
pub fn is_folder(source: &str) -> bool {
    source.starts_with(['.', '/'])
}

/// The name of the volume in a mount.
pub fn mount_source(mount: &str) -> &str {
    mount.split(':').next().unwrap_or(mount)
}

/// The inputs for choosing each folder's volume.
pub struct Layout<'a> {
    /// The plan for all services of the project.
    pub full_plan: &'a Plan,
    pub directory: &'a str,
    pub volumes: &'a BTreeMap<String, types::Volume>,
    /// The [`Claims`] of each volume, by volume name.
    pub claims: &'a BTreeMap<String, Claims>,
    /// The volumes that the project's services mount now.
    pub in_use: &'a BTreeSet<String>,
}

/// The path of `inner` relative to `outer`; none if it is outside.
pub fn relative_path<'a>(inner: &'a str, outer: &str) -> Option<&'a str> {
    Path::new(inner).strip_prefix(outer).ok()?.to_str()
}

/// Applies the layout that a project gets in an empty cluster.
pub fn nest_folders(plan: &mut Plan) {
    let (full_plan, volumes, claims) = (&plan.clone(), &BTreeMap::new(), &BTreeMap::new());
    Layout { full_plan, directory: "/", volumes, claims, in_use: &BTreeSet::new() }.apply(plan);
}

impl Layout<'_> {
    /// Whether the cluster has a volume for this folder under its planned name.
    pub(crate) fn volume_exists(&self, volume: &Volume) -> bool {
        volume.formerly.values().chain([&volume.name]).filter(|name| self.volumes.contains_key(*name)).any(|name| {
            let claims = self.claims.get(name).filter(|claims| !claims.is_empty());
            claims.is_none_or(|claims| match claims.get(&self.full_plan.project) {
                Some(own) => !own.is_disjoint(&volume.sources) || own.contains(name),
                // Only other projects claim this volume. Version 0.4 let projects collide on one volume, so it still
                // counts if this project currently mounts it.
                None => self.in_use.contains(name),
            })
        })
    }

    /// Chooses the volume that stores `folder`: the existing volume of the innermost folder that contains it, or else
    /// the planned volume of the outermost mounted one.
    pub(crate) fn backing_volume(&self, folder: &str) -> Option<Volume> {
        let contains =
            |volume: &Volume| volume.folder.as_ref().is_some_and(|outer| relative_path(folder, outer).is_some());
        let depth = |volume: &Volume| volume.folder.as_ref().map(String::len);
        let is_usable =
            |volume: &Volume| contains(volume) && (!volume.is_scratch() || depth(volume) == Some(folder.len()));
        let mounted = self.full_plan.volumes.iter().filter(|volume| is_usable(volume)).cloned();
        let claimed = self.claims.iter().filter_map(|(name, claims)| {
            let sources = claims.get(&self.full_plan.project)?.clone();
            let folder = Some(join(self.directory, sources.first().filter(|source| is_folder(source))?));
            Some(Volume { folder, sources, ..Volume::named(name.clone()) })
        });
        // `max_by_key` returns the last of equal elements, so the plan's volume wins a tie.
        let existing = claimed.filter(is_usable).chain(mounted.clone().filter(|volume| self.volume_exists(volume)));
        existing.max_by_key(depth).or_else(|| mounted.min_by_key(depth))
    }

    /// Rewrites the volumes and mounts of a plan.
    pub fn apply(&self, plan: &mut Plan) {
        let mut moved = BTreeMap::new();
        for planned in std::mem::take(&mut plan.volumes) {
            let mut volume =
                self.full_plan.volumes.iter().find(|it| it.name == planned.name).cloned().unwrap_or(planned);
            if let Some(folder) = volume.folder.clone()
                && let Some(storage) = self.backing_volume(&folder).filter(|storage| storage.name != volume.name)
            {
                let subpath = relative_path(&folder, storage.folder.as_deref().unwrap_or_default()).unwrap_or_default();
                moved.insert(volume.name.clone(), (storage.name.clone(), subpath.to_owned()));
                volume = self.with_source_folder(&volume, storage);
            }
            match plan.volumes.iter_mut().find(|it| (&it.name, &it.folder) == (&volume.name, &volume.folder)) {
                Some(existing) => existing.wanted = existing.wanted.max_each(volume.wanted),
                None => plan.volumes.push(volume),
            }
        }
        for text in plan.services.iter_mut().flat_map(|service| &mut service.machine.volumes) {
            if let Some(((source, subpath), mount)) =
                moved.get(mount_source(text)).cloned().zip(VolumeMount::parse(text))
            {
                *text = VolumeMount { source, subpath, ..mount }.to_string();
            }
        }
    }

    /// Returns `storage` with its source set to the outermost mounted folder that contains `inner` and lies within
    /// `storage`. This can differ from the folder that `storage` was created for, if that folder is no longer mounted.
    fn with_source_folder(&self, inner: &Volume, storage: Volume) -> Volume {
        let subpath = |outer: &Volume| {
            relative_path(inner.folder.as_ref()?, outer.folder.as_ref()?)?;
            relative_path(outer.folder.as_ref()?, storage.folder.as_ref()?).map(str::to_owned)
        };
        let enclosing = self.full_plan.volumes.iter().filter_map(|outer| Some((subpath(outer)?, outer)));
        let (subpath, outer) = enclosing.min_by_key(|(subpath, _)| subpath.len()).unwrap_or((String::new(), inner));
        let mut wanted = outer.wanted.max_each(inner.wanted);
        // A small size for the inner folder must not replace the default size of the outer one.
        wanted.size_bytes =
            wanted.size_bytes.filter(|size| outer.wanted.size_bytes.is_some() || *size > VOLUME_BYTES_DEFAULT);
        Volume { subpath, wanted, folder: outer.folder.clone(), filled_from: outer.filled_from.clone(), ..storage }
    }
}
