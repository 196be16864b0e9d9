//! Signs and sends S3 requests. The signature is in the query, so a URL must never appear in an error.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::header::CONTENT_LENGTH;
use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{RequestBuilder, Response};
use rusty_s3::Method;
use smartnode_platform::egress::build_client;
use smartnode_platform::egress::policy::EgressPolicy;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::{sleep, timeout};

use crate::r2::error::R2Error;
use crate::r2::placement::S3Settings;
use crate::r2::upload::Upload;

/// The longest time without progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pauses before the retries of an idempotent request.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(500)];
const SIGNATURE_LIFETIME_SECS: u64 = 15 * 60;
const CHUNK_BYTES: usize = 256 << 10;
const TEXT_BYTES_MAX: usize = 8 << 20;
const MESSAGE_CHARS_MAX: usize = 300;
const PATH_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Headers by lowercase name.
pub(super) type Headers = BTreeMap<String, String>;

pub(super) struct S3Request<'a> {
    method: Method,
    /// Empty for the bucket itself.
    key: &'a str,
    pub query: BTreeMap<&'a str, &'a str>,
    pub headers: Headers,
    pub body: Bytes,
}

impl<'a> S3Request<'a> {
    pub(super) fn new(method: Method, key: &'a str) -> Self {
        S3Request { method, key, query: BTreeMap::new(), headers: Headers::new(), body: Bytes::new() }
    }

    fn is_idempotent(&self) -> bool {
        self.method != Method::Post && !self.headers.keys().any(|name| name.starts_with("if-"))
    }
}

/// URL parsers resolve dot segments, which would address another object or bucket.
pub(super) fn check_key(key: &str) -> Result<(), R2Error> {
    if key.split('/').any(|segment| matches!(segment, "." | "..")) { Err(R2Error::DotSegment) } else { Ok(()) }
}

fn transport_error(error: reqwest::Error) -> R2Error {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    R2Error::S3Transport(causes.last().map(ToString::to_string).unwrap_or_default())
}

fn timed_out() -> R2Error {
    R2Error::S3Transport(format!("no progress for {} s", IDLE_TIMEOUT.as_secs()))
}

/// The raw text of the first element with this name.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

pub(super) async fn next_chunk(response: &mut Response) -> Result<Option<Bytes>, R2Error> {
    timeout(IDLE_TIMEOUT, response.chunk()).await.map_err(|_| timed_out())?.map_err(transport_error)
}

