//! A project's volumes: names, sizes, copies, and the volumes that images declare. `up` resolves them before it changes
//! any service.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Code;
use fabric::human;
use fabric::model::{InlineFile, round_volume_size};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use raft_store::state::ProjectVersion;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{
    CreateVolume, PlannedAction, PlannedChange, SnapshotSchedule, UpdateSnapshotSchedule, UpdateVolume, Volume,
    VolumeReplication, VolumeVerification,
};
use smartnode_compose::plan::names::per_machine_volume;
use smartnode_compose::plan::{self, Plan, Replication, Service, SnapshotOptions, VolumeOptions};
use smartnode_project::{image_volume_mounts, mount_source};

use super::images::Images;
use super::spec::with_location;
use super::steps::{desired_service, service_patch};
use super::view::planned_services;
use crate::client::DeployJob;
use crate::existing_service::ExistingService;

/// The volumes of the tenant, by name.
pub(crate) type Volumes = BTreeMap<String, Volume>;

pub(crate) async fn list_volumes(job: &DeployJob<'_>) -> Result<Volumes> {
    Ok(job.list::<Volume>(None).await?.into_iter().map(|volume| (volume.name.clone(), volume)).collect())
}

/// Whether each machine of the service has its own volume for this mount.
fn is_per_machine(mount: &str) -> bool {
    mount_source(mount).contains('#')
}

/// Before version 0.4, each service had its own volume for a mounted folder. If such volumes exist, rewrites the plan
/// to keep using them. `all_volumes` holds the planned volumes of the whole project.
pub(crate) fn keep_legacy_volumes(plan: &mut Plan, all_volumes: &[plan::Volume], existing: &Volumes) {
    for volume in std::mem::take(&mut plan.volumes) {
        let planned = all_volumes.iter().find(|planned| planned.name == volume.name).unwrap_or(&volume);
        let mut legacy = planned.formerly.clone();
        legacy.retain(|_, name| existing.contains_key(name));
        let first = legacy.values().next().filter(|_| !existing.contains_key(&volume.name)).cloned();
        let Some(first) = first else {
            plan.volumes.push(volume);
            continue;
        };
        let mut used = BTreeSet::new();
        for service in &mut plan.services {
            let name = legacy.get(&service.key).unwrap_or(&first);
            for mount in service.machine.volumes.iter_mut().filter(|mount| mount_source(mount) == volume.name) {
                *mount = format!("{name}{}", &mount[volume.name.len()..]);
                used.insert(name.clone());
            }
        }
        plan.volumes.extend(used.into_iter().map(|name| plan::Volume { name, ..volume.clone() }));
    }
}

/// Adds the volumes that an image declares. Paths inside another mount of the service are skipped.
fn add_image_volumes(service: &mut Service, declared: &[String]) -> Vec<plan::Volume> {
    let machine = &service.machine;
    let others = machine.tmpfs.iter().chain(machine.files.keys()).chain(machine.secrets.keys());
    let other_paths: Vec<&str> = others.map(|mount| mount_source(mount)).collect();
    let mounts = image_volume_mounts(&service.name, declared, &machine.volumes, &other_paths);
    let planned = |mount: &String| plan::Volume {
        wanted: service.unnamed,
        ..plan::Volume::named(mount_source(mount).to_owned())
    };
    let added = mounts.iter().map(planned).collect();
    service.machine.volumes.extend(mounts);
    added
}

/// The paths at which a service's `deployed` mounts have the volumes of an image. They stay mounted even if the new
/// image does not declare them. `earlier` has the services of earlier files, whose anonymous volumes have such names too.
fn kept_image_paths(service: &Service, deployed: &[&str], earlier: &[Service]) -> Vec<String> {
    let definitions = earlier.iter().filter(|it| it.name == service.name);
    let from_file: Vec<&str> = definitions.flat_map(|it| &it.machine.volumes).map(|it| mount_source(it)).collect();
    let prefix = format!("{}-at-", service.name);
    let mut paths = vec![];
    for (name, path) in deployed.iter().filter_map(|mount| mount.split_once(':')) {
        let is_generated = name.starts_with(&prefix) || name == per_machine_volume(&service.name, path);
        let is_image_volume = is_generated && is_per_machine(name) && !from_file.contains(&name);
        let mut folders = service.machine.folders.iter().filter_map(|mount| mount.split(':').nth(1));
        let is_in_folder = folders.any(|folder| std::path::Path::new(path).starts_with(folder));
        if is_image_volume && !is_in_folder && !path.contains(':') && path != InlineFile::STORE_PATH {
            paths.push(path.to_owned());
        }
    }
    paths
}

