//! The fields of OCI manifests and indexes that pulls and imports read. Other fields are ignored.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// A list of images, usually one for each platform.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ImageIndex {
    /// The images, or nested indexes.
    pub manifests: Vec<Descriptor>,
}

/// The blobs of one image.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ImageManifest {
    pub config: Descriptor,
    /// The layers, lowest first.
    pub layers: Vec<Descriptor>,
}

/// A reference to a blob by its content.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// The blob's format.
    pub media_type: String,
    /// `ALGORITHM:HASH`. Validated on input, because it becomes part of URLs and paths.
    #[serde(deserialize_with = "digest")]
    pub digest: String,
    /// The blob's length in bytes.
    pub size: u64,
    /// Metadata, such as the image's name in an OCI layout.
    pub annotations: Option<BTreeMap<String, String>>,
    /// The image's platform. Set only on the entries of an index.
    pub platform: Option<ImagePlatform>,
}

/// An operating system and CPU architecture, named as in Go's `GOOS` and `GOARCH`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ImagePlatform {
    /// For example `linux`.
    pub os: String,
    /// For example `arm`.
    pub architecture: String,
    /// For example `v7`.
    pub variant: Option<String>,
}

/// The number of hexadecimal digits in a hash, if the algorithm is supported.
pub(crate) fn hash_digits(algorithm: &str) -> Option<usize> {
    match algorithm {
        "sha256" => Some(64),
        "sha384" => Some(96),
        "sha512" => Some(128),
        _ => None,
    }
}

/// Checks digest syntax. Unknown algorithms are accepted, because an index may use one for an image that is not being
/// pulled.
fn is_digest(text: &str) -> bool {
    let Some((algorithm, hash)) = text.split_once(':') else { return false };
    if let Some(digits) = hash_digits(algorithm) {
        return hash.len() == digits && hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    }
    let is_word = |word: &str, symbols: &str| {
        !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || symbols.contains(c))
    };
    algorithm.split(['+', '.', '_', '-']).all(|part| is_word(part, "")) && is_word(hash, "=_-")
}

fn digest<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?;
    if !is_digest(&text) {
        return Err(D::Error::custom("invalid digest: expected ALGORITHM:HASH, such as sha256: and 64 hex digits"));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(digest: &str) -> bool {
        let json = format!(r#"{{"mediaType":"x","size":1,"annotations":null,"digest":"{digest}"}}"#);
        serde_json::from_str::<Descriptor>(&json).is_ok()
    }

    #[test]
    fn digests_cannot_escape_from_a_path_or_url() {
        assert!(accepts(&format!("sha256:{}", "0f".repeat(32))));
        assert!(accepts("future+b64:Ab_c="));
        let traversal = format!("sha256:{}x", "../".repeat(21));
        for invalid in ["", "sha256", "sha256:0f", "..:x", "x:..", "x:a/b", "x:a?b", ":x", "x:", &traversal] {
            assert!(!accepts(invalid), "{invalid}");
        }
    }
}
