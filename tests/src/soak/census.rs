//! Measures how long machines run, by sampling the kernel's cgroups. Uses no code or report of the product.
#![expect(clippy::disallowed_methods, reason = "samples cgroupfs on a real thread")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::monitor::now_ms;

pub(super) const INTERVAL_MS: u64 = 100;

/// A machine's cgroup: `smartnode-NODE/[tenant-TENANT/]MACHINE`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group {
    /// The start of the node's id.
    pub node: String,
    pub tenant: Option<String>,
    pub machine: String,
}

/// A period in which a cgroup had processes and was not frozen.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Run {
    pub group: Group,
    pub from_ms: u64,
    pub until_ms: u64,
}

struct Reading {
    group: Group,
    pids: BTreeSet<u32>,
    is_frozen: bool,
}

#[derive(Default)]
struct History {
    runs: Vec<Run>,
    /// Each group's last reading, and the index of its run.
    latest: BTreeMap<Group, (Reading, usize)>,
}

impl History {
    fn add(&mut self, readings: Vec<Reading>, at_ms: u64) {
        for reading in readings.into_iter().filter(|it| !it.pids.is_empty()) {
            let previous = self.latest.remove(&reading.group).filter(|(it, _)| !it.pids.is_disjoint(&reading.pids));
            let index = match previous {
                None if reading.is_frozen => continue,
                Some((_, index)) if reading.is_frozen => index,
                Some((last, index)) if !last.is_frozen => {
                    self.runs[index].until_ms = at_ms;
                    index
                }
                _ => {
                    self.runs.push(Run { group: reading.group.clone(), from_ms: at_ms, until_ms: at_ms });
                    self.runs.len() - 1
                }
            };
            self.latest.insert(reading.group.clone(), (reading, index));
        }
    }
}

fn subdirectories(path: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir()));
    directories.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path())).collect()
}

fn read_group(group: Group, path: &Path) -> Reading {
    let read = |name: &str| fs::read_to_string(path.join(name)).unwrap_or_default();
    let is_frozen = read("freezer.state").trim() == "FROZEN" || read("cgroup.freeze").trim() == "1";
    Reading { group, pids: read("cgroup.procs").lines().filter_map(|line| line.parse().ok()).collect(), is_frozen }
}

/// Includes the nodes of other tests, since a new node can start a machine before its id is known.
fn read_groups() -> Vec<Reading> {
    let version_1 = Path::new("/sys/fs/cgroup/freezer");
    let mut readings = Vec::new();
    for (name, path) in subdirectories(if version_1.exists() { version_1 } else { Path::new("/sys/fs/cgroup") }) {
        let Some(node) = name.strip_prefix("smartnode-") else { continue };
        for (child, path) in subdirectories(&path) {
            let tenant = child.strip_prefix("tenant-").map(str::to_owned);
            let machines = if tenant.is_some() { subdirectories(&path) } else { vec![(child, path)] };
            for (machine, path) in machines {
                readings.push(read_group(Group { node: node.to_owned(), tenant: tenant.clone(), machine }, &path));
            }
        }
    }
    readings
}

fn poll_groups(history: &Weak<Mutex<History>>) {
    while let Some(history) = history.upgrade() {
        let readings = read_groups();
        history.lock().add(readings, now_ms());
        std::thread::sleep(Duration::from_millis(INTERVAL_MS));
    }
}

/// Samples until it is dropped.
pub(super) struct Census(Arc<Mutex<History>>);

impl Census {
    pub(super) fn start() -> Self {
        let census = Census(Arc::default());
        let history = Arc::downgrade(&census.0);
        std::thread::spawn(move || poll_groups(&history));
        census
    }

    pub(super) fn runs(&self) -> Vec<Run> {
        self.0.lock().runs.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_and_freezes_end_a_run() {
        let mut history = History::default();
        let short_freeze = [(0, 1, false), (100, 1, true), (200, 1, false), (5_000, 1, false)];
        let long_freeze = [(5_100, 1, true), (9_000, 1, false), (9_500, 1, false)];
        for (at_ms, pid, is_frozen) in short_freeze.into_iter().chain(long_freeze).chain([(9_600, 2, false)]) {
            history.add(vec![Reading { group: Group::default(), pids: [pid].into(), is_frozen }], at_ms);
        }
        let runs: Vec<_> = history.runs.iter().map(|it| (it.from_ms, it.until_ms)).collect();
        assert_eq!(runs, [(0, 0), (200, 5_000), (9_000, 9_500), (9_600, 9_600)]);
    }
}