/// Fails if a service that is created again would start without a volume that it had. Only the deleted service's spec
/// had the volume's path. `planned` has the volumes of the whole project.
fn check_former_volumes(service: &Service, planned: &[plan::Volume], existing: &Volumes) -> Result<()> {
    let machine = &service.machine;
    let mounts = machine.volumes.iter().chain(&machine.folders).filter_map(|mount| mount.split(':').nth(1));
    let paths = mounts.chain(machine.tmpfs.iter().map(|mount| mount_source(mount))).chain([InlineFile::STORE_PATH]);
    let mut used: BTreeSet<String> = paths.map(|path| per_machine_volume(&service.name, path)).collect();
    used.extend(machine.volumes.iter().map(|mount| mount_source(mount).to_owned()));
    used.extend(planned.iter().map(|volume| volume.name.clone()));
    let expanded = per_machine_volumes(existing, &used, &BTreeSet::new());
    let own = per_machine_volumes(existing, &BTreeSet::new(), &BTreeSet::from([service.name.clone()]));
    let Some(volume) = own.difference(&expanded).find(|name| !used.contains(*name)) else { return Ok(()) };
    let message = format!(
        "service {} would start without its volume {volume}, whose path neither the image nor the file declares",
        service.name
    );
    Err(Failure::new(Code::Invalid, message).hint(format!(
        "to keep the data, add that path to the service's `volumes`; to discard it, run `smartnode volume delete \
         {volume}`"
    )))
}

/// The services in the files that may be deployed: those of the last working version, and of all later ones.
fn recent_services(project: &str, versions: &[ProjectVersion]) -> Vec<Service> {
    let first = versions.iter().rposition(|version| version.succeeded).unwrap_or(0);
    versions[first..].iter().flat_map(|version| planned_services(project, version)).collect()
}

pub(super) fn mounts_of(deployed: &ExistingService) -> Vec<&str> {
    let mounts = deployed.spec["machine"]["volumes"].as_array();
    mounts.into_iter().flatten().filter_map(|mount| mount.as_str()).collect()
}

/// The names of the volumes that existing services mount.
pub(crate) fn mounted_volumes(services: &[ExistingService]) -> BTreeSet<String> {
    services.iter().flat_map(mounts_of).map(|mount| mount_source(mount).to_owned()).collect()
}

/// Guards data on machine disks that a newly added per-machine volume would replace. If the service is otherwise
/// unchanged, drops the new volumes from its plan. If its machines must be replaced anyway, returns the paths whose
/// data would be lost.
fn protect_disk_data(
    service: &mut Service,
    deployed: &ExistingService,
    (image, digest): (&str, &str),
) -> serde_json::Result<Vec<String>> {
    let mounts = mounts_of(deployed);
    let is_new = |mount: &String| is_per_machine(mount) && !mounts.contains(&mount.as_str());
    let mut before = service.clone();
    before.machine.volumes.retain(|mount| !is_new(mount));
    let new: Vec<String> = service.machine.volumes.iter().filter(|mount| is_new(mount)).cloned().collect();
    if new.is_empty() || deployed.machines.is_empty() {
        return Ok(vec![]);
    }
    if deployed.image_digest == digest && service_patch(&deployed.spec, &desired_service(&before, image)?).is_none() {
        *service = before;
        return Ok(vec![]);
    }
    Ok(new.iter().filter_map(|mount| mount.split(':').nth(1)).map(str::to_owned).collect())
}

