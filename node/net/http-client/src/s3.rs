//! The S3 client for backups and R2 buckets. Callers decide about retries and about the meaning of error responses.
//!
//! The signature and the session token are in the query, so a signed URL must never appear in an error or a log. The
//! signature covers the body through its checksum header.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use md5::{Digest, Md5};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Body, RequestBuilder, Url};
use ring::digest;
pub use rusty_s3::Method;
pub use rusty_s3::actions::ListObjectsV2Response;
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};

pub const XML_NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";
/// Lifetime of a signature, equal to the clock skew that S3 tolerates. Each retry gets a new signature.
const VALIDITY: Duration = Duration::from_secs(15 * 60);
const PATH_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Headers by lowercase name.
pub type Headers = BTreeMap<String, String>;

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

/// A request, which may be sent several times.
pub struct S3Request<'a> {
    pub method: Method,
    /// Appended to the bucket's URL after a slash. Must have no `.` or `..` segments, which URL parsers resolve.
    pub key: Option<&'a str>,
    pub query: BTreeMap<&'a str, &'a str>,
    pub headers: Headers,
    pub body: Bytes,
}

impl<'a> S3Request<'a> {
    pub fn new(method: Method, key: &'a str) -> Self {
        S3Request { method, key: Some(key), query: BTreeMap::new(), headers: Headers::new(), body: Bytes::new() }
    }

    pub fn is_idempotent(&self) -> bool {
        self.method != Method::Post && !self.headers.keys().any(|name| name.starts_with("if-"))
    }

    /// Adds the header with the body's checksum. Buckets with Object Lock require one.
    pub fn with_checksum(mut self, checksum: BodyChecksum) -> Self {
        let body = &self.body[..];
        let (name, value) = match checksum {
            BodyChecksum::Sha256 => ("x-amz-checksum-sha256", STANDARD.encode(digest::digest(&digest::SHA256, body))),
            BodyChecksum::Md5 => ("content-md5", STANDARD.encode(Md5::digest(body))),
        };
        self.headers.insert(name.to_owned(), value);
        self
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyChecksum {
    Sha256,
    /// For servers that do not support SHA-256.
    Md5,
}

/// A client for one bucket.
pub struct S3Client {
    pub http: reqwest::Client,
    /// An HTTP or HTTPS URL without a query.
    pub bucket: Url,
    pub region: String,
    pub credentials: S3Credentials,
}

impl S3Client {
    /// The request's URL, without its query and signature.
    pub fn url(&self, request: &S3Request<'_>) -> Url {
        let mut url = self.bucket.clone();
        if let Some(key) = request.key {
            let key = utf8_percent_encode(key, PATH_ESCAPES);
            url.set_path(&format!("{}/{key}", self.bucket.path().trim_end_matches('/')));
        }
        url
    }

    /// Returns the signed request, ready to send. `now` is the time since the Unix epoch.
    pub fn sign(&self, request: &S3Request<'_>, now: Duration) -> RequestBuilder {
        self.sign_with_body(request, Body::from(request.body.clone()), request.body.len() as u64, now)
    }

    /// Like [`Self::sign`], but sends `body`, which may be a stream, in place of the request's own.
    pub fn sign_with_body(&self, request: &S3Request<'_>, body: Body, bytes: u64, now: Duration) -> RequestBuilder {
        let url = rusty_s3::signing::sign(
            &Timestamp::from_second(now.as_secs() as i64).unwrap_or_default(),
            request.method,
            self.url(request),
            &self.credentials.access_key,
            &self.credentials.secret_key,
            self.credentials.session_token.as_deref(),
            &self.region,
            VALIDITY.as_secs(),
            request.query.iter().map(|(name, value)| (*name, *value)),
            request.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())),
        );
        let method = request.method.to_str().parse().expect("S3 uses standard HTTP methods");
        let mut builder = self.http.request(method, url);
        if matches!(request.method, Method::Put | Method::Post) {
            builder = builder.header(CONTENT_LENGTH, bytes).body(body);
        }
        request.headers.iter().fold(builder, |builder, (name, value)| builder.header(name, value.as_bytes()))
    }
}

