//! Copies alert events to the audit log, where release 0.4 recorded them as `begin-trouble` and `end-trouble`.
//!
//! Delivery does not wait for this. Events from a partition are copied once they reach a leader.

use fabric::{Code, IdempotencyKey, Refusal, wire};
use smartnode_cluster::StoreEntry;

use crate::handle::Telemetry;
use crate::outbox::queue::{Item, QueueCursor};

const CURSOR_KEY: &str = "sinks/audited";
/// Each event takes a ledger write, which delays the next evaluation of alerts.
const EVENTS_PER_PASS_MAX: usize = 32;

/// Copies the next events after `cursor`, or after the cursor that another leader has stored.
pub(super) async fn record(telemetry: &Telemetry, cursor: &mut QueueCursor) -> Result<(), Refusal> {
    let (cluster, view) = (&telemetry.cluster, telemetry.outbox.view());
    if cursor.covers_all(&view.alerts.end) {
        return Ok(());
    }
    let store = cluster.merge_store();
    cursor.merge(&store.get(CURSOR_KEY).and_then(|it| wire::decode::<QueueCursor>(&it.value).ok()).unwrap_or_default());
    let items: Vec<Item> = view.alerts.after(cursor).take(EVENTS_PER_PASS_MAX).copied().collect();
    for item in items {
        let event = telemetry.outbox.read_alert(&view.alerts, &item);
        if let Some(event) = event.filter(|it| !it.is_silent && it.only_for.is_none()) {
            // A successor with an older cursor sends the same key.
            let key = IdempotencyKey(((u128::from(item.id.writer) << 64) | u128::from(item.id.number)).to_le_bytes());
            match cluster.propose_once(Some(key), event.to_command()).await {
                Err(refusal) if refusal.code != Code::Invalid => return Err(refusal),
                _ => {}
            }
        }
        cursor.advance(item.id);
    }
    cursor.trim(&view.alerts);
    let version = store.version(CURSOR_KEY).unwrap_or(0).saturating_add(1);
    store.put(&[StoreEntry::new(CURSOR_KEY.to_owned(), version, wire::encode(&*cursor))])
}
