//! Text encoding of join tokens: `sn1-` followed by lower-case base32 of the id, secret, CA fingerprint and checksum.
//!
//! The fingerprint lets a joining node authenticate the cluster before it sends the secret. The ledger stores only
//! [`JoinToken::secret_hash`].
//!
//! API tokens are in [`api`] and have a different prefix, so the two cannot be confused.

pub(crate) mod api;
pub(crate) mod site;

use std::fmt;
use std::str::FromStr;

use data_encoding::{BASE32_NOPAD, BASE32_NOPAD_NOCASE};
use thiserror::Error;

use crate::ids::{Digest, TokenId};

const PREFIX: &str = "sn1-";
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
const CHECKSUM_BYTES: usize = 4;
const TOKEN_BYTES: usize = 8 + 16 + 32 + CHECKSUM_BYTES;
/// Length after the prefix: 60 bytes are exactly 96 base32 characters.
const CHARS: usize = TOKEN_BYTES * 8 / 5;

/// Authorizes a node to join a cluster.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("JoinToken({:?})", self.id)]
pub struct JoinToken {
    /// The public identifier in the ledger.
    pub id: TokenId,
    pub secret: [u8; 16],
    /// blake3 of the CA certificate of the cluster.
    pub ca: Digest,
}

/// A join token parse error. Never includes the token, which is secret.
#[derive(Debug, Error, Clone, Copy, PartialEq, Eq)]
pub enum TokenError {
    #[error("invalid join token: expected the prefix {PREFIX}")]
    Prefix,
    /// The text is an API token.
    #[error("expected a join token (prefix {PREFIX}), found an API token")]
    Api,
    #[error("invalid join token: expected {CHARS} characters after {PREFIX}, found {0}; copy the whole token")]
    Length(usize),
    #[error("invalid character {0:?} in the join token: expected a-z or 2-7")]
    Character(char),
    #[error("invalid join token: checksum mismatch; check for typos")]
    Checksum,
}

fn checksum(body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::derive_key("smartnode join token checksum v1", body);
    [hash[0], hash[1], hash[2], hash[3]]
}

impl JoinToken {
    /// The hash that the ledger stores instead of the secret.
    pub fn secret_hash(&self) -> Digest {
        Self::hash_secret(&self.secret)
    }

    /// The hash of a secret that a joining node presents.
    pub fn hash_secret(secret: &[u8; 16]) -> Digest {
        Digest(blake3::derive_key("smartnode join token secret v1", secret))
    }
}

/// Writes bytes in base32. Five bytes are eight characters, and all tokens have a multiple of five bytes, so there is
/// never padding.
fn write_base32(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    f.write_str(&BASE32_NOPAD.encode(bytes).to_ascii_lowercase())
}

/// Decodes whole groups of eight lower-case base32 digits.
fn decode_base32(text: &str) -> Option<Vec<u8>> {
    if !text.len().is_multiple_of(8) || !text.chars().all(is_base32_digit) {
        return None;
    }
    BASE32_NOPAD_NOCASE.decode(text.as_bytes()).ok()
}

fn is_base32_digit(c: char) -> bool {
    u8::try_from(c).is_ok_and(|byte| ALPHABET.contains(&byte))
}

/// Whether `text` contains a complete join, API or site token. Such text must not be logged or echoed to a client.
pub fn contains_token(text: &str) -> bool {
    [(PREFIX, CHARS), (api::API_TOKEN_PREFIX, api::CHARS), (site::PREFIX, site::CHARS_MIN)].into_iter().any(
        |(prefix, digits)| {
            if text.len() < prefix.len() + digits {
                return false;
            }
            let mut suffixes = text.match_indices(prefix).map(|(at, _)| &text[at + prefix.len()..]);
            suffixes.any(|rest| rest.chars().take_while(|c| is_base32_digit(*c)).count() >= digits)
        },
    )
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = [&self.id.0[..], &self.secret, &self.ca.0].concat();
        bytes.extend(checksum(&bytes));
        f.write_str(PREFIX)?;
        write_base32(f, &bytes)
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let prefix_error =
            || if text.starts_with(api::API_TOKEN_PREFIX) { TokenError::Api } else { TokenError::Prefix };
        let body = text.strip_prefix(PREFIX).ok_or_else(prefix_error)?;
        if let Some(invalid) = body.chars().take(CHARS + 1).find(|c| !is_base32_digit(*c)) {
            return Err(TokenError::Character(invalid));
        }
        if body.len() != CHARS {
            return Err(TokenError::Length(body.chars().count()));
        }
        let bytes = decode_base32(body).ok_or(TokenError::Checksum)?;
        let (body, check) = bytes.split_at(TOKEN_BYTES - CHECKSUM_BYTES);
        if checksum(body) != check {
            return Err(TokenError::Checksum);
        }
        let mut token = JoinToken { id: TokenId::default(), secret: [0; 16], ca: Digest::default() };
        token.id.0.copy_from_slice(&body[..8]);
        token.secret.copy_from_slice(&body[8..24]);
        token.ca.0.copy_from_slice(&body[24..]);
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn token() -> JoinToken {
        JoinToken { id: TokenId([1; 8]), secret: [2; 16], ca: Digest([3; 32]) }
    }

    #[test]
    fn golden_text_of_a_token() {
        let text = token().to_string();
        assert_eq!(text.len(), PREFIX.len() + CHARS);
        assert!(text.starts_with("sn1-aeaqcaibaeaqcaqcaibaeaqcaibaeaqcaibaeaqdamb"), "{text}");
    }

    #[test]
    fn invalid_tokens_return_specific_errors() {
        let text = token().to_string();
        assert_eq!("nonsense".parse::<JoinToken>(), Err(TokenError::Prefix));
        assert_eq!(text[..20].parse::<JoinToken>(), Err(TokenError::Length(16)));
        assert_eq!(text.replace('q', "1").parse::<JoinToken>(), Err(TokenError::Character('1')));
        assert_eq!(text.replacen("aea", "aeb", 1).parse::<JoinToken>(), Err(TokenError::Checksum));
        assert!(!format!("{:?}", token()).contains("2, 2"), "the secret is not printed");
    }

    #[test]
    fn token_is_detected_inside_other_text() {
        let text = token().to_string();
        assert!(contains_token(&text) && contains_token(&format!("https://n1:7421/?token={text}&x=y")));
        for harmless in ["", "sn1-web", &text[..90], &text.to_uppercase(), "/v1/tenants/acme/machines/sn1-db"] {
            assert!(!contains_token(harmless), "{harmless}");
        }
    }

    proptest! {
        #[test]
        fn token_round_trips_through_text(id: [u8; 8], secret: [u8; 16], ca: [u8; 32]) {
            let token = JoinToken { id: TokenId(id), secret, ca: Digest(ca) };
            prop_assert_eq!(format!(" {token}\n").parse(), Ok(token));
        }

        #[test]
        fn arbitrary_text_never_panics(text in "(sn1-)?\\PC{0,120}") {
            prop_assert!(text.parse::<JoinToken>().is_err());
        }

        #[test]
        fn a_changed_character_is_noticed(at in 4usize..100, to in 0usize..32) {
            let text = token().to_string();
            let mut bytes = text.clone().into_bytes();
            bytes[at] = ALPHABET[to];
            let changed = String::from_utf8(bytes).unwrap();
            prop_assume!(changed != text);
            prop_assert_eq!(changed.parse::<JoinToken>(), Err(TokenError::Checksum));
        }
    }
}