/// The findings of [`resolve`].
#[derive(Debug, Default)]
pub(crate) struct StorageReport {
    /// Data on machine disks that is lost when the machines are replaced, as `MACHINE:PATH`.
    pub losses: Vec<String>,
    /// Notes for the user.
    pub notes: Vec<String>,
}

/// Adapts a plan's volumes to the cluster's state. `all_volumes` covers all services of the project.
pub(crate) fn resolve(
    plan: &mut Plan,
    all_volumes: &[plan::Volume],
    existing: &Volumes,
    images: &Images,
    before: &[ExistingService],
    versions: &[ProjectVersion],
    level: u32,
) -> Result<StorageReport> {
    keep_legacy_volumes(plan, all_volumes, existing);
    let mut report = StorageReport::default();
    let deployed = |service: &Service| before.iter().find(|deployed| deployed.name == service.name);
    let has_machine_volumes = before.iter().flat_map(mounts_of).any(is_per_machine);
    let earlier = if has_machine_volumes { recent_services(&plan.project, versions) } else { vec![] };
    for service in &mut plan.services {
        let config = images.get(&service.key).and_then(|image| image.config.as_ref());
        let declared: Vec<String> = match config {
            Some(config) => {
                let mounts = deployed(service).map(mounts_of).unwrap_or_default();
                kept_image_paths(service, &mounts, &earlier).into_iter().chain(config.volumes.clone()).collect()
            }
            // The image is unreadable, so keep the service's current volumes.
            None => {
                let own = deployed(service).into_iter().flat_map(mounts_of).filter(|mount| is_per_machine(mount));
                own.filter_map(|mount| mount.split(':').nth(1)).map(str::to_owned).collect()
            }
        };
        plan.volumes.extend(add_image_volumes(service, &declared));
        if level >= SAFE_DEFAULTS_LEVEL && config.is_some() && deployed(service).is_none() {
            check_former_volumes(service, all_volumes, existing)?;
        }
    }
    for service in &mut plan.services {
        let (Some(deployed), Some(image)) = (deployed(service), images.get(&service.key)) else { continue };
        let paths = protect_disk_data(service, deployed, (&image.name, &image.digest));
        let paths = paths.map_err(|error| Failure::internal(error.to_string()))?;
        report.losses.extend(paths.into_iter().map(|path| format!("{}:{path}", deployed.machines[0].name)));
    }
    Ok(report)
}

/// Expands a planned volume to its cluster volume names, one per replica for a per-machine volume. Returns none for the
/// per-machine volumes of an `every_node` service, which are created along with the machines.
pub(crate) fn volume_names(volume: &plan::Volume, plan: &Plan) -> Vec<String> {
    let is_user = |service: &&Service| service.machine.volumes.iter().any(|mount| mount_source(mount) == volume.name);
    let Some(user) = plan.services.iter().find(is_user) else { return vec![] };
    match (volume.is_per_machine(), user.every_node) {
        (false, _) => vec![volume.name.clone()],
        (true, false) => (1..=user.replicas).map(|number| volume.name.replace('#', &number.to_string())).collect(),
        (true, true) => vec![],
    }
}

/// A request that makes a volume match the compose files.
enum VolumeAction {
    Create(CreateVolume),
    Update(UpdateVolume),
}

/// The changes that give `existing`, or a new volume, the configured mode, verification, throttling, growth and
/// snapshots.
fn changed_settings(wanted: VolumeOptions, existing: Option<&Volume>) -> UpdateVolume {
    let schedule = |options: SnapshotOptions| {
        let SnapshotOptions { every_ms, keep, keep_hourly, keep_daily, keep_weekly, group } = options;
        let schedule = SnapshotSchedule { every_ms, keep, keep_hourly, keep_daily, keep_weekly, group, last_ms: None };
        if options.is_off() { UpdateSnapshotSchedule::off() } else { schedule.as_update() }
    };
    let mode = |mode: Replication| match mode {
        Replication::Async => VolumeReplication::Async,
        Replication::Sync => VolumeReplication::Sync,
        Replication::Strict => VolumeReplication::Strict,
    };
    let replication = existing.and_then(|it| it.replication).unwrap_or_default();
    let verify = existing.and_then(|it| it.verify).unwrap_or(VolumeVerification::Background);
    let throttle = existing.and_then(|it| it.throttle).unwrap_or(true);
    let limit = existing.and_then(|it| it.grow_to_bytes).unwrap_or(0);
    let current =
        existing.and_then(|it| it.snapshot_schedule).map_or(UpdateSnapshotSchedule::off(), |it| it.as_update());
    UpdateVolume {
        replication: wanted.replication.map(mode).filter(|it| *it != replication),
        verify: wanted.verify_first.map(VolumeVerification::new).filter(|it| *it != verify),
        throttle: wanted.throttle.filter(|it| *it != throttle),
        grow_to_bytes: wanted.grow_to_bytes.map(round_volume_size).filter(|it| *it != limit),
        snapshot_schedule: wanted.snapshots.map(schedule).filter(|it| *it != current),
        ..UpdateVolume::default()
    }
}

