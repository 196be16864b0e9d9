//! The records of the large cluster. Each tenant has one network, with five services of ten replicas.

use anyhow::Result;
use fabric::model::{
    Attachment, Capacity, Desired, MachineSpec, Name, NodeRecord, Quota, Role, ServiceSpec, ServiceSpecUpdate,
};
use fabric::{ClusterId, Digest, MachineId, NodeId, TokenId};
use raft_store::command::{Ca, Command, ServiceCommand, ServiceStep, ServiceSteps};
use raft_store::limits::FEATURE_LEVEL;

pub(super) const ZONES: usize = 5;
/// Nodes with the voter role: five vote, two are standbys, and the rest follow the feed with a full replica.
pub(super) const REPLICA_NODES: usize = 10;
pub(super) const MACHINES_PER_NODE: usize = 100;
pub(super) const REPLICAS: usize = 10;
pub(super) const SERVICES_PER_TENANT: usize = 5;

fn name(text: &str) -> Name {
    text.parse().expect("a valid name")
}

pub(super) fn tenant(number: usize) -> Name {
    name(&format!("t{number}"))
}

pub(super) fn node_record(at: usize) -> NodeRecord {
    let Digest(key) = Digest::of(&at.to_le_bytes());
    let role = if at < REPLICA_NODES { Role::Voter } else { Role::Worker };
    NodeRecord {
        capacity: Capacity { cpu_millis: 16_000, memory_bytes: 64 << 30, disk_bytes: 1 << 40 },
        address: format!("127.0.0.1:{}", 10_000 + at),
        zone: format!("zone{}", at % ZONES),
        ..NodeRecord::new((NodeId::from_public_key(&key), key), name(&format!("n{at}")), role)
    }
}

pub(super) fn init_cluster() -> Command {
    Command::InitCluster {
        cluster_id: ClusterId([7; 16]),
        feature_level: FEATURE_LEVEL,
        ca: Ca { cert_der: vec![1; 64], key_pkcs8: vec![2; 64] },
        node: Box::new(node_record(0)),
        tenant: name("default"),
    }
}

pub(super) fn admit_node(at: usize) -> Vec<Command> {
    let (token, secret_hash, node) = (TokenId((at as u64).to_be_bytes()), Digest([1; 32]), Box::new(node_record(at)));
    let create = Command::CreateToken { id: token, secret_hash, role: node.role, uses: 1, ttl_ms: 600_000 };
    vec![create, Command::AdmitNode { token, secret_hash, node }]
}

fn machine_spec() -> MachineSpec {
    let networks = vec![Attachment { network: name("default"), addresses: Vec::new() }];
    MachineSpec { command: vec!["/bin/server".into()], networks, ..MachineSpec::new(name("web")) }
}

fn service_command(service: usize, command: ServiceCommand) -> Command {
    let (tenant, name) = (tenant(service / SERVICES_PER_TENANT), name(&format!("s{service}")));
    Command::Service { tenant, name, command: Box::new(command) }
}

/// Creates a tenant and its services, without their machines.
pub(super) fn create_tenant(number: usize) -> Result<Vec<Command>> {
    let (owner, digest, subnets) = (|| tenant(number), Digest([9; 32]), vec!["10.72.0.0/16".parse()?]);
    let mut commands = vec![
        Command::CreateTenant { name: owner(), parent: None, quota: Quota::default() },
        Command::PutImage { tenant: owner(), name: name("web"), digest, size_bytes: 1, expected_revision: None },
        Command::CreateNetwork { tenant: owner(), name: name("default"), subnets, mtu: None, firewall: Vec::new() },
    ];
    for service in (number * SERVICES_PER_TENANT..).take(SERVICES_PER_TENANT) {
        let spec = ServiceSpec { replicas: REPLICAS as u32, ..ServiceSpec::new(machine_spec()) };
        commands
            .push(service_command(service, ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    }
    Ok(commands)
}

/// The write with which a controller creates a service's machines. Without `nodes`, the scheduler has to place them.
pub(super) fn add_replicas(service: usize, nodes: &[NodeId]) -> Command {
    let add = (1..=REPLICAS as u32).map(|number| ServiceStep::Add { number, template: 1, node: None, run: 0 });
    let place = (1..).zip(nodes).map(|(number, node)| ServiceStep::Place { number, candidates: vec![*node] });
    let steps = add.chain(place).collect();
    service_command(service, ServiceCommand::Reconcile(ServiceSteps { expected_step_count: 0, steps }))
}

pub(super) fn create_machine(number: usize, tenant: Name, desired: Desired) -> (MachineId, Command) {
    let (id, name) = (MachineId((number as u128 + 1).to_le_bytes()), name(&format!("m{number}")));
    (id, Command::CreateMachine { id, tenant, name, spec: Box::new(machine_spec()), desired })
}
