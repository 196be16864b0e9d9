//! Backup encryption keys.
//!
//! The operator holds a secret key in `age-keygen` format. Nodes get a write key derived from it, with which they can
//! list, add and remove blocks but not read their content. Block names are keyed hashes, so they reveal nothing without
//! the write key.
#![expect(deprecated, reason = "existing keys and repositories use X25519")]

use std::fmt;
use std::io;
use std::str::FromStr;

use age::secrecy::ExposeSecret;
use age::x25519;
use data_encoding::HEXLOWER;
use fabric::{Digest, Entropy};
use thiserror::Error;

use super::seal;

// Key derivation contexts. Changing them makes existing backups unreadable.
const WRITE_CONTEXT: &str = "smartnode volume backups v1: key of those who write";
const NAMES_CONTEXT: &str = "smartnode volume backups v1: names of blocks";
const METADATA_CONTEXT: &str = "smartnode volume backups v1: notes";
/// Balances compression ratio and speed.
const ZSTD_LEVEL: i32 = 3;
/// Largest block, in bytes.
pub(crate) const BLOCK_BYTES_MAX: usize = 1 << 20;

/// An invalid key. The error does not include the input.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid backup key: expected one line starting with AGE-SECRET-KEY-1")]
pub struct KeyError;

/// The name of a block: a hash of its content, keyed by the write key.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockName(pub [u8; 16]);

impl BlockName {
    /// The name of blocks that consist of zeros, which are not stored.
    pub const ZEROS: BlockName = BlockName([0; 16]);
}

impl fmt::Debug for BlockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}

/// The key with which a node writes backups. Its `Debug` output does not reveal it.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("WriteKey")]
pub struct WriteKey {
    recipient: x25519::Recipient,
    secret: [u8; 32],
    name_key: [u8; 32],
    metadata_key: [u8; 32],
}

impl WriteKey {
    fn new(recipient: x25519::Recipient, secret: [u8; 32]) -> Self {
        let [name_key, metadata_key] =
            [NAMES_CONTEXT, METADATA_CONTEXT].map(|context| blake3::derive_key(context, &secret));
        WriteKey { recipient, secret, name_key, metadata_key }
    }

    /// Builds the key from its two parts, as returned by [`WriteKey::parts`].
    pub fn from_parts(recipient: &str, secret: &str) -> Result<Self, KeyError> {
        let secret: Digest = secret.parse().map_err(|_| KeyError)?;
        Ok(WriteKey::new(recipient.parse().map_err(|_| KeyError)?, secret.0))
    }

    /// The public key for which blocks are encrypted, and the secret that writers share.
    pub fn parts(&self) -> (String, String) {
        (self.recipient.to_string(), Digest(self.secret).to_string())
    }

    /// The name of the block whose content has this digest.
    pub fn block_name(&self, digest: &Digest) -> BlockName {
        let mut name = BlockName::default();
        name.0.copy_from_slice(&blake3::keyed_hash(&self.name_key, &digest.0).as_bytes()[..16]);
        name
    }

    /// Identifies the backups that were created with this key.
    pub fn fingerprint(&self) -> String {
        Digest(*blake3::keyed_hash(&self.metadata_key, b"mark").as_bytes()).short()
    }

    /// Compresses a block and encrypts it for the operator.
    pub fn encrypt(&self, content: &[u8]) -> io::Result<Vec<u8>> {
        let packed = zstd::bulk::compress(content, ZSTD_LEVEL)?;
        age::encrypt(&self.recipient, &packed).map_err(|error| io::Error::other(error.to_string()))
    }

    /// Encrypts metadata so that any holder of the write key can read it.
    pub fn seal(&self, context: &str, content: Vec<u8>, entropy: &dyn Entropy) -> Vec<u8> {
        seal::seal(&self.metadata_key, context, content, entropy)
    }

    /// Decrypts the output of [`WriteKey::seal`]. Returns `None` if the data is corrupt.
    pub fn unseal(&self, context: &str, sealed: Vec<u8>) -> Option<Vec<u8>> {
        seal::open(&self.metadata_key, context, sealed)
    }
}

/// The operator's key. Its `Debug` output does not reveal it.
#[derive(Clone, derive_more::Debug)]
#[debug("BackupKey")]
pub struct BackupKey {
    identity: x25519::Identity,
    write: WriteKey,
}

impl From<x25519::Identity> for BackupKey {
    fn from(identity: x25519::Identity) -> Self {
        let secret = blake3::derive_key(WRITE_CONTEXT, identity.to_string().expose_secret().as_bytes());
        BackupKey { write: WriteKey::new(identity.to_public(), secret), identity }
    }
}

/// Reads the format of `age-keygen`: one key, and comments that begin with `#`.
impl FromStr for BackupKey {
    type Err = KeyError;
    fn from_str(text: &str) -> Result<Self, KeyError> {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        match (lines.next(), lines.next()) {
            (Some(key), None) => key.parse::<x25519::Identity>().map(BackupKey::from).map_err(|_| KeyError),
            _ => Err(KeyError),
        }
    }
}

impl BackupKey {
    /// Generates a new key, as the text of its file.
    pub fn generate() -> String {
        let identity = x25519::Identity::generate();
        format!("# public key: {}\n{}\n", identity.to_public(), identity.to_string().expose_secret())
    }

    /// The derived key that nodes use to write backups.
    pub fn write_key(&self) -> &WriteKey {
        &self.write
    }

    /// Decrypts a block. Returns `None` if it is corrupt or its content does not match `name`.
    pub fn decrypt(&self, name: BlockName, encrypted: &[u8]) -> Option<Vec<u8>> {
        let packed = age::decrypt(&self.identity, encrypted).ok()?;
        let content = zstd::bulk::decompress(&packed, BLOCK_BYTES_MAX).ok()?;
        (self.write.block_name(&Digest::of(&content)) == name).then_some(content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operator_key_decrypts_blocks_of_the_write_key() {
        let key: BackupKey = BackupKey::generate().parse().unwrap();
        let (recipient, secret) = key.write_key().parts();
        let write = WriteKey::from_parts(&recipient, &secret).unwrap();
        assert_eq!(&write, key.write_key());
        let block = vec![7; BLOCK_BYTES_MAX];
        let (name, encrypted) = (write.block_name(&Digest::of(&block)), write.encrypt(&block).unwrap());
        assert!(encrypted.len() < 1_000, "it is packed");
        assert_eq!(key.decrypt(name, &encrypted), Some(block));
        assert_eq!(key.decrypt(BlockName::default(), &encrypted), None, "another block's place");

        let other: BackupKey = BackupKey::generate().parse().unwrap();
        assert_eq!(other.decrypt(name, &encrypted), None);
        assert_ne!(other.write_key().fingerprint(), write.fingerprint());
        assert_ne!(other.write_key().block_name(&Digest::default()), write.block_name(&Digest::default()));
    }

    #[test]
    fn invalid_key_is_rejected_without_echoing_it() {
        let one = BackupKey::generate();
        for bad in ["", "# only a remark", "AGE-SECRET-KEY-1X", &format!("{one}{one}")] {
            assert!(!bad.parse::<BackupKey>().unwrap_err().to_string().contains("1X"), "{bad}");
        }
        assert!(WriteKey::from_parts("age1x", &"0".repeat(64)).is_err());
    }
}
