//! Volume origins: the Compose projects that use a volume, and the files that `smartnode up` copied into it.
//!
//! An origin survives `smartnode down` and is deleted with its volume. It is a separate record because file manifests
//! are large, while volume records are cloned often and sent to workers.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::Name;
use fabric::{Code, Refusal, VolumeId, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::State;
use crate::command::{OriginChange, Outcome, SetOrigin};

const MANIFEST_BYTES_MAX: usize = 1536 << 10;
/// Maximum size of [`VolumeOriginV1::claims`].
const CLAIMS_BYTES_MAX: usize = 64 << 10;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VolumeOriginV1 {
    pub volume: VolumeId,
    pub tenant: Name,
    /// For each project that uses the volume, the Compose volume names or folders that map to it.
    pub claims: BTreeMap<String, BTreeSet<String>>,
    /// The list of copied files, opaque to the ledger. Empty if unknown.
    pub manifest: Vec<u8>,
    /// The parts of the next manifest that have been uploaded so far.
    pub staged_manifest: Vec<u8>,
}
pub type VolumeOrigin = VolumeOriginV1;

records!(VolumeOriginV1 = (619, 1));

impl VolumeOriginV1 {
    /// The size that counts towards the tenant's ledger quota.
    pub(super) fn size_bytes(&self) -> usize {
        self.claims_bytes() + self.manifest.len() + self.staged_manifest.len()
    }

    fn claims_bytes(&self) -> usize {
        let texts = self.claims.keys().chain(self.claims.values().flatten());
        texts.map(|text| text.len() + 32).sum()
    }

    fn apply(&mut self, change: &OriginChange) -> Result<(), Refusal> {
        match change {
            OriginChange::Claim { project, sources } => {
                self.claims.insert(project.clone(), sources.iter().cloned().collect());
                self.claims.retain(|_, sources| !sources.is_empty());
                if self.claims_bytes() > CLAIMS_BYTES_MAX {
                    return Err(Refusal::new(Code::Limit, reason!(VolumeClaimLimit)).hint(reason!(DeclareExternal)));
                }
            }
            OriginChange::Manifest { offset, total_bytes, bytes } => {
                let (offset, total) = (*offset as usize, *total_bytes as usize);
                if total > MANIFEST_BYTES_MAX || offset + bytes.len() > total {
                    return Err(Refusal::new(Code::Limit, reason!(ManifestTooLarge)));
                }
                if offset > self.staged_manifest.len() {
                    return Err(Refusal::new(Code::Revision, reason!(ManifestConflict)));
                }
                self.staged_manifest.truncate(offset);
                self.staged_manifest.extend(bytes);
                if self.staged_manifest.len() == total {
                    self.manifest = std::mem::take(&mut self.staged_manifest);
                }
            }
        }
        Ok(())
    }
}

impl State {
    pub(super) fn set_origin(&mut self, SetOrigin { tenant, name, change }: &SetOrigin) -> Result<Outcome, Refusal> {
        let missing = || Refusal::new(Code::NotFound, reason!(VolumeNotFound, tenant, name));
        let volume = self.volume_by_name(tenant, name).ok_or_else(missing)?.id;
        let mut origin = match self.volume_origins.get(&volume) {
            Some(origin) => VolumeOrigin::clone(origin),
            None => VolumeOrigin {
                volume,
                tenant: tenant.clone(),
                claims: BTreeMap::new(),
                manifest: vec![],
                staged_manifest: vec![],
            },
        };
        origin.apply(change)?;
        self.volume_origins.insert(volume, origin.into());
        Ok(Outcome::Done { revision: self.revision() })
    }
}
