//! Sends S3 requests with the timeouts and errors of R2.
//!
//! The signature is in the query, so a URL must never appear in an error.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use reqwest::Response;
use smartnode_http_client::root_cause;
use smartnode_http_client::s3::{S3Client, S3Credentials, S3Request, element_text};
use smartnode_js_engine::egress::build_client;
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_retry::retry;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::{sleep, timeout};

use crate::local_db::now_ms;
use crate::r2::error::R2Error;
use crate::r2::placement::S3Settings;
use crate::r2::upload::Upload;

/// The longest time without progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pauses before the retries of an idempotent request.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(500)];
const CHUNK_BYTES: usize = 256 << 10;
const TEXT_BYTES_MAX: usize = 8 << 20;
const MESSAGE_CHARS_MAX: usize = 300;

/// URL parsers resolve dot segments, which would address another object or bucket.
pub(super) fn check_key(key: &str) -> Result<(), R2Error> {
    if key.split('/').any(|segment| matches!(segment, "." | "..")) { Err(R2Error::DotSegment) } else { Ok(()) }
}

fn transport_error(error: reqwest::Error) -> R2Error {
    R2Error::S3Transport(root_cause(&error.without_url()))
}

fn timed_out() -> R2Error {
    R2Error::S3Transport(format!("no progress for {} s", IDLE_TIMEOUT.as_secs()))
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
    match (status, element_text(xml, "Code").unwrap_or_default()) {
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
            let message = format!("{code}: {}", element_text(xml, "Message").unwrap_or_default());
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
    s3: OnceCell<S3Client>,
}

impl Client {
    pub(super) fn new(settings: S3Settings, policy: EgressPolicy) -> Self {
        Client { settings, policy, s3: OnceCell::new() }
    }

    /// Checks the request's key, and returns the client and the time with which to sign it.
    async fn prepare(&self, request: &S3Request<'_>) -> Result<(&S3Client, Duration), R2Error> {
        check_key(request.key.unwrap_or_default())?;
        let build = || async {
            let S3Settings { url, region, access_key_id, secret_access_key } = &self.settings;
            let (access_key, secret_key) = (access_key_id.clone(), secret_access_key.clone());
            let credentials = S3Credentials { access_key, secret_key, session_token: None };
            build_client(self.policy).map(|http| S3Client {
                http,
                bucket: url.clone(),
                region: region.clone(),
                credentials,
            })
        };
        let s3 = self.s3.get_or_try_init(build).await.map_err(transport_error)?;
        Ok((s3, Duration::from_millis(now_ms() as u64)))
    }

    async fn send_once(&self, request: &S3Request<'_>) -> Result<Response, R2Error> {
        let (s3, now) = self.prepare(request).await?;
        let response = timeout(IDLE_TIMEOUT, s3.sign(request, now).send()).await.map_err(|_| timed_out())?;
        check_status(response.map_err(transport_error)?).await
    }

    /// Returns a successful response. Idempotent requests are retried after transient failures.
    pub(super) async fn send(&self, request: &S3Request<'_>) -> Result<Response, R2Error> {
        let delay = |error: &R2Error, failures: u32| {
            let is_transient =
                matches!(error, R2Error::S3Transport(_) | R2Error::S3Status { status: 429 | 500 | 502..=504, .. });
            RETRY_PAUSES.get(failures as usize - 1).copied().filter(|_| is_transient && request.is_idempotent())
        };
        retry(|| self.send_once(request), delay).await
    }

    /// Sends an upload as the request's body. Only an upload of one chunk can be retried.
    pub(super) async fn upload(&self, request: S3Request<'_>, upload: &mut Upload<'_>) -> Result<Response, R2Error> {
        if upload.size <= CHUNK_BYTES as u64 {
            return self.send(&S3Request { body: upload.read(CHUNK_BYTES).await?.into(), ..request }).await;
        }
        let (sender, mut receiver) = mpsc::channel::<Result<Frame<Bytes>, Infallible>>(1);
        let body = reqwest::Body::wrap(StreamBody::new(stream::poll_fn(move |context| receiver.poll_recv(context))));
        let (s3, now) = self.prepare(&request).await?;
        let response = s3.sign_with_body(&request, body, upload.size, now).send();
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
