//! Tracks which images have been unneeded for a while. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::Digest;

/// Records when each image became unneeded. The resulting grace period protects an image that is still being packed,
/// fetched or registered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct UnneededImages {
    since: BTreeMap<Digest, Duration>,
    /// An image is pinned while a clone of its token exists.
    pins: BTreeMap<Digest, Arc<()>>,
}

impl UnneededImages {
    /// Records that the image is needed now.
    pub(crate) fn mark_needed(&mut self, digest: &Digest) {
        self.since.remove(digest);
    }

    /// Treats the image as needed until the returned token is dropped.
    #[must_use]
    pub(crate) fn pin(&mut self, digest: Digest) -> Arc<()> {
        self.mark_needed(&digest);
        self.pins.entry(digest).or_default().clone()
    }

    /// Updates the tracked images: those in `local` that are not in `needed`. Returns the ones that have been unneeded
    /// for at least `grace`, oldest first.
    pub(crate) fn update(
        &mut self,
        now: Duration,
        grace: Duration,
        local: &BTreeSet<Digest>,
        needed: &BTreeSet<Digest>,
    ) -> Vec<Digest> {
        self.since.retain(|digest, _| local.contains(digest) && !needed.contains(digest));
        self.pins.retain(|_, token| Arc::strong_count(token) > 1);
        for digest in local.difference(needed).filter(|digest| !self.pins.contains_key(*digest)) {
            self.since.entry(*digest).or_insert(now);
        }
        let mut expired: Vec<_> = self.since.iter().filter(|(_, since)| **since + grace <= now).collect();
        expired.sort_by_key(|(digest, since)| (**since, **digest));
        expired.into_iter().map(|(digest, _)| *digest).collect()
    }

    /// Whether the image is still unneeded; checked again right before its removal.
    pub(crate) fn is_unneeded(&self, digest: &Digest) -> bool {
        self.since.contains_key(digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_expires_after_the_full_grace_period() {
        let [a, b] = [1, 2].map(|n| Digest([n; 32]));
        let (held, none) = (BTreeSet::from([a, b]), BTreeSet::new());
        let (at, grace) = (Duration::from_secs, Duration::from_secs(30));
        let mut images = UnneededImages::default();
        assert_eq!(images.update(at(0), grace, &held, &BTreeSet::from([b])), []);
        assert_eq!(images.update(at(29), grace, &held, &none), []);
        assert_eq!(images.update(at(30), grace, &held, &none), [a]);
        assert!(images.is_unneeded(&a));
        // A machine was created from it at the last moment.
        images.mark_needed(&a);
        assert!(!images.is_unneeded(&a));
        assert_eq!(images.update(at(59), grace, &held, &none), [b], "the timer of a restarts");
        assert_eq!(
            images.update(at(100), grace, &BTreeSet::from([a]), &none),
            [a],
            "deleted images are no longer tracked"
        );
        assert_eq!(images.since, BTreeMap::from([(a, at(59))]));
    }

    #[test]
    fn grace_period_starts_when_the_last_pin_is_dropped() {
        let (image, mut images) = (Digest([1; 32]), UnneededImages::default());
        let (first, second) = (images.pin(image), images.pin(image));
        let mut expired_at = |seconds| {
            images
                .update(Duration::from_secs(seconds), Duration::from_secs(30), &[image].into(), &BTreeSet::new())
                .len()
        };
        drop(first);
        assert_eq!([0, 100].map(&mut expired_at), [0, 0]);
        drop(second);
        assert_eq!([200, 229, 230].map(expired_at), [0, 0, 1]);
    }
}
