//! The frame around every message and record: a fixed header and an rkyv body, checked before use.
//!
//! rkyv has no schema evolution (an added field can be silently misread). So the header names the type and its version
//! outside the archive, released types never change (`...V1`, `...V2`), and tests compare the bytes of old versions.
//! Fields that a record gains later follow it in a second frame: see [`crate::extension`].
//!
//! ```text
//! offset  0  magic "SMRT"          4 bytes
//!         4  protocol              u16 little endian
//!         6  type                  u16
//!         8  version of the type   u16
//!        10  reserved, zero        u16
//!        12  length of the body    u32
//!        16  blake3 of bytes 0..16 and the body   32 bytes
//!        48  body
//! ```

use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

use crate::limits::FRAME_BYTES_MAX;

/// First bytes of every frame.
pub const MAGIC: [u8; 4] = *b"SMRT";
/// Version of the header itself.
pub const PROTOCOL: u16 = 1;
/// Size of the frame header.
pub const HEADER_BYTES: usize = 48;

/// A frame decoding error.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum WireError {
    /// The input ends before the frame does.
    #[error("truncated frame: expected {need} bytes, found {have}")]
    Truncated {
        /// Number of bytes present.
        have: usize,
        /// Number of bytes expected.
        need: usize,
    },
    /// Not a smartnode frame.
    #[error("not a smartnode frame: invalid magic bytes {0:02x?}")]
    Magic([u8; 4]),
    /// The header was written by a newer version.
    #[error("unsupported frame protocol {0} (expected {PROTOCOL}); upgrade this node")]
    Protocol(u16),
    /// A different type, or an unsupported version.
    #[error("expected frame type {want_type} version {want_version}, found type {found_type} version {found_version}")]
    Type { found_type: u16, found_version: u16, want_type: u16, want_version: u16 },
    #[error("frame of {0} bytes exceeds the limit of {FRAME_BYTES_MAX} bytes")]
    TooLarge(usize),
    /// Bytes follow the body, or a reserved field is not zero.
    #[error("frame has trailing data or non-zero reserved bytes")]
    Trailing,
    #[error("frame checksum mismatch")]
    Checksum,
    /// The checksum is right, but the body is not a valid archive of the type.
    #[error("invalid frame body")]
    Body,
}

/// The serializer behind [`encode`].
pub type Serializer<'a> = HighSerializer<AlignedVec, ArenaHandle<'a>, rancor::Error>;

/// A type that can be encoded as a frame. Its `(TYPE, VERSION)` must be unique in the project and never reused.
/// docs/development/numbers.md lists the assigned numbers and the next free one.
pub trait Record: Archive + for<'a> Serialize<Serializer<'a>> {
    const TYPE: u16;
    const VERSION: u16;
}

/// An archive that can be validated and deserialized. Implemented for the archive of any [`Record`] whose fields
/// support both.
pub trait Readable<T>:
    for<'a> CheckBytes<HighValidator<'a, rancor::Error>> + Deserialize<T, HighDeserializer<rancor::Error>>
{
}
impl<T, A> Readable<T> for A where
    A: for<'a> CheckBytes<HighValidator<'a, rancor::Error>> + Deserialize<T, HighDeserializer<rancor::Error>>
{
}

/// Declares `(TYPE, VERSION)` of framed types.
#[macro_export]
macro_rules! records {
    ($($name:ty = ($kind:literal, $version:literal)),+ $(,)?) => {
        $(impl $crate::wire::Record for $name {
            const TYPE: u16 = $kind;
            const VERSION: u16 = $version;
        })+
    };
}

/// Header of a frame whose checksum was verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub kind: u16,
    pub version: u16,
    /// Body length in bytes.
    pub length: usize,
}

/// Encodes `value` as a frame.
///
/// # Panics
/// If the frame would exceed [`FRAME_BYTES_MAX`]. Callers must limit the size of their records.
pub fn encode<T: Record>(value: &T) -> Vec<u8> {
    build_frame(T::TYPE, T::VERSION, &serialize_body(value))
}

/// The length of [`encode`]'s output, without computing the checksum.
pub fn encoded_len<T: Record>(value: &T) -> usize {
    HEADER_BYTES + serialize_body(value).len()
}

fn serialize_body<T: Record>(value: &T) -> rkyv::util::AlignedVec {
    // Most records fit, and growing from zero took as long as serializing them.
    let buffer = AlignedVec::<16>::with_capacity(1024);
    rkyv::api::high::to_bytes_in::<_, rancor::Error>(value, buffer).expect("serializing into memory cannot fail")
}

fn build_frame(record_type: u16, version: u16, body: &[u8]) -> Vec<u8> {
    assert!(body.len() + HEADER_BYTES <= FRAME_BYTES_MAX, "frame of {} bytes exceeds the limit", body.len());
    let mut out = Vec::with_capacity(HEADER_BYTES + body.len());
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&PROTOCOL.to_le_bytes());
    out.extend_from_slice(&record_type.to_le_bytes());
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&[0, 0]);
    out.extend_from_slice(&(body.len() as u32).to_le_bytes());
    let checksum = checksum(&out, body);
    out.extend_from_slice(&checksum);
    out.extend_from_slice(body);
    out
}

fn checksum(head: &[u8], body: &[u8]) -> [u8; 32] {
    *blake3::Hasher::new().update(head).update(body).finalize().as_bytes()
}

