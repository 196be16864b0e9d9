//! Directory entries. A change is durable once the directory is synced. A power cut keeps a prefix of the unsynced
//! changes, as on a journalling file system.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::rngs::StdRng;

use super::content::WriteLoss;

/// Identifies a file independently of its name.
pub(crate) type Inode = u64;

#[derive(Debug, Clone)]
enum Change {
    Link(String, Inode),
    Unlink(String),
    Rename(String, String),
}

/// The directory entries of one disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct Directory {
    synced: BTreeMap<String, Inode>,
    cached: BTreeMap<String, Inode>,
    pending: Vec<Change>,
}

fn apply(names: &mut BTreeMap<String, Inode>, change: &Change) {
    match change {
        Change::Link(name, inode) => {
            names.insert(name.clone(), *inode);
        }
        Change::Unlink(name) => {
            names.remove(name);
        }
        Change::Rename(from, to) => {
            if let Some(inode) = names.remove(from) {
                names.insert(to.clone(), inode);
            }
        }
    }
}

impl Directory {
    fn record_change(&mut self, change: Change) {
        apply(&mut self.cached, &change);
        self.pending.push(change);
    }

    pub(crate) fn get(&self, name: &str) -> Option<Inode> {
        self.cached.get(name).copied()
    }

    /// Links a file under this name, replacing any existing entry.
    pub(crate) fn link(&mut self, name: &str, inode: Inode) {
        self.record_change(Change::Link(name.to_owned(), inode));
    }

    pub(crate) fn unlink(&mut self, name: &str) {
        self.record_change(Change::Unlink(name.to_owned()));
    }

    /// Renames a file, replacing any existing entry.
    pub(crate) fn rename(&mut self, from: &str, to: &str) {
        self.record_change(Change::Rename(from.to_owned(), to.to_owned()));
    }

    /// Makes all changes durable.
    pub(crate) fn sync(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            apply(&mut self.synced, &change);
        }
    }

    /// Makes a new file's name durable, and with it all earlier changes.
    pub(crate) fn sync_link(&mut self, inode: Inode) {
        let position = self.pending.iter().position(|change| matches!(change, Change::Link(_, it) if *it == inode));
        for change in self.pending.drain(..position.map_or(0, |position| position + 1)) {
            apply(&mut self.synced, &change);
        }
    }

    pub(crate) fn cut_power(&mut self, loss: WriteLoss, rng: &mut StdRng) {
        let keep = if loss == WriteLoss::DropAll { 0 } else { rng.random_range(0..=self.pending.len()) };
        for change in std::mem::take(&mut self.pending).iter().take(keep) {
            apply(&mut self.synced, change);
        }
        self.cached = self.synced.clone();
    }

    /// The durable names with their files.
    pub(crate) fn synced(&self) -> impl Iterator<Item = (&str, Inode)> {
        self.synced.iter().map(|(name, inode)| (name.as_str(), *inode))
    }

    /// Every file that has a name, durable or not.
    pub(crate) fn linked_inodes(&self) -> BTreeSet<Inode> {
        self.synced.values().chain(self.cached.values()).copied().collect()
    }
}
