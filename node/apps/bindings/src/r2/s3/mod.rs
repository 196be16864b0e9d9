//! A bucket on an S3 server. It stores no local data, so any number of instances can use it.

mod client;
mod conditional;
mod metadata;

use std::io;

use futures_util::future::try_join_all;
use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use smartnode_http_client::s3::{Method, S3Request, XML_NAMESPACE, element_text, parse_listing, parse_upload_id};
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::engine::Log;

use self::client::{Client, check_key, next_chunk, read_text, status_error};
use self::conditional::ConditionForm;
use super::call::Call;
use super::error::R2Error;
use super::limits::PAGE_BYTES_MAX;
use super::object::{Download, Object, Page};
use super::placement::S3Settings;
use super::upload::Upload;
use crate::local_db::now_ms;

/// Parallel requests for one call.
const CONCURRENCY: usize = 16;
/// Entries per page with metadata, since each takes a request.
const DETAILED_PAGE_MAX: usize = 48;

pub(super) struct S3Bucket {
    name: String,
    client: Client,
    /// The form that the server has last accepted.
    condition_form: Mutex<ConditionForm>,
    log: Log,
}

/// For requests that create something, a bare 404 does not mean that the object is absent.
fn missing_bucket(error: R2Error) -> R2Error {
    match error {
        R2Error::NoObject => R2Error::S3Status { status: 404, message: "check the bucket's URL".to_owned() },
        error => error,
    }
}

fn upload_request(method: Method, call: &Call) -> Result<S3Request<'_>, R2Error> {
    // Some servers would ignore an empty id, and replace or delete the object itself.
    if call.upload_id.is_empty() {
        return Err(R2Error::NoUpload);
    }
    let mut request = S3Request::new(method, &call.key);
    request.query.insert("uploadId", &call.upload_id);
    Ok(request)
}

impl S3Bucket {
    pub(super) fn new(name: String, settings: S3Settings, policy: EgressPolicy, log: Log) -> Self {
        S3Bucket { name, client: Client::new(settings, policy), condition_form: Mutex::new(ConditionForm::Quoted), log }
    }

    pub(super) async fn head(&self, key: &str) -> Result<Object, R2Error> {
        metadata::from_headers(key, self.client.send(&S3Request::new(Method::Head, key)).await?.headers())
    }

