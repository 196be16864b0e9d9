//! Job runs: started when due, retried on failure and stopped at their deadline.

use std::time::Duration;

use fabric::human;
use fabric::model::{Job, JobRun};
use raft_store::command::ServiceStep;

use super::{ActiveMachine, Facts};

/// How long the last run's machine is retained, so that its log can be read.
const RETENTION_MS: u64 = 3_600_000;

pub(crate) fn decide(facts: &Facts<'_>, job: &Job) -> Vec<ServiceStep> {
    let service = facts.service;
    let active = facts.active_machines();
    let unfinished: Vec<&JobRun> = service.runs.iter().filter(|run| run.ended_ms.is_none()).collect();
    let has_machines = !service.members.is_empty() || !facts.deleting_numbers.is_empty();
    let awaits_number = facts.keeps_numbers() && !job.overlap && has_machines;
    let mut numbers = facts.free_numbers().take(if awaits_number { 0 } else { usize::MAX });
    let mut steps = Vec::new();
    for run in &unfinished {
        let machine = active.iter().find(|machine| machine.member.run_number == run.number);
        steps.extend(advance_run(facts, job, run, machine, &mut numbers));
    }
    // Of the finished runs, only the latest keeps its machine, and only until a new run starts, which may need its
    // volume or address.
    let last = service.runs.iter().rfind(|run| run.attempts > 0 || run.ended_ms.is_none());
    let is_retained = |machine: &&ActiveMachine<'_>| {
        let run = service.runs.iter().find(|run| run.number == machine.member.run_number);
        run.is_some_and(|run| match run.ended_ms {
            None => true,
            Some(ended) => last.is_some_and(|last| last.number == run.number) && ended + RETENTION_MS > facts.now_ms,
        })
    };
    let expired = active.iter().filter(|machine| !is_retained(machine));
    steps.extend(expired.map(|machine| ServiceStep::Remove { machine: machine.id }));
    if let Some(due_ms) = facts.due_ms.filter(|due| *due <= facts.now_ms) {
        steps.push(ServiceStep::StartRun { due_ms, skipped: !unfinished.is_empty() && !job.overlap });
    }
    steps
}

/// The next steps for an unfinished run.
fn advance_run(
    facts: &Facts<'_>,
    job: &Job,
    run: &JobRun,
    machine: Option<&ActiveMachine<'_>>,
    numbers: &mut impl Iterator<Item = u32>,
) -> Vec<ServiceStep> {
    let last_lines = machine.map(|machine| machine.facts.last_lines.clone()).unwrap_or_default();
    let end = |failure| ServiceStep::EndRun { run: run.number, failure, last_lines };
    let stop = |machine: &ActiveMachine<'_>| ServiceStep::Stop { machine: machine.id };
    if let Some(deadline) = job.deadline_ms.filter(|deadline| run.started_ms.saturating_add(*deadline) <= facts.now_ms)
    {
        let failure = format!("timed out after {}", human::duration(Duration::from_millis(deadline)));
        return machine.map(stop).into_iter().chain([end(Some(failure))]).collect();
    }
    let is_last_try = run.attempts > job.retries;
    let Some(machine) = machine else {
        let template = facts.service.template;
        return match run.not_before_ms > facts.now_ms {
            true => Vec::new(),
            // The machine was deleted manually or together with its node.
            false if is_last_try => vec![end(Some("the job's machine was deleted".to_owned()))],
            false => {
                let add = |number| ServiceStep::Add { number, template, node: None, run: run.number };
                numbers.next().map(add).into_iter().collect()
            }
        };
    };
    match machine.facts.condition.problem() {
        _ if machine.facts.record.exit_code == Some(0) => vec![end(None)],
        Some(reason) if is_last_try => vec![end(Some(reason.to_owned()))],
        Some(_) => vec![ServiceStep::Retry { run: run.number, machine: machine.id }],
        None => Vec::new(),
    }
}
