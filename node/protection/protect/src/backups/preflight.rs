//! Adapts a definition to this cluster, and finds the obstacles to its restore before anything changes.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{self, KvLink, MachineOptions, Name, SecretRef, ServiceChange, ServiceSpecUpdate};
use fabric::{Code, Digest, MachineId, VolumeId};
use raft_store::command::{Actor, Command, Envelope, ImageAction, ImageCommand, ImageContent, ServiceCommand};
use raft_store::policies::logins::require_login;
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::{EntryContext, State};
use smartnode_api_types::access_rules::keep_access_rules;
use smartnode_api_types::backend::{Caller, Result, Rights};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{CreateMachine, CreateNetwork, Desired, parse_name};
use smartnode_kv::namespace::store_name;
use smartnode_secrets::decrypt_secret;
use smartnode_volumes::has_data;

use super::capture::deployment_key;
use super::catalog::OpenBackup;
use super::create::running_deployment;
use super::definition::{Definition, ImageDefinition, SecretDefinition, StoreDefinition, app_version, stem};
use super::placement::{GroupNodes, pinned_node};
use super::volumes::{restore_command, restore_request};

/// How a restore may treat the resources that already have its names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing {
    /// All names must be free.
    Refuse,
    /// The unit's own resources are replaced.
    ReplaceOwn,
    /// An interrupted restore has checked the names, and created resources that belong to no unit yet.
    Resume,
}

pub(super) fn taken(kind: &str, name: &str) -> Failure {
    Failure::new(Code::Exists, format!("{kind} {name} already exists"))
        .hint("delete it, or restore under a free name with --to NAME")
}

/// The stored version of a secret that has this value.
pub(super) fn stored_version(state: &State, tenant: &Name, secret: &SecretDefinition) -> Option<u64> {
    let (record, value) = (state.secret(tenant, &secret.name.parse().ok()?)?, secret.value.decode().ok()?);
    let has_value = |version: &u64| {
        let reference = SecretRef { name: record.name.clone(), version: Some(*version) };
        decrypt_secret(state, tenant, &reference).is_ok_and(|stored| stored == value)
    };
    record.versions.iter().rev().map(|version| version.number).find(has_value)
}

fn check_free_names(state: &State, definition: &Definition) -> Result<()> {
    let unit @ Unit { tenant, kind, name } = &definition.unit;
    // Commands take a unit's bare name, which would become ambiguous.
    let mut namesakes = UnitKind::ALL.into_iter().map(|kind| Unit::new(tenant, kind, name));
    if let Some(other) = namesakes.find(|it| !state.unit_members(it).is_empty()) {
        return Err(taken(other.kind.as_str(), name));
    }
    let has_versions =
        deployment_key(unit).and_then(|key| state.deployments.get(&key)).is_some_and(|it| !it.versions.is_empty());
    if has_versions {
        return Err(taken(kind.as_str(), name));
    }
    for secret in &definition.secrets {
        if state.secret(tenant, &parse_name("secret", &secret.name)?).is_some() {
            return Err(taken("secret", &secret.name));
        }
    }
    let mut images = state.images_of(tenant).filter(|_| *kind == UnitKind::App);
    images
        .find(|it| app_version(name, it.name.as_str()).is_some())
        .map_or(Ok(()), |it| Err(taken("image", it.name.as_str())))
}

fn check_volumes(state: &State, definition: &Definition, existing: Existing) -> Result<()> {
    let (unit, tenant) = (&definition.unit, &definition.unit.tenant);
    for name in &definition.external_volumes {
        if state.volume_by_name(tenant, &parse_name("volume", name)?).is_none() {
            let message = format!("{unit} mounts volume {name}, which is external or a snapshot and has no backup");
            return Err(Failure::new(Code::NotFound, message).hint(format!("smartnode volume create {name}")));
        }
    }
    let own: BTreeSet<VolumeId> = state.unit_members(unit).volumes.iter().map(|volume| volume.id).collect();
    for wanted in &definition.volumes {
        let name = &wanted.settings.name;
        let Some(volume) = state.volume_by_name(tenant, &parse_name("volume", name)?) else { continue };
        let may_replace = match existing {
            Existing::Refuse => false,
            // A deleted service or app leaves its volumes.
            Existing::ReplaceOwn => own.contains(&volume.id) || volume.id == wanted.id,
            Existing::Resume => true,
        };
        if !may_replace || volume.snapshot_of.is_some() {
            return Err(taken("volume", name));
        }
        state.check_not_external(volume)?;
        let mut others =
            state.users_of(volume).into_iter().filter(|it| state.unit_of_machine(it).as_ref() != Some(unit));
        if let Some(other) = others.find(|machine| machine.desired == model::Desired::Running) {
            let message = format!("machine {}, which is not part of {unit}, also uses volume {name}", other.name);
            return Err(Failure::new(Code::InUse, message).hint("stop it, or restore under a new name with --to NAME"));
        }
    }
    Ok(())
}

