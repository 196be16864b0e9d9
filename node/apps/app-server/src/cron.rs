//! In-process cron schedules. An app with a database has a single instance, which calls `scheduled` itself.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::Job;
use smartnode_js_engine::server::ScheduledEvent;
use smartnode_settings::clock::now_ms;
use smartnode_settings::cron::{last_run_ms, next_run_ms};
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Events that may queue up while the app handles an earlier one.
const QUEUED_MAX: usize = 16;
/// Longest sleep before the clock is read again, in case it was adjusted.
const SLEEP_MAX: Duration = Duration::from_secs(10);

/// See `Manifest::cron_triggers`.
type Triggers = BTreeMap<String, String>;

fn cron_job(schedule: &str) -> Job {
    Job { schedule: Some(schedule.to_owned()), ..Job::default() }
}

/// Builds the event for a process that a cluster cron job started. The event has the schedule's most recent due time
/// (UTC) rather than the current time, which is later by the startup delay.
pub(crate) fn latest_event(schedule: String, triggers: &Triggers) -> ScheduledEvent {
    let now = now_ms();
    let cron = triggers.get(&schedule).unwrap_or(&schedule).clone();
    ScheduledEvent { at_ms: last_run_ms(&cron_job(&schedule), now).unwrap_or(now), cron }
}

/// Returns a channel that receives an event whenever a schedule is due (UTC). Runs missed while the process was
/// suspended produce one event.
pub(crate) fn spawn_schedules(schedules: Vec<String>, triggers: &Triggers) -> mpsc::Receiver<ScheduledEvent> {
    let (due, receiver) = mpsc::channel(QUEUED_MAX);
    for schedule in schedules {
        let (due, cron) = (due.clone(), triggers.get(&schedule).unwrap_or(&schedule).clone());
        tokio::spawn(async move {
            let job = cron_job(&schedule);
            let mut after = now_ms();
            while let Some(next) = next_run_ms(&job, after) {
                while now_ms() < next {
                    sleep(SLEEP_MAX.min(Duration::from_millis(next.saturating_sub(now_ms())))).await;
                }
                after = now_ms();
                if due.send(ScheduledEvent { cron: cron.clone(), at_ms: next }).await.is_err() {
                    return;
                }
            }
        });
    }
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn without_schedules_nothing_is_due() {
        assert_eq!(spawn_schedules(vec![], &Triggers::new()).recv().await, None);
    }

    #[test]
    fn event_has_the_trigger_as_the_project_wrote_it() {
        let triggers = [("0 3 * * sun".to_owned(), "0 3 * * 1".to_owned())].into();
        assert_eq!(latest_event("0 3 * * sun".to_owned(), &triggers).cron, "0 3 * * 1");
    }
}
