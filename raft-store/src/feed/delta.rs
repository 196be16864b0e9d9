//! The wire format of deltas: a header, the removed records, and the added or changed records. Both sides use the
//! encoding of the whole data, so a new record type needs no second codec.

use fabric::records;
use fabric::wire::{self, WireError};
use rkyv::{Archive, Deserialize, Serialize};

use super::Frames;
use crate::snapshot::{CaKeys, Reader, to_records};
use crate::state::{State, StateDelta};

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeltaHeadV1 {
    removed_bytes: u64,
}

records!(DeltaHeadV1 = (840, 1));

/// The content of a feed response.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Update<'a> {
    Unchanged,
    Whole(&'a [u8]),
    Delta { removed: &'a [u8], added: &'a [u8] },
}

impl<'a> Update<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self, WireError> {
        let mut frames = Frames(bytes);
        let Some(first) = frames.next() else { return Ok(Update::Unchanged) };
        match wire::decode::<DeltaHeadV1>(first?) {
            Ok(head) => {
                let (removed, added) = frames.0.split_at_checked(head.removed_bytes as usize).ok_or(WireError::Body)?;
                Ok(Update::Delta { removed, added })
            }
            Err(WireError::Type { .. }) => Ok(Update::Whole(bytes)),
            Err(error) => Err(error),
        }
    }
}

pub(super) fn encode_delta(removed: &[u8], added: &[u8]) -> Vec<u8> {
    let head = wire::encode(&DeltaHeadV1 { removed_bytes: removed.len() as u64 });
    [head.as_slice(), removed, added].concat()
}

/// Encodes the difference between two states, without private keys and secret values.
pub(crate) fn encode_state_delta(old: &State, new: &State) -> Vec<u8> {
    let delta = StateDelta::between(old, new);
    let (mut removed, mut added) = (wire::encode(&delta.summary), Vec::new());
    for (out, state) in [(&mut removed, &delta.removed), (&mut added, &delta.added)] {
        for frame in to_records(state, CaKeys::Without) {
            out.extend(frame);
        }
    }
    encode_delta(&removed, &added)
}

/// Returns the state that results from `update`; `None` if the update is invalid.
pub(crate) fn update_state(base: Option<&State>, update: Update<'_>) -> Option<State> {
    match update {
        Update::Unchanged => base.cloned(),
        Update::Whole(bytes) => read_records(bytes)?.finish().ok(),
        Update::Delta { removed, added } => {
            let mut frames = Frames(removed);
            let summary = wire::decode(frames.next()?.ok()?).ok()?;
            let removed = read_records(frames.0)?.into_records().ok()?;
            let added = read_records(added)?.into_records().ok()?;
            Some(base?.with_delta(&StateDelta { summary, removed, added }))
        }
    }
}

fn read_records(bytes: &[u8]) -> Option<Reader> {
    let mut reader = Reader::default();
    for frame in Frames(bytes) {
        reader.push(frame.ok()?).ok()?;
    }
    Some(reader)
}
