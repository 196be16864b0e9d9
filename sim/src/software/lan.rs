//! Attaches the operators' VMs to the hosts' LAN, where they use DHCP.

use fabric::model::{Attachment, MachineSpec, Name};
use raft_store::command::Command;
use raft_store::policies::connectivity::create_lan;
use raft_store::state::State;

/// Contains the address of every host.
const SUBNET: &str = "10.0.0.0/22";

fn network() -> Name {
    "office".parse().expect("a valid name")
}

pub(super) fn create_command(state: &State, tenant: &Name) -> Option<Command> {
    let subnets = vec![SUBNET.parse().ok()?];
    (state.is_initialized() && state.network_by_name(tenant, &network()).is_none())
        .then(|| create_lan(tenant, &network(), "eth0".to_owned(), subnets, 1_500))
}

/// The name of a new machine, which decides its kind. With a LAN, about half of the machines are VMs.
pub(super) fn machine_name(number: u32, has_lan: bool, is_vm: impl Fn(&str) -> bool) -> String {
    let name = format!("m{number:08x}");
    let suffixes = ('a'..='z').filter(|_| has_lan && number.is_multiple_of(2));
    let vm_name = suffixes.map(|suffix| format!("{name}{suffix}")).find(|it| is_vm(it));
    vm_name.unwrap_or(name)
}

pub(super) fn adjust_spec(state: &State, tenant: &Name, mut spec: MachineSpec) -> MachineSpec {
    if spec.options.is_vm() && state.network_by_name(tenant, &network()).is_some() {
        spec.networks.push(Attachment { network: network(), addresses: Vec::new() });
    }
    spec
}
