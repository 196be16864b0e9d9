//! `ca`: rotation of the cluster CA.

use std::time::Duration;

use clap::Subcommand;
use fabric::human;
use serde_json::json;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::CaStatus;
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::{Instant, sleep};

use super::output;
use super::progress::Progress;
use super::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum CaCommand {
    /// Show the cluster CA and the progress of a rotation
    Status {
        /// Print the trusted CA certificates as PEM.
        #[arg(long)]
        pem: bool,
    },
    /// Install a new CA on all nodes
    ///
    /// The old CA stays trusted until you run smartnode ca retire.
    Rotate,
    /// Stop trusting the old CA
    ///
    /// Use --dry-run to list what will stop working.
    Retire {
        /// Disconnect nodes that have not installed the new CA.
        #[arg(long)]
        force: bool,
    },
}

fn progress_text(status: &CaStatus) -> String {
    let updated = status.nodes.saturating_sub(status.pending_nodes.len() as u64);
    let mut text = format!("{updated}/{} up to date", status.nodes);
    for (at, node) in status.pending_nodes.iter().enumerate() {
        let state = if status.offline_nodes.contains(node) { " (down)" } else { "" };
        text += &format!("{} {node}{state}", if at == 0 { "; waiting for" } else { "," });
    }
    text
}

fn summary_text(status: &CaStatus) -> String {
    let age = human::age(output::now_ms(), status.created_ms);
    let mut text = format!("CA:      {}\nCreated: {age}\nNodes:   {}\n", status.fingerprint, progress_text(status));
    if let Some(previous) = &status.previous {
        text += &format!("Old CA:  {previous} (still trusted)\nNext:    smartnode ca retire --dry-run\n");
    }
    text
}

fn impact_text(status: &CaStatus) -> String {
    let mut text = "When the old CA is retired:".to_owned();
    for item in &status.impact {
        let colon = if item.names.is_empty() { "" } else { ": " };
        text += &format!("\n- {}{colon}{}\n  hint: {}", item.message, item.names.join(", "), item.hint);
    }
    text
}

/// With `--wait`, waits until every node has installed the change. `skip_offline` exempts nodes that are down.
async fn wait_for_nodes(session: &mut Session, mut status: CaStatus, skip_offline: bool) -> Result<CaStatus> {
    let (printer, deadline) = (Progress::new(session.global.quiet), Instant::now() + session.global.timeout);
    let exempt = |status: &CaStatus| if skip_offline { status.offline_nodes.len() } else { 0 };
    while session.should_wait() && status.pending_nodes.len() > exempt(&status) {
        if Instant::now() >= deadline {
            return Err(CliError::new(
                Exit::Timeout,
                format!("timed out waiting for nodes ({})", progress_text(&status)),
            )
            .hint(
                "the cluster keeps retrying the CA change, and the leader logs the cause; check with: smartnode ca \
             status",
            ));
        }
        printer.update(&format!("nodes: {}", progress_text(&status)));
        sleep(POLL_INTERVAL).await;
        match session.client.call_as(ops::GetCa::at().linearizable()).await {
            Ok(current) => status = current,
            Err(failure) if matches!(failure.class, Class::Timeout | Class::Unreachable) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Ok(status)
}

async fn retire(session: &mut Session, force: bool) -> Result<CaStatus> {
    let before: CaStatus = session.client.call_as(ops::GetCa::at().linearizable()).await?;
    if before.previous.is_some() {
        session.explain_and_confirm(&impact_text(&before), "Retire the old CA")?;
    }
    // Send the fingerprint that the user confirmed, so that a concurrent rotation cannot cause a different CA to be
    // retired.
    let request = json!({ "fingerprint": before.previous.unwrap_or(before.fingerprint), "force": force });
    let retired = session.write(ops::RetireCa::at().partial_body(&request)).await?;
    let status = CaStatus { impact: retired.impact.clone(), ..wait_for_nodes(session, retired, force).await? };
    if !session.global.dry_run {
        session.info(
            "Retired the old CA. Existing cluster backups still contain it, so create a new backup: smartnode backup",
        );
        if !status.pending_nodes.is_empty() {
            session.info(&format!(
                "warning: the change has not reached every node yet; the old CA is still trusted by {}",
                status.pending_nodes.join(", ")
            ));
        }
    }
    Ok(status)
}

/// Runs `ca`. Fails with `timeout` if a node does not install the change.
pub(crate) async fn run(session: &mut Session, command: CaCommand) -> Result<()> {
    let is_preview = session.global.dry_run && !matches!(command, CaCommand::Status { .. });
    let status: CaStatus = match command {
        CaCommand::Status { pem: true } => {
            return output::print_text(
                session.global.output,
                "pem",
                &session.client.call_as::<CaStatus>(ops::GetCa::at()).await?.pem,
            );
        }
        CaCommand::Status { pem: false } => session.client.call_as(ops::GetCa::at()).await?,
        CaCommand::Rotate => {
            let started = session.write(ops::RotateCa::at()).await?;
            let waited = wait_for_nodes(session, started, false).await;
            // Open a new connection: the saved client context picks up the new CA during the TLS handshake.
            let _ = session.client.duplicate().call_as::<CaStatus>(ops::GetCa::at()).await;
            waited?
        }
        CaCommand::Retire { force } => retire(session, force).await?,
    };
    let text = || if is_preview { String::new() } else { summary_text(&status) };
    output::print_object(session.global.output, &status, &status.fingerprint, text)
}
