//! Numbers the requests of each route, for round-robin balancing and traffic shares.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The request counters of one domain's routes. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Rotation {
    /// For the route without a path.
    root: Arc<AtomicUsize>,
    paths: BTreeMap<String, Arc<AtomicUsize>>,
}

impl Rotation {
    /// Counters for these path prefixes. Existing ones continue.
    pub(crate) fn for_prefixes<'a>(&self, prefixes: impl Iterator<Item = &'a String>) -> Self {
        let counter = |prefix: &String| (prefix.clone(), self.paths.get(prefix).cloned().unwrap_or_default());
        Rotation { root: self.root.clone(), paths: prefixes.filter(|it| !it.is_empty()).map(counter).collect() }
    }

    pub(crate) fn advance(&self, prefix: &str) -> usize {
        self.paths.get(prefix).unwrap_or(&self.root).fetch_add(1, Ordering::Relaxed)
    }
}
