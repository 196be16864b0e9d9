//! `node add`: installs smartnode on a host over SSH and joins the host to the cluster.

use clap::Args;
use serde_json::json;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateToken, Role};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_text::shell_quote;

use super::install::{APT_FUNCTION, InstallArgs};
use super::ssh::{Input, parse_destination};
use crate::session::Session;
use crate::token::parse_node_role;

/// The node label that holds the host's SSH destination.
pub(crate) const SSH_LABEL: &str = "ssh";
const TOKEN_TTL_MS: u64 = 600_000;

const CHECK_NOT_MEMBER: &str = "if [ -e /var/lib/smartnode/cluster ]; then
  echo 'this host is already a node. To remove it from its cluster, run on the host: smartnode leave --purge'
  exit 1
fi";

/// Installs the packages that networks, volumes and HTTPS need. Does nothing on hosts without apt or dnf, where
/// `doctor` reports missing packages.
const INSTALL_DEPENDENCIES: &str = "if command -v nft && command -v mkfs.ext4 &&
  { command -v update-ca-certificates || command -v update-ca-trust; }; then
  :
elif command -v apt-get; then
  apt update || true
  apt install --no-install-recommends nftables e2fsprogs ca-certificates
elif command -v dnf; then
  dnf install --assumeyes --quiet nftables e2fsprogs ca-certificates
fi";

/// Joins with the arguments in `$@`, under systemd if the host has it.
const JOIN: &str = r#"if [ -d /run/systemd/system ]; then
  systemctl cat smartnode >/dev/null 2>&1 || smartnode unit install
  smartnode join "$@" --systemd
else
  smartnode join "$@" --detach
  echo 'this host has no systemd; after each reboot, run on the host: smartnode start --detach'
fi"#;

#[derive(Debug, Args)]
pub struct AddArgs {
    /// SSH destination; the user must be root or have passwordless sudo
    #[arg(value_name = "USER@HOST", value_parser = parse_destination)]
    host: String,
    /// Role of the node: voter, worker or witness
    #[arg(long, default_value = "voter", value_parser = parse_node_role)]
    role: Role,
    #[command(flatten)]
    installer: InstallArgs,
    /// Options for smartnode join on the new host, such as --name or --zone
    #[arg(last = true, value_name = "FLAG")]
    flags: Vec<String>,
}

pub(crate) async fn add(session: &mut Session, args: AddArgs) -> Result<()> {
    let (ssh, request) =
        (args.installer.ssh(args.host.clone()), CreateToken { role: args.role, ttl_ms: TOKEN_TTL_MS, uses: 1 });
    // Check that the user may create join tokens before installing anything.
    session.client.call_only(ops::CreateJoinToken::at().dry_run(true).body(&request)).await?;
    ssh.run("run preflight checks", CHECK_NOT_MEMBER, Input::Text(""))?;
    if session.global.dry_run {
        session.info(&format!("dry run: {} is reachable and is not yet a node; nothing was changed", args.host));
        return session.report_done("the host would be added");
    }
    session.info(&format!("installing on {}", args.host));
    args.installer.install(&ssh)?;
    if args.role != Role::Witness {
        ssh.run("install required packages", &format!("{APT_FUNCTION}\n{INSTALL_DEPENDENCIES}"), Input::Text(""))?;
    }
    let token = session.client.call(ops::CreateJoinToken::at().body(&request)).await?;
    let peers = token.join.split(' ').skip(2).take_while(|word| *word != "--token");
    let label = format!("--label={SSH_LABEL}={}", args.host);
    let join_args: Vec<String> =
        peers.chain([label.as_str()]).chain(args.flags.iter().map(String::as_str)).map(shell_quote).collect();
    let script = format!("set -- {} --token -\n{JOIN}", join_args.join(" "));
    let joined = ssh.run("join the cluster", &script, Input::Text(&format!("{}\n", token.token)));
    // Revoke the token, which is still valid if the join failed.
    let _ = session.client.call_only(ops::RevokeJoinToken::at(&token.id)).await;
    joined?.lines().for_each(|line| session.info(&line.replace(char::is_control, " ")));
    let name = ssh.run("read the node name", "smartnode status --quiet -o name", Input::Text(""))?;
    let name: fabric::model::Name =
        name.trim().parse().map_err(|_| CliError::new(Exit::Failed, "the new node did not report a valid name"))?;
    crate::output::print_object(
        session.global.output,
        &json!({ "node": name, "ssh": args.host }),
        name.as_str(),
        || format!("{name}\n"),
    )
}
