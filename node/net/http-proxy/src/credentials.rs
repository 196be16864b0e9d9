//! The headers of HTTP basic authentication (RFC 7617). Pure.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;

use crate::limits::CREDENTIALS_BYTES_MAX;

pub(crate) const BASIC_CHALLENGE: &str = "Basic realm=\"Restricted\", charset=\"UTF-8\"";

pub(crate) struct BasicCredentials {
    pub user: String,
    pub password: Vec<u8>,
}

impl BasicCredentials {
    /// Parses an `Authorization` header.
    pub(crate) fn parse(value: &HeaderValue) -> Option<Self> {
        let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") || value.len() > CREDENTIALS_BYTES_MAX {
            return None;
        }
        let decoded = STANDARD.decode(encoded.trim()).ok()?;
        let colon = decoded.iter().position(|byte| *byte == b':')?;
        let user = str::from_utf8(&decoded[..colon]).ok()?.to_owned();
        Some(BasicCredentials { user, password: decoded[colon + 1..].to_vec() })
    }
}
