//! The retention rule: which unused images are removed without a request. Does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{ImageRecord, folder_of_image};
use raft_store::state::registry::{MANIFEST_SCHEME, manifest_repository};
use smartnode_image_store::images::service::Reference;

/// Unused images that are retained per repository.
const RETAINED_PER_REPOSITORY: usize = 5;
/// How long those are retained.
const UNUSED_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Time for a client to use an image that it has pulled.
const GRACE_MS: u64 = 600_000;

/// An unused image to which the retention rule applies.
#[derive(Debug)]
pub(crate) struct Candidate<'a> {
    pub image: &'a ImageRecord,
    repository: String,
    /// Whether the client that pulled the image may be about to use it.
    pub is_new: bool,
}

/// The repository of an image that would be pulled again when needed. An image with a custom name would not, since
/// commands refer to it by that name. The versions of a project's folder form a repository too, and so do pushed
/// manifests.
pub(crate) fn repository_of(image: &ImageRecord) -> Option<String> {
    if let Some(repository) = manifest_repository(image) {
        return Some(format!("{MANIFEST_SCHEME}{repository}"));
    }
    if let Some(folder) = folder_of_image(image.name.as_str()).filter(|_| image.source.reference.is_empty()) {
        return Some(folder.to_owned());
    }
    let reference: Reference = image.source.pulled.then_some(&image.source.reference)?.parse().ok()?;
    (reference.ledger_name() == image.name).then(|| format!("{}/{}", reference.registry(), reference.repository()))
}

/// The candidates among a tenant's images, oldest first.
pub(crate) fn candidates<'a>(used: &[&ImageRecord], unused: &[&'a ImageRecord], now_ms: u64) -> Vec<Candidate<'a>> {
    let mut newest_used = BTreeMap::<String, u64>::new();
    for image in used {
        let Some(repository) = repository_of(image) else { continue };
        let revision = newest_used.entry(repository).or_default();
        *revision = image.revision.max(*revision);
    }
    let mut found = Vec::new();
    for &image in unused {
        let Some(repository) = repository_of(image) else { continue };
        let is_superseded = newest_used.get(&repository).is_some_and(|revision| *revision > image.revision);
        let is_new = !is_superseded && now_ms < image.created_ms.saturating_add(GRACE_MS);
        found.push(Candidate { image, repository, is_new });
    }
    found.sort_by_key(|candidate| candidate.image.revision);
    found
}

/// The candidates that the rule no longer retains, given how long each has been unused.
pub(crate) fn expired<'a>(
    candidates: &[Candidate<'a>],
    unused_for: &mut dyn FnMut(&ImageRecord) -> Duration,
) -> Vec<&'a ImageRecord> {
    let mut by_last_use: Vec<_> = candidates.iter().map(|it| (unused_for(it.image), it)).collect();
    by_last_use.sort_by_key(|(age, it)| (*age, u64::MAX - it.image.revision));
    let (mut counts, mut expired) = (BTreeMap::<String, u64>::new(), Vec::new());
    for (age, candidate) in by_last_use {
        let count = counts.entry(candidate.repository.clone()).or_default();
        *count += 1;
        // An image that was first seen unused in this pass may have just been pulled again under its old tag.
        let is_surplus = *count > RETAINED_PER_REPOSITORY as u64 && !candidate.is_new && !age.is_zero();
        if is_surplus || age >= UNUSED_AGE_MAX {
            expired.push(candidate.image);
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use fabric::Digest;
    use fabric::model::ImageSource;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn image(repository: &str, revision: u64) -> ImageRecord {
        let reference: Reference = format!("{repository}:{revision}").parse().unwrap();
        let source = ImageSource { reference: reference.to_string(), pulled: true, ..ImageSource::default() };
        let (tenant, name) = ("acme".parse().unwrap(), reference.ledger_name());
        ImageRecord { tenant, name, digest: Digest::default(), size_bytes: 1, created_ms: 0, revision, source }
    }

    fn removed(used: &[&ImageRecord], unused: &[ImageRecord], now_ms: u64, age: Duration) -> Vec<u64> {
        let found = candidates(used, &unused.iter().collect::<Vec<_>>(), now_ms);
        expired(&found, &mut |_| age).iter().map(|image| image.revision).collect()
    }

    #[test]
    fn five_images_per_repository_are_retained_for_a_week() {
        let unused: Vec<_> = (2..=8).map(|n| image("app", n)).chain([image("db", 1)]).collect();
        assert_eq!(removed(&[], &unused, GRACE_MS, MINUTE), [3, 2]);
        assert_eq!(removed(&[], &unused, GRACE_MS, UNUSED_AGE_MAX).len(), 8);
    }

    #[test]
    fn new_images_are_retained_unless_a_later_one_is_in_use() {
        let unused: Vec<_> = (1..=6).map(|n| image("app", n)).collect();
        assert!(removed(&[&image("db", 7)], &unused, 0, MINUTE).is_empty());
        assert_eq!(removed(&[&image("app", 7)], &unused, 0, MINUTE), [1]);
    }

    #[test]
    fn unused_versions_of_a_folder_expire() {
        let name = fabric::model::folder_image_name("shop-site", Digest::default()).parse().unwrap();
        let unused = [ImageRecord { name, source: ImageSource::default(), ..image("app", 1) }];
        assert!(removed(&[], &unused, GRACE_MS, MINUTE).is_empty());
        assert_eq!(removed(&[], &unused, GRACE_MS, UNUSED_AGE_MAX), [1]);
    }

    #[test]
    fn untagged_manifests_expire() {
        let source = ImageSource { reference: format!("{MANIFEST_SCHEME}acme/app@sha256:0"), ..ImageSource::default() };
        let unused = [ImageRecord { source, ..image("app", 1) }];
        assert!(removed(&[], &unused, GRACE_MS, MINUTE).is_empty());
        assert_eq!(removed(&[], &unused, GRACE_MS, UNUSED_AGE_MAX), [1]);
    }

    #[test]
    fn imported_and_renamed_images_never_expire() {
        let mut unused = [image("app", 1), image("app", 2)];
        unused[0].source.pulled = false;
        unused[1].name = "base".parse().unwrap();
        assert!(removed(&[], &unused, GRACE_MS, UNUSED_AGE_MAX).is_empty());
    }
}
