//! Scale from zero: the first request to a service without machines starts one.

use fabric::limits::PLACE_CANDIDATES_MAX;
use fabric::model::{Domain, MachineRecord, Name, RaftRole, RolloutState, ServiceRecord};
use fabric::{Digest, MachineId, NodeId, Refusal, RpcKind, RpcRouter, records, wire};
use raft_store::command::{Command, ServiceCommand, ServiceStep, ServiceSteps};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, decode_message, require_started};
use smartnode_scheduler::Inventory;

use crate::handle::Ingress;

/// Requests that a voter start a machine for an HTTP request. The response echoes the request.
pub(crate) const WAKE: RpcKind = 336;
/// Upper bound for the number in a new machine's name. Low numbers may still be taken by machines that are being
/// removed.
const NAME_SUFFIX_MAX: u32 = 1_000;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct WakeRequestV1 {
    pub host: String,
    /// The path prefix, as in the service's domain.
    pub path: String,
}

records!(WakeRequestV1 = (398, 1));

/// The first machine for a service, with its number and template. `None` if the service is stopped or has replicas.
fn first_machine(state: &State, service: &ServiceRecord) -> Option<(MachineRecord, u32, u64)> {
    if service.replicas() > 0 || service.options.stopped {
        return None;
    }
    let taken = state.taken_replica_numbers(service);
    let number = (1..NAME_SUFFIX_MAX).find(|number| !taken.contains(number))?;
    let name = format!("{}-{number}", service.name).parse::<Name>().ok()?;
    let template = match service.rollout.state {
        // The rollout of the new template has failed, so use the last one that worked.
        RolloutState::Paused => service.last_good_template.unwrap_or(service.template),
        _ => service.template,
    };
    let (spec, image) = service.find_template(template)?;
    // A placeholder id, which the scheduler uses to break ties between nodes deterministically. The ledger assigns the
    // real id.
    let Digest(hash) = Digest::of(format!("{}/{}", service.tenant, service.name).as_bytes());
    let mut id = MachineId::default();
    id.0.copy_from_slice(&hash[..16]);
    let key = (id, service.tenant.clone(), name);
    Some((MachineRecord::new(key, spec.clone(), image, service.created_ms), number, template))
}

/// Ranks the nodes for a machine that a request is waiting for. Nodes with the image come first, since fetching it
/// dominates the start time.
fn rank_nodes(machine: &MachineRecord, inventory: &Inventory) -> Vec<NodeId> {
    let plan = |inventory: &Inventory| {
        smartnode_scheduler::rank_nodes(machine.id, &machine.spec, inventory).unwrap_or_default()
    };
    let with_image = inventory.iter().filter(|(_, node)| node.has_image);
    let with_image: Inventory = with_image.map(|(id, node)| (*id, node.clone())).collect();
    let mut ranked = plan(&with_image);
    ranked.extend(plan(inventory).into_iter().filter(|node| !with_image.contains_key(node)));
    ranked.truncate(PLACE_CANDIDATES_MAX);
    ranked
}

/// The steps that scale a service to one replica, add a machine and, if there are candidate nodes, place it. They are
/// applied as one ledger entry.
fn scale_up_steps(after: u64, number: u32, template: u64, candidates: Vec<NodeId>) -> ServiceSteps {
    let add = ServiceStep::Add { number, template, node: None, run: 0 };
    let place = (!candidates.is_empty()).then_some(ServiceStep::Place { number, candidates });
    ServiceSteps {
        expected_step_count: after,
        steps: [ServiceStep::Scale { replicas: 1 }, add].into_iter().chain(place).collect(),
    }
}

/// Starts a machine for each service on this route that has none.
pub(crate) async fn wake(ingress: &Ingress, host: &str, path: &str) {
    let cluster = &ingress.cluster;
    if cluster.ledger().status().role != RaftRole::Spare {
        return start_services(ingress, host, path).await;
    }
    let request = WakeRequestV1 { host: host.to_owned(), path: path.to_owned() };
    if let Err(refusal) = cluster.call_voters::<WakeRequestV1>(WAKE, wire::encode(&request)).await {
        tracing::debug!(host, reason = %refusal, "failed to forward a scale-from-zero request to a voter");
    }
}