/// The raw text of the first element with this name, for the fields that `rusty-s3` does not expose.
pub fn element_text<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

/// `rusty-s3` accepts only documents in Amazon's namespace, which some servers omit.
fn with_namespace(xml: &str, root: &str) -> String {
    xml.replacen(&format!("<{root}>"), &format!("<{root} xmlns=\"{XML_NAMESPACE}\">"), 1)
}

/// Parses the response to `ListObjectsV2`.
pub fn parse_listing(xml: &str) -> Option<ListObjectsV2Response> {
    ListObjectsV2::parse_response(&with_namespace(xml, "ListBucketResult")).ok()
}

/// Parses the response to `CreateMultipartUpload`.
pub fn parse_upload_id(xml: &str) -> Option<String> {
    let created = CreateMultipartUpload::parse_response(&with_namespace(xml, "InitiateMultipartUploadResult")).ok()?;
    Some(created.upload_id().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Trust, build_client};

    fn client() -> S3Client {
        S3Client {
            http: build_client(Trust::Nothing, |builder| builder).unwrap(),
            bucket: "https://s3.example/b".parse().unwrap(),
            region: "us-east-1".into(),
            credentials: S3Credentials { access_key: "me".into(), secret_key: "hidden".into(), session_token: None },
        }
    }

    fn request() -> S3Request<'static> {
        S3Request { body: Bytes::from_static(b"abc"), ..S3Request::new(Method::Put, "x") }
    }

    fn sign(request: &S3Request<'_>) -> reqwest::Request {
        client().sign(request, Duration::from_secs(1_369_353_600)).build().unwrap()
    }

    #[test]
    fn debug_output_omits_the_secret() {
        assert!(!format!("{:?}", client().credentials).contains("hidden"));
    }

    #[test]
    fn signature_uses_the_given_time() {
        assert!(sign(&request()).url().as_str().contains("X-Amz-Date=20130524T000000Z&X-Amz-Expires=900&"));
    }

    #[test]
    fn body_checksum_is_signed() {
        for (sum, name, value, headers) in [
            (
                BodyChecksum::Sha256,
                "x-amz-checksum-sha256",
                "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=",
                "host%3Bx-amz-checksum-sha256",
            ),
            (BodyChecksum::Md5, "content-md5", "kAFQmDzST7DWlj99KOF/cg==", "content-md5%3Bhost"),
        ] {
            let signed = sign(&request().with_checksum(sum));
            assert_eq!(signed.headers()[name], value);
            assert_eq!(signed.headers()[CONTENT_LENGTH], "3");
            assert!(signed.url().as_str().contains(&format!("SignedHeaders={headers}&")), "{}", signed.url());
        }
    }

    #[test]
    fn a_query_is_sorted_and_encoded() {
        let signed = sign(&S3Request { query: [("prefix", "a b/ü"), ("list-type", "2")].into(), ..request() });
        assert!(signed.url().as_str().contains("&list-type=2&prefix=a%20b%2F%C3%BC&"), "{}", signed.url());
    }

    #[test]
    fn key_is_escaped_and_appended_to_the_bucket() {
        for (key, path) in [(None, "/b"), (Some(""), "/b/"), (Some("a b/c+?.txt"), "/b/a%20b/c%2B%3F.txt")] {
            assert_eq!(client().url(&S3Request { key, ..request() }).path(), path);
        }
    }

    #[test]
    fn documents_without_a_namespace_are_parsed() {
        let created = "<InitiateMultipartUploadResult><UploadId>7</UploadId></InitiateMultipartUploadResult>";
        assert_eq!(parse_upload_id(created).as_deref(), Some("7"));
        assert!(parse_listing("<ListBucketResult><Name>b</Name></ListBucketResult>").is_some());
        assert!(parse_listing("<html>Please log in</html>").is_none());
    }
}
