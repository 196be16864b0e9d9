//! R2 buckets, stored on the app's volume or on an S3 server.
//!
//! A call is JSON: in the header `CF-R2-Request` of a `GET`, or at the start of the body of a `PUT`. Content follows
//! the JSON in both directions, and `CF-R2-Metadata-Size` gives the JSON's length.

mod call;
mod error;
mod limits;
mod object;
mod placement;
mod s3;
mod select;
#[cfg(test)]
mod tests;
pub mod transfer;
mod upload;
mod volume;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Body as _, Frame};
use hyper::header::CONTENT_LENGTH;
use hyper::{HeaderMap, Request, Response};
use serde_json::{Value, json};
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::engine::Log;
use smartnode_js_engine::worker::Manifest;

use self::call::{Call, Operation};
use self::error::R2Error;
use self::limits::CALL_BYTES_MAX;
use self::object::{Download, Object, Range};
pub use self::placement::{SettingsError, is_credential, needs_volume};
use self::s3::S3Bucket;
use self::upload::{Reader, Upload};
use self::volume::Volume;
use crate::http::{Body, full};
use crate::local_db::now_ms;

const CALL_HEADER: &str = "cf-r2-request";
const JSON_SIZE_HEADER: &str = "cf-r2-metadata-size";

/// The buckets of an app.
pub struct Buckets {
    volume: Volume,
    /// By bucket name. `None` for a bucket on the volume.
    buckets: BTreeMap<String, Option<S3Bucket>>,
    follows_miniflare: bool,
}

impl Buckets {
    /// `variables` are the app's variables and secrets, which can move a bucket to S3. No request is sent, and the data
    /// directory is not touched until a bucket on the volume is used.
    pub fn open(
        data_dir: &Path,
        manifest: &Manifest,
        variables: &BTreeMap<String, String>,
        policy: EgressPolicy,
        log: &Log,
    ) -> Result<Self, SettingsError> {
        let mut buckets = BTreeMap::new();
        for (name, settings) in placement::place(manifest, variables, policy)? {
            let bucket = settings.map(|settings| S3Bucket::new(name.clone(), settings, policy, log.clone()));
            buckets.insert(name, bucket);
        }
        Ok(Buckets {
            volume: Volume::new(&data_dir.join("r2")),
            buckets,
            follows_miniflare: manifest.follows_miniflare,
        })
    }

    pub fn is_on_s3(&self, bucket: &str) -> bool {
        matches!(self.buckets.get(bucket), Some(Some(_)))
    }

    /// `bucket` is the name of the bucket, not that of its binding.
    pub async fn handle(&self, bucket: &str, request: Request<Body>) -> Response<Body> {
        self.respond(bucket, self.buckets.contains_key(bucket), request).await
    }

    /// Serves another process, which can also use buckets that this app does not bind.
    pub async fn handle_any(&self, bucket: &str, request: Request<Body>) -> Response<Body> {
        self.respond(bucket, true, request).await
    }

    async fn respond(&self, bucket: &str, exists: bool, request: Request<Body>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let length = number_header(&head.headers, CONTENT_LENGTH.as_str()).or(body.size_hint().exact());
        let mut reader = Reader::new(body, length.unwrap_or(0));
        let result = match exists {
            true => self.serve(bucket, &head.headers, &mut reader).await,
            false => Err(R2Error::NoBucket(bucket.to_owned())),
        };
        reader.discard().await;
        result.unwrap_or_else(|error| error.response())
    }

    async fn serve(&self, bucket: &str, headers: &HeaderMap, reader: &mut Reader) -> Result<Response<Body>, R2Error> {
        let mut call = match (headers.get(CALL_HEADER), number_header(headers, JSON_SIZE_HEADER)) {
            (Some(json), _) => Call::parse(json.as_bytes())?,
            (None, Some(size)) if size <= CALL_BYTES_MAX as u64 => {
                Call::parse(&reader.read_exact(size as usize).await?)?
            }
            (None, _) => return Err(R2Error::Argument("arguments are missing or too large")),
        };
        call.lists_empty_metadata = self.follows_miniflare;
        match self.buckets.get(bucket) {
            None | Some(None) => serve_volume(&self.volume, bucket, &Arc::new(call), reader).await,
            Some(Some(bucket)) => serve_s3(bucket, &call, reader).await,
        }
    }
}

