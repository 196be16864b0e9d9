//! Encodes an update as its differences from the sender's previous update. A change in resource usage alters little
//! more than the signatures. No IO.
//!
//! ```text
//! checksum of the previous update u64, then any number of: offset u16, length u8, bytes
//! ```

use super::envelope::Input;

const RUN_HEADER_BYTES: usize = 3;

pub(super) fn checksum(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*blake3::hash(bytes).as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

/// Returns `None` if the lengths differ or the patch would save nothing.
pub(super) fn encode(old: &[u8], new: &[u8]) -> Option<Vec<u8>> {
    if old.len() != new.len() {
        return None;
    }
    let mut patch = checksum(old).to_le_bytes().to_vec();
    let mut changed = (0..new.len()).filter(|at| old[*at] != new[*at]).peekable();
    while let Some(start) = changed.next() {
        let mut end = start + 1;
        while let Some(at) = changed.next_if(|at| *at <= end + RUN_HEADER_BYTES && *at < start + usize::from(u8::MAX)) {
            end = at + 1;
        }
        patch.extend_from_slice(&u16::try_from(start).ok()?.to_le_bytes());
        patch.push((end - start) as u8);
        patch.extend_from_slice(&new[start..end]);
    }
    (patch.len() < new.len()).then_some(patch)
}

/// Returns `None` if the patch is malformed or belongs to another update.
pub(super) fn apply(mut update: Vec<u8>, patch: &[u8]) -> Option<Vec<u8>> {
    let mut input = Input(patch);
    if input.u64().ok()? != checksum(&update) {
        return None;
    }
    while !input.0.is_empty() {
        let (start, length) = (usize::from(input.u16().ok()?), usize::from(input.u8().ok()?));
        update.get_mut(start..start + length)?.copy_from_slice(input.bytes(length).ok()?);
    }
    Some(update)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_restores_the_update_and_damaged_ones_are_rejected() {
        let (old, mut new) = (vec![0_u8; 900], vec![0_u8; 900]);
        (new[1], new[3]) = (7, 8);
        new[600..].fill(9);
        let patch = encode(&old, &new).unwrap();
        assert_eq!(patch[8..17], [1, 0, 3, 7, 0, 8, 88, 2, 255]);
        assert_eq!(apply(old.clone(), &patch).unwrap(), new);
        assert_eq!(apply(new.clone(), &patch), None, "another base");
        assert_eq!(apply(old.clone(), &patch[..20]), None, "truncated");
        assert_eq!(apply(old.clone(), &[&patch[..], &[255, 255, 1, 0]].concat()), None, "out of bounds");
        assert_eq!((encode(&old, &new[1..]), encode(&old, &[1; 900])), (None, None));
    }
}
