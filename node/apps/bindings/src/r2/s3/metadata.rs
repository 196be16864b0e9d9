//! Converts between an object's metadata and S3's headers. Pure.
//!
//! Fields are stored in S3's own headers where possible, so that other clients can read them. Fields that those would
//! alter, such as names with capitals or text outside ASCII, are stored together in one header, as JSON in base64.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::HeaderMap;
use serde::{Deserialize, Serialize};
use serde_json::json;
use smartnode_http_client::s3::Headers;

use crate::r2::error::R2Error;
use crate::r2::object::{Checksums, Field, HttpFields, Object, StorageClass};
use crate::r2::upload::MD5_KEY;

const CUSTOM_PREFIX: &str = "x-amz-meta-";
const EXTRAS_NAME: &str = "smartnode-r2";
/// The start of the year 10000, which HTTP dates cannot express.
const HTTP_DATE_END_MS: u64 = 253_402_300_800_000;

/// This is a stored format.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Extras {
    http: HttpFields,
    custom: Vec<Field>,
    checksums: Checksums,
    class: StorageClass,
    /// Servers invent a content type for objects without one.
    untyped: bool,
}

fn is_plain_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    !name.is_empty() && name != EXTRAS_NAME && name.bytes().all(is_plain)
}

/// Servers trim and merge spaces, and decode `=?` as in mail headers.
fn is_plain_value(value: &str) -> bool {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_graphic());
    value.split(' ').all(is_word) && !value.contains("=?")
}

pub(super) fn to_headers(object: &Object) -> Headers {
    let mut http = object.http_fields.clone().unwrap_or_default();
    let (mut headers, untyped) = (Headers::new(), http.content_type.is_none());
    // Cloudflare R2 and Google Cloud Storage decompress an object that has this header.
    for (name, field) in http.by_header().into_iter().filter(|(name, _)| *name != "content-encoding") {
        headers.extend(field.take_if(|value| is_plain_value(value)).map(|value| (name.to_owned(), value)));
    }
    if let Some(expiry_ms) = http.cache_expiry.take_if(|ms| *ms % 1000 == 0 && *ms < HTTP_DATE_END_MS) {
        headers.insert("expires".to_owned(), httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(expiry_ms)));
    }
    let mut custom = Vec::new();
    for field in object.custom_fields.iter().flatten() {
        match is_plain_name(&field.name) && is_plain_value(&field.value) {
            true => drop(headers.insert(format!("{CUSTOM_PREFIX}{}", field.name), field.value.clone())),
            false => custom.push(field.clone()),
        }
    }
    let extras = Extras { http, custom, checksums: object.checksums.clone(), class: object.storage_class, untyped };
    if extras != Extras::default() {
        headers.insert(format!("{CUSTOM_PREFIX}{EXTRAS_NAME}"), URL_SAFE_NO_PAD.encode(json!(extras).to_string()));
    }
    headers
}

fn text(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
}

pub(super) fn date_ms(headers: &HeaderMap, name: &str) -> Option<u64> {
    let date = httpdate::parse_http_date(&text(headers, name)?).ok()?;
    Some(date.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
}

pub(super) fn etag(headers: &HeaderMap) -> Result<String, R2Error> {
    Ok(text(headers, "etag").ok_or(R2Error::S3Response("no ETag header"))?.trim_matches('"').to_owned())
}

/// An object without metadata. Listings have no version ids, so the etag serves as the version.
pub(super) fn bare_object(key: &str, etag: &str, size: u64, uploaded_ms: u64) -> Object {
    let mut object = Object { key: key.to_owned(), size, uploaded_ms, ..Object::default() };
    (object.etag, object.version) = (etag.to_owned(), etag.to_owned());
    if etag.len() == 32 && etag.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        object.checksums.insert(MD5_KEY.to_owned(), etag.to_owned());
    }
    object
}

/// The first byte in a response, and the size of the whole object.
pub(super) fn offset_and_size(headers: &HeaderMap) -> Option<(u64, u64)> {
    let Some(range) = text(headers, "content-range") else {
        return Some((0, text(headers, "content-length")?.parse().ok()?));
    };
    let (range, size) = range.strip_prefix("bytes ")?.split_once('/')?;
    Some((range.split_once('-')?.0.parse().ok()?, size.parse().ok()?))
}

/// Reads the response to `HEAD` or `GET`.
pub(super) fn from_headers(key: &str, headers: &HeaderMap) -> Result<Object, R2Error> {
    let (_, size) = offset_and_size(headers).ok_or(R2Error::S3Response("no object size"))?;
    let mut object = bare_object(key, &etag(headers)?, size, date_ms(headers, "last-modified").unwrap_or(0));
    let encoded = text(headers, &format!("{CUSTOM_PREFIX}{EXTRAS_NAME}"));
    let extras = encoded.and_then(|text| serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok());
    let Extras { mut http, mut custom, checksums, class, untyped } = extras.unwrap_or_default();
    for (name, field) in http.by_header() {
        *field = field.take().or_else(|| text(headers, name));
    }
    http.content_type.take_if(|_| untyped);
    http.cache_expiry = http.cache_expiry.or_else(|| date_ms(headers, "expires"));
    for header in headers.keys() {
        if let Some(name) = header.as_str().strip_prefix(CUSTOM_PREFIX).filter(|name| *name != EXTRAS_NAME) {
            custom.push(Field { name: name.to_owned(), value: text(headers, header.as_str()).unwrap_or_default() });
        }
    }
    // With encryption by a key service, the etag looks like an MD5 digest but is not one.
    if text(headers, "x-amz-server-side-encryption").is_some_and(|method| method.starts_with("aws:kms")) {
        object.checksums.clear();
    }
    object.checksums.extend(checksums);
    Ok(Object { http_fields: Some(http), custom_fields: Some(custom), storage_class: class, ..object })
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderName;

    use super::*;

    #[test]
    fn metadata_survives_headers_and_plain_fields_stay_readable() {
        let field = |name: &str, value: &str| Field { name: name.to_owned(), value: value.to_owned() };
        let http = HttpFields {
            content_disposition: Some("attachment; filename=\"größe\"".into()),
            content_encoding: Some("gzip".into()),
            cache_control: Some("max-age=60, public".into()),
            cache_expiry: Some(1500),
            ..HttpFields::default()
        };
        let custom = vec![field("userId", "7"), field("a", " x\n"), field(EXTRAS_NAME, "x"), field("plain", "a b")];
        let object = Object { http_fields: Some(http), custom_fields: Some(custom), ..bare_object("k", "e-2", 9, 0) };
        let sent = to_headers(&object);
        assert_eq!((&*sent["x-amz-meta-plain"], &*sent["cache-control"], sent.len()), ("a b", "max-age=60, public", 3));

        let added = [("etag", "\"e-2\""), ("content-range", "bytes 2-3/9"), ("content-type", "binary/octet-stream")];
        let received = sent.iter().map(|(name, value)| (name.as_str(), value.as_str())).chain(added);
        let headers = received.map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()));
        assert_eq!(from_headers("k", &headers.collect()).unwrap(), object);
    }
}
