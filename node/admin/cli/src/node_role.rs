//! `node promote` and `node demote`.

use std::time::Duration;

use serde_json::json;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{ItemResponse, Node, Role};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::{Instant, sleep};

use super::output;
use super::progress::Progress;
use super::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const DEMOTION_IMPACT: &str = "The node erases its CA key, ledger replica, key-value replica, audit files and retained \
     logs, and takes no volume copies. Its machines keep running.\nA cluster needs three voters, or two and a witness, \
     to tolerate a failure.";

pub(crate) async fn set_role(session: &mut Session, node: &str, role: Role) -> Result<()> {
    let before = session.client.call(ops::GetNode::at(node)).await?;
    let (name, is_demotion) = (&before.item.name, role == Role::Worker && before.item.role == Role::Voter);
    if is_demotion {
        session.explain_and_confirm(DEMOTION_IMPACT, &format!("Demote {name}"))?;
    }
    let noun = if role == Role::Voter { "voter" } else { "worker" };
    let mut current = session.write(ops::SetNodeRole::at(node).partial_body(&json!({ "role": noun }))).await?;
    if is_demotion && !session.global.dry_run {
        session.info(&format!(
            "hint: the disks and backups of {name} may still contain the CA key; replace it from a voter: \
             smartnode ca rotate"
        ));
    }
    wait_for_restart(session, node, &mut current).await?;
    let state = match &current.item {
        _ if session.global.dry_run => "would be",
        node if node.changing_role => "is becoming",
        node if node.role == role => "is",
        _ => return Err(CliError::new(Exit::Conflict, format!("another request reversed the role change of {name}"))),
    };
    output::print_object(session.global.output, &current, name, || format!("{name} {state} a {noun}\n"))
}

/// With `--wait`, waits until the node runs in its new role.
async fn wait_for_restart(session: &mut Session, node: &str, current: &mut ItemResponse<Node>) -> Result<()> {
    let (printer, deadline) = (Progress::new(session.global.quiet), Instant::now() + session.global.timeout);
    while session.should_wait() && current.item.changing_role {
        let waiting = format!("waiting for {} to restart in its new role", current.item.name);
        if Instant::now() >= deadline {
            return Err(CliError::new(Exit::Timeout, format!("timed out {waiting}"))
                .hint("the change continues; check that the node and the voters are up: smartnode node list"));
        }
        printer.update(&waiting);
        sleep(POLL_INTERVAL).await;
        match session.client.call(ops::GetNode::at(node).linearizable()).await {
            Ok(node) => *current = node,
            // This client may be connected to the restarting node.
            Err(failure) if matches!(failure.class, Class::Timeout | Class::Unreachable | Class::Busy) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Ok(())
}
