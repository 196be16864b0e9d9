//! Warns about stale and incomplete responses, and about revocations that some nodes have not confirmed.
//!
//! A session's client passes the headers of every response to [`observe`], so commands need no code for this.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use smartnode_api_types::freshness::{Freshness, PENDING_REVOCATION_PREFIX};

use crate::output;

/// Older data causes a warning. A healthy worker's data can be just over 5 s old, since it polls for changes.
const STALE_AFTER: Duration = Duration::from_secs(10);

/// Whether the warning about stale data was printed or disabled.
static SKIPS_STALE_WARNING: AtomicBool = AtomicBool::new(false);
/// Whether the latest response was an incomplete read.
static IS_PARTIAL: AtomicBool = AtomicBool::new(false);
/// The latest unconfirmed revocation. Its deadline also covers the earlier ones.
static REVOCATION: Mutex<Option<String>> = Mutex::new(None);

fn stale_warning(staleness_ms: u64) -> Option<String> {
    let age = Duration::from_millis(staleness_ms);
    (age > STALE_AFTER).then(|| {
        let age = fabric::human::duration(age);
        format!("warning: the data may be {age} out of date: the responding node is not in sync with the cluster")
    })
}

/// Prints at most one warning per command.
pub(crate) fn warn_if_stale(staleness_ms: u64) {
    if let Some(warning) = stale_warning(staleness_ms)
        && !SKIPS_STALE_WARNING.swap(true, Ordering::Relaxed)
    {
        output::print_diagnostic(&warning);
    }
}

/// For full-screen commands, whose display a warning would damage.
pub(crate) fn disable_stale_warning() {
    SKIPS_STALE_WARNING.store(true, Ordering::Relaxed);
}

fn record_revocation(text: String) {
    *REVOCATION.lock().unwrap_or_else(PoisonError::into_inner) = Some(text);
}

pub(crate) fn observe(is_read: bool, freshness: &Freshness) {
    if is_read {
        warn_if_stale(freshness.staleness_ms.unwrap_or(0));
    }
    IS_PARTIAL.store(is_read && freshness.is_partial, Ordering::Relaxed);
    output::take_has_diagnostic();
    if let Some(revocation) = &freshness.revocation {
        record_revocation(revocation.to_string());
    }
}

/// An operation revokes tokens after its first response, and so reports the result in a note.
pub(crate) fn observe_notes(notes: &[String]) {
    if let Some(note) = notes.iter().rfind(|note| note.starts_with(PENDING_REVOCATION_PREFIX)) {
        record_revocation(note.clone());
    }
}

/// Prints the warnings that follow a command's output. A command that has printed a message since its last response
/// has described any gap itself.
pub(crate) fn print_pending(has_succeeded: bool) {
    if has_succeeded && IS_PARTIAL.load(Ordering::Relaxed) && !output::take_has_diagnostic() {
        output::print_diagnostic("warning: the result may be incomplete: data from some nodes is unavailable");
    }
    let revocation = REVOCATION.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(revocation) = revocation {
        output::print_diagnostic(&format!("warning: {revocation}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_data_causes_a_warning() {
        assert_eq!([0, 5_200, 10_000].map(stale_warning), [None, None, None]);
        assert!(stale_warning(45_000).unwrap().starts_with("warning: the data may be 45s out of date"));
    }
}
