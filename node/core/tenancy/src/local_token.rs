//! The operator's token for this node's TCP admin port: a random secret in a file with mode 0600, next to the node's
//! key.
//!
//! The CLI reads the same file. The token is valid only on this node, and grants the same rights that root has on the
//! Unix socket.

use std::time::Duration;

use data_encoding::HEXLOWER;
use fabric::{Disk, Entropy, random_bytes};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The file in the data directory.
pub const ADMIN_TOKEN_FILE: &str = "admin.token";
const SECRET_BYTES: usize = 32;
/// How long the token is cached. Rereading the file lets a changed token take effect without a restart.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The hash of the token, and when it was read from the file.
#[derive(Debug, Default)]
pub(crate) struct CachedToken(Mutex<Option<(Instant, blake3::Hash)>>);

impl CachedToken {
    /// Whether `token` is this node's admin token.
    pub(crate) fn matches(&self, disk: &dyn Disk, token: &str) -> bool {
        // Compare hashes, which takes constant time regardless of the token's length.
        self.token_hash(disk).is_some_and(|expected| expected == blake3::hash(token.trim().as_bytes()))
    }

    fn token_hash(&self, disk: &dyn Disk) -> Option<blake3::Hash> {
        let mut cache = self.0.lock();
        if let Some((read_at, hash)) = *cache
            && read_at.elapsed() < CACHE_TTL
        {
            return Some(hash);
        }
        *cache = None;
        let content = disk.read(ADMIN_TOKEN_FILE).ok()??;
        let expected = std::str::from_utf8(&content).ok()?.trim();
        let hash = (!expected.is_empty()).then(|| blake3::hash(expected.as_bytes()))?;
        *cache = Some((Instant::now(), hash));
        Some(hash)
    }
}

/// Generates the token file unless it already holds a token.
pub fn ensure_admin_token(disk: &dyn Disk, entropy: &dyn Entropy) -> std::io::Result<()> {
    let existing = disk.read(ADMIN_TOKEN_FILE)?;
    if existing.is_some_and(|content| content.len() >= SECRET_BYTES * 2) {
        return Ok(());
    }
    let secret: [u8; SECRET_BYTES] = random_bytes(entropy);
    let text = HEXLOWER.encode(&secret);
    disk.write(ADMIN_TOKEN_FILE, format!("{text}\n").as_bytes())
}
