//! Reads and builds Cloudflare Workers projects.
//!
//! [`Project::find`] reads the wrangler file. [`Project::build`] runs the project's own tools where they are needed,
//! and returns the app's modules and manifest. This package runs in the CLI, and never contacts a cluster.
#![expect(clippy::disallowed_methods, reason = "reads the developer's files, which no seam covers")]

mod assets;
mod blobs;
mod bundle;
mod config;
mod document;
mod error;
mod files;
mod glob;
mod jsonc;
mod migrations;
mod modules;
mod output;
mod package;
mod pages;
mod project;
mod rules;
#[cfg(test)]
mod tests;
mod tools;
mod tree;
mod vars;

pub use config::Unsupported;
pub use error::{Error, Result};
pub use output::{Build, has_migrations};
pub use pages::{FUNCTIONS_HINT, pages_hint};
pub use project::Project;
pub use vars::parse_variables;
