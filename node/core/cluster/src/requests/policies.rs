//! Writes policies on behalf of clients.

use raft_store::command::{Command, Outcome};
use smartnode_api_types::backend::{Result, Write};

use super::Requests;

impl Requests {
    /// Returns the revision of the write.
    pub async fn write_policy(&self, write: &Write, command: Command) -> Result<u64> {
        let applied = self.write_with_index(write, command).await?;
        Ok(if let Outcome::Done { revision } = applied.outcome { revision } else { applied.index })
    }

    pub async fn set_policy(&self, write: &Write, command: Command) -> Result<()> {
        self.write_policy(write, command).await.map(drop)
    }
}
