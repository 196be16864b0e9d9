//! The trust store: the trusted CAs (more than one during a CA rotation) and the tombstones, which are signed records
//! of node removals.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use rkyv::{Archive, Deserialize, Serialize};
use rustls::pki_types::CertificateDer;

use super::ca::tombstone_message;
use super::{IdentityError, certificate, verify_signature};
use crate::ids::{Digest, NodeId};
use crate::limits::{CAS_MAX, TOMBSTONES_MAX};
use crate::model::{Role, Tombstone};
use crate::records;
use crate::rpc::Peer;
use crate::seams::Disk;
use crate::wire;

/// The file's name in the data directory.
pub const TRUST_FILE: &str = "trust";

const PEM_TAG: &str = "CERTIFICATE";

/// The trust store shared by transport, node and gossip. Never hold the lock across an await.
pub type SharedTrust = Arc<RwLock<Trust>>;

#[derive(Archive, Serialize, Deserialize)]
struct TrustV1 {
    cas: Vec<Vec<u8>>,
    tombstones: Vec<Tombstone>,
}
records!(TrustV1 = (31, 1));

#[derive(Clone, Debug)]
struct Ca {
    der: Vec<u8>,
    fingerprint: Digest,
    public_key: [u8; 32],
}

/// Trusted CAs and removed nodes.
#[derive(Clone, Debug, Default)]
pub struct Trust {
    cas: Vec<Ca>,
    tombstones: BTreeMap<NodeId, Tombstone>,
    /// See [`Trust::set_demotions`]. Not saved, since every node has them in its part of the ledger.
    demotions: Vec<(NodeId, u64)>,
}

impl Trust {
    /// Trusts the CAs whose certificates (DER) are given.
    pub fn new(cas: impl IntoIterator<Item = Vec<u8>>) -> Result<Self, IdentityError> {
        let mut trust = Trust::default();
        for ca in cas {
            trust.add_ca(ca)?;
        }
        Ok(trust)
    }

    /// Adds a trusted CA (DER). Idempotent.
    ///
    /// # Errors
    /// Fails if the certificate is malformed or `CAS_MAX` is reached.
    pub fn add_ca(&mut self, der: Vec<u8>) -> Result<(), IdentityError> {
        // Check for duplicates before parsing, because the same CAs are added again after every ledger entry.
        let fingerprint = Digest::of(&der);
        if self.cas.iter().any(|ca| ca.fingerprint == fingerprint) {
            return Ok(());
        }
        let parsed = certificate::parse(&der)?;
        if !verify_signature(&parsed.public_key, &parsed.signed_bytes, &parsed.signature) {
            return Err(IdentityError::Malformed("the CA certificate is not self-signed"));
        }
        if self.cas.len() == CAS_MAX {
            return Err(IdentityError::LimitExceeded("too many trusted CAs"));
        }
        self.cas.push(Ca { der, fingerprint, public_key: parsed.public_key });
        Ok(())
    }

    /// Replaces the trusted CAs (DER) and drops the tombstones of CAs that are no longer trusted.
    ///
    /// Dropping them is safe. A tombstone is signed by the newest CA at the time of removal, so once that CA is
    /// retired, the removed node has no trusted certificate left.
    ///
    /// # Errors
    /// Fails like [`Trust::new`], leaving the trust store unchanged.
    pub fn set_cas(&mut self, cas: Vec<Vec<u8>>) -> Result<(), IdentityError> {
        let trusted = Trust::new(cas)?;
        self.tombstones.retain(|_, tombstone| trusted.has_ca(tombstone.ca));
        self.cas = trusted.cas;
        Ok(())
    }

    /// Sets the ledger index of each node's last demotion. Certificates for earlier revisions of that node give only
    /// worker rights. Returns whether the list has changed.
    pub fn set_demotions(&mut self, demotions: Vec<(NodeId, u64)>) -> bool {
        std::mem::replace(&mut self.demotions, demotions) != self.demotions
    }

    /// Whether the CA with this fingerprint is trusted.
    pub fn has_ca(&self, fingerprint: Digest) -> bool {
        self.cas.iter().any(|ca| ca.fingerprint == fingerprint)
    }

