//! Counts each tenant's resources, and rejects commands that exceed its limits or use another tenant's resources.
//!
//! Counting and checking both work on the difference between the records before and after a command, at a cost
//! proportional to the change. No command can therefore skip the accounting, and a service rollback is checked like any
//! update.

use fabric::extension::Extensible;
use fabric::model::{MachineRecord, MachineSpec, Name, Publish, Resources, SERVICE_SUBJECT_PREFIX};
use fabric::{Code, Refusal, reason};

use super::domains::domain_hosts;
use super::exposure::may_bypass_rules;
use super::resources::{Resource, Tally};
use super::shares::Growth;
use super::table::changed_records;
use super::tenant_policy::TENANT_POLICY_LEVEL;
use super::{DeploymentRecord, EntryContext, State};
use crate::command::{
    AccessCommand, Command, CommandV1, DeployAction, Envelope, IngressCommand, Outcome, PolicyCommand, PolicyKind,
    ServiceCommand, TenantPolicyCommand,
};

/// Minimum size charged per record, to account for its index and gossip overhead.
const RECORD_BYTES_MIN: u64 = 1 << 10;
/// Minimum size charged per machine.
const MACHINE_BYTES_MIN: u64 = 8 << 10;
/// Low enough that the ledger's size limit admits a full table of small machines.
const MACHINE_STORED_BYTES_MIN: u64 = 3 << 10;

fn record_tally(bytes: usize, counts: &[(Resource, u64)]) -> Tally {
    let mut tally = Tally::default();
    tally[Resource::LedgerBytes] = (bytes as u64).max(RECORD_BYTES_MIN);
    tally[Resource::StoredBytes] = tally[Resource::LedgerBytes];
    counts.iter().for_each(|(resource, count)| tally[*resource] = tally[*resource].max(*count));
    tally
}

pub(super) fn machine_tally(machine: &MachineRecord) -> Tally {
    let counts = [
        (Resource::Machines, 1),
        (Resource::LedgerBytes, MACHINE_BYTES_MIN),
        (Resource::StoredBytes, MACHINE_STORED_BYTES_MIN),
        (Resource::Processes, machine.spec.resources.pids_max.into()),
        (Resource::Addresses, machine.interfaces.iter().map(|interface| interface.addresses.len() as u64).sum()),
    ];
    record_tally(record_bytes(machine), &counts)
}

fn record_bytes(record: &impl Extensible) -> usize {
    fabric::wire::encoded_len(record) + record.extension_frame().map_or(0, |frame| frame.len())
}

fn deployment_bytes(record: &DeploymentRecord) -> usize {
    let notes = |request: &super::DeploymentRequest| {
        request.result.iter().flat_map(|it| &it.notes).map(String::len).sum::<usize>()
    };
    let requests: usize = record.requests.iter().map(|request| request.task.len() + notes(request)).sum();
    let versions: usize = record.versions.iter().map(|version| version.spec.len()).sum();
    requests + versions + record.staged.as_ref().map_or(0, |(_, staged)| staged.len())
}

/// Adds a record's `[old, new]` tallies to `diff`. Skips them if they are equal, as they are for most placement
/// changes.
fn push_change(diff: &mut [Vec<(Name, Tally)>; 2], sides: [Option<(&Name, Tally)>; 2]) {
    if sides[0] != sides[1] {
        for (diff, side) in diff.iter_mut().zip(sides) {
            diff.extend(side.map(|(tenant, tally)| (tenant.clone(), tally)));
        }
    }
}

