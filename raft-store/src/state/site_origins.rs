//! Which volumes, secrets and images another site may use as its own.
//!
//! Sites refer to these resources by name, and unrelated ones may have equal names. The entry that creates a resource for
//! a site's deployment or standby records that origin, and the site's later writes need it. Requests of that site's users
//! are not restricted, since they name their target. A local write ends the origin, and local use suspends it.

use std::collections::BTreeSet;

use fabric::model::{Desired, ImageRecord, MachineSpec, Name, SecretRef, ServiceChange, VolumeMount};
use fabric::{Code, Digest, NodeId, Refusal, reason};

use super::{PolicyRecord, State, changed_records};
use crate::command::{
    Actor, Command, ImageAction, Policy, PolicyKey, PolicyKind, SITE_ORIGIN_LABEL, SITE_SAFETY_LEVEL, SecretCommand,
    ServiceCommand, SiteGroup,
};
use crate::policies::units::{Unit, UnitKind};

const VOLUME: &str = "volume";
const SECRET: &str = "secret";
const IMAGE: &str = "image";

fn origin_key(tenant: &Name, kind: &str, name: &Name) -> PolicyKey {
    PolicyKey::new(PolicyKind::SiteOrigin, Some(tenant), &format!("{kind}/{name}"))
}

/// The site that makes a request on its own behalf. The subjects of its users are longer, and do not parse.
fn acting_site(actor: &Actor) -> Option<Name> {
    actor.subject.strip_prefix("site ")?.parse().ok()
}

fn labelled_site(spec: &MachineSpec) -> Option<Name> {
    spec.labels.get(SITE_ORIGIN_LABEL)?.parse().ok()
}

fn image_and_secrets(tenant: &Name, spec: &MachineSpec) -> Vec<PolicyKey> {
    let secrets = spec.options.secrets.values().filter_map(|text| SecretRef::parse(text));
    secrets.map(|it| origin_key(tenant, SECRET, &it.name)).chain([origin_key(tenant, IMAGE, &spec.image)]).collect()
}

/// Whether a mount refers to this volume, for any replica number or short node id.
fn may_mount(mount: &VolumeMount, volume: &Name) -> bool {
    let Some((prefix, suffix)) = mount.source.split_once('#') else { return mount.source == volume.as_str() };
    let is_node =
        |text: &str| text.len() == NodeId::default().short().len() && text.bytes().all(|it| it.is_ascii_hexdigit());
    let middle = volume.as_str().strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
    middle.is_some_and(|text| text.parse::<u32>().is_ok() || is_node(text))
}

/// Whether a spec uses a secret or image, or writes to a volume.
fn depends_on(spec: &MachineSpec, kind: &str, name: &Name) -> bool {
    match kind {
        VOLUME => spec.options.mounts().any(|mount| !mount.read_only && may_mount(&mount, name)),
        SECRET => spec.options.secrets.values().filter_map(|text| SecretRef::parse(text)).any(|it| it.name == *name),
        _ => spec.image == *name,
    }
}

/// A service or standalone machine that depends on a resource.
struct Dependent {
    name: Name,
    /// The site that deploys it or has its primary; `None` for this site.
    site: Option<Name>,
}

fn service_spec(command: &ServiceCommand) -> Option<&MachineSpec> {
    match command {
        ServiceCommand::Create(request) | ServiceCommand::Change { change: ServiceChange::Spec(request), .. } => {
            Some(&request.spec.machine)
        }
        _ => None,
    }
}

/// Whether a command writes a job that no deployment maintains. Such a job may mount the volumes of its unit's groups.
fn is_unit_job(command: &ServiceCommand) -> bool {
    let (ServiceCommand::Create(request) | ServiceCommand::Change { change: ServiceChange::Spec(request), .. }) =
        command
    else {
        return false;
    };
    request.spec.job.is_some() && labelled_site(&request.spec.machine).is_none()
}

impl State {
    pub(super) fn has_site_safety(&self) -> bool {
        self.settings.feature_level >= SITE_SAFETY_LEVEL
    }

    fn origins(&self, key: &PolicyKey) -> Option<&[Name]> {
        if let Policy::SiteOrigin(sites) = &self.policies.get(key)?.policy { Some(sites) } else { None }
    }

