//! Store requests, their validation, and responses. No IO.

#![expect(missing_docs, reason = "rkyv generates undocumented structs for enum variants")]

use fabric::{Code, Refusal, records};
use rkyv::{Archive, Deserialize, Serialize};

use crate::limits::{KEY_BYTES_MAX, LIST_MAX, METADATA_BYTES_MAX, TTL_MIN, VALUE_BYTES_MAX};

/// When a value expires.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryV1 {
    /// Seconds after the write.
    After(u64),
    /// At this time, Unix seconds.
    At(u64),
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum KvRequestV1 {
    Get {
        key: String,
    },
    /// Lists keys in sorted order.
    List {
        prefix: String,
        /// Only keys after this one.
        after: Option<String>,
        limit: u32,
    },
    Put {
        key: String,
        value: Vec<u8>,
        /// Metadata, as JSON.
        metadata: Option<String>,
        /// `None` if the value never expires.
        expiry: Option<ExpiryV1>,
    },
    Delete {
        key: String,
    },
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ValueV1 {
    pub bytes: Vec<u8>,
    /// Metadata, as JSON.
    pub metadata: Option<String>,
}

/// An entry in a key listing.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct KeyV1 {
    pub name: String,
    /// Size of the value.
    pub bytes: u32,
    /// Expiry time, Unix milliseconds.
    pub expires_ms: Option<u64>,
    /// Metadata, as JSON.
    pub metadata: Option<String>,
}

/// One page of a key listing.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct PageV1 {
    /// In sorted order.
    pub keys: Vec<KeyV1>,
    /// The last key of this page, if there may be more; none at the end.
    pub next: Option<String>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum KvResponseV1 {
    /// Response to `Get`; `None` if the key does not exist.
    Value(Option<ValueV1>),
    /// Response to `List`.
    Page(PageV1),
    /// Response to `Put` and `Delete`.
    Done,
}

records!(KvRequestV1 = (500, 1), KvResponseV1 = (501, 1));

impl ExpiryV1 {
    /// The expiry time in Unix milliseconds.
    pub fn to_unix_ms(self, now_ms: u64) -> u64 {
        match self {
            ExpiryV1::After(seconds) => now_ms.saturating_add(seconds.saturating_mul(1_000)),
            ExpiryV1::At(seconds) => seconds.saturating_mul(1_000),
        }
    }
}

pub(crate) fn too_large(what: &str, bytes: usize, max: usize) -> Refusal {
    Refusal::new(Code::TooLarge, format!("{what} of {bytes} bytes exceeds the limit of {max} bytes")).field(what, bytes)
}

fn invalid(field: &str, value: impl ToString, rule: &str) -> Refusal {
    let value = value.to_string();
    Refusal::new(Code::Invalid, format!("invalid {field} {value:?}: expected {rule}")).field(field, value)
}

fn check_key(key: &str) -> Result<(), Refusal> {
    match key {
        // URL paths cannot express `.` and `..`.
        "" | "." | ".." => Err(invalid("key", key, "a non-empty string other than \".\" and \"..\"")),
        key if key.len() > KEY_BYTES_MAX => Err(too_large("key", key.len(), KEY_BYTES_MAX)),
        _ => Ok(()),
    }
}

impl KvRequestV1 {
    /// Validates the request against all limits.
    ///
    /// # Errors
    /// `invalid` or `too-large`, naming the offending field.
    pub fn check(&self, now_ms: u64) -> Result<(), Refusal> {
        match self {
            KvRequestV1::Get { key } | KvRequestV1::Delete { key } => check_key(key),
            KvRequestV1::List { prefix, after, limit } => {
                let longest = prefix.len().max(after.as_ref().map_or(0, String::len));
                match longest > KEY_BYTES_MAX {
                    true => Err(too_large("prefix or cursor", longest, KEY_BYTES_MAX)),
                    false if !(1..=LIST_MAX).contains(limit) => Err(invalid("limit", limit, "1 to 1000")),
                    false => Ok(()),
                }
            }
            KvRequestV1::Put { key, value, metadata, expiry } => {
                check_put(key, value, metadata.as_deref(), *expiry, now_ms)
            }
        }
    }