async fn start_services(ingress: &Ingress, host: &str, path: &str) {
    let cluster = &ingress.cluster;
    let is_routed = |service: &&ServiceRecord| {
        let mut domains = service.spec.machine.options.domains.iter().filter_map(|text| Domain::parse(text));
        domains.any(|domain| domain.host == host && domain.path == path)
    };
    let scaled_to_zero: Vec<_> = cluster.ledger().read(|state| {
        let routed = state.scale_to_zero_services_at(host).filter(is_routed);
        routed.filter_map(|one| Some((one.name.clone(), one.step_count, first_machine(state, one)?))).collect()
    });
    for (name, after, (machine, number, template)) in scaled_to_zero {
        let action = Box::new(ServiceCommand::Reconcile(scale_up_steps(
            after,
            number,
            template,
            candidate_nodes(ingress, &machine),
        )));
        // Safe to ignore: either another ingress node has started the service, or the waiting request triggers another
        // attempt.
        if let Err(refusal) = cluster.submit(Command::Service { tenant: machine.tenant, name, command: action }).await {
            tracing::debug!(host, reason = %refusal, "failed to scale a service up from zero");
        }
    }
}

fn candidate_nodes(ingress: &Ingress, machine: &MachineRecord) -> Vec<NodeId> {
    if !machine.spec.options.volumes.is_empty() {
        // The service controller finds the nodes that have the volumes and places the machine.
        return Vec::new();
    }
    let mut inventory = ingress.scheduler.inventory(machine);
    // The inventory comes from gossip, which lists only some of each node's images. For this node, check the image
    // store directly.
    if let Some(here) = inventory.get_mut(&ingress.cluster.me()) {
        here.has_image = ingress
            .agent
            .images()
            .store()
            .local_images()
            .contains(&machine.image_for(ingress.agent.images().architecture()));
    }
    rank_nodes(machine, &inventory)
}

/// Serves [`WAKE`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Ingress>) {
    router.on_with(WAKE, starting, |ingress, _, body| serve(ingress, body));
}

/// Accepts any peer, since workers may run an ingress too. A caller can only start services that their tenant has
/// configured to start on demand.
async fn serve(starting: Starting<Ingress>, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let WakeRequestV1 { host, path } = decode_message(&body)?;
    let ingress = require_started(&starting)?;
    start_services(&ingress, &host, &path).await;
    Ok(body)
}

#[cfg(test)]
mod tests {
    use fabric::model::{MachineSpec, Scaling, ServiceSpec};

    use super::*;
    use smartnode_cluster::fixtures;

    #[test]
    fn a_service_without_machines_gets_one() {
        let mut spec = fixtures::machine(1, None).spec;
        spec.options.domains = vec!["shop.example.org".into()];
        let mut service = fixtures::service(ServiceSpec {
            replicas: 0,
            scaling: Some(Scaling::between(0, 3, 60)),
            ..ServiceSpec::new(spec.clone())
        });
        service.set_template(MachineSpec { command: vec!["new".into()], ..spec }, Digest([7; 32]), 0);
        service.last_good_template = Some(1);
        let summary = |service: &ServiceRecord| {
            let (machine, number, template) = first_machine(&State::default(), service)?;
            Some((machine.name.to_string(), machine.spec.command.len(), number, template))
        };
        assert_eq!(summary(&service), Some(("web-1".to_owned(), 1, 1, 2)));
        service.rollout.state = RolloutState::Paused;
        assert_eq!(summary(&service), Some(("web-1".to_owned(), 0, 1, 1)), "the last healthy state");
        service.scaled_replicas = 1;
        assert_eq!(summary(&service), None, "it is on its way");
    }

    #[test]
    fn prefers_nodes_with_image_and_capacity() {
        let machine = fixtures::machine(1, None);
        let mut nodes = [1, 2, 3, 4].map(smartnode_scheduler::fixtures::candidate);
        (nodes[1].has_image, nodes[1].load_millis) = (true, 4_000);
        (nodes[2].has_image, nodes[2].disk_full) = (true, true);
        let inventory: Inventory = nodes.into_iter().map(|node| (node.id, node)).collect();
        let found = rank_nodes(&machine, &inventory);
        assert_eq!((found.len(), found[0]), (3, NodeId([2; 32])));
        assert_eq!(scale_up_steps(7, 1, 2, found).steps.len(), 3);
        assert_eq!(scale_up_steps(7, 1, 2, vec![]).steps.len(), 2, "its caretaker says why there is none");
    }
}
