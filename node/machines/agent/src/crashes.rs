//! Reports crashes of this node's machines as events. [`CrashTracker`] decides what to report, and [`watch`] records
//! the events.
//!
//! A machine that crashes and restarts looks healthy most of the time, and only its supervisor counts the crashes. A
//! crash loop is reported at growing intervals, with the number of crashes since the last event.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{MachineState, MachineStatus};
use fabric::{Backoff, Events, MachineId, NewEvent};
use smartnode_cluster::Cluster;
use smartnode_runtime::supervisor::describe_exit;
use smartnode_runtime::traits::MachineTelemetry;
use smartnode_runtime::{LogQuery, ObservedMachine, restart_reason};
use tokio::time::{sleep, timeout};

/// Delay between a status change and the next check. Shorter than the first restart delay, since a restart clears the
/// exit reason.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// Minimum interval between a machine's crash events. It doubles with each event.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));
/// The event backoff is reset after this long without a crash.
pub const STABLE_AFTER: Duration = Duration::from_secs(120);
const LOG_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of the last log line in an event.
const LAST_LINE_CHARS: usize = 200;

/// Crashes to be reported by one event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Crash {
    pub machine: MachineId,
    /// Number of crashes since the last event.
    pub count: u32,
    /// Reason for the latest crash.
    pub reason: String,
    pub exit_code: Option<i32>,
}

#[derive(Debug, Default)]
struct CrashRecord {
    /// Number of exits under the current supervisor.
    exits: u32,
    restarts: u32,
    unreported: u32,
    last_crash: Duration,
    /// Events are suppressed until this time.
    quiet_until: Duration,
    /// Events since the machine was last stable.
    events: u32,
}

#[derive(Debug, Default)]
pub(crate) struct CrashTracker {
    records: BTreeMap<MachineId, CrashRecord>,
    /// False until the first check, which only takes a baseline. Crashes from before the daemon started are not
    /// reported.
    initialized: bool,
}

/// Number of exits under the current supervisor.
fn exit_count(status: &MachineStatus) -> u32 {
    let is_down = match status.state {
        // The supervisor increments `restarts` and clears `reason` while still in this state. Without a reason,
        // `restarts` already includes the exit.
        MachineState::Restarting => status.reason.is_some(),
        state => matches!(state, MachineState::Exited | MachineState::Failed),
    };
    status.restarts.saturating_add(u32::from(is_down))
}

/// The exit reason, without a suffix such as `restart 1 in 100ms`.
pub fn exit_reason(status: &MachineStatus) -> String {
    let reason = status.reason.as_deref().map(restart_reason::cause).or(status.details.last_exit.as_deref());
    let code = || status.exit_code.map_or_else(|| "exited".to_owned(), describe_exit);
    reason.filter(|reason| !reason.is_empty()).map_or_else(code, str::to_owned)
}

/// A process that is stopped for being unhealthy often exits with code 0.
fn is_clean_exit(status: &MachineStatus) -> bool {
    status.exit_code == Some(0) && !restart_reason::is_health_failure(&exit_reason(status))
}

impl CrashTracker {
    /// Whether a machine has a new exit with code 0, whose cause is missing from its listed status.
    fn lacks_cause(&self, status: &MachineStatus) -> bool {
        let is_counted = self.records.get(&status.id).is_some_and(|record| record.exits == exit_count(status));
        self.initialized && !is_counted && status.exit_code == Some(0) && status.reason.is_none()
    }

    /// Returns the crashes to report at `now`, given all of this node's machines.
    pub(crate) fn observe(&mut self, now: Duration, observed: &[ObservedMachine]) -> Vec<Crash> {
        let initialized = std::mem::replace(&mut self.initialized, true);
        let ids: BTreeSet<MachineId> = observed.iter().map(|machine| machine.id).collect();
        self.records.retain(|id, _| ids.contains(id));
        let reports = observed.iter().filter_map(|machine| {
            let is_new = !self.records.contains_key(&machine.id);
            let record = self.records.entry(machine.id).or_default();
            // Skip frozen machines, because their state does not show whether the process has exited.
            if machine.status.state == MachineState::Frozen && !is_new {
                return None;
            }
            let before = std::mem::replace(&mut record.exits, exit_count(&machine.status));
            // A lower restart count means that a new supervisor has started counting from zero.
            let is_reset = std::mem::replace(&mut record.restarts, machine.status.restarts) > record.restarts;
            let new_exits = if is_reset { record.exits } else { record.exits.saturating_sub(before) };
            if new_exits == 0 || (is_new && !initialized) || is_clean_exit(&machine.status) {
                return None;
            }
            let count = record.add_crashes(now, new_exits)?;
            let (reason, exit_code) = (exit_reason(&machine.status), machine.status.exit_code);
            Some(Crash { machine: machine.id, count, reason, exit_code })
        });
        reports.collect()
    }
}

