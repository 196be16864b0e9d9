//! Lets parallel syncs send a shared image only once.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use fabric::Digest;
use fabric::model::Name;

type ImageLock = tokio::sync::Mutex<()>;

/// One lock for each image that this node is sending to a tenant at a site.
#[derive(Default)]
pub(crate) struct ImageLocks(parking_lot::Mutex<BTreeMap<String, Weak<ImageLock>>>);

impl ImageLocks {
    pub(crate) fn get(&self, site: &str, tenant: &Name, digest: Digest) -> Arc<ImageLock> {
        let (key, mut all) = (format!("{site}/{tenant}/{digest}"), self.0.lock());
        all.retain(|_, lock| lock.strong_count() > 0);
        let lock = all.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(key, Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_of_one_image_to_one_site_share_a_lock() {
        let (locks, tenant) = (ImageLocks::default(), "acme".parse().unwrap());
        let [first, second, other] = ["ams", "ams", "lon"].map(|site| locks.get(site, &tenant, Digest::default()));
        assert!(Arc::ptr_eq(&first, &second) && !Arc::ptr_eq(&first, &other));
    }
}
