//! Admin API for services.

use std::collections::BTreeMap;
use std::net::IpAddr;

use fabric::model::{
    Desired, MachineRecord, MachineStatus, Name, RolloutState, ServiceChange, ServiceRecord, ServiceSpec,
    ServiceSpecUpdate,
};
use fabric::{Digest, MachineId};
use raft_store::command::{Command, ServiceCommand};
use raft_store::state::State;
use smartnode_agent::{SpecOwner, check_new_image};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{MachineState, ServiceMachine, ServiceMetric, ServiceView, from_thousandths};
use smartnode_images::image_reference;
use smartnode_settings::cron;
use smartnode_tenancy::report_token_revocation;

use crate::decide::{Condition, condition_of, every_node_count};
use crate::driver::blocked_replacements;
use crate::handle::ServiceController;
use crate::metric::MetricTotal;

/// Maximum machines whose status is polled for one response.
const POLLED_MACHINES_MAX: usize = 10_000;

impl ServiceController {
    fn service_record(&self, tenant: &Name, name: &Name) -> Result<ServiceRecord> {
        let found = self.cluster.ledger().read(|state| state.service(tenant, name).cloned());
        found.ok_or_else(|| Failure::not_found("service", name))
    }

    fn image_after(&self, record: &ServiceRecord, update: &ServiceSpecUpdate) -> Digest {
        let name = &update.spec.machine.image;
        match update.spec.options.image_digest {
            Some(digest) => digest,
            None if update.pull || *name != record.spec.machine.image => {
                self.requests.image_digest(&record.tenant, name)
            }
            None => record.image,
        }
    }

    /// Adds the volumes that the image declares to an update that replaces the machines.
    pub(crate) async fn add_image_volumes(
        &self,
        write: &Write,
        record: &ServiceRecord,
        update: &mut ServiceSpecUpdate,
    ) -> Result<()> {
        if update.spec.machine == record.spec.machine && self.image_after(record, update) == record.image {
            return Ok(());
        }
        let keeps_image = !update.pull && update.spec.machine.image == record.spec.machine.image;
        let image = update.spec.options.image_digest.or(keeps_image.then_some(record.image));
        let owner = SpecOwner { write, tenant: &record.tenant, name: &record.name };
        self.agent.update_service_volumes(owner, record, &mut update.spec.machine, image).await
    }

    /// Fetches the status of each service's machines. Also returns the names of the nodes that did not respond.
    async fn fetch_statuses(&self, services: &[ServiceRecord]) -> (BTreeMap<MachineId, MachineStatus>, Vec<Name>) {
        let machines: Vec<MachineRecord> = self.cluster.ledger().read(|state| {
            let members = services.iter().flat_map(|service| service.members.keys());
            members.filter_map(|id| state.machines.get(id)).take(POLLED_MACHINES_MAX).cloned().collect()
        });
        let found = self.agent.observe(&machines).await;
        (found.statuses, found.unreachable)
    }

    /// Describes the quota or limit, if any, that will prevent the service from reaching its replica count.
    fn exceeded_limit(&self, write: &Write, service: &ServiceRecord) -> Option<String> {
        let token = self.requests.actor(&write.caller).ok().filter(|_| service.spec.job.is_none())?.tenant;
        let wanted = [(service.name.clone(), ServiceSpec { replicas: service.replicas(), ..service.spec.clone() })];
        let checked =
            self.cluster.ledger().read(|state| state.check_demand(&service.tenant, token.as_ref(), &wanted, &[]));
        checked.err().map(|refusal| refusal.message)
    }