pub(super) async fn read_text(mut response: Response) -> Result<String, R2Error> {
    let mut bytes = Vec::new();
    while let Some(chunk) = next_chunk(&mut response).await? {
        if bytes.len() + chunk.len() > TEXT_BYTES_MAX {
            return Err(R2Error::S3Response("too large"));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Converts an S3 error to the one that R2 would return.
pub(super) fn status_error(status: u16, xml: &str) -> R2Error {
    match (status, element(xml, "Code").unwrap_or_default()) {
        (_, "NoSuchUpload") => R2Error::NoUpload,
        (_, "InvalidPart" | "InvalidPartOrder") => R2Error::InvalidPart,
        (_, "EntityTooSmall") => R2Error::PartTooSmall,
        (_, "EntityTooLarge") => R2Error::TooLarge,
        (_, "MetadataTooLarge") => R2Error::MetadataTooLarge,
        (412, _) | (_, "ConditionalRequestConflict") => R2Error::Precondition,
        (416, _) => R2Error::Range,
        (404, "" | "NoSuchKey") => R2Error::NoObject,
        (_, "") => R2Error::S3Status { status, message: "check the bucket's URL, region and credentials".to_owned() },
        (_, code) => {
            let message = format!("{code}: {}", element(xml, "Message").unwrap_or_default());
            R2Error::S3Status { status, message: message.chars().take(MESSAGE_CHARS_MAX).collect() }
        }
    }
}

async fn check_status(response: Response) -> Result<Response, R2Error> {
    match response.status() {
        status if status.is_success() => Ok(response),
        status => Err(status_error(status.as_u16(), &read_text(response).await?)),
    }
}

pub(super) struct Client {
    settings: S3Settings,
    policy: EgressPolicy,
    /// Built on first use, because loading the certificate authorities would delay the app's start.
    http: OnceCell<reqwest::Client>,
}

impl Client {
    pub(super) fn new(settings: S3Settings, policy: EgressPolicy) -> Self {
        Client { settings, policy, http: OnceCell::new() }
    }

    async fn sign(&self, request: &S3Request<'_>, body_bytes: u64) -> Result<RequestBuilder, R2Error> {
        check_key(request.key)?;
        let http = self.http.get_or_try_init(|| async { build_client(self.policy) }).await.map_err(transport_error)?;
        let S3Settings { url: bucket, region, access_key_id, secret_access_key } = &self.settings;
        let mut url = bucket.clone();
        let key = utf8_percent_encode(request.key, PATH_ESCAPES);
        url.set_path(&format!("{}/{key}", bucket.path().trim_end_matches('/')));
        let url = rusty_s3::signing::sign(
            &Timestamp::now(),
            request.method,
            url,
            access_key_id,
            secret_access_key,
            None,
            region,
            SIGNATURE_LIFETIME_SECS,
            request.query.iter().map(|(name, value)| (*name, *value)),
            request.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())),
        );
        let mut builder = http.request(request.method.to_str().parse().expect("S3 uses standard HTTP methods"), url);
        if matches!(request.method, Method::Put | Method::Post) {
            builder = builder.header(CONTENT_LENGTH, body_bytes);
        }
        Ok(request.headers.iter().fold(builder, |builder, (name, value)| builder.header(name, value)))
    }

    async fn send_once(&self, request: &S3Request<'_>) -> Result<Response, R2Error> {
        let builder = self.sign(request, request.body.len() as u64).await?.body(request.body.clone());
        check_status(timeout(IDLE_TIMEOUT, builder.send()).await.map_err(|_| timed_out())?.map_err(transport_error)?)
            .await
    }

    /// Returns a successful response. Idempotent requests are retried after transient failures.
    pub(super) async fn send(&self, request: &S3Request<'_>) -> Result<Response, R2Error> {
        for pause in RETRY_PAUSES.into_iter().filter(|_| request.is_idempotent()) {
            match self.send_once(request).await {
                Err(R2Error::S3Transport(_) | R2Error::S3Status { status: 429 | 500 | 502..=504, .. }) => {
                    sleep(pause).await;
                }
                result => return result,
            }
        }
        self.send_once(request).await
    }

    /// Sends an upload as the request's body. Only an upload of one chunk can be retried.
    pub(super) async fn upload(&self, request: S3Request<'_>, upload: &mut Upload<'_>) -> Result<Response, R2Error> {
        if upload.size <= CHUNK_BYTES as u64 {
            return self.send(&S3Request { body: upload.read(CHUNK_BYTES).await?.into(), ..request }).await;
        }
        let (sender, mut receiver) = mpsc::channel::<Result<Frame<Bytes>, Infallible>>(1);
        let body = reqwest::Body::wrap(StreamBody::new(stream::poll_fn(move |context| receiver.poll_recv(context))));
        let response = self.sign(&request, upload.size).await?.body(body).send();
        // On an error the body ends before its declared length, so the server stores nothing.
        let feed = async move {
            while !upload.is_finished() {
                let frame = Frame::data(upload.read(CHUNK_BYTES).await?.into());
                if timeout(IDLE_TIMEOUT, sender.send(Ok(frame))).await.map_err(|_| timed_out())?.is_err() {
                    break;
                }
            }
            sleep(IDLE_TIMEOUT).await;
            Err(timed_out())
        };
        tokio::select! {
            biased;
            failure = feed => failure,
            response = response => check_status(response.map_err(transport_error)?).await,
        }
    }
}