/// Fails if the restore would replace anything that is not the unit's, or the unit cannot change now.
pub(super) fn check_names(state: &State, definition: &Definition, existing: Existing) -> Result<()> {
    let (unit, tenant) = (&definition.unit, &definition.unit.tenant);
    if state.is_unit_standby(unit) {
        return Err(Failure::new(Code::Conflict, format!("{unit} is a standby at this site"))
            .hint("restore it at its primary's site, or under a new name with --to NAME"));
    }
    let is_abandoned = |kind: &String| existing == Existing::Resume && ["restore", "import"].contains(&kind.as_str());
    if let Some(kind) = running_deployment(state, unit).filter(|kind| !is_abandoned(kind)) {
        return Err(Failure::new(Code::InUse, format!("{unit} is being changed by the operation {kind:?}"))
            .hint("try again after it finishes"));
    }
    if existing == Existing::Refuse {
        check_free_names(state, definition)?;
    }
    for (text, _) in definition.workloads() {
        let name = parse_name("name", text)?;
        if state.service(tenant, &name).is_some_and(|it| state.unit_of_service(it).as_ref() != Some(unit)) {
            return Err(taken("service", text));
        }
        let machine = state.machine_by_name(tenant, &name).filter(|it| it.desired != model::Desired::Deleted);
        if machine.is_some_and(|it| state.unit_of_machine(it).as_ref() != Some(unit)) {
            return Err(taken("machine", text));
        }
    }
    check_volumes(state, definition, existing)
}

/// Whether all of a unit's volumes in a backup have data. Fails if only some have, since a restore would replace those.
pub(super) fn has_all_data(state: &State, backup: &OpenBackup, definition: &Definition) -> Result<bool> {
    let unit = &definition.unit;
    let is_filled = |name: &&str| {
        let volume = name.parse::<Name>().ok().and_then(|name| state.volume_by_name(&unit.tenant, &name));
        volume.is_some_and(|volume| has_data(volume) && !state.is_lost(volume))
    };
    let stored = definition.volumes.iter().filter(|volume| backup.parts.contains_key(&volume.id.to_string()));
    let (filled, empty): (Vec<&str>, Vec<&str>) = stored.map(|it| it.settings.name.as_str()).partition(is_filled);
    match (filled.first(), empty.first()) {
        (Some(filled), Some(empty)) => Err(Failure::new(
            Code::Conflict,
            format!("volume {filled} of {unit} has data, but volume {empty} has none"),
        )),
        (filled, _) => Ok(filled.is_some()),
    }
}

/// Whether a new value of an existing secret would affect only this unit.
pub(super) fn is_own_secret(state: &State, unit: &Unit, name: &Name) -> bool {
    let members = state.unit_members(unit);
    let own_services = members.services.iter().map(|it| format!("service {}", it.name));
    let own: BTreeSet<String> =
        own_services.chain(members.machines.iter().map(|it| format!("machine {}", it.name))).collect();
    let prefixes = [format!("{}-", stem(&unit.name)), format!("app-{}-", unit.name)];
    let users = state.users_of_secret(&unit.tenant, name);
    users.is_subset(&own) && (!users.is_empty() || prefixes.iter().any(|prefix| name.as_str().starts_with(prefix)))
}

/// Gives another name to each secret whose restore would change the value for others.
fn alias_secrets(state: &State, definition: &mut Definition, notes: &mut Vec<String>) {
    let (unit, mut aliases) = (&definition.unit, BTreeMap::new());
    for secret in &definition.secrets {
        let Some(record) = secret.name.parse().ok().and_then(|name| state.secret(&unit.tenant, &name)) else {
            continue;
        };
        match stored_version(state, &unit.tenant, secret) {
            Some(version) if version == record.version() => {}
            _ if is_own_secret(state, unit, &record.name) => {}
            Some(_) => notes.push(format!(
                "warning: secret {} is shared and has a newer value, which a restart would apply",
                secret.name
            )),
            None => _ = aliases.insert(secret.name.clone(), format!("{}-{}", stem(&unit.name), secret.name)),
        }
    }
    let note = |(name, alias)| format!("secret {name} keeps its value; the backup's value is stored as {alias}");
    notes.extend(aliases.iter().map(note));
    definition.rename_secrets(|name| aliases.get(name).cloned());
}