    fn service_view(&self, mut record: ServiceRecord, statuses: &BTreeMap<MachineId, MachineStatus>) -> ServiceView {
        if let Some(refusal) = blocked_replacements(&self.cluster, &record).into_values().next() {
            record.wait_reason.get_or_insert(refusal.message);
        }
        if let Some(reason) = self.blocked_release(&record) {
            record.wait_reason.get_or_insert(reason);
        }
        let now_ms = self.cluster.ledger().confirmed_time().as_millis() as u64;
        self.cluster.ledger().read(|state| {
            let templates = record.history.iter().map(|earlier| &earlier.machine).chain([&record.spec.machine]);
            let pinned = templates.filter_map(|spec| state.nodes.get(&spec.pinned?));
            let nodes: BTreeMap<_, _> = pinned.map(|node| (node.id, node.name.clone())).collect();
            let overflowed = state.overflowed_machines(&record);
            let machine = |id: &MachineId| {
                let (machine, member) = (state.machines.get(id)?, record.members.get(id)?);
                let status = statuses.get(id);
                let condition = if overflowed.contains(id) { Condition::Ready } else { condition_of(machine, status) };
                let reason = condition.problem().map(str::to_owned).or_else(|| machine.wait_message());
                let node = machine.placement.map(|placement| placement.node);
                let node_name = node.and_then(|node| state.nodes.get(&node)).map(|node| node.name.to_string());
                let state = match (status, machine.exit_code) {
                    (_, Some(_)) => MachineState::Exited,
                    (Some(status), _) => status.state.into(),
                    (None, _) if node.is_none() => MachineState::Pending,
                    (None, _) => MachineState::Unknown,
                };
                Some(ServiceMachine {
                    name: machine.name.to_string(),
                    node: node_name.map(Into::into),
                    state,
                    ready: condition == Condition::Ready,
                    template: member.template,
                    leaving: record.is_leaving(*id) || machine.desired == Desired::Deleted,
                    health: status.and_then(|status| status.details.health).map(Into::into),
                    reason: reason.filter(|_| condition != Condition::Ready),
                    restarts: status.map(|status| status.restarts).filter(|count| *count > 0),
                    last_exit: status.and_then(|status| status.details.last_exit.clone()),
                    started_ms: status.and_then(|status| status.started_ms),
                    memory_bytes: status.map(|status| status.memory_bytes).filter(|used| *used > 0),
                    memory_limit_bytes: machine.spec.resources.burst_memory_bytes,
                })
            };
            let mut machines: Vec<ServiceMachine> = record.members.keys().filter_map(machine).collect();
            machines.sort_by(|a, b| (a.name.len(), &a.name).cmp(&(b.name.len(), &b.name)));
            let wanted = match (&record.spec.job, record.spec.every_node) {
                _ if record.options.stopped => 0,
                (Some(_), _) => record.runs.iter().filter(|run| run.ended_ms.is_none()).count() as u32,
                (None, true) => every_node_count(state, &record, now_ms) as u32,
                (None, false) => record.replicas(),
            };
            let image_reference = image_reference(state, &record.tenant, &record.spec.machine.image);
            // An empty `statuses` means that the machines were not polled, so omit the metric.
            let metric = record.spec.options.metric.as_ref().filter(|_| !statuses.is_empty()).map(|metric| {
                let members = record.members.keys().filter_map(|id| state.machines.get(id));
                let MetricTotal { sum, machines, unknown } = MetricTotal::from_statuses(&record, members, statuses);
                let average = sum.checked_div(machines).map(from_thousandths);
                ServiceMetric { average, target: from_thousandths(metric.target_millis), unknown }
            });
            let addresses = addresses_of(state, &record);
            ServiceView {
                desired_count: wanted,
                machines,
                addresses,
                metric,
                node_names: nodes,
                image_reference,
                record,
            }
        })
    }
}

/// Whether the ledger alone shows that nothing is in progress. A stopped service's machines may still be exiting.
fn is_steady(service: &ServiceRecord) -> bool {
    if service.spec.job.is_some() {
        return service.runs.iter().all(|run| run.ended_ms.is_some());
    }
    !service.options.stopped && !matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack)
}

impl ServiceController {
    /// Creates a service. The service controller then creates its machines.
    pub async fn create_service(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        mut spec: ServiceSpec,
    ) -> Result<ServiceView> {
        check_schedule(&spec)?;
        self.agent.add_service_volumes(SpecOwner { write, tenant, name }, &mut spec.machine).await?;
        self.tenancy.check_protections(tenant, None, &spec.machine)?;
        self.tenancy.check_default_network(&spec.machine).await?;
        let machine = self.tenancy.with_default_network(write, tenant, &spec.machine).await?;
        let request = ServiceSpecUpdate { spec: ServiceSpec { machine, ..spec }, pull: false };
        let action = Box::new(ServiceCommand::Create(Box::new(request.clone())));
        let outcome = self
            .requests
            .write(write, Command::Service { tenant: tenant.clone(), name: name.clone(), command: action })
            .await?;
        let record = self.service_record(tenant, name).unwrap_or_else(|_| {
            // After a dry run the ledger has no record of the service.
            let image = self.requests.image_digest(tenant, &request.spec.machine.image);
            ServiceRecord::new((tenant.clone(), name.clone()), request.spec, image, self.cluster.now_ms())
        });
        let mut record = self.cluster.ledger().as_written(&outcome, record);
        record.wait_reason = self.exceeded_limit(write, &record);
        Ok(self.service_view(record, &BTreeMap::new()))
    }

