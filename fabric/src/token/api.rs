//! Text encoding of API tokens: `snapi1-` followed by lower-case base32 of the id, secret, cluster id prefix and
//! checksum.
//!
//! The ledger stores only [`ApiToken::secret_hash`]. The cluster id only allows a clear error when the token is sent to
//! the wrong cluster; authentication depends on the secret alone.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

use super::{decode_base32, write_base32};
use crate::ids::{ClusterId, Digest, TokenId};

/// Lets secret scanners recognize leaked tokens.
pub const API_TOKEN_PREFIX: &str = "snapi1-";
const SECRET_BYTES: usize = 20;
const CLUSTER_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 4;
const TOKEN_BYTES: usize = 8 + SECRET_BYTES + CLUSTER_BYTES + CHECKSUM_BYTES;
/// Length after the prefix: 40 bytes are exactly 64 base32 characters.
pub(super) const CHARS: usize = TOKEN_BYTES * 8 / 5;

/// Authorizes access to the admin API.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("ApiToken({:?})", self.id)]
pub struct ApiToken {
    /// The public identifier in the ledger.
    pub id: TokenId,
    pub secret: [u8; SECRET_BYTES],
    /// A prefix of the issuing cluster's id.
    pub cluster_prefix: [u8; CLUSTER_BYTES],
}

/// An API token parse error. Never includes the input, which may be secret.
#[derive(Debug, Error, Clone, Copy, PartialEq, Eq)]
#[error("invalid API token: expected {API_TOKEN_PREFIX} followed by {CHARS} characters; copy the whole token")]
pub struct ApiTokenError;

fn checksum(body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::derive_key("smartnode api token checksum v1", body);
    [hash[0], hash[1], hash[2], hash[3]]
}

impl ApiToken {
    pub fn new(id: TokenId, secret: [u8; SECRET_BYTES], cluster: ClusterId) -> Self {
        let mut token = ApiToken { id, secret, cluster_prefix: [0; CLUSTER_BYTES] };
        token.cluster_prefix.copy_from_slice(&cluster.0[..CLUSTER_BYTES]);
        token
    }

    /// The hash that the ledger stores instead of the secret.
    pub fn secret_hash(&self) -> Digest {
        Digest(blake3::derive_key("smartnode api token secret v1", &self.secret))
    }

    /// Compares the secret against a stored hash in constant time.
    pub fn matches_secret_hash(&self, hash: Digest) -> bool {
        blake3::Hash::from_bytes(self.secret_hash().0) == blake3::Hash::from_bytes(hash.0)
    }

    /// Whether the token claims to come from `cluster`. This is not authenticated.
    pub fn matches_cluster(&self, cluster: ClusterId) -> bool {
        cluster.0.starts_with(&self.cluster_prefix)
    }
}

impl fmt::Display for ApiToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = [&self.id.0[..], &self.secret, &self.cluster_prefix].concat();
        bytes.extend(checksum(&bytes));
        f.write_str(API_TOKEN_PREFIX)?;
        write_base32(f, &bytes)
    }
}

impl FromStr for ApiToken {
    type Err = ApiTokenError;

    fn from_str(text: &str) -> Result<Self, ApiTokenError> {
        let body = text.trim().strip_prefix(API_TOKEN_PREFIX).ok_or(ApiTokenError)?;
        if body.len() != CHARS {
            return Err(ApiTokenError);
        }
        let bytes = decode_base32(body).ok_or(ApiTokenError)?;
        let (body, check) = bytes.split_at(TOKEN_BYTES - CHECKSUM_BYTES);
        if checksum(body) != check {
            return Err(ApiTokenError);
        }
        let (id, rest) = body.split_at(8);
        let (secret, cluster) = rest.split_at(SECRET_BYTES);
        let mut token =
            ApiToken { id: TokenId::default(), secret: [0; SECRET_BYTES], cluster_prefix: [0; CLUSTER_BYTES] };
        token.id.0.copy_from_slice(id);
        token.secret.copy_from_slice(secret);
        token.cluster_prefix.copy_from_slice(cluster);
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{JoinToken, TokenError};
    use super::*;
    use proptest::prelude::*;

    fn token() -> ApiToken {
        ApiToken::new(TokenId([1; 8]), [2; SECRET_BYTES], ClusterId([3; 16]))
    }

    #[test]
    fn token_matches_only_its_secret_and_cluster() {
        let hash = token().secret_hash();
        assert!(token().matches_secret_hash(hash) && token().matches_cluster(ClusterId([3; 16])));
        assert!(!ApiToken { secret: [9; SECRET_BYTES], ..token() }.matches_secret_hash(hash));
        assert!(!token().matches_cluster(ClusterId([4; 16])));
        assert!(!format!("{:?}", token()).contains("2, 2"), "the secret is not printed");
    }

    #[test]
    fn join_and_api_tokens_are_not_interchangeable() {
        let join = JoinToken { id: TokenId([1; 8]), secret: [2; 16], ca: Digest([3; 32]) }.to_string();
        assert_eq!(join.parse::<ApiToken>(), Err(ApiTokenError));
        assert_eq!(token().to_string().parse::<JoinToken>(), Err(TokenError::Api));
    }

    proptest! {
        #[test]
        fn token_round_trips_through_text(id: [u8; 8], secret: [u8; SECRET_BYTES], cluster: [u8; 16]) {
            let token = ApiToken::new(TokenId(id), secret, ClusterId(cluster));
            let text = token.to_string();
            prop_assert_eq!(text.len(), API_TOKEN_PREFIX.len() + CHARS);
            prop_assert!(super::super::contains_token(&text));
            prop_assert_eq!(format!(" {text}\n").parse(), Ok(token));
        }

        #[test]
        fn arbitrary_text_never_panics(text in "(snapi1-)?\\PC{0,90}") {
            prop_assert_eq!(text.parse::<ApiToken>(), Err(ApiTokenError));
            let _ = super::super::contains_token(&text);
        }

        #[test]
        fn a_changed_character_is_noticed(at in 7usize..71, to in 0usize..32) {
            let text = token().to_string();
            let mut bytes = text.clone().into_bytes();
            bytes[at] = super::super::ALPHABET[to];
            let changed = String::from_utf8(bytes).unwrap();
            prop_assume!(changed != text);
            prop_assert_eq!(changed.parse::<ApiToken>(), Err(ApiTokenError));
        }
    }
}
