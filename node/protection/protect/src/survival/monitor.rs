//! The leader's check of declared protection. The result is the status of the nearest protection record, from which
//! every node derives the alerts.
//!
//! A status has three lines: the violations, the failed drills, and the times at which these two began. Either of the
//! first two may be empty.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft_store::command::{PolicyKey, PolicyStatus};
use raft_store::policies::protection::{Protection, protection_key};
use raft_store::policies::units::Unit;
use raft_store::policies::update_status;
use raft_store::state::State;
use smartnode_cluster::poll_delay;
use tokio::time::Instant;

use super::facts::ClusterFacts;
use super::observe::Observer;
use super::prediction::node_findings;
use super::violations::{Rule, Violation, drill_failure, violations};
use crate::handle::Protect;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a slow check is this many times its duration.
const PAUSE_FACTOR: u32 = 20;
/// A status whose alerts stay the same is rewritten at most this often.
const REWRITE_INTERVAL_MS: u64 = 300_000;
/// All lines must fit into a status.
const PROBLEM_BYTES_MAX: usize = 215;
const STATUSES_PER_WRITE_MAX: usize = 256;

/// The result of checking one unit.
#[derive(Debug, Clone)]
pub(super) struct Check {
    pub unit: Unit,
    pub violations: Vec<Violation>,
    pub drill_failure: Option<String>,
}

/// Decides which statuses to write.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    /// `None` before the first check.
    violated_since_ms: Option<BTreeMap<(Unit, Rule), u64>>,
    written_ms: BTreeMap<PolicyKey, u64>,
}

#[derive(Default)]
struct Problems {
    violations: Vec<String>,
    drills: Vec<String>,
}

fn line(problems: &[String]) -> String {
    let Some(first) = problems.first() else { return String::new() };
    let mut line = first.lines().next().unwrap_or_default().to_owned();
    while line.len() > PROBLEM_BYTES_MAX {
        line.pop();
    }
    match problems.len() - 1 {
        0 => line,
        more => format!("{line} (and {more} more)"),
    }
}

/// Whether a status has violations, and whether it has failed drills.
fn alerts_of(status: Option<&str>) -> (bool, bool) {
    let has_line = |at: usize| status.and_then(|text| text.split('\n').nth(at)).is_some_and(|line| !line.is_empty());
    (has_line(0), has_line(1))
}

impl Problems {
    /// An alert that `old` has raised keeps its time.
    fn status(&self, old: Option<&str>, now_ms: u64) -> String {
        let times = old.and_then(|text| text.split('\n').nth(2)).unwrap_or_default();
        let since_ms = |at: usize, problems: &[String]| {
            let earlier = times.split(' ').nth(at).and_then(|time| time.parse::<u64>().ok()).filter(|time| *time > 0);
            if problems.is_empty() { 0 } else { earlier.unwrap_or(now_ms) }
        };
        let (violations, drills) = (&self.violations, &self.drills);
        format!("{}\n{}\n{} {}", line(violations), line(drills), since_ms(0, violations), since_ms(1, drills))
    }
}

impl Monitor {
    /// Durations use the monotonic `steady_ms`, since cluster time goes back when a wrong clock is corrected.
    pub(super) fn statuses(
        &mut self,
        state: &State,
        checks: Vec<Check>,
        now_ms: u64,
        steady_ms: u64,
    ) -> Vec<PolicyStatus> {
        let mut problems = self.due_problems(state, checks, steady_ms);
        self.written_ms.retain(|_, written_ms| steady_ms < written_ms.saturating_add(REWRITE_INTERVAL_MS));
        let mut statuses = Vec::new();
        for record in state.stored_protections() {
            let old = record.problem.map(|(text, _)| text.as_str());
            let problem = problems.remove(record.key).map(|it| it.status(old, now_ms));
            let new = problem.as_deref();
            let is_due = alerts_of(new) != alerts_of(old) || !self.written_ms.contains_key(record.key);
            if new != old && is_due && statuses.len() < STATUSES_PER_WRITE_MAX {
                self.written_ms.insert(record.key.clone(), steady_ms);
                statuses.push(PolicyStatus {
                    key: record.key.clone(),
                    revision: record.revision,
                    watermark: 0,
                    problem,
                });
            }
        }
        statuses
    }