/// The other units with a workload that uses a store.
fn other_users(state: &State, unit: &Unit, store: &StoreDefinition) -> BTreeSet<String> {
    let is_user = |options: &MachineOptions| {
        let is_store = |link: KvLink| store_name(&link.home, &link.binding).is_ok_and(|it| it.as_str() == store.name);
        options.kv == store.owner || KvLink::all(&options.kv_links).any(is_store)
    };
    let services = state.services_of(&unit.tenant).filter(|it| is_user(&it.spec.machine.options));
    let machines = state.machines_of(&unit.tenant).filter(|it| is_user(&it.spec.options));
    let users =
        services.filter_map(|it| state.unit_of_service(it)).chain(machines.filter_map(|it| state.unit_of_machine(it)));
    users.filter(|user| user != unit).map(|user| user.to_string()).collect()
}

/// Skips the stores that other units use, unless they belong to this app.
fn skip_shared_stores(state: &State, definition: &mut Definition, notes: &mut Vec<String>) {
    let unit = &definition.unit;
    definition.stores.retain(|store| {
        let users = Vec::from_iter(other_users(state, unit, store)).join(", ");
        let is_own = unit.kind == UnitKind::App && unit.name == store.owner;
        let name = store.binding.as_ref().map_or(store.name.clone(), |binding| format!("{}/{binding}", store.owner));
        match (users.is_empty(), is_own) {
            (true, _) => {}
            (false, true) => notes.push(format!("warning: key-value store {name} is also used by {users}")),
            (false, false) => {
                notes.push(format!("warning: key-value store {name} is skipped, because others use it"));
            }
        }
        users.is_empty() || is_own
    });
}

/// Removes or renames what cannot be restored as it was, and explains that in `notes`.
pub(super) fn adapt(state: &State, caller: &Caller, definition: &mut Definition, notes: &mut Vec<String>) {
    let unit = definition.unit.clone();
    alias_secrets(state, definition, notes);
    let members = state.unit_members(&unit);
    let pins: BTreeSet<_> = members.machines.iter().filter_map(|machine| machine.spec.pinned).collect();
    for (spec, _) in definition.specs_mut() {
        let may_pin = |node| caller.rights == Rights::Operator || pins.contains(&node);
        if spec.node.is_some() && !pinned_node(state, spec).is_some_and(may_pin) {
            spec.node = None;
            notes.push("warning: a service or machine is no longer pinned to its node".to_owned());
        }
    }
    if state.has_safe_defaults() {
        keep_current_rules(state, definition);
    }
    definition.logins.retain(|host| state.domain_login(&unit.tenant, host).is_none());
    notes.extend(definition.logins.iter().map(|host| format!("domain {host} requires a login, as in the backup")));
    definition.services.retain(|service| {
        let runs_once = service.spec.job.as_ref().is_some_and(|job| job.schedule.is_none());
        notes.extend(runs_once.then(|| format!("job {} is skipped, because it would run again", service.name)));
        !runs_once
    });
    skip_shared_stores(state, definition, notes);
    for service in members.services.iter().filter(|_| unit.kind == UnitKind::Project) {
        if definition.workloads().all(|(name, _)| name != service.name.as_str()) {
            notes.push(format!("service {} is not in the backup, and is left stopped", service.name));
        }
    }
    notes.dedup();
}

/// Like a rollback, a restore over an existing workload keeps its access rules.
fn keep_current_rules(state: &State, definition: &mut Definition) {
    let tenant = &definition.unit.tenant;
    let services = definition.services.iter_mut().map(|it| (&it.name, &mut it.spec.machine));
    for (name, spec) in services.chain(definition.machines.iter_mut().map(|it| (&it.name, &mut it.spec))) {
        let Ok(name) = name.parse::<Name>() else { continue };
        let template = state.service(tenant, &name).map(|service| &service.spec.machine);
        if let Some(current) = template.or_else(|| state.machine_by_name(tenant, &name).map(|machine| &machine.spec)) {
            let mut access = current.current_access();
            access.logins.extend(state.route_logins(tenant, &current.options.domains));
            access.logins.extend(state.route_logins(tenant, &spec.domains));
            access.logins.extend(definition.logins.iter().cloned());
            keep_access_rules(&mut spec.domains, &mut spec.publish, &access);
        }
    }
}

/// Applies a restore's main commands to a copy of the ledger, which checks names, ports, routes, rights and quotas.
pub(super) struct Rehearsal {
    pub state: State,
    pub actor: Actor,
    pub now_ms: u64,
}

impl Rehearsal {
    fn apply(&mut self, command: Command) -> Result<()> {
        let entry = EntryContext { index: self.state.settings.index + 1, term: 0, at_ms: self.now_ms };
        let envelope = Envelope { actor: self.actor.clone(), idempotency: None, at_ms: self.now_ms, command };
        Ok(self.state.apply(entry, &envelope).map(drop)?)
    }

    /// Removes the references to secrets and networks that the copy lacks.
    fn detach(&self, tenant: &Name, spec: &mut model::MachineSpec) {
        spec.options.secrets.clear();
        spec.networks.retain(|it| self.state.network_by_name(tenant, &it.network).is_some());
        spec.networks.iter_mut().for_each(|attachment| attachment.addresses.clear());
        spec.options.api &= !spec.networks.is_empty();
    }

