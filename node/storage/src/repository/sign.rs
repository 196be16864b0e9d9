//! Signs S3 requests with `rusty-s3`.
//!
//! The signature and the session token are in the query, so a signed URL must never appear in an error or a log. The
//! signature covers the body through its checksum header.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use md5::{Digest, Md5};
use reqwest::Url;
use ring::digest;
use rusty_s3::Method;

/// Lifetime of a signature, equal to the clock skew that S3 tolerates. Each retry gets a new signature.
const VALIDITY: Duration = Duration::from_secs(15 * 60);

/// Credentials for a bucket. Their `Debug` output contains no secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct S3Credentials {
    /// Id of the access key.
    pub access_key: String,
    pub secret_key: String,
    /// The session token of a temporary key.
    pub session_token: Option<String>,
}

impl fmt::Debug for S3Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("access_key", &self.access_key).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone)]
pub(crate) struct UnsignedRequest<'a> {
    pub method: Method,
    /// An HTTP or HTTPS URL without a query.
    pub url: Url,
    pub query: Vec<(&'a str, &'a str)>,
    /// Name and value of the checksum header.
    pub checksum: Option<(&'static str, String)>,
}

impl UnsignedRequest<'_> {
    pub(crate) fn new(method: Method, url: Url) -> Self {
        UnsignedRequest { method, url, query: Vec::new(), checksum: None }
    }

    /// Returns the signed URL. `now` is the time since the Unix epoch.
    pub(crate) fn sign(&self, credentials: &S3Credentials, region: &str, now: Duration) -> Url {
        let mut query = self.query.clone();
        query.sort();
        rusty_s3::signing::sign(
            &Timestamp::from_second(now.as_secs() as i64).unwrap_or_default(),
            self.method,
            self.url.clone(),
            &credentials.access_key,
            &credentials.secret_key,
            credentials.session_token.as_deref(),
            region,
            VALIDITY.as_secs(),
            query.into_iter(),
            self.checksum.iter().map(|(name, value)| (*name, value.as_str())),
        )
    }
}

/// The checksum of a body, sent in a header. Buckets with Object Lock require one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyChecksum {
    Sha256,
    /// For servers that do not support SHA-256.
    Md5,
}

impl BodyChecksum {
    pub(crate) fn header(self, body: &[u8]) -> (&'static str, String) {
        match self {
            BodyChecksum::Sha256 => ("x-amz-checksum-sha256", STANDARD.encode(digest::digest(&digest::SHA256, body))),
            BodyChecksum::Md5 => ("content-md5", STANDARD.encode(Md5::digest(body))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials() -> S3Credentials {
        S3Credentials { access_key: "me".into(), secret_key: "hidden".into(), session_token: None }
    }

    fn request() -> UnsignedRequest<'static> {
        UnsignedRequest::new(Method::Put, "https://s3.example/b/x".parse().unwrap())
    }

    fn sign(request: &UnsignedRequest<'_>) -> String {
        request.sign(&credentials(), "us-east-1", Duration::from_secs(1_369_353_600)).into()
    }

    #[test]
    fn debug_output_omits_the_secret() {
        assert!(!format!("{:?}", credentials()).contains("hidden"));
    }

    #[test]
    fn signature_uses_the_given_time() {
        assert!(sign(&request()).contains("X-Amz-Date=20130524T000000Z&X-Amz-Expires=900&"));
    }

    #[test]
    fn body_checksum_is_signed() {
        for (sum, value, headers) in [
            (BodyChecksum::Sha256, "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=", "host%3Bx-amz-checksum-sha256"),
            (BodyChecksum::Md5, "kAFQmDzST7DWlj99KOF/cg==", "content-md5%3Bhost"),
        ] {
            assert_eq!(sum.header(b"abc").1, value);
            let url = sign(&UnsignedRequest { checksum: Some(sum.header(b"abc")), ..request() });
            assert!(url.contains(&format!("SignedHeaders={headers}&")), "{url}");
        }
    }

    #[test]
    fn a_query_is_sorted_and_encoded() {
        let url = sign(&UnsignedRequest { query: vec![("prefix", "a b/ü"), ("list-type", "2")], ..request() });
        assert!(url.contains("&list-type=2&prefix=a%20b%2F%C3%BC&"), "{url}");
    }
}
