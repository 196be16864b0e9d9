//! Completes requested specs with the defaults that preserve data: volumes for the directories that the image declares,
//! and the policy for node failures.

use fabric::model::{MachineRecord, MachineSpec, Name, OnLoss, Restart, ServiceRecord};
use fabric::{Code, Digest, MachineId, NodeId};
use raft_store::policies::units::DRILL_LABEL;
use smartnode_api_types::backend::{Liveness, Result, SITE_SUBJECT_PREFIX, Write};
use smartnode_api_types::failure::Failure;
use smartnode_cluster::liveness;
use smartnode_project::{image_volume_mounts, mount_source};

use crate::agent::Agent;

/// Maximum number of images in `Agent::declared_volumes`.
const CACHED_IMAGES_MAX: usize = 256;

/// A request for a machine or service.
#[derive(Clone, Copy)]
pub struct SpecOwner<'a> {
    pub write: &'a Write,
    pub tenant: &'a Name,
    pub name: &'a Name,
}

impl SpecOwner<'_> {
    /// Whether the spec has its final volumes. A deployment has planned them, and another site or a drill copies a spec
    /// whose volumes must match the original's.
    fn has_final_volumes(&self, spec: &MachineSpec) -> bool {
        let caller = &self.write.caller;
        // The subject of a user at another site continues after the site's name.
        let is_site = caller.subject.strip_prefix(SITE_SUBJECT_PREFIX).is_some_and(|site| site.parse::<Name>().is_ok());
        caller.fence.is_some() || is_site || spec.labels.contains_key(DRILL_LABEL)
    }
}

/// The mounts that `spec` lacks for the `declared` directories.
fn missing_mounts(name: &Name, declared: &[String], spec: &MachineSpec) -> Vec<String> {
    let options = &spec.options;
    let in_memory = options.tmpfs.iter().chain(options.files.keys()).chain(options.secrets.keys());
    let folders = options.folders.iter().map(|mount| mount_path(mount));
    let other_paths: Vec<&str> = in_memory.map(|mount| mount_source(mount)).chain(folders).collect();
    image_volume_mounts(name.as_str(), declared, &options.volumes, &other_paths)
}

fn mount_path(mount: &str) -> &str {
    mount.split(':').nth(1).unwrap_or(mount)
}

/// Rejects an update that adds one of the image's `mounts` where machines with the `current` spec write to their disks.
pub(super) fn check_files_stay(name: &Name, current: &MachineSpec, mounts: &[String]) -> Result<()> {
    let is_on_disk = |mount: &&String| !missing_mounts(name, &[mount_path(mount).to_owned()], current).is_empty();
    mounts.iter().find(is_on_disk).map_or(Ok(()), |mount| Err(data_on_disk_error(name, mount)))
}

fn data_on_disk_error(name: &Name, mount: &str) -> Failure {
    let path = mount_path(mount);
    let message =
        format!("{name} has no volume at {path}, and the update would replace its files there with a new volume");
    Failure::new(Code::Loss, message).hint(format!(
        "save the data with `smartnode machine cp -a MACHINE:{path}/. DIR`, repeat the update with `-v '{mount}'`, and \
         copy the data back"
    ))
}

/// Rejects an update that would hide the files on a machine's disk behind a volume at `/`.
pub(super) fn check_disk_stays(machine: &MachineRecord, spec: &MachineSpec) -> Result<()> {
    let gains_volume = machine.spec.options.root_disk().is_none() && spec.options.root_disk().is_some();
    if !gains_volume || machine.epoch == 0 {
        return Ok(());
    }
    let message = format!("cannot mount a volume at / in machine {}: its files would be lost", machine.name);
    Err(Failure::new(Code::Loss, message)
        .hint("create another machine with that volume, and copy the files with `smartnode machine cp`"))
}

impl Agent {
    /// The directories that an image declares with `VOLUME`.
    async fn declared_volumes(&self, image: Digest) -> Result<Vec<String>> {
        let cached = self.declared_volumes.lock().get(&image).cloned();
        if let Some(declared) = cached {
            return Ok(declared);
        }
        let holders = self.cluster.image_sources(image);
        let declared = match self.images.store().inspect_local_or_remote(image, holders).await {
            Ok(details) => details.config.volumes,
            Err(refusal) => {
                // A node that is cut off reports that as the cause.
                self.cluster.ledger().linearizable().await?;
                return Err(refusal.into());
            }
        };
        let mut cache = self.declared_volumes.lock();
        if cache.len() >= CACHED_IMAGES_MAX {
            cache.clear();
        }
        cache.insert(image, declared.clone());
        Ok(declared)
    }

