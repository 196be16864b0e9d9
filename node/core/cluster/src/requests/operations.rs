//! Starts long-running operations for clients.

use fabric::model::Name;
use smartnode_api_types::backend::{OperationView, Result, Write};
use smartnode_api_types::types::{MachineMove, VolumeMove};

use super::Requests;
use crate::operations::{BeginOutcome, IdempotentRequest, Progress};

impl Requests {
    /// Starts background work as an operation that the client can follow. A replayed request gets the original
    /// operation. A dry run skips the work.
    pub fn spawn_operation<Work: Future<Output = ()> + Send + 'static>(
        &self,
        (write, request): (&Write, Option<IdempotentRequest>),
        (kind, tenant, subject): (&str, Option<&Name>, &str),
        work: impl FnOnce(Progress) -> Work,
    ) -> Result<OperationView> {
        self.check_operation_limit(&write.caller)?;
        let request = request.filter(|_| !write.dry_run);
        let progress = match self.operations.begin_once(request, kind, tenant.cloned(), subject)? {
            BeginOutcome::New(progress) => progress,
            BeginOutcome::Existing(view) => return Ok(*view),
        };
        let view = progress.view();
        if write.dry_run {
            progress.succeed();
        } else {
            tokio::spawn(work(progress));
        }
        Ok(view)
    }

    /// Creates a completed operation that lists the moves a dry run would make.
    pub fn dry_run_operation(
        &self,
        kind: &str,
        (tenant, subject): (Option<&Name>, &Name),
        (moves, volumes): (Vec<MachineMove>, Vec<VolumeMove>),
    ) -> Result<OperationView> {
        let progress = self.operations.begin(kind, tenant.cloned(), subject.as_str())?;
        let predicted = moves.iter().find_map(|planned| planned.predicted_outage_ms);
        predicted.into_iter().for_each(|outage_ms| progress.set_predicted_outage(outage_ms));
        progress.report_moves(moves);
        progress.report_volumes(volumes);
        let (id, view) = (progress.id(), progress.view());
        progress.succeed();
        Ok(self.operations.get(id).unwrap_or(view))
    }
}
