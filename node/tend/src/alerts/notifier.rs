//! Beginnings and ends of problems as events: reported by the leader, noted in the ledger.
//!
//! Only the leader reports, so that each event appears once, and the ledger notes its reports, so that the next leader
//! goes on from there. Problems that last only seconds are not reported. Without a leader there are no events, but each
//! node's own list still shows the problems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, RaftRole};
use raft_store::command::{AlertCommand, AlertKey, AlertUpdate, Command};
use raft_store::state::{ALERTS_MAX, ALERTS_PER_ENTRY_MAX, AlertRecord};
use smartnode_machines::context::Context;

use super::Alert;
use super::collector::collect;
use super::local::ALERTS_LEVEL;
use super::policies::muted_until;

/// Pause between two looks of the leader.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A problem is reported once it has lasted for so long.
const FIRE_DELAY: Duration = Duration::from_secs(4);
/// Its end is reported once it has been over for so long: repeated failures are one problem.
const RESOLVE_DELAY: Duration = Duration::from_secs(10);
/// Most entries that one look writes; the rest follows.
const ENTRIES_MAX: usize = 8;

/// News of each tenant, and of the cluster.
type ByTenant = BTreeMap<Option<Name>, Vec<AlertUpdate>>;

/// Changes that the leader has seen and not reported yet.
#[derive(Debug, Default)]
pub struct Pending {
    /// New problems, and when each was first seen.
    firing: BTreeMap<AlertKey, Duration>,
    /// Reported problems that are gone, and since when.
    resolving: BTreeMap<AlertKey, Duration>,
}

impl Pending {
    /// The reports that are due at `now`, after a look that found `troubles`. `told` has those that the ledger notes as
    /// reported. Each report is about one tenant or about the cluster.
    pub fn due_commands(
        &mut self,
        (now, now_ms): (Duration, u64),
        reported: &BTreeMap<AlertKey, AlertRecord>,
        alerts: &[Alert],
    ) -> Vec<AlertCommand> {
        let present: BTreeMap<AlertKey, &Alert> = alerts.iter().map(|alert| (alert.key(), alert)).collect();
        self.firing.retain(|key, _| present.contains_key(key));
        self.resolving.retain(|key, _| reported.contains_key(key) && !present.contains_key(key));
        let (mut begin, mut end) = (ByTenant::new(), ByTenant::new());
        let mut slots = ALERTS_MAX.saturating_sub(reported.len());
        for (key, alert) in present.iter().filter(|(key, _)| !reported.contains_key(*key)) {
            let since = *self.firing.entry(key.clone()).or_insert(now);
            let age = now.saturating_sub(since);
            if age < FIRE_DELAY || slots == 0 {
                continue;
            }
            slots -= 1;
            let since_ms = alert.since_ms.unwrap_or_else(|| now_ms.saturating_sub(age.as_millis() as u64));
            let update = AlertUpdate { key: key.clone(), reason: alert.reason.clone(), since_ms };
            begin.entry(key.tenant.clone()).or_default().push(update);
        }
        for (key, record) in reported.iter().filter(|(key, _)| !present.contains_key(*key)) {
            if now.saturating_sub(*self.resolving.entry(key.clone()).or_insert(now)) >= RESOLVE_DELAY {
                let update = AlertUpdate { key: key.clone(), reason: record.reason.clone(), since_ms: record.since_ms };
                end.entry(key.tenant.clone()).or_default().push(update);
            }
        }
        let batches = |by_tenant: ByTenant| {
            let all = by_tenant.into_values().flat_map(|update| {
                update.chunks(ALERTS_PER_ENTRY_MAX).map(<[AlertUpdate]>::to_vec).collect::<Vec<_>>()
            });
            all.collect::<Vec<_>>()
        };
        let begin = batches(begin).into_iter().map(AlertCommand::Raise);
        begin.chain(batches(end).into_iter().map(AlertCommand::Resolve)).take(ENTRIES_MAX).collect()
    }
}

/// Reports changes while this node leads. Returns when the node stops.
pub async fn run(context: Arc<Context>) {
    let (cluster, mut pending) = (&context.cluster, Pending::default());
    loop {
        tokio::select! {
            biased;
            () = cluster.shutdown.cancelled() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        let is_supported = cluster.ledger.read(|state| state.settings.feature_level >= ALERTS_LEVEL);
        // A leader that has just started would report nodes that it has not met yet.
        if cluster.ledger.status().role != RaftRole::Leader || !is_supported || !cluster.has_settled() {
            pending = Pending::default();
            continue;
        }
        let mut alerts = collect(cluster, &context.hosting).await.report.alerts;
        let now = (cluster.clock.boottime(), cluster.ledger.now_ms());
        let reported = cluster.ledger.read(|state| {
            // A muted problem begins when its mute ends. One that has begun ends as any other.
            alerts.retain(|it| state.alerts.contains_key(&it.key()) || muted_until(state, it, now.1).is_none());
            let mut fits = state.alert_filter();
            alerts.retain(|it| {
                let key = it.key();
                state.alerts.contains_key(&key) || fits(key.tenant.as_ref())
            });
            state.alerts.clone().into_iter().collect()
        });
        for command in pending.due_commands(now, &reported, &alerts) {
            if let Err(refusal) = cluster.submit(Command::Alert(Box::new(command))).await {
                tracing::debug!(reason = %refusal, "what is not well is told later");
                break;
            }
        }
    }
}
