//! The records of objects, multipart uploads and files, in SQLite. Callers start the transactions.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use data_encoding::HEXLOWER;
use md5::{Digest, Md5};
use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension, Row, params};
use serde_json::json;

use super::files::Segment;
use crate::r2::call::Call;
use crate::r2::error::R2Error;
use crate::r2::limits::*;
use crate::r2::object::{Object, Page};

/// Keys are blobs, so that a listing can seek to any byte string. A file's `version` is that of its object; the id of
/// a multipart upload becomes the version of its object. This is a stored format.
pub(super) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS objects (
        bucket TEXT NOT NULL, key BLOB NOT NULL, object TEXT NOT NULL, content BLOB, UNIQUE (bucket, key));
    CREATE TABLE IF NOT EXISTS uploads (
        version TEXT PRIMARY KEY, bucket TEXT NOT NULL, key BLOB NOT NULL, object TEXT NOT NULL,
        created_ms INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS files (
        name TEXT PRIMARY KEY, version TEXT NOT NULL, part INTEGER NOT NULL, bytes INTEGER NOT NULL, md5 TEXT NOT NULL,
        is_unused INTEGER NOT NULL DEFAULT 0) WITHOUT ROWID;
    CREATE INDEX IF NOT EXISTS files_by_version ON files (version, part);
    CREATE INDEX IF NOT EXISTS unused_files ON files (version) WHERE is_unused;";

/// Sorts after every byte of UTF-8.
const AFTER_TEXT: u8 = 0xff;

fn object_column(row: &Row<'_>) -> rusqlite::Result<Object> {
    serde_json::from_str(&row.get::<_, String>(0)?)
        .map_err(|error| rusqlite::Error::FromSqlConversionFailure(0, Type::Text, error.into()))
}

pub(super) fn find(index: &Connection, bucket: &str, key: &str) -> rusqlite::Result<Option<Object>> {
    let sql = "SELECT object FROM objects WHERE bucket = ? AND key = ?";
    index.query_row(sql, params![bucket, key.as_bytes()], object_column).optional()
}

/// The content of an existing object, if it is in the index.
pub(super) fn inline_content(index: &Connection, bucket: &str, key: &str) -> rusqlite::Result<Option<Vec<u8>>> {
    let sql = "SELECT content FROM objects WHERE bucket = ? AND key = ?";
    index.query_row(sql, params![bucket, key.as_bytes()], |row| row.get(0))
}

pub(super) fn segments(index: &Connection, version: &str) -> rusqlite::Result<Vec<Segment>> {
    index
        .prepare("SELECT name, bytes FROM files WHERE version = ? AND NOT is_unused ORDER BY part")?
        .query_map([version], |row| Ok(Segment { name: row.get(0)?, bytes: row.get::<_, i64>(1)? as u64 }))?
        .collect()
}

fn release_files(index: &Connection, version: &str) -> rusqlite::Result<()> {
    index.execute("UPDATE files SET is_unused = 1 WHERE version = ?", [version]).map(drop)
}

pub(super) fn delete(index: &Connection, bucket: &str, key: &str) -> rusqlite::Result<()> {
    let Some(object) = find(index, bucket, key)? else { return Ok(()) };
    index.execute("DELETE FROM objects WHERE bucket = ? AND key = ?", params![bucket, key.as_bytes()])?;
    release_files(index, &object.version)
}

pub(super) fn replace(
    index: &Connection,
    bucket: &str,
    object: &Object,
    content: Option<&[u8]>,
) -> rusqlite::Result<()> {
    delete(index, bucket, &object.key)?;
    let row = params![bucket, object.key.as_bytes(), json!(object).to_string(), content];
    index.execute("INSERT INTO objects VALUES (?, ?, ?, ?)", row).map(drop)
}

/// Adds or replaces a part. An object that was stored by `put` has one part.
pub(super) fn add_file(
    index: &Connection,
    version: &str,
    part: u32,
    file: &Segment,
    md5: &str,
) -> rusqlite::Result<()> {
    index.execute("UPDATE files SET is_unused = 1 WHERE version = ? AND part = ?", params![version, part])?;
    let row = params![file.name, version, part, file.bytes as i64, md5];
    index.execute("INSERT INTO files VALUES (?, ?, ?, ?, ?, 0)", row).map(drop)
}

pub(super) fn has_file(index: &Connection, name: &str) -> rusqlite::Result<bool> {
    index.prepare("SELECT 1 FROM files WHERE name = ?")?.exists([name])
}

/// Up to `count` files that belong to no object or upload, and whose version is not in use.
pub(super) fn unused_files(
    index: &Connection,
    count: usize,
    is_in_use: impl Fn(&str) -> bool,
) -> rusqlite::Result<Vec<String>> {
    let mut statement = index.prepare("SELECT name, version FROM files INDEXED BY unused_files WHERE is_unused")?;
    let (mut rows, mut names) = (statement.query([])?, Vec::new());
    while names.len() < count
        && let Some(row) = rows.next()?
    {
        if !is_in_use(&row.get::<_, String>(1)?) {
            names.push(row.get(0)?);
        }
    }
    Ok(names)
}

pub(super) fn forget_file(index: &Connection, name: &str) -> rusqlite::Result<()> {
    index.execute("DELETE FROM files WHERE name = ?", [name]).map(drop)
}

pub(super) fn create_upload(index: &Connection, bucket: &str, object: &Object, now_ms: i64) -> rusqlite::Result<()> {
    let row = params![object.version, bucket, object.key.as_bytes(), json!(object).to_string(), now_ms];
    index.execute("INSERT INTO uploads VALUES (?, ?, ?, ?, ?)", row).map(drop)
}

/// The object that an upload will create, without its size and etag.
pub(super) fn find_upload(index: &Connection, bucket: &str, call: &Call) -> rusqlite::Result<Option<Object>> {
    let sql = "SELECT object FROM uploads WHERE version = ? AND bucket = ? AND key = ?";
    index.query_row(sql, params![call.upload_id, bucket, call.key.as_bytes()], object_column).optional()
}

pub(super) fn abort_upload(index: &Connection, version: &str) -> rusqlite::Result<()> {
    index.execute("DELETE FROM uploads WHERE version = ?", [version])?;
    release_files(index, version)
}

pub(super) fn expire_uploads(index: &Connection, now_ms: i64) -> rusqlite::Result<()> {
    let expired: Vec<String> = index
        .prepare("SELECT version FROM uploads WHERE created_ms <= ?")?
        .query_map([now_ms - UPLOAD_LIFETIME_MS], |row| row.get(0))?
        .collect::<Result<_, _>>()?;
    expired.iter().try_for_each(|version| abort_upload(index, version))
}

/// The size of an object with parts of these sizes.
fn total_size(sizes: &[u64]) -> Result<u64, R2Error> {
    let (last, others) = sizes.split_last().ok_or(R2Error::InvalidPart)?;
    if others.iter().any(|size| *size < PART_BYTES_MIN) {
        return Err(R2Error::PartTooSmall);
    }
    if others.iter().any(|size| *size != sizes[0] || size < last) {
        return Err(R2Error::UnevenParts);
    }
    Some(sizes.iter().sum()).filter(|size| *size <= OBJECT_BYTES_MAX).ok_or(R2Error::TooLarge)
}

/// Turns an upload into an object. The files of the listed parts become its content, without being copied.
pub(super) fn complete_upload(index: &Connection, bucket: &str, call: &Call, now_ms: i64) -> Result<Object, R2Error> {
    let object = find_upload(index, bucket, call)?.ok_or(R2Error::NoUpload)?;
    let mut find_part =
        index.prepare("SELECT name, bytes FROM files WHERE version = ? AND part = ? AND md5 = ? AND NOT is_unused")?;
    let (mut names, mut sizes, mut digests) = (Vec::<String>::new(), Vec::new(), Md5::new());
    for part in &call.parts {
        let found = find_part.query_row(params![object.version, part.number, part.etag], |row| {
            names.push(row.get(0)?);
            row.get::<_, i64>(1)
        });
        sizes.push(found.optional()?.ok_or(R2Error::InvalidPart)? as u64);
        digests.update(u128::from_str_radix(&part.etag, 16).map_err(|_| R2Error::InvalidPart)?.to_be_bytes());
    }
    let etag = format!("{}-{}", HEXLOWER.encode(&digests.finalize()), sizes.len());
    let object = Object { size: total_size(&sizes)?, etag, uploaded_ms: now_ms as u64, ..object };
    abort_upload(index, &object.version)?;
    for name in names {
        index.execute("UPDATE files SET is_unused = 0 WHERE name = ?", [name])?;
    }
    replace(index, bucket, &object, None)?;
    Ok(object)
}

/// The lowest key that a page may include. A cursor is such a key in base64.
fn page_start(call: &Call) -> Result<Vec<u8>, R2Error> {
    let cursor = URL_SAFE_NO_PAD.decode(&call.cursor).map_err(|_| R2Error::Argument("malformed cursor"))?;
    Ok(cursor.max([call.start_after.as_bytes(), &[0]].concat()).max(call.prefix.clone().into_bytes()))
}

/// Each entry takes one seek, so the keys below a delimited prefix are never read.
pub(super) fn list(index: &Connection, bucket: &str, call: &Call) -> Result<Page, R2Error> {
    let (mut start, end) = (page_start(call)?, [call.prefix.as_bytes(), &[AFTER_TEXT]].concat());
    let mut next =
        index.prepare("SELECT object FROM objects WHERE bucket = ? AND key >= ? AND key < ? ORDER BY key")?;
    let (mut page, mut bytes) = (Page::default(), 0);
    while let Some(object) = next.query_row(params![bucket, start, end], object_column).optional()? {
        if page.objects.len() + page.delimited_prefixes.len() >= call.limit() || bytes >= PAGE_BYTES_MAX {
            return Ok(Page { truncated: true, cursor: Some(URL_SAFE_NO_PAD.encode(start)), ..page });
        }
        let rest = object.key.strip_prefix(&call.prefix).filter(|_| !call.delimiter.is_empty());
        if let Some((name, _)) = rest.and_then(|rest| rest.split_once(&call.delimiter)) {
            let prefix = format!("{}{name}{}", call.prefix, call.delimiter);
            start = [prefix.as_bytes(), &[AFTER_TEXT]].concat();
            bytes += json!(prefix).to_string().len();
            page.delimited_prefixes.push(prefix);
        } else {
            let object = call.listed(object);
            start = [object.key.as_bytes(), &[0]].concat();
            bytes += json!(object).to_string().len();
            page.objects.push(object);
        }
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_must_be_large_and_equal_except_the_last() {
        let part = PART_BYTES_MIN;
        assert_eq!(total_size(&[0]).unwrap(), 0);
        assert_eq!(total_size(&[part, part, 1]).unwrap(), 2 * part + 1);
        assert!(matches!(total_size(&[part - 1, 1]), Err(R2Error::PartTooSmall)));
        assert!(matches!(total_size(&[part, part + 1, 1]), Err(R2Error::UnevenParts)));
        assert!(matches!(total_size(&[part, part + 1]), Err(R2Error::UnevenParts)));
        assert!(matches!(total_size(&[UPLOAD_BYTES_MAX; 1025]), Err(R2Error::TooLarge)));
    }
}
