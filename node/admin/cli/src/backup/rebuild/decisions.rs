//! Decides what a run of a rebuild does with each unit. Does no I/O.

use std::collections::BTreeSet;

use smartnode_backup_format::rebuild::{Resource, UnitRestore};

use super::report::Outcome;

/// The next step for a unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// An earlier run has restored the unit.
    Skip,
    /// The unit has no data that is newer than its backup. Only this action is certain to start a stopped unit.
    Replace,
    /// The node restores the unit unless it is already restored or its volumes have data.
    KeepData,
}

impl Action {
    /// `restored` has the units of earlier runs, and `filled` the volumes that this run has restored.
    pub(super) fn choose(
        unit: &UnitRestore,
        is_resumed: bool,
        restored: &BTreeSet<String>,
        filled: &BTreeSet<Resource>,
    ) -> Self {
        let is_fresh = !unit.volumes.is_empty() && unit.volumes.iter().all(|part| filled.contains(&part.volume));
        if restored.contains(&unit.unit.to_string()) {
            Action::Skip
        } else if is_resumed && !is_fresh {
            Action::KeepData
        } else {
            Action::Replace
        }
    }

    /// No lost volume holds such a unit back, and its restore replaces the keys that it would write meanwhile.
    pub(super) fn stops_at_start(self, unit: &UnitRestore) -> bool {
        self == Action::Replace && unit.volumes.is_empty()
    }

    /// The takeover would start the unit's older specs on its newer data.
    pub(super) fn stops_for_takeover(self, unit: &UnitRestore) -> bool {
        self == Action::Replace && unit.has_standby
    }
}

/// Whether a successful operation has restored its unit, or found it restored. It then has a note about the backup and
/// one about the result, whereas a unit that is left unchanged has a single note.
pub(super) fn is_restored(notes: &[String]) -> bool {
    notes.len() > 1
}

/// The row of a unit that the node has left unchanged. `command` restores it.
pub(super) fn describe_unchanged(unit: &UnitRestore, accepts_losses: bool, command: &str) -> (Outcome, String) {
    let outcome = if accepts_losses { Outcome::Accepted } else { Outcome::Missing };
    let stopped = if unit.has_standby { ", and an earlier run may have stopped it" } else { "" };
    let choices = format!("keep both with --partial, or replace both: {command}");
    (outcome, format!("its volumes have data, but its specs may be older{stopped}; {choices}"))
}

#[cfg(test)]
mod tests {
    use smartnode_backup_format::rebuild::VolumeRestore;

    use super::*;

    fn resource(name: &str) -> Resource {
        Resource { tenant: "acme".to_owned(), name: name.to_owned() }
    }

    fn shop(volumes: &[&str], has_standby: bool) -> UnitRestore {
        let volumes = volumes.iter().map(|name| VolumeRestore { volume: resource(name), stored: 0 }).collect();
        UnitRestore { unit: resource("app/shop"), stored: 0, volumes, has_standby }
    }

    fn choose(unit: &UnitRestore, is_resumed: bool, filled: &[&str]) -> Action {
        Action::choose(unit, is_resumed, &BTreeSet::new(), &filled.iter().copied().map(resource).collect())
    }

    #[test]
    fn unit_without_volumes_is_stopped_only_by_the_first_run() {
        let (bare, with_data) = (shop(&[], false), shop(&["data"], false));
        assert!(choose(&bare, false, &[]).stops_at_start(&bare));
        assert!(!choose(&with_data, false, &[]).stops_at_start(&with_data));
        // The node may have finished the restore after the first run was interrupted.
        assert_eq!(choose(&bare, true, &[]), Action::KeepData);
        assert!(!Action::KeepData.stops_at_start(&bare));
    }

    #[test]
    fn repeated_run_replaces_only_volumes_that_it_has_filled_itself() {
        let unit = shop(&["data", "wal"], true);
        assert_eq!(choose(&unit, true, &["data", "wal"]), Action::Replace);
        assert_eq!(choose(&unit, true, &["wal"]), Action::KeepData);
        assert!(Action::Replace.stops_for_takeover(&unit));
        assert!(!Action::KeepData.stops_for_takeover(&unit));
    }

    #[test]
    fn restored_unit_is_never_stopped() {
        let (restored, filled) = (BTreeSet::from(["acme/app/shop".to_owned()]), BTreeSet::from([resource("data")]));
        for unit in [shop(&[], true), shop(&["data"], true)] {
            let action = Action::choose(&unit, true, &restored, &filled);
            assert_eq!(action, Action::Skip);
            assert!(!action.stops_at_start(&unit) && !action.stops_for_takeover(&unit));
        }
    }

    #[test]
    fn unchanged_unit_fails_the_rebuild_until_it_is_accepted() {
        assert!(!is_restored(&["app/shop already has data; left unchanged".to_owned()]));
        assert!(is_restored(&["using backup 1".to_owned(), "app/shop is already restored".to_owned()]));
        let unit = shop(&["data"], true);
        assert_eq!(describe_unchanged(&unit, false, "COMMAND").0, Outcome::Missing);
        let (outcome, detail) = describe_unchanged(&unit, true, "COMMAND");
        assert_eq!(outcome, Outcome::Accepted);
        assert!(detail.contains("stopped") && detail.ends_with("COMMAND"), "{detail}");
    }
}
