//! A bounded log of denied requests. A caller that floods the log evicts its own entries first.
//!
//! Entries are grouped by caller, and callers by top-level tenant; operators and unauthenticated clients each form a
//! group too. When the log is full, an entry is evicted from the largest caller in the largest group. All lists are
//! ordered from least to most recently used.

use std::net::Ipv6Addr;

use smartnode_api_types::limits::DENIALS_MAX;
use smartnode_api_types::types::DeniedRequest;

const GROUP_ENTRIES_MAX: usize = 250;
const CALLER_ENTRIES_MAX: usize = 50;

#[derive(Default)]
pub(crate) struct DenialLog {
    groups: Vec<Group>,
    /// Whether the log has changed since it was saved.
    pub is_dirty: bool,
}

struct Group {
    key: String,
    callers: Vec<CallerLog>,
}

struct CallerLog {
    key: String,
    entries: Vec<DeniedRequest>,
}

fn group_key(entry: &DeniedRequest) -> &str {
    if entry.caller.is_empty() { "(unauthenticated)" } else { &entry.tenant }
}

/// Unauthenticated clients are identified by address. One IPv6 client usually controls a whole /64.
fn caller_key(entry: &DeniedRequest) -> String {
    if !entry.caller.is_empty() {
        return entry.caller.clone();
    }
    entry.from.parse::<Ipv6Addr>().map_or_else(|_| entry.from.clone(), |ip| format!("{:x}/64", ip.to_bits() >> 64))
}

fn is_repeat(a: &DeniedRequest, b: &DeniedRequest) -> bool {
    (&a.path, &a.method, &a.from, &a.code, a.dry_run) == (&b.path, &b.method, &b.from, &b.code, b.dry_run)
}

/// The first index with the largest size.
fn index_of_largest(count: usize, size: &dyn Fn(usize) -> usize) -> usize {
    (0..count).rev().max_by_key(|index| size(*index)).unwrap_or(0)
}

impl CallerLog {
    fn add(&mut self, mut entry: DeniedRequest) {
        if let Some(index) = self.entries.iter().position(|existing| is_repeat(existing, &entry)) {
            let existing = self.entries.remove(index);
            entry =
                DeniedRequest { count: existing.count.saturating_add(entry.count), last_ms: entry.last_ms, ..existing };
        }
        self.entries.push(entry);
        if self.entries.len() > CALLER_ENTRIES_MAX {
            self.evict();
        }
    }

    /// Evicts the oldest entry of the most frequent status, so that many 404s cannot hide one 403.
    fn evict(&mut self) {
        let entries = &self.entries;
        let frequency = |index: usize| entries.iter().filter(|entry| entry.status == entries[index].status).count();
        let index = index_of_largest(entries.len(), &frequency);
        let evicted = self.entries.remove(index);
        if let Some(oldest) = self.entries.first_mut() {
            oldest.evicted = oldest.evicted.saturating_add(evicted.count).saturating_add(evicted.evicted);
        }
    }
}

impl Group {
    fn size(&self) -> usize {
        self.callers.iter().map(|caller| caller.entries.len()).sum()
    }

    fn add(&mut self, entry: DeniedRequest) {
        let key = caller_key(&entry);
        let mut caller = match self.callers.iter().position(|caller| caller.key == key) {
            Some(index) => self.callers.remove(index),
            None => CallerLog { key, entries: Vec::new() },
        };
        caller.add(entry);
        self.callers.push(caller);
        if self.size() > GROUP_ENTRIES_MAX {
            self.evict();
        }
    }

    fn evict(&mut self) {
        let index = index_of_largest(self.callers.len(), &|index| self.callers[index].entries.len());
        self.callers[index].evict();
        if self.callers[index].entries.is_empty() {
            self.callers.remove(index);
        }
    }
}

impl DenialLog {
    pub(crate) fn add(&mut self, entry: DeniedRequest) {
        let key = group_key(&entry);
        let mut group = match self.groups.iter().position(|group| group.key == key) {
            Some(index) => self.groups.remove(index),
            None => Group { key: key.to_owned(), callers: Vec::new() },
        };
        group.add(entry);
        self.groups.push(group);
        if self.groups.iter().map(Group::size).sum::<usize>() > DENIALS_MAX {
            let index = index_of_largest(self.groups.len(), &|index| self.groups[index].size());
            self.groups[index].evict();
            if self.groups[index].callers.is_empty() {
                self.groups.remove(index);
            }
        }
        self.is_dirty = true;
    }

    /// All entries. Adding them to an empty log in this order restores the log.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &DeniedRequest> {
        self.groups.iter().flat_map(|group| &group.callers).flat_map(|caller| &caller.entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denied(tenant: &str, caller: &str, path: usize) -> DeniedRequest {
        let (tenant, caller, path) = (tenant.to_owned(), caller.to_owned(), format!("/{path}"));
        DeniedRequest { tenant, caller, path, status: 404, count: 1, ..DeniedRequest::default() }
    }

    #[test]
    fn repeats_share_one_entry() {
        let mut log = DenialLog::default();
        (1..=9).for_each(|ms| log.add(DeniedRequest { first_ms: ms, last_ms: ms, ..denied("a", "anna", 0) }));
        assert_eq!(
            log.entries().map(|entry| (entry.count, entry.first_ms, entry.last_ms)).collect::<Vec<_>>(),
            [(9, 1, 9)]
        );
    }

    #[test]
    fn flood_preserves_other_callers_statuses_and_totals() {
        let mut log = DenialLog::default();
        log.add(denied("a", "anna", 0));
        log.add(DeniedRequest { status: 403, ..denied("a", "flood", 0) });
        (1..3_000).for_each(|path| log.add(denied("a", "flood", path)));
        assert_eq!(log.entries().count(), CALLER_ENTRIES_MAX + 1);
        assert!(log.entries().any(|entry| entry.caller == "anna") && log.entries().any(|entry| entry.status == 403));
        assert_eq!(log.entries().map(|entry| entry.count + entry.evicted).sum::<u64>(), 3_001);
    }

    #[test]
    fn many_tokens_or_addresses_stay_within_their_share() {
        let mut log = DenialLog::default();
        (0..40).for_each(|path| log.add(denied("quiet", "anna", path)));
        log.add(DeniedRequest { from: "192.0.2.1".into(), ..denied("", "", 0) });
        for n in 0..3_000 {
            log.add(denied(&format!("t{}", n % 10), &format!("token {n}"), 0));
            log.add(DeniedRequest { from: format!("2001:db8::{n:x}"), ..denied("", "", 0) });
        }
        assert_eq!(log.entries().count(), DENIALS_MAX);
        assert_eq!(log.entries().filter(|entry| entry.tenant == "quiet").count(), 40);
        assert!(log.entries().any(|entry| entry.from == "192.0.2.1"));

        let mut restored = DenialLog::default();
        log.entries().for_each(|entry| restored.add(entry.clone()));
        assert!(restored.entries().eq(log.entries()));
    }
}
