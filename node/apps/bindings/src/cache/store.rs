//! Cached responses in memory. The least recently used URLs are evicted first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::ext::ReasonPhrase;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};

/// The most responses for one URL that differ by `Vary`.
const VARIANTS_MAX: usize = 16;
/// Estimates of the memory beyond the bytes themselves, so that many small responses stay within the limit too.
const ENTRY_OVERHEAD_BYTES: usize = 1024;
const HEADER_OVERHEAD_BYTES: usize = 192;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// `None` is `caches.default`.
    pub namespace: Option<Vec<u8>>,
    pub url: String,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub status: StatusCode,
    pub reason: Option<ReasonPhrase>,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// The request's values of the headers that `Vary` names.
    pub varies: Vec<(HeaderName, Vec<u8>)>,
    pub stored_at: SystemTime,
    pub expires_at: SystemTime,
}

/// All values of a header, each followed by a newline.
pub(super) fn joined_values(headers: &HeaderMap, name: &HeaderName) -> Vec<u8> {
    headers.get_all(name).iter().flat_map(|value: &HeaderValue| [value.as_bytes(), b"\n"]).flatten().copied().collect()
}

impl Entry {
    fn matches(&self, request: &HeaderMap) -> bool {
        self.varies.iter().all(|(name, values)| joined_values(request, name) == *values)
    }

    fn bytes(&self, key: &Key) -> usize {
        let headers = self.headers.iter().map(|(name, value)| (name, value.len()));
        let headers = headers.chain(self.varies.iter().map(|(name, values)| (name, values.len())));
        let headers: usize = headers.map(|(name, bytes)| HEADER_OVERHEAD_BYTES + name.as_str().len() + bytes).sum();
        let key = key.url.len() + key.namespace.as_ref().map_or(0, Vec::len);
        let reason = self.reason.as_ref().map_or(0, |reason| reason.as_bytes().len());
        ENTRY_OVERHEAD_BYTES + key + reason + headers + self.body.len()
    }
}

#[derive(Debug)]
struct Slot {
    last_use: u64,
    bytes: usize,
    /// Newest first.
    variants: Vec<Arc<Entry>>,
}

#[derive(Debug, Default)]
pub(super) struct Store {
    bytes_max: usize,
    bytes: usize,
    uses: u64,
    slots: BTreeMap<Arc<Key>, Slot>,
    by_last_use: BTreeMap<u64, Arc<Key>>,
}

impl Store {
    pub(super) fn new(bytes_max: usize) -> Self {
        Store { bytes_max, ..Store::default() }
    }

    /// Removes a URL and returns its responses that have not expired.
    pub(super) fn take(&mut self, key: &Key, now: SystemTime) -> Vec<Arc<Entry>> {
        let Some(Slot { last_use, bytes, mut variants }) = self.slots.remove(key) else { return Vec::new() };
        self.by_last_use.remove(&last_use);
        self.bytes -= bytes;
        variants.retain(|entry| now < entry.expires_at);
        variants
    }

    /// Stores a URL that [`Store::take`] has removed, as the most recently used.
    fn restore(&mut self, key: Key, mut variants: Vec<Arc<Entry>>, now: SystemTime) {
        let mut bytes = 0;
        variants.retain(|entry| {
            let total = bytes + entry.bytes(&key);
            let fits = total <= self.bytes_max;
            bytes = if fits { total } else { bytes };
            fits
        });
        if variants.is_empty() {
            return;
        }
        while self.bytes + bytes > self.bytes_max
            && let Some((_, oldest)) = self.by_last_use.pop_first()
        {
            self.take(&oldest, now);
        }
        self.uses += 1;
        self.bytes += bytes;
        let key = Arc::new(key);
        self.by_last_use.insert(self.uses, key.clone());
        self.slots.insert(key, Slot { last_use: self.uses, bytes, variants });
    }

    pub(super) fn get(&mut self, key: Key, request: &HeaderMap, now: SystemTime) -> Option<Arc<Entry>> {
        let variants = self.take(&key, now);
        let found = variants.iter().find(|entry| entry.matches(request)).cloned();
        self.restore(key, variants, now);
        found
    }

    pub(super) fn put(&mut self, key: Key, request: &HeaderMap, entry: Entry) {
        let now = entry.stored_at;
        let mut variants = self.take(&key, now);
        variants.retain(|old| !old.matches(request));
        variants.insert(0, Arc::new(entry));
        variants.truncate(VARIANTS_MAX);
        self.restore(key, variants, now);
    }
}
