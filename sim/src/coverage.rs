//! Tracks coverage of situations: named events, such as a torn write or a takeover. A long swarm (multi-seed run) must
//! reach each at least once, or it has tested less than it appears to.
//!
//! The simulator counts some situations directly. Others are visible only in smartnode's log, where the
//! [`LoggedSituations`] layer counts them. That layer is installed only when logging to standard error is off, and
//! reads only smartnode's events at `info` and above.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// Situations that a long swarm must reach when it runs the real node software with all faults.
pub const SITUATIONS: [&str; 146] = [
    "alert-without-quorum",
    "balanced",
    "ca-retired",
    "ca-rotated",
    "copies-compared",
    "copies-damaged",
    "copies-rejected",
    "copies-without-room",
    "crashes",
    "crashes-without-daemon",
    "cut-off-in-switch",
    "cuts",
    "daemons",
    "database-dedicate-node",
    "database-repair-volume",
    "database-restore-volume",
    "database-rolled-back",
    "delivery-followed",
    "delivery-follower-changed",
    "delivery-released",
    "delivery-unfollowed",
    "demoted",
    "destination-ends-in-preflight",
    "destination-ends-in-start",
    "destination-ends-in-stop",
    "destination-ends-in-switch",
    "destination-ends-in-sync",
    "dnat-only",
    "dnat-shared",
    "exits",
    "fades",
    "failed-starts",
    "failed-syncs",
    "failed-writes",
    "fenced",
    "frames",
    "frozen",
    "full-disks",
    "garbage",
    "guests-arrived",
    "guests-returned",
    "hangs",
    "image-pruned",
    "islands",
    "jumps",
    "lan-leases-moved",
    "lapses",
    "layer-lost",
    "layer-swept",
    "leader-jumps",
    "ledger-bytes-refused",
    "left",
    "level-raised",
    "lost-disks",
    "machine-deaths",
    "members-change",
    "move-resumed",
    "loss-reported",
    "moved",
    "moved-together",
    "one-way",
    "options",
    "order-taken-over",
    "packets-doubled",
    "packets-held",
    "packets-lost",
    "partitions",
    "pauses",
    "prediction-tested",
    "primaries-damaged",
    "primary-isolated",
    "promoted",
    "protection-broken",
    "protection-cluster-default",
    "protection-declared",
    "protection-holds",
    "protection-tenant-default",
    "protection-unset",
    "quota-refused",
    "quota-surge",
    "reinstalled",
    "removed",
    "repeated",
    "replica-evicted",
    "reservation-given-back",
    "revoked-token-refused",
    "rot-refused",
    "rotted",
    "route-options",
    "rule-filled-quota",
    "rule-lowered-copies",
    "rule-raised-copies",
    "service-replaced",
    "slow-disks",
    "snapshot-installed",
    "snapshot-made",
    "source-ends-in-preflight",
    "source-ends-in-start",
    "source-ends-in-stop",
    "source-ends-in-switch",
    "source-ends-in-sync",
    "stale-view",
    "stationary-restore-volume",
    "stopped",
    "stops",
    "taken-over",
    "takeovers",
    "thawed",
    "time-recovered",
    "told-again",
    "torn",
    "unleased-isolated",
    "unleased-rebooted",
    "unleased-start",
    "updated",
    "usage-told",
    "used-token-refused",
    "variant-both-arm64",
    "variant-x86-amd64",
    "verdict-asked",
    "views-compared",
    "volume-copy-killed-in-preflight",
    "volume-copy-killed-in-start",
    "volume-copy-killed-in-stop",
    "volume-copy-killed-in-switch",
    "volume-copy-killed-in-sync",
    "volume-destination-killed-in-preflight",
    "volume-destination-killed-in-start",
    "volume-destination-killed-in-stop",
    "volume-destination-killed-in-switch",
    "volume-destination-killed-in-sync",
    "volume-leader-killed-in-preflight",
    "volume-leader-killed-in-start",
    "volume-leader-killed-in-stop",
    "volume-leader-killed-in-switch",
    "volume-leader-killed-in-sync",
    "volume-source-killed-in-preflight",
    "volume-source-killed-in-start",
    "volume-source-killed-in-stop",
    "volume-source-killed-in-switch",
    "volume-source-killed-in-sync",
    "voter-replaced",
    "waiver-returned",
    "wildcard-kept",
    "wildcard-refused",
    "worker",
];

/// Situations that a long swarm must reach when it runs linked sites with all faults.
pub const SITE_SITUATIONS: [&str; 12] = [
    "interrupted-in-unit-primary",
    "interrupted-in-unit-released",
    "interrupted-in-unit-stopping",
    "unit-aborted",
    "unit-ends-split",
    "unit-ends-whole",
    "unit-failed-back",
    "unit-forced",
    "unit-move-repeated",
    "unit-promoted",
    "unit-superseded",
    "unit-updated",
];

/// Logged situations that are too rare to require of a swarm. A scenario reaches each.
const SCRIPTED_SITUATIONS: [&str; 2] = ["batch-interrupted", "takeover-dropped"];

/// The `expected` situations that a swarm with this tally has not reached.
pub fn unreached(expected: &[&'static str], tally: &BTreeMap<String, u64>) -> Vec<&'static str> {
    let reached = |situation: &&str| tally.get(*situation).is_some_and(|count| *count > 0);
    expected.iter().copied().filter(|situation| !reached(situation)).collect()
}

/// Counts the log events that are named after a situation, as in `info!(name: "taken-over", ...)`.
/// Clones share the counts.
#[derive(Debug, Clone, Default)]
pub struct LoggedSituations(Arc<Mutex<BTreeMap<String, u64>>>);

impl LoggedSituations {
    /// How often each situation was logged.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.0.lock().clone()
    }

    fn record(&self, situation: &str) {
        if SITUATIONS.contains(&situation) || SCRIPTED_SITUATIONS.contains(&situation) {
            *self.0.lock().entry(situation.to_owned()).or_default() += 1;
        }
    }
}

/// Whether this code location can log one of the lines that are counted.
fn is_relevant(metadata: &Metadata<'_>) -> bool {
    let is_product = ["smartnode", "raft_store", "fabric"].iter().any(|name| metadata.target().starts_with(name));
    is_product && *metadata.level() <= Level::INFO
}

impl<S: Subscriber> Layer<S> for LoggedSituations {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        match is_relevant(metadata) {
            true => Interest::always(),
            false => Interest::never(),
        }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if is_relevant(event.metadata()) {
            self.record(event.metadata().name());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::layer::SubscriberExt as _;

    #[test]
    fn named_product_event_is_counted_as_a_situation() {
        let logged = LoggedSituations::default();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(logged.clone()), || {
            tracing::info!(name: "taken-over", target: "smartnode_scheduler", machine = 1, "taken over from a dead node");
            tracing::info!(name: "taken-over", target: "openraft", "taken over from a dead node");
            tracing::info!(target: "smartnode_scheduler", "something else");
        });
        assert_eq!(logged.counts(), BTreeMap::from([("taken-over".to_owned(), 1)]));
    }

    #[test]
    fn unreached_situations_are_listed() {
        let mut tally: BTreeMap<_, _> = SITUATIONS.map(|situation| (situation.to_owned(), 1)).into();
        assert!(unreached(&SITUATIONS, &tally).is_empty());
        tally.insert("torn".to_owned(), 0);
        tally.remove("moved");
        assert_eq!(unreached(&SITUATIONS, &tally), ["moved", "torn"]);
    }
}
