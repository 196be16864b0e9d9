//! Copies uploaded folders into volumes. A new volume receives the whole folder before any service uses it, and each
//! later `up` copies the changes.
//!
//! Files are written through a running machine that mounts the volume, or else through a temporary *helper* machine.

mod conflicts;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use fabric::Code;
use fabric::model::{Constraint, IDLE_FLAG, SERVICE_LABEL, VolumeMount, node_architecture};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use smartnode_api_types::HIDDEN;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{
    CreateMachine, CreateVolume, Desired, HealthCheck, Machine, MachineSpec, MachineState, PlannedFolder, Restart,
    Volume,
};
use smartnode_compose::plan::{self, Plan, Service};
use smartnode_project::manifest::{self, Manifest};
use smartnode_project::{PROJECT_LABEL, mount_source};

use super::file_stores::store_of;
use super::images::Images;
use super::storage::{Volumes, per_machine_volumes};
use super::uploads::FolderUpload;
use crate::client::{DeployJob, Kind};
use crate::encoding::unpack;

/// Name suffix of the helper machines that fill volumes.
pub(crate) const HELPER_SUFFIX: &str = "-fill";
/// A helper machine only keeps the volume mounted, so it just sleeps.
const HELPER_COMMAND: &str = "/bin/sleep";
const MOUNT_POINT: &str = "/fill";
/// Label on a helper whose volume is already populated. A leftover helper without this label indicates an interrupted
/// initial copy.
const SYNC_LABEL: &str = "sync";
/// Number of directories that one helper creates.
const DIRECTORIES_PER_HELPER: usize = 32;

/// Copies a project's folders into their volumes.
pub(crate) struct VolumeFiller<'a> {
    pub job: DeployJob<'a>,
    /// The plan built from the compose files.
    pub plan: &'a Plan,
    /// Images by service.
    pub images: &'a Images,
    /// The tenant's existing volumes.
    pub existing: &'a Volumes,
    /// The project's existing machines.
    pub machines: &'a [Machine],
}

/// A running machine in which files are written to a volume.
struct Writer {
    machine: String,
    path: String,
    /// Whether the machine was created only for this copy.
    is_helper: bool,
}

