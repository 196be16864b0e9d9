//! Keeps published ports off the ingress ports. Every node listens on a published port, so a single machine would close
//! the ingress for all domains.

use fabric::model::{Desired, MachineRecord, MachineSpec, PortKind, Publish};
use fabric::{Code, Refusal, reason};

use super::State;
use crate::limits::INGRESS_PORTS_LEVEL;

/// With the value `true`, lets an operator's machine publish an ingress port.
const REPLACE_INGRESS_LABEL: &str = "replace-ingress";

fn replaces_ingress(spec: &MachineSpec) -> bool {
    spec.labels.get(REPLACE_INGRESS_LABEL).is_some_and(|value| value == "true")
}

fn tcp_ports(spec: &MachineSpec) -> impl Iterator<Item = Publish> {
    spec.ports().filter(|(kind, _)| kind.host_protocol() == PortKind::Tcp).map(|(_, port)| port)
}

fn publishes(spec: &MachineSpec, host_port: u16) -> bool {
    tcp_ports(spec).any(|port| port.host_port == host_port)
}

impl State {
    /// Rejects an ingress port that `new` publishes and `old` did not.
    pub(super) fn check_ingress_ports(&self, old: Option<&MachineSpec>, new: &MachineSpec) -> Result<(), Refusal> {
        if self.settings.feature_level < INGRESS_PORTS_LEVEL || replaces_ingress(new) {
            return Ok(());
        }
        let is_taken_over = |port: &Publish| {
            let mut listeners = self.settings.extension.ingress_ports.iter();
            listeners.any(|(node, ports)| ports.contains(&port.host_port) && self.nodes.contains_key(node))
                && old.is_none_or(|old| !publishes(old, port.host_port))
        };
        let Some(port) = tcp_ports(new).find(is_taken_over) else { return Ok(()) };
        Err(Refusal::new(Code::Denied, reason!(PortState, port.host_port, reason!(IsIngressPort)))
            .field("publish", port.host_port)
            .hint(reason!(UseDomainOrReplaceIngress, port.machine_port, REPLACE_INGRESS_LABEL)))
    }

    /// A machine that should run and publishes this TCP port.
    pub fn tcp_port_publisher(&self, host_port: u16) -> Option<&MachineRecord> {
        let mut machines = self.machines_publishing(host_port).into_iter();
        machines.find(|machine| machine.desired == Desired::Running && publishes(&machine.spec, host_port))
    }

    /// Whether a machine replaces the ingress on this port on purpose.
    pub fn is_ingress_replaced(&self, host_port: u16) -> bool {
        self.tcp_port_publisher(host_port).is_some_and(|machine| replaces_ingress(&machine.spec))
    }
}