    /// The mounts that a requested spec lacks. `image` is `None` to resolve the spec's image name.
    async fn image_mounts(
        &self,
        owner: SpecOwner<'_>,
        spec: &MachineSpec,
        image: Option<Digest>,
    ) -> Result<Vec<String>> {
        let ledger = self.cluster.ledger();
        if !ledger.read(|state| state.has_safe_defaults()) || owner.has_final_volumes(spec) || spec.options.is_vm() {
            return Ok(Vec::new());
        }
        let key = (owner.tenant.clone(), spec.image.clone());
        let resolve = || image.or_else(|| ledger.read(|state| state.images.get(&key).map(|record| record.digest)));
        if resolve().is_none() {
            // The image may just have been added through another node.
            ledger.linearizable().await?;
        }
        // The ledger rejects an unknown image.
        let Some(image) = resolve() else { return Ok(Vec::new()) };
        Ok(missing_mounts(owner.name, &self.declared_volumes(image).await?, spec))
    }

    /// Completes the spec of a standalone machine. Only a new disk gets volumes, since they would hide existing files.
    pub(super) async fn apply_machine_defaults(
        &self,
        owner: SpecOwner<'_>,
        id: MachineId,
        spec: &mut MachineSpec,
        has_new_disk: bool,
    ) -> Result<()> {
        // A one-off command, as from `run --like`, is deleted with its disk, and must leave no volumes.
        let is_one_off = spec.restart == Restart::Never && spec.options.on_loss == OnLoss::Wait;
        // The image's volumes do not count here: a machine that was created without volumes waits for its node.
        self.cluster.ledger().read(|state| state.resolve_on_loss(spec));
        if has_new_disk && !is_one_off {
            let mounts = self.image_mounts(owner, spec, None).await?;
            // With the id in its name, a volume never passes to a later machine of the same name.
            spec.options.volumes.extend(mounts.iter().map(|mount| mount.replacen('#', &id.short(), 1)));
        }
        Ok(())
    }

    /// Whether a machine of the service has started on a node that may be alive.
    fn has_live_disks(&self, service: &ServiceRecord) -> bool {
        let nodes: Vec<NodeId> = self.cluster.ledger().read(|state| {
            let placements = service.members.keys().filter_map(|id| state.machines.get(id)?.placement);
            placements.filter(|at| at.confirmed && state.nodes.contains_key(&at.node)).map(|at| at.node).collect()
        });
        nodes.into_iter().any(|node| liveness(&self.cluster, node).0 != Liveness::Down)
    }

    /// Adds the image's volumes to the template of a new service.
    ///
    /// # Errors
    /// Fails if no node can describe the image.
    pub async fn add_service_volumes(&self, owner: SpecOwner<'_>, template: &mut MachineSpec) -> Result<()> {
        let mounts = self.image_mounts(owner, template, None).await?;
        template.options.volumes.extend(mounts);
        Ok(())
    }

    /// Adds the image's volumes to the next template of `service`. `image` is `None` to resolve the image name.
    ///
    /// # Errors
    /// Also fails if the current machines have such a directory on their disks.
    pub async fn update_service_volumes(
        &self,
        owner: SpecOwner<'_>,
        service: &ServiceRecord,
        template: &mut MachineSpec,
        image: Option<Digest>,
    ) -> Result<()> {
        let mounts = match self.image_mounts(owner, template, image).await {
            // After a restore, no node may have the image yet. The service must stay configurable.
            Err(_) if image == Some(service.image) && !self.has_live_disks(service) => Vec::new(),
            mounts => mounts?,
        };
        if !service.members.is_empty() && service.spec.job.is_none() {
            check_files_stay(owner.name, &service.spec.machine, &mounts)?;
        }
        template.options.volumes.extend(mounts);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_inside_any_mount_get_no_volume() {
        let name: Name = "db".parse().unwrap();
        let mut spec = MachineSpec::new(name.clone());
        spec.options.volumes = vec!["own:/srv:ro".into()];
        spec.options.tmpfs = vec!["/run:size=1m".into()];
        spec.options.folders = vec![format!("{}:/etc/db:ro", Digest([1; 32]))];
        let declared = ["/srv/files", "/run", "/etc/db/conf.d", "/var/lib/db/"].map(str::to_owned);
        assert_eq!(missing_mounts(&name, &declared, &spec), ["db-at-var-lib-db-#:/var/lib/db"]);
    }

    #[test]
    fn new_volume_may_replace_a_mount_but_no_directory_on_the_disk() {
        let name: Name = "db".parse().unwrap();
        let mut current = MachineSpec::new(name.clone());
        let mounts = ["db-at-data-#:/data".to_owned()];
        assert!(check_files_stay(&name, &current, &mounts).is_err());
        current.options.tmpfs = vec!["/data".into()];
        assert!(check_files_stay(&name, &current, &mounts).is_ok());
    }
}
