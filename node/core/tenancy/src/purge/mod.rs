//! Deletes a tenant with its subtenants and all their resources.
//!
//! Each deletion is an ordinary ledger write with the caller's rights. The next step depends only on the ledger, so a
//! repeated request resumes the work on any node.

mod plan;

use std::time::Duration;

use fabric::Code;
use fabric::model::{Name, TenantRecord};
use raft_store::command::Command;
use smartnode_api_types::backend::{OperationView, Result, Rights, Write};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_cluster::{IdempotentRequest, Progress, Requests};
use tokio::time::{Instant, sleep};

use self::plan::{Stage, Step};
use crate::authentication::is_still_valid;
use crate::revocation;

const OPERATION_KIND: &str = "delete-tenant";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The operation fails if it can delete nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) async fn start(requests: &Requests, write: &Write, name: &Name) -> Result<OperationView> {
    let key = write.idempotency.filter(|_| !write.dry_run);
    let request = key.map(|key| IdempotentRequest::new(&write.caller.subject, key, &[OPERATION_KIND, name.as_str()]));
    if let Some(earlier) = requests.operations().find_by_request(request)?.filter(|it| it.error.is_none()) {
        return Ok(earlier);
    }
    let ledger = requests.cluster().ledger();
    ledger.linearizable().await?;
    // Check the last step first: a tenant's own admin may delete its resources, but not the tenant.
    let actor = requests.actor(&write.caller)?;
    let last_step = Command::DeleteTenant { name: name.clone(), expected_revision: write.if_revision };
    if let Err(failure) = requests.dry_run_command(actor.clone(), last_step)
        && failure.refusal.code != Code::InUse
    {
        return Err(failure);
    }
    let found = ledger.read(|state| Some((state.tenants.get(name)?.clone(), plan::inventory(state, name))));
    let (root, notes) = found.ok_or_else(|| Failure::not_found("tenant", name))?;
    // The operation belongs to the caller's tenant, so that it stays visible after the deletion.
    let subject = (OPERATION_KIND, actor.tenant.as_ref(), name.as_str());
    let view = requests.spawn_operation((write, request), subject, |progress| {
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        let (last_deletion, vpn_gateways) = (Instant::now(), revocation::vpn_gateways(requests.cluster()));
        Purge { requests: requests.clone(), write, root, progress, last_deletion, revoked_at: None, vpn_gateways }.run()
    })?;
    Ok(OperationView { notes, ..requests.operations().get(view.id).unwrap_or(view) })
}

struct Purge {
    requests: Requests,
    write: Write,
    root: TenantRecord,
    progress: Progress,
    last_deletion: Instant,
    /// The ledger index of the latest revocation, until nodes have been requested to confirm it.
    revoked_at: Option<u64>,
    /// As at the start of the deletion.
    vpn_gateways: revocation::VpnGateways,
}

impl Purge {
    async fn run(mut self) {
        let failure = loop {
            match self.advance().await {
                Ok(true) => return self.progress.succeed(),
                Ok(false) => {}
                Err(failure) if self.can_retry(&failure) => sleep(RETRY_INTERVAL).await,
                Err(failure) => break failure,
            }
        };
        self.confirm_revocations().await;
        let hint = format!("to resume, run: smartnode tenant delete {} --cascade", self.root.name);
        self.progress.fail(*failure.hint(hint).refusal);
    }

    fn can_retry(&self, failure: &Failure) -> bool {
        failure.class != Class::Denied
            && !self.progress.cancelled.is_cancelled()
            && self.last_deletion.elapsed() < STALL_TIMEOUT
    }

    /// Adds a note if some nodes may still accept the revoked tokens or VPN clients.
    async fn confirm_revocations(&mut self) {
        let Some(index) = self.revoked_at.take() else { return };
        let pending = revocation::confirm(self.requests.cluster(), index, &self.vpn_gateways).await;
        let Some(mut pending) = pending else { return };
        if matches!(self.write.caller.rights, Rights::Tenant(_)) {
            pending.nodes.clear();
        }
        self.progress.add_note(pending.to_string());
    }

    /// Runs the next step. Returns true when the tenant is gone.
    async fn advance(&mut self) -> Result<bool> {
        let cluster = self.requests.cluster().clone();
        let ledger = cluster.ledger();
        ledger.linearizable().await?;
        let step = ledger.read(|state| plan::next_step(state, &self.root));
        if !matches!(step, Step::Delete { stage: Stage::Access, .. }) {
            self.confirm_revocations().await;
        }
        let (stage, tenant, commands) = match step {
            Step::Done => return Ok(true),
            Step::Delete { stage, tenant, commands } => (stage, tenant, commands),
            Step::Wait { tenant, machine } => {
                let phase = format!("waiting for the node of machine {tenant}/{machine} to remove it");
                self.progress.set_phase(&phase, Stage::Storage.permille());
                return Err(Failure::new(Code::InUse, format!("stopped {phase}")));
            }
        };
        self.progress.set_phase(stage.phase(), stage.permille());
        let mut result = Ok(false);
        for command in commands {
            if self.progress.cancelled.is_cancelled() {
                return Err(Failure::new(Code::Cancelled, "the deletion was cancelled"));
            }
            let now_ms = ledger.now_ms();
            if !ledger.read(|state| is_still_valid(state, &self.write.caller, now_ms)) {
                return Err(Failure::denied("the token that started the deletion is no longer valid"));
            }
            if !ledger.read(|state| plan::still_exists(state, &tenant)) {
                break;
            }
            let revokes_access = matches!(stage, Stage::Access) && !matches!(command, Command::Deploy(_));
            match self.requests.write_with_index(&self.write, command.clone()).await {
                Ok(applied) => {
                    self.last_deletion = Instant::now();
                    self.revoked_at = revokes_access.then_some(applied.index).or(self.revoked_at);
                }
                // The workload that would take over a protected path is deleted too, and a tenant must not be able to
                // block its deletion with routes that protect each other.
                Err(failure) if failure.refusal.field.as_deref() == Some("domains") => {
                    cluster.submit(command).await?;
                    self.last_deletion = Instant::now();
                }
                // A later command may remove the obstacle, such as an unfinished clone of a volume.
                Err(failure) if failure.refusal.code == Code::InUse => result = Err(failure),
                Err(failure) => return Err(failure),
            }
        }
        result
    }
}
