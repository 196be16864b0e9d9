//! Records the results of drills, and follows those that run at the standby's site.

use std::time::Duration;

use fabric::Code;
use raft_store::policies::units::Unit;
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::{DrillResult, Operation, OperationState};
use smartnode_cluster::Progress;
use tokio::time::Instant;

use super::source::Source;
use super::trial::{Trial, cancelled};
use crate::handle::Protect;
use crate::outcomes::{Activity, Success};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the other site may be unreachable before its drill counts as failed.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Added to a drill's timeout for the removal of its clone.
const REMOVAL_ALLOWANCE: Duration = Duration::from_secs(300);
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const PROBLEM_BYTES_MAX: usize = 1_000;
const NOTE_BYTES_MAX: usize = 10_000;
const VOLUMES_MAX: usize = 256;

/// Bounds text from another site.
fn truncated(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

pub(super) fn parse_operation(site: &str, response: Value) -> Result<Operation> {
    serde_json::from_value(response)
        .map_err(|error| Failure::internal(format!("failed to parse the response of site {site}: {error}")))
}

impl Protect {
    /// `source` is the name of the backup target, or of the standby's site.
    pub(super) async fn record_drill(&self, unit: &Unit, activity: Activity, source: &str, result: DrillResult) {
        let DrillResult { problem, duration_ms, age_ms, mut volumes } = result;
        let finished_ms = self.cluster.ledger().now_ms();
        volumes.retain(|name| name.len() <= fabric::limits::NAME_BYTES_MAX);
        volumes.truncate(VOLUMES_MAX);
        let (data_ms, source) = (finished_ms.saturating_sub(age_ms), source.to_owned());
        let outcome = match problem {
            Some(problem) => Err(truncated(&problem, PROBLEM_BYTES_MAX).to_owned()),
            None => Ok(Success { finished_ms, duration_ms, data_ms, source, volumes, ..Success::default() }),
        };
        self.record_outcome(unit, activity, outcome).await;
    }

    /// Records a result here and, for a standby, at the primary.
    pub(super) async fn publish_result(&self, trial: &Trial, result: DrillResult, progress: &Progress) {
        let unit = &trial.unit;
        let site = match &trial.source {
            Source::Backup(backup) => {
                return self.record_drill(unit, Activity::BackupDrill, backup.target.as_str(), result).await;
            }
            Source::Standby(_, standby) => standby.site.as_str(),
        };
        let report = ops::ReportDrill::at(unit.tenant.as_str(), &unit.to_string()).body(&result);
        self.record_drill(unit, Activity::StandbyDrill, "local", result).await;
        let sent = tokio::time::timeout(REPORT_TIMEOUT, self.parts.sites.call_site(site, &unit.tenant, report)).await;
        if let Err(failure) = sent.unwrap_or_else(|_| Err(Failure::timeout("the report", REPORT_TIMEOUT))) {
            progress.add_note(format!("failed to report the result to site {site}: {failure}"));
        }
    }

    /// Shows the drill of the standby's site as an operation here. That site reports the result itself.
    pub(super) async fn follow_remote_drill(
        &self,
        (unit, site): (&Unit, &str),
        started: Operation,
        timeout: Duration,
        progress: &Progress,
    ) -> Result<()> {
        progress.add_note(format!("the drill runs at site {site}"));
        let limit = timeout + REMOVAL_ALLOWANCE;
        let polled = tokio::time::timeout(limit, self.poll_remote_drill((unit, site), started, progress)).await;
        let failure = match polled.unwrap_or_else(|_| Err(Failure::timeout("the drill", limit))) {
            Ok(Operation { state: OperationState::Done, .. }) => return Ok(()),
            Ok(Operation { state: OperationState::Cancelled, .. }) => return Err(cancelled()),
            Ok(Operation { error: Some(problem), .. }) => return Err(problem.into()),
            Ok(_) => Failure::new(Code::Failed, format!("the drill failed at site {site}")),
            Err(failure) if failure.class == Class::NotFound => {
                Failure::new(Code::Failed, format!("the drill was interrupted at site {site}"))
                    .hint("that site removes the clone by itself; repeat the drill")
            }
            Err(failure) => failure,
        };
        if !progress.cancelled.is_cancelled() {
            self.record_outcome(unit, Activity::StandbyDrill, Err(failure.to_string())).await;
        }
        Err(failure)
    }

    /// Returns the finished operation.
    async fn poll_remote_drill(
        &self,
        (unit, site): (&Unit, &str),
        mut remote: Operation,
        progress: &Progress,
    ) -> Result<Operation> {
        let (tenant, sites, id) = (&unit.tenant, &self.parts.sites, remote.id.clone());
        let (mut notes_seen, mut last_response, mut has_cancelled) = (0, Instant::now(), false);
        loop {
            for note in remote.notes.iter().skip(notes_seen) {
                progress.add_note(truncated(note, NOTE_BYTES_MAX).to_owned());
            }
            notes_seen = notes_seen.max(remote.notes.len());
            if remote.state != OperationState::Running {
                return Ok(remote);
            }
            progress.set_phase(truncated(&remote.phase, PROBLEM_BYTES_MAX), remote.progress_permille);
            tokio::time::sleep(POLL_INTERVAL).await;
            if progress.cancelled.is_cancelled() && !has_cancelled {
                has_cancelled = sites.call_site(site, tenant, ops::CancelDrill::at(tenant.as_str(), &id)).await.is_ok();
            }
            match sites.call_site(site, tenant, ops::GetDrill::at(tenant.as_str(), &id)).await {
                Ok(response) => (remote, last_response) = (parse_operation(site, response)?, Instant::now()),
                Err(failure) => {
                    let is_transient = matches!(failure.class, Class::Unreachable | Class::Timeout | Class::Busy);
                    if !is_transient || last_response.elapsed() > SILENCE_MAX {
                        return Err(failure);
                    }
                }
            }
        }
    }
}
