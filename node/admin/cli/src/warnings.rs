//! Warns about stale and incomplete responses, and about revocations that some nodes have not confirmed.
//!
//! A session's client passes the headers of every response to [`observe`], so commands need no code for this. With
//! `--quiet`, it uses [`observe_revocation`].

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
/// The texts of the unconfirmed revocations.
static REVOCATIONS: Mutex<Vec<String>> = Mutex::new(Vec::new());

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

/// Replaces an earlier text that differs only in its time, since the later deadline covers both.
fn add_revocation(texts: &mut Vec<String>, text: String) {
    let is_time = |c: char| !c.is_ascii_lowercase();
    texts.retain(|earlier| earlier.trim_end_matches(is_time) != text.trim_end_matches(is_time));
    texts.push(text);
}

fn record_revocation(text: String) {
    add_revocation(&mut REVOCATIONS.lock().unwrap_or_else(PoisonError::into_inner), text);
}

pub(crate) fn observe(is_read: bool, freshness: &Freshness) {
    if is_read {
        warn_if_stale(freshness.staleness_ms.unwrap_or(0));
    }
    IS_PARTIAL.store(is_read && freshness.is_partial, Ordering::Relaxed);
    output::take_has_diagnostic();
    observe_revocation(freshness);
}

pub(crate) fn observe_revocation(freshness: &Freshness) {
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

/// Runs after a command's output. A command that has printed a message since its last response has described any gap
/// itself.
pub(crate) fn warn_if_partial() {
    if IS_PARTIAL.load(Ordering::Relaxed) && !output::take_has_diagnostic() {
        output::print_diagnostic("warning: the result may be incomplete: data from some nodes is unavailable");
    }
}

/// Runs after every command, even with `--quiet`, because the user would otherwise assume that the access has ended.
pub(crate) fn print_revocations() {
    let texts = std::mem::take(&mut *REVOCATIONS.lock().unwrap_or_else(PoisonError::into_inner));
    for text in texts {
        output::print_diagnostic(&format!("warning: {text}"));
    }
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::freshness::PendingRevocation;

    use super::*;

    #[test]
    fn later_deadline_replaces_only_a_deadline_for_the_same_nodes() {
        let text = |(node, until_ms): (&str, Option<u64>)| {
            PendingRevocation::new(vec![node.to_owned()], until_ms).unwrap().to_string()
        };
        let all = [("n2", Some(1_000)), ("n2", None), ("n3", Some(2_000)), ("n2", Some(3_000))].map(text);
        let mut texts = Vec::new();
        for one in &all {
            add_revocation(&mut texts, one.clone());
        }
        assert_eq!(texts, all[1..]);
    }

    #[test]
    fn only_old_data_causes_a_warning() {
        assert_eq!([0, 5_200, 10_000].map(stale_warning), [None, None, None]);
        assert!(stale_warning(45_000).unwrap().starts_with("warning: the data may be 45s out of date"));
    }
}