/// The `[old, new]` tallies of all changed records, each with its tenant.
fn tally_diff(before: &State, after: &State) -> [Vec<(Name, Tally)>; 2] {
    let mut diff: [Vec<(Name, Tally)>; 2] = Default::default();
    macro_rules! count {
        ($($($field:tt).+: |$it:ident| $tenant:expr, $tally:expr;)*) => {$(
            for (old, new) in changed_records(&before.$($field).+, &after.$($field).+) {
                let sides = [old, new].map(|record| record.and_then(|$it| Some((Option::<&Name>::from($tenant)?, $tally))));
                push_change(&mut diff, sides);
            }
        )*};
    }
    count! {
        machines.0: |it| &it.tenant, machine_tally(it);
        services: |it| &it.tenant, record_tally(record_bytes(it), &[(Resource::Services, 1)]);
        networks: |it| &it.tenant, record_tally(fabric::wire::encoded_len(it), &[(Resource::Networks, 1)]);
        images: |it| &it.tenant, record_tally(record_bytes(it), &[(Resource::Images, 1)]);
        image_variants: |it| &it.tenant, record_tally(fabric::wire::encoded_len(it), &[]);
        volumes: |it| &it.tenant, record_tally(record_bytes(it), &[(Resource::VolumeCount, (!it.deleted).into()), (Resource::VolumeRecords, 1)]);
        volume_origins: |it| &it.tenant, record_tally(it.size_bytes(), &[]);
        secrets: |it| &it.tenant, record_tally(fabric::wire::encoded_len(&**it), &[
            (Resource::Secrets, 1),
            (Resource::SecretBytes, it.versions.iter().map(|version| version.sealed.len() as u64).sum()),
        ]);
        certificates: |it| &it.tenant, record_tally(fabric::wire::encoded_len(&**it), &[(Resource::Certificates, 1)]);
        deployments: |it| &it.key.tenant, record_tally(deployment_bytes(it), &[
            (Resource::Projects, (!it.versions.is_empty() || it.running().is_some()).into()),
            (Resource::Deployments, 1),
        ]);
        domains: |it| &it.tenant, record_tally(0, &[(Resource::Domains, 1)]);
        policies: |it| &it.key.tenant, record_tally(fabric::wire::encoded_len(&**it), &[
            (Resource::Sinks, (it.key.kind == PolicyKind::Sink).into()),
            (Resource::VpnClients, (it.key.kind == PolicyKind::Client).into()),
        ]);
        members: |it| &it.tenant, record_tally(0, &[(Resource::Members, 1)]);
        api_tokens: |it| &it.tenant, record_tally(0, &[(Resource::ApiTokens, 1)]);
        alerts: |it| &it.key.tenant, Tally::one(Resource::Alerts);
        tenants: |it| &it.parent, record_tally(0, &[(Resource::Tenants, 1)]);
    }
    // Images share layers, so their size is counted per tenant and not per record.
    let images = changed_records(&before.images, &after.images);
    let mut tenants: Vec<&Name> = images.filter_map(|(old, new)| Some(&old.or(new)?.tenant)).collect();
    let variants = changed_records(&before.image_variants, &after.image_variants);
    tenants.extend(variants.filter_map(|(old, new)| Some(&old.or(new)?.tenant)));
    tenants.sort();
    tenants.dedup();
    for tenant in tenants {
        let bytes = [before, after].map(|state| state.image_bytes(state.images_of(tenant)));
        push_change(&mut diff, bytes.map(|bytes| Some((tenant, Tally::one(Resource::ImageBytes).times(bytes)))));
    }
    diff
}

/// Whether a client's command can increase usage. Node reports, stops and deletions are never rejected by a limit.
fn may_grow_usage(command: &Command) -> bool {
    use CommandV1::*;
    match command {
        CreateMachine { .. }
        | UpdateMachine { .. }
        | UpdateLabels { .. }
        | SetMachineFirewall { .. }
        | PutImage { .. }
        | PutPulledImage { .. }
        | CreateNetwork { .. }
        | SetNetworkFirewall { .. }
        | CreateTenant { .. } => true,
        // A tenant at its limits must still be able to revoke a leaked token. Stopped machines already count as usage.
        Service { .. } if matches!(command.verb(), "rotate-service-token" | "stop-service" | "start-service") => false,
        Service { command: request, .. } => {
            matches!(**request, ServiceCommand::Create(_) | ServiceCommand::Change { .. })
        }
        Volume(_) if matches!(command.verb(), "grow-volume" | "start-snapshot") => true,
        Volume(volume) => volume.qualified_name().is_some() && command.verb() != "delete-volume",
        Image(request) => matches!(request.action, crate::command::ImageAction::Register { .. }),
        Setting(_) => command.verb() == "add-image-variant",
        Secret(_) => command.verb() == "set-secret",
        Ingress { .. } => matches!(command.verb(), "put-certificate" | "order-certificate"),
        Access(request) => matches!(**request, AccessCommand::PutMember { .. } | AccessCommand::CreateToken(_)),
        Deploy(deploy) => match &deploy.action {
            DeployAction::Begin(new) => !new.is_removal,
            request => matches!(request, DeployAction::Stage { .. } | DeployAction::Resolve { .. }),
        },
        Policy(request) => match &**request {
            PolicyCommand::Site { action, .. } => {
                use crate::command::SiteActionV1::{Begin, Offer, Set};
                matches!(**action, Set { policy: Some(_), .. } | Begin { .. } | Offer(_))
            }
            PolicyCommand::GitSource { .. } => true,
            PolicyCommand::Replace { policy, .. } => policy.is_some(),
            request => matches!(request, PolicyCommand::Put { .. } | PolicyCommand::Attach { .. }),
        },
        TenantPolicy(request) => {
            matches!(**request, TenantPolicyCommand::Create { .. } | TenantPolicyCommand::Claim { .. })
        }
        _ => false,
    }
}