/// A volume's copy count, apart from what a protection declaration or default has set.
fn own_copies(volume: &Volume) -> Option<u32> {
    if volume.managed_copies { volume.stated_copies } else { Some(volume.copies_wanted) }
}

/// Whether `x-copies: 0` yields to the copy that the mode from `x-protect` needs.
fn keeps_declared_copy(plan: &Plan, volume: &plan::Volume, existing: &Volume) -> bool {
    let has_declared_mode = plan.protection.replication.is_some() && volume.wanted.replication.is_none();
    volume.wanted.copies == Some(0) && has_declared_mode && existing.wants_synchronous()
}

/// Records `x-copies: 0`, which creating a volume does not distinguish from no count, so that defaults add no copy.
async fn decline_default_copies(job: &DeployJob<'_>, plan: &Plan, existing: &Volumes) -> Result<()> {
    let declining = plan.volumes.iter().filter(|volume| !volume.external && volume.wanted.copies == Some(0));
    let is_open = |it: &Volume| it.stated_copies.is_none() && it.host_path.is_none() && it.nfs.is_none();
    let names: Vec<String> = declining.flat_map(|volume| volume_names(volume, plan)).collect();
    for name in names {
        if !existing.get(&name).is_some_and(is_open) {
            continue;
        }
        match job.update_volume(&name, &UpdateVolume { copies: Some(0), ..UpdateVolume::default() }).await {
            // The `deployer` role cannot change volumes, and this one has no copies now.
            Err(failure) if failure.class == Class::Denied => {}
            updated => drop(updated?),
        }
    }
    Ok(())
}

/// Lists the requests that create folder volumes and apply configured sizes and copy counts, as `(planned volume,
/// cluster name, action)`.
fn volume_actions<'a>(plan: &'a Plan, existing: &Volumes) -> Vec<(&'a plan::Volume, String, VolumeAction)> {
    let mut all = vec![];
    for volume in plan.volumes.iter().filter(|volume| !volume.external) {
        let is_folder = volume.folder.is_some() || volume.filled_from.is_some();
        let VolumeOptions { size_bytes, copies, max_loss_ms, .. } = volume.wanted;
        let max_loss = max_loss_ms.map(|ms| match ms {
            VolumeOptions::ANY_LOSS => fabric::model::MaxLoss::Any.to_string(),
            ms => fabric::model::MaxLoss::Millis(ms).to_string(),
        });
        let (size, copies) = (size_bytes.map(round_volume_size), copies.and_then(|copies| u32::try_from(copies).ok()));
        for name in volume_names(volume, plan) {
            let settings = changed_settings(volume.wanted, existing.get(&name));
            let action = match existing.get(&name) {
                None if volume.wanted == VolumeOptions::default() && !is_folder => continue,
                None => {
                    let UpdateVolume { replication, verify, throttle, grow_to_bytes, snapshot_schedule, .. } = settings;
                    let new = CreateVolume {
                        replication,
                        verify,
                        throttle,
                        grow_to_bytes,
                        snapshot_schedule,
                        ..CreateVolume::named(&name)
                    };
                    let (size_bytes, copies) = (size.unwrap_or(new.size_bytes), copies.unwrap_or_default());
                    VolumeAction::Create(CreateVolume { size_bytes, copies, max_loss: max_loss.clone(), ..new })
                }
                Some(existing) if existing.host_path.is_some() || existing.nfs.is_some() => continue,
                Some(existing) => VolumeAction::Update(UpdateVolume {
                    size_bytes: size.filter(|size| *size > existing.size_bytes),
                    copies: copies.filter(|copies| {
                        Some(*copies) != own_copies(existing) && !keeps_declared_copy(plan, volume, existing)
                    }),
                    max_loss: max_loss.clone().filter(|_| max_loss != existing.max_loss),
                    ..settings
                }),
            };
            if !matches!(&action, VolumeAction::Update(update) if *update == UpdateVolume::default()) {
                all.push((volume, name, action));
            }
        }
    }
    all
}

