//! Messages that avoid chitchat rounds, whose digests list every node. No IO.
//!
//! ```text
//! checksum: 1, checksum u64
//! update:   2, generation u64, then the state and an optional supplement, each as version u64, length u16, bytes
//! patch:    3, then an update as encoded by `patch`
//! ```
//!
//! No chitchat message starts with these bytes.

use chitchat::{DeletionStatus, VersionedValue};

use super::envelope::{EnvelopeError, Input};
use super::statement::{hex, unhex};
use super::{KEY, patch, supplement};
use crate::limits::GOSSIP_STATE_BYTES_MAX;

const CHECKSUM: u8 = 1;
const UPDATE: u8 = 2;
const PATCH: u8 = 3;
/// Exceeds the largest update, since a patch is always smaller than its update.
const PATCH_BYTES_MAX: usize = 3 * GOSSIP_STATE_BYTES_MAX;
const KEYS: [&str; 2] = [KEY, supplement::KEY];

pub(super) type Values = Vec<(String, VersionedValue)>;

#[derive(Debug)]
pub(super) enum Notice {
    /// Covers the versions that the sender has of all active nodes. A receiver that disagrees starts a round.
    Checksum(u64),
    /// The sender's own values.
    Update { generation: u64, values: Values },
    /// Changes to the sender's previous update. A receiver that lacks that update starts a round.
    Patch(Vec<u8>),
}

pub(super) fn encode_checksum(checksum: u64) -> Vec<u8> {
    [&[CHECKSUM][..], &checksum.to_le_bytes()].concat()
}

/// Returns `None` until the node has published a state.
pub(super) fn encode_update(own: &chitchat::NodeState) -> Option<Vec<u8>> {
    own.get(KEY)?;
    let mut out = vec![UPDATE];
    out.extend_from_slice(&own.chitchat_id().generation_id.to_le_bytes());
    for value in KEYS.iter().filter_map(|key| own.get_versioned(key)) {
        let bytes = unhex(&value.value)?;
        out.extend_from_slice(&value.version.to_le_bytes());
        out.extend_from_slice(&u16::try_from(bytes.len()).ok()?.to_le_bytes());
        out.extend_from_slice(&bytes);
    }
    Some(out)
}

pub(super) fn encode_patch(previous: &[u8], update: &[u8]) -> Option<Vec<u8>> {
    Some([&[PATCH][..], &patch::encode(previous, update)?[..]].concat())
}

/// The values that result from patching the sender's `entry`. A patch cannot change the generation.
pub(super) fn patched_values(entry: &chitchat::NodeState, changes: &[u8]) -> Option<Values> {
    match decode(&patch::apply(encode_update(entry)?, changes)?).ok()?? {
        Notice::Update { generation, values } if generation == entry.chitchat_id().generation_id => Some(values),
        _ => None,
    }
}

/// Returns `None` for a message of another kind.
pub(super) fn decode(message: &[u8]) -> Result<Option<Notice>, EnvelopeError> {
    let mut input = Input(message);
    let notice = match input.u8()? {
        CHECKSUM => Notice::Checksum(input.u64()?),
        UPDATE => Notice::Update { generation: input.u64()?, values: decode_values(&mut input)? },
        PATCH if input.0.len() > PATCH_BYTES_MAX => return Err(EnvelopeError::InvalidValue),
        PATCH => Notice::Patch(std::mem::take(&mut input.0).to_vec()),
        _ => return Ok(None),
    };
    if input.0.is_empty() { Ok(Some(notice)) } else { Err(EnvelopeError::Trailing) }
}

fn decode_values(input: &mut Input<'_>) -> Result<Values, EnvelopeError> {
    let mut values = Values::new();
    for key in KEYS {
        let (version, length) = (input.u64()?, usize::from(input.u16()?));
        // chitchat panics when it forwards a huge value, or two with the same version.
        if length > GOSSIP_STATE_BYTES_MAX || values.iter().any(|(_, other)| other.version == version) {
            return Err(EnvelopeError::InvalidValue);
        }
        let value = hex(input.bytes(length)?);
        values.push((key.to_owned(), VersionedValue { value, version, status: DeletionStatus::Set }));
        if input.0.is_empty() {
            break;
        }
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_has_a_fixed_format_and_damaged_ones_are_rejected() {
        let mut own = chitchat::NodeState::for_test();
        own.set(supplement::KEY, "0b");
        assert_eq!(encode_update(&own), None);
        own.set(KEY, "a0");
        let update = encode_update(&own).unwrap();
        assert_eq!(hex(&update), concat!("020000000000000000", "02000000000000000100a0", "010000000000000001000b"));
        assert!(matches!(decode(&update), Ok(Some(Notice::Update { values, .. })) if values[1].1.value == "0b"));
        let with_byte = |at: usize, byte: u8| [&update[..at], &[byte], &update[at + 1..]].concat();
        assert_eq!(decode(&with_byte(9, 1)).err(), Some(EnvelopeError::InvalidValue), "equal versions");
        assert_eq!(decode(&with_byte(18, 255)).err(), Some(EnvelopeError::InvalidValue), "oversized");
        assert_eq!(decode(&update[..25]).err(), Some(EnvelopeError::Truncated));
        assert_eq!(decode(&[&update[..], &[0]].concat()).err(), Some(EnvelopeError::Trailing));
    }
}
