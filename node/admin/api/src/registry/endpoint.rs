//! Parses the requests of the registry API. Does no I/O.

use std::collections::BTreeMap;
use std::fmt;

use axum::extract::Query;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use fabric::model::Name;

use super::{RegistryError, header};

/// Maximum length of `TENANT/NAME`. Clients limit a name with its host to 255 bytes.
const REPOSITORY_BYTES_MAX: usize = 160;
const TAG_BYTES_MAX: usize = 128;
/// Maximum tags in one response.
const TAGS_MAX: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repository {
    pub tenant: Name,
    /// The rest of the path.
    pub name: String,
}

impl fmt::Display for Repository {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.tenant, self.name)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Version {
    Tag(String),
    Digest(String),
}

/// All digests are SHA-256.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// `offset` is the start of an open-ended `Range`.
    GetBlob {
        digest: String,
        is_head: bool,
        offset: Option<u64>,
    },
    /// Reuses the blob `mount` if it exists. With `digest`, the body is the whole blob.
    StartUpload {
        mount: Option<String>,
        digest: Option<String>,
    },
    /// Appends the body, which must start at `offset`. With `digest`, completes the blob.
    Upload {
        id: String,
        offset: Option<u64>,
        digest: Option<String>,
    },
    GetUpload(String),
    CancelUpload(String),
    GetManifest {
        version: Version,
        is_head: bool,
    },
    PutManifest(Version),
    DeleteManifest(Version),
    ListTags {
        after: String,
        limit: usize,
    },
}

impl Repository {
    /// Parses `TENANT/NAME`.
    pub fn parse(text: &str) -> Option<Self> {
        let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let is_separator = |text: &str| [".", "_", "__"].contains(&text) || text.chars().all(|c| c == '-');
        let is_component = |text: &str| {
            text.starts_with(is_alphanumeric)
                && text.ends_with(is_alphanumeric)
                && text.split(is_alphanumeric).all(is_separator)
        };
        let is_valid = text.len() <= REPOSITORY_BYTES_MAX && text.split('/').all(is_component);
        let (tenant, name) = text.split_once('/').filter(|_| is_valid)?;
        Some(Repository { tenant: tenant.parse().ok()?, name: name.to_owned() })
    }
}

fn parse_digest(text: &str) -> Result<String, RegistryError> {
    let is_hash = |hash: &str| hash.len() == 64 && hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    match text.strip_prefix("sha256:").is_some_and(is_hash) {
        true => Ok(text.to_owned()),
        false => Err(RegistryError::invalid("DIGEST_INVALID", "invalid digest: expected sha256: and 64 hex digits")),
    }
}

fn parse_version(text: &str, method: &Method) -> Result<Version, RegistryError> {
    if text.contains(':') {
        return parse_digest(text).map(Version::Digest);
    }
    let is_tag = (1..=TAG_BYTES_MAX).contains(&text.len())
        && !text.starts_with(['.', '-'])
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    // A lookup of an invalid tag finds nothing.
    if is_tag || *method != Method::PUT {
        return Ok(Version::Tag(text.chars().take(TAG_BYTES_MAX + 1).collect()));
    }
    let message = format!("invalid tag: expected up to {TAG_BYTES_MAX} letters, digits, dots, dashes and underscores");
    Err(RegistryError::invalid("MANIFEST_INVALID", message))
}

fn upload_offset(head: &Parts) -> Result<Option<u64>, RegistryError> {
    let Some(range) = header(&head.headers, "content-range") else { return Ok(None) };
    let start = range.trim_start_matches("bytes ").split_once('-').and_then(|(start, _)| start.parse().ok());
    start
        .map(Some)
        .ok_or_else(|| RegistryError::invalid("BLOB_UPLOAD_INVALID", "invalid Content-Range: expected START-END"))
}