    fn set_origins(&mut self, key: PolicyKey, sites: Vec<Name>) {
        let (policy, revision) = (Policy::SiteOrigin(sites), self.revision());
        let record = PolicyRecord { key: key.clone(), policy, set_by: None, watermark: 0, problem: None, revision };
        self.policies.insert(key, record.into());
    }

    /// Specs can outlive the secrets and images that they name.
    fn resource_exists(&self, key: &PolicyKey) -> bool {
        let (Some(tenant), Some((kind, name))) = (&key.tenant, key.name.split_once('/')) else { return false };
        name.parse::<Name>().is_ok_and(|name| match kind {
            VOLUME => self.volume_by_name(tenant, &name).is_some(),
            SECRET => self.secret(tenant, &name).is_some(),
            _ => self.images.contains_key(&(tenant.clone(), name)),
        })
    }

    fn dependents(&self, tenant: &Name, kind: &str, name: &Name) -> Vec<Dependent> {
        let services = self.services_of(tenant).map(|service| (&service.name, &service.spec.machine));
        let standalone =
            self.machines_of(tenant).filter(|it| it.desired != Desired::Deleted && self.service_of(it.id).is_none());
        let workloads = services.chain(standalone.map(|machine| (&machine.name, &machine.spec)));
        let mut found = Vec::new();
        for (workload, spec) in workloads.filter(|(_, spec)| depends_on(spec, kind, name)) {
            let group = self.site_group_of(tenant, workload).and_then(|record| record.site_group());
            let primary = group.filter(|it| !it.ownership.phase.is_owner()).map(|it| it.site.clone());
            let unit = self.service(tenant, workload).and_then(|service| self.standby_unit_of(service));
            let primary = primary.or(unit.filter(|it| !it.ownership.phase.is_owner()).map(|it| it.site.clone()));
            found.push(Dependent { name: workload.clone(), site: primary.or_else(|| labelled_site(spec)) });
        }
        found
    }

    fn require_origin(&self, site: &Name, tenant: &Name, kind: &str, name: &Name) -> Result<(), Refusal> {
        let key = origin_key(tenant, kind, name);
        if !self.has_site_safety() || !self.resource_exists(&key) {
            return Ok(());
        }
        let refusal = if self.origins(&key).is_none_or(|sites| !sites.contains(site)) {
            Refusal::new(Code::Exists, reason!(NotFromSite, kind, name, site))
        } else if let Some(other) = self.dependents(tenant, kind, name).iter().find(|it| it.site.as_ref() != Some(site))
        {
            Refusal::new(Code::InUse, reason!(SharedWithSite, kind, name, other.name, site))
        } else {
            return Ok(());
        };
        Err(refusal.hint(reason!(RenameForSite, kind)))
    }

    /// Checks that a site may change a secret's value.
    ///
    /// # Errors
    /// `EXISTS` if the secret has another origin, and `IN_USE` if a workload of another site depends on it.
    pub fn check_site_secret(&self, site: &Name, tenant: &Name, name: &Name) -> Result<(), Refusal> {
        self.require_origin(site, tenant, SECRET, name)
    }

    /// Checks that a site may store an image under a name. Fails like [`State::check_site_secret`].
    pub fn check_site_image(&self, site: &Name, tenant: &Name, name: &Name, digest: Digest) -> Result<(), Refusal> {
        match self.images.get(&(tenant.clone(), name.clone())) {
            Some(image) if image.digest != digest => self.require_origin(site, tenant, IMAGE, name),
            _ => Ok(()),
        }
    }

    /// Checks that a site's service may have a mount. Fails like [`State::check_site_secret`].
    pub fn check_site_mount(
        &self,
        site: &Name,
        tenant: &Name,
        service: &Name,
        mount: &VolumeMount,
    ) -> Result<(), Refusal> {
        let current = self.service(tenant, service).map(|service| &service.spec.machine.options);
        if current.is_some_and(|it| it.mounts().any(|old| old.source == mount.source)) {
            return Ok(());
        }
        let mut volumes = self.volumes_of(tenant).filter(|volume| may_mount(mount, &volume.name));
        volumes.try_for_each(|volume| self.require_origin(site, tenant, VOLUME, &volume.name))
    }