    fn register_image(&mut self, tenant: &Name, image: &ImageDefinition, layers: Vec<(Digest, u64)>) -> Result<()> {
        let content = ImageContent { digest: image.digest, is_pulled: false, layers };
        let (size_bytes, reference, resolved_digest) = (image.total_bytes(), String::new(), String::new());
        let action = ImageAction::Register { content, size_bytes, reference, resolved_digest };
        let name = parse_name("image", &image.name)?;
        self.apply(Command::Image(Box::new(ImageCommand { tenant: tenant.clone(), name, action })))
    }

    /// `networks` and `images` are the missing ones.
    pub(super) fn create_resources(
        &mut self,
        definition: &Definition,
        (networks, images, nodes): (Vec<CreateNetwork>, &[(String, Digest)], &GroupNodes),
    ) -> Result<()> {
        let tenant = &definition.unit.tenant;
        for image in definition.images.iter().filter(|it| images.iter().any(|(name, _)| *name == it.name)) {
            let is_stored = self.state.images_of(tenant).any(|it| it.digest == image.digest);
            if image.registry.is_none() && !is_stored {
                // An import is admitted with its full size, before its layers are known.
                self.register_image(tenant, image, Vec::new())?;
            }
            self.register_image(tenant, image, image.layers.clone())?;
        }
        for host in &definition.logins {
            self.apply(require_login(tenant, host))?;
        }
        for network in networks {
            let new = network.into_model()?;
            let (tenant, name, subnets, mtu) = (tenant.clone(), new.name, new.subnets, new.mtu);
            // Dry runs offer the same free subnet to all networks.
            match self.apply(Command::CreateNetwork { tenant, name, subnets, mtu, firewall: Vec::new() }) {
                Err(failure) if failure.refusal.code == Code::Overlap => {}
                created => created?,
            }
        }
        for volume in &definition.volumes {
            let id = VolumeId(*Digest::of(volume.settings.name.as_bytes()).0.first_chunk().unwrap_or(&[0; 16]));
            let request = restore_request(tenant, &volume.settings, nodes[&volume.group], id)?;
            if self.state.volume_by_name(tenant, &request.name).is_none() {
                self.apply(restore_command(request))?;
            }
        }
        Ok(())
    }

    pub(super) fn create_workloads(&mut self, definition: &Definition) -> Result<()> {
        let tenant = &definition.unit.tenant;
        let (mut running, mut commands) = (Vec::new(), Vec::new());
        for service in &definition.services {
            let name = parse_name("name", &service.name)?;
            let mut spec = service.spec.clone().into_model(&name, pinned_node(&self.state, &service.spec.machine))?;
            self.detach(tenant, &mut spec.machine);
            running.extend((!service.is_stopped && spec.job.is_none()).then(|| (name.clone(), spec.clone())));
            let update = Box::new(ServiceSpecUpdate { spec, pull: true });
            let command = match self.state.service(tenant, &name) {
                None => ServiceCommand::Create(update),
                Some(_) => ServiceCommand::Change { change: ServiceChange::Spec(update), expected_revision: None },
            };
            commands.push(Command::Service { tenant: tenant.clone(), name, command: Box::new(command) });
        }
        self.state.check_demand(tenant, self.actor.tenant.as_ref(), &running, &[])?;
        for machine in &definition.machines {
            let pinned = pinned_node(&self.state, &machine.spec);
            let request =
                CreateMachine { name: machine.name.clone(), spec: machine.spec.clone(), desired: Desired::Running };
            let mut new = request.into_model(pinned)?;
            self.detach(tenant, &mut new.spec);
            if self.state.machine_by_name(tenant, &new.name).is_none() {
                let (id, tenant, spec) = (MachineId([0xff; 16]), tenant.clone(), Box::new(new.spec));
                commands.push(Command::CreateMachine { id, tenant, name: new.name, spec, desired: new.desired });
            }
        }
        // The restore stops the machines and gives the volumes a node first, which this copy of the ledger does not show.
        let is_placed = |name: &str| {
            let volume = name.parse::<Name>().ok().and_then(|name| self.state.volume_by_name(tenant, &name));
            volume.is_none_or(|it| !self.state.is_lost(it) && it.primary.is_none_or(|primary| primary.settled))
        };
        let has_all_volumes = definition.volumes.iter().all(|volume| is_placed(&volume.settings.name));
        for command in commands {
            let is_update = matches!(&command, Command::Service { command, .. } if matches!(**command, ServiceCommand::Change { .. }));
            match self.apply(command) {
                Err(failure) if is_update && !has_all_volumes && failure.refusal.code == Code::NoNode => {}
                applied => applied?,
            }
        }
        Ok(())
    }
}
