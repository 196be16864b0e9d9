//! Counts the references to each image from the differences between states, so that no reader has to scan the machines.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Digest;
use fabric::model::Name;

use super::State;
use super::table::changed_records;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImageUser {
    Tag {
        has_layers: bool,
    },
    Machine,
    Service,
    /// An earlier version of a service.
    Rollback,
    /// A referenced image, of which this is the variant for another architecture.
    Variant,
}

/// One or more references of one kind from a tenant to an image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageUse {
    pub digest: Digest,
    pub tenant: Name,
    pub user: ImageUser,
}

/// The references to images in one state.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ImageUses(BTreeMap<ImageUse, u32>);

impl ImageUses {
    /// Counts all records of `state`.
    pub fn of(state: &State) -> Self {
        let mut uses = ImageUses::default();
        uses.update(&State::default(), state);
        uses
    }

    pub fn list(&self) -> Vec<ImageUse> {
        self.0.keys().cloned().collect()
    }

    /// Advances from `before`, which must be the counted state, to `after`. Returns whether the list may have changed.
    pub(crate) fn update(&mut self, before: &State, after: &State) -> bool {
        let mut has_changed = false;
        let mut count = |digest: Digest, tenant: &Name, user: ImageUser, is_new: bool| {
            let key = ImageUse { digest, tenant: tenant.clone(), user };
            match (self.0.get_mut(&key), is_new) {
                (Some(count), true) => *count += 1,
                (Some(count), false) if *count > 1 => *count -= 1,
                (_, true) => has_changed |= self.0.insert(key, 1).is_none(),
                (_, false) => has_changed |= self.0.remove(&key).is_some(),
            }
        };
        let machines = after.machines.changes_since(&before.machines).filter(|(old, new)| {
            old.zip(*new)
                .is_none_or(|(old, new)| old.image_digests().ne(new.image_digests()) || old.tenant != new.tenant)
        });
        for (machine, is_new) in machines.flat_map(new_then_old) {
            machine.image_digests().for_each(|digest| count(digest, &machine.tenant, ImageUser::Machine, is_new));
        }
        for (record, is_new) in changed_records(&before.image_variants, &after.image_variants).flat_map(new_then_old) {
            record.others.iter().for_each(|it| count(it.digest, &record.tenant, ImageUser::Variant, is_new));
        }
        for (service, is_new) in changed_records(&before.services, &after.services).flat_map(new_then_old) {
            count(service.image, &service.tenant, ImageUser::Service, is_new);
            service.history.iter().for_each(|it| count(it.image, &service.tenant, ImageUser::Rollback, is_new));
        }
        for (image, is_new) in changed_records(&before.images, &after.images).flat_map(new_then_old) {
            count(image.digest, &image.tenant, ImageUser::Tag { has_layers: !image.source.layers.is_empty() }, is_new);
        }
        has_changed
    }
}

impl State {
    /// The referenced images that cannot be pulled again: built and imported ones, app code, and pulled content whose
    /// tag has moved on, such as a rollback version. Scans all machines.
    pub fn images_without_registry(&self) -> BTreeSet<Digest> {
        let mut images: BTreeSet<Digest> = ImageUses::of(self).0.into_keys().map(|it| it.digest).collect();
        for image in self.images.values().filter(|it| it.source.pulled && !it.source.reference.is_empty()) {
            for digest in self.variant_digests(&image.tenant, image.digest) {
                images.remove(&digest);
            }
        }
        images
    }
}

/// In this order, the count of an unchanged reference never reaches zero.
fn new_then_old<T>((old, new): (Option<T>, Option<T>)) -> impl Iterator<Item = (T, bool)> {
    [new.map(|record| (record, true)), old.map(|record| (record, false))].into_iter().flatten()
}
