//! A service that requires a node label and is updated at a full quota. Nodes declare the label, and an operator
//! approves some of them; in the fault-free phase, all of them.

use std::time::Duration;

use fabric::model::{
    MachineSpec, Name, Quota, Resources, RolloutState, ServiceChange, ServiceSpec, ServiceSpecUpdate, UpdatePolicy,
};
use fabric::{Digest, NodeId};
use raft_store::command::{Actor, Command, LabelPatch, NodePatch, ServiceCommand};
use raft_store::ledger::Ledger;
use raft_store::state::State;

use crate::actor::Boot;
use crate::invariants::constraints::{LABEL, is_approved};
use crate::software::budget::Budget;
use crate::software::roster::Roster;

/// The name of the tenant, its image and its service.
const NAME: &str = "constrained";
const REPLICAS: u32 = 2;
const APPROVED_NODES: usize = 2;
const UPDATES: u64 = 2;
const INTERVAL: Duration = Duration::from_millis(500);

pub fn owns(tenant: &Name) -> bool {
    tenant.as_str() == NAME
}

fn set_label(node: NodeId) -> Command {
    let labels = LabelPatch { set: [(LABEL.to_owned(), "yes".to_owned())].into(), remove: Vec::new() };
    Command::UpdateNode { node, patch: Box::new(NodePatch { labels, ..NodePatch::default() }), expected_revision: None }
}

fn approve(state: &State, count: usize) -> Option<Command> {
    state.nodes.keys().copied().take(count).find(|node| !is_approved(state, *node)).map(set_label)
}

fn service_spec(image: &Name, version: u64) -> Box<ServiceSpecUpdate> {
    let resources = Resources { cpu_millis: 1, memory_bytes: 4 << 20, ..Resources::default() };
    let mut machine = MachineSpec { resources, ..MachineSpec::new(image.clone()) };
    machine.labels.insert("version".to_owned(), version.to_string());
    machine.options.constraints = vec![format!("labels.{LABEL}==yes")];
    // Old and new machines share this route with different options during an update.
    machine.options.domains = vec![format!("constrained.example timeout={}s", version + 1)];
    let update = UpdatePolicy { monitor_ms: 500, drain_ms: 0, ..UpdatePolicy::default() };
    let spec = ServiceSpec { replicas: REPLICAS, update, ..ServiceSpec::new(machine) };
    Box::new(ServiceSpecUpdate { spec, pull: false })
}

fn next_command(state: &State) -> Option<Command> {
    let name: Name = NAME.parse().ok()?;
    let tenant = name.clone();
    if !state.tenants.contains_key(&tenant) {
        return Some(Command::CreateTenant {
            name,
            parent: None,
            quota: Quota { machines: Some(REPLICAS), ..Quota::default() },
        });
    }
    if !state.images.contains_key(&(tenant.clone(), name.clone())) {
        let digest = Digest::of(NAME.as_bytes());
        return Some(Command::PutImage { tenant, name, digest, size_bytes: 1, expected_revision: None });
    }
    let command = match state.service(&tenant, &name) {
        None => ServiceCommand::Create(service_spec(&name, 0)),
        Some(service) if service.rollout.state == RolloutState::Done && service.template <= UPDATES => {
            let change = ServiceChange::Spec(service_spec(&name, service.template));
            ServiceCommand::Change { change, expected_revision: Some(service.revision) }
        }
        Some(_) => return approve(state, APPROVED_NODES),
    };
    Some(Command::Service { tenant, name, command: Box::new(command) })
}

/// Runs on one node until its daemon exits.
pub async fn run(boot: &Boot, ledger: &Ledger, budget: &Budget, roster: &Roster) {
    let me = ledger.node();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (is_calm, is_leader) = (boot.recorder.world_us() >= boot.calm_us, ledger.status().leader == Some(me));
        let next = ledger.read(|state| {
            let own = state.nodes.get(&me)?;
            if state.services.values().any(|service| service.options.surge.is_some()) {
                roster.record_coverage("quota-surge");
            }
            let operator = Actor { subject: "root".to_owned(), ..Actor::system(me) };
            match is_calm {
                true if is_leader => Some((operator, approve(state, usize::MAX)?)),
                false if !own.labels.contains_key(LABEL) => Some((Actor::system(me), set_label(me))),
                false if is_leader => Some((operator, next_command(state)?)),
                _ => None,
            }
        });
        if let Some((actor, command)) = next.filter(|_| is_calm || budget.try_spend()) {
            let verb = command.verb();
            let result = ledger.write(actor, None, command).await.map(|applied| applied.index);
            boot.recorder.event(format_args!("constrained {verb}: {result:?}"));
        }
    }
}
