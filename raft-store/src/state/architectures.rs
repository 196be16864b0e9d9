//! The CPU architectures of nodes, and the variants of images for them.
//!
//! Variants belong to a tenant's image digest and not to a name, since machines and rollback versions outlive names.
//! Machine records repeat the digests, because workers do not receive this table. Until it reports its architecture,
//! a new node accepts only images that run everywhere. An upgraded node accepts all, so that it keeps its machines.

use std::collections::{BTreeMap, BTreeSet};

use fabric::limits::SHARED_LAYERS_MAX;
use fabric::model::{
    ImageRecord, ImageSource, ImageVariant, ImageVariants, MachineRecord, MachineSpec, MissingVariant, Name, Role,
    ServiceRecord, VM_ARCHITECTURE, VariantPulls, VolumeRecord, total_image_bytes,
};
use fabric::{Code, Digest, NodeId, Reason, Refusal, reason};

use super::constraints::Mismatch;
use super::eligibility::Purpose;
use super::table::changed_records;
use super::{State, truncate};
use crate::command::{Command, Outcome, SettingCommand, VariantAction, VariantCommand};
use crate::limits::REASON_BYTES_MAX;

/// A node label whose value is an architecture that the host runs through `binfmt_misc`.
const EMULATES_LABEL: &str = "emulates";
const ARCHITECTURE_BYTES_MAX: usize = 16;
/// A worker must not make the cluster pull images for arbitrary platforms.
const NODE_ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];

impl Command {
    pub fn set_architecture(node: NodeId, architecture: &str) -> Command {
        Command::Setting(Box::new(SettingCommand::Architecture(Box::new((node, architecture.to_owned())))))
    }

    pub fn image_variant(tenant: &Name, image: Digest, action: VariantAction) -> Command {
        let command = VariantCommand { tenant: tenant.clone(), image, action };
        Command::Setting(Box::new(SettingCommand::Variant(Box::new(command))))
    }
}

fn check_supported(architecture: &str) -> Result<(), Refusal> {
    match NODE_ARCHITECTURES.contains(&architecture) {
        true => Ok(()),
        false => {
            let name = truncate(architecture, ARCHITECTURE_BYTES_MAX);
            Err(Refusal::new(Code::Invalid, reason!(UnsupportedArchitecture, name)))
        }
    }
}

fn templates(service: &ServiceRecord) -> impl Iterator<Item = (&MachineSpec, Digest)> {
    service.history.iter().map(|it| (&it.machine, it.image)).chain([(&service.spec.machine, service.image)])
}

fn add_variant(record: &mut ImageVariants, variant: &ImageVariant) -> Result<(), Refusal> {
    check_supported(&variant.architecture)?;
    match record.digest_for(&variant.architecture) {
        Some(digest) if digest == variant.digest => {}
        // The disks of machines are layers on top of the existing variant.
        Some(_) => return Err(Refusal::new(Code::Exists, reason!(VariantExists, variant.architecture))),
        None => {
            let layers = variant.layers.iter().copied().take(SHARED_LAYERS_MAX).collect();
            record.missing.retain(|it| it.architecture != variant.architecture);
            record.others.push(ImageVariant { layers, ..variant.clone() });
        }
    }
    Ok(())
}

impl State {
    pub fn architecture_of(&self, node: NodeId) -> Option<&str> {
        self.settings.extension.architectures.get(&node).map(String::as_str)
    }

    /// The architectures of the nodes that can run machines.
    pub fn architectures(&self) -> BTreeSet<String> {
        let hosts = self.nodes.values().filter(|node| node.capacity.memory_bytes > 0 && !self.is_witness(node.id));
        let names: BTreeSet<&str> = hosts.filter_map(|node| self.architecture_of(node.id)).collect();
        names.into_iter().map(str::to_owned).collect()
    }

