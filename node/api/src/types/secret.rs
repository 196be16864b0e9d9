//! Secrets: values that machines read as files, and that no answer of the API contains.

use fabric::model::{InlineFile, SECRET_BYTES_MAX};
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// A secret, without its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Secret {
    /// Its name, unique among the tenant's secrets.
    pub name: String,
    /// Number of its present value.
    pub version: u64,
    /// Numbers of earlier values that are kept: something named them when the present one came.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<u64>,
    /// What uses it, such as `service web` or `machine db`.
    pub used_by: Vec<String>,
    /// When it was made.
    pub created_ms: u64,
    /// When it got its present value.
    pub changed_ms: u64,
    /// Its revision, as in the ETag.
    pub revision: u64,
}

/// A value for a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetSecret {
    /// The value, at most 64 KiB.
    pub value: String,
    /// `value` has the bytes in hexadecimal digits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hex: bool,
}

impl SetSecret {
    /// The request for these bytes: as text, or in hexadecimal digits if they are no text.
    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        match String::from_utf8(bytes) {
            Ok(value) => SetSecret { value, hex: false },
            Err(error) => {
                let value = error.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
                SetSecret { value, hex: true }
            }
        }
    }

    /// The bytes.
    ///
    /// # Errors
    /// `invalid`, which does not repeat the value.
    pub fn bytes(&self) -> Result<Vec<u8>, Failure> {
        let file = InlineFile { path: String::new(), read_only: true, mode: 0, uid: 0, gid: 0, hex: self.hex };
        let invalid = |value: String, rule: &str| Failure::invalid("value", value, rule);
        let bytes = file.content(&self.value);
        let bytes = bytes.ok_or_else(|| invalid("...".to_owned(), "with hex: two hexadecimal digits for each byte"))?;
        match bytes.len() {
            1..=SECRET_BYTES_MAX => Ok(bytes),
            length => Err(invalid(format!("{length} bytes"), "1 byte to 64 KiB")),
        }
    }
}

/// What became of a change of the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct RotatedSecrets {
    /// Number of the key with which all secrets are encrypted now.
    pub key: u64,
    /// Values that were encrypted again.
    pub values: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_value_may_be_binary() {
        for bytes in [b"two words\n".to_vec(), vec![0, 255, 7]] {
            let sent = SetSecret::from_bytes(bytes.clone());
            assert_eq!((sent.hex, sent.bytes().unwrap()), (bytes[0] == 0, bytes));
        }
        let long = SetSecret::from_bytes(vec![b'x'; SECRET_BYTES_MAX + 1]).bytes().unwrap_err();
        assert!(long.refusal.message.contains("64 KiB"), "{long}");
        let odd = SetSecret { value: "hunter2".into(), hex: true }.bytes().unwrap_err();
        assert!(!format!("{odd:?}").contains("hunter2"), "it is no word for an error");
        assert!(SetSecret::from_bytes(vec![]).bytes().is_err());
    }
}
