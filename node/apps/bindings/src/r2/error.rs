//! R2's errors. Apps see the message, followed by the code in parentheses.

use hyper::header::HeaderValue;
use hyper::{Response, StatusCode};
use serde_json::json;

use super::limits::*;
use crate::http::{Body, full};
use crate::local_db::DiskError;

#[derive(Debug, thiserror::Error)]
pub(super) enum R2Error {
    #[error("bucket {0:?} not found")]
    NoBucket(String),
    #[error("object not found")]
    NoObject,
    #[error("multipart upload not found: it was completed or aborted, or has expired")]
    NoUpload,
    #[error("precondition failed")]
    Precondition,
    #[error("invalid key: expected 1-{KEY_BYTES_MAX} bytes")]
    KeyLength,
    #[error("invalid key: buckets on S3 do not support \".\" or \"..\" between slashes")]
    DotSegment,
    #[error("invalid key: the character U+007F is not supported")]
    DeleteCharacter,
    #[error("metadata is too large: the limit is {METADATA_BYTES_MAX} bytes, or that of the S3 server")]
    MetadataTooLarge,
    #[error("content is too large: the limit is 5 GiB per upload or part, and 5 TiB per object")]
    TooLarge,
    #[error("the upload ended before its declared length")]
    Incomplete,
    #[error("{algorithm} checksum mismatch: expected {expected}, received content with {actual}")]
    Checksum { algorithm: &'static str, expected: String, actual: String },
    #[error("the requested range is not satisfiable")]
    Range,
    #[error("invalid number of keys: expected 1-{KEYS_MAX}")]
    KeyCount,
    #[error("a part is missing, repeated, or has a different etag")]
    InvalidPart,
    #[error("a part is too small: all but the last must have at least {PART_BYTES_MIN} bytes")]
    PartTooSmall,
    #[error("parts differ in size: all but the last must be equal, and the last must not be larger")]
    UnevenParts,
    #[error("invalid request: {0}")]
    Argument(&'static str),
    #[error("S3 server returned {status}: {message}")]
    S3Status { status: u16, message: String },
    #[error("S3 request failed: {0}")]
    S3Transport(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("the S3 server refused the form of the condition, and nothing was stored; repeat the call")]
    S3Repeat,
    #[error("unexpected S3 response: {0}")]
    S3Response(&'static str),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

impl From<rusqlite::Error> for R2Error {
    fn from(error: rusqlite::Error) -> Self {
        R2Error::Disk(error.into())
    }
}

impl From<std::io::Error> for R2Error {
    fn from(error: std::io::Error) -> Self {
        R2Error::Disk(error.into())
    }
}

impl R2Error {
    fn status_and_code(&self) -> (StatusCode, u32) {
        match self {
            R2Error::NoBucket(_) => (StatusCode::NOT_FOUND, 10006),
            R2Error::NoObject => (StatusCode::NOT_FOUND, 10007),
            R2Error::NoUpload => (StatusCode::NOT_FOUND, 10024),
            R2Error::Precondition => (StatusCode::PRECONDITION_FAILED, 10031),
            R2Error::KeyLength | R2Error::DotSegment | R2Error::DeleteCharacter => (StatusCode::BAD_REQUEST, 10020),
            R2Error::MetadataTooLarge => (StatusCode::BAD_REQUEST, 10012),
            R2Error::TooLarge => (StatusCode::BAD_REQUEST, 100100),
            R2Error::Incomplete => (StatusCode::BAD_REQUEST, 10013),
            R2Error::Checksum { .. } => (StatusCode::BAD_REQUEST, 10037),
            R2Error::Range => (StatusCode::RANGE_NOT_SATISFIABLE, 10039),
            R2Error::KeyCount => (StatusCode::BAD_REQUEST, 10022),
            R2Error::InvalidPart => (StatusCode::BAD_REQUEST, 10025),
            R2Error::PartTooSmall => (StatusCode::BAD_REQUEST, 10011),
            R2Error::UnevenParts => (StatusCode::BAD_REQUEST, 10048),
            R2Error::Argument(_) => (StatusCode::BAD_REQUEST, 10029),
            R2Error::S3Status { status: 401 | 403, .. } => (StatusCode::FORBIDDEN, 10003),
            R2Error::S3Status { status: 429 | 500.., .. }
            | R2Error::S3Transport(_)
            | R2Error::Unavailable(_)
            | R2Error::S3Repeat => (StatusCode::SERVICE_UNAVAILABLE, 10043),
            R2Error::Disk(DiskError::Full) => (StatusCode::INSUFFICIENT_STORAGE, 10001),
            R2Error::S3Status { .. } | R2Error::S3Response(_) | R2Error::Disk(_) => {
                (StatusCode::INTERNAL_SERVER_ERROR, 10001)
            }
        }
    }

    /// Sets the status and the error header of a response.
    pub(super) fn mark(&self, mut response: Response<Body>) -> Response<Body> {
        let (status, code) = self.status_and_code();
        let message = self.to_string().replace(|letter: char| letter.is_control(), " ");
        *response.status_mut() = status;
        if let Ok(value) =
            HeaderValue::try_from(json!({ "version": 1, "v4code": code, "message": message }).to_string().into_bytes())
        {
            response.headers_mut().insert("cf-r2-error", value);
        }
        response
    }

    pub(super) fn response(&self) -> Response<Body> {
        self.mark(Response::new(full("")))
    }
}
