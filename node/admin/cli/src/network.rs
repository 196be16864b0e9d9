//! `network create`, `list`, `inspect`, `firewall`, `routes`, `float` and `delete`.

use clap::{Args, Subcommand};
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateNetwork, Firewall, Network, NetworkReach, PutFloating, SetRoutes};
use smartnode_settings::error::{CliError, Exit};

use super::flags::PlainListArgs;
use super::lists::{list_all, print_all};
use super::output::{self, Row};
use super::session::Session;
use crate::arg_error::ArgError;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum NetworkCommand {
    /// Create a network
    Create(CreateNetworkArgs),
    /// List networks
    #[command(visible_alias = "ls")]
    List(PlainListArgs),
    /// Show a network's settings, machines and dropped packets
    Inspect {
        /// Name of the network.
        name: String,
    },
    /// Trace a packet's path, and show where it would be dropped
    Trace(TraceArgs),
    /// Show or replace a network's firewall rules
    Firewall {
        /// Name of the network.
        name: String,
        /// Complete list of rules, such as "allow in tcp 80,443 from 10.0.0.0/24" or "deny out any to tag role=db"
        #[arg(value_name = "RULE")]
        rules: Vec<String>,
        /// Remove all rules
        #[arg(long, conflicts_with = "rules")]
        clear: bool,
    },
    /// Show or replace a network's routes to other networks
    Routes {
        /// Name of the network.
        name: String,
        /// Complete list of peer networks, as NETWORK or TENANT/NETWORK; another tenant's network needs a route back
        #[arg(value_name = "TO")]
        to: Vec<String>,
        /// Remove all routes
        #[arg(long, conflicts_with = "to")]
        clear: bool,
    },
    /// Create or update a floating IP address
    ///
    /// The address points to the first running machine in the list.
    Float(FloatArgs),
    /// Delete a floating IP address
    Unfloat {
        /// Name of the floating address
        name: String,
    },
    /// Delete an unused network
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the network.
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct FloatArgs {
    /// DNS name of the floating address
    name: String,
    /// Machines, in order of preference
    #[arg(required = true, value_name = "MACHINE")]
    machines: Vec<String>,
    /// Network to allocate the address in [default: unchanged, or default]
    #[arg(long, value_name = "NAME")]
    network: Option<String>,
    /// IP address, one per subnet (repeatable) [default: unchanged, or a free address]
    #[arg(long = "address", value_name = "IP")]
    addresses: Vec<String>,
}

#[derive(Debug, Args)]
pub struct TraceArgs {
    /// Source machine
    pub from: String,
    /// Destination machine or IP address
    pub to: String,
    /// Trace a TCP connection to this port [default: a ping]
    #[arg(long, value_name = "PORT", conflicts_with = "udp")]
    pub tcp: Option<u16>,
    /// Trace a UDP packet to this port
    #[arg(long, value_name = "PORT")]
    pub udp: Option<u16>,
}

#[derive(Debug, Args)]
pub struct CreateNetworkArgs {
    /// Name of the network.
    pub name: String,
    /// Subnet, such as 10.0.0.0/24; at most one IPv4 and one IPv6 (repeatable) [default: a free private subnet]
    #[arg(long = "subnet", value_name = "SUBNET")]
    pub subnets: Vec<String>,
    /// MTU in bytes; "auto" is 1400
    #[arg(long, value_name = "BYTES", default_value = "auto", value_parser = parse_mtu)]
    pub mtu: Mtu,
    /// Add a firewall rule, such as "allow in tcp 80 from any" (repeatable; the first match wins)
    #[arg(long, value_name = "RULE")]
    pub firewall: Vec<String>,
    /// Attach machines to the LAN on this host interface; --subnet must be the LAN's subnet (operators only)
    #[arg(long, value_name = "INTERFACE", requires = "subnets", conflicts_with = "firewall")]
    pub attach: Option<String>,
}

/// The value of `--mtu`. `None` means `auto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mtu(pub Option<u16>);

fn parse_mtu(text: &str) -> Result<Mtu, ArgError> {
    match text {
        "auto" => Ok(Mtu(None)),
        bytes => bytes.parse().map(|mtu| Mtu(Some(mtu))).map_err(|_| ArgError::Expected("auto or a number of bytes")),
    }
}

impl Row for Network {
    const COLUMNS: &'static [&'static str] = &["name", "vni", "subnets", "mtu", "machines", "rules", "created"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.name.clone(),
            self.vni.to_string(),
            self.subnets.join(" "),
            self.mtu.map_or_else(|| "auto".into(), |mtu| mtu.to_string()),
            self.members.len().to_string(),
            self.firewall.len().to_string(),
            human::age(now_ms, self.created_ms),
        ]
    }
}