/// Whether a spec runs the same code as before. `old` also says whether the image is the same.
fn is_same_workload(old: Option<(&MachineSpec, bool)>, new: &MachineSpec) -> bool {
    let workload = |spec: &MachineSpec| {
        let mut spec = MachineSpec { resources: Resources::default(), labels: Default::default(), ..spec.clone() };
        spec.options.history = Default::default();
        spec
    };
    old.is_some_and(|(old, is_same_image)| is_same_image && workload(old) == workload(new))
}

/// Tenant tokens may not grant devices or capabilities, or change the workload of a machine that has them.
fn check_privileges(old: Option<(&MachineSpec, bool)>, new: &MachineSpec) -> Result<(), Refusal> {
    if !new.options.is_privileged() || is_same_workload(old, new) {
        return Ok(());
    }
    let message = reason!(PrivilegedWorkload);
    Err(Refusal::new(Code::Denied, message).hint(reason!(OmitPrivileges)))
}

impl State {
    /// Executes a command, updates the tallies, and rolls the command back if it violates the tenant's policy.
    pub(super) fn execute_with_limits(
        &mut self,
        entry: &EntryContext,
        envelope: &Envelope,
        is_step: bool,
    ) -> Result<Outcome, Refusal> {
        let Envelope { actor, command, .. } = envelope;
        self.check_requested_folders(command)?;
        let is_limited = self.settings.feature_level >= TENANT_POLICY_LEVEL && self.is_limited(command);
        // Do not apply token limits to a service that scales itself. This keeps the behaviour from before tenant
        // policies existed.
        let token_tenant = actor.tenant.as_ref().filter(|_| !actor.subject.starts_with(SERVICE_SUBJECT_PREFIX));
        let requester = self.snapshot_requester(command);
        let token_tenant = token_tenant.or(requester.as_ref());
        if is_limited {
            self.check_ledger_size(actor)?;
        }
        // Removing a deployment is exempt from tenant limits. Removing a nonexistent one still creates a record, so
        // check the tenant's share of the table.
        if let Command::Deploy(deploy) = command
            && matches!(&deploy.action, DeployAction::Begin(request) if request.is_removal)
            && self.enforces_shares()
            && token_tenant.is_some()
            && !self.deployments.contains_key(&deploy.key)
        {
            self.check_can_add(&deploy.key.tenant, Resource::Deployments)?;
        }
        let binds_operators = self.enforces_shares() && matches!(command, Command::Access(_) | Command::Ingress { .. });
        let may_fail = is_limited
            && (token_tenant.is_some()
                || binds_operators
                || !self.tenant_policies.is_empty()
                || !self.domains.is_empty());
        let checks_access = self.has_safe_defaults() && is_limited && may_bypass_rules(command);
        let protected = self.protected_workload(envelope, is_step);
        let may_undo = may_fail || checks_access || protected.is_some();
        // These commands change one known record, so the tables need not be cloned and compared.
        if !may_undo
            && let Command::UpdateLabels { machine, .. } | Command::SetMachineFirewall { machine, .. } = command
        {
            let old = self.machines.get(machine).map(machine_tally);
            let result = self.execute(entry, command, actor);
            self.recount_machine(machine, old.unwrap_or_default());
            return result;
        }
        // The index is only needed for a rollback. Avoid cloning it otherwise, because every change to a shared index
        // copies part of it.
        let before = if may_undo { self.clone() } else { self.clone_tables() };
        let result = self.execute(entry, command, actor);
        if result.is_ok() && self.has_safe_defaults() {
            self.update_previews(&before);
        }
        self.sync_image_variants(&before);
        let grown = self.update_tallies(&before);
        let mut checked = Ok(());
        if may_fail && result.is_ok() {
            checked = self
                .check_new_claims(&before, token_tenant.is_some())
                .and_then(|()| self.check_changes(&before, &grown, token_tenant));
        }
        if checks_access && result.is_ok() {
            checked = checked.and_then(|()| self.check_new_bypasses(&before));
        }
        checked = checked.and_then(|()| protected.iter().try_for_each(|it| self.check_paths_stay_protected(it)));
        checked.inspect_err(|_| *self = before)?;
        if is_limited && result.is_ok() && token_tenant == actor.tenant.as_ref() {
            self.record_requester(command, token_tenant);
        }
        result
    }