/// The planned volume changes. Adds a note for each volume that would have to shrink.
pub(crate) fn planned_changes(plan: &Plan, existing: &Volumes, notes: &mut Vec<String>) -> Result<Vec<PlannedChange>> {
    let changed = volume_actions(plan, existing);
    let mut changes = vec![];
    for volume in &plan.volumes {
        if volume.external && !existing.contains_key(&volume.name) {
            // Fail now, since mounting a missing external volume would silently create an empty one.
            let failure = Failure::new(Code::NotFound, format!("volume {} not found", volume.name));
            let failure = failure.hint(format!("smartnode volume create {}", volume.name));
            return Err(with_location(&["volumes", &volume.name], "", failure));
        }
        for name in volume_names(volume, plan) {
            let current = existing.get(&name).map(|existing| existing.size_bytes);
            // A volume that grows automatically is expected to exceed its initial size.
            let is_fixed = existing.get(&name).is_none_or(|existing| existing.grow_to_bytes.is_none());
            let wanted = volume.wanted.size_bytes.map(round_volume_size).filter(|_| is_fixed);
            if let Some((current, size)) = current.zip(wanted).filter(|(current, size)| size < current) {
                let (current, size) = (human::bytes(current), human::bytes(size));
                notes.push(format!("volume {name} cannot shrink to {size}; keeping {current}"));
            }
            let action = match current {
                None => PlannedAction::Create,
                Some(_) if changed.iter().any(|(_, changed, _)| *changed == name) => PlannedAction::Update,
                Some(_) => PlannedAction::Keep,
            };
            let change = PlannedChange::new(action, "volume", name);
            if !changes.contains(&change) {
                changes.push(change);
            }
        }
    }
    Ok(changes)
}

/// Reduces an action's copies to those that the cluster has nodes for, so that one file serves sites of any size.
/// Returns the requested count if it was reduced.
fn limit_copies(action: &mut VolumeAction, current: u32, copies_max: u32) -> Option<u32> {
    match action {
        VolumeAction::Create(new) if new.copies > copies_max => Some(std::mem::replace(&mut new.copies, copies_max)),
        VolumeAction::Update(update) if update.copies > Some(copies_max) => {
            std::mem::replace(&mut update.copies, (copies_max > current).then_some(copies_max))
        }
        _ => None,
    }
}

/// Removes and returns the synchronous mode of an action, for a volume that cannot have a copy.
fn take_synchronous_mode(action: &mut VolumeAction) -> Option<VolumeReplication> {
    let mode = match action {
        VolumeAction::Create(new) => &mut new.replication,
        VolumeAction::Update(update) => &mut update.replication,
    };
    mode.take_if(|mode| *mode != VolumeReplication::Async)
}