    /// The size of the value that the request writes.
    pub fn value_bytes(&self) -> usize {
        if let KvRequestV1::Put { value, .. } = self { value.len() } else { 0 }
    }
}

pub(crate) fn check_put(
    key: &str,
    value: &[u8],
    metadata: Option<&str>,
    expiry: Option<ExpiryV1>,
    now_ms: u64,
) -> Result<(), Refusal> {
    check_key(key)?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(too_large("value", value.len(), VALUE_BYTES_MAX));
    }
    if let Some(metadata) = metadata {
        if metadata.len() > METADATA_BYTES_MAX {
            return Err(too_large("metadata", metadata.len(), METADATA_BYTES_MAX));
        }
        serde_json::from_str::<serde_json::Value>(metadata)
            .map_err(|error| invalid("metadata", metadata, &format!("JSON ({error})")))?;
    }
    match expiry {
        Some(ExpiryV1::After(seconds)) if seconds < TTL_MIN.as_secs() => {
            Err(invalid("expiration_ttl", seconds, "at least 60 seconds"))
        }
        Some(ExpiryV1::At(seconds)) if seconds.saturating_mul(1_000) <= now_ms => {
            Err(invalid("expiration", seconds, "a future Unix timestamp in seconds"))
        }
        _ => Ok(()),
    }
}

/// The error for a read whose reservation does not cover the value.
pub(crate) fn unreserved(bytes: u32) -> Refusal {
    Refusal::new(Code::LargeValue, format!("no memory is reserved for a value of {bytes} bytes")).field("bytes", bytes)
}

/// The size that a refused read must reserve before it is repeated.
pub fn bytes_to_reserve(refusal: &Refusal) -> Option<usize> {
    refusal.value.as_ref().filter(|_| refusal.code == Code::LargeValue)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_000_000_000;

    fn put(key: &str) -> KvRequestV1 {
        KvRequestV1::Put { key: key.to_owned(), value: vec![1], metadata: Some("{\"a\":1}".to_owned()), expiry: None }
    }

    #[test]
    fn validation_errors_name_the_field() {
        let field = |request: KvRequestV1| request.check(NOW_MS).err().and_then(|refusal| refusal.field);
        assert_eq!((field(put("a/b")), field(put(&"k".repeat(512)))), (None, None));
        for key in ["", ".", "..", "k".repeat(513).as_str()] {
            assert_eq!(field(put(key)).as_deref(), Some("key"), "{key}");
            assert_eq!(field(KvRequestV1::Get { key: key.to_owned() }).as_deref(), Some("key"), "{key}");
        }
        let check_put = |value: Vec<u8>, metadata: &str, expiry| {
            field(KvRequestV1::Put { key: "a".into(), value, metadata: Some(metadata.to_owned()), expiry })
        };
        assert_eq!(check_put(vec![0; VALUE_BYTES_MAX], "1", Some(ExpiryV1::After(60))), None);
        assert_eq!(check_put(vec![0; VALUE_BYTES_MAX + 1], "1", None).as_deref(), Some("value"));
        assert_eq!(check_put(vec![], "no json", None).as_deref(), Some("metadata"));
        assert_eq!(check_put(vec![], &format!("{:?}", "m".repeat(1_024)), None).as_deref(), Some("metadata"));
        assert_eq!(check_put(vec![], "1", Some(ExpiryV1::After(59))).as_deref(), Some("expiration_ttl"));
        assert_eq!(check_put(vec![], "1", Some(ExpiryV1::At(NOW_MS / 1_000))).as_deref(), Some("expiration"));
        let list = |limit| field(KvRequestV1::List { prefix: String::new(), after: None, limit });
        assert_eq!((list(1_000), list(0).as_deref(), list(1_001).as_deref()), (None, Some("limit"), Some("limit")));
    }
}
