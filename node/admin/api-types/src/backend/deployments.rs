//! Results of changes to projects and apps.

use super::OperationView;
use crate::types::DeploymentPlan;

/// The result of a change to a project or app.
#[derive(Debug, Clone)]
pub enum DeployOutcome {
    /// The plan from a dry run.
    Planned(DeploymentPlan),
    /// The operation that executes the change.
    Started(Box<OperationView>),
}
