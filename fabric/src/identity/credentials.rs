//! The credentials that a node presents to peers: its key, its certificate and the issuing CA's certificate.

use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

use super::{IdentityError, NodeKey, Trust, certificate};
use crate::ids::{Digest, NodeId};
use crate::model::Role;
use crate::records;
use crate::seams::Disk;
use crate::wire::{self, WireError};

/// The certificate's file in the data directory.
pub const CERTIFICATE_FILE: &str = "node.crt";

#[derive(Archive, Serialize, Deserialize)]
struct CertificateV1 {
    certificate: Vec<u8>,
    ca: Vec<u8>,
}

/// The format of the file once the cluster has rotated its CA.
#[derive(Archive, Serialize, Deserialize)]
struct RotatedCertificatesV1 {
    current: CertificateV1,
    next: Option<CertificateV1>,
    ca_revision: u64,
    original_cas: Vec<Digest>,
}
records!(CertificateV1 = (32, 1), RotatedCertificatesV1 = (638, 1));

/// A node's key with its certificate.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub key: NodeKey,
    /// The node's certificate, DER.
    pub cert_der: Vec<u8>,
    /// The issuing CA's certificate, DER. Sent to peers so that a joining node can check its fingerprint.
    pub ca: Vec<u8>,
    /// During a CA rotation, the certificate of the new CA for the same key.
    pub next: Option<Box<Credentials>>,
    /// Ledger index of the last CA change that this node has installed, or 0 if there was none. If nonzero, the node
    /// trusts only the CAs in [`Credentials::cas`], so one atomic write updates both its certificates and its trusted
    /// CAs.
    pub ca_revision: u64,
    /// The CAs that the node trusted before its first CA change. Its join token pins one of them.
    pub original_cas: Vec<Digest>,
    role: Role,
    not_before: i64,
    not_after: i64,
}

impl Credentials {
    /// Combines a key and its certificates. An expired certificate is accepted.
    ///
    /// # Errors
    /// Fails if the certificate is for another key or was issued by another CA.
    pub fn new(key: NodeKey, cert_der: Vec<u8>, ca: Vec<u8>) -> Result<Self, IdentityError> {
        let peer = Trust::new([ca.clone()])?.verify_allow_expired(&cert_der)?;
        if peer.id != key.id() {
            return Err(IdentityError::WrongNode { found: peer.id, want: key.id() });
        }
        let parsed = certificate::parse(&cert_der)?;
        let (not_before, not_after) = (parsed.not_before, parsed.not_after);
        Ok(Credentials {
            key,
            cert_der,
            ca,
            next: None,
            ca_revision: 0,
            original_cas: Vec::new(),
            role: peer.role,
            not_before,
            not_after,
        })
    }

    /// Loads `node.crt`. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt or for a different key.
    pub fn load(disk: &dyn Disk, key: NodeKey) -> Result<Option<Self>, IdentityError> {
        let content =
            disk.read(CERTIFICATE_FILE).map_err(|source| IdentityError::Disk { file: CERTIFICATE_FILE, source })?;
        let Some(content) = content else { return Ok(None) };
        let damaged = |source| IdentityError::Damaged { file: CERTIFICATE_FILE, source };
        let verify = |stored: CertificateV1| Self::new(key.clone(), stored.certificate, stored.ca);
        let RotatedCertificatesV1 { current, next, ca_revision, original_cas } =
            match wire::decode::<RotatedCertificatesV1>(&content) {
                Err(WireError::Type { .. }) => return verify(wire::decode(&content).map_err(damaged)?).map(Some),
                rotated => rotated.map_err(damaged)?,
            };
        let next = next.map(verify).transpose()?.map(Box::new);
        Ok(Some(Credentials { next, ca_revision, original_cas, ..verify(current)? }))
    }

    /// These credentials, followed by those of the new CA during a rotation.
    pub fn all(&self) -> impl Iterator<Item = &Credentials> {
        std::iter::once(self).chain(self.next.as_deref())
    }

    /// The certificates (DER) of the issuing CAs, oldest first.
    pub fn cas(&self) -> Vec<Vec<u8>> {
        self.all().map(|credentials| credentials.ca.clone()).collect()
    }

    /// Writes `node.crt`; the key has its own file.
    pub fn save(&self, disk: &dyn Disk) -> Result<(), IdentityError> {
        let stored = |it: &Credentials| CertificateV1 { certificate: it.cert_der.clone(), ca: it.ca.clone() };
        let (current, next) = (stored(self), self.next.as_deref().map(stored));
        let original_cas = self.original_cas.clone();
        let content = match self.ca_revision {
            0 => wire::encode(&current),
            ca_revision => wire::encode(&RotatedCertificatesV1 { current, next, ca_revision, original_cas }),
        };
        disk.write(CERTIFICATE_FILE, &content).map_err(|source| IdentityError::Disk { file: CERTIFICATE_FILE, source })
    }

    pub fn id(&self) -> NodeId {
        self.key.id()
    }

    /// The role that the certificate gives the node.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Expiry as wall time since the Unix epoch.
    pub fn expires_at(&self) -> Duration {
        Duration::from_secs(u64::try_from(self.not_after).unwrap_or(0))
    }

    /// Whether less than a third of the certificate's lifetime remains at `now` (wall time since the Unix epoch).
    pub fn renewal_due(&self, now: Duration) -> bool {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        self.not_after.saturating_sub(now) < (self.not_after - self.not_before) / 3
    }
}
