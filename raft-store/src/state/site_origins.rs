//! Which volumes, secrets and images another site may use as its own.
//!
//! Sites refer to these resources by name, and unrelated ones may have equal names. The entry that creates a resource for
//! a site's deployment or standby records that origin, and the site's later writes need it. Requests of that site's users
//! are not restricted, since they name their target.

use std::collections::BTreeSet;

use fabric::ids::{Digest, NodeId};
use fabric::model::{MachineSpec, Name, SecretRef, ServiceChange, VolumeMount};
use fabric::reason;
use fabric::rpc::Refusal;

use super::{PolicyRecord, State, changed_records};
use crate::codes;
use crate::command::{
    Actor, Command, ImageAction, Policy, PolicyKey, PolicyKind, SITE_ORIGIN_LABEL, SITE_SAFETY_LEVEL, SecretCommand,
    ServiceCommand, SiteGroup,
};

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

fn service_spec(command: &ServiceCommand) -> Option<&MachineSpec> {
    match command {
        ServiceCommand::Create(request) | ServiceCommand::Change { change: ServiceChange::Spec(request), .. } => {
            Some(&request.spec.machine)
        }
        _ => None,
    }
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

    fn require_origin(&self, site: &Name, tenant: &Name, kind: &str, name: &Name) -> Result<(), Refusal> {
        let key = origin_key(tenant, kind, name);
        if !self.resource_exists(&key) || self.origins(&key).is_some_and(|sites| sites.contains(site)) {
            return Ok(());
        }
        Err(Refusal::new(codes::EXISTS, reason!(NotFromSite, kind, name, site)).hint(reason!(RenameForSite, kind)))
    }

    /// Rejects a site's own write if it would replace or mount a resource of another origin.
    pub(super) fn check_site_origins(&self, actor: &Actor, command: &Command) -> Result<(), Refusal> {
        let Some(site) = acting_site(actor).filter(|_| self.has_site_safety()) else { return Ok(()) };
        let check_image =
            |tenant: &Name, name: &Name, digest: Digest| match self.images.get(&(tenant.clone(), name.clone())) {
                Some(image) if image.digest != digest => self.require_origin(&site, tenant, IMAGE, name),
                _ => Ok(()),
            };
        match command {
            Command::PutImage { tenant, name, digest, .. } => check_image(tenant, name, *digest),
            Command::Image(image) => match &image.action {
                ImageAction::Register { content, .. } => check_image(&image.tenant, &image.name, content.digest),
                _ => Ok(()),
            },
            // An unchanged value never reaches the ledger.
            Command::Secret(secret) => match &**secret {
                SecretCommand::Set { tenant, name, .. } => self.require_origin(&site, tenant, SECRET, name),
                _ => Ok(()),
            },
            // A standby can mount only the volumes of its group.
            Command::Service { tenant, name, command } if self.site_group_of(tenant, name).is_none() => {
                let current = self.service(tenant, name).map(|service| &service.spec.machine.options);
                let mounts = service_spec(command).into_iter().flat_map(|spec| spec.options.mounts());
                for mount in
                    mounts.filter(|new| current.is_none_or(|it| it.mounts().all(|old| old.source != new.source)))
                {
                    for volume in self.volumes_of(tenant).filter(|volume| may_mount(&mount, &volume.name)) {
                        self.require_origin(&site, tenant, VOLUME, &volume.name)?;
                    }
                }
                Ok(())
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
        let mut changed: Vec<PolicyKey> = volumes.map(|it| origin_key(&it.tenant, VOLUME, &it.name)).collect();
        changed.extend(secrets.map(|it| origin_key(&it.tenant, SECRET, &it.name)));
        changed.extend(images.map(|it| origin_key(&it.tenant, IMAGE, &it.name)));
        for key in changed {
            match creator.as_ref().filter(|_| self.resource_exists(&key)) {
                Some(site) => self.set_origins(key, vec![site.clone()]),
                None => drop(self.policies.remove(&key)),
            }
        }
        if acting_site(actor).is_some() {
            self.mark_borrowed(command);
        }
    }

    /// Marks the local secrets and images that a site's workload uses because they equal its own, so that they are never
    /// handed over with that workload.
    fn mark_borrowed(&mut self, command: &Command) {
        let used = match command {
            Command::Service { tenant, command, .. } => service_spec(command).map(|it| image_and_secrets(tenant, it)),
            Command::CreateMachine { id, .. } | Command::UpdateMachine { machine: id, .. } => {
                self.machines.get(id).map(|it| image_and_secrets(&it.tenant, &it.spec))
            }
            _ => None,
        };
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
        for key in specs.flat_map(|spec| image_and_secrets(tenant, spec)).collect::<Vec<_>>() {
            let known = self.origins(&key);
            if self.resource_exists(&key) && known.is_none_or(|it| !it.is_empty() && !it.contains(&group.site)) {
                let sites = known.unwrap_or_default().iter().chain([&group.site]).cloned().collect();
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
