//! Secrets: values that machines read as files and that the API never returns.

use data_encoding::HEXLOWER;
use fabric::model::{InlineFile, SECRET_BYTES_MAX};
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// A secret, without its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Secret {
    /// Secret name, unique within the tenant.
    pub name: String,
    /// Current version.
    pub version: u64,
    /// Earlier versions, retained because they were still referenced at the last update.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<u64>,
    /// In a dry run that would change the value, the earlier versions that have the new value. Absent if they could
    /// not be compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matching_versions: Option<Vec<u64>>,
    /// Resources that use the secret, such as `service web` or `machine db`.
    pub used_by: Vec<String>,
    /// Creation time.
    pub created_ms: u64,
    /// When the value last changed.
    pub changed_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
}

/// A value for a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetSecret {
    /// The value, at most 64 KiB.
    pub value: String,
    /// Whether `value` is hex-encoded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hex: bool,
}

impl std::fmt::Debug for SetSecret {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("SetSecret").finish_non_exhaustive()
    }
}

impl SetSecret {
    /// Encodes the bytes as text, or as hex if they are not UTF-8.
    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        match String::from_utf8(bytes) {
            Ok(value) => SetSecret { value, hex: false },
            Err(error) => {
                let value = HEXLOWER.encode(error.as_bytes());
                SetSecret { value, hex: true }
            }
        }
    }

    /// Decodes the value. Errors never include it.
    pub fn decode(&self) -> Result<Vec<u8>, Failure> {
        let file = InlineFile { path: String::new(), read_only: true, mode: 0, uid: 0, gid: 0, hex: self.hex };
        let invalid = |value: String, rule: &str| Failure::invalid("value", value, rule);
        let bytes = file.decode_content(&self.value);
        let bytes =
            bytes.ok_or_else(|| invalid("...".to_owned(), "two hexadecimal digits per byte when hex is set"))?;
        match bytes.len() {
            1..=SECRET_BYTES_MAX => Ok(bytes),
            length => Err(invalid(format!("{length} bytes"), "1 byte to 64 KiB")),
        }
    }
}

/// The result of a key rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RotatedSecrets {
    /// Number of the key that now encrypts all secrets.
    pub key: u64,
    /// Number of re-encrypted values.
    pub values: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_value_may_be_binary() {
        for bytes in [b"two words\n".to_vec(), vec![0, 255, 7]] {
            let sent = SetSecret::from_bytes(bytes.clone());
            assert_eq!((sent.hex, sent.decode().unwrap()), (bytes[0] == 0, bytes));
        }
        let long = SetSecret::from_bytes(vec![b'x'; SECRET_BYTES_MAX + 1]).decode().unwrap_err();
        assert!(long.refusal.message.contains("64 KiB"), "{long}");
        let odd = SetSecret { value: "hunter2".into(), hex: true }.decode().unwrap_err();
        assert!(!format!("{odd:?}").contains("hunter2"), "the error must not contain the secret");
        assert!(SetSecret::from_bytes(vec![]).decode().is_err());
    }
}