    /// Rejects a replica of a deployed service if it would mount a volume that another origin has created since the
    /// service was deployed.
    pub(super) fn check_replica_origins(
        &self,
        tenant: &Name,
        service: &Name,
        spec: &MachineSpec,
    ) -> Result<(), Refusal> {
        let Some(site) = labelled_site(spec).filter(|_| self.site_group_of(tenant, service).is_none()) else {
            return Ok(());
        };
        let mut volumes = spec.options.mounts().filter_map(|mount| mount.volume());
        let is_foreign =
            |name: &Name| self.origins(&origin_key(tenant, VOLUME, name)).is_some_and(|it| !it.contains(&site));
        volumes.find(is_foreign).map_or(Ok(()), |name| self.require_origin(&site, tenant, VOLUME, &name))
    }

    /// Whether a mount refers to the standby of a volume whose primary is `site`.
    fn is_part_volume(&self, site: &Name, tenant: &Name, mount: &VolumeMount) -> bool {
        let volume = mount.volume().and_then(|name| self.volume_by_name(tenant, &name));
        volume.is_some_and(|it| it.options.is_standby() && it.options.site.as_ref().is_some_and(|it| it.name == *site))
    }

    /// Rejects a site's own write if it would replace or mount a resource of another origin.
    pub(super) fn check_site_origins(&self, actor: &Actor, command: &Command) -> Result<(), Refusal> {
        let Some(site) = acting_site(actor).filter(|_| self.has_site_safety()) else { return Ok(()) };
        match command {
            Command::PutImage { tenant, name, digest, .. } => self.check_site_image(&site, tenant, name, *digest),
            Command::Image(image) => match &image.action {
                ImageAction::Register { content, .. } => {
                    self.check_site_image(&site, &image.tenant, &image.name, content.digest)
                }
                _ => Ok(()),
            },
            // An unchanged value never reaches the ledger.
            Command::Secret(secret) => match &**secret {
                SecretCommand::Set { tenant, name, .. } | SecretCommand::Append { tenant, name, .. } => {
                    self.check_site_secret(&site, tenant, name)
                }
                _ => Ok(()),
            },
            // A standby can mount only the volumes of its group.
            Command::Service { tenant, name, command } if self.site_group_of(tenant, name).is_none() => {
                let mut mounts = service_spec(command).into_iter().flat_map(|spec| spec.options.mounts());
                let is_shared = |mount: &VolumeMount| is_unit_job(command) && self.is_part_volume(&site, tenant, mount);
                mounts.try_for_each(|it| {
                    if is_shared(&it) { Ok(()) } else { self.check_site_mount(&site, tenant, name, &it) }
                })
            }
            _ => Ok(()),
        }
    }

    /// Records the origin of what a command has created, and removes that of what it has deleted.
    pub(super) fn update_site_origins(&mut self, before: &State, actor: &Actor, command: &Command) {
        if !before.has_site_safety() {
            return self.infer_site_origins();
        }
        let creator = match command {
            // A service creates its per-replica volumes later, without the site.
            Command::Service { tenant, name, .. } => {
                self.service(tenant, name).and_then(|it| labelled_site(&it.spec.machine))
            }
            // A standby's volumes belong to its group, and no deployment may mount them after a promotion.
            Command::Policy(_) => None,
            _ => acting_site(actor),
        };
        let volumes = changed_records(&before.volumes, &self.volumes)
            .filter_map(|(old, new)| new.filter(|it| !it.deleted).xor(old.filter(|it| !it.deleted)));
        let secrets = changed_records(&before.secrets, &self.secrets).filter_map(|(old, new)| new.xor(old));
        let images = changed_records(&before.images, &self.images).filter_map(|(old, new)| new.xor(old));
        let volumes: Vec<(Name, Name)> = volumes.map(|it| (it.tenant.clone(), it.name.clone())).collect();
        let mut changed: Vec<PolicyKey> =
            volumes.iter().map(|(tenant, name)| origin_key(tenant, VOLUME, name)).collect();
        changed.extend(secrets.map(|it| origin_key(&it.tenant, SECRET, &it.name)));
        changed.extend(images.map(|it| origin_key(&it.tenant, IMAGE, &it.name)));
        for key in changed {
            match creator.as_ref().filter(|_| self.resource_exists(&key)) {
                Some(site) => self.set_origins(key, vec![site.clone()]),
                None => drop(self.policies.remove(&key)),
            }
        }
        // Without a record, a later replica could not tell a new local volume from one that it was given on purpose.
        for (tenant, name) in volumes.iter().filter(|_| creator.is_none()) {
            if self.volume_by_name(tenant, name).is_some() && self.is_deployed_volume(tenant, name) {
                self.set_origins(origin_key(tenant, VOLUME, name), Vec::new());
            }
        }
        if acting_site(actor).is_some() {
            self.mark_borrowed(command);
        } else {
            self.adopt_replaced(before);
            self.adopt_volumes(command);
            self.give_volumes(command);
        }
    }