/// The response that makes a call throw because its bucket cannot be reached.
pub fn unavailable_response(message: String) -> Response<Body> {
    R2Error::Unavailable(message).response()
}

async fn serve_volume(
    volume: &Volume,
    bucket: &str,
    call: &Arc<Call>,
    reader: &mut Reader,
) -> Result<Response<Body>, R2Error> {
    volume.maintain(now_ms()).await;
    let json = match call.method {
        Operation::Get => return Ok(download_response(volume.get(bucket, call).await?)),
        Operation::Head => head_json(volume.head(bucket, call).await?),
        Operation::List => json!(volume.list(bucket, call).await?),
        Operation::Put => json!(volume.put(bucket, call, Upload::new(reader, call)?).await?),
        Operation::Delete => volume.delete(bucket, call).await.map(|()| json!({}))?,
        Operation::CreateMultipartUpload => json!({ "uploadId": volume.create_upload(bucket, call).await? }),
        Operation::UploadPart => json!({ "etag": volume.put_part(bucket, call, Upload::new(reader, call)?).await? }),
        Operation::CompleteMultipartUpload => json!(volume.complete_upload(bucket, call).await?),
        Operation::AbortMultipartUpload => volume.abort_upload(bucket, call).await.map(|()| json!({}))?,
        Operation::Unknown => return Err(R2Error::Argument("unsupported operation")),
    };
    Ok(json_response(&json))
}

async fn serve_s3(bucket: &S3Bucket, call: &Call, reader: &mut Reader) -> Result<Response<Body>, R2Error> {
    let json = match call.method {
        Operation::Get => return Ok(download_response(bucket.get(call).await?)),
        Operation::Head => head_json(bucket.head(&call.key).await?),
        Operation::List => json!(bucket.list(call).await?),
        Operation::Put => json!(bucket.put(call, Upload::new(reader, call)?).await?),
        Operation::Delete => bucket.delete(call).await.map(|()| json!({}))?,
        Operation::CreateMultipartUpload => json!({ "uploadId": bucket.create_upload(call).await? }),
        Operation::UploadPart => json!({ "etag": bucket.put_part(call, Upload::new(reader, call)?).await? }),
        Operation::CompleteMultipartUpload => json!(bucket.complete_upload(call).await?),
        Operation::AbortMultipartUpload => bucket.abort_upload(call).await.map(|()| json!({}))?,
        Operation::Unknown => return Err(R2Error::Argument("unsupported operation")),
    };
    Ok(json_response(&json))
}

fn number_header(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn head_json(object: Object) -> Value {
    json!(Object { range: Some(Range { offset: 0, length: object.size }), ..object })
}

fn json_response(json: &Value) -> Response<Body> {
    let json = json.to_string();
    let size = json.len();
    let mut response = Response::new(full(json));
    response.headers_mut().insert(JSON_SIZE_HEADER, size.into());
    response
}

fn download_response(Download { object, content }: Download) -> Response<Body> {
    let (Some(content), Some(range)) = (content, object.range) else {
        return R2Error::Precondition.mark(json_response(&json!(object)));
    };
    let json = Bytes::from(json!(object).to_string());
    let size = json.len() as u64;
    let frames = stream::iter([Ok(Frame::data(json))]).chain(BodyStream::new(content));
    let mut response = Response::new(BodyExt::boxed_unsync(StreamBody::new(frames)));
    response.headers_mut().insert(JSON_SIZE_HEADER, size.into());
    // With a known length, the app can pass the stream to `put`, and its responses get a `Content-Length`.
    response.headers_mut().insert(CONTENT_LENGTH, (size + range.length).into());
    response
}
