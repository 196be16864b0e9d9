//! The images that machines mount as folders. A mounted digest always has a name in its tenant, so it counts towards
//! the tenant's limits, and is replicated and backed up like any other image.

use std::collections::BTreeSet;

use fabric::human::count;
use fabric::model::{ImageRecord, MachineSpec, Name, ServiceChange, ServiceRecord};
use fabric::{Code, Digest, Refusal, reason};

use super::State;
use crate::command::{Command, ServiceCommand};

fn templates(service: &ServiceRecord) -> impl Iterator<Item = &MachineSpec> {
    service.history.iter().map(|earlier| &earlier.machine).chain([&service.spec.machine])
}

impl State {
    /// The tenant's image with this content.
    pub fn image_by_digest(&self, tenant: &Name, digest: Digest) -> Option<&ImageRecord> {
        self.images_of(tenant).find(|image| image.digest == digest)
    }

    /// The images that the current versions of all services mount, each once per tenant.
    pub fn mounted_folders(&self) -> Vec<&ImageRecord> {
        let mut mounted: BTreeSet<(&Name, Digest)> = BTreeSet::new();
        for service in self.services.values() {
            mounted.extend(service.spec.machine.options.folder_images().map(|digest| (&service.tenant, digest)));
        }
        mounted.into_iter().filter_map(|(tenant, digest)| self.image_by_digest(tenant, digest)).collect()
    }

    /// The digests that a tenant's machines, and all versions of its services, mount.
    pub(super) fn folder_images_of(&self, tenant: &Name) -> BTreeSet<Digest> {
        let mut digests = BTreeSet::new();
        for machine in self.machines_of(tenant) {
            digests.extend(machine.spec.options.folder_images());
        }
        for service in self.services_of(tenant) {
            digests.extend(templates(service).flat_map(|spec| spec.options.folder_images()));
        }
        digests
    }

    /// Checks the folders in a command's spec, whoever sent it. Tenant policy checks skip operators and nodes.
    pub(super) fn check_requested_folders(&self, command: &Command) -> Result<(), Refusal> {
        match command {
            Command::CreateMachine { tenant, spec, .. } => self.check_new_folders(tenant, None, spec),
            Command::UpdateMachine { machine, update, .. } => match self.machines.get(machine) {
                Some(old) => self.check_new_folders(&old.tenant, Some(&old.spec), &update.spec),
                None => Ok(()),
            },
            Command::Service { tenant, name, command: request } => match &**request {
                ServiceCommand::Create(new) | ServiceCommand::Change { change: ServiceChange::Spec(new), .. } => {
                    let old = self.service(tenant, name).map(|service| &service.spec.machine);
                    self.check_new_folders(tenant, old, &new.spec.machine)
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Rejects a new mount of content that the tenant does not have.
    pub(super) fn check_new_folders(
        &self,
        tenant: &Name,
        old: Option<&MachineSpec>,
        new: &MachineSpec,
    ) -> Result<(), Refusal> {
        let is_new = |digest: Digest| old.is_none_or(|old| old.options.folder_images().all(|it| it != digest));
        let is_missing = |digest: &Digest| is_new(*digest) && self.image_by_digest(tenant, *digest).is_none();
        let Some(digest) = new.options.folder_images().find(is_missing) else { return Ok(()) };
        Err(Refusal::new(Code::NotFound, reason!(ImageNotFound, tenant, digest.short()))
            .field("folders", digest.to_string())
            .hint(reason!(ListImages)))
    }

    /// Rejects the deletion or replacement of the last name of a mounted image.
    pub(super) fn check_not_mounted(&self, image: &ImageRecord) -> Result<(), Refusal> {
        let (tenant, name) = (&image.tenant, &image.name);
        let mounts = |spec: &MachineSpec| spec.options.folder_images().any(|digest| digest == image.digest);
        if self.images_of(tenant).any(|other| other.digest == image.digest && other.name != *name) {
            return Ok(());
        }
        if let Some(service) = self.services_of(tenant).find(|service| templates(service).any(mounts)) {
            return Err(Refusal::new(Code::InUse, reason!(ImageUsedByService, name, service.name))
                .field("image", name)
                .hint(reason!(DeleteServiceFirst)));
        }
        match self.machines_of(tenant).filter(|machine| mounts(&machine.spec)).count() {
            0 => Ok(()),
            users => Err(Refusal::new(Code::InUse, reason!(ImageInUse, name, count(users, "machine")))
                .field("image", name)
                .hint(reason!(DeleteMachinesFirst))),
        }
    }
}
