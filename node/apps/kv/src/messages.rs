//! Messages between replicas.

use fabric::model::Name;
use fabric::wire::{self, Readable, Record};
use fabric::{Code, Refusal, RpcKind, records};
use rkyv::{Archive, Deserialize, Serialize};

use crate::digest::{KeyVersionV1, RangeV1};
use crate::entry::{EntryHeaderV1, EntryV1};
use crate::limits::SMALL_VALUE_BYTES_MAX;

/// Sends entries to be merged; the response is empty.
pub(crate) const PUSH: RpcKind = 342;
/// Compares checksums, of stores or of ranges of keys.
pub(crate) const COMPARE: RpcKind = 343;
/// Compares keys one by one.
pub(crate) const EXCHANGE: RpcKind = 344;
/// Requests a [`HistoryStartV1`]; the request is empty.
pub(crate) const HISTORY_START: RpcKind = 966;
/// Like [`PUSH`], for one entry with a large value: see [`PushV1::encode_large`].
pub(crate) const PUSH_LARGE: RpcKind = 1412;
/// Requests one entry with its value. The response has the form of a [`PUSH_LARGE`].
pub(crate) const FETCH_LARGE: RpcKind = 1413;
/// Checks whether another site would accept a [`PUSH_LARGE`]. The request is a [`PushV1`] without the value.
pub(crate) const OFFER_LARGE: RpcKind = 1414;
/// Controls a peer's copy of an import; the response is empty.
pub(crate) const IMPORT_COPY: RpcKind = 1417;

/// Whether a message of this kind, or its response, may exceed a frame.
pub fn is_large_kind(kind: RpcKind) -> bool {
    matches!(kind, PUSH_LARGE | FETCH_LARGE)
}

/// The request of `PUSH`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PushV1 {
    pub store: String,
    pub entries: Vec<EntryV1>,
}

/// The request of `FETCH_LARGE`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct FetchV1 {
    pub store: String,
    pub key: String,
}

/// The request of `IMPORT_COPY`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImportCopyV1 {
    pub staging: String,
    pub step: ImportStepV1,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImportStepV1 {
    /// Keeps the staged keys that pushes deliver from now on.
    Begin,
    Renew,
    /// Has the time of the import's stamps.
    Commit(u64),
    /// Applies a committed copy, or discards any other.
    Finish,
}

/// In a backup, a part of the large value of the next [`PushV1`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ValuePartV1 {
    pub bytes: Vec<u8>,
}

/// Builds a message from a value, the frame of `record`, and the frame's length. The value is first, so it is not copied.
pub fn attach_value(mut value: Vec<u8>, record: &impl Record) -> Vec<u8> {
    let frame = wire::encode(record);
    value.reserve_exact(frame.len() + size_of::<u32>());
    value.extend_from_slice(&frame);
    value.extend_from_slice(&(frame.len() as u32).to_le_bytes());
    value
}

/// Reverses [`attach_value`].
pub fn detach_value<T: Record>(mut message: Vec<u8>) -> Result<(Vec<u8>, T), Refusal>
where
    T::Archived: Readable<T>,
{
    let split = message.split_last_chunk::<4>();
    let split = split.and_then(|(rest, length)| {
        rest.split_at_checked(rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?)
    });
    let (value, frame) = split.unwrap_or_default();
    let (length, record) = (value.len(), decode_message(frame)?);
    message.truncate(length);
    Ok((message, record))
}

impl PushV1 {
    /// Removes the value of the last entry if it is large. No other entry may have such a value.
    fn take_large_value(&mut self) -> Vec<u8> {
        let last = self.entries.last_mut().filter(|entry| entry.head.is_large());
        last.and_then(|entry| entry.value.take()).unwrap_or_default()
    }

    /// Gives the last entry its large value, which is empty if it has none. Returns whether the two match.
    #[must_use]
    pub fn set_large_value(&mut self, value: Vec<u8>) -> bool {
        let Some(entry) = self.entries.last_mut().filter(|entry| entry.head.is_large()) else {
            return value.is_empty();
        };
        let is_match = entry.head.length.is_some_and(|length| length as usize == value.len());
        entry.value = Some(value);
        is_match
    }

