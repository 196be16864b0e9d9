//! Writes of policies for clients.

use raft_store::command::{Command, Outcome, Policy, PolicyAsk, PolicyKey};
use smartnode_api::backend::{Result, Write};

use super::NodeBackend;

impl NodeBackend {
    /// Returns the revision of the write.
    pub(super) async fn ask_policy(&self, write: &Write, ask: PolicyAsk) -> Result<u64> {
        let applied = self.write_at(write, Command::Policy(Box::new(ask))).await?;
        Ok(if let Outcome::Done { revision } = applied.outcome { revision } else { applied.index })
    }

    /// Sets a policy, or deletes it.
    pub(super) async fn set_policy(&self, write: &Write, key: PolicyKey, policy: Option<Policy>) -> Result<()> {
        let ask = match policy {
            Some(policy) => PolicyAsk::Put { key, policy },
            None => PolicyAsk::Delete(key),
        };
        self.ask_policy(write, ask).await.map(drop)
    }
}
