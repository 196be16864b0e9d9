//! The commit from which a project or app version is deployed.

use fabric::Code;
use raft_store::limits::RELEASE_LEVEL;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::Commit;

use crate::client::DeployJob;

/// Validates the commit of a new version.
pub(crate) fn check_commit(job: &DeployJob<'_>, commit: Option<&Commit>) -> Result<()> {
    if commit.is_some() && job.context.feature_level() < RELEASE_LEVEL {
        return Err(Failure::new(Code::FeatureLevel, "--commit requires smartnode 0.6 on every node")
            .hint("smartnode node list"));
    }
    commit.map_or(Ok(()), Commit::check)
}