impl VolumeFiller<'_> {
    /// Whether a volume still needs its initial copy: it has never been used, or a leftover helper shows that the copy
    /// was interrupted.
    fn needs_fill(&self, volume: &str) -> bool {
        let is_used =
            self.existing.get(volume).is_some_and(|existing| existing.node.is_some() || existing.nfs.is_some());
        let is_filling =
            |helper: &Machine| helper.desired != Desired::Deleted && !helper.spec.labels.contains_key(SYNC_LABEL);
        !is_used || self.leftover_helper(volume).is_some_and(is_filling)
    }

    fn leftover_helper(&self, volume: &str) -> Option<&Machine> {
        self.machines.iter().find(|machine| machine.name == helper_name(volume))
    }

    fn manifest(&self, volume: &str) -> Option<Manifest> {
        unpack(&self.job.context.manifest(volume)).ok()
    }

    /// Describes each folder-backed volume for the deployment plan.
    pub(crate) fn planned_folders(&self) -> Vec<PlannedFolder> {
        let planned = |volume: &plan::Volume| {
            let (name, existing) = (&volume.name, self.existing.get(&volume.name));
            let size = existing.map_or(CreateVolume::named(name).size_bytes, |existing| existing.size_bytes);
            Some(PlannedFolder {
                path: volume.filled_from.clone().or_else(|| volume.folder.clone())?,
                volume: name.clone(),
                volume_id: existing.map(|existing| existing.id.clone()),
                empty: self.needs_fill(name),
                tracked: true,
                checks_conflicts: self.job.context.feature_level() >= SAFE_DEFAULTS_LEVEL,
                copied: self
                    .manifest(name)
                    .filter(|_| !self.needs_fill(name))
                    .map(|all| manifest::subtree(all, &volume.subpath)),
                size_bytes: match (existing, volume.wanted.size_bytes) {
                    (None, Some(wanted)) => wanted,
                    (Some(_), Some(wanted)) if size > 0 => size.max(wanted),
                    _ => size,
                },
                users: self.services_mounting(name).iter().map(|service| service.machine.user.clone()).collect(),
                content: false,
                checksum: None,
            })
        };
        self.plan
            .volumes
            .iter()
            .filter(|volume| !volume.is_per_machine() && !volume.is_scratch())
            .filter_map(planned)
            .collect()
    }

    /// Populates new volumes, and copies changes into existing ones. Below feature level 7, the latter needs `sync`.
    pub(crate) async fn fill_all(&self, folders: &BTreeMap<String, FolderUpload>, sync: bool) -> Result<()> {
        for volume in &self.plan.volumes {
            let Some(folder) = volume.filled_from.as_ref().or(volume.folder.as_ref()) else { continue };
            if let Some(helper) = self.leftover_helper(&volume.name).filter(|_| !self.needs_fill(&volume.name)) {
                self.delete_helper(&helper.name).await?;
            }
            self.fill(volume, folder, folders.get(folder).filter(|_| volume.filled_from.is_some()), sync).await?;
            self.create_subpaths(&volume.name).await?;
        }
        Ok(())
    }

    async fn fill(&self, volume: &plan::Volume, folder: &str, upload: Option<&FolderUpload>, sync: bool) -> Result<()> {
        let (name, empty) = (&volume.name, FolderUpload::default());
        // If a 0.4 node started this sync, its helper lacks `SYNC_LABEL` and must not be mistaken for an unfinished
        // first copy.
        let is_resumed_sync = upload.is_some_and(|upload| upload.partial)
            && self.job.context.has_written("create-machine", &helper_name(name));
        let is_new = self.needs_fill(name) && !is_resumed_sync;
        if is_new && upload.is_none() && volume.filled_from.is_some() {
            self.job.note(format!(
                "volume {name} starts empty because the files of {folder} are not saved with a project version"
            ));
        }
        let upload = upload.unwrap_or(&empty);
        if is_new && upload.partial {
            let message = format!(
                "volume {name} requires a full upload of {folder}, but the request contains only changed files"
            );
            return Err(Failure::new(Code::Conflict, message).hint("retry the command"));
        }
        if upload.chunks.is_empty() && upload.removed.is_empty() {
            return if is_new || !upload.fingerprints.is_empty() {
                self.update_manifest(volume, upload, is_new).await
            } else {
                Ok(())
            };
        }
        if !is_new && !sync && !upload.is_update {
            return Ok(());
        }
        // A crashing machine may have exited since it was listed, so a helper makes a second attempt.
        if let Some(writer) = self.find_running_writer(volume).filter(|_| !self.needs_fill(name))
            && self.copy(&writer, upload).await.is_ok()
        {
            self.update_manifest(volume, upload, is_new).await?;
        } else {
            let mounts = [mount_spec(name, MOUNT_POINT.to_owned(), &volume.subpath)];
            let Some(helper) = self.start_helper(name, &mounts, is_new).await? else { return Ok(()) };
            // On failure, the helper is deliberately left in place. It marks an initial copy as incomplete for the next
            // run.
            self.copy(&helper, upload).await?;
            self.update_manifest(volume, upload, is_new).await?;
            self.release_writer(helper).await?;
        }
        self.job.note(match is_new {
            true => format!("copied {folder} to volume {name}"),
            false => format!("volume {name} synced with {folder}"),
        });
        Ok(())
    }

    async fn copy(&self, writer: &Writer, upload: &FolderUpload) -> Result<()> {
        if !upload.chunks.is_empty() {
            self.job.context.unpack_archive(&writer.machine, &writer.path, &upload.chunks).await?;
        }
        let removed: Vec<String> = upload.removed.iter().map(|path| format!("{}/{path}", writer.path)).collect();
        self.job.context.remove_files(&writer.machine, &removed).await
    }

    /// Updates the volume's manifest after a copy.
    async fn update_manifest(&self, volume: &plan::Volume, upload: &FolderUpload, is_new: bool) -> Result<()> {
        let (name, context, prefix) = (&volume.name, self.job.context, manifest::path_prefix(&volume.subpath));
        let mut files = self.manifest(name).filter(|_| !is_new).unwrap_or_default();
        if !upload.fingerprints.is_empty() {
            let copied: Manifest = unpack(&context.read_chunks(&upload.fingerprints).await?)?;
            files.extend(copied.into_iter().map(|(path, hash)| (format!("{prefix}{path}"), hash)));
        } else if !upload.chunks.is_empty() {
            // The client sent no fingerprints for its archive, so the manifest is no longer reliable.
            return context.set_manifest(name, &[]).await;
        }
        for path in &upload.removed {
            files.remove(&format!("{prefix}{path}"));
        }
        let total = files.len();
        let packed = crate::encoding::pack_manifest(&mut files);
        if files.len() < total {
            self.job.note(format!(
                "volume {name}: too many files to track changes in all of them; {} of {total} are tracked, and the \
                 rest are always treated as changed",
                files.len()
            ));
        }
        context.set_manifest(name, &packed).await
    }

    /// Creates the subpaths of new read-only mounts, as Docker creates missing folders. This needs a writable mount, so
    /// it uses a helper.
    async fn create_subpaths(&self, volume: &str) -> Result<()> {
        let deployed: BTreeSet<&String> = self.machines.iter().flat_map(|machine| &machine.spec.volumes).collect();
        let planned = self.plan.services.iter().flat_map(|service| &service.machine.volumes);
        let new = planned.filter(|text| !deployed.contains(text)).filter_map(|text| VolumeMount::parse(text));
        let new = new.filter(|it| it.source == volume && it.read_only && !it.subpath.is_empty());
        let mounts: Vec<String> =
            new.enumerate().map(|(at, it)| mount_spec(volume, format!("{MOUNT_POINT}/{at}"), &it.subpath)).collect();
        for mounts in mounts.chunks(DIRECTORIES_PER_HELPER) {
            if let Some(helper) = self.start_helper(volume, mounts, false).await? {
                self.release_writer(helper).await?;
            }
        }
        Ok(())
    }

    async fn release_writer(&self, Writer { machine, is_helper, .. }: Writer) -> Result<()> {
        if is_helper {
            self.delete_helper(&machine).await?;
            // Delete the fallback image, which is named after the helper. It exists only if the service's image lacked
            // `/bin/sleep`.
            let _ = self.job.context.delete_image(&machine).await;
        }
        Ok(())
    }

    async fn delete_helper(&self, helper: &str) -> Result<()> {
        self.job.delete(Kind::Machine, helper).await?;
        self.job.wait_gone(helper).await
    }

    fn services_mounting(&self, volume: &str) -> Vec<&Service> {
        let uses = |service: &&Service| service.machine.volumes.iter().any(|mount| mount_source(mount) == volume);
        self.plan.services.iter().filter(uses).collect()
    }

    /// The service that stores its single files in this volume, or did so until this deployment.
    fn store_owner(&self, volume: &str) -> Option<&Service> {
        let user = self.machines.iter().find(|it| store_of(&it.spec.volumes).as_deref() == Some(volume));
        let deployed = user.and_then(|machine| machine.spec.labels.get(SERVICE_LABEL));
        self.plan.services.iter().find(|service| {
            let patterns: BTreeSet<String> = store_of(&service.machine.volumes).into_iter().collect();
            deployed == Some(&service.name)
                || per_machine_volumes(self.existing, &patterns, &BTreeSet::new()).contains(volume)
        })
    }

    /// A running machine of the project that can write to the whole folder.
    fn find_running_writer(&self, volume: &plan::Volume) -> Option<Writer> {
        let running = self
            .machines
            .iter()
            .filter(|it| it.status.state == MachineState::Running && it.desired == Desired::Running);
        running.filter(|it| it.name != helper_name(&volume.name)).find_map(|Machine { name, spec, .. }| {
            let mounts: Vec<VolumeMount> = spec.volumes.iter().filter_map(|text| VolumeMount::parse(text)).collect();
            let target_mount =
                mounts.iter().find(|it| it.source == volume.name && it.subpath == volume.subpath && !it.read_only)?;
            // Skip the machine if another mount is nested inside this one, since files written there would not reach
            // the volume.
            let others =
                spec.tmpfs.iter().chain(spec.files.keys()).chain(spec.secrets.keys()).map(|it| mount_source(it));
            let mut paths = others.chain(mounts.iter().filter(|it| *it != target_mount).map(|it| it.path.as_str()));
            let is_covered = paths.any(|path| Path::new(path).starts_with(&target_mount.path));
            (!is_covered).then(|| Writer { machine: name.clone(), path: target_mount.path.clone(), is_helper: false })
        })
    }

    /// Starts an idle helper machine with these mounts of the volume.
    async fn start_helper(&self, volume: &str, mounts: &[String], is_first_copy: bool) -> Result<Option<Writer>> {
        let mut labels = BTreeMap::from([(PROJECT_LABEL.to_owned(), self.plan.project.clone())]);
        labels.extend((!is_first_copy).then(|| (SYNC_LABEL.to_owned(), "true".to_owned())));
        let job = &self.job;
        let owner = self.store_owner(volume);
        let users = owner.map_or_else(|| self.services_mounting(volume), |owner| vec![owner]);
        // A new volume stays on the helper's node, whose CPU must therefore run the least portable image.
        let images = users.iter().filter_map(|service| self.images.get(&service.key));
        let Some(image) = images.min_by_key(|image| job.context.count_nodes_for(&image.name)) else { return Ok(None) };
        let helper = helper_name(volume);
        let node = if owner.is_some() { None } else { self.preferred_node(&users).await? };
        let architecture = users
            .iter()
            .flat_map(|service| &service.machine.constraints)
            .find(|text| Constraint::architecture(text).is_some())
            .cloned();
        // The image's health check is disabled, since the helper does not run the image's command.
        let spec = MachineSpec {
            entrypoint: Some(vec![HELPER_COMMAND.to_owned()]),
            command: vec!["86400".to_owned()],
            user: "0".to_owned(),
            restart: Restart::Never,
            volumes: mounts.to_vec(),
            labels,
            constraints: architecture.into_iter().collect(),
            health: HealthCheck { test: vec!["NONE".to_owned()], ..HealthCheck::default() },
            node: node.map(Into::into),
            ..MachineSpec::with_image(&image.name)
        };
        job.context.set_phase(&format!("{} volume {volume}", if is_first_copy { "populating" } else { "mounting" }));
        if !job.exists(Kind::Machine, &helper).await? {
            job.create_machine(&CreateMachine { name: helper.clone(), spec, desired: Desired::Running }).await?;
        }
        let mut started = job.wait_running(&helper).await;
        // The helper failed, probably because its image lacks `/bin/sleep`.
        if started.as_ref().is_err_and(|failure| failure.class == Class::Conflict) && self.supply_sleep(&helper).await?
        {
            job.restart_machine(&helper).await?;
            started = job.wait_running(&helper).await;
        }
        started.map_err(|failure| {
            failure.hint(format!("retry the command, or populate the volume manually and delete machine {helper}"))
        })?;
        Ok(Some(Writer { machine: helper, path: MOUNT_POINT.to_owned(), is_helper: true }))
    }

    /// Gives a helper another command that sleeps. Returns `false` if there is none.
    ///
    /// The helper is updated in place. If it were deleted and the deployment then interrupted, the volume would appear
    /// fully populated.
    async fn supply_sleep(&self, helper: &str) -> Result<bool> {
        let job = &self.job;
        // This host's `sleep` is far smaller than a node's binary, but needs this CPU.
        if job.context.architectures().iter().any(|name| name != node_architecture(std::env::consts::ARCH)) {
            job.set_engine_command(helper, IDLE_FLAG).await?;
        } else if job.context.pack_sleep_image(helper).await.is_ok() {
            job.set_machine_image(helper, helper).await?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Chooses the node for a volume that these services mount: the node they are pinned to, or the node of their other
    /// volumes. `None` leaves the choice to the scheduler.
    async fn preferred_node(&self, users: &[&Service]) -> Result<Option<String>> {
        if let Some(node) = users.iter().find_map(|service| service.machine.node.as_ref()) {
            return Ok(Some(node.clone()));
        }
        for mount in users.iter().flat_map(|service| &service.machine.volumes) {
            // Query again, since the previous volume may have just been placed.
            match self.job.find::<Volume>(mount_source(mount)).await {
                Ok(Some(Volume { node: Some(node), .. })) if node != HIDDEN => return Ok(Some(node.to_string())),
                Err(failure) if failure.refusal.code != Code::Invalid => return Err(failure),
                _ => {}
            }
        }
        Ok(None)
    }
}

fn mount_spec(volume: &str, path: String, subpath: &str) -> String {
    VolumeMount { source: volume.to_owned(), path, read_only: false, subpath: subpath.to_owned() }.to_string()
}

/// The name of the machine that fills a volume.
fn helper_name(volume: &str) -> String {
    plan::names::sanitize(&format!("{volume}{HELPER_SUFFIX}"))
}