/// Creates folder volumes, and applies the configured sizes and copies.
pub(crate) async fn reconcile(job: &DeployJob<'_>, plan: &Plan, existing: &mut Volumes) -> Result<()> {
    let copies_max = u32::try_from(job.context.node_count().saturating_sub(1)).unwrap_or(u32::MAX);
    for (volume, name, mut action) in volume_actions(plan, existing) {
        let current = existing.get(&name).map_or(0, |volume| volume.copies_wanted);
        if let Some(wanted) = limit_copies(&mut action, current, copies_max) {
            job.note(format!(
                "warning: too few nodes for x-copies: {wanted} of volume {name}, so it gets fewer; run `up` again after \
                 adding nodes"
            ));
        }
        if copies_max == 0
            && current == 0
            && let Some(mode) = take_synchronous_mode(&mut action)
        {
            job.note(format!(
                "warning: volume {name} is not replicated, because x-replication: {mode} needs a second node"
            ));
        }
        if matches!(&action, VolumeAction::Update(update) if *update == UpdateVolume::default()) {
            continue;
        }
        let updated = match &action {
            VolumeAction::Create(new) => job.create_volume(new).await,
            VolumeAction::Update(update) => job.update_volume(&name, update).await,
        };
        let updated = updated.map_err(|failure| with_location(&["volumes", &volume.name], "", failure))?;
        if matches!(action, VolumeAction::Update(_)) {
            let (size, copies) = (human::bytes(updated.size_bytes), updated.copies_wanted);
            job.note(format!(
                "volume {name} set to {size} with {copies} {}",
                if copies == 1 { "copy" } else { "copies" }
            ));
        }
        if let VolumeAction::Update(UpdateVolume { max_loss: Some(max_loss), .. }) = &action {
            job.note(format!("maximum loss of volume {name} set to {max_loss}"));
        }
        if let VolumeAction::Update(UpdateVolume { replication: Some(mode), .. }) = &action {
            job.note(format!("replication of volume {name} set to {mode}"));
        }
        for warning in [updated.max_loss_warning(), updated.commit_latency_note()].into_iter().flatten() {
            job.note(warning);
        }
        existing.insert(name, updated);
    }
    decline_default_copies(job, plan, existing).await
}

/// Reports the mode changes that still wait for a restart after the rollout. `before` has the volumes as [`reconcile`]
/// left them.
pub(crate) async fn report_pending_modes(job: &DeployJob<'_>, plan: &Plan, before: &Volumes) {
    let names: BTreeSet<String> = plan.volumes.iter().flat_map(|volume| volume_names(volume, plan)).collect();
    for name in names {
        if before.get(&name).and_then(Volume::pending_replication_note).is_some()
            && let Ok(volume) = job.current_volume(&name).await
            && let Some(note) = volume.pending_replication_note()
        {
            job.note(note);
        }
    }
}

/// Creates the named volumes that are still missing, so that the project's ownership can be recorded before a service
/// writes to them.
pub(crate) async fn create_named(job: &DeployJob<'_>, plan: &Plan, existing: &Volumes) -> Result<()> {
    for volume in
        plan.volumes.iter().filter(|it| !it.sources.is_empty() && !it.external && !existing.contains_key(&it.name))
    {
        match job.create_volume(&CreateVolume::named(&volume.name)).await {
            // The `deployer` role cannot create volumes directly. The volume is then created when a machine first
            // mounts it.
            Err(failure) if failure.class == Class::Denied => {}
            created => created.map(drop).map_err(|failure| with_location(&["volumes", &volume.name], "", failure))?,
        }
    }
    Ok(())
}

