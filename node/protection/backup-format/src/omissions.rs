//! Finds the data that a cluster backup leaves out.

use std::collections::BTreeSet;

use fabric::Digest;
use fabric::human::count;
use fabric::model::VolumeRecord;
use fabric::wire::{self, Record};
use raft_store::snapshot::{Reader, SnapshotEnd};
use raft_store::state::State;
use smartnode_image_store::images::manifest::ImageManifestV1;

use crate::{BackupError, BackupHeaderV1, BackupScanner};

/// Maximum number of names in one message.
const LISTED_MAX: usize = 10;

/// `a, b and 3 more`.
pub fn list_names(names: &[String]) -> String {
    let listed = names[..names.len().min(LISTED_MAX)].join(", ");
    match names.len().saturating_sub(LISTED_MAX) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// An image whose files are neither in a backup nor in a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LostImage {
    pub digest: Digest,
    /// `tenant/name`, or the short digest of an image that has lost its name.
    pub name: String,
}

/// The images that a backup with the files of `included` cannot bring back.
pub(crate) fn lost_images(state: &State, included: &BTreeSet<Digest>) -> Vec<LostImage> {
    let mut digests = state.images_without_registry();
    digests.retain(|digest| !included.contains(digest));
    let mut lost = Vec::new();
    for image in state.images.values().filter(|image| digests.contains(&image.digest)) {
        lost.push(LostImage { digest: image.digest, name: format!("{}/{}", image.tenant, image.name) });
    }
    for image in &lost {
        digests.remove(&image.digest);
    }
    lost.extend(digests.into_iter().map(|digest| LostImage { digest, name: digest.short() }));
    lost
}

/// Whether the cluster stores the volume's data itself, and so needs a volume backup to bring it back.
pub(crate) fn needs_backup(volume: &VolumeRecord) -> bool {
    !volume.deleted && volume.snapshot_of.is_none() && volume.options.outside.is_none() && !volume.options.is_standby()
}

/// Whether a machine has ever written to the volume.
pub(crate) fn was_used(state: &State, volume: &VolumeRecord) -> bool {
    state.is_lost(volume) || !state.nodes_with_good_copy(volume).is_empty()
}

/// The volumes with data that no schedule and no declared protection backs up.
fn unscheduled_volumes(state: &State) -> Vec<String> {
    let mut covered = BTreeSet::new();
    for volume in state.volumes.values().filter(|volume| volume.backup.is_some()) {
        covered.insert(volume.id);
        if volume.options.backup_group {
            covered.extend(state.sibling_volumes(volume).iter().map(|sibling| sibling.id));
        }
    }
    for (unit, _) in state.protected_units().iter().filter(|(_, protection)| protection.backup.is_some()) {
        covered.extend(state.unit_members(unit).volumes.iter().map(|volume| volume.id));
    }
    let volumes = state.volumes.values().filter(|it| needs_backup(it) && was_used(state, it));
    let names = volumes.filter(|it| !covered.contains(&it.id)).map(|it| format!("{}/{}", it.tenant, it.name));
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Reads a backup while it is streamed, to warn about the data that it leaves out.
#[derive(Debug, Default)]
pub struct OmissionScanner {
    frames: BackupScanner,
    ledger: Reader,
    state: Option<State>,
    images: BTreeSet<Digest>,
    /// A newer node may send a ledger that this version cannot read. The backup is valid anyway.
    is_unreadable: bool,
}

impl OmissionScanner {
    pub fn push(&mut self, chunk: &[u8]) {
        self.is_unreadable = self.is_unreadable || self.scan(chunk).is_err();
    }

    fn scan(&mut self, chunk: &[u8]) -> Result<(), BackupError> {
        for frame in self.frames.push(chunk)? {
            match wire::verify(&frame)?.0.kind {
                BackupHeaderV1::TYPE => {}
                ImageManifestV1::TYPE => self.images.extend([Digest::of(&frame)]),
                kind if self.state.is_none() => {
                    self.ledger.push(&frame)?;
                    if kind == SnapshotEnd::TYPE {
                        self.state = Some(std::mem::take(&mut self.ledger).finish()?);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Describes each kind of data that the backup lacks.
    pub fn warnings(&self) -> Vec<String> {
        self.state.as_ref().filter(|_| !self.is_unreadable).map(|it| warnings(it, &self.images)).unwrap_or_default()
    }
}

fn warnings(state: &State, included: &BTreeSet<Digest>) -> Vec<String> {
    let mut warnings = Vec::new();
    let lost = lost_images(state, included);
    if !lost.is_empty() {
        let names: Vec<String> = lost.iter().map(|image| image.name.clone()).collect();
        warnings.push(format!(
            "the backup omits {} that no registry has: {}; include all images with --images",
            count(names.len(), "image"),
            list_names(&names)
        ));
    }
    let omitted = state.images.values().filter(|image| !included.contains(&image.digest));
    let pulled = omitted.filter(|image| lost.iter().all(|it| it.digest != image.digest)).count();
    if pulled > 0 {
        warnings.push(format!(
            "the backup omits {}, so a restore depends on the registry; include all images with --images",
            count(pulled, "pulled image")
        ));
    }
    let volumes = unscheduled_volumes(state);
    if !volumes.is_empty() {
        warnings.push(format!(
            "a cluster backup has no volume data, and no schedule backs up {}: {}; add one: smartnode volume backup \
             NAME --to TARGET --every 1d",
            count(volumes.len(), "volume"),
            list_names(&volumes)
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rebuild::tests::{add_image, add_volume};

    #[test]
    fn warnings_name_lost_images_and_unscheduled_volumes() {
        let mut state = State::default();
        let built = add_image(&mut state, "built", false);
        let pulled = add_image(&mut state, "nginx", true);
        assert!(warnings(&state, &[built, pulled].into()).is_empty());
        assert_eq!(state.images_without_registry(), [built].into());

        add_volume(&mut state, "data");
        let found = warnings(&state, &BTreeSet::new());
        assert!(found[0].contains("1 image that no registry has: acme/built;"), "{found:?}");
        assert!(found[1].contains("1 pulled image"), "{found:?}");
        assert!(found[2].contains("1 volume: acme/data;"), "{found:?}");
    }

    #[test]
    fn long_lists_are_cut() {
        let names: Vec<String> = (0..12).map(|number| number.to_string()).collect();
        assert_eq!(list_names(&names[..2]), "0, 1");
        assert!(list_names(&names).ends_with("9 and 2 more"));
    }
}
