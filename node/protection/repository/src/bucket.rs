//! Backups in a bucket of an S3-compatible server.
//!
//! Every object fits in one request, and no name needs escaping. Each object is sent with its checksum, since buckets
//! with Object Lock require one.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fabric::{Clock, retry};
use reqwest::header::{CONTENT_RANGE, RANGE};
use reqwest::{StatusCode, Url};
use smartnode_http_client::s3::{BodyChecksum, Method, S3Client, S3Request, element_text};
use smartnode_http_client::{RetryClass, Timeouts, http_client_for, read_body, retry_after};

use super::listing::{self, Page};
use super::store::{ListError, Object, ObjectStore, StoreError};
use super::target::StoreConfig;

const DEFAULT_REGION: &str = "us-east-1";
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// Server error messages are truncated to this length.
const MESSAGE_CHARS_MAX: usize = 300;
/// Long, because the server responds only after it has received a whole object.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum pages per listing.
const PAGES_MAX: usize = 100_000;
/// Error codes after which the request is retried.
const TRANSIENT_CODES: [&str; 4] = ["BadDigest", "InvalidDigest", "RequestTimeout", "XAmzContentChecksumMismatch"];
/// Error codes that indicate an authentication failure rather than a forbidden operation.
const AUTH_ERROR_CODES: [&str; 5] =
    ["ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "RequestTimeTooSkewed", "SignatureDoesNotMatch"];
/// Released text: an S3 server names the checksum header that it rejects.
const CHECKSUM_HEADER_PREFIX: &str = "x-amz-checksum";
/// Released text: S3's error code for an unsupported feature.
const NOT_IMPLEMENTED: &str = "NotImplemented";
/// Released text: keywords in server messages that indicate an object is protected from deletion.
const PROTECTION_KEYWORDS: [&str; 5] = ["lock", "retention", "retain", "immutable", "worm"];

/// A bucket, or the part of it below a prefix.
pub(crate) struct Bucket {
    client: S3Client,
    name: String,
    /// Empty, or ending with a slash.
    prefix: String,
    clock: Arc<dyn Clock>,
    timeouts: Timeouts,
    /// Set once the server has rejected SHA-256 checksums.
    use_md5: AtomicBool,
}

/// Builds a bucket's URL. If the host name does not start with the bucket name (virtual-hosted style), the bucket name
/// is appended to the path.
fn bucket_url(bucket: &str, endpoint: Option<&str>, region: &str) -> Result<Url, StoreError> {
    let text = match endpoint {
        Some(endpoint) if endpoint.contains("://") => endpoint.to_owned(),
        Some(endpoint) => format!("https://{endpoint}"),
        // Use path style: Amazon's wildcard certificate does not cover bucket names with dots.
        None if bucket.contains('.') => format!("https://s3.{region}.amazonaws.com"),
        None => format!("https://{bucket}.s3.{region}.amazonaws.com"),
    };
    let is_server = |url: &Url| ["http", "https"].contains(&url.scheme()) && url.query().is_none();
    let refused = || StoreError::InvalidTarget(format!("invalid endpoint {text:?}: expected https://HOST:PORT"));
    let mut url = Url::parse(&text).ok().filter(is_server).ok_or_else(refused)?;
    if !url.host_str().is_some_and(|host| host.starts_with(&format!("{bucket}."))) {
        let path = format!("{}/{bucket}", url.path().trim_end_matches('/'));
        url.set_path(&path);
    }
    Ok(url)
}

/// The first offset in a `Content-Range` header, such as `bytes 100-199/500`.
fn range_start(header: &str) -> Option<u64> {
    header.strip_prefix("bytes")?.split_once('-')?.0.trim().parse().ok()
}

/// Splits `BUCKET/PREFIX`. Characters that need escapes are refused, since servers treat escapes differently.
fn split_bucket(text: &str) -> Result<(String, String), StoreError> {
    let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
    let prefix = prefix.trim_matches('/');
    let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let is_valid = |part: &str| !part.is_empty() && !part.starts_with('.') && is_plain(part);
    if !is_valid(bucket) || !(prefix.is_empty() || prefix.split('/').all(is_valid)) {
        let expected = "expected s3://BUCKET/PREFIX using only letters, digits and the characters -_./";
        return Err(StoreError::InvalidTarget(format!("invalid backup target \"s3://{text}\": {expected}")));
    }
    let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
    Ok((bucket.to_owned(), prefix))
}

impl Bucket {
    /// Opens a target's bucket without sending a request. `location` is `BUCKET/PREFIX`, without `s3://`. Fails if it
    /// is invalid or there are no credentials.
    pub(crate) fn open(target: &StoreConfig, location: &str, clock: Arc<dyn Clock>) -> Result<Self, StoreError> {
        let timeouts = Timeouts { idle: IDLE_TIMEOUT, ..Timeouts::default() };
        Self::with_timeouts(target, location, clock, timeouts)
    }

    pub(super) fn with_timeouts(
        target: &StoreConfig,
        location: &str,
        clock: Arc<dyn Clock>,
        timeouts: Timeouts,
    ) -> Result<Self, StoreError> {
        let (name, prefix) = split_bucket(location)?;
        let region = target.region.clone().unwrap_or_else(|| DEFAULT_REGION.to_owned());
        let address = bucket_url(&name, target.endpoint.as_deref(), &region)?;
        let login = target.login.clone().ok_or_else(|| {
            let hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
            StoreError::InvalidTarget(format!("no credentials found for bucket {name}; {hint}"))
        })?;
        let http = http_client_for(&address, &timeouts, |builder| builder).map_err(StoreError::Tls)?;
        let client = S3Client { http, bucket: address, region, credentials: login };
        Ok(Bucket { client, name, prefix, clock, timeouts, use_md5: AtomicBool::new(false) })
    }

    fn key(&self, object: &str) -> String {
        format!("{}{object}", self.prefix)
    }

    /// Sends a request, retrying transient failures. Returns `None` if the object does not exist.
    async fn send(&self, request: S3Request<'_>, part: Option<Range<u64>>) -> Result<Option<Vec<u8>>, StoreError> {
        let delay = |(error, class): &(StoreError, RetryClass), failures: u32| {
            let pause = self.timeouts.backoff(failures, *class)?;
            tracing::debug!(bucket = %self.name, %error, ?pause, "retrying an S3 request");
            Some(pause)
        };
        retry(|| self.send_once(&request, part.as_ref()), delay).await.map_err(|(error, _)| error)
    }

    async fn send_once(
        &self,
        request: &S3Request<'_>,
        part: Option<&Range<u64>>,
    ) -> Result<Option<Vec<u8>>, (StoreError, RetryClass)> {
        let mut builder = self.client.sign(request, self.clock.wall());
        if let Some(part) = part {
            builder = builder.header(RANGE, format!("bytes={}-{}", part.start, part.end.saturating_sub(1)));
        }
        let mut response = builder.send().await.map_err(|error| self.transport_error(error))?;
        let (status, wait) = (response.status(), retry_after(response.headers()));
        let first = response.headers().get(CONTENT_RANGE).and_then(|text| range_start(text.to_str().ok()?));
        let reply = read_body(&mut response, RESPONSE_BYTES_MAX).await.map_err(|error| self.transport_error(error))?;
        let Some(reply) = reply else {
            let (bucket, message) =
                (self.name.clone(), "response exceeds the size limit for backup objects".to_owned());
            return Err((StoreError::Status { bucket, status: status.as_u16(), message }, RetryClass::Permanent));
        };
        match (status, part) {
            (StatusCode::OK | StatusCode::PARTIAL_CONTENT, Some(part)) => {
                // With status 200, some servers return the whole object, and others the range with its header.
                let first = first.unwrap_or(if status == StatusCode::OK { 0 } else { part.start });
                let end = part.end.saturating_sub(first).min(reply.len() as u64) as usize;
                Ok(part.start.checked_sub(first).and_then(|start| reply.get(start as usize..end)).map(<[u8]>::to_vec))
            }
            (status, _) if status.is_success() => Ok(Some(reply)),
            (status, _) => self.handle_error(request, status, &String::from_utf8_lossy(&reply), wait),
        }
    }

    fn transport_error(&self, mut source: reqwest::Error) -> (StoreError, RetryClass) {
        // Strip the query from the error, because it contains the signature and the session token.
        if let Some(url) = source.url_mut() {
            url.set_query(None);
        }
        let class = match &source {
            error if error.is_connect() => RetryClass::Unreachable,
            error if error.is_builder() => RetryClass::Permanent,
            _ => RetryClass::Transient(None),
        };
        (StoreError::Http { bucket: self.name.clone(), source }, class)
    }

    /// Converts an error response to a result.
    fn handle_error(
        &self,
        request: &S3Request<'_>,
        status: StatusCode,
        reply: &str,
        wait: Option<Duration>,
    ) -> Result<Option<Vec<u8>>, (StoreError, RetryClass)> {
        let code = element_text(reply, "Code").unwrap_or_default();
        if status == StatusCode::NOT_FOUND && code != "NoSuchBucket" {
            return Ok(None);
        }
        let parts = [code, element_text(reply, "Message").unwrap_or_default()];
        let mut message = parts.into_iter().filter(|parts| !parts.is_empty()).collect::<Vec<_>>().join(": ");
        message = message.chars().take(MESSAGE_CHARS_MAX).collect();
        if message.is_empty() {
            message = "no error message".to_owned();
        }
        if let Some(region) = element_text(reply, "Region").filter(|region| *region != self.client.region) {
            message = format!("{message} (the bucket is in region {region}; use --region {region})");
        }
        let (bucket, status) = (self.name.clone(), status.as_u16());
        if request.method == Method::Delete && is_protected(status, code, &message) {
            let name = self.client.url(request).path().trim_start_matches('/').to_owned();
            return Err((StoreError::Protected { name, message }, RetryClass::Permanent));
        }
        Err(match status {
            401 | 403 => (StoreError::Denied { bucket, message }, RetryClass::Permanent),
            501 => (StoreError::Status { bucket, status, message }, RetryClass::Permanent),
            _ if matches!(status, 408 | 429 | 500..=599) || TRANSIENT_CODES.contains(&code) => {
                (StoreError::Status { bucket, status, message }, RetryClass::Transient(wait))
            }
            _ => (StoreError::Status { bucket, status, message }, RetryClass::Permanent),
        })
    }

    /// Lists the objects and folders directly below a folder, whose name is empty or ends with a slash.
    async fn list_folder(&self, folder: &str) -> Result<Page, StoreError> {
        let prefix = self.key(folder);
        let list_error = |reason| StoreError::List { bucket: self.name.clone(), reason };
        let (mut all, mut visited) = (Page::default(), BTreeSet::new());
        loop {
            let query = listing::page_query(&prefix, all.next.as_ref()).into_iter().collect();
            let reply = self
                .send(S3Request { key: None, query, ..S3Request::new(Method::Get, "") }, None)
                .await?
                .unwrap_or_default();
            let page = listing::parse_page(&String::from_utf8_lossy(&reply), &prefix, self.prefix.len());
            let Page { objects, folders, next } = page.map_err(list_error)?;
            all.objects.extend(objects);
            all.folders.extend(folders);
            all.next = next;
            let Some(next) = &all.next else { return Ok(all) };
            if visited.len() >= PAGES_MAX || !visited.insert(next.clone()) {
                return Err(list_error(ListError::PagingLoop));
            }
        }
    }
}

/// Whether a refused deletion means that the object is protected: it is locked, or the credentials do not allow deletions.
/// Some servers report a lock only in the message.
fn is_protected(status: u16, code: &str, message: &str) -> bool {
    let message = message.to_lowercase();
    match status {
        403 => !AUTH_ERROR_CODES.contains(&code),
        405 | 423 => true,
        400 | 409 => PROTECTION_KEYWORDS.iter().any(|word| message.contains(word)),
        _ => false,
    }
}

/// Whether the error means that the server does not support SHA-256 checksums. There is no standard error code for
/// this, so the message is inspected.
fn rejects_checksum(error: &StoreError) -> bool {
    let StoreError::Status { message, .. } = error else { return false };
    message.contains(CHECKSUM_HEADER_PREFIX) || message.starts_with(NOT_IMPLEMENTED)
}

#[async_trait]
impl ObjectStore for Bucket {
    async fn put(&self, name: &str, content: Vec<u8>) -> Result<(), StoreError> {
        let sum = if self.use_md5.load(Ordering::Relaxed) { BodyChecksum::Md5 } else { BodyChecksum::Sha256 };
        let (key, body) = (self.key(name), Bytes::from(content));
        let request = |sum| S3Request { body: body.clone(), ..S3Request::new(Method::Put, &key) }.with_checksum(sum);
        let mut reply = self.send(request(sum), None).await;
        if sum == BodyChecksum::Sha256 && reply.as_ref().is_err_and(rejects_checksum) {
            self.use_md5.store(true, Ordering::Relaxed);
            reply = self.send(request(BodyChecksum::Md5), None).await;
        }
        match reply? {
            Some(_) => Ok(()),
            None => {
                let (bucket, message) = (self.name.clone(), "upload rejected".to_owned());
                Err(StoreError::Status { bucket, status: 404, message })
            }
        }
    }

    async fn get(&self, name: &str, part: Option<Range<u64>>) -> Result<Option<Vec<u8>>, StoreError> {
        self.send(S3Request::new(Method::Get, &self.key(name)), part).await
    }

    async fn list(&self, folder: &str) -> Result<Vec<Object>, StoreError> {
        Ok(self.list_folder(&format!("{folder}/")).await?.objects)
    }

    async fn list_folders(&self) -> Result<Vec<String>, StoreError> {
        Ok(self.list_folder("").await?.folders.into_iter().collect())
    }

    async fn remove(&self, name: &str) -> Result<(), StoreError> {
        self.send(S3Request::new(Method::Delete, &self.key(name)), None).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_url_uses_host_or_path_style() {
        for (bucket, endpoint, found) in [
            ("b", None, "https://b.s3.eu-1.amazonaws.com/"),
            ("a.b", None, "https://s3.eu-1.amazonaws.com/a.b"),
            ("b", Some("http://10.0.0.1:9000"), "http://10.0.0.1:9000/b"),
            ("b", Some("storage.example/s3/"), "https://storage.example/s3/b"),
            ("b", Some("https://b.storage.example"), "https://b.storage.example/"),
        ] {
            assert_eq!(bucket_url(bucket, endpoint, "eu-1").unwrap().as_str(), found);
        }
        assert!(bucket_url("b", Some("ftp://x"), "eu-1").is_err());
    }

    #[test]
    fn names_that_would_need_escapes_are_refused() {
        assert_eq!(split_bucket("b/x/y/").unwrap(), ("b".to_owned(), "x/y/".to_owned()));
        assert_eq!(split_bucket("b").unwrap(), ("b".to_owned(), String::new()));
        for bad in ["", "/x", "b/a b", "b/../x", "b/x//y", "b?x", "ü"] {
            assert!(split_bucket(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn protected_object_is_distinguished_from_bad_credentials() {
        for (status, code, message, expected) in [
            (403, "AccessDenied", "AccessDenied: Access Denied", true),
            (400, "InvalidRequest", "InvalidRequest: Object is WORM protected and cannot be overwritten", true),
            (409, "ObjectLocked", "ObjectLocked", true),
            (405, "MethodNotAllowed", "MethodNotAllowed", true),
            (403, "SignatureDoesNotMatch", "SignatureDoesNotMatch", false),
            (400, "InvalidRequest", "InvalidRequest: no", false),
            (503, "SlowDown", "SlowDown", false),
        ] {
            assert_eq!(is_protected(status, code, message), expected, "{status} {message}");
        }
    }
}
