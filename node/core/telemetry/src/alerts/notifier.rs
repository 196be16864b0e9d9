//! Publishes events when alerts fire and resolve.
//!
//! Only the node on [`Duty`] publishes, so that each event appears once on each side of a partition. Events are stored
//! in the outbox, so that the next node does not repeat them.

use std::sync::Arc;
use std::time::Duration;

use fabric::Refusal;
use raft_store::limits::REASON_BYTES_MAX;
use raft_store::state::State;
use smartnode_cluster::sleep_or_shutdown;

use super::audit_trail;
use super::collector::collect_for;
use super::transitions::Transitions;
use crate::duty::{Duty, LEADER_TIMEOUT, leaderless_for};
use crate::handle::Telemetry;
use crate::outbox::alerts::AlertEvent;
use crate::outbox::queue::QueueCursor;
use crate::outbox::timers::AlertTimer;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum events per pass. The rest follow in the next pass.
const EVENTS_MAX: usize = 128;

/// Returns when the node stops.
pub(crate) async fn run(telemetry: Arc<Telemetry>) {
    let (cluster, mut transitions, mut duty) = (&telemetry.cluster, Transitions::default(), Duty::Off);
    let (mut audited, mut saved_timers) = (QueueCursor::default(), Vec::new());
    while sleep_or_shutdown(cluster, POLL_INTERVAL).await {
        let previous = duty;
        duty = duty.next(cluster).await;
        if duty != previous {
            saved_timers = if duty == Duty::Off { Vec::new() } else { telemetry.outbox.alert_timers() };
            transitions = Transitions::resume(saved_timers.clone());
        }
        // A node that has just started would report nodes that it has not contacted yet.
        if duty == Duty::Off || !cluster.has_settled() {
            follow_ledger(&telemetry);
        } else if let Err(refusal) = publish(&telemetry, &mut transitions, duty).await {
            tracing::debug!(reason = %refusal, "failed to record an alert; retrying");
        } else if duty == Duty::Leader && leaderless_for(cluster) <= LEADER_TIMEOUT {
            save_timers(&telemetry, &transitions, &mut saved_timers);
            // The next pass retries after a failure.
            let _ = cluster.shutdown().run_until_cancelled(audit_trail::record(&telemetry, &mut audited)).await;
        }
    }
}

/// Only the leader saves timers, because a minority observes too little to replace them.
fn save_timers(telemetry: &Telemetry, transitions: &Transitions, saved: &mut Vec<AlertTimer>) {
    let (ledger, timers) = (telemetry.cluster.ledger(), transitions.timers());
    if timers != *saved {
        match telemetry.outbox.save_alert_timers(&timers, ledger.stamp_ms()) {
            Ok(()) => *saved = timers,
            Err(refusal) => tracing::debug!(reason = %refusal, "failed to save alert timers; retrying"),
        }
    }
}

/// Keeps a watchlist that a request has built current, so that it retains no outdated records.
fn follow_ledger(telemetry: &Telemetry) {
    let mut watchlist = telemetry.watchlist.lock();
    let (Some(basis), ledger) = (&watchlist.basis, telemetry.cluster.ledger()) else { return };
    if let Some(state) = ledger.read(|state| (state.settings.index != basis.settings.index).then(|| state.clone())) {
        watchlist.update(&state, ledger.now_ms());
    }
}

async fn publish(telemetry: &Telemetry, transitions: &mut Transitions, duty: Duty) -> Result<(), Refusal> {
    let (cluster, snapshot) = (&telemetry.cluster, collect_for(telemetry, duty).await);
    if (duty == Duty::Leader) == (leaderless_for(cluster) > LEADER_TIMEOUT) {
        return Ok(());
    }
    let (now, state) = ((cluster.clock().boottime(), cluster.ledger().now_ms()), cluster.ledger().read(State::clone));
    let mut events = transitions.due(&state, &snapshot.observed, &snapshot.report.alerts, now);
    events.truncate(EVENTS_MAX);
    for AlertEvent { update, .. } in &mut events {
        update.reason.truncate(update.reason.floor_char_boundary(REASON_BYTES_MAX));
        if duty == Duty::Partition && update.key.tenant.is_none() {
            update.reason.push_str(&format!(" (reported by {}, which has no quorum)", cluster.name()));
        }
    }
    telemetry.outbox.append_alerts(&state, cluster.ledger().stamp_ms(), &|_| events.clone())?;
    for event in &events {
        transitions.committed(event, now.0);
    }
    Ok(())
}