    fn recount_machine(&mut self, id: &fabric::MachineId, old: Tally) {
        let Some(machine) = self.machines.get(id) else { return };
        let new = machine_tally(machine);
        if new != old {
            let lineage = self.self_and_ancestors(&machine.tenant);
            self.adjust_tallies(lineage.clone(), old, Tally::minus);
            self.adjust_tallies(lineage, new, Tally::plus);
        }
    }

    /// Whether limits apply to a command. A node's certificate request is limited only if it adds a record, so that a
    /// tenant above a limit still gets renewals.
    fn is_limited(&self, command: &Command) -> bool {
        if let Command::Ingress { command: request } = command
            && let IngressCommand::Certificate { tenant, domain, command: request, .. } = &**request
            && self.enforces_shares()
            && !request.is_from_tenant()
        {
            return !self.certificates.contains_key(&(tenant.clone(), domain.clone()));
        }
        may_grow_usage(command)
    }

    /// Records who changed a service, so that the same limits apply to the machines that are created for it later.
    fn record_requester(&mut self, command: &Command, token_tenant: Option<&Name>) {
        let Command::Service { tenant, name, .. } = command else { return };
        let changed = self.service(tenant, name).filter(|service| service.revision == self.revision());
        if !self.enforces_shares()
            || changed.is_none_or(|service| service.options.requested_by.as_ref() == token_tenant)
        {
            return;
        }
        let before = self.clone_records();
        if let Some(service) = self.services.get_mut(&(tenant.clone(), name.clone())) {
            service.options.requested_by = token_tenant.cloned();
        }
        self.update_tallies(&before);
    }

    /// Updates the tallies for all records that changed since `before`. Returns the tenants with new or changed
    /// records.
    pub(super) fn update_tallies(&mut self, before: &State) -> Vec<Name> {
        let [old, new] = tally_diff(before, self);
        for (tenant, tally) in old {
            self.adjust_tallies(before.self_and_ancestors(&tenant), tally, Tally::minus);
        }
        // When a tenant is created or deleted, move any existing tally under its name from its old ancestors to its new
        // ones. Such a tally exists if a deleted volume outlives its tenant on a node that is down. The result must
        // match an index rebuilt from a snapshot.
        let added_or_removed = changed_records(&before.tenants, &self.tenants).filter_map(|(old, new)| old.xor(new));
        for name in added_or_removed.map(|tenant| tenant.name.clone()).collect::<Vec<_>>() {
            let Some(&remaining) = self.index.tallies.get(&name) else { continue };
            self.adjust_tallies(before.self_and_ancestors(&name), remaining, Tally::minus);
            self.adjust_tallies(self.self_and_ancestors(&name), remaining, Tally::plus);
        }
        for (tenant, tally) in &new {
            self.adjust_tallies(self.self_and_ancestors(tenant), *tally, Tally::plus);
        }
        // Count these tables directly, since some of their records belong to no tenant.
        self.index.totals[Resource::Tenants] = self.tenants.len() as u64;
        if !self.tenant_policies.ptr_eq(&before.tenant_policies) {
            let nodes = self
                .tenant_policies
                .values()
                .flat_map(|policy| policy.dedicated_nodes.iter().map(|node| (*node, policy.tenant.clone())));
            self.index.dedicated = nodes.collect();
        }
        new.into_iter().map(|(tenant, _)| tenant).collect()
    }