    pub fn variants_of(&self, tenant: &Name, image: Digest) -> Option<&ImageVariants> {
        self.image_variants.get(&(tenant.clone(), image))
    }

    /// An image and its other variants.
    pub fn variant_digests(&self, tenant: &Name, image: Digest) -> Vec<Digest> {
        let others = self.variants_of(tenant, image).into_iter().flat_map(|it| &it.others);
        std::iter::once(image).chain(others.map(|variant| variant.digest)).collect()
    }

    /// The total size of `images` with all their variants. Shared layers count once.
    pub fn image_bytes<'a>(&self, images: impl Iterator<Item = &'a ImageRecord>) -> u64 {
        let (images, mut others): (Vec<&ImageRecord>, Vec<ImageRecord>) = (images.collect(), Vec::new());
        for image in images.iter().copied() {
            for variant in self.variants_of(&image.tenant, image.digest).into_iter().flat_map(|it| &it.others) {
                let source = ImageSource { layers: variant.layers.clone(), ..ImageSource::default() };
                let (digest, size_bytes) = (variant.digest, variant.size_bytes);
                others.push(ImageRecord { digest, size_bytes, source, ..image.clone() });
            }
        }
        total_image_bytes(&mut images.iter().copied().chain(&others))
    }

    /// Restricts a new node until its report. Does nothing before the cluster's first report, which needs the feature
    /// level.
    pub(crate) fn await_architecture(&mut self, node: NodeId) {
        let settings = &mut self.settings.extension;
        if !settings.architectures.is_empty() {
            settings.architectures.remove(&node);
            settings.awaited_architectures.insert(node);
        }
    }

    fn awaits_architecture(&self, node: NodeId) -> bool {
        self.settings.extension.awaited_architectures.contains(&node)
    }

    /// Whether `accepts` holds for the node's architecture, or for each one that a new node could report.
    fn has_architecture(&self, node: NodeId, accepts: impl Fn(&str) -> bool) -> bool {
        match self.architecture_of(node) {
            Some(own) => accepts(own),
            None => !self.awaits_architecture(node) || NODE_ARCHITECTURES.into_iter().all(accepts),
        }
    }

    fn runs_architecture(&self, node: NodeId, architecture: &str) -> bool {
        let emulated = || self.nodes.get(&node).and_then(|record| record.labels.get(EMULATES_LABEL));
        self.has_architecture(node, |own| own == architecture) || emulated().is_some_and(|name| name == architecture)
    }

    pub fn can_run_image(&self, node: NodeId, variants: &ImageVariants) -> bool {
        self.has_architecture(node, |own| variants.digest_for(own).is_some())
            || variants.architecture.as_deref().is_some_and(|name| self.runs_architecture(node, name))
    }

    /// Why a node's CPU cannot run a machine with this spec and image.
    pub fn architecture_mismatch(
        &self,
        node: NodeId,
        tenant: &Name,
        spec: &MachineSpec,
        image: Digest,
    ) -> Option<Mismatch> {
        let mut requirement = if spec.options.is_vm() && !self.runs_architecture(node, VM_ARCHITECTURE) {
            reason!(RequiredVmArchitecture, VM_ARCHITECTURE)
        } else {
            let variants = self.variants_of(tenant, image).filter(|it| !self.can_run_image(node, it))?;
            reason!(RequiredArchitecture, spec.image, variants.architectures().join(", "))
        };
        if self.awaits_architecture(node) {
            requirement = reason!(UnreportedArchitecture, requirement);
        }
        Some(Mismatch { requirement, needs_approval: false })
    }

    /// Why a node's CPU cannot run one of a volume's machines.
    pub fn copy_architecture_mismatch(&self, node: NodeId, volume: &VolumeRecord) -> Option<Mismatch> {
        self.users_of(volume)
            .into_iter()
            .find_map(|it| self.architecture_mismatch(node, &it.tenant, &it.spec, it.image))
    }

    /// The CPU architecture that some voter lacks for a copy of the volume.
    pub fn unmet_copy_architecture(&self, volume: &VolumeRecord) -> Option<Reason> {
        let mut voters = self.nodes.values().filter(|node| node.role == Role::Voter && node.capacity.memory_bytes > 0);
        voters.find_map(|node| self.copy_architecture_mismatch(node.id, volume)).map(|it| it.requirement)
    }

    /// Refuses a new image that cannot run on the machine's node, or on either end of its move.
    pub fn check_new_image(&self, machine: &MachineRecord, spec: &MachineSpec, image: Digest) -> Result<(), Refusal> {
        let Some(placement) = machine.placement.filter(|_| image != machine.image) else { return Ok(()) };
        let mut nodes = super::index::reserved_nodes(&placement).chain([placement.node]);
        let mismatch = nodes.find_map(|node| self.architecture_mismatch(node, &machine.tenant, spec, image));
        let Some(mismatch) = mismatch else { return Ok(()) };
        let updated = MachineRecord { spec: spec.clone(), image, ..machine.clone() };
        Err(Refusal::new(Code::Placed, reason!(ConstraintExcludesOwner, machine.name, mismatch.reason()))
            .hint(self.new_image_hint(machine, &updated)))
    }

    /// Whether a node could take the machine, regardless of a cordon and of its free capacity.
    pub(super) fn is_matching_node(&self, node: NodeId, machine: &MachineRecord) -> bool {
        self.check_eligibility(node, &machine.tenant, Purpose::Running).is_ok()
            && !self.is_witness(node)
            && machine.spec.pinned.is_none_or(|pinned| pinned == node)
            && self.find_group_mismatch(node, &[machine]).is_none()
    }

    /// The remedy if a machine's node cannot run its new image. The machine moves with the old image, so the
    /// destination must run both. The hint names it, because a move prefers the current architecture.
    pub(super) fn new_image_hint(&self, old: &MachineRecord, new: &MachineRecord) -> Reason {
        let others = self.nodes.values().filter(|node| old.placement.is_none_or(|at| at.node != node.id));
        let targets = others.filter(|node| self.is_matching_node(node.id, old) && self.is_matching_node(node.id, new));
        match targets.min_by_key(|node| node.cordoned) {
            Some(node) if node.cordoned => reason!(AddVariantOrUncordon, new.spec.image, node.name),
            Some(node) => reason!(AddVariantOrMove, new.spec.image, old.name, node.name),
            None => reason!(AddVariant, new.spec.image),
        }
    }

    pub(super) fn set_architecture(&mut self, node: NodeId, architecture: &str) -> Result<Outcome, Refusal> {
        self.node_of(node)?;
        check_supported(architecture)?;
        self.settings.extension.architectures.insert(node, architecture.to_owned());
        self.settings.extension.awaited_architectures.remove(&node);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// A tenant may only add variants, and not to an image that an operator runs with privileges.
    pub(super) fn allows_variant_command(&self, actor: &Name, command: &VariantCommand) -> bool {
        let machines = self.machines_of(&command.tenant).map(|machine| (&machine.spec, machine.image));
        let mut users = machines.chain(self.services_of(&command.tenant).flat_map(templates));
        matches!(command.action, VariantAction::Add(_))
            && self.is_within(&command.tenant, actor)
            && !users.any(|(spec, image)| image == command.image && spec.options.is_privileged())
    }

    pub(super) fn apply_variant(&mut self, command: &VariantCommand) -> Result<Outcome, Refusal> {
        let key = (command.tenant.clone(), command.image);
        let record = match (&command.action, self.image_variants.get(&key).cloned()) {
            (VariantAction::Describe { architecture, pulls }, None) => Some(ImageVariants {
                tenant: command.tenant.clone(),
                image: command.image,
                architecture: architecture.as_deref().map(|name| truncate(name, ARCHITECTURE_BYTES_MAX)),
                others: Vec::new(),
                missing: Vec::new(),
                pulls: pulls.unwrap_or_else(|| self.default_pulls(&key)),
            }),
            (VariantAction::Describe { pulls, .. }, Some(old)) => pulls.map(|pulls| ImageVariants { pulls, ..old }),
            (VariantAction::Add(variant), Some(mut record)) => {
                add_variant(&mut record, variant)?;
                Some(record)
            }
            (VariantAction::Add(_), None) => {
                return Err(Refusal::new(Code::Revision, reason!(ImageChanged, command.image.short())));
            }
            (VariantAction::Fail(missing), Some(mut record)) if record.digest_for(&missing.architecture).is_none() => {
                check_supported(&missing.architecture)?;
                record.missing.retain(|it| it.architecture != missing.architecture);
                let error = truncate(&missing.error, REASON_BYTES_MAX);
                record.missing.push(MissingVariant { error, ..missing.clone() });
                Some(record)
            }
            (VariantAction::Fail(_), _) => None,
        };
        if let Some(record) = record.filter(|_| self.is_image_referenced(&key)) {
            self.image_variants.insert(key, record);
        }
        if matches!(command.action, VariantAction::Add(_)) {
            let users = self.machines_of(&command.tenant).filter(|machine| machine.image == command.image);
            for id in users.map(|machine| machine.id).collect::<Vec<_>>() {
                // `sync_image_variants` then adds the digest.
                self.change_machine(id, |machine| machine.not_before_ms = 0);
            }
        }
        Ok(Outcome::Done { revision: self.revision() })
    }

    fn default_pulls(&self, (tenant, digest): &(Name, Digest)) -> VariantPulls {
        let is_pulled = self.images_of(tenant).any(|image| image.digest == *digest && image.source.pulled);
        if is_pulled { VariantPulls::AsTenant } else { VariantPulls::Never }
    }

    fn is_image_referenced(&self, key: &(Name, Digest)) -> bool {
        self.index.image_digests.contains_key(key)
            || self.images_of(&key.0).any(|image| image.digest == key.1)
            || self.services_of(&key.0).flat_map(templates).any(|(_, image)| image == key.1)
    }

    /// Runs after each command: copies variants to the changed machines, and drops those of unreferenced images.
    pub(super) fn sync_image_variants(&mut self, before: &State) {
        if self.image_variants.is_empty() {
            return;
        }
        let (mut released, mut outdated) = (BTreeSet::new(), Vec::new());
        for (old, new) in self.machines.changes_since(&before.machines) {
            let replaced = old.filter(|old| new.is_none_or(|new| new.image != old.image));
            released.extend(replaced.map(|old| (old.tenant.clone(), old.image)));
            let Some(new) = new else { continue };
            let others = self.variants_of(&new.tenant, new.image).into_iter().flat_map(|it| &it.others);
            let digests: BTreeMap<String, Digest> = others.map(|it| (it.architecture.clone(), it.digest)).collect();
            if digests != new.spec.options.history.image_variants {
                outdated.push((new.id, digests));
            }
        }
        for (old, new) in changed_records(&before.services, &self.services) {
            let Some(old) = old else { continue };
            let is_kept = |image: Digest| new.is_some_and(|new| templates(new).any(|it| it.1 == image));
            released.extend(templates(old).filter(|it| !is_kept(it.1)).map(|it| (old.tenant.clone(), it.1)));
        }
        let images = changed_records(&before.images, &self.images).filter_map(|(old, _)| old);
        released.extend(images.map(|old| (old.tenant.clone(), old.digest)));
        for (id, digests) in outdated {
            self.change_machine(id, |machine| machine.spec.options.history.image_variants = digests);
        }
        for key in released {
            if self.image_variants.contains_key(&key) && !self.is_image_referenced(&key) {
                self.image_variants.remove(&key);
            }
        }
    }
}