    /// Selects the certificate to verify from a TLS chain.
    ///
    /// During a CA rotation, the chain is: `leaf`, the old CA, a certificate from the new CA, and the new CA. The new
    /// certificate is selected if the old CA is not trusted. It must have the same key as `leaf`, because the handshake
    /// only proves possession of that key.
    pub(crate) fn select_certificate<'a>(&self, leaf: &'a [u8], rest: &'a [CertificateDer<'_>]) -> &'a [u8] {
        let key = |der: &[u8]| certificate::parse(der).ok().map(|parsed| parsed.public_key);
        match rest {
            [old_ca, second, _] if !self.has_ca(Digest::of(old_ca)) && key(second) == key(leaf) => second,
            _ => leaf,
        }
    }

    /// Returns a client's updated trust store after it has authenticated a voter that presented `chain`, or `None` if
    /// nothing changes. An outdated chain can neither remove the new CA nor restore a retired one.
    pub fn updated_from_chain(&self, chain: &[CertificateDer<'_>]) -> Option<Trust> {
        let presented = || chain.iter().skip(1).step_by(2);
        let common = presented().find(|ca| self.has_ca(Digest::of(ca)))?;
        let trusted = self.cas().skip_while(|ca| *ca != common.as_ref()).map(<[u8]>::to_vec);
        let newer = presented().skip_while(|ca| *ca != common).map(|ca| ca.to_vec());
        Trust::new(trusted.chain(newer).collect::<Vec<_>>()).ok().filter(|updated| updated.cas().ne(self.cas()))
    }

    /// Trusts the CAs of a PEM file, as [`Trust::to_pem`] writes it.
    pub fn from_pem(text: &str) -> Result<Self, IdentityError> {
        let blocks = pem::parse_many(text).map_err(|_| IdentityError::Malformed("failed to parse PEM data"))?;
        let trust = Trust::new(blocks.into_iter().filter(|block| block.tag() == PEM_TAG).map(pem::Pem::into_contents))?;
        if trust.cas.is_empty() { Err(IdentityError::Malformed("no PEM certificate found")) } else { Ok(trust) }
    }

    /// The certificates of the trusted CAs as PEM, for clients on other hosts.
    pub fn to_pem(&self) -> String {
        let blocks: Vec<_> = self.cas().map(|der| pem::Pem::new(PEM_TAG, der)).collect();
        pem::encode_many_config(&blocks, pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF))
    }

    /// Certificates (DER) of the trusted CAs.
    pub fn cas(&self) -> impl Iterator<Item = &[u8]> {
        self.cas.iter().map(|ca| &ca.der[..])
    }

    pub fn tombstones(&self) -> &BTreeMap<NodeId, Tombstone> {
        &self.tombstones
    }

    pub fn is_removed(&self, node: NodeId) -> bool {
        self.tombstones.contains_key(&node)
    }

    /// Verifies a certificate at `now` (wall time since the Unix epoch) and returns its peer.
    ///
    /// `not_before` is deliberately ignored. A certificate that was issued while clocks were ahead has a `not_before`
    /// in the future, and checking it would lock the node out once the clocks are corrected.
    pub fn verify(&self, der: &[u8], now: Duration) -> Result<Peer, IdentityError> {
        let (peer, parsed) = self.authenticate(der)?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        match now.checked_sub(parsed.not_after) {
            Some(past @ 1..) => Err(IdentityError::Expired(Duration::from_secs(past.unsigned_abs()))),
            _ => Ok(peer),
        }
    }

    /// Like [`Trust::verify`], but accepts an expired certificate. Use only to authorize renewals.
    pub fn verify_allow_expired(&self, der: &[u8]) -> Result<Peer, IdentityError> {
        self.authenticate(der).map(|(peer, _)| peer)
    }

    fn authenticate(&self, der: &[u8]) -> Result<(Peer, certificate::ParsedCertificate), IdentityError> {
        let parsed = certificate::parse(der)?;
        let signed_by = |ca: &Ca| verify_signature(&ca.public_key, &parsed.signed_bytes, &parsed.signature);
        if !self.cas.iter().any(signed_by) {
            return Err(IdentityError::Untrusted);
        }
        let (id, role) = parsed.subject()?;
        if self.is_removed(id) {
            return Err(IdentityError::Removed(id));
        }
        let is_demoted = self.demotions.iter().any(|(node, index)| *node == id && parsed.revision < *index);
        Ok((Peer { id, role: if is_demoted { Role::Worker } else { role } }, parsed))
    }

    /// Adds new tombstones and returns how many were added.
    ///
    /// Beyond `TOMBSTONES_MAX`, the oldest are evicted: those nodes' certificates expired long ago, and renewals are
    /// checked against the ledger.
    ///
    /// # Errors
    /// Stops at the first tombstone not signed by a trusted CA. Earlier ones are kept.
    pub fn merge_tombstones(
        &mut self,
        tombstones: impl IntoIterator<Item = Tombstone>,
    ) -> Result<usize, IdentityError> {
        let mut added = 0;
        for tombstone in tombstones {
            if self.is_removed(tombstone.node) {
                continue;
            }
            let message = tombstone_message(tombstone.node, tombstone.removed_ms);
            let signed = |ca: &Ca| {
                ca.fingerprint == tombstone.ca && verify_signature(&ca.public_key, &message, &tombstone.signature)
            };
            if !self.cas.iter().any(signed) {
                return Err(IdentityError::ForgedTombstone(tombstone.node));
            }
            self.tombstones.insert(tombstone.node, tombstone);
            added += 1;
            if self.tombstones.len() > TOMBSTONES_MAX {
                let oldest = self.tombstones.values().min_by_key(|tombstone| (tombstone.removed_ms, tombstone.node));
                let oldest = oldest.map(|tombstone| tombstone.node).expect("the tombstone map is not empty");
                self.tombstones.remove(&oldest);
            }
        }
        Ok(added)
    }

    /// Digest of the set of removed nodes: equal digests mean equal sets.
    pub fn tombstones_digest(&self) -> Digest {
        let mut hasher = blake3::Hasher::new();
        for node in self.tombstones.keys() {
            hasher.update(&node.0);
        }
        Digest(*hasher.finalize().as_bytes())
    }

    /// Loads and re-verifies the `trust` file. Returns `None` if it does not exist.
    pub fn load(disk: &dyn Disk) -> Result<Option<Self>, IdentityError> {
        let content = disk.read(TRUST_FILE).map_err(|source| IdentityError::Disk { file: TRUST_FILE, source })?;
        let Some(content) = content else { return Ok(None) };
        let record: TrustV1 =
            wire::decode(&content).map_err(|source| IdentityError::Damaged { file: TRUST_FILE, source })?;
        let mut trust = Trust::new(record.cas)?;
        trust.merge_tombstones(record.tombstones)?;
        Ok(Some(trust))
    }

    /// Writes the `trust` file. Must be called before a removal is acknowledged to any node.
    pub fn save(&self, disk: &dyn Disk) -> Result<(), IdentityError> {
        let cas = self.cas().map(<[u8]>::to_vec).collect();
        let content = wire::encode(&TrustV1 { cas, tombstones: self.tombstones.values().cloned().collect() });
        disk.write(TRUST_FILE, &content).map_err(|source| IdentityError::Disk { file: TRUST_FILE, source })
    }
}
