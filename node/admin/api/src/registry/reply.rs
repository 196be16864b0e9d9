//! The responses and errors of the registry API.

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode};
use fabric::{Code, Refusal};
use futures_util::stream::BoxStream;
use serde_json::{Value, json};

use super::Repository;
use crate::failure::{Class, Failure};
use crate::redact::Redaction;
use crate::respond::ErrorCode;

type Content = BoxStream<'static, Result<Vec<u8>, Refusal>>;

pub enum Reply {
    /// A blob or manifest of `size` bytes. `content` starts at `offset`, which is less than the size.
    Content {
        digest: String,
        media_type: &'static str,
        size: u64,
        offset: Option<u64>,
        content: Content,
    },
    /// An open upload, after a request that has added to it or only read its status.
    Upload {
        id: String,
        size: u64,
        is_status: bool,
    },
    BlobStored(String),
    ManifestStored(String),
    Cancelled,
    Deleted,
    Tags {
        tags: Vec<String>,
        has_more: bool,
    },
}

pub(super) fn json(status: StatusCode, value: &Value) -> Response<Body> {
    response(status, vec![("content-type", "application/json".to_owned())], Body::from(value.to_string()))
}

fn response(status: StatusCode, headers: Vec<(&'static str, String)>, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    for (name, value) in headers {
        // The values consist of validated names and numbers.
        if let Ok(value) = HeaderValue::try_from(value) {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

impl Reply {
    pub(super) fn into_response(
        self,
        repository: &Repository,
        to_body: impl FnOnce(Content) -> Body,
    ) -> Response<Body> {
        let stored = |kind: &str, digest: String| {
            let headers =
                vec![("location", format!("/v2/{repository}/{kind}/{digest}")), ("docker-content-digest", digest)];
            response(StatusCode::CREATED, headers, Body::empty())
        };
        match self {
            Reply::Content { digest, media_type, size, offset, content } => {
                let mut headers = vec![
                    ("content-type", media_type.to_owned()),
                    ("content-length", (size - offset.unwrap_or(0)).to_string()),
                    ("docker-content-digest", digest),
                    ("x-content-type-options", "nosniff".to_owned()),
                ];
                headers.extend(offset.map(|offset| ("content-range", format!("bytes {offset}-{}/{size}", size - 1))));
                response(
                    if offset.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK },
                    headers,
                    to_body(content),
                )
            }
            Reply::Upload { id, size, is_status } => {
                let headers = vec![
                    ("location", format!("/v2/{repository}/blobs/uploads/{id}")),
                    ("range", format!("0-{}", size.saturating_sub(1))),
                    ("docker-upload-uuid", id),
                ];
                response(if is_status { StatusCode::NO_CONTENT } else { StatusCode::ACCEPTED }, headers, Body::empty())
            }
            Reply::BlobStored(digest) => stored("blobs", digest),
            Reply::ManifestStored(digest) => stored("manifests", digest),
            Reply::Cancelled => response(StatusCode::NO_CONTENT, Vec::new(), Body::empty()),
            Reply::Deleted => response(StatusCode::ACCEPTED, Vec::new(), Body::empty()),
            Reply::Tags { tags, has_more } => {
                let mut response = json(StatusCode::OK, &json!({ "name": repository.to_string(), "tags": tags }));
                let link =
                    |last: &String| format!("</v2/{repository}/tags/list?n={}&last={last}>; rel=\"next\"", tags.len());
                if let Some(Ok(link)) = tags.last().filter(|_| has_more).map(link).map(HeaderValue::try_from) {
                    response.headers_mut().insert("link", link);
                }
                response
            }
        }
    }
}

#[derive(Debug)]
pub struct RegistryError {
    status: StatusCode,
    /// A code of the specification, such as `BLOB_UNKNOWN`.
    pub code: &'static str,
    pub message: String,
}

impl RegistryError {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        RegistryError { status, code, message: message.into() }
    }

    pub fn invalid(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub fn unknown(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }

    pub(super) fn into_response(self, redaction: Option<&Redaction>) -> Response<Body> {
        let message = redaction.map_or_else(|| self.message.clone(), |it| it.redact_text(&self.message));
        let mut response = json(self.status, &json!({ "errors": [{ "code": self.code, "message": message }] }));
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert("www-authenticate", HeaderValue::from_static("Basic realm=\"smartnode\""));
        }
        response.extensions_mut().insert(ErrorCode(self.code.to_ascii_lowercase().replace('_', "-")));
        response
    }
}

impl From<Failure> for RegistryError {
    fn from(Failure { class, refusal }: Failure) -> Self {
        let (status, code) = match class {
            Class::Unauthenticated => (StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
            Class::Denied => (StatusCode::FORBIDDEN, "DENIED"),
            Class::NotFound => (StatusCode::NOT_FOUND, "NAME_UNKNOWN"),
            Class::Invalid => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
            Class::Busy => (StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS"),
            _ if [Code::Quota, Code::Limit, Code::InUse].contains(&refusal.code) => (StatusCode::FORBIDDEN, "DENIED"),
            _ => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
        };
        // The hints of the image store concern other commands.
        let hint = refusal.hint.as_ref().filter(|_| refusal.code != Code::Image);
        let message = hint.map_or_else(|| refusal.message.clone(), |hint| format!("{}; hint: {hint}", refusal.message));
        RegistryError { status, code, message }
    }
}

impl From<Refusal> for RegistryError {
    fn from(refusal: Refusal) -> Self {
        Failure::from(refusal).into()
    }
}