    /// Lists a tenant's services, sorted by name.
    pub async fn list_services(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<ServiceView>> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let age = self.requests.read_age();
        let records: Vec<ServiceRecord> = self.cluster.ledger().read(|state| {
            let wanted = |service: &&ServiceRecord| {
                query.matches_labels(&service.spec.machine.labels) && !(query.omits_steady && is_steady(service))
            };
            state
                .services_after(tenant, query.cursor(), &query.labels)
                .filter(wanted)
                .take(query.limit + 1)
                .cloned()
                .collect()
        });
        let (statuses, unreachable) = self.fetch_statuses(&records).await;
        let views = records.into_iter().map(|record| (record.name.to_string(), self.service_view(record, &statuses)));
        Ok(Page { unreachable, staleness_ms: age.ms(), ..self.requests.paginate(query, views) })
    }

    pub async fn service(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<ServiceView>> {
        self.requests.prepare_read(read).await?;
        let mut record = self.service_record(tenant, name)?;
        let age = self.requests.read_age();
        if record.wait_reason.is_none() {
            record.wait_reason = self.release_blocked_by_data(&record).await;
        }
        let (statuses, unreachable) = self.fetch_statuses(std::slice::from_ref(&record)).await;
        Ok(One {
            unreachable,
            staleness_ms: age.ms(),
            ..self.requests.single_item(self.service_view(record, &statuses))
        })
    }

    /// Updates a service. The caller must derive the change from the spec at the write's `if_revision`.
    pub async fn change_service(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        mut change: ServiceChange,
    ) -> Result<ServiceView> {
        let mut record = self.service_record(tenant, name)?;
        if let ServiceChange::Spec(request) = &mut change {
            let (before, after) = (&record.spec.machine, &request.spec.machine);
            if self.image_after(&record, request) != record.image {
                check_new_image("service", name.as_str(), before, after)?;
            }
            self.tenancy.check_protections(tenant, Some(before), after)?;
            check_schedule(&request.spec)?;
            self.add_image_volumes(write, &record, request).await?;
            request.spec.machine = self.tenancy.with_default_network(write, tenant, &request.spec.machine).await?;
        }
        if let ServiceChange::RestartInPlace { update_secrets } = change
            && !self.cluster.ledger().read(|state| state.has_safe_defaults())
        {
            change = ServiceChange::Restart { update_secrets };
        }
        let action = ServiceCommand::Change { change: change.clone(), expected_revision: write.if_revision };
        let command = Command::Service { tenant: tenant.clone(), name: name.clone(), command: Box::new(action) };
        let applied = self.requests.write_with_index(write, command).await?;
        let (index, outcome) = (applied.index, applied.outcome);
        let is_new_spec = matches!(change, ServiceChange::Spec(_));
        let (had_token, is_rotation) = (record.spec.machine.options.api, matches!(change, ServiceChange::RotateToken));
        match change {
            // After a dry run the ledger still has the old spec.
            ServiceChange::Spec(request) if write.dry_run => {
                record.image = self.image_after(&record, &request);
                record.spec = request.spec;
            }
            _ => {
                record = self.cluster.ledger().as_written(&outcome, self.service_record(tenant, name).unwrap_or(record))
            }
        }
        if !write.dry_run && (is_rotation || (had_token && !record.spec.machine.options.api)) {
            report_token_revocation(&self.cluster, index).await;
        }
        if is_new_spec {
            record.wait_reason = self.exceeded_limit(write, &record);
        }
        Ok(self.service_view(record, &BTreeMap::new()))
    }

    /// Deletes a service and its machines.
    pub async fn delete_service(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()> {
        let action = Box::new(ServiceCommand::Delete { expected_revision: write.if_revision });
        let had_token = self.service_record(tenant, name).is_ok_and(|record| record.spec.machine.options.api);
        let command = Command::Service { tenant: tenant.clone(), name: name.clone(), command: action };
        let index = self.requests.write_with_index(write, command).await?.index;
        if had_token && !write.dry_run {
            report_token_revocation(&self.cluster, index).await;
        }
        Ok(())
    }
}

/// A service's own addresses in the networks of its machines.
fn addresses_of(state: &State, service: &ServiceRecord) -> BTreeMap<Name, Vec<IpAddr>> {
    let attachments = service.spec.machine.networks.iter();
    let own = attachments.filter_map(|attachment| {
        let network = state.network_by_name(&service.tenant, &attachment.network)?;
        Some((network.name.clone(), service.options.addresses.get(&network.vni)?.clone()))
    });
    own.collect()
}

/// Rejects a job with an invalid time zone, since it would never run.
fn check_schedule(spec: &ServiceSpec) -> Result<()> {
    let Some(job) = &spec.job else { return Ok(()) };
    cron::resolve_time_zone(job)?;
    Ok(())
}
