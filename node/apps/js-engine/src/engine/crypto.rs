//! Random numbers, digests, signatures, encryption and password-based key derivation.

use std::num::NonZeroU32;

use md5::{Digest, Md5};
use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::*;
use ring::{digest, hmac, pbkdf2};

/// Maximum random bytes per call, as in Web Crypto.
const RANDOM_BYTES_MAX: usize = 65_536;
/// Maximum PBKDF2 iterations, summed over all blocks of a key. The limit is needed because the computation cannot be
/// interrupted.
const PBKDF2_ROUNDS_MAX: usize = 1_000_000;
/// Size of a PBKDF2 block with the shortest hash, SHA-1.
const BLOCK_BYTES: usize = 20;

/// Limits on scrypt's memory (this constant) and total work (the next), in 128-byte blocks. They are needed because the
/// computation cannot be interrupted.
const SCRYPT_BLOCKS_MAX: u64 = 1 << 19;
const SCRYPT_WORK_MAX: u64 = 1 << 20;
/// Maximum length of a scrypt key.
const SCRYPT_BYTES_MAX: usize = 1 << 20;

/// Cryptographically secure random bytes. `None` if `count` is too large or the system's generator fails.
pub(crate) fn random_bytes(count: usize) -> Option<Vec<u8>> {
    if count > RANDOM_BYTES_MAX {
        return None;
    }
    let mut bytes = vec![0; count];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(bytes)
}

struct Hash {
    digest: &'static digest::Algorithm,
    hmac: hmac::Algorithm,
    pbkdf2: pbkdf2::Algorithm,
}

fn hash_by_name(name: &str) -> Option<Hash> {
    let (digest, hmac, pbkdf2) = match name {
        "SHA-1" => (&digest::SHA1_FOR_LEGACY_USE_ONLY, hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, pbkdf2::PBKDF2_HMAC_SHA1),
        "SHA-256" => (&digest::SHA256, hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
        "SHA-384" => (&digest::SHA384, hmac::HMAC_SHA384, pbkdf2::PBKDF2_HMAC_SHA384),
        "SHA-512" => (&digest::SHA512, hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
        _ => return None,
    };
    Some(Hash { digest, hmac, pbkdf2 })
}

/// Hashes data with the algorithm of this Web Crypto name. MD5 is for checksums in legacy protocols.
pub(crate) fn digest(name: &str, data: &[u8]) -> Option<Vec<u8>> {
    if name == "MD5" {
        return Some(Md5::digest(data).to_vec());
    }
    Some(digest::digest(hash_by_name(name)?.digest, data).as_ref().to_vec())
}

/// Signs data. If `name` is a hash algorithm, computes an HMAC. Otherwise `name` is an RFC 7518 algorithm and `key` is
/// a PKCS #8 private key.
pub(crate) fn sign(name: &str, key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    if let Some(hash) = hash_by_name(name) {
        return Some(hmac::sign(&hmac::Key::new(hash.hmac, key), data).as_ref().to_vec());
    }
    let random = SystemRandom::new();
    let padding: &'static dyn RsaEncoding = match name {
        "ES256" | "ES384" => {
            let pair = EcdsaKeyPair::from_pkcs8(curve(name)?, key, &random).ok()?;
            return Some(pair.sign(&random, data).ok()?.as_ref().to_vec());
        }
        "EdDSA" => return Some(Ed25519KeyPair::from_pkcs8_maybe_unchecked(key).ok()?.sign(data).as_ref().to_vec()),
        "RS256" => &RSA_PKCS1_SHA256,
        "RS384" => &RSA_PKCS1_SHA384,
        "RS512" => &RSA_PKCS1_SHA512,
        "PS256" => &RSA_PSS_SHA256,
        "PS384" => &RSA_PSS_SHA384,
        "PS512" => &RSA_PSS_SHA512,
        _ => return None,
    };
    let pair = RsaKeyPair::from_pkcs8(key).ok()?;
    let mut signature = vec![0; pair.public().modulus_len()];
    pair.sign(padding, &random, data, &mut signature).ok()?;
    Some(signature)
}

/// Verifies a signature in constant time. A public key is given as the bit string of its SPKI.
pub(crate) fn verify(name: &str, key: &[u8], data: &[u8], signature: &[u8]) -> Option<bool> {
    if let Some(hash) = hash_by_name(name) {
        return Some(hmac::verify(&hmac::Key::new(hash.hmac, key), data, signature).is_ok());
    }
    let algorithm: &'static dyn VerificationAlgorithm = match name {
        "ES256" => &ECDSA_P256_SHA256_FIXED,
        "ES384" => &ECDSA_P384_SHA384_FIXED,
        "EdDSA" => &ED25519,
        "RS256" => &RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &RSA_PSS_2048_8192_SHA256,
        "PS384" => &RSA_PSS_2048_8192_SHA384,
        "PS512" => &RSA_PSS_2048_8192_SHA512,
        _ => return None,
    };
    Some(UnparsedPublicKey::new(algorithm, key).verify(data, signature).is_ok())
}

