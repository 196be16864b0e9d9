//! Authenticated encryption of small data with a secret key.

use fabric::{Entropy, random_bytes};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};

const NONCE_BYTES: usize = 12;

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key is 32 bytes long"))
}

/// Encrypts `content`. It can only be opened with the same `context`.
pub fn seal(key: &[u8; 32], context: &str, mut content: Vec<u8>, entropy: &dyn Entropy) -> Vec<u8> {
    let nonce: [u8; NONCE_BYTES] = random_bytes(entropy);
    let sealed = cipher(key).seal_in_place_append_tag(
        Nonce::assume_unique_for_key(nonce),
        Aad::from(context.as_bytes()),
        &mut content,
    );
    sealed.expect("the content is below the cipher's 256 GiB limit");
    content.extend_from_slice(&nonce);
    content
}

/// Decrypts the output of [`seal`]. `None` if the key or `context` differs, or the data was modified.
pub fn open(key: &[u8; 32], context: &str, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
    let nonce = *sealed.last_chunk::<NONCE_BYTES>()?;
    sealed.truncate(sealed.len() - NONCE_BYTES);
    let nonce = Nonce::assume_unique_for_key(nonce);
    let length = cipher(key).open_in_place(nonce, Aad::from(context.as_bytes()), &mut sealed).ok()?.len();
    sealed.truncate(length);
    Some(sealed)
}

#[cfg(test)]
mod tests {
    use fabric::KernelEntropy;

    use super::*;

    #[test]
    fn sealed_data_needs_the_same_key_and_context() {
        let sealed = seal(&[1; 32], "this", b"secret".to_vec(), &KernelEntropy);
        assert_ne!(sealed, seal(&[1; 32], "this", b"secret".to_vec(), &KernelEntropy));
        assert_eq!(open(&[1; 32], "this", sealed.clone()).as_deref(), Some(&b"secret"[..]));
        assert_eq!((open(&[2; 32], "this", sealed.clone()), open(&[1; 32], "that", sealed.clone())), (None, None));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(open(&[1; 32], "this", changed), None, "{at}");
        }
        assert_eq!(open(&[1; 32], "this", sealed[..11].to_vec()), None);
    }
}
