//! Messages between replicas.

use fabric::model::Name;
use fabric::wire::{self, Readable, Record};
use fabric::{Refusal, RpcKind, records};
use rkyv::{Archive, Deserialize, Serialize};

use crate::digest::{KeyVersionV1, RangeV1};
use crate::entry::{EntryHeaderV1, EntryV1};

/// Sends entries to be merged; the response is empty.
pub(crate) const PUSH: RpcKind = 342;
/// Compares checksums, of stores or of ranges of keys.
pub(crate) const COMPARE: RpcKind = 343;
/// Compares keys one by one.
pub(crate) const EXCHANGE: RpcKind = 344;
/// Requests a [`HistoryStartV1`]; the request is empty.
pub(crate) const HISTORY_START: RpcKind = 966;

/// The request of `PUSH`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PushV1 {
    pub store: String,
    pub entries: Vec<EntryV1>,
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
        Refusal::new("garbled", error.to_string())
            .hint("check that all nodes run the same version: smartnode node list")
    })
}