    pub(crate) fn encode_large(mut self) -> Vec<u8> {
        attach_value(self.take_large_value(), &self)
    }

    pub(crate) fn decode_large(message: Vec<u8>) -> Result<Self, Refusal> {
        let (value, mut push) = detach_value::<PushV1>(message)?;
        match push.set_large_value(value) {
            true => Ok(push),
            false => Err(Refusal::new(Code::Garbled, "a key-value entry does not match the length of its value")),
        }
    }

    /// The frames for a backup: any [`ValuePartV1`], and then the entries.
    pub fn into_frames(mut self) -> impl Iterator<Item = Vec<u8>> + Send {
        let (value, entries) = (self.take_large_value(), wire::encode(&self));
        let parts = (0..value.len()).step_by(SMALL_VALUE_BYTES_MAX).map(move |start| {
            let end = value.len().min(start + SMALL_VALUE_BYTES_MAX);
            wire::encode(&ValuePartV1 { bytes: value[start..end].to_vec() })
        });
        parts.chain([entries])
    }
}

/// Parses the tenant and name from a store id of the form `TENANT.CREATED_MS/NAME`.
pub fn parse_store_id(store: &str) -> Option<(Name, Name)> {
    let (owner, name) = store.split_once('/')?;
    Some((owner.split_once('.')?.0.parse().ok()?, name.parse().ok()?))
}

/// The checksum of a store.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StoreSumV1 {
    pub store: String,
    /// The sum of the key hashes.
    pub sum: u64,
}

/// The request of [`COMPARE`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CompareRequestV1 {
    /// All stores.
    Stores {
        /// The requester's stores.
        sums: Vec<StoreSumV1>,
        /// Whether the requester's replica has finished its initial sync.
        is_complete: bool,
    },
    /// The keys of one store.
    Ranges {
        store: String,
        /// All of the requester's ranges.
        ranges: Vec<RangeV1>,
    },
}

/// The response to [`COMPARE`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CompareResponseV1 {
    Stores {
        /// Names of the stores that differ.
        differing: Vec<String>,
        /// Whether the responder's replica has finished its initial sync.
        is_complete: bool,
    },
    /// Indexes of the ranges that differ.
    Ranges(Vec<u32>),
}

/// The request of [`EXCHANGE`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ExchangeRequestV1 {
    pub store: String,
    /// Exclusive lower bound of the key range. `None` starts at the first key.
    pub after: Option<String>,
    /// Inclusive upper bound of the key range. `None` continues to the last key.
    pub until: Option<String>,
    /// All of the requester's keys in this range.
    pub versions: Vec<KeyVersionV1>,
}

/// The response to [`EXCHANGE`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ExchangeResponseV1 {
    /// Entries that the requester lacks.
    pub entries: Vec<EntryV1>,
    /// Keys for which the requester has newer writes.
    pub wanted: Vec<String>,
    /// The last key compared if the message was full; `None` if the range is complete.
    pub cursor: Option<String>,
}

/// The response to [`HISTORY_START`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HistoryStartV1 {
    /// Unix milliseconds. `None` if the replica has never been complete.
    pub start_ms: Option<u64>,
}

records!(
    EntryHeaderV1 = (502, 1),
    PushV1 = (503, 1),
    CompareRequestV1 = (504, 1),
    CompareResponseV1 = (505, 1),
    ExchangeRequestV1 = (506, 1),
    ExchangeResponseV1 = (507, 1),
    HistoryStartV1 = (962, 1),
    FetchV1 = (1412, 1),
    ValuePartV1 = (1413, 1),
    ImportCopyV1 = (1416, 1),
);

/// Decodes a peer's message.
///
/// # Errors
/// `garbled` if the frame is not a valid message of this type.
pub(crate) fn decode_message<T: Record>(frame: &[u8]) -> Result<T, Refusal>
where
    T::Archived: Readable<T>,
{
    wire::decode(frame).map_err(|error| {
        Refusal::new(Code::Garbled, error.to_string())
            .hint("check that all nodes run the same version: smartnode node list")
    })
}
