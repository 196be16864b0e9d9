//! The parts of a backup target that a voter lets a worker access.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use fabric::{NodeId, VolumeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smartnode_repository::ObjectStore;
use tokio::sync::Semaphore;

/// Packs, the largest objects of a usual backup, have about 17 MiB.
const OBJECT_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StoreRequest {
    Put { name: String, bytes: u64 },
    Get { name: String, part: Option<Range<u64>> },
    List { folder: String },
    Remove { name: String },
}

/// Tells a worker where to send its requests.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Relay {
    pub voter: NodeId,
    pub grant: VolumeId,
}

/// The objects that a worker may access.
pub(crate) struct Scope {
    /// The repositories of its volumes.
    pub writable: Vec<String>,
    /// The start of the folders with the tenant's unit records, which decide when a volume's backups expire.
    pub readable_prefix: String,
}

impl Scope {
    pub(crate) fn allows(&self, request: &StoreRequest) -> bool {
        let (name, is_read) = match request {
            StoreRequest::Put { bytes, .. } if *bytes > OBJECT_BYTES_MAX => return false,
            StoreRequest::Put { name, .. } | StoreRequest::Remove { name } => (name, false),
            StoreRequest::Get { name, .. } | StoreRequest::List { folder: name } => (name, true),
        };
        let is_plain = |segment: &str| {
            segment.starts_with(|first: char| first != '.')
                && segment.bytes().all(|it| it.is_ascii_alphanumeric() || b"-.".contains(&it))
        };
        let Some((folder, _)) = name.split_once('/').filter(|_| name.split('/').all(is_plain)) else { return false };
        self.writable.iter().any(|it| it == folder) || (is_read && folder.starts_with(&self.readable_prefix))
    }
}

pub(crate) struct Grant {
    pub worker: NodeId,
    pub scope: Scope,
    pub store: Arc<dyn ObjectStore>,
    pub slots: Semaphore,
}

/// The grants of the backups that this voter is running.
#[derive(Default)]
pub(crate) struct Grants(pub Mutex<BTreeMap<VolumeId, Arc<Grant>>>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_writes_only_its_volumes_and_reads_only_its_tenants_records() {
        let scope = Scope { writable: vec!["v1".into()], readable_prefix: "unit-t1-".into() };
        let access = |name: &str| {
            let get = StoreRequest::Get { name: name.into(), part: None };
            (scope.allows(&get), scope.allows(&StoreRequest::Remove { name: name.into() }))
        };
        assert_eq!(access("v1/packs/a"), (true, true));
        assert_eq!(access("unit-t1-shop/backups/1"), (true, false));
        for name in ["v1", "v12/format", "unit-t2-shop/format", "v1/../v2/format", "/v1/format", "v1//a", "v1/%2e"] {
            assert_eq!(access(name), (false, false), "{name}");
        }
        assert!(!scope.allows(&StoreRequest::Put { name: "v1/packs/a".into(), bytes: OBJECT_BYTES_MAX + 1 }));
    }
}
