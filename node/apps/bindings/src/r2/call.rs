//! Parses a call of an R2 binding, and checks its limits.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::error::R2Error;
use super::limits::*;
use super::object::{Field, HttpFields, Object, StorageClass};
use super::select::{Condition, RangeRequest};

const INCLUDE_HTTP: u16 = 0;
const INCLUDE_CUSTOM: u16 = 1;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Operation {
    Head,
    Get,
    Put,
    List,
    Delete,
    CreateMultipartUpload,
    UploadPart,
    CompleteMultipartUpload,
    AbortMultipartUpload,
    #[default]
    #[serde(other)]
    Unknown,
}

/// The arguments of all operations.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Call {
    pub method: Operation,
    #[serde(rename = "object")]
    pub key: String,
    objects: Option<Vec<String>>,
    pub only_if: Condition,
    range: RangeRequest,
    range_header: Option<String>,
    http_fields: HttpFields,
    custom_fields: Vec<Field>,
    storage_class: Option<String>,
    ssec: Option<IgnoredAny>,
    /// In base64. The other digests are in hexadecimal.
    pub md5: Option<String>,
    pub sha1: Option<String>,
    pub sha256: Option<String>,
    pub sha384: Option<String>,
    pub sha512: Option<String>,
    pub upload_id: String,
    pub part_number: u32,
    /// Sorted by number.
    pub parts: Vec<Part>,
    limit: Option<u32>,
    pub prefix: String,
    pub delimiter: String,
    pub cursor: String,
    pub start_after: String,
    include: Vec<u16>,
    /// Whether metadata that a listing does not include is empty, as in Miniflare, instead of absent.
    #[serde(skip)]
    pub lists_empty_metadata: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Part {
    #[serde(rename = "part")]
    pub number: u32,
    pub etag: String,
}

impl Call {
    pub(super) fn parse(json: &[u8]) -> Result<Self, R2Error> {
        // workerd encodes a lone surrogate as invalid UTF-8.
        let json = String::from_utf8_lossy(json);
        let mut call: Call = serde_json::from_str(&json).map_err(|_| R2Error::Argument("malformed arguments"))?;
        if call.ssec.is_some() {
            return Err(R2Error::Argument("ssecKey is not supported"));
        }
        if call.keys().len() > KEYS_MAX || !(1..=KEYS_MAX).contains(&call.limit()) {
            return Err(R2Error::KeyCount);
        }
        // No object has the empty key, but apps that take keys from the URL's path request it for `/`.
        match call.method {
            Operation::Get | Operation::Head if call.key.is_empty() => return Err(R2Error::NoObject),
            Operation::Delete => {
                call.objects = Some(call.keys().iter().filter(|key| !key.is_empty()).cloned().collect())
            }
            _ => {}
        }
        if call.method != Operation::List && call.keys().iter().any(|key| !(1..=KEY_BYTES_MAX).contains(&key.len())) {
            return Err(R2Error::KeyLength);
        }
        // Such an object could not be read: workerd puts the key of `get` in a header, where HTTP forbids this character.
        if call.key.contains('\x7f') {
            return Err(R2Error::DeleteCharacter);
        }
        if [&call.prefix, &call.delimiter, &call.start_after].iter().any(|text| text.len() > KEY_BYTES_MAX) {
            return Err(R2Error::KeyLength);
        }
        let http_bytes: usize =
            call.http_fields.by_header().iter().flat_map(|(_, text)| &**text).map(String::len).sum();
        let custom_bytes: usize = call.custom_fields.iter().map(|field| field.name.len() + field.value.len()).sum();
        if http_bytes + custom_bytes > METADATA_BYTES_MAX {
            return Err(R2Error::MetadataTooLarge);
        }
        call.check_parts()?;
        Ok(call)
    }

    fn check_parts(&mut self) -> Result<(), R2Error> {
        self.parts.sort_unstable_by_key(|part| part.number);
        let is_number = |number| (1..=PARTS_MAX).contains(&number);
        let is_valid = match self.method {
            Operation::UploadPart => is_number(self.part_number),
            Operation::CompleteMultipartUpload => {
                let is_repeated = self.parts.windows(2).any(|pair| pair[0].number == pair[1].number);
                !self.parts.is_empty() && !is_repeated && self.parts.iter().all(|part| is_number(part.number))
            }
            _ => true,
        };
        if is_valid { Ok(()) } else { Err(R2Error::InvalidPart) }
    }

    /// The keys to delete, or the only key of another operation.
    pub(super) fn keys(&self) -> &[String] {
        self.objects.as_deref().unwrap_or(std::slice::from_ref(&self.key))
    }

    pub(super) fn range(&self) -> RangeRequest {
        self.range_header.as_deref().and_then(RangeRequest::from_header).unwrap_or(self.range)
    }

    pub(super) fn limit(&self) -> usize {
        self.limit.map_or(KEYS_MAX, |limit| limit as usize)
    }

    pub(super) fn includes_metadata(&self) -> bool {
        !self.include.is_empty()
    }

    /// Removes the metadata that a listing does not include.
    pub(super) fn listed(&self, object: Object) -> Object {
        let http_fields = object.http_fields.filter(|_| self.include.contains(&INCLUDE_HTTP));
        let custom_fields = object.custom_fields.filter(|_| self.include.contains(&INCLUDE_CUSTOM));
        Object {
            http_fields: http_fields.or_else(|| self.lists_empty_metadata.then(HttpFields::default)),
            custom_fields: custom_fields.or_else(|| self.lists_empty_metadata.then(Vec::new)),
            ..object
        }
    }

    /// The key and metadata of the object that this call creates.
    pub(super) fn new_object(&self) -> Result<Object, R2Error> {
        let storage_class = match self.storage_class.as_deref() {
            None | Some("" | "Standard") => StorageClass::Standard,
            Some("InfrequentAccess") => StorageClass::InfrequentAccess,
            Some(_) => return Err(R2Error::Argument("storageClass must be Standard or InfrequentAccess")),
        };
        Ok(Object {
            key: self.key.clone(),
            http_fields: Some(self.http_fields.clone()),
            custom_fields: Some(self.custom_fields.clone()),
            storage_class,
            ..Object::default()
        })
    }
}