pub(crate) async fn run(session: &mut Session, command: NetworkCommand) -> Result<(), CliError> {
    let output = session.global.output;
    match command {
        NetworkCommand::Create(CreateNetworkArgs { name, subnets, mtu, firewall, attach }) => {
            let body = CreateNetwork { name, subnets, ipv6: false, mtu: mtu.0, firewall, attach };
            let network = session.write(ops::CreateNetwork::at(session.tenant()).body(&body)).await?;
            output::print_name(output, &network, &network.name)
        }
        NetworkCommand::List(_) => print_all(session, ops::ListNetworks::at(session.tenant()).full_page()).await,
        NetworkCommand::Inspect { name } => {
            let network = session.client.call(ops::GetNetwork::at(session.tenant(), &name)).await?;
            output::print_details(output, &network, &network.item.name)
        }
        NetworkCommand::Trace(args) => trace(session, &args).await,
        NetworkCommand::Firewall { name, rules, clear: false } if rules.is_empty() => {
            let network = session.client.call(ops::GetNetwork::at(session.tenant(), &name)).await?;
            let rules = &network.item.firewall;
            output::print_object(output, rules, &network.item.name, || output::join_lines(rules))
        }
        NetworkCommand::Firewall { name, rules, .. } => {
            let network =
                session.write(ops::SetNetworkFirewall::at(session.tenant(), &name).body(&Firewall { rules })).await?;
            output::print_name(output, &network, &network.name)
        }
        NetworkCommand::Routes { name, to, clear } => {
            let reach = match to.is_empty() && !clear {
                true => session.client.call(ops::GetNetwork::at(session.tenant(), &name)).await?.item.reach,
                false => session.write(ops::SetRoutes::at(session.tenant(), &name).body(&SetRoutes { to })).await?,
            };
            output::print_object(output, &reach.routes, &name, || routes_text(&reach))
        }
        NetworkCommand::Float(FloatArgs { name, machines, network, addresses }) => {
            let network = match network {
                Some(network) => network,
                None => network_of_floating(session, &name).await?,
            };
            let body = PutFloating { network, machines, addresses };
            let floating = session.write(ops::PutFloating::at(session.tenant(), &name).body(&body)).await?;
            output::print_object(output, &floating, &name, || output::join_lines(&floating.addresses))
        }
        NetworkCommand::Unfloat { name } => {
            session.write_no_response(ops::DeleteFloating::at(session.tenant(), &name)).await?;
            session.report_done(&format!("floating address {name} deleted"))
        }
        NetworkCommand::Delete { name } => {
            session.confirm(&format!("Delete network {name} from tenant {}", session.global.tenant()))?;
            session.write_no_response(ops::DeleteNetwork::at(session.tenant(), &name)).await?;
            session.report_done(&format!("network {name} deleted"))
        }
    }
}

/// The network of a floating address; the default network for a new one.
async fn network_of_floating(session: &mut Session, name: &str) -> Result<String, CliError> {
    let networks = list_all(session, ops::ListNetworks::at(session.tenant()).full_page()).await?.items;
    let current = networks.into_iter().find(|network| network.reach.floating.iter().any(|it| it.name == name));
    Ok(current.map_or_else(|| fabric::model::DEFAULT_NETWORK.to_owned(), |network| network.name))
}

fn routes_text(reach: &NetworkReach) -> String {
    let state = |subnets: &[String]| {
        if subnets.is_empty() { "pending (the other network has no route back)".into() } else { subnets.join(" ") }
    };
    let rows: Vec<_> = reach.routes.iter().map(|route| vec![route.to.clone(), state(&route.subnets)]).collect();
    output::format_table(&["to", "subnets"], &rows)
}

/// Traces a packet. Fails if the packet would not arrive, so that scripts can use the exit code.
async fn trace(session: &mut Session, args: &TraceArgs) -> Result<(), CliError> {
    let mut call = ops::TraceMachine::at(session.tenant(), &args.from).with(ops::TraceMachineQuery::TO, &args.to);
    if let Some((protocol, port)) = args.tcp.map(|port| ("tcp", port)).or(args.udp.map(|port| ("udp", port))) {
        call = call.with(ops::TraceMachineQuery::PROTOCOL, protocol).with(ops::TraceMachineQuery::PORT, port);
    }
    let trace = session.client.call(call).await?;
    output::print_object(session.global.output, &trace, if trace.reaches { "reaches" } else { "ends" }, || {
        let row = |hop: &smartnode_api_types::types::Hop| {
            vec![if hop.passes { "passed" } else { "dropped" }.to_owned(), hop.location.clone(), hop.detail.clone()]
        };
        output::format_table(&["packet", "hop", "details"], &trace.hops.iter().map(row).collect::<Vec<_>>())
    })?;
    if trace.reaches {
        return Ok(());
    }
    let end = trace.hops.last().map(|hop| format!("{}: {}", hop.location, hop.detail)).unwrap_or_default();
    Err(CliError::new(Exit::Failed, format!("{} cannot reach {} ({end})", args.from, args.to)))
}
