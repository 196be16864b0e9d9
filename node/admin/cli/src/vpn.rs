//! `vpn create`, `list` and `delete`.

use std::io::IsTerminal;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use boringtun::x25519::{PublicKey, StaticSecret};
use clap::{Args, Subcommand};
use fabric::{KernelEntropy, random_bytes};
use qrcode::render::unicode::Dense1x2;
use qrcode::{EcLevel, QrCode};
use serde_json::json;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateVpnClient, VpnClient};
use smartnode_settings::error::Result;
use smartnode_settings::units;

use super::flags::PlainListArgs;
use super::lists::print_all;
use super::output::{self, Row};
use super::session::Session;
use crate::arg_error::ArgError;

/// Must be under 30 s, because NAT devices may drop a flow that is idle for that long.
const KEEPALIVE_SECS: u32 = 25;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum VpnCommand {
    /// Add a VPN client and print its WireGuard configuration
    ///
    /// In a terminal, the configuration is also shown as a QR code.
    Create(CreateArgs),
    /// List VPN clients
    #[command(visible_alias = "ls")]
    List(PlainListArgs),
    /// Revoke a VPN client
    #[command(visible_aliases = ["rm", "revoke"])]
    Delete {
        /// Name of the client.
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the client, also used as its DNS name
    name: String,
    /// Network to connect the client to
    #[arg(long, default_value = "default", value_name = "NAME")]
    network: String,
    /// IP address, one per subnet (repeatable) [default: a free address]
    #[arg(long = "address", value_name = "IP")]
    addresses: Vec<String>,
    /// Set a label for firewall rules to match (repeatable)
    #[arg(long = "label", value_name = "K=V", value_parser = units::parse_key_value)]
    labels: Vec<(String, String)>,
    /// Voter to use as a gateway, optionally with its public address (repeatable) [default: up to three voters]
    #[arg(long = "gateway", value_name = "NODE[=HOST:PORT]", value_parser = parse_gateway)]
    gateways: Vec<(String, Option<String>)>,
    /// Print the QR code even if the output is redirected
    #[arg(long)]
    qr: bool,
    /// Omit the DNS line: the client keeps its own resolver, and wg-quick does not need resolvconf
    #[arg(long)]
    no_dns: bool,
}

fn parse_gateway(text: &str) -> Result<(String, Option<String>), ArgError> {
    let Some((node, endpoint)) = text.split_once('=') else { return Ok((text.to_owned(), None)) };
    let is_plain = endpoint.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:-[]".contains(&byte));
    match endpoint.rsplit_once(':') {
        Some((host, port)) if is_plain && !host.is_empty() && port.parse::<u16>().is_ok() => {
            Ok((node.into(), Some(endpoint.into())))
        }
        _ => Err(ArgError::Expected("NODE, or NODE=HOST:PORT as in n1=vpn.example.org:7422")),
    }
}

impl Row for VpnClient {
    const COLUMNS: &'static [&'static str] = &["name", "network", "addresses", "gateways", "created by"];
    fn cells(&self, _: u64) -> Vec<String> {
        let gateways: Vec<&str> = self.gateways.iter().map(|gateway| gateway.node.as_str()).collect();
        vec![
            self.name.clone(),
            self.network.clone(),
            self.addresses.join(" "),
            gateways.join(", "),
            self.made_by.clone(),
        ]
    }
}

/// Renders the client's wg-quick(8) configuration. Each gateway gets an extra `[Peer]` section for failover, unless
/// there is only one gateway.
fn wireguard_config(client: &VpnClient, private_key: &str, with_dns: bool) -> String {
    let with_prefix = |address: &String| match address.parse() {
        Ok(IpAddr::V6(_)) => format!("{address}/128"),
        _ => format!("{address}/32"),
    };
    let addresses: Vec<String> = client.addresses.iter().map(with_prefix).collect();
    let peer = |key: &str, endpoint: &str| {
        format!("\n[Peer]\nPublicKey = {key}\nEndpoint = {endpoint}\nPersistentKeepalive = {KEEPALIVE_SECS}\n")
    };
    let dns = if with_dns { format!("DNS = {}\n", client.dns.join(", ")) } else { String::new() };
    let mut text = format!(
        "[Interface]\nPrivateKey = {private_key}\nAddress = {}\n{dns}MTU = {}\n{}AllowedIPs = {}\n",
        addresses.join(", "),
        client.mtu,
        peer(&client.peer_key, client.gateways.first().map_or("", |first| &first.endpoint)),
        client.allowed.join(", "),
    );
    text.extend(
        client.gateways.iter().filter(|_| client.gateways.len() > 1).map(|it| peer(&it.public_key, &it.endpoint)),
    );
    text
}

/// Renders a QR code for a terminal with a dark background.
fn qr_code(text: &str) -> Option<String> {
    let code = QrCode::with_error_correction_level(text, EcLevel::L).ok()?;
    Some(code.render::<Dense1x2>().dark_color(Dense1x2::Light).light_color(Dense1x2::Dark).build())
}

async fn create(session: &mut Session, args: CreateArgs) -> Result<()> {
    let private: [u8; 32] = random_bytes(&KernelEntropy);
    let request = CreateVpnClient {
        name: args.name,
        network: args.network,
        public_key: STANDARD.encode(PublicKey::from(&StaticSecret::from(private))),
        addresses: args.addresses,
        labels: args.labels.into_iter().collect(),
        gateways: args.gateways.iter().map(|(node, _)| node.clone()).collect(),
    };
    let mut client = session.write(ops::CreateVpnClient::at(session.tenant()).body(&request)).await?;
    if session.global.dry_run {
        return session.report_done("");
    }
    for (gateway, (_, endpoint)) in client.gateways.iter_mut().zip(args.gateways) {
        gateway.endpoint = endpoint.unwrap_or(std::mem::take(&mut gateway.endpoint));
    }
    let text = wireguard_config(&client, &STANDARD.encode(private), !args.no_dns);
    output::print_object(
        session.global.output,
        &json!({ "client": client, "configuration": text }),
        &client.name,
        || text.clone(),
    )?;
    if let Some(code) = qr_code(&text).filter(|_| args.qr || std::io::stdout().is_terminal()) {
        session.info(&code);
    }
    session.info(
        "The private key is shown only once. Scan the QR code with the WireGuard app, or save the configuration and \
         run: wg-quick up ./NAME.conf",
    );
    if !args.no_dns {
        session.info(
            "the DNS line in this configuration requires resolvconf (Debian: openresolv) and sends all DNS lookups \
             to the cluster; to keep your own DNS settings, delete the line or use --no-dns",
        );
    }
    Ok(())
}

pub(crate) async fn run(session: &mut Session, command: VpnCommand) -> Result<()> {
    match command {
        VpnCommand::Create(args) => create(session, args).await,
        VpnCommand::List(_) => print_all(session, ops::ListVpnClients::at(session.tenant()).full_page()).await,
        VpnCommand::Delete { name } => {
            session.write_no_response(ops::DeleteVpnClient::at(session.tenant(), &name)).await?;
            session.report_done(&format!("VPN client {name} revoked"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_dns_removes_only_the_dns_line() {
        let client = VpnClient { dns: vec!["10.1.0.1".into()], ..VpnClient::default() };
        let (with, without) = (wireguard_config(&client, "key", true), wireguard_config(&client, "key", false));
        assert_ne!(with, without);
        assert_eq!(with.replace("DNS = 10.1.0.1\n", ""), without);
    }
}
