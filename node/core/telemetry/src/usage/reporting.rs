//! Reports a node's closed batches to one replica of the merge store. Needs no leader and no majority.
//!
//! 1. The node offers each batch. The replica queues it for sinks, and assigns each record a month and an account,
//!    because a worker has no tenant records and its clock may be wrong.
//! 2. The node adds the batch to its totals and saves them. A repeated offer adds nothing.
//! 3. The node sends its totals, and keeps the batches until a majority of voters has stored them.

use async_trait::async_trait;
use fabric::{Code, NodeId, Refusal};
use parking_lot::MutexGuard;

use super::intake::UsageMessageV1;
use crate::state::usage::{UsageBatchV1, UsageMeter};

/// The reporting node's state and I/O.
#[async_trait]
pub(super) trait ReportingEnv: Sync {
    fn locked_meter(&self) -> MutexGuard<'_, UsageMeter>;
    /// Writes the meter to disk. Returns false on failure.
    fn save_meter(&self) -> bool;
    fn ledger_index(&self) -> u64;
    async fn call_replica(&self, replica: NodeId, request: UsageMessageV1) -> Result<UsageMessageV1, Refusal>;
}

/// Remembers which batches a replica has received, so that a long partition does not repeat the offers.
#[derive(Default)]
pub(super) struct Reporter {
    replica: NodeId,
    offered: u64,
}

impl Reporter {
    /// Reports the batches up to `saved`, which must be on disk.
    pub(super) async fn report(&mut self, env: &dyn ReportingEnv, replica: NodeId, saved: u64) -> Result<(), Refusal> {
        if self.replica != replica {
            *self = Reporter { replica, offered: 0 };
        }
        while let Some((previous, batch)) = self.next_batch(env, saved) {
            let offer = UsageMessageV1::Offer { batch: batch.clone(), previous, index: env.ledger_index() };
            match env.call_replica(replica, offer).await {
                Ok(UsageMessageV1::Assigned { keys, billed, pool_bytes }) if keys.len() == batch.1.len() => {
                    env.locked_meter().count(&batch, keys, billed, pool_bytes as usize);
                }
                Ok(_) => return Err(Refusal::internal("unexpected response to a usage batch")),
                Err(error) if error.code == Code::Invalid => tracing::warn!(%error, "dropped a usage batch"),
                Err(refusal) => return Err(refusal),
            }
            self.offered = batch.0;
        }
        if !env.save_meter() {
            return Ok(());
        }
        let (changed, mut is_replicated) = (env.locked_meter().unreplicated_totals(), true);
        for totals in changed {
            let response = env.call_replica(replica, UsageMessageV1::Store(totals)).await?;
            is_replicated &= matches!(response, UsageMessageV1::Stored { has_majority: true });
        }
        if is_replicated {
            env.locked_meter().mark_replicated(self.offered);
            // Otherwise sinks would receive the batches again after a restart.
            env.save_meter();
        }
        Ok(())
    }

    fn next_batch(&self, env: &dyn ReportingEnv, saved: u64) -> Option<(u64, UsageBatchV1)> {
        let meter = env.locked_meter();
        let batch = meter.closed.iter().find(|batch| batch.0 > self.offered && batch.0 <= saved)?;
        Some((self.offered.max(meter.progress.replicated), batch.clone()))
    }
}