/// Returns `None` for `/v2/`, with which clients check their credentials.
pub(super) fn parse(head: &Parts) -> Result<Option<(Repository, Action)>, RegistryError> {
    let unsupported = |status| RegistryError::new(status, "UNSUPPORTED", "the registry does not support this request");
    if matches!(head.uri.path(), "/v2" | "/v2/") {
        return Ok(None);
    }
    let path = head.uri.path().strip_prefix("/v2/").unwrap_or_default();
    let endpoints = ["/blobs/uploads/", "/blobs/", "/manifests/", "/tags/"];
    let found = endpoints.into_iter().find_map(|endpoint| {
        let (name, last) = path.rsplit_once(endpoint).filter(|(_, last)| !last.contains('/'))?;
        Some((name, endpoint, last))
    });
    let (name, endpoint, last) = found.ok_or_else(|| unsupported(StatusCode::NOT_FOUND))?;
    let repository = Repository::parse(name).ok_or_else(|| {
        let message =
            format!("invalid repository: expected TENANT/NAME in lower case, of up to {REPOSITORY_BYTES_MAX} bytes");
        RegistryError::invalid("NAME_INVALID", message)
    })?;
    let query = Query::<BTreeMap<String, String>>::try_from_uri(&head.uri).map(|it| it.0).unwrap_or_default();
    let digest = query.get("digest").map(|text| parse_digest(text)).transpose()?;
    let (id, is_head) = (last.to_owned(), head.method == Method::HEAD);
    let action = match (endpoint, head.method.as_str()) {
        ("/blobs/uploads/", "POST") if last.is_empty() => {
            Action::StartUpload { mount: query.get("mount").and_then(|text| parse_digest(text).ok()), digest }
        }
        ("/blobs/uploads/", "PATCH") => Action::Upload { id, offset: upload_offset(head)?, digest: None },
        ("/blobs/uploads/", "PUT") => Action::Upload {
            id,
            offset: upload_offset(head)?,
            digest: Some(parse_digest(&digest.unwrap_or_default())?),
        },
        ("/blobs/uploads/", "GET") => Action::GetUpload(id),
        ("/blobs/uploads/", "DELETE") => Action::CancelUpload(id),
        ("/blobs/", "GET" | "HEAD") => {
            let range = header(&head.headers, "range").filter(|_| !is_head);
            let offset = range.and_then(|range| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok());
            Action::GetBlob { digest: parse_digest(last)?, is_head, offset }
        }
        ("/manifests/", "GET" | "HEAD") => Action::GetManifest { version: parse_version(last, &head.method)?, is_head },
        ("/manifests/", "PUT") => Action::PutManifest(parse_version(last, &head.method)?),
        ("/manifests/", "DELETE") => Action::DeleteManifest(parse_version(last, &head.method)?),
        ("/tags/", "GET") if last == "list" => {
            let limit = query.get("n").and_then(|text| text.parse().ok()).unwrap_or(TAGS_MAX).min(TAGS_MAX);
            Action::ListTags { after: query.get("last").cloned().unwrap_or_default(), limit }
        }
        _ => return Err(unsupported(StatusCode::METHOD_NOT_ALLOWED)),
    };
    Ok(Some((repository, action)))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn parsed(method: &str, path: &str) -> Result<(String, Action), &'static str> {
        let head = Request::builder().method(method).uri(path).body(()).unwrap().into_parts().0;
        parse(&head)
            .map(Option::unwrap)
            .map(|(repository, action)| (repository.to_string(), action))
            .map_err(|it| it.code)
    }

    #[test]
    fn repository_may_contain_the_names_of_endpoints() {
        let version = Version::Tag("v1".into());
        let found = parsed("PUT", "/v2/acme/blobs/uploads/manifests/v1");
        assert_eq!(found, Ok(("acme/blobs/uploads".into(), Action::PutManifest(version))));
        let found = parsed("POST", "/v2/acme/manifests/blobs/uploads/?mount=sha512:0");
        assert_eq!(found, Ok(("acme/manifests".into(), Action::StartUpload { mount: None, digest: None })));
    }

    #[test]
    fn invalid_requests_have_the_codes_of_the_specification() {
        let long = format!("/v2/acme/{}/tags/list", "a".repeat(REPOSITORY_BYTES_MAX));
        for (method, path, code) in [
            ("GET", "/v2/web/manifests/1", "NAME_INVALID"),
            ("GET", "/v2/acme/../other/web/manifests/1", "NAME_INVALID"),
            ("GET", "/v2/acme/Web/manifests/1", "NAME_INVALID"),
            ("GET", "/v2/acme/a@b/manifests/1", "NAME_INVALID"),
            ("GET", long.as_str(), "NAME_INVALID"),
            ("GET", "/v2/acme/web/blobs/sha256:00", "DIGEST_INVALID"),
            ("PUT", "/v2/acme/web/blobs/uploads/1", "DIGEST_INVALID"),
            ("PUT", "/v2/acme/web/manifests/.tag", "MANIFEST_INVALID"),
            ("DELETE", "/v2/acme/web/blobs/sha256:00", "UNSUPPORTED"),
            ("GET", "/v1/nodes", "UNSUPPORTED"),
        ] {
            assert_eq!(parsed(method, path), Err(code), "{path}");
        }
    }
}
