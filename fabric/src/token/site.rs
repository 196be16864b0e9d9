//! Text encoding of site tokens: `sns1-` followed by base32 of the link id, the secret, the invited site's name, the
//! inviting site's addresses and a checksum.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use thiserror::Error;

use super::{CHECKSUM_BYTES, checksum, decode_base32, write_base32};
use crate::ids::TokenId;
use crate::model::Name;

pub(super) const PREFIX: &str = "sns1-";
/// Length of the id and the secret in base32.
pub(super) const CHARS_MIN: usize = 64;
const CHARS_MAX: usize = 2_048;

/// Authorizes one cluster to link itself to the cluster that issued the token.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("SiteToken({})", self.link)]
pub struct SiteToken {
    pub link: TokenId,
    pub secret: [u8; 32],
    /// The issuer's name for the invited site.
    pub invitee: Name,
    pub addresses: Vec<SocketAddr>,
}

/// Never includes the token, which is secret.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum SiteTokenError {
    #[error("not a site token: expected the prefix {PREFIX}")]
    Prefix,
    #[error("the site token is incomplete or was altered")]
    Damaged,
}

impl fmt::Display for SiteToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = [&self.link.0[..], &self.secret, self.invitee.as_str().as_bytes()].concat();
        self.addresses.iter().for_each(|address| bytes.extend(format!(" {address}").bytes()));
        while !(bytes.len() + CHECKSUM_BYTES).is_multiple_of(5) {
            bytes.push(b' ');
        }
        bytes.extend(checksum(&bytes));
        f.write_str(PREFIX)?;
        write_base32(f, &bytes)
    }
}

fn decode(text: &str) -> Option<SiteToken> {
    if text.len() > CHARS_MAX {
        return None;
    }
    let bytes = decode_base32(text)?;
    let (body, sum) = bytes.split_last_chunk()?;
    let (link, rest) = body.split_first_chunk().filter(|_| *sum == checksum(body))?;
    let (secret, rest) = rest.split_first_chunk()?;
    let mut words = str::from_utf8(rest).ok()?.split_whitespace();
    let invitee = words.next()?.parse().ok()?;
    let addresses = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
    Some(SiteToken { link: TokenId(*link), secret: *secret, invitee, addresses })
}

impl FromStr for SiteToken {
    type Err = SiteTokenError;

    fn from_str(text: &str) -> Result<Self, SiteTokenError> {
        let text = text.trim().to_ascii_lowercase();
        decode(text.strip_prefix(PREFIX).ok_or(SiteTokenError::Prefix)?).ok_or(SiteTokenError::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_an_editor_but_not_truncation() {
        let addresses = vec!["192.0.2.1:7420".parse().unwrap(), "[2001:db8::1]:7420".parse().unwrap()];
        let token = SiteToken { link: TokenId([1; 8]), secret: [2; 32], invitee: "fra".parse().unwrap(), addresses };
        let text = token.to_string();
        assert!(crate::token::contains_token(&text));
        assert_eq!(format!(" {}\r\n", text.to_uppercase()).parse(), Ok(token));
        for length in PREFIX.len()..text.len() {
            assert_eq!(text[..length].parse::<SiteToken>(), Err(SiteTokenError::Damaged));
        }
    }
}
