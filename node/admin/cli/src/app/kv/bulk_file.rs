//! The JSON array of `wrangler kv bulk put`, read one entry at a time.

use std::io::{self, BufRead, Read};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_api_types::types::StoredKey;
use smartnode_kv::import_format::KeyWrite;
use smartnode_kv::limits::VALUE_BYTES_MAX;
use smartnode_kv::request::ExpiryV1;
use thiserror::Error;

/// Maximum JSON of one entry. Allows for the largest value with every byte escaped as `\u0000`.
const ENTRY_BYTES_MAX: u64 = 6 * VALUE_BYTES_MAX as u64 + (2 << 20);
const KEY_CHARS_SHOWN: usize = 512;

#[derive(Debug, Error)]
pub(super) enum BulkFileError {
    #[error("line {line}: {message}")]
    Invalid { line: usize, message: String },
    #[error(transparent)]
    Read(#[from] io::Error),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    key: String,
    value: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<bool>,
    /// Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration: Option<serde_json::Number>,
    #[serde(alias = "expirationTtl", skip_serializing_if = "Option::is_none")]
    expiration_ttl: Option<serde_json::Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<Value>,
}

impl Entry {
    pub(super) fn new(stored: StoredKey, value: Vec<u8>) -> Self {
        let (value, base64) = match String::from_utf8(value) {
            Ok(text) => (text, None),
            Err(error) => (STANDARD.encode(error.as_bytes()), Some(true)),
        };
        let expiration = stored.expires_ms.map(|ms| ms.div_ceil(1_000).into());
        Entry { key: stored.key, value, base64, expiration, expiration_ttl: None, metadata: stored.metadata }
    }
}

pub(super) struct BulkFile<R> {
    input: R,
    line: usize,
    has_started: bool,
}

/// Counts the lines that the JSON parser reads.
impl<R: Read> Read for BulkFile<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.line += buffer[..length].iter().filter(|&&byte| byte == b'\n').count();
        Ok(length)
    }
}

impl<R: BufRead> BulkFile<R> {
    pub(super) fn new(input: R) -> Self {
        BulkFile { input, line: 1, has_started: false }
    }

    /// Skips white space, and returns the next byte without consuming it.
    fn peek(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.input.fill_buf()?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => self.read_exact(&mut [0])?,
                byte => return Ok(byte),
            }
        }
    }

    fn require(&mut self, wanted: Option<u8>, description: &str) -> Result<(), BulkFileError> {
        if self.peek()? == wanted {
            return Ok(());
        }
        Err(BulkFileError::Invalid { line: self.line, message: format!("expected {description}") })
    }

    /// Returns `None` after the last entry.
    pub(super) fn next_write(&mut self) -> Result<Option<KeyWrite>, BulkFileError> {
        let is_first = !std::mem::replace(&mut self.has_started, true);
        if is_first {
            self.require(Some(b'['), "a JSON array in UTF-8")?;
            self.input.consume(1);
        }
        if self.peek()? == Some(b']') {
            self.input.consume(1);
            return self.require(None, "the end of the file").map(|()| None);
        }
        if !is_first {
            self.require(Some(b','), "a comma or ]")?;
            self.input.consume(1);
        }
        self.require(Some(b'{'), "an object with a key and a value")?;
        let line = self.line;
        let mut limited = Read::take(&mut *self, ENTRY_BYTES_MAX);
        // The parser stops at the closing brace.
        let entry = Entry::deserialize(&mut serde_json::Deserializer::from_reader(&mut limited));
        let message = match entry {
            Ok(entry) => return validate(entry, line).map(Some),
            Err(_) if limited.limit() == 0 => format!("the entry exceeds the limit of {} MiB", ENTRY_BYTES_MAX >> 20),
            // The parser's position is relative to the entry.
            Err(error) => {
                error.to_string().replace(&format!(" at line {} column {}", error.line(), error.column()), "")
            }
        };
        Err(BulkFileError::Invalid { line, message })
    }
}

fn validate(entry: Entry, line: usize) -> Result<KeyWrite, BulkFileError> {
    let name: String = entry.key.chars().take(KEY_CHARS_SHOWN).collect();
    let invalid = |cause: &str| BulkFileError::Invalid { line, message: format!("key {name:?}: {cause}") };
    let value = match entry.base64 {
        Some(true) => STANDARD_NO_PAD
            .decode(entry.value.replace(['\r', '\n'], "").trim_end_matches('='))
            .map_err(|_| invalid("the value is not valid base64"))?,
        _ => entry.value.into_bytes(),
    };
    // As in wrangler, 0 means no expiry.
    let seconds = |number: Option<serde_json::Number>| number?.as_f64().filter(|it| *it != 0.0).map(|it| it as u64);
    let expiry = seconds(entry.expiration_ttl).map(ExpiryV1::After).or(seconds(entry.expiration).map(ExpiryV1::At));
    let write = KeyWrite { key: entry.key, value, metadata: entry.metadata.map(|json| json.to_string()), expiry };
    write.check().map_err(|refusal| invalid(&refusal.message))?;
    Ok(write)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<KeyWrite>, String> {
        let mut file = BulkFile::new(smartnode_text::Reader::new(text.as_bytes()));
        std::iter::from_fn(|| file.next_write().map_err(|error| error.to_string()).transpose()).collect()
    }

    #[test]
    fn exported_entry_is_read_back() {
        let metadata = Some(serde_json::json!({ "a": 1 }));
        let stored = StoredKey { key: "k".into(), bytes: 2, expires_ms: Some(5_000), metadata };
        let json = serde_json::to_string(&Entry::new(stored, vec![0, 255])).unwrap();
        assert_eq!(json, r#"{"key":"k","value":"AP8=","base64":true,"expiration":5,"metadata":{"a":1}}"#);
        let all =
            read(&format!("\u{feff}[\r\n{json},{{\"key\":\"t\",\"value\":\"\",\"expiration_ttl\":60}}]")).unwrap();
        let (metadata, expiry) = (Some(r#"{"a":1}"#.to_owned()), Some(ExpiryV1::At(5)));
        assert_eq!(all[0], KeyWrite { key: "k".into(), value: vec![0, 255], metadata, expiry });
        assert!(all[0].has_expired(5_000) && !all[1].has_expired(5_000));
        assert_eq!(read(" [ ] "), Ok(Vec::new()));
    }

    #[test]
    fn invalid_entry_names_its_line() {
        let large = format!(r#",{{"key":"big","value":"{}"}}]"#, "x".repeat(VALUE_BYTES_MAX + 1));
        for (rest, expected) in [
            (large.as_str(), r#"key "big": value of 26214401 bytes exceeds the limit of 26214400 bytes"#),
            (r#",{"key":"b","value":"*","base64":true}]"#, r#"key "b": the value is not valid base64"#),
            (r#",{"key":"b"}]"#, "missing field `value`"),
            ("", "expected a comma or ]"),
            ("][", "expected the end of the file"),
        ] {
            let text = format!("[{{\"key\":\"a\",\n\"value\":\"\"}}\n{rest}");
            assert_eq!(read(&text).unwrap_err(), format!("line 3: {expected}"));
        }
    }
}
