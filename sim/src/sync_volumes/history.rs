//! Records a machine's writes and flushes, and checks which contents a power cut could have left.

use std::collections::BTreeMap;

/// A volume's index and a block number.
pub(super) type Address = (usize, u64);
/// The number that fills each block. `None` if the block is corrupt.
pub(super) type Content = BTreeMap<Address, Option<u64>>;

#[derive(Debug, Clone, Copy)]
struct Version {
    /// `None` matches any value.
    value: Option<u64>,
    written_at: u64,
    /// When a flush has made a later version durable.
    replaced_at: u64,
}

/// One run of a machine, from mounting the volumes.
#[derive(Debug)]
pub(super) struct History {
    versions: BTreeMap<Address, Vec<Version>>,
    now: u64,
    /// The content that the next run has found.
    pub successor: Option<Content>,
}

impl History {
    pub(super) fn new(content: &Content) -> Self {
        let first = |value| vec![Version { value, written_at: 0, replaced_at: u64::MAX }];
        let versions = content.iter().map(|(address, value)| (*address, first(*value))).collect();
        History { versions, now: 0, successor: None }
    }

    pub(super) fn now(&self) -> u64 {
        self.now
    }

    pub(super) fn latest(&self, address: Address) -> Option<u64> {
        self.versions[&address].last()?.value
    }

    pub(super) fn write(&mut self, address: Address, value: u64) {
        self.now += 1;
        let version = Version { value: Some(value), written_at: self.now, replaced_at: u64::MAX };
        self.versions.entry(address).or_default().push(version);
    }

    /// Records that a flush has returned, which was requested at `requested_at`.
    pub(super) fn flushed(&mut self, volume: usize, requested_at: u64) {
        self.now += 1;
        for (_, versions) in self.versions.iter_mut().filter(|(address, _)| address.0 == volume) {
            let durable = versions.iter().rposition(|version| version.written_at <= requested_at).unwrap_or(0);
            versions[..durable].iter_mut().for_each(|version| version.replaced_at = version.replaced_at.min(self.now));
        }
    }

    /// A block that a power cut at `instant` could not have left with its value.
    fn impossible_block(&self, content: &Content, instant: u64) -> Option<Address> {
        let is_possible = |address: &Address, value: u64| {
            let mut versions = self.versions[address].iter().filter(|it| it.value.is_none_or(|it| it == value));
            versions.any(|version| (version.written_at..version.replaced_at).contains(&instant))
        };
        content.iter().find(|(address, value)| value.is_some_and(|it| !is_possible(address, it))).map(|it| *it.0)
    }

    /// Checks that the next run has all writes that this one has flushed, also later.
    pub(super) fn check_successor(&self) {
        let Some(content) = &self.successor else { return };
        if let Some(address) = self.impossible_block(content, self.now) {
            let (found, versions) = (content[&address], &self.versions[&address]);
            panic!("I55: a flushed write is lost: block {address:?} has {found:?} after {versions:?}");
        }
    }

    /// Whether a power cut at any one instant could have left the content.
    pub(super) fn has_passed_through(&self, content: &Content) -> bool {
        (0..=self.now).any(|instant| self.impossible_block(content, instant).is_none())
    }
}