    /// Whether a service of another site mounts a volume of this name, or would with more replicas.
    fn is_deployed_volume(&self, tenant: &Name, name: &Name) -> bool {
        let mut specs = self.services_of(tenant).map(|service| &service.spec.machine);
        specs.any(|it| labelled_site(it).is_some() && it.options.mounts().any(|mount| may_mount(&mount, name)))
    }

    /// Gives a deployed service the volumes that it names, when a local user creates or restarts it. A volume that
    /// another site's or a local workload writes to keeps its origin.
    fn give_volumes(&mut self, command: &Command) {
        let Command::Service { tenant, name, command } = command else { return };
        let is_given = matches!(
            **command,
            ServiceCommand::Create(_)
                | ServiceCommand::Change {
                    change: ServiceChange::Restart { .. } | ServiceChange::RestartInPlace { .. },
                    ..
                }
        );
        let Some(spec) = self.service(tenant, name).map(|it| &it.spec.machine).filter(|_| is_given) else { return };
        let Some(site) = labelled_site(spec) else { return };
        let given: Vec<PolicyKey> = self
            .volumes_of(tenant)
            .filter(|volume| spec.options.mounts().any(|mount| may_mount(&mount, &volume.name)))
            .filter(|volume| {
                self.dependents(tenant, VOLUME, &volume.name).iter().all(|it| it.site.as_ref() == Some(&site))
            })
            .map(|volume| origin_key(tenant, VOLUME, &volume.name))
            .filter(|key| self.origins(key).is_some_and(|sites| !sites.contains(&site)))
            .collect();
        for key in given {
            self.set_origins(key, vec![site.clone()]);
        }
    }

    fn is_used_by_site(&self, tenant: &Name, kind: &str, name: &Name) -> bool {
        self.dependents(tenant, kind, name).iter().any(|it| it.site.is_some())
    }

    /// Makes the secrets and images local whose content a user has replaced.
    fn adopt_replaced(&mut self, before: &State) {
        let secrets = changed_records(&before.secrets, &self.secrets)
            .filter_map(|(old, new)| old.zip(new))
            .filter(|(old, new)| old.version() != new.version())
            .map(|(_, new)| (new.tenant.clone(), SECRET, new.name.clone()));
        let images = changed_records(&before.images, &self.images)
            .filter_map(|(old, new)| old.zip(new))
            .filter(|(old, new)| old.digest != new.digest)
            .map(|(_, new)| (new.tenant.clone(), IMAGE, new.name.clone()));
        let replaced: Vec<_> = secrets.chain(images).collect();
        for (tenant, kind, name) in replaced {
            let key = origin_key(&tenant, kind, &name);
            if self.origins(&key).is_none_or(|sites| sites.is_empty()) {
                continue;
            }
            match self.is_used_by_site(&tenant, kind, &name) {
                true => self.set_origins(key, Vec::new()),
                false => drop(self.policies.remove(&key)),
            }
        }
    }

    /// Makes the volumes local that a deployment has left behind, once a local workload can write to them.
    fn adopt_volumes(&mut self, command: &Command) {
        let Some((tenant, spec)) = self.written_spec(command).filter(|(_, it)| !it.options.volumes.is_empty()) else {
            return;
        };
        let adopted: Vec<PolicyKey> = self
            .volumes_of(tenant)
            .filter(|volume| depends_on(spec, VOLUME, &volume.name) && !self.is_deployed_volume(tenant, &volume.name))
            .map(|volume| origin_key(tenant, VOLUME, &volume.name))
            .filter(|key| self.origins(key).is_some())
            .collect();
        for key in adopted {
            self.policies.remove(&key);
        }
    }

