//! The cluster's certificate authority. It signs node certificates and tombstones (records of a node's removal). Voters
//! and standbys hold its key.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyUsagePurpose, PublicKeyData, SerialNumber,
    SignatureAlgorithm,
};

use super::key::KeyPair;
use super::{IdentityError, certificate};
use crate::ids::{Digest, NodeId};
use crate::limits::CERTIFICATE_BACKDATE;
use crate::model::{Role, Tombstone};
use crate::seams::{Entropy, random_bytes};

/// Validity period of a CA certificate. A CA is retired by removing it from the trust store, not by expiry.
const CA_TTL: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Latest timestamp that a certificate may contain, before the end of year 9999.
const TIME_MAX: Duration = Duration::from_secs(253_000_000_000);

/// A CA's key and its self-signed certificate.
#[derive(derive_more::Debug)]
#[debug("CaKey({:?})", self.fingerprint())]
pub struct CaKey {
    pair: KeyPair,
    certificate: Vec<u8>,
}

/// A public key whose private key is on another node.
struct RemotePublicKey([u8; 32]);

impl PublicKeyData for RemotePublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }
    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

/// Bytes that a tombstone's signature covers.
pub(super) fn tombstone_message(node: NodeId, removed_ms: u64) -> Vec<u8> {
    [&b"smartnode tombstone v1"[..], &node.0, &removed_ms.to_le_bytes()].concat()
}

/// Derives a positive serial number from `parts` alone, so that reissuing yields the same certificate.
fn serial(parts: &[&[u8]]) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new_derive_key("smartnode certificate serial v1");
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    bytes[0] = bytes[0] & 0x7f | 0x40;
    bytes
}

fn set_validity(params: &mut CertificateParams, now: Duration, ttl: Duration) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let now = now.min(TIME_MAX);
    params.not_before = epoch + Duration::from_secs(now.saturating_sub(CERTIFICATE_BACKDATE).as_secs());
    params.not_after = epoch + Duration::from_secs(now.saturating_add(ttl).min(TIME_MAX).as_secs());
}

impl CaKey {
    /// Generates a new CA. `now` is wall time since the Unix epoch.
    pub fn generate(entropy: &dyn Entropy, now: Duration) -> Self {
        let pair = KeyPair::from_seed(random_bytes(entropy));
        let mut params = Self::params(&pair);
        set_validity(&mut params, now, CA_TTL);
        let certificate = params.self_signed(&pair).expect("the certificate parameters are valid").der().to_vec();
        CaKey { pair, certificate }
    }

    /// Restores a CA stored in the ledger.
    ///
    /// # Errors
    /// Fails if either part is malformed or the key does not match the certificate.
    pub fn from_parts(certificate: Vec<u8>, key_pkcs8: &[u8]) -> Result<Self, IdentityError> {
        let pair = KeyPair::from_pkcs8(key_pkcs8)?;
        if certificate::parse(&certificate)?.public_key != pair.public_key() {
            return Err(IdentityError::Malformed("the CA certificate does not match the CA key"));
        }
        Ok(CaKey { pair, certificate })
    }

    /// The common name includes a key hash prefix so that operators can distinguish CAs.
    fn params(pair: &KeyPair) -> CertificateParams {
        let mut params = CertificateParams::default();
        let name = format!("smartnode CA {}", Digest::of(&pair.public_key()).short());
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.serial_number = Some(SerialNumber::from_slice(&serial(&[b"ca", &pair.public_key()])));
        params
    }

    /// The CA's own certificate, DER.
    pub fn cert_der(&self) -> &[u8] {
        &self.certificate
    }

    /// The private key as PKCS#8 v1 DER. Secret.
    pub fn key_pkcs8(&self) -> Vec<u8> {
        self.pair.pkcs8()
    }

    /// blake3 hash of the certificate, as pinned in join tokens.
    pub fn fingerprint(&self) -> Digest {
        Digest::of(&self.certificate)
    }

    /// Issues a certificate (DER) for the node with `public_key`. It is valid from `CERTIFICATE_BACKDATE` before `now`
    /// (wall time since the Unix epoch) until `ttl` after `now`. The output is deterministic.
    pub fn issue(&self, public_key: &[u8; 32], role: Role, now: Duration, ttl: Duration) -> Vec<u8> {
        self.issue_for_revision(public_key, role, 0, now, ttl)
    }

    /// Like [`CaKey::issue`], but the serial number ends with the `revision` of the node's ledger record. This orders
    /// certificates and demotions without a clock.
    pub fn issue_for_revision(
        &self,
        public_key: &[u8; 32],
        role: Role,
        revision: u64,
        now: Duration,
        ttl: Duration,
    ) -> Vec<u8> {
        let node = NodeId::from_public_key(public_key);
        let names = vec![certificate::server_name(node), certificate::role_name(role)];
        let mut params = CertificateParams::new(names).expect("hexadecimal labels are valid DNS names");
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("smartnode {}", node.short()));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let stamp = [now.as_nanos().to_le_bytes(), ttl.as_nanos().to_le_bytes()].concat();
        let hash = serial(&[b"node", public_key, &[role as u8], &stamp]);
        let serial = [&hash[..certificate::SERIAL_HASH_BYTES], &revision.to_be_bytes()].concat();
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        set_validity(&mut params, now, ttl);
        let issuer = Issuer::new(Self::params(&self.pair), &self.pair);
        let certificate = params.signed_by(&RemotePublicKey(*public_key), &issuer);
        certificate.expect("the certificate parameters are valid").der().to_vec()
    }

    /// Signs a tombstone stating that `node` was removed at `now_ms` (Unix milliseconds).
    pub fn sign_tombstone(&self, node: NodeId, now_ms: u64) -> Tombstone {
        let signature = self.pair.sign(&tombstone_message(node, now_ms));
        Tombstone { node, removed_ms: now_ms, ca: self.fingerprint(), signature }
    }
}