    async fn find(&self, key: &str) -> Result<Option<Object>, R2Error> {
        match self.head(key).await {
            Err(R2Error::NoObject) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Conditions are evaluated here, because a response to an unmet condition would lack the metadata.
    pub(super) async fn get(&self, call: &Call) -> Result<Download, R2Error> {
        let mut request = S3Request::new(Method::Get, &call.key);
        request.headers.extend(call.range().to_header().map(|range| ("range".to_owned(), range)));
        let response = match self.client.send(&request).await {
            // An empty object has no ranges, and an unmet condition takes precedence.
            Err(R2Error::Range) => self.client.send(&S3Request::new(Method::Get, &call.key)).await?,
            result => result?,
        };
        let object = metadata::from_headers(&call.key, response.headers())?;
        if !call.only_if.is_met(Some(&object)) {
            return Ok(Download { object, content: None });
        }
        let range = call.range().resolve(object.size)?;
        let is_at_offset = metadata::offset_and_size(response.headers()) == Some((range.offset, object.size));
        if !is_at_offset || response.content_length().is_some_and(|length| length != range.length) {
            return Err(R2Error::S3Response("not the requested range"));
        }
        let chunks = stream::try_unfold(response, |mut response| async move {
            let chunk = next_chunk(&mut response).await.map_err(|error| io::Error::other(error.to_string()))?;
            Ok(chunk.map(|chunk| (Frame::data(chunk), response)))
        });
        let content = Some(StreamBody::new(chunks).boxed_unsync());
        Ok(Download { object: Object { range: Some(range), ..object }, content })
    }

    pub(super) async fn put(&self, call: &Call, mut upload: Upload<'_>) -> Result<Object, R2Error> {
        let object = Object { checksums: upload.supplied_checksums(), ..call.new_object()? };
        let mut request = S3Request::new(Method::Put, &call.key);
        request.headers = metadata::to_headers(&object);
        let headers = if call.only_if.is_empty() {
            self.client.upload(request, &mut upload).await.map_err(missing_bucket)?.headers().clone()
        } else {
            let current = self.find(&call.key).await?;
            if !call.only_if.is_met(current.as_ref()) {
                return Err(R2Error::Precondition);
            }
            let etag = current.as_ref().map(|current| current.etag.as_str());
            self.put_if_unchanged(request, &mut upload, etag).await.map_err(|error| match error {
                R2Error::NoObject if etag.is_some() => R2Error::Precondition,
                error => missing_bucket(error),
            })?
        };
        let etag = metadata::etag(&headers)?;
        let uploaded_ms = metadata::date_ms(&headers, "date").unwrap_or(now_ms() as u64);
        Ok(Object {
            version: etag.clone(),
            etag,
            size: upload.size,
            uploaded_ms,
            checksums: upload.checksums(),
            ..object
        })
    }

    async fn delete_one(&self, key: &str) -> Result<(), R2Error> {
        match self.client.send(&S3Request::new(Method::Delete, key)).await {
            Err(R2Error::NoObject) => Ok(()),
            result => result.map(drop),
        }
    }

    pub(super) async fn delete(&self, call: &Call) -> Result<(), R2Error> {
        call.keys().iter().try_for_each(|key| check_key(key))?;
        for keys in call.keys().chunks(CONCURRENCY) {
            try_join_all(keys.iter().map(|key| self.delete_one(key))).await?;
        }
        Ok(())
    }

    pub(super) async fn list(&self, call: &Call) -> Result<Page, R2Error> {
        let mut limit = if call.includes_metadata() { call.limit().min(DETAILED_PAGE_MAX) } else { call.limit() };
        // A server's page cannot be cut short, since the cursor would skip the rest.
        loop {
            let page = self.list_page(call, limit).await?;
            if limit == 1 || serde_json::json!(page).to_string().len() <= PAGE_BYTES_MAX {
                return Ok(page);
            }
            limit /= 2;
        }
    }

    async fn list_page(&self, call: &Call, limit: usize) -> Result<Page, R2Error> {
        let (mut request, limit) = (S3Request::new(Method::Get, ""), limit.to_string());
        request.query.extend([
            ("list-type", "2"),
            ("encoding-type", "url"),
            ("max-keys", &limit),
            ("prefix", &call.prefix),
            ("delimiter", &call.delimiter),
            ("start-after", &call.start_after),
            ("continuation-token", &call.cursor),
        ]);
        request.query.retain(|_, value| !value.is_empty());
        let xml = read_text(self.client.send(&request).await.map_err(missing_bucket)?).await?;
        let listing = parse_listing(&xml)
            .ok_or(R2Error::S3Response("not a ListObjectsV2 result; check that the URL names a bucket"))?;
        let mut objects = Vec::new();
        for entry in &listing.contents {
            let etag = entry.etag.as_deref().unwrap_or_default().trim_matches('"');
            // In whole seconds, as `head` reports it.
            let uploaded_ms = entry.last_modified.map_or(0, |time| time.as_second().unsigned_abs() * 1000);
            objects.push(call.listed(metadata::bare_object(&entry.key, etag, entry.size.unwrap_or(0), uploaded_ms)));
        }
        if call.includes_metadata() {
            for objects in objects.chunks_mut(CONCURRENCY) {
                try_join_all(objects.iter_mut().map(|object| self.add_metadata(call, object))).await?;
            }
        }
        Ok(Page {
            objects,
            delimited_prefixes: listing.common_prefixes.into_iter().map(|entry| entry.prefix).collect(),
            truncated: listing.next_continuation_token.is_some(),
            cursor: listing.next_continuation_token,
        })
    }

    async fn add_metadata(&self, call: &Call, object: &mut Object) -> Result<(), R2Error> {
        match self.head(&object.key).await {
            Ok(found) => *object = call.listed(found),
            // Deleted since the listing, or stored by another client under a key that cannot be requested.
            Err(R2Error::NoObject | R2Error::DotSegment) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    pub(super) async fn create_upload(&self, call: &Call) -> Result<String, R2Error> {
        let mut request = S3Request::new(Method::Post, &call.key);
        request.query.insert("uploads", "");
        request.headers = metadata::to_headers(&call.new_object()?);
        let xml = read_text(self.client.send(&request).await.map_err(missing_bucket)?).await?;
        parse_upload_id(&xml).ok_or(R2Error::S3Response("no upload id"))
    }

    /// Returns the part's etag.
    pub(super) async fn put_part(&self, call: &Call, mut upload: Upload<'_>) -> Result<String, R2Error> {
        let number = call.part_number.to_string();
        let mut request = upload_request(Method::Put, call)?;
        request.query.insert("partNumber", &number);
        metadata::etag(self.client.upload(request, &mut upload).await.map_err(missing_bucket)?.headers())
    }

    pub(super) async fn complete_upload(&self, call: &Call) -> Result<Object, R2Error> {
        let mut parts = String::new();
        for part in &call.parts {
            let etag = part.etag.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            parts += &format!("<Part><PartNumber>{}</PartNumber><ETag>\"{etag}\"</ETag></Part>", part.number);
        }
        let mut request = upload_request(Method::Post, call)?;
        request.body =
            format!("<CompleteMultipartUpload xmlns=\"{XML_NAMESPACE}\">{parts}</CompleteMultipartUpload>").into();
        let xml = read_text(self.client.send(&request).await.map_err(missing_bucket)?).await?;
        // S3 sends the status 200 before it knows the result.
        if element_text(&xml, "Code").is_some() {
            return Err(missing_bucket(status_error(500, &xml)));
        }
        if !xml.contains("CompleteMultipartUploadResult") {
            return Err(R2Error::S3Response("the completion of the upload was not confirmed"));
        }
        self.find(&call.key).await?.ok_or(R2Error::S3Response("the completed object does not exist"))
    }

    /// Succeeds if the upload has already ended.
    pub(super) async fn abort_upload(&self, call: &Call) -> Result<(), R2Error> {
        match self.client.send(&upload_request(Method::Delete, call)?).await {
            Err(R2Error::NoUpload) => Ok(()),
            result => result.map(drop),
        }
    }
}