    /// The problems that have outlasted their grace time, by record.
    fn due_problems(&mut self, state: &State, checks: Vec<Check>, steady_ms: u64) -> BTreeMap<PolicyKey, Problems> {
        let (earlier, mut since_ms) = (self.violated_since_ms.take(), BTreeMap::new());
        // A new leader continues the alerts of the previous one.
        let open = state.stored_protections().filter(|it| alerts_of(it.problem.map(|(text, _)| text.as_str())).0);
        let inherited: BTreeSet<&PolicyKey> = open.filter(|_| earlier.is_none()).map(|record| record.key).collect();
        let mut problems = BTreeMap::<PolicyKey, Problems>::new();
        for Check { unit, violations, drill_failure } in checks {
            let Some(key) = state.protection_source(&unit) else { continue };
            let prefix = match &key.tenant {
                _ if key == protection_key(&unit) => String::new(),
                Some(tenant) if *tenant == unit.tenant => format!("{unit}: "),
                _ => format!("{unit} of tenant {}: ", unit.tenant),
            };
            for Violation { rule, text, grace_ms } in violations {
                let (id, first_ms) = ((unit.clone(), rule), if inherited.contains(&key) { 0 } else { steady_ms });
                let first_ms = earlier.as_ref().and_then(|it| it.get(&id)).copied().unwrap_or(first_ms);
                since_ms.insert(id, first_ms);
                if steady_ms.saturating_sub(first_ms) >= grace_ms {
                    problems.entry(key.clone()).or_default().violations.push(format!("{prefix}{text}"));
                }
            }
            if let Some(text) = drill_failure {
                problems.entry(key).or_default().drills.push(format!("{prefix}{text}"));
            }
        }
        self.violated_since_ms = Some(since_ms);
        problems
    }
}

/// Whether a record promises anything. The copies of the cluster's default are best effort.
fn is_promise(key: &PolicyKey, protection: &Protection) -> bool {
    key.tenant.is_some() || protection.backup.is_some() || protection.standby.is_some() || protection.is_synchronous()
}

async fn check_units(protect: &Protect, cluster: &ClusterFacts) -> Vec<Check> {
    let (state, mut observer, mut checks) = (cluster.state(), Observer::new(protect, cluster, true), Vec::new());
    for tenant in state.tenants.keys() {
        for (unit, members) in state.units_with_members(tenant) {
            let Some(key) = state.protection_source(&unit) else { continue };
            if !is_promise(&key, &state.effective_protection(&unit)) {
                continue;
            }
            let facts = observer.unit(&unit, &members).await;
            let violations = violations(&facts, &node_findings(&facts).cost());
            checks.push(Check { unit: unit.clone(), violations, drill_failure: drill_failure(&facts) });
        }
    }
    checks
}

pub(crate) async fn run(protect: &Arc<Protect>) {
    let (mut monitor, mut pause) = (Monitor::default(), CHECK_INTERVAL);
    let (origin, origin_ms) = (Instant::now(), protect.cluster.now_ms());
    loop {
        poll_delay(&protect.cluster, pause).await;
        let has_work = protect
            .read(|state| state.stored_protections().any(|it| it.problem.is_some() || is_promise(it.key, &it.value)));
        if !has_work {
            monitor = Monitor::default();
            continue;
        }
        let started = Instant::now();
        let Ok(cluster) = protect.observe_cluster().await else { continue };
        let checks = check_units(protect, &cluster).await;
        let steady_ms = origin_ms + origin.elapsed().as_millis() as u64;
        let statuses = monitor.statuses(cluster.state(), checks, cluster.now_ms, steady_ms);
        pause = (started.elapsed() * PAUSE_FACTOR).clamp(CHECK_INTERVAL, CHECK_INTERVAL * 6);
        if !statuses.is_empty()
            && let Err(refusal) = protect.cluster.submit(update_status(statuses)).await
        {
            tracing::info!(%refusal, "failed to record the status of declared protection");
        }
    }
}
