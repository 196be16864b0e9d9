//! Chooses the nodes and ports of a probe, and rejects unusable ones before anything is created. No I/O.

use std::net::{IpAddr, SocketAddr};

use smartnode_api_types::types::{Liveness, Node, Role};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::doctor_args::DoctorArgs;

/// Random ports are below the kernel's range for outgoing connections.
const FIRST_PORT: u16 = 20_000;
const PORT_COUNT: u16 = 10_000;

pub(super) struct Endpoint {
    pub node: Node,
    /// Where the node's machine publishes its server.
    pub address: SocketAddr,
    /// Other nodes cannot reach a port that is bound to `address`.
    pub is_behind_nat: bool,
    /// The host's own address, if `address` belongs to a router. Known only for the local node.
    pub forwarded_to: Option<IpAddr>,
}

pub(super) struct Plan {
    pub target: Endpoint,
    pub peer: Option<Endpoint>,
}

/// Why a node cannot run a machine of the probe.
fn obstacle(node: &Node) -> Option<&'static str> {
    if node.role == Role::Witness {
        Some("is a witness")
    } else if !matches!(node.liveness, Liveness::Alive | Liveness::Suspect) || node.problem.is_some() {
        Some("does not respond")
    } else if node.cordoned {
        Some("is cordoned")
    } else if node.dedicated_to.is_some() {
        Some("is dedicated to a tenant")
    } else if node.gossip.as_ref().is_some_and(|gossip| gossip.version != env!("CARGO_PKG_VERSION")) {
        Some("runs another version than this command")
    } else {
        None
    }
}

fn is_behind_nat(node: &Node) -> bool {
    node.gossip.as_ref().is_some_and(|gossip| gossip.public_address.is_some())
}

fn is_ipv6(node: &Node) -> bool {
    node.address.starts_with('[')
}

fn find<'a>(nodes: &'a [Node], name: &str) -> Result<&'a Node> {
    let error = |exit, message: String| CliError::new(exit, message).hint("smartnode node list");
    let node = nodes.iter().find(|node| node.name == name || node.id == name);
    let node = node.ok_or_else(|| error(Exit::NotFound, format!("node {name:?} not found")))?;
    match obstacle(node) {
        Some(cause) => Err(error(Exit::Conflict, format!("{name} {cause}, so it cannot run the probe's machines"))),
        None => Ok(node),
    }
}

fn endpoint(node: &Node, port: u16) -> Result<Endpoint> {
    let address: SocketAddr = node.address.parse().map_err(|error| CliError::from_error(Exit::Failed, &error))?;
    Ok(Endpoint {
        node: node.clone(),
        address: SocketAddr::new(address.ip().to_canonical(), port),
        is_behind_nat: is_behind_nat(node),
        forwarded_to: None,
    })
}

impl Plan {
    pub(super) fn new(args: &DoctorArgs, nodes: &[Node], own_name: &str, random: u16) -> Result<Self> {
        let target = find(nodes, args.node.as_deref().unwrap_or(own_name))?;
        let others = nodes.iter().filter(|node| node.id != target.id && obstacle(node).is_none());
        let peer = match &args.from {
            Some(name) => Some(find(nodes, name)?),
            None => others
                .filter(|node| node.free.memory_bytes > 0)
                .max_by_key(|node| (is_ipv6(node) == is_ipv6(target), !is_behind_nat(node), node.free.memory_bytes)),
        };
        if peer.is_some_and(|peer| peer.id == target.id) {
            return Err(CliError::new(Exit::Usage, format!("--from must name another node than {}", target.name)));
        }
        let random_port = FIRST_PORT + random % PORT_COUNT;
        let port = args.port.unwrap_or(random_port);
        if fabric::limits::RESERVED_PORTS.contains(&port) {
            let message = format!("port {port} is reserved, so machines cannot publish it");
            return Err(CliError::new(Exit::Usage, message).hint("pass another port with --port"));
        }
        let peer_port = random_port + u16::from(port == random_port);
        Ok(Plan { target: endpoint(target, port)?, peer: peer.map(|peer| endpoint(peer, peer_port)).transpose()? })
    }
}
