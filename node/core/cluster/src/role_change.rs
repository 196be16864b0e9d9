//! Carries out this node's promotion or demotion, and enforces the demotions of other nodes.
//!
//! Every component reads the node's role once, at startup, so a role change restarts the daemon. Writing the new
//! certificate is the commit point: the next start takes its role from there. Each pass derives its step from the
//! ledger and the certificate, so a crash needs no recovery.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{NodeRecord, RaftRole, Role};
use fabric::{BoxFuture, Code, Refusal, human};
use raft_store::command::{RoleCommand, RoleStep};
use raft_store::state::{State, Topic};
use tokio::time::{Instant, sleep};

use crate::admission::{self, Issuer};
use crate::cluster::{Cluster, wait_for_topics};
use crate::handover::hand_over_locally;
use crate::identity::Identity;
use crate::last_copy::{Departure, Seal};

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval between warnings while a role change is blocked.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    StepDown,
    ReplaceCertificate,
    Finish,
}

fn next_action(running: Role, recorded: Role, pending: Option<Role>) -> Option<Action> {
    match pending {
        _ if running != recorded => Some(Action::ReplaceCertificate),
        Some(target) if target == recorded => Some(Action::Finish),
        Some(_) => Some(Action::StepDown),
        None => None,
    }
}

fn due_action(cluster: &Cluster, state: &State) -> Option<(Action, NodeRecord)> {
    let own = state.nodes.get(&cluster.me())?;
    Some((next_action(cluster.role(), own.role, state.pending_role(own.id))?, own.clone()))
}

/// Advances this node's role changes. Completes when the daemon must restart in a new role.
pub fn change_role(identity: Arc<Identity>) -> BoxFuture<()> {
    Box::pin(async move {
        let (cluster, mut blocked_since, mut seal) = (&identity.cluster, None, None);
        loop {
            if cluster.ledger().read(|state| due_action(cluster, state).is_none()) {
                seal = None;
            }
            wait_for_topics(cluster, &[Topic::Settings, Topic::Nodes], |state| due_action(cluster, state).is_some())
                .await;
            let result = advance(&identity, &mut seal).await;
            if identity.credentials().role() != cluster.role() {
                // The node stays sealed until its daemon has stopped.
                std::mem::forget(seal);
                return;
            }
            let Err(error) = result else {
                blocked_since = None;
                continue;
            };
            if blocked_since.get_or_insert_with(Instant::now).elapsed() > WARNING_INTERVAL {
                blocked_since = None;
                tracing::warn!(%error, "failed to change this node's role; retrying");
            }
            sleep(RETRY_DELAY).await;
        }
    })
}

async fn advance(identity: &Identity, seal: &mut Option<Seal>) -> Result<(), Refusal> {
    let (cluster, ledger) = (&identity.cluster, identity.cluster.ledger());
    // A replica that is catching up passes through this node's earlier roles.
    ledger.linearizable().await?;
    let Some((action, own)) = ledger.read(|state| due_action(cluster, state)) else { return Ok(()) };
    let step = match action {
        Action::ReplaceCertificate => return replace_certificate(identity, &own).await,
        Action::Finish => RoleStep::Finish,
        Action::StepDown => {
            let status = ledger.status();
            if status.role != RaftRole::Spare || status.voters.contains(&own.id) {
                return Err(Refusal::new(Code::NotReady, "no other voter has replaced this node yet"));
            }
            *seal = None;
            let (sealed, failures) = hand_over_locally(cluster, Departure::Demotion, false).await;
            if let Some(failure) = failures.first() {
                return Err(failure.to_refusal(cluster.name().as_str()));
            }
            *seal = sealed;
            if !cluster.merge_store().flush().await {
                return Err(Refusal::new(
                    Code::NotReady,
                    "failed to copy bills and sink queues to a majority of voters",
                ));
            }
            RoleStep::StepDown
        }
    };
    cluster.submit(RoleCommand { node: own.id, step, expected_revision: Some(own.revision) }.into()).await.map(drop)
}

async fn replace_certificate(identity: &Identity, own: &NodeRecord) -> Result<(), Refusal> {
    let cluster = &identity.cluster;
    if own.role == Role::Worker {
        cluster.ledger().prepare_erasure().await?;
    }
    identity.accept_role(own.role);
    let mut issued = Vec::new();
    for issuer in [Issuer::Oldest, Issuer::Newest] {
        issued.push(admission::issue_certificate(cluster, own, issuer).await?);
    }
    identity.replace_certificates(issued).map_err(|error| Refusal::internal(human::with_causes(&error)))
}

/// Copies the demotions from the ledger to the trust store, and closes connections that use a revoked certificate.
pub(crate) fn enforce_demotions(cluster: &Cluster) {
    let demotions = cluster.ledger().read(|state| {
        state.settings.extension.roles.iter().map(|record| (record.node, record.revoked_before)).collect()
    });
    let has_changed = cluster.trust().write().set_demotions(demotions);
    if has_changed {
        cluster.transport().close_demoted();
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::Role::{Voter, Worker};

    use super::*;

    #[test]
    fn next_action_depends_only_on_durable_state() {
        assert_eq!(next_action(Voter, Voter, Some(Worker)), Some(Action::StepDown));
        for (old, new) in [(Voter, Worker), (Worker, Voter)] {
            assert_eq!(next_action(old, new, Some(new)), Some(Action::ReplaceCertificate));
            assert_eq!(next_action(new, new, Some(new)), Some(Action::Finish));
            assert_eq!(next_action(new, new, None), None);
        }
    }
}