fn curve(name: &str) -> Option<&'static EcdsaSigningAlgorithm> {
    match name {
        "ES256" => Some(&ECDSA_P256_SHA256_FIXED_SIGNING),
        "ES384" => Some(&ECDSA_P384_SHA384_FIXED_SIGNING),
        _ => None,
    }
}

pub(crate) fn generate_private_key(name: &str) -> Option<Vec<u8>> {
    let random = SystemRandom::new();
    let key = match curve(name) {
        Some(curve) => EcdsaKeyPair::generate_pkcs8(curve, &random),
        None if name == "EdDSA" => Ed25519KeyPair::generate_pkcs8(&random),
        None => return None,
    };
    Some(key.ok()?.as_ref().to_vec())
}

/// The public key that belongs to a private key; none if `key` is not a private key.
pub(crate) fn public_key(name: &str, key: &[u8]) -> Option<Vec<u8>> {
    if let Some(curve) = curve(name) {
        let pair = EcdsaKeyPair::from_pkcs8(curve, key, &SystemRandom::new()).ok()?;
        return Some(pair.public_key().as_ref().to_vec());
    }
    match name {
        "EdDSA" => Some(Ed25519KeyPair::from_pkcs8_maybe_unchecked(key).ok()?.public_key().as_ref().to_vec()),
        _ => Some(RsaKeyPair::from_pkcs8(key).ok()?.public().as_ref().to_vec()),
    }
}

fn aes_gcm_key(key: &[u8]) -> Option<LessSafeKey> {
    let algorithm = if key.len() == 16 { &AES_128_GCM } else { &AES_256_GCM };
    Some(LessSafeKey::new(UnboundKey::new(algorithm, key).ok()?))
}

/// Encrypts with AES-GCM and appends the tag. `None` if the key or nonce has the wrong length.
pub(crate) fn seal(key: &[u8], nonce: &[u8], aad: &[u8], mut data: Vec<u8>) -> Option<Vec<u8>> {
    let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
    aes_gcm_key(key)?.seal_in_place_append_tag(nonce, Aad::from(aad), &mut data).ok()?;
    Some(data)
}

/// The reverse of [`seal`]. Also returns `None` if the data was modified.
pub(crate) fn unseal(key: &[u8], nonce: &[u8], aad: &[u8], mut data: Vec<u8>) -> Option<Vec<u8>> {
    let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
    let length = aes_gcm_key(key)?.open_in_place(nonce, Aad::from(aad), &mut data).ok()?.len();
    data.truncate(length);
    Some(data)
}

/// Derives a key from a password with PBKDF2. `None` if the parameters are invalid or exceed the work limit.
pub(crate) fn derive_pbkdf2(name: &str, password: &[u8], salt: &[u8], rounds: u32, length: usize) -> Option<Vec<u8>> {
    let work = length.div_ceil(BLOCK_BYTES).checked_mul(rounds as usize)?;
    let (hash, rounds) =
        (hash_by_name(name)?, NonZeroU32::new(rounds).filter(|_| length > 0 && work <= PBKDF2_ROUNDS_MAX)?);
    let mut key = vec![0; length];
    pbkdf2::derive(hash.pbkdf2, rounds, salt, password, &mut key);
    Some(key)
}

/// Derives a key from a password with scrypt (RFC 7914). `None` if the parameters are invalid or exceed the work or
/// memory limit.
pub(crate) fn scrypt(
    password: &[u8],
    salt: &[u8],
    log_n: u8,
    block_size: u32,
    parallelism: u32,
    length: usize,
) -> Option<Vec<u8>> {
    let blocks = 1_u64.checked_shl(log_n.into())?.checked_mul(block_size.into())?;
    let work = blocks.checked_mul(parallelism.into())?;
    if blocks > SCRYPT_BLOCKS_MAX || work > SCRYPT_WORK_MAX || length > SCRYPT_BYTES_MAX {
        return None;
    }
    let params = ::scrypt::Params::new(log_n, block_size, parallelism).ok()?;
    let mut key = vec![0; length];
    ::scrypt::scrypt(password, salt, &params, &mut key).ok()?;
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrypt_derives_keys_and_enforces_limits() {
        // The first bytes of the second test vector in RFC 7914.
        let key = scrypt(b"password", b"NaCl", 10, 8, 16, 8).unwrap();
        assert_eq!(key, [0xfd, 0xba, 0xbe, 0x1c, 0x9d, 0x34, 0x72, 0x00]);
        for (cost, size, parallel) in [(20, 8, 1), (63, 8, 1), (64, 1, 1), (14, 8, 100), (0, 0, 1)] {
            assert_eq!(scrypt(b"", b"", cost, size, parallel, 32), None, "2^{cost} {size} {parallel}");
        }
    }
}