impl CrashRecord {
    /// Counts crashes. Returns the number to report if an event is due.
    fn add_crashes(&mut self, now: Duration, count: u32) -> Option<u32> {
        if now.saturating_sub(self.last_crash) >= STABLE_AFTER {
            (self.unreported, self.quiet_until, self.events) = (0, now, 0);
        }
        self.unreported = self.unreported.saturating_add(count);
        self.last_crash = now;
        if now < self.quiet_until {
            return None;
        }
        self.quiet_until = now + BACKOFF.delay_at(self.events);
        self.events = self.events.saturating_add(1);
        Some(std::mem::take(&mut self.unreported))
    }
}

/// Records crash events until the node stops.
pub(crate) async fn watch(cluster: Cluster, runtime: Arc<dyn MachineTelemetry>, events: Events) {
    let (mut machines, mut crashes) = (runtime.watch(), CrashTracker::default());
    loop {
        if let Ok(mut observed) = runtime.list().await {
            for machine in &mut observed {
                if crashes.lacks_cause(&machine.status)
                    && let Ok(status) = runtime.status(machine.id).await
                {
                    machine.status.details.last_exit = status.details.last_exit;
                }
            }
            for crash in crashes.observe(cluster.clock().boottime(), &observed) {
                report_crash(&cluster, &*runtime, &events, crash).await;
            }
        }
        let Some(Ok(())) = cluster.unless_shutdown(machines.changed()).await else { return };
        sleep(DEBOUNCE).await;
    }
}

async fn report_crash(cluster: &Cluster, runtime: &dyn MachineTelemetry, events: &Events, crash: Crash) {
    let names = cluster.ledger().read(|state| {
        let record = state.machines.get(&crash.machine)?;
        Some((record.tenant.to_string(), record.name.to_string()))
    });
    // A machine without a record is being removed.
    let Some((tenant, name)) = names else { return };
    let times = if crash.count > 1 { format!(" {} times", crash.count) } else { String::new() };
    // A listed status lacks the cause if the machine has already restarted.
    let status = runtime.status(crash.machine).await.ok().filter(|status| status.exit_code == crash.exit_code);
    let reason = status.and_then(|status| status.details.last_exit).unwrap_or(crash.reason);
    let mut message = format!("{name} crashed{times} on {}: {reason}", cluster.name());
    if let Some(line) = last_log_line(runtime, crash.machine).await {
        message.push_str(&format!("{}{line}", fabric::OUTPUT_MARKER));
    }
    tracing::warn!(%tenant, machine = %name, "{message}");
    let code = crash.exit_code.map(|code| ("exit_code".to_owned(), code.to_string()));
    let data = [("tenant".to_owned(), tenant), ("node".to_owned(), cluster.name().to_string())];
    let data = data.into_iter().chain(code).collect();
    events.record(NewEvent { kind: "machine-crashed", subject: name, message, data });
}

