//! Plans a node's DNAT rules from its view of the ledger, for [`crate::invariants::kernel_ports`]. Simulated hosts have
//! no sockets or firewall, so those facts are random.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use fabric::model::PortKind;
use fabric::{MachineId, NodeId};
use raft_store::ledger::Ledger;
use raft_store::state::State;
use rand::RngExt;
use rand::rngs::StdRng;
use smartnode_network::ListenAddr;
use smartnode_network::kernel_ports::{Backend, Facts, plan};

use crate::actor::Boot;
use crate::invariants::kernel_ports::check;
use crate::random;
use crate::software::history::is_full_replica;
use crate::software::roster::Roster;

const INTERVAL: Duration = Duration::from_secs(1);
/// Probability of each obstacle: a port in use, a machine that is not ready or not listening, and an input firewall.
const OBSTACLE_CHANCE: f64 = 0.2;

#[derive(Default)]
struct HostFacts {
    open: Vec<ListenAddr>,
    backends: Vec<Backend>,
    unready: Vec<MachineId>,
}

/// Any machine may have a socket here, because a process briefly outlives a move, a stop or a deletion.
fn random_facts(state: &State, rng: &mut StdRng) -> HostFacts {
    let mut host = HostFacts::default();
    for (number, machine) in (1_u32..).zip(state.machines.values()) {
        for (kind, port) in machine.spec.ports().filter(|(_, port)| port.ip.is_none()) {
            if !rng.random_bool(OBSTACLE_CHANCE) {
                host.open.push((kind.host_protocol(), SocketAddr::from((Ipv6Addr::UNSPECIFIED, port.host_port))));
            }
            if kind != PortKind::Proxy && !rng.random_bool(OBSTACLE_CHANCE) {
                let address = SocketAddr::from((Ipv4Addr::from(number), port.machine_port));
                host.backends.push(Backend { machine: machine.id, kind, address });
            }
        }
        if rng.random_bool(OBSTACLE_CHANCE) {
            host.unready.push(machine.id);
        }
    }
    host
}

fn plan_and_check(ledger: &Ledger, roster: &Roster, rng: &mut StdRng) -> Option<String> {
    let view = is_full_replica(ledger).then(|| ledger.local_view())?;
    ledger.read_at(|index, state| {
        if view.at != (state.settings.epoch, index) {
            return None;
        }
        let host = random_facts(state, rng);
        let mut proxied: Vec<_> = host.open.iter().copied().filter(|_| rng.random_bool(OBSTACLE_CHANCE)).collect();
        proxied.sort();
        let facts = Facts {
            me: ledger.node(),
            view: &view,
            open: &host.open,
            proxied: &proxied,
            backends: &host.backends,
            addresses: &[],
            is_ready: &|_: NodeId, machine: MachineId| !host.unready.contains(&machine),
            has_input_firewall: rng.random_bool(OBSTACLE_CHANCE),
        };
        let (table, _) = plan(&facts);
        for port in table.ports.iter().filter(|port| !port.backends.is_empty()) {
            roster.record_coverage(if port.backends.len() < port.turns { "dnat-shared" } else { "dnat-only" });
        }
        check(state, &facts, &table)
    })
}

/// Runs on one node. Returns only after a violation.
pub async fn run(boot: &Boot, ledger: &Ledger, roster: &Roster) {
    let mut rng = random::stream(boot.seed, "kernel-ports", &[]);
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Some(violation) = plan_and_check(ledger, roster, &mut rng) {
            return boot.recorder.violation(&violation);
        }
    }
}
