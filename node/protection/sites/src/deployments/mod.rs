//! Services, projects, apps and exports that this site keeps up to date at others.
//!
//! The other site gets ordinary services, labelled with their origin. Only the current version is ever sent, so a site
//! that was unreachable catches up in one step.

pub(crate) mod drift;
pub(crate) mod plan;
pub(crate) mod preflight;
mod reconcile;
mod rollout;
