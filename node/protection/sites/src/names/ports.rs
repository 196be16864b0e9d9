//! The primary's side: reports a workload's ports, and connects the other site to them.
#![expect(clippy::disallowed_methods, reason = "reads the kernel's list of sockets")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use fabric::MachineId;
use fabric::model::{Desired, Domain, MachineSpec, Name, PortKind, Probe};
use raft_store::command::Phase;
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;

use crate::grant::Granted;
use crate::handle::Sites;
use crate::pipe::{Pipe, within};
use crate::protocol::NodeRequest;
use crate::traffic::{EXPORT_PORTS_MAX, workload_machines};

const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// `TCP_LISTEN` in `include/net/tcp_states.h`.
const LISTEN_STATE: &str = "0A";
const SOCKETS_MAX: usize = 4_096;

/// The kernel prints an address as 32-bit words in the host's byte order.
fn is_loopback(hex: &str) -> bool {
    let word = |at: usize| u32::from_str_radix(hex.get(at..at + 8)?, 16).ok();
    let bytes: Vec<u8> = (0..hex.len()).step_by(8).filter_map(word).flat_map(u32::to_ne_bytes).collect();
    match <[u8; 16]>::try_from(&bytes[..]) {
        Ok(octets) => Ipv6Addr::from(octets).to_canonical().is_loopback(),
        Err(_) => <[u8; 4]>::try_from(&bytes[..]).is_ok_and(|octets| Ipv4Addr::from(octets).is_loopback()),
    }
}

/// The ports in a socket table that other machines can reach. The kernel lists listening sockets first.
fn parse_listeners(table: impl BufRead) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    for line in table.lines().skip(1).take(SOCKETS_MAX).map_while(std::io::Result::ok) {
        let mut fields = line.split_whitespace().skip(1);
        let (Some(local), Some(LISTEN_STATE)) = (fields.next(), fields.nth(1)) else { break };
        let reachable = local.split_once(':').filter(|(address, _)| !is_loopback(address));
        ports.extend(reachable.and_then(|(_, port)| u16::from_str_radix(port, 16).ok()));
    }
    ports
}

/// The TCP ports that a spec names. They stand in for those of a VM, whose sockets its node cannot see.
fn declared_ports(spec: &MachineSpec) -> BTreeSet<u16> {
    let published = spec.ports().filter(|(kind, _)| *kind != PortKind::Udp).map(|(_, it)| it.machine_port);
    let routed = spec.options.domains.iter().filter_map(|text| Domain::parse(text)?.port);
    let checked = match spec.options.health.probe() {
        Ok(Some(Probe::Tcp(port) | Probe::Http(port, _))) => Some(port),
        _ => None,
    };
    published.chain(routed).chain(checked).collect()
}

/// Only the site that has a workload's standby may reach it without an export.
fn check_primary(state: &State, (site, tenant): (&str, &Name), workload: &Name) -> Result<()> {
    match state.site_pair_of(tenant, workload).filter(|(other, _)| other.as_str() == site) {
        Some((_, Phase::Primary)) => Ok(()),
        Some(_) => Err(Failure::unreachable(format!("the primary of {workload} is not at this site"))),
        None => Err(Failure::denied(format!("{workload} has no standby at site {site}"))),
    }
}

impl Sites {
    pub(crate) async fn listening_ports(&self, machine: MachineId) -> Result<BTreeSet<u16>> {
        let observed = self.parts.agent.machine_states().list().await.map_err(fabric::Refusal::from)?;
        let pid = observed.iter().find(|it| it.id == machine && it.is_up()).and_then(|it| it.status.pid);
        let Some(pid) = pid else { return Ok(BTreeSet::new()) };
        let read = smartnode_data_io::stream::blocking(move || {
            // The process may have exited, or the kernel may lack IPv6.
            let tables = ["tcp", "tcp6"].into_iter().filter_map(|it| File::open(format!("/proc/{pid}/net/{it}")).ok());
            tables.flat_map(|table| parse_listeners(BufReader::new(table))).collect::<BTreeSet<u16>>()
        });
        Ok(read.await.unwrap_or_default())
    }

    pub(crate) async fn primary_ports(&self, granted: &Granted, workload: &Name) -> Result<BTreeSet<u16>> {
        self.read(|state| check_primary(state, (granted.site(), granted.tenant()), workload))?;
        let running = self.read(|state| {
            let mut machines = workload_machines(state, granted.tenant(), workload).into_iter();
            machines.rfind(|it| it.desired == Desired::Running && it.placement.is_some_and(|at| at.confirmed)).cloned()
        });
        let Some((machine, placement)) = running.and_then(|it| it.placement.map(|placement| (it, placement))) else {
            return Ok(BTreeSet::new());
        };
        let ports: BTreeSet<u16> = if machine.spec.options.is_vm() {
            declared_ports(&machine.spec)
        } else {
            let request = NodeRequest::ListeningPorts(machine.id);
            within(NODE_TIMEOUT, "the machine's node", self.call_node(placement.node, &request)).await?
        };
        Ok(ports.into_iter().take(EXPORT_PORTS_MAX).collect())
    }

    /// Connects to a workload whose standby is at `site`. The machine must not take the client for a local one.
    pub(crate) async fn connect_primary(
        &self,
        (site, tenant): (&str, &Name),
        workload: &Name,
        port: u16,
    ) -> Result<Pipe> {
        self.read(|state| check_primary(state, (site, tenant), workload))?;
        self.connect_workload((tenant, workload), port, true).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listeners_outside_the_loopback_interface_are_reported() {
        let hex = |bytes: &[u8]| -> String {
            let words = bytes.chunks(4).map(|word| u32::from_ne_bytes(word.try_into().unwrap()));
            words.map(|word| format!("{word:08X}")).collect::<Vec<_>>().concat()
        };
        let sockets = [
            (hex(&[0; 4]), 5432, "0A"),
            (hex(&[127, 0, 0, 11]), 53, "0A"),
            (hex(&[0; 16]), 80, "0A"),
            (hex(&Ipv6Addr::LOCALHOST.octets()), 81, "0A"),
            (hex(&Ipv4Addr::LOCALHOST.to_ipv6_mapped().octets()), 82, "0A"),
            (hex(&[10, 0, 0, 2]), 40_000, "01"),
        ];
        let lines = sockets.map(|(address, port, state)| format!(" 0: {address}:{port:04X} 00000000:0000 {state} 0\n"));
        assert_eq!(parse_listeners(format!("head\n{}", lines.concat()).as_bytes()), [80, 5432].into());
    }
}
