//! `doctor --probe`: tests a node with real machines and connections, through the ordinary admin API.

mod machines;
mod plan;
mod report;
mod steps;
mod task;
mod tenant;

use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::pin::pin;
use std::time::Duration;

use fabric::{KernelEntropy, random_bytes};
use futures_util::FutureExt;
use smartnode_api_types::ops;
use smartnode_settings::config::is_member;
use smartnode_settings::error::{CliError, Exit, Result};

use self::plan::{Endpoint, Plan};
use self::steps::Steps;
pub(super) use self::tenant::is_abandoned;
use super::Finding;
use crate::doctor_args::DoctorArgs;
use crate::flags::Global;
use crate::lists::list_all;
use crate::output;
use crate::session::Session;
use crate::terminal::termination_signal;

/// The port of a previous probe closes shortly after its machine is deleted.
const PORT_CLOSE_DELAY: Duration = Duration::from_secs(2);

/// Does the work of a process that a probe has started. Returns false in any other process.
pub(super) async fn run_helper(global: &Global, args: &DoctorArgs) -> Result<bool> {
    if let Some(task) = &args.task {
        let task: task::Task = serde_json::from_str(task).map_err(|error| CliError::from_error(Exit::Usage, &error))?;
        let outcome = task.run().await;
        writeln!(io::stdout(), "{}", serde_json::json!(outcome))?;
        return Ok(true);
    }
    let Some(name) = tenant::guarded_name() else { return Ok(false) };
    tenant::guard(global, &name).await.map(|()| true)
}

/// Fails if the probe cannot start or is interrupted. A failed test is a finding.
pub(super) async fn run(session: &mut Session, args: &DoctorArgs) -> Result<Vec<Finding>> {
    let own_name = session.client.call(ops::GetStatus::at()).await?.node;
    let nodes = list_all(session, ops::ListNodes::at().full_page()).await?.items;
    let mut plan = Plan::new(args, &nodes, &own_name, u16::from_le_bytes(random_bytes(&KernelEntropy)))?;
    if plan.target.node.name == own_name {
        inspect_local(session, &mut plan.target, plan.peer.as_ref()).await?;
    }
    let mut findings = Vec::new();
    for old in list_all(session, ops::ListTenants::at().full_page()).await?.items {
        if is_abandoned(&old, output::now_ms()) {
            findings.extend(clean_up(session, &old.name).await?);
        }
    }

    let name = tenant::new_name();
    let interrupted = || CliError::new(Exit::Interrupted, "interrupted");
    let mut signal = pin!(termination_signal());
    // The first poll installs the signal handlers.
    if signal.as_mut().now_or_never().is_some() {
        return Err(interrupted());
    }
    let mut guard = tenant::spawn_guard(&name)?;
    match tenant::create(session, &name).await {
        Err(error) if error.exit == Exit::Denied => {
            guard.kill().await?;
            let node = &plan.target.node.name;
            return Err(error.hint(format!("as an operator, on a voter: smartnode doctor --probe --node {node}")));
        }
        created => created?,
    }
    session.info(&format!("probing {} in the temporary tenant {name}", plan.target.node.name));
    session.global.tenant = Some(name.clone());
    let steps = Steps { session: &mut *session, args, plan: &plan };
    let tested = tokio::select! {
        biased;
        () = signal => None,
        tested = Box::pin(steps.run()) => Some(tested),
    };
    let leftover = clean_up(session, &name).await?;
    match &leftover {
        None => guard.kill().await?,
        Some(finding) => session.info(&finding.message),
    }
    findings.extend(tested.ok_or_else(interrupted)??.into_iter().chain(leftover));
    Ok(findings)
}

/// Returns a finding if the tenant remains.
async fn clean_up(session: &mut Session, name: &str) -> Result<Option<Finding>> {
    match tenant::delete(session, name).await {
        Err(error) if error.exit == Exit::Interrupted => Err(error),
        Err(error) if error.exit != Exit::NotFound => Ok(Some(leftover_finding(name, &report::one_line(&error)))),
        _ => Ok(None),
    }
}

pub(super) fn leftover_finding(name: &str, cause: &str) -> Finding {
    let message = format!("the temporary tenant {name} remains: {cause}");
    Finding::warning("probe-cleanup", message, format!("smartnode tenant delete {name} --cascade"))
}

/// Checks the port and detects a forwarded address, if the session's node is on this host.
async fn inspect_local(session: &Session, target: &mut Endpoint, peer: Option<&Endpoint>) -> Result<()> {
    if !session.is_local() || !session.global.place.resolve().is_ok_and(|(data_dir, _)| is_member(&data_dir)) {
        return Ok(());
    }
    let bind_error = |address: SocketAddr| TcpListener::bind(address).err().map(|error| error.kind());
    if bind_error(target.address) == Some(io::ErrorKind::AddrNotAvailable) {
        let peer = peer.map(|peer| peer.address).filter(|peer| peer.is_ipv4() == target.address.is_ipv4());
        target.forwarded_to = source_ip(peer.unwrap_or(target.address)).ok();
    }
    let listen = SocketAddr::new(target.forwarded_to.unwrap_or(target.address.ip()), target.address.port());
    let is_taken = || bind_error(listen) == Some(io::ErrorKind::AddrInUse);
    if is_taken() {
        tokio::time::sleep(PORT_CLOSE_DELAY).await;
    }
    if is_taken() {
        let message = format!("port {} is in use on {}", listen.port(), target.node.name);
        return Err(CliError::new(Exit::Conflict, message).hint("pass an unused port with --port"));
    }
    Ok(())
}

/// This host's address on the route to `destination`. Sends no packets.
#[allow(clippy::disallowed_methods, reason = "the simulator never runs the CLI")]
fn source_ip(destination: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}