async fn last_log_line(runtime: &dyn MachineTelemetry, machine: MachineId) -> Option<String> {
    let read = async {
        let mut lines = runtime.logs(machine, LogQuery { tail: Some(1), follow: false }).await.ok()?;
        lines.recv().await
    };
    let text = timeout(LOG_READ_TIMEOUT, read).await.ok()??.text;
    let line: String = text.trim().chars().filter(|c| !c.is_control()).take(LAST_LINE_CHARS).collect();
    (!line.is_empty()).then_some(line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use smartnode_cluster::fixtures;

    const ID: MachineId = MachineId([1; 16]);

    fn machine(state: MachineState, restarts: u32, code: Option<i32>, reason: Option<&str>) -> ObservedMachine {
        let reason = reason.map(str::to_owned);
        let status = MachineStatus { restarts, exit_code: code, reason, ..fixtures::status(ID, state) };
        fixtures::observed(status)
    }

    fn secs(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    #[test]
    fn crash_is_reported_once_with_its_reason() {
        let mut crashes = CrashTracker::default();
        let running = |restarts, code| [machine(MachineState::Running, restarts, code, None)];
        assert_eq!(crashes.observe(secs(1), &running(0, None)), []);
        let reason = "out of memory: killed at the limit of 64 MiB; restart 1 in 100ms";
        let down = [machine(MachineState::Restarting, 0, Some(137), Some(reason))];
        let reported = crashes.observe(secs(2), &down);
        assert_eq!(reported.len(), 1);
        assert_eq!(
            (reported[0].count, reported[0].reason.as_str()),
            (1, "out of memory: killed at the limit of 64 MiB")
        );
        // The restart does not count as another crash.
        assert_eq!(crashes.observe(secs(3), &running(1, Some(137))), []);
        // A crash is reported even if the machine has restarted before the next check.
        let reported = crashes.observe(secs(10), &running(2, Some(139)));
        assert_eq!(reported[0].reason, "exited with code 139 (SIGSEGV)");
    }

    #[test]
    fn each_crash_is_counted_once_across_all_restart_states() {
        use MachineState::{Frozen, Restarting, Running};
        let (mut crashes, mut total) = (CrashTracker::default(), 0);
        crashes.observe(secs(0), &[]);
        for run in 0..14 {
            let waiting = [Restarting, Frozen, Restarting].map(|state| machine(state, run, Some(1), Some("failed")));
            let starting = [Restarting, Running].map(|state| machine(state, run + 1, Some(1), None));
            for observed in waiting.into_iter().chain(starting) {
                total += crashes.observe(secs(run.into()), &[observed]).iter().map(|crash| crash.count).sum::<u32>();
            }
        }
        assert_eq!(total + crashes.records[&ID].unreported, 14);
    }

    #[test]
    fn clean_exits_and_crashes_before_startup_are_ignored() {
        let exited = |code| [machine(MachineState::Exited, 4, Some(code), None)];
        let mut crashes = CrashTracker::default();
        assert_eq!(crashes.observe(secs(1), &exited(1)), []);
        assert_eq!(crashes.observe(secs(2), &exited(1)), []);
        let mut crashes = CrashTracker::default();
        assert_eq!(crashes.observe(secs(1), &[]), []);
        assert_eq!(crashes.observe(secs(2), &exited(0)), []);
        let mut crashes = CrashTracker::default();
        assert_eq!(crashes.observe(secs(1), &[]), []);
        assert_eq!(crashes.observe(secs(2), &exited(3)).len(), 1, "a new machine that fails at once");
    }

    #[test]
    fn restart_by_a_health_check_is_reported_despite_exit_code_0() {
        let (mut crashes, cause) = (CrashTracker::default(), "health check failed 3 times: timed out");
        crashes.observe(secs(0), &[]);
        let down = machine(MachineState::Restarting, 0, Some(0), Some(&format!("{cause}; restart 1 in 100ms")));
        assert_eq!(crashes.observe(secs(1), &[down])[0].reason, cause);
        assert!(!crashes.lacks_cause(&machine(MachineState::Running, 1, Some(0), None).status));
        let mut restarted = machine(MachineState::Running, 2, Some(0), None);
        assert!(crashes.lacks_cause(&restarted.status));
        restarted.status.details.last_exit = Some(cause.to_owned());
        assert_eq!(crashes.observe(secs(9), &[restarted])[0].reason, cause);
    }

    #[test]
    fn crash_loop_is_reported_with_backoff_and_count() {
        let mut crashes = CrashTracker::default();
        let crashed = |times| [machine(MachineState::Restarting, times, Some(1), Some("failed"))];
        assert_eq!(crashes.observe(secs(0), &[machine(MachineState::Running, 0, None, None)]), []);
        let reported: Vec<u32> =
            (0..3_600).flat_map(|at| crashes.observe(secs(at), &crashed(at as u32))).map(|crash| crash.count).collect();
        assert!((8..20).contains(&reported.len()), "{reported:?}");
        assert!(reported.iter().sum::<u32>() > 3_000, "{reported:?}");
        // After a stable period, the next crash is reported immediately.
        assert_eq!(crashes.observe(secs(9_000), &crashed(3_700))[0].count, 101);
    }
}