    pub(super) fn adjust_tallies(&mut self, lineage: Vec<Name>, by: Tally, operation: fn(Tally, Tally) -> Tally) {
        self.index.totals = operation(self.index.totals, by);
        for name in lineage {
            match operation(self.tally(&name), by) {
                sum if sum == Tally::default() => _ = self.index.tallies.remove(&name),
                sum => _ = self.index.tallies.insert(name, sum),
            }
        }
    }

    /// The totals of a tenant and its descendants.
    pub fn tally(&self, tenant: &Name) -> Tally {
        self.index.tallies.get(tenant).copied().unwrap_or_default()
    }

    /// Checks the growth of the `changed` tenants since `before` against all limits and shares.
    pub(super) fn check_changes(
        &self,
        before: &State,
        changed: &[Name],
        token_tenant: Option<&Name>,
    ) -> Result<(), Refusal> {
        for tenant in changed {
            self.check_limits(tenant, token_tenant, &|name| Growth {
                before: before.tally(name),
                after: self.tally(name),
            })?;
        }
        for (old, new) in changed_records(&before.services, &self.services).filter(|_| self.enforces_shares()) {
            new.map_or(Ok(()), |new| self.check_service_volumes(old, new, token_tenant))?;
        }
        Ok(())
    }

    /// Version 0.4's limit check for a new machine, based on an estimate. Kept so that all replicas agree below
    /// `SHARES_LEVEL`.
    pub(super) fn check_legacy_machine_limits(&self, tenant: &Name, spec: &MachineSpec) -> Result<(), Refusal> {
        if self.enforces_shares() {
            return Ok(());
        }
        let (processes, addresses) = (spec.resources.pids_max.into(), spec.networks.len() as u64);
        let more = record_tally(
            MACHINE_BYTES_MIN as usize,
            &[(Resource::Processes, processes), (Resource::Addresses, addresses)],
        );
        self.check_limits(tenant, None, &|name| Growth { before: self.tally(name), after: self.tally(name).plus(more) })
    }

    /// Checks the ports, domains, folders and privileges that machines and services have gained since `before`.
    fn check_new_claims(&self, before: &State, by_token: bool) -> Result<(), Refusal> {
        let machines = changed_records(&before.machines.0, &self.machines.0).filter_map(|(old, new)| {
            new.map(|new| (&new.tenant, old.map(|old| (&old.spec, old.image == new.image)), &new.spec))
        });
        let services = changed_records(&before.services, &self.services).filter_map(|(old, new)| {
            new.map(|new| (&new.tenant, old.map(|old| (&old.spec.machine, old.image == new.image)), &new.spec.machine))
        });
        for (tenant, old, new) in machines.chain(services) {
            if by_token {
                check_privileges(old, new)?;
            }
            if by_token && new.options.builder && !is_same_workload(old, new) {
                self.check_builds(tenant)?;
            }
            self.check_new_folders(tenant, old.map(|(old, _)| old), new)?;
            let address = |port: Publish| (port.ip, port.host_port);
            let had =
                |port: Publish| old.is_some_and(|(old, _)| old.ports().any(|(_, had)| address(had) == address(port)));
            for (_, port) in new.ports().filter(|(_, port)| !had(*port)) {
                self.check_port_owner(tenant, &port, by_token)?;
            }
            let had: Vec<String> = old.into_iter().flat_map(|(old, _)| domain_hosts(&old.options.domains)).collect();
            for host in domain_hosts(&new.options.domains).filter(|host| !had.contains(host)) {
                self.check_domain_owner(tenant, &host, by_token)?;
            }
        }
        Ok(())
    }
}