    /// The tenant and spec of the machine or service that a command has created or updated.
    fn written_spec<'a>(&'a self, command: &'a Command) -> Option<(&'a Name, &'a MachineSpec)> {
        match command {
            Command::Service { tenant, command, .. } => service_spec(command).map(|spec| (tenant, spec)),
            Command::CreateMachine { id, .. } | Command::UpdateMachine { machine: id, .. } => {
                self.machines.get(id).map(|it| (&it.tenant, &it.spec))
            }
            _ => None,
        }
    }

    /// Marks the local secrets and images that a site's workload uses because they equal its own, so that they are never
    /// handed over with that workload.
    fn mark_borrowed(&mut self, command: &Command) {
        let used = self.written_spec(command).map(|(tenant, spec)| image_and_secrets(tenant, spec));
        for key in used.unwrap_or_default() {
            if self.origins(&key).is_none() && self.resource_exists(&key) {
                self.set_origins(key, Vec::new());
            }
        }
    }

    /// Lets a group's new primary update the secrets and images that it received with the group.
    pub(super) fn hand_over_origins(&mut self, tenant: &Name, group: &SiteGroup) {
        let services = group.machines.iter().filter_map(|name| self.service(tenant, name)).map(|it| &it.spec.machine);
        let specs = self.site_machines(tenant, group).into_iter().map(|it| &it.spec).chain(services);
        let keys = specs.flat_map(|spec| image_and_secrets(tenant, spec)).collect();
        self.add_origin(keys, &group.site);
    }

    /// Like [`State::hand_over_origins`], for a unit's ungrouped services and an app's versions.
    pub(super) fn hand_over_unit_origins(&mut self, unit: &Unit, site: &Name) {
        let (tenant, services) = (&unit.tenant, self.ungrouped_services(unit));
        let mut keys: Vec<_> = services.iter().flat_map(|it| image_and_secrets(tenant, &it.spec.machine)).collect();
        keys.extend(self.app_images(unit).into_iter().map(|image| origin_key(tenant, IMAGE, &image.name)));
        self.add_origin(keys, site);
    }

    /// The images that hold the versions of an app. Empty for other units.
    pub fn app_images(&self, unit: &Unit) -> Vec<&ImageRecord> {
        let prefix = format!("app-{}-", unit.name);
        let is_version = |name: &Name| name.as_str().strip_prefix(&prefix).is_some_and(|it| it.parse::<u32>().is_ok());
        self.images_of(&unit.tenant).filter(|it| unit.kind == UnitKind::App && is_version(&it.name)).collect()
    }

    fn add_origin(&mut self, keys: Vec<PolicyKey>, site: &Name) {
        for key in keys {
            let known = self.origins(&key);
            if self.resource_exists(&key) && known.is_none_or(|it| !it.is_empty() && !it.contains(site)) {
                let sites = known.unwrap_or_default().iter().chain([site]).cloned().collect();
                self.set_origins(key, sites);
            }
        }
    }

    /// Earlier feature levels recorded no origins. Each resource gets that of the oldest workload that uses it.
    fn infer_site_origins(&mut self) {
        let mut users: Vec<(u64, &Name, &MachineSpec)> = Vec::new();
        for service in self.services.values() {
            let specs = service.history.iter().map(|earlier| &earlier.machine).chain([&service.spec.machine]);
            users.extend(specs.map(|spec| (service.created_ms, &service.tenant, spec)));
        }
        let standalone = self.machines.values().filter(|machine| self.service_of(machine.id).is_none());
        users.extend(standalone.map(|machine| (machine.created_ms, &machine.tenant, &machine.spec)));
        users.sort_by_key(|(created_ms, ..)| *created_ms);
        let (mut seen, mut found) = (BTreeSet::new(), Vec::new());
        for (_, tenant, spec) in users {
            let mut keys = image_and_secrets(tenant, spec);
            for mount in spec.options.mounts() {
                keys.extend(mount.volume().map(|name| origin_key(tenant, VOLUME, &name)));
                if mount.is_per_replica() {
                    let volumes = self.volumes_of(tenant).filter(|volume| may_mount(&mount, &volume.name));
                    keys.extend(volumes.map(|volume| origin_key(tenant, VOLUME, &volume.name)));
                }
            }
            keys.retain(|key| self.resource_exists(key) && seen.insert(key.clone()));
            found.extend(keys.into_iter().filter_map(|key| Some((key, labelled_site(spec)?))));
        }
        for (key, site) in found {
            self.set_origins(key, vec![site]);
        }
        for record in self.policies_of(PolicyKind::SiteGroup).cloned().collect::<Vec<_>>() {
            let (Some(tenant), Some(group)) = (&record.key.tenant, record.site_group()) else { continue };
            if !group.ownership.phase.is_owner() {
                self.hand_over_origins(tenant, group);
            }
        }
    }
}
