//! Beginnings and ends of problems as events: reported by the leader, noted in the ledger.
//!
//! Only the leader reports, so that each event appears once, and the ledger notes its reports, so that the next leader
//! goes on from there. Problems that last only seconds are not reported. Without a leader there are no events, but each
//! node's own list still shows the problems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, RaftRole};
use raft_store::command::{Command, TroubleAsk, TroubleKey, TroubleNews};
use raft_store::state::{TROUBLES_MAX, TROUBLES_PER_ENTRY_MAX, TroubleRecord};
use smartnode_machines::context::Context;

use super::Trouble;
use super::look::look;
use super::own::TOLD_AT;
use super::policies::muted_until;

/// Pause between two looks of the leader.
const LOOK: Duration = Duration::from_secs(2);
/// A problem is reported once it has lasted for so long.
const BEGUN: Duration = Duration::from_secs(4);
/// Its end is reported once it has been over for so long: repeated failures are one problem.
const OVER: Duration = Duration::from_secs(10);
/// Most entries that one look writes; the rest follows.
const ENTRIES_MAX: usize = 8;

/// News of each tenant, and of the cluster.
type ByTenant = BTreeMap<Option<Name>, Vec<TroubleNews>>;

/// Changes that the leader has seen and not reported yet.
#[derive(Debug, Default)]
pub struct Pending {
    /// New problems, and when each was first seen.
    begun: BTreeMap<TroubleKey, Duration>,
    /// Reported problems that are gone, and since when.
    over: BTreeMap<TroubleKey, Duration>,
}

impl Pending {
    /// The reports that are due at `now`, after a look that found `troubles`. `told` has those that the ledger notes as
    /// reported. Each report is about one tenant or about the cluster.
    pub fn news(
        &mut self,
        (now, now_ms): (Duration, u64),
        told: &BTreeMap<TroubleKey, TroubleRecord>,
        troubles: &[Trouble],
    ) -> Vec<TroubleAsk> {
        let present: BTreeMap<TroubleKey, &Trouble> = troubles.iter().map(|trouble| (trouble.key(), trouble)).collect();
        self.begun.retain(|key, _| present.contains_key(key));
        self.over.retain(|key, _| told.contains_key(key) && !present.contains_key(key));
        let (mut begin, mut end) = (ByTenant::new(), ByTenant::new());
        let mut room = TROUBLES_MAX.saturating_sub(told.len());
        for (key, trouble) in present.iter().filter(|(key, _)| !told.contains_key(*key)) {
            let since = *self.begun.entry(key.clone()).or_insert(now);
            let lasts = now.saturating_sub(since);
            if lasts < BEGUN || room == 0 {
                continue;
            }
            room -= 1;
            let since_ms = trouble.since_ms.unwrap_or_else(|| now_ms.saturating_sub(lasts.as_millis() as u64));
            let news = TroubleNews { key: key.clone(), reason: trouble.reason.clone(), since_ms };
            begin.entry(key.tenant.clone()).or_default().push(news);
        }
        for (key, record) in told.iter().filter(|(key, _)| !present.contains_key(*key)) {
            if now.saturating_sub(*self.over.entry(key.clone()).or_insert(now)) >= OVER {
                let news = TroubleNews { key: key.clone(), reason: record.reason.clone(), since_ms: record.since_ms };
                end.entry(key.tenant.clone()).or_default().push(news);
            }
        }
        let parts = |of: ByTenant| {
            let all = of
                .into_values()
                .flat_map(|news| news.chunks(TROUBLES_PER_ENTRY_MAX).map(<[TroubleNews]>::to_vec).collect::<Vec<_>>());
            all.collect::<Vec<_>>()
        };
        let begin = parts(begin).into_iter().map(TroubleAsk::Begin);
        begin.chain(parts(end).into_iter().map(TroubleAsk::End)).take(ENTRIES_MAX).collect()
    }
}

/// Reports changes while this node leads. Returns when the node stops.
pub async fn run(context: Arc<Context>) {
    let (cluster, mut pending) = (&context.cluster, Pending::default());
    loop {
        tokio::select! {
            biased;
            () = cluster.shutdown.cancelled() => return,
            () = tokio::time::sleep(LOOK) => {}
        }
        let can_tell = cluster.ledger.read(|state| state.settings.feature_level >= TOLD_AT);
        // A leader that has just started would report nodes that it has not met yet.
        if cluster.ledger.status().part != RaftRole::Leader || !can_tell || !cluster.has_settled() {
            pending = Pending::default();
            continue;
        }
        let mut troubles = look(cluster, &context.hosting).await.unwell.troubles;
        let now = (cluster.clock.boottime(), cluster.ledger.now_ms());
        let told = cluster.ledger.read(|state| {
            // A muted problem begins when its mute ends. One that has begun ends as any other.
            troubles.retain(|it| state.troubles.contains_key(&it.key()) || muted_until(state, it, now.1).is_none());
            let mut fits = state.alert_filter();
            troubles.retain(|it| {
                let key = it.key();
                state.troubles.contains_key(&key) || fits(key.tenant.as_ref())
            });
            state.troubles.clone().into_iter().collect()
        });
        for ask in pending.news(now, &told, &troubles) {
            if let Err(refusal) = cluster.submit(Command::Trouble(Box::new(ask))).await {
                tracing::debug!(reason = %refusal, "what is not well is told later");
                break;
            }
        }
    }
}
