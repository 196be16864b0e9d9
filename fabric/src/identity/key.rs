//! Ed25519 keys, generated from the injected entropy source and stored as 32-byte seeds.

use std::sync::Arc;

use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rkyv::{Archive, Deserialize, Serialize};

use super::IdentityError;
use crate::ids::NodeId;
use crate::records;
use crate::seams::{Disk, Entropy, random_bytes};
use crate::wire;

/// All bytes of a PKCS#8 v1 Ed25519 key before its seed (RFC 8410).
const PKCS8_PREFIX: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The key's file in the data directory.
pub const KEY_FILE: &str = "node.key";

#[derive(Archive, Serialize, Deserialize)]
struct NodeKeyV1 {
    seed: [u8; 32],
}
records!(NodeKeyV1 = (30, 1));

/// An Ed25519 key pair that can be stored.
pub(super) struct KeyPair {
    seed: [u8; 32],
    inner: Ed25519KeyPair,
}

impl KeyPair {
    pub(super) fn from_seed(seed: [u8; 32]) -> Self {
        let ring = Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are a valid seed");
        KeyPair { seed, inner: ring }
    }

    pub(super) fn from_pkcs8(pkcs8: &[u8]) -> Result<Self, IdentityError> {
        let seed = pkcs8.strip_prefix(&PKCS8_PREFIX).and_then(|seed| seed.try_into().ok());
        seed.map(KeyPair::from_seed).ok_or(IdentityError::Malformed("not a PKCS#8 Ed25519 key"))
    }

    pub(super) fn pkcs8(&self) -> Vec<u8> {
        [&PKCS8_PREFIX[..], &self.seed].concat()
    }

    pub(super) fn public_key(&self) -> [u8; 32] {
        self.inner.public_key().as_ref().try_into().expect("an Ed25519 public key has 32 bytes")
    }

    pub(super) fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.inner.sign(message).as_ref().to_vec()
    }
}

impl rcgen::PublicKeyData for KeyPair {
    fn der_bytes(&self) -> &[u8] {
        self.inner.public_key().as_ref()
    }
    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

impl rcgen::SigningKey for KeyPair {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(KeyPair::sign(self, message))
    }
}

/// A node's key. It is the node's identity for as long as the node's data directory exists.
#[derive(Clone, derive_more::Debug)]
#[debug("NodeKey({:?})", self.id())]
pub struct NodeKey(Arc<KeyPair>);

impl NodeKey {
    pub fn generate(entropy: &dyn Entropy) -> Self {
        NodeKey(Arc::new(KeyPair::from_seed(random_bytes(entropy))))
    }

    /// Loads `node.key`. Returns `None` if it does not exist.
    pub fn load(disk: &dyn Disk) -> Result<Option<Self>, IdentityError> {
        let content = disk.read(KEY_FILE).map_err(|source| IdentityError::Disk { file: KEY_FILE, source })?;
        let Some(content) = content else { return Ok(None) };
        let record: NodeKeyV1 =
            wire::decode(&content).map_err(|source| IdentityError::Damaged { file: KEY_FILE, source })?;
        Ok(Some(NodeKey(Arc::new(KeyPair::from_seed(record.seed)))))
    }

    /// Writes `node.key` (mode 0600).
    pub fn save(&self, disk: &dyn Disk) -> Result<(), IdentityError> {
        let content = wire::encode(&NodeKeyV1 { seed: self.0.seed });
        disk.write(KEY_FILE, &content).map_err(|source| IdentityError::Disk { file: KEY_FILE, source })
    }

    /// Loads `node.key`, or generates and saves a key if it does not exist.
    pub fn load_or_generate(disk: &dyn Disk, entropy: &dyn Entropy) -> Result<Self, IdentityError> {
        if let Some(key) = Self::load(disk)? {
            return Ok(key);
        }
        let key = Self::generate(entropy);
        key.save(disk)?;
        Ok(key)
    }

    /// Raw Ed25519 public key.
    pub fn public_key(&self) -> [u8; 32] {
        self.0.public_key()
    }

    /// The node's id: blake3 of the public key.
    pub fn id(&self) -> NodeId {
        NodeId::from_public_key(&self.public_key())
    }

    /// Ed25519 signature (64 bytes).
    pub fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.0.sign(message)
    }

    /// The key as PKCS#8 v1 DER, the form that TLS needs.
    pub fn pkcs8(&self) -> Vec<u8> {
        self.0.pkcs8()
    }

    /// Derives a 32-byte secret that is stable across restarts. `context` identifies its purpose.
    pub(crate) fn derive_secret(&self, context: &str) -> [u8; 32] {
        blake3::derive_key(context, &self.0.seed)
    }
}
