//! A service that simulated operators keep changing. Its machines are created, replaced and removed while faults hit
//! the nodes.
//!
//! The service has its own tenant, which separates its machines from those that operators change directly.

use fabric::model::{
    Attachment, MachineRecord, MachineSpec, Name, Publish, Quota, Resources, ServiceChange, ServiceSpec,
    ServiceSpecUpdate, UpdatePolicy,
};
use fabric::{Digest, MachineId};
use raft_store::command::{Command, FloatingAddress, ServiceCommand, VpnClient};
use raft_store::ledger::Ledger;
use raft_store::policies::connectivity::{set_floating_address, set_vpn_client};
use raft_store::state::State;
use rand::RngExt;
use rand::rngs::StdRng;

/// The service's tenant, which has an image and a network of the same name.
pub const TENANT: &str = "served";
const SERVICE: &str = "web";
const SUBNETS: [&str; 2] = ["172.31.0.0/24", "fd08::/64"];
/// The port that the service's machines publish. No other workload uses it.
const PORT: u16 = 8_100;
const REPLICAS_MAX: u32 = 3;
/// Probability that a spec change only scales the service.
const SCALE_CHANCE: f64 = 0.4;
const ROLLBACK_CHANCE: f64 = 0.2;
/// Probability of a restart or stop.
const LIFECYCLE_CHANCE: f64 = 0.2;
/// Probability that a stopped service is started instead of changed.
const START_CHANCE: f64 = 0.8;
/// Probability of a request for a VPN client or floating address, which compete with machines for addresses.
const POLICY_CHANCE: f64 = 0.2;

fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

/// Whether a machine belongs to the service.
pub fn owns(machine: &MachineRecord) -> bool {
    machine.tenant.as_str() == TENANT
}

/// The machines of all services, including those that are being removed.
pub fn machines(state: &State) -> impl Iterator<Item = MachineId> + '_ {
    state.services.values().flat_map(|service| service.members.keys().copied())
}

/// Whether any service has completed a rollout other than its initial one.
pub fn has_completed_update(state: &State) -> bool {
    state.services.values().any(|service| service.last_good_template.is_some_and(|template| template > 1))
}

pub fn tenant() -> Name {
    name(TENANT)
}

/// The command that creates the tenant or its image, if either is missing.
pub fn setup_command(ledger: &Ledger) -> Option<Command> {
    let tenant = tenant();
    if !ledger.read(|state| state.tenants.contains_key(&tenant)) {
        return Some(Command::CreateTenant { name: tenant, parent: None, quota: Quota::default() });
    }
    let (name, digest) = (tenant.clone(), Digest::of(TENANT.as_bytes()));
    let is_missing = !ledger.read(|state| state.images.contains_key(&(tenant.clone(), name.clone())));
    is_missing.then_some(Command::PutImage { tenant, name, digest, size_bytes: 1, expected_revision: None })
}

/// The next command: creates the tenant, image, network and service in that order, then makes random changes.
pub fn next_command(ledger: &Ledger, rng: &mut StdRng) -> Command {
    if let Some(command) = setup_command(ledger) {
        return command;
    }
    let (tenant, service) = (tenant(), name(SERVICE));
    let (has_network, spec) = ledger.read(|state| {
        let spec = state.service(&tenant, &service).map(|service| service.spec.clone());
        (state.network_by_name(&tenant, &tenant).is_some(), spec)
    });
    if !has_network {
        let subnets = SUBNETS.iter().filter_map(|subnet| subnet.parse().ok()).collect();
        return Command::CreateNetwork { name: tenant.clone(), tenant, subnets, mtu: None, firewall: vec![] };
    }
    if spec.is_some() && rng.random_bool(POLICY_CHANCE) {
        return ledger.read(|state| toggle_policy(state, rng));
    }
    let request = |spec| Box::new(ServiceSpecUpdate { spec, pull: false });
    let action = match spec {
        None => {
            let mut spec = initial_spec(tenant.clone());
            spec.options.max_unavailable = Some(rng.random_range(0..=2));
            ServiceCommand::Create(request(spec))
        }
        Some(spec) => {
            let roll_back = rng.random_bool(ROLLBACK_CHANCE);
            let is_stopped = ledger.read(|state| state.service(&tenant, &service).is_some_and(|it| it.options.stopped));
            let change = if is_stopped && rng.random_bool(START_CHANCE) {
                ServiceChange::Start
            } else if spec.update.parallelism > 1 && rng.random_bool(LIFECYCLE_CHANCE) {
                // With a parallelism of 1, a restart might not finish within the fault-free phase.
                match rng.random() {
                    true if ledger.read(|state| state.has_safe_defaults()) => {
                        ServiceChange::RestartInPlace { update_secrets: true }
                    }
                    true => ServiceChange::Restart { update_secrets: true },
                    false => ServiceChange::Stop { force: rng.random() },
                }
            } else if roll_back {
                ServiceChange::RollBack(None)
            } else {
                ServiceChange::Spec(request(random_change(spec, rng)))
            };
            ServiceCommand::Change { change, expected_revision: None }
        }
    };
    Command::Service { tenant, name: service, command: Box::new(action) }
}

/// Creates or deletes one of a few VPN clients and floating addresses.
fn toggle_policy(state: &State, rng: &mut StdRng) -> Command {
    let (number, network, addresses) = (rng.random_range(1..=4_u8), tenant(), Vec::new());
    let name = format!("way{number}");
    if number % 2 == 0 {
        let machines = state.machines.values().filter(|it| owns(it)).map(|it| it.name.clone()).take(2).collect();
        let is_new = state.floating_address(&tenant(), &name).is_none();
        set_floating_address(&tenant(), &name, is_new.then_some(FloatingAddress { network, addresses, machines }))
    } else {
        let (gateways, (labels, owner)) = (state.nodes.keys().copied().take(2).collect(), Default::default());
        let client = VpnClient { network, key: [number; 32], addresses, labels, gateways, owner };
        set_vpn_client(&tenant(), &name, state.vpn_client(&tenant(), &name).is_none().then_some(client))
    }
}

/// A spec with minimal resources, so that the service fits next to all other machines. It publishes a port, so old
/// machines drain briefly after traffic has switched to new ones.
fn initial_spec(image: Name) -> ServiceSpec {
    let resources = Resources { cpu_millis: 1, memory_bytes: 4 << 20, ..Resources::default() };
    let networks = vec![Attachment { network: image.clone(), addresses: vec![] }];
    let publish = vec![Publish { ip: None, host_port: PORT, machine_port: 80 }];
    let machine = MachineSpec { resources, networks, publish, ..MachineSpec::new(image) };
    let update = UpdatePolicy { monitor_ms: 500, drain_ms: 500, ..UpdatePolicy::default() };
    ServiceSpec { replicas: REPLICAS_MAX, update, ..ServiceSpec::new(machine) }
}

fn random_change(mut spec: ServiceSpec, rng: &mut StdRng) -> ServiceSpec {
    // The rollout must finish within the fault-free phase.
    spec.update.parallelism = rng.random_range(2..=REPLICAS_MAX);
    // Apps update two machines at a time without a monitoring period, which the controller polls more often.
    spec.update.monitor_ms = if spec.update.parallelism == 2 { 0 } else { 500 };
    if rng.random_bool(SCALE_CHANCE) {
        spec.replicas = rng.random_range(0..=REPLICAS_MAX);
    } else {
        spec.machine.env = vec![("TURN".to_owned(), rng.random::<u32>().to_string())];
    }
    spec
}
