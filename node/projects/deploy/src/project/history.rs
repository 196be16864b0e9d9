//! The images and fields that each version of a project deployed, and the choice of a rollback's target. Does no I/O.
//!
//! Digests are known only after the images are pulled, so a deployment appends them to its version: the stored spec is
//! a packed `ProjectSpec`, followed by a packed [`Resolved`].

use std::collections::{BTreeMap, BTreeSet};

use raft_store::state::ProjectVersion;
use serde::{Deserialize, Serialize};

use super::merge::{Edits, FieldHashes, hash_fields};
use crate::encoding::{pack, split_packed, unpack};

/// Maximum packed size, which must fit in one ledger command.
const RESOLVED_BYTES_MAX: usize = 200 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PinnedImage {
    pub name: String,
    pub digest: String,
    /// The registry reference, if the image was pulled or imported.
    #[serde(default)]
    pub reference: Option<String>,
}

impl PinnedImage {
    /// The name that users know: the tag, unless they have named the image.
    pub(super) fn label(&self) -> String {
        let reference = self.reference.as_deref().and_then(|text| smartnode_images::parse_reference(text).ok());
        reference
            .filter(|it| it.ledger_name().as_str() == self.name)
            .map_or_else(|| self.name.clone(), |it| it.short_name())
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Resolved {
    /// For a rollback, the version that first had this content.
    pub restores: Option<u64>,
    /// Whether that rollback covered only named services.
    pub is_partial: bool,
    /// The previous version, if it was still pending but healthy when this one replaced it.
    pub replaces_healthy: Option<u64>,
    /// The machine settings that `service update` has changed, by service name.
    pub edits: BTreeMap<String, Edits>,
    /// The keys of the services whose changes in the file this version did not deploy, as after `up SERVICE`.
    pub undeployed: BTreeSet<String>,
    /// By service name.
    pub images: BTreeMap<String, PinnedImage>,
    /// The file's machine settings, by service name and checksum label. The label identifies them even after a service
    /// has rolled back.
    pub fields: BTreeMap<String, BTreeMap<String, FieldHashes>>,
}

impl Resolved {
    /// Drops `edits` and then `fields` if they do not fit. Without `fields`, the next change of a service resets its
    /// manual changes.
    pub(super) fn pack(&mut self) -> Vec<u8> {
        if pack(self).len() > RESOLVED_BYTES_MAX {
            self.edits.clear();
        }
        if pack(self).len() > RESOLVED_BYTES_MAX {
            self.fields.clear();
        }
        pack(self)
    }

    /// Whether a service's image was set by the file, and not by `service update`.
    pub(super) fn has_file_image(&self, service: &str) -> bool {
        let Some((image, fields)) = self.images.get(service).zip(self.fields.get(service)) else { return false };
        let own = hash_fields(&serde_json::json!({ "image": image.name }));
        fields.values().any(|hashes| hashes.get("image") == own.get("image"))
    }

    pub(super) fn contradicts(&self, images: &BTreeMap<String, PinnedImage>) -> bool {
        images.iter().any(|(service, image)| self.images.get(service).is_some_and(|own| own.digest != image.digest))
    }
}

#[derive(Debug)]
pub(super) struct Release {
    pub number: u64,
    pub succeeded: bool,
    /// The length of the packed `ProjectSpec`.
    pub spec_bytes: u32,
    /// `None` if smartnode 0.5 deployed the version, or if its images were never found.
    pub resolved: Option<Resolved>,
}

impl Release {
    /// The version that first had this content.
    pub(super) fn origin(&self) -> u64 {
        self.resolved.as_ref().and_then(|resolved| resolved.restores).unwrap_or(self.number)
    }
}

/// A project's versions, oldest first.
#[derive(Debug)]
pub(super) struct History(pub Vec<Release>);

impl History {
    pub(super) fn of(versions: &[ProjectVersion]) -> Self {
        let release = |version: &ProjectVersion| {
            let (spec, rest) = split_packed(&version.spec);
            let (number, succeeded) = (version.number, version.succeeded);
            Release { number, succeeded, spec_bytes: spec.len() as u32, resolved: unpack(rest).ok() }
        };
        History(versions.iter().map(release).collect())
    }

    pub(super) fn fields(&self, service: &str, checksum: &str) -> Option<&FieldHashes> {
        self.0.iter().rev().find_map(|release| release.resolved.as_ref()?.fields.get(service)?.get(checksum))
    }

    /// The manual changes of a service in all versions.
    pub(super) fn edits<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Edits> {
        self.0.iter().filter_map(move |release| release.resolved.as_ref()?.edits.get(service))
    }

    /// The newest working version that differs from the running one, and that no rollback has left.
    pub(super) fn rollback_target(&self, last_has_failed: bool) -> Option<u64> {
        let (last, earlier) = self.0.split_last()?;
        let is_left = |it: &Release| self.0.iter().any(|later| later.origin() < it.number && it.number < later.number);
        let is_partial = last.resolved.as_ref().is_some_and(|it| it.is_partial && it.restores.is_some());
        let is_whole = |it: &Release| it.resolved.as_ref().is_none_or(|it| !it.is_partial || it.restores.is_none());
        let is_running = |it: &Release| !last_has_failed && !is_partial && it.origin() == last.origin();
        let is_sound = |later: &&Release| later.succeeded || (later.number == last.number && !last_has_failed);
        let replaced = || self.0.iter().filter(is_sound).filter_map(|later| later.resolved.as_ref()?.replaces_healthy);
        let has_worked = |it: &Release| it.succeeded || replaced().any(|number| number == it.number);
        earlier.iter().rfind(|it| has_worked(it) && is_whole(it) && !is_left(it) && !is_running(it)).map(|it| it.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(number: u64, succeeded: bool, restores: Option<u64>) -> ProjectVersion {
        let resolved = restores.map(|_| Resolved { restores, ..Resolved::default() }.pack());
        let spec = [pack(&"file"), resolved.unwrap_or_default()].concat();
        ProjectVersion { number, spec, created_by: String::new(), created_ms: 0, succeeded }
    }

    #[test]
    fn appended_facts_leave_the_spec_readable() {
        let stored = [version(1, true, None), version(2, true, Some(1))];
        assert_eq!(unpack::<String>(&stored[1].spec).unwrap(), "file");
        let History(releases) = History::of(&stored);
        assert_eq!((&releases[0].resolved, releases[1].origin()), (&None, 1));
        assert!(releases.iter().all(|release| release.spec_bytes as usize == stored[0].spec.len()));
    }

    #[test]
    fn rollback_skips_failed_and_rolled_back_versions() {
        let (good, bad, back) = ((true, None), (false, None), |to| (true, Some(to)));
        for (versions, expected) in [
            (vec![good], None),
            (vec![good, bad, bad], Some(1)),
            (vec![good, good, back(1)], None),
            (vec![good, good, good, back(2)], Some(1)),
            (vec![good, good, back(1), good], Some(3)),
            (vec![good, good, (false, Some(1))], Some(1)),
        ] {
            let stored: Vec<_> = (1..).zip(&versions).map(|(number, it)| version(number, it.0, it.1)).collect();
            assert_eq!(
                History::of(&stored).rollback_target(!stored.last().unwrap().succeeded),
                expected,
                "{versions:?}"
            );
        }
    }
}
