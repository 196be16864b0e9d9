//! The interface between the runner and the oracles.

use super::inventory::{Inventory, Key};
use super::step::{Clause, Step, Target};
use super::world::World;
use crate::CommandOutput;

#[derive(Debug, Clone, derive_more::Display)]
#[display("{}: {}", self.kind, self.details)]
pub struct Failure {
    /// Names the symptom but no resource, so that a shorter run can be recognized as failing in the same way.
    pub kind: String,
    pub details: String,
}

impl Failure {
    pub(super) fn new(kind: impl Into<String>, details: impl Into<String>) -> Self {
        Failure { kind: kind.into(), details: details.into() }
    }
}

/// A step that has run.
pub(super) struct Outcome<'a> {
    pub step: &'a Step,
    /// The site that the command acted on.
    pub site: usize,
    pub output: &'a CommandOutput,
    pub before: &'a Inventory,
    pub started_ms: u64,
}

/// Whether an exit code means that the command was rejected. After other failures, it may still take effect.
pub(super) fn is_refusal(code: i32) -> bool {
    (2..=5).contains(&code)
}

impl Outcome<'_> {
    pub(super) fn key(&self, target: &Target) -> Key {
        Key::new(self.site, &self.step.tenant, &target.kind, &target.name)
    }

    /// Whether this is a forced operation whose output has `word`.
    pub(super) fn announces(&self, word: &str) -> bool {
        let output = format!("{} {}", self.output.stdout, self.output.stderr).to_lowercase();
        let mut words = output.split(|it: char| !it.is_alphanumeric() && !"-/".contains(it));
        self.step.clauses.contains(&Clause::Forces) && !is_refusal(self.output.code) && words.any(|it| it == word)
    }

    /// Whether the site was replaced by its cluster backup.
    pub(super) fn is_restore(&self) -> bool {
        self.step.command.starts_with("restore ")
    }
}

pub(super) trait Oracle {
    fn name(&self) -> &'static str {
        std::any::type_name::<Self>().rsplit(':').next().unwrap_or_default()
    }

    /// Runs before a step at `site`.
    fn before(&mut self, _world: &World, _site: usize, _step: &Step) {}

    /// Runs after each step, with a new inventory.
    fn after(&mut self, _world: &mut World, _outcome: &Outcome<'_>) -> Vec<Failure> {
        Vec::new()
    }

    /// Runs at each `check` step, when all faults have ended.
    fn check(&mut self, _world: &mut World) -> Vec<Failure> {
        Vec::new()
    }

    /// The figures of the last check, for the transcript.
    fn measurements(&self) -> Vec<String> {
        Vec::new()
    }
}
