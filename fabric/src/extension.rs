//! Extension fields: fields added to a record after its first release.
//!
//! rkyv has no schema evolution, so the archive of a released record never changes. Extension fields follow it in a
//! separate frame that holds a JSON map:
//!
//! - Unknown map entries are preserved and forwarded.
//! - The frame is written only if an extension field has a non-default value. Otherwise the bytes match the base format
//!   exactly, so older versions can read them and a node can be downgraded.
//! - The encoding is canonical across versions: keys are sorted and defaults are omitted.
//!
//! `docs/development/extending.md` shows how to add a field.

mod nested;

use rkyv::{Archive, Deserialize, Serialize};
use serde::de::DeserializeOwned;

use crate::records;
use crate::wire::{self, HEADER_BYTES, Readable, Record, WireError};

pub use nested::WithExtension;

/// The extension fields of the preceding record.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ExtensionV1 {
    /// A JSON map.
    pub fields: Vec<u8>,
}
records!(ExtensionV1 = (3, 1));

/// A record with extension fields.
pub trait Extensible: Record {
    /// The extension fields. Fields with default values must be omitted from the JSON.
    type Extension: serde::Serialize + DeserializeOwned + Default + PartialEq;

    /// Returns `None` if this value cannot hold extension fields.
    fn extension(&self) -> Option<&Self::Extension>;

    fn extension_mut(&mut self) -> Option<&mut Self::Extension>;

    /// Whether any extension field has a non-default value.
    fn is_extended(&self) -> bool {
        self.extension().is_some_and(|extension| *extension != Self::Extension::default())
    }

    /// Encodes the frame that follows the record's frame. Returns `None` if all extension fields have default values.
    fn extension_frame(&self) -> Option<Vec<u8>> {
        let extension = self.extension().filter(|_| self.is_extended())?;
        // Convert to a JSON value first, which sorts the map keys.
        let map = serde_json::to_value(extension).expect("a map with string keys serializes to JSON");
        Some(wire::encode(&ExtensionV1 { fields: map.to_string().into_bytes() }))
    }

    /// Decodes the extension frame into this record.
    ///
    /// # Errors
    /// Fails if the frame is corrupt or the record cannot hold extension fields.
    fn decode_extension(&mut self, frame: &[u8]) -> Result<(), WireError> {
        let ExtensionV1 { fields } = wire::decode(frame)?;
        let target = self.extension_mut().ok_or(WireError::Body)?;
        *target = serde_json::from_slice(&fields).map_err(|_| WireError::Body)?;
        Ok(())
    }
}

/// Implements [`Extensible`] for a record that always has its extension fields, at the given path.
#[macro_export]
macro_rules! extensible {
    ($record:ty, $($field:ident).+ : $extension:ty) => {
        impl $crate::extension::Extensible for $record {
            type Extension = $extension;

            fn extension(&self) -> Option<&$extension> {
                Some(&self.$($field).+)
            }

            fn extension_mut(&mut self) -> Option<&mut $extension> {
                Some(&mut self.$($field).+)
            }
        }
    };
}

/// Encodes the record's frame, followed by its extension frame, if any.
pub fn encode<T: Extensible>(record: &T) -> Vec<u8> {
    let mut out = wire::encode(record);
    out.extend(record.extension_frame().unwrap_or_default());
    out
}

/// Decodes the output of [`encode`].
pub fn decode<T: Extensible>(bytes: &[u8]) -> Result<T, WireError>
where
    T::Archived: Readable<T>,
{
    let length = match bytes.first_chunk::<HEADER_BYTES>().map(wire::frame_bytes) {
        Some(Ok(length)) if length < bytes.len() => length,
        // There is no extension frame, or the header is invalid. `wire::decode` handles both cases.
        _ => return wire::decode(bytes),
    };
    let (base, extension) = bytes.split_at(length);
    let mut record: T = wire::decode(base)?;
    record.decode_extension(extension)?;
    Ok(record)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rkyv::with::Skip;
    use serde_json::{Value, json};

    use super::*;

    /// The base format of `ExtendedV1`.
    #[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq)]
    struct BaseV1 {
        name: String,
        size: u64,
    }

    #[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq)]
    struct ExtendedV1 {
        name: String,
        size: u64,
        #[rkyv(with = Skip)]
        extension: TestExtension,
    }

    #[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
    #[serde(default)]
    struct TestExtension {
        #[serde(skip_serializing_if = "String::is_empty")]
        colour: String,
        #[serde(flatten)]
        unknown: BTreeMap<String, Value>,
    }

    records!(BaseV1 = (98, 1), ExtendedV1 = (98, 1));

    impl Extensible for ExtendedV1 {
        type Extension = TestExtension;
        fn extension(&self) -> Option<&TestExtension> {
            Some(&self.extension)
        }
        fn extension_mut(&mut self) -> Option<&mut TestExtension> {
            Some(&mut self.extension)
        }
    }

    fn record(extension: TestExtension) -> ExtendedV1 {
        ExtendedV1 { name: "chair".into(), size: 4, extension }
    }

    #[test]
    fn default_extension_encodes_as_the_base_format() {
        let bytes = encode(&record(TestExtension::default()));
        assert_eq!(bytes, wire::encode(&BaseV1 { name: "chair".into(), size: 4 }));
        assert_eq!(decode::<ExtendedV1>(&bytes), Ok(record(TestExtension::default())));
    }

    #[test]
    fn unknown_fields_survive_a_round_trip() {
        let unknown = BTreeMap::from([("weight".to_owned(), json!({"b": 1, "a": [2]}))]);
        let extended = record(TestExtension { colour: "red".into(), unknown });
        let bytes = encode(&extended);
        assert_eq!(decode::<ExtendedV1>(&bytes), Ok(extended));
        let text = br#"{"colour":"red","weight":{"a":[2],"b":1}}"#;
        assert!(bytes.windows(text.len()).any(|window| window == text), "sorted at every depth");
    }

    #[test]
    fn corruption_in_either_frame_is_detected() {
        let bytes = encode(&record(TestExtension { colour: "red".into(), ..TestExtension::default() }));
        for at in [60, bytes.len() - 1] {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            assert_eq!(decode::<ExtendedV1>(&bad), Err(WireError::Checksum));
        }
        assert!(decode::<ExtendedV1>(&bytes[..bytes.len() - 1]).is_err());
        assert!(decode::<ExtendedV1>(&[&bytes[..], &bytes[..]].concat()).is_err());
        let list = wire::encode(&ExtensionV1 { fields: b"[1]".to_vec() });
        assert_eq!(record(TestExtension::default()).decode_extension(&list), Err(WireError::Body));
    }
}