/// Returns the total frame length from its header, so that a reader knows how many bytes to wait for.
pub fn frame_bytes(head: &[u8; HEADER_BYTES]) -> Result<usize, WireError> {
    let magic = [head[0], head[1], head[2], head[3]];
    if magic != MAGIC {
        return Err(WireError::Magic(magic));
    }
    let protocol = u16::from_le_bytes([head[4], head[5]]);
    if protocol != PROTOCOL {
        return Err(WireError::Protocol(protocol));
    }
    let total = u32::from_le_bytes([head[12], head[13], head[14], head[15]]) as usize + HEADER_BYTES;
    if total > FRAME_BYTES_MAX { Err(WireError::TooLarge(total)) } else { Ok(total) }
}

/// Whether the frame is valid except for a corrupt protocol field, in which case the error must not suggest upgrading.
fn is_damaged_protocol(head: &[u8; HEADER_BYTES], body: &[u8]) -> bool {
    let mut repaired = *head;
    repaired[4..6].copy_from_slice(&PROTOCOL.to_le_bytes());
    repaired != *head && checksum(&repaired[..16], body) == head[16..48]
}

/// Verifies the frame and returns its header and body.
pub fn verify(frame: &[u8]) -> Result<(Header, &[u8]), WireError> {
    let Some((head, body)) = frame.split_first_chunk::<HEADER_BYTES>() else {
        return Err(WireError::Truncated { have: frame.len(), need: HEADER_BYTES });
    };
    let total =
        frame_bytes(head).map_err(|error| if is_damaged_protocol(head, body) { WireError::Checksum } else { error })?;
    if frame.len() < total {
        return Err(WireError::Truncated { have: frame.len(), need: total });
    }
    if frame.len() > total || head[10..12] != [0, 0] {
        return Err(WireError::Trailing);
    }
    if checksum(&head[..16], body) != head[16..48] {
        return Err(WireError::Checksum);
    }
    let word = |at: usize| u16::from_le_bytes([head[at], head[at + 1]]);
    Ok((Header { kind: word(6), version: word(8), length: body.len() }, body))
}

/// Verifies a frame and decodes its body as `T`.
pub fn decode<T: Record>(frame: &[u8]) -> Result<T, WireError>
where
    T::Archived: Readable<T>,
{
    let (header, body) = verify(frame)?;
    if (header.kind, header.version) != (T::TYPE, T::VERSION) {
        return Err(WireError::Type {
            found_type: header.kind,
            found_version: header.version,
            want_type: T::TYPE,
            want_version: T::VERSION,
        });
    }
    let mut buffer = AlignedVec::<16>::new();
    rkyv::from_bytes::<T, rancor::Error>(aligned(body, &mut buffer)).map_err(|_| WireError::Body)
}

/// Copies `body` only if rkyv cannot read it in place. A frame that starts its allocation is usually aligned.
fn aligned<'a>(body: &'a [u8], buffer: &'a mut AlignedVec<16>) -> &'a [u8] {
    if body.as_ptr().addr().is_multiple_of(16) {
        return body;
    }
    buffer.reserve_exact(body.len());
    buffer.extend_from_slice(body);
    buffer.as_slice()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq)]
    struct SampleV1 {
        name: String,
        sizes: Vec<u64>,
    }
    records!(SampleV1 = (99, 1));

    fn sample() -> SampleV1 {
        SampleV1 { name: "a thing".into(), sizes: vec![1, 2, 3] }
    }

    #[test]
    fn frame_round_trips() {
        assert_eq!(decode::<SampleV1>(&encode(&sample())), Ok(sample()));
    }

    #[test]
    fn frame_decodes_at_any_alignment() {
        for offset in 0..16 {
            let padded = [vec![0; offset], encode(&sample())].concat();
            assert_eq!(decode::<SampleV1>(&padded[offset..]), Ok(sample()));
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let frame = encode(&sample());
        for bit in 0..frame.len() * 8 {
            let mut bad = frame.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let error = decode::<SampleV1>(&bad).unwrap_err();
            // A bit flip must never look like a frame from a newer version.
            assert!(!matches!(error, WireError::Protocol(_) | WireError::Type { .. }), "bit {bit}: {error}");
        }
    }

    #[test]
    fn newer_protocol_returns_a_protocol_error() {
        let mut newer = encode(&sample());
        newer[4] = 2;
        let sum = checksum(&newer[..16], &newer[HEADER_BYTES..]);
        newer[16..HEADER_BYTES].copy_from_slice(&sum);
        assert_eq!(decode::<SampleV1>(&newer), Err(WireError::Protocol(2)));
    }

    #[test]
    fn golden_bytes_of_the_header() {
        assert_eq!(encode(&sample())[..16], *b"SMRT\x01\x00\x63\x00\x01\x00\x00\x00\x28\x00\x00\x00");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            prop_assert!(decode::<SampleV1>(&bytes).is_err());
        }

        /// A malicious peer can compute valid checksums, so the body must be validated too.
        #[test]
        fn a_hostile_body_with_a_good_checksum_never_panics(body in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut frame = encode(&sample())[..16].to_vec();
            frame[12..16].copy_from_slice(&(body.len() as u32).to_le_bytes());
            let sum = checksum(&frame, &body);
            frame.extend_from_slice(&sum);
            frame.extend_from_slice(&body);
            let _ = decode::<SampleV1>(&frame);
        }
    }
}
