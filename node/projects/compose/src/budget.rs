//! Limits the memory used to resolve and plan a project.
//!
//! Variables, aliases, `extends`, `include` and short syntax can all expand a small input into a large one. Each
//! charges a [`Budget`] before it allocates. An exhausted budget stays exhausted, so a function that cannot return an
//! error may skip its work, and the next check will fail.

use std::cell::Cell;

use crate::error::{ComposeError, Result};

/// Limit for the text of a project, and for the text that its variables and references expand to.
pub const TEXT_BYTES_MAX: usize = 2 << 20;
/// Limit for the estimated memory of a resolved project, and of its plan.
const MEMORY_BYTES_MAX: usize = 32 << 20;
/// Estimated memory of a key or value, without its text.
pub(crate) const VALUE_BYTES: usize = 112;
/// Estimated memory of a small mapping: one B-tree node.
pub(crate) const MAP_BYTES: usize = 1_024;

/// The size of a value with all nested values.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Size {
    pub values: usize,
    pub depth: usize,
    pub text_bytes: usize,
    pub memory_bytes: usize,
}

/// The bytes charged so far. Charges are never refunded, so the budget also bounds repeated work.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    expanded_bytes: Cell<usize>,
    memory_bytes: Cell<usize>,
}

impl Budget {
    /// Fails if a limit has been exceeded.
    pub(crate) fn check(&self) -> Result<()> {
        check_size_limit("variables and references expand to at least", self.expanded_bytes.get(), TEXT_BYTES_MAX)?;
        check_size_limit("the expanded project needs at least", self.memory_bytes.get(), MEMORY_BYTES_MAX)
    }

    fn is_exhausted(&self) -> bool {
        self.expanded_bytes.get() > TEXT_BYTES_MAX || self.memory_bytes.get() > MEMORY_BYTES_MAX
    }

    /// Charges memory.
    pub(crate) fn charge(&self, bytes: usize) -> Result<()> {
        self.check()?;
        self.memory_bytes.update(|used| used.saturating_add(bytes));
        self.check()
    }

    pub(crate) fn charge_copy(&self, size: Size) -> Result<()> {
        self.expanded_bytes.update(|used| used + size.text_bytes);
        self.charge(size.memory_bytes)
    }

    /// Looks up a variable and charges its value. Returns `None` if the budget was already exhausted.
    pub(crate) fn substitute(&self, lookup: impl FnOnce() -> Option<String>) -> Option<String> {
        if self.is_exhausted() {
            return None;
        }
        lookup().inspect(|value| self.expanded_bytes.update(|used| used + value.len()))
    }
}

/// Checks a size against a limit of whole MiB. The error message starts with `subject`, followed by the size.
///
/// # Errors
/// If the size exceeds the limit.
pub fn check_size_limit(subject: &str, bytes: usize, limit: usize) -> Result<()> {
    if bytes <= limit {
        return Ok(());
    }
    let message = format!("{subject} {bytes} bytes, which exceeds the limit of {limit} bytes ({} MiB)", limit >> 20);
    let problem = ComposeError { is_too_large: true, ..ComposeError::new(message) };
    Err(problem.hint("move large content into mounted directories, or split the project"))
}