/// Whether `text` is the machine part of a per-machine volume name: a number or a short node id.
fn is_machine_suffix(text: &str) -> bool {
    let is_id = text.len() == 10 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id || (!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Finds the existing per-machine volumes of `services`, including those no longer mounted. `patterns` are volume names
/// with `#` in place of the machine number.
pub(crate) fn per_machine_volumes(
    existing: &Volumes,
    patterns: &BTreeSet<String>,
    services: &BTreeSet<String>,
) -> BTreeSet<String> {
    let matches_pattern = |name: &str| {
        patterns.iter().filter_map(|pattern| pattern.split_once('#')).any(|(first, last)| {
            name.strip_prefix(first).and_then(|rest| rest.strip_suffix(last)).is_some_and(is_machine_suffix)
        })
    };
    let belongs_to = |name: &str, service: &String| {
        let path = name.strip_prefix(service.as_str()).and_then(|rest| rest.strip_prefix("-at-"));
        path.and_then(|path| path.rsplit_once('-')).is_some_and(|(_, number)| is_machine_suffix(number))
    };
    let names = existing
        .keys()
        .filter(|name| matches_pattern(name) || services.iter().any(|service| belongs_to(name, service)));
    names.cloned().collect()
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};
    use smartnode_compose::LoadOptions;

    use super::*;

    pub(crate) fn plan_of(text: &str) -> Plan {
        let disk: BTreeMap<String, String> = [("/shop/compose.yaml".to_owned(), text.to_owned())].into();
        let options = LoadOptions { cwd: "/shop".into(), ..LoadOptions::default() };
        let project = smartnode_compose::load(&disk, smartnode_compose::find_sources(&disk, options).unwrap()).unwrap();
        plan::plan(&disk, &project).unwrap()
    }

    pub(crate) fn volumes_named(names: &[&str]) -> Volumes {
        let volume = |name: &&str| {
            let volume = json!({
                "tenant": "default", "name": name, "id": "0a", "size_bytes": 1, "ready": true, "copies_wanted": 0,
                "every_ms": 1, "copies": [], "machines": [], "created_ms": 1, "revision": 1,
            });
            ((*name).to_owned(), serde_json::from_value(volume).unwrap())
        };
        names.iter().map(volume).collect()
    }

    #[test]
    fn project_from_0_3_keeps_its_folder_volumes() {
        let text = "services: {a: {image: x, volumes: ['./data:/data']}, b: {image: x, volumes: ['./data:/srv:ro']}}";
        let mounts_with = |names: &[&str]| {
            let mut plan = plan_of(text);
            let all_volumes = plan.volumes.clone();
            keep_legacy_volumes(&mut plan, &all_volumes, &volumes_named(names));
            let mounts: Vec<String> =
                plan.services.iter().flat_map(|service| service.machine.volumes.clone()).collect();
            (mounts, plan.volumes.len())
        };
        let expected = |a: &str, b: &str| vec![format!("{a}:/data"), format!("{b}:/srv:ro")];
        let (own_a, own_b) = ("shop-a-from-data", "shop-b-from-data");
        assert_eq!(mounts_with(&[]), (expected("shop-data", "shop-data"), 1));
        assert_eq!(mounts_with(&["shop-data", own_a]), (expected("shop-data", "shop-data"), 1));
        assert_eq!(mounts_with(&[own_a]), (expected(own_a, own_a), 1), "b sees the files of a");
        assert_eq!(mounts_with(&[own_a, own_b]), (expected(own_a, own_b), 2));
    }

    #[test]
    fn image_volumes_are_added_unless_already_mounted() {
        let text =
            "services: {db: {image: x, volumes: ['data:/var/lib/db'], tmpfs: [/run], x-size: 1GiB}}\nvolumes: {data: }";
        let mut plan = plan_of(text);
        let declared = ["/var/lib/db/data", "/var/lib", "/run", "/logs/", "/proc/x", "/", "/a/../b"].map(str::to_owned);
        let added = add_image_volumes(&mut plan.services[0], &declared);
        let mounts = &plan.services[0].machine.volumes;
        assert_eq!(mounts[..], ["shop-data:/var/lib/db", "shop-db-at-var-lib-#:/var/lib", "shop-db-at-logs-#:/logs"]);
        assert_eq!((added.len(), added[0].wanted.size_bytes), (2, Some(1 << 30)));
        plan.services[0].replicas = 2;
        assert_eq!(volume_names(&added[1], &plan), ["shop-db-at-logs-1", "shop-db-at-logs-2"]);
    }

    #[test]
    fn image_volumes_stay_mounted_but_volumes_removed_from_the_file_do_not() {
        let earlier = plan_of("services: {db: {image: x, volumes: [/cache]}}").services;
        let mut service = plan_of("services: {db: {image: y}}").services.remove(0);
        let deployed = [
            "shop-db-at-cache-#:/cache",
            "shop-named:/named",
            "logs-#:/logs",
            "shop-db-at-data-#:/data",
            "shop-db-at--mounted-files-#:/.mounted-files",
        ];
        let kept = kept_image_paths(&service, &deployed, &earlier);
        add_image_volumes(&mut service, &kept);
        assert_eq!(service.machine.volumes, ["shop-db-at-data-#:/data"]);
    }

    #[test]
    fn recreated_service_does_not_start_without_its_former_volume() {
        let existing = volumes_named(&["shop-db-at-data-1", "shop-db-at--mounted-files-1", "shop-web-at-x-1"]);
        let is_accepted = |keys: &str, declared: &str| {
            let volumes = "volumes: {new: , old: {name: shop-db-at-data-1}}";
            let mut service = plan_of(&format!("services: {{db: {{image: x, {keys}}}}}\n{volumes}")).services.remove(0);
            add_image_volumes(&mut service, &[declared.to_owned()]);
            check_former_volumes(&service, &[], &existing).is_ok()
        };
        assert!(!is_accepted("user: '5'", "/other"));
        assert!(is_accepted("user: '5'", "/data"));
        for keys in ["volumes: [/data]", "volumes: ['new:/data']", "volumes: ['old:/old']", "tmpfs: [/data]"] {
            assert!(is_accepted(keys, "/other"), "{keys}");
        }
    }

    #[test]
    fn replication_mode_changes_only_if_the_file_sets_another() {
        let requested = |keys: &str, existing: &Volumes| {
            let volumes = format!("volumes: {{d: {{x-copies: 1, {keys}}}}}");
            let plan = plan_of(&format!("services: {{a: {{image: x, volumes: ['d:/d']}}}}\n{volumes}"));
            let action = volume_actions(&plan, existing).pop().map(|it| it.2);
            action.and_then(|action| match action {
                VolumeAction::Create(new) => new.replication,
                VolumeAction::Update(update) => update.replication,
            })
        };
        assert_eq!(requested("x-replication: strict", &Volumes::new()), Some(VolumeReplication::Strict));
        let mut existing = volumes_named(&["shop-d"]);
        assert_eq!(requested("x-replication: async", &existing), None);
        existing.get_mut("shop-d").unwrap().replication = Some(VolumeReplication::Sync);
        assert_eq!(requested("x-replication: async", &existing), Some(VolumeReplication::Async));
        assert_eq!(requested("x-replication: sync", &existing), None);
        assert_eq!(requested("x-size: 1GiB", &existing), None);
    }

    #[test]
    fn machine_disk_data_is_never_lost_silently() {
        let service = |text: &str| plan_of(text).services.remove(0);
        let old = service("services: {db: {image: x}}");
        let machine = json!({ "name": "shop-db-1", "state": "running", "ready": true, "template": 1 });
        let deployed = json!({
            "name": "shop-db", "spec": desired_service(&old, "x").unwrap().spec, "image_digest": "0a", "template": 1, "wanted": 1, "ready": 1,
            "rollout": { "state": "done", "since_ms": 1 }, "machines": [machine],
        });
        let deployed: ExistingService = serde_json::from_value(deployed).unwrap();
        let mut same = service("services: {db: {image: x, volumes: [/data]}}");
        assert_eq!(protect_disk_data(&mut same, &deployed, ("x", "0a")).unwrap(), Vec::<String>::new());
        assert_eq!(same.machine.volumes, old.machine.volumes, "it stays as it is");
        let mut changed = service("services: {db: {image: x, volumes: [/data], user: '5'}}");
        assert_eq!(protect_disk_data(&mut changed, &deployed, ("x", "0a")).unwrap(), ["/data"]);
        let gone = ExistingService { machines: vec![], spec: Value::Null, ..deployed };
        assert_eq!(protect_disk_data(&mut changed, &gone, ("x", "0a")).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn per_machine_volumes_are_found_by_suffix() {
        let names = ["shop-web-at-a-1", "shop-web-at-a-0a0b0c0d0e", "shop-web-at-a", "logs-2", "logs-x", "shop-db-1"];
        let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<String>>();
        let found = per_machine_volumes(&volumes_named(&names), &set(&["logs-#"]), &set(&["shop-web", "shop-db"]));
        assert_eq!(found, set(&["logs-2", "shop-web-at-a-0a0b0c0d0e", "shop-web-at-a-1"]));
    }
}
