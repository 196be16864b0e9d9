//! Retries updates that merge the request into the current spec.
//!
//! A ledger write contains the whole spec and the revision that it is based on, so a concurrent change causes a
//! conflict. The request is then merged into the newer spec and retried. If the client sent `If-Match`, the conflict is
//! returned instead.

use fabric::{Code, IdempotencyKey};

use crate::backend::{Read, Result, Write};

const RETRIES_MAX: u8 = 8;

/// Runs `attempt`, which reads, merges and writes a spec, and retries it after a revision conflict up to
/// `RETRIES_MAX` times.
pub async fn retry_on_conflict<T, F>(write: &Write, attempt: impl Fn(Read, Write) -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut tries = 0;
    loop {
        // Read the latest spec after a conflict or with `If-Match`, since this node's ledger replica may be behind.
        let linearizable = write.if_revision.is_some() || tries > 0;
        let read = Read { caller: write.caller.clone(), linearizable };
        // Each attempt needs its own idempotency key, or the ledger would repeat its earlier response.
        let idempotency = write.idempotency.map(|IdempotencyKey(mut key)| {
            key[0] ^= tries;
            IdempotencyKey(key)
        });
        match attempt(read, Write { idempotency, ..write.clone() }).await {
            Err(failure)
                if failure.refusal.code == Code::Revision && write.if_revision.is_none() && tries < RETRIES_MAX =>
            {
                tries += 1;
            }
            result => return result,
        }
    }
}
