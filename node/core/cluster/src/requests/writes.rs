//! Ledger writes on behalf of clients, including dry runs and replays.

use fabric::model::AccessRole;
use fabric::{Code, Digest, Refusal};
use futures_util::future::BoxFuture;
use raft_store::audit_text::ClientSubject;
use raft_store::command::{
    Actor, Command, DeployAction, DeployCommand, DeploymentKey, DeploymentKind, Envelope, FencingToken, ImageAction,
    Outcome,
};
use raft_store::ledger::{Applied, LedgerError};
use raft_store::limits::FEATURE_LEVEL;
use raft_store::state::{EntryContext, State};
use smartnode_api_types::backend::{Caller, Result, Rights, Write};
use smartnode_api_types::confirmation;
use smartnode_api_types::failure::Failure;

use super::{Requests, deletion_wait, upgrade_hint};

impl Requests {
    pub fn actor(&self, caller: &Caller) -> Result<Actor> {
        if caller.role == AccessRole::Auditor {
            return Err(Failure::denied("auditors have read-only access"));
        }
        let tenant = match &caller.rights {
            Rights::Operator => None,
            Rights::Tenant(tenant) => Some(tenant.clone()),
            Rights::Node(node) if *node == self.cluster.me() => None,
            Rights::Node(_) => return Err(Failure::denied("the caller is authorized for a different node")),
        };
        let subject = match caller.client_ip {
            // The mark is part of the address, which idempotency keys and ownership ignore.
            Some(from) if caller.is_ip_unverified => {
                ClientSubject::format(&caller.subject, format!("unverified {from}"))
            }
            Some(from) => ClientSubject::format(&caller.subject, from),
            None => caller.subject.clone(),
        };
        Ok(Actor { node: self.cluster.me(), subject, tenant })
    }

    /// One ledger write for a client.
    pub async fn write(&self, write: &Write, command: Command) -> Result<Outcome> {
        Ok(self.write_with_index(write, command).await?.outcome)
    }

    /// Like [`Self::write`], but also returns the log index.
    pub fn write_with_index<'a>(&'a self, write: &'a Write, command: Command) -> BoxFuture<'a, Result<Applied>> {
        Box::pin(self.commit(write, command))
    }

    async fn commit(&self, write: &Write, command: Command) -> Result<Applied> {
        let actor = self.actor(&write.caller)?;
        self.check_follower_write(&write.caller, &command)?;
        if write.dry_run {
            return self.dry_run_command(actor, command);
        }
        self.throttle_write(&write.caller).await?;
        // These commands refer to content on this node, which the last pass of a handover may have missed.
        let needs_local_content = match &command {
            Command::PutImage { .. } | Command::PutPulledImage { .. } => true,
            Command::Image(request) => matches!(request.action, ImageAction::Register { .. }),
            Command::Deploy(request) => matches!(request.action, DeployAction::Begin { .. }),
            _ => false,
        };
        let check_unsealed = || if needs_local_content { self.cluster.data_stores().check_unsealed() } else { Ok(()) };
        check_unsealed()?;
        let blocker = self.wait_for_deletions(&actor, write.idempotency, &command).await;
        let envelope =
            |command| Envelope { actor: actor.clone(), idempotency: None, at_ms: self.cluster.now_ms(), command };
        // Only the upgrade hint needs the command after the write.
        let is_upgrading = self.cluster.ledger().read(|state| state.settings.feature_level < FEATURE_LEVEL);
        let original = is_upgrading.then(|| Box::new(envelope(command.clone())));
        let command = match write.caller.fence.clone() {
            Some(fence) => {
                let kind = if fence.is_app { DeploymentKind::App } else { DeploymentKind::Project };
                let key = DeploymentKey { tenant: fence.tenant, kind, name: fence.name };
                let token = FencingToken { request: fence.operation_id, number: fence.fencing_token };
                let step = DeployAction::Step { token, frame: fabric::extension::encode(&envelope(command)) };
                Command::Deploy(Box::new(DeployCommand { key, action: step }))
            }
            None => command,
        };
        let applied = match self.cluster.ledger().write(actor, write.idempotency, command).await {
            Err(LedgerError::Refused(refusal)) => {
                let refusal = deletion_wait::with_blocker_hint(refusal, blocker);
                let copy = |state: &State| upgrade_hint::can_help(state, &refusal).then(|| state.clone());
                return Err(match self.cluster.ledger().read(copy).zip(original) {
                    Some((state, original)) => upgrade_hint::with_upgrade_hint(refusal, state, *original).into(),
                    None => refusal.into(),
                });
            }
            applied => applied?,
        };
        confirmation::note_commit();
        check_unsealed()?;
        self.cluster.catch_up(applied.index).await;
        Ok(applied)
    }

    /// The outcome that the ledger stored for an earlier attempt with the same idempotency key. Needed only by requests
    /// that consist of several writes.
    pub fn replayed_outcome(&self, write: &Write, command: &Command) -> Result<Option<Outcome>> {
        let Some(key) = write.idempotency.filter(|_| !write.dry_run) else { return Ok(None) };
        let (actor, command) = (self.actor(&write.caller)?, command.clone());
        let envelope = Envelope { actor, idempotency: Some(key), at_ms: 0, command };
        Ok(self.cluster.ledger().read(|state| state.cached_response(&envelope)).transpose()?)
    }

    /// The outcome of a command, found by applying it to a copy of the state.
    pub fn dry_run_command(&self, actor: Actor, command: Command) -> Result<Applied> {
        let mut copy: State = self.cluster.ledger().read(State::clone);
        let entry = EntryContext { index: copy.settings.index + 1, term: 0, at_ms: self.cluster.ledger().stamp_ms() };
        let envelope = Envelope { actor, idempotency: None, at_ms: entry.at_ms, command };
        match copy.apply(entry, &envelope) {
            Ok(outcome) => Ok(Applied { index: entry.index, outcome }),
            Err(refusal) => {
                let refusal = refusal_after_pull(&copy, &envelope, &refusal).unwrap_or(refusal);
                Err(upgrade_hint::with_upgrade_hint(refusal, copy, envelope).into())
            }
        }
    }
}

/// If a command lacks its image, the refusal that it would still get after a pull. A dry run pulls nothing, so it
/// reports a missing image only if all other checks pass.
fn refusal_after_pull(state: &State, envelope: &Envelope, refusal: &Refusal) -> Option<Refusal> {
    if refusal.code != Code::NotFound || refusal.field.as_deref() != Some("image") {
        return None;
    }
    let tenant = match &envelope.command {
        Command::CreateMachine { tenant, .. } | Command::Service { tenant, .. } => tenant.clone(),
        Command::UpdateMachine { machine, .. } => state.machines.get(machine)?.tenant.clone(),
        _ => return None,
    };
    let (name, digest) = (refusal.value.as_deref()?.parse().ok()?, Digest::of(b"placeholder"));
    let command = Command::PutImage { tenant, name, digest, size_bytes: 0, expected_revision: None };
    let pull = Envelope { actor: envelope.actor.clone(), idempotency: None, at_ms: envelope.at_ms, command };
    let mut copy = state.clone();
    [&pull, envelope].into_iter().find_map(|step| {
        let entry = EntryContext { index: copy.settings.index + 1, term: 0, at_ms: step.at_ms };
        copy.apply(entry, step).err()
    })
}

/// The error for an outcome that cannot belong to the command, which is a defect.
pub fn unexpected_outcome(outcome: &Outcome) -> Failure {
    Failure::internal(format!("unexpected ledger response: {outcome:?}"))
}
