//! Messages between replicas.

use fabric::model::Name;
use fabric::records;
use fabric::rpc::{Kind, Refusal};
use fabric::wire::{self, Readable, Record};
use rkyv::{Archive, Deserialize, Serialize};

use crate::digest::{KeyVersionV1, RangeV1};
use crate::entry::{EntryV1, HeadV1};

/// Sends entries to be merged; the answer is empty.
pub const PUSH: Kind = 342;
/// Compares checksums, of stores or of ranges of keys.
pub const COMPARE: Kind = 343;
/// Compares keys one by one.
pub const EXCHANGE: Kind = 344;

/// The request of [`PUSH`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PushV1 {
    /// The store.
    pub store: String,
    /// Some of its entries.
    pub entries: Vec<EntryV1>,
}

/// Tenant and name of a store, from its name among replicas: `TENANT.CREATED_MS/NAME`.
pub fn parse_store_id(store: &str) -> Option<(Name, Name)> {
    let (owner, name) = store.split_once('/')?;
    Some((owner.split_once('.')?.0.parse().ok()?, name.parse().ok()?))
}

/// The checksum of a store.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StoreSumV1 {
    /// Its name.
    pub store: String,
    /// The sum of its keys' marks.
    pub sum: u64,
}

/// The request of [`COMPARE`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CompareRequestV1 {
    /// All stores.
    Stores {
        /// The stores of the asking node.
        sums: Vec<StoreSumV1>,
        /// The replica of the asking node is complete.
        is_complete: bool,
    },
    /// The keys of one store.
    Ranges {
        /// The store.
        store: String,
        /// All ranges of the asking node.
        ranges: Vec<RangeV1>,
    },
}

/// The answer to [`COMPARE`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CompareResponseV1 {
    /// To `Stores`.
    Stores {
        /// Names of the stores that differ.
        differing: Vec<String>,
        /// The replica of the answering node is complete.
        is_complete: bool,
    },
    /// To `Ranges`: the indexes of those that differ.
    Ranges(Vec<u32>),
}

/// The request of [`EXCHANGE`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ExchangeRequestV1 {
    /// The store.
    pub store: String,
    /// Only keys after this one; none for the beginning.
    pub after: Option<String>,
    /// The last key; none for the end.
    pub until: Option<String>,
    /// All keys that the asking node has in this range.
    pub versions: Vec<KeyVersionV1>,
}

/// The answer to [`EXCHANGE`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ExchangeResponseV1 {
    /// Entries that the asking node lacks.
    pub entries: Vec<EntryV1>,
    /// Keys of which the asking node has later writes.
    pub wanted: Vec<String>,
    /// The last key that was compared, when the message was full; none when all were compared.
    pub cursor: Option<String>,
}

records!(
    HeadV1 = (502, 1),
    PushV1 = (503, 1),
    CompareRequestV1 = (504, 1),
    CompareResponseV1 = (505, 1),
    ExchangeRequestV1 = (506, 1),
    ExchangeResponseV1 = (507, 1),
);

/// Reads a peer's message.
///
/// # Errors
/// `garbled` when the frame holds no such message.
pub fn read<T: Record>(frame: &[u8]) -> Result<T, Refusal>
where
    T::Archived: Readable<T>,
{
    wire::decode(frame)
        .map_err(|error| Refusal::new("garbled", error.to_string()).hint("do all nodes run one version?"))
}
