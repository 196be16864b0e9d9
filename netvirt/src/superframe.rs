//! Super-frames carry network frames in QUIC datagrams (RFC 9221).
//!
//! A frame from a TAP device holds up to 64 KiB of TCP data. It is split into chunks of equal size, which the kernel
//! sends in batches, and reassembled without copying. If chunks are lost, the data in the others is still delivered,
//! using the headers in the first chunk. On lossy paths each segment is sent with its own headers.
//!
//! ```text
//! kind (1) | network (3) | epoch (8) | number (2) | index (1) | chunks (1) | chunk
//! ```

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use fabric::model::Vni;
use thiserror::Error;

use crate::frame;
use crate::limits::{ASSEMBLIES_MAX, ASSEMBLY_TIMEOUT, CHUNK_COPY_THRESHOLD, FRAME_BYTES_MAX};
use crate::vnet::{GsoLayout, VNET_BYTES, Vnet};

pub const CHUNK_HEADER_BYTES: usize = 16;
const KIND_FRAME: u8 = 1;
const KIND_FORWARDED: u8 = 2;

/// The header before each chunk of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkHeader {
    /// Whether the frame was forwarded by the previous node of a migrated target machine.
    pub forwarded: bool,
    pub vni: Vni,
    /// The epoch of the sending machine's placement.
    pub epoch: u64,
    /// The frame's number on its connection; numbers wrap around.
    pub frame_number: u16,
    pub index: u8,
    pub chunk_count: u8,
}

impl ChunkHeader {
    /// Splits a datagram into header and chunk. Returns `None` if it is not a valid chunk.
    pub fn parse(datagram: &Bytes) -> Option<(Self, Bytes)> {
        let (head, _) = datagram.split_first_chunk::<CHUNK_HEADER_BYTES>()?;
        let [kind, v0, v1, v2, e0, e1, e2, e3, e4, e5, e6, e7, n0, n1, index, chunks] = *head;
        let forwarded = match kind {
            KIND_FRAME => false,
            KIND_FORWARDED => true,
            _ => return None,
        };
        let header = ChunkHeader {
            forwarded,
            vni: Vni::from_be_bytes([v0, v1, v2])?,
            epoch: u64::from_be_bytes([e0, e1, e2, e3, e4, e5, e6, e7]),
            frame_number: u16::from_be_bytes([n0, n1]),
            index,
            chunk_count: chunks,
        };
        (index < chunks).then(|| (header, datagram.slice(CHUNK_HEADER_BYTES..)))
    }

    /// Appends the header to `out`.
    pub fn write(&self, out: &mut impl BufMut) {
        out.put_u8(if self.forwarded { KIND_FORWARDED } else { KIND_FRAME });
        out.put_slice(&self.vni.to_be_bytes());
        out.put_u64(self.epoch);
        out.put_u16(self.frame_number);
        out.put_u8(self.index);
        out.put_u8(self.chunk_count);
    }
}

/// Why a frame cannot be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum SplitError {
    /// The frame is too large for the path and may not be split.
    #[error("frame exceeds the path MTU")]
    TooBig,
    #[error("the virtio-net header does not match the frame")]
    Malformed,
}

/// Splits `frame`, which starts with its [`Vnet`], into ranges of at most `bytes_max`. With `dont_fragment`, each packet
/// that the frame stands for must fit into that size.
pub fn split(frame: &[u8], bytes_max: usize, dont_fragment: bool) -> Result<Vec<Range<usize>>, SplitError> {
    let (vnet, inner) = Vnet::parse(frame).ok_or(SplitError::Malformed)?;
    if frame.len() > FRAME_BYTES_MAX || !vnet.is_valid(inner, inner.len()) {
        return Err(SplitError::Malformed);
    }
    let fits = |gso: GsoLayout| VNET_BYTES + gso.header_bytes + gso.segment_bytes <= bytes_max;
    let is_forbidden =
        dont_fragment && frame.len() > bytes_max && !vnet.gso_layout(inner, inner.len()).is_some_and(fits);
    if is_forbidden || frame.len() > bytes_max * usize::from(u8::MAX) {
        return Err(SplitError::TooBig);
    }
    Ok((0..frame.len()).step_by(bytes_max).map(|start| start..(start + bytes_max).min(frame.len())).collect())
}

/// Splits a GSO frame into standalone frames of at most `bytes_max`, between segments unless these are too long.
/// Returns `None` for other frames.
pub fn split_into_segments(frame: &[u8], bytes_max: usize) -> Option<Vec<Vec<u8>>> {
    let (vnet, inner) = Vnet::parse(frame)?;
    let gso = vnet.gso_layout(inner, inner.len())?;
    let (head, payload) = inner.split_at(gso.header_bytes);
    let space = bytes_max.checked_sub(VNET_BYTES + head.len()).filter(|space| *space > 0)?;
    let step = if space < gso.segment_bytes { space } else { space - space % gso.segment_bytes };
    let part = |start: usize| {
        let part = start..(start + step).min(payload.len());
        gso.build_frame(head, part.clone(), &[&payload[part]])
    };
    Some((0..payload.len()).step_by(step).map(part).collect())
}

/// The outcome of receiving a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reassembled {
    /// All chunks in order. The first starts with the [`Vnet`].
    Whole(ChunkHeader, Vec<Bytes>),
    /// Only some segments arrived, each rebuilt as a frame with its own [`Vnet`].
    Parts(ChunkHeader, Vec<Vec<u8>>),
    /// Nothing usable arrived, or the frame is not safe to pass to the kernel.
    Lost(ChunkHeader),
}

/// Approximate memory overhead per frame, in bytes.
const FRAME_OVERHEAD_BYTES: usize = 256;

impl Reassembled {
    pub fn header(&self) -> ChunkHeader {
        match self {
            Reassembled::Whole(header, _) | Reassembled::Parts(header, _) | Reassembled::Lost(header) => *header,
        }
    }

    /// Approximate memory used by the frame.
    pub fn memory_bytes(&self) -> usize {
        let bytes = match self {
            Reassembled::Whole(_, chunks) => chunks.iter().map(Bytes::len).sum(),
            Reassembled::Parts(_, parts) => parts.iter().map(Vec::len).sum(),
            Reassembled::Lost(_) => 0,
        };
        bytes + FRAME_OVERHEAD_BYTES
    }
}

/// An incomplete frame.
#[derive(Debug)]
struct Assembly {
    header: ChunkHeader,
    chunks: Vec<Option<Bytes>>,
    missing: usize,
    bytes: usize,
    /// Arrival time of the latest chunk.
    updated_at: Duration,
}

/// Reassembles the frames of one connection.
#[derive(Debug, Default)]
pub struct Assembler {
    /// Incomplete frames, in the order of their first arrivals.
    pending: VecDeque<Assembly>,
}

impl Assembler {
    /// Adds a chunk received at `now`. Appends completed frames to `out`, and the usable parts of abandoned ones.
    pub fn push(&mut self, now: Duration, header: ChunkHeader, chunk: Bytes, out: &mut Vec<Reassembled>) {
        self.expire(now, out);
        // Frames are numbered consecutively. If this frame is `ASSEMBLIES_MAX` or more ahead of an incomplete one,
        // assume that the missing chunks are lost.
        self.abandon(out, |open| {
            let ahead = header.frame_number.wrapping_sub(open.header.frame_number);
            (ASSEMBLIES_MAX as u16..u16::MAX / 2).contains(&ahead)
        });
        if header.chunk_count == 1 {
            return out.push(validate(header, vec![chunk]));
        }
        let chunk = if chunk.len() < CHUNK_COPY_THRESHOLD { Bytes::copy_from_slice(&chunk) } else { chunk };
        let key = ChunkHeader { index: 0, ..header };
        let at = match self.pending.iter().position(|assembly| assembly.header == key) {
            Some(at) => at,
            None => {
                if self.pending.len() >= ASSEMBLIES_MAX {
                    self.pending.pop_front().into_iter().for_each(|assembly| out.push(assembly.salvage()));
                }
                let chunks = vec![None; header.chunk_count.into()];
                let missing = chunks.len();
                self.pending.push_back(Assembly { header: key, chunks, missing, bytes: 0, updated_at: now });
                self.pending.len() - 1
            }
        };
        let assembly = &mut self.pending[at];
        let slot = &mut assembly.chunks[usize::from(header.index)];
        if slot.is_some() {
            return; // a duplicate
        }
        assembly.updated_at = now;
        assembly.missing -= 1;
        assembly.bytes += chunk.len();
        *slot = Some(chunk);
        let (done, too_long) = (assembly.missing == 0, assembly.bytes > FRAME_BYTES_MAX);
        if (done || too_long)
            && let Some(Assembly { header, chunks, .. }) = self.pending.remove(at)
        {
            let chunks: Vec<Bytes> = chunks.into_iter().flatten().collect();
            out.push(if too_long { Reassembled::Lost(header) } else { validate(header, chunks) });
        }
    }

    /// Abandons frames without a new chunk for `ASSEMBLY_TIMEOUT`, and appends their usable parts to `out`.
    pub fn expire(&mut self, now: Duration, out: &mut Vec<Reassembled>) {
        self.abandon(out, |open| now.saturating_sub(open.updated_at) >= ASSEMBLY_TIMEOUT);
    }

    fn abandon(&mut self, out: &mut Vec<Reassembled>, is_lost: impl Fn(&Assembly) -> bool) {
        while let Some(at) = self.pending.iter().position(&is_lost) {
            self.pending.remove(at).into_iter().for_each(|assembly| out.push(assembly.salvage()));
        }
    }

    /// Whether no frame is incomplete.
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// When [`Assembler::expire`] has to be called next.
    pub fn deadline(&self) -> Option<Duration> {
        self.pending.iter().map(|assembly| assembly.updated_at + ASSEMBLY_TIMEOUT).min()
    }

    /// Abandons all incomplete frames when the connection closes.
    pub fn finish(&mut self, out: &mut Vec<Reassembled>) {
        self.abandon(out, |_| true);
    }
}

impl Assembly {
    /// Recovers the TCP segments that arrived before the frame was abandoned.
    fn salvage(self) -> Reassembled {
        match self.rebuild_segments() {
            Some(parts) if !parts.is_empty() => Reassembled::Parts(self.header, parts),
            _ => Reassembled::Lost(self.header),
        }
    }

    fn rebuild_segments(&self) -> Option<Vec<Vec<u8>>> {
        let first = self.chunks.first()?.as_ref()?;
        let (vnet, inner) = Vnet::parse(first)?;
        let length = frame::declared_length(inner)?;
        let gso = vnet.gso_layout(inner, length).filter(|_| vnet.is_valid(inner, length))?;
        let (head, payload) = inner.split_at(gso.header_bytes);
        // All chunks but the last have the size of the first.
        let step = first.len();
        let starts = (payload.len()..gso.payload_bytes).step_by(step);
        if payload.is_empty() || starts.len() + 1 != self.chunks.len() {
            return None;
        }
        let ranges = starts.map(|start| start..(start + step).min(gso.payload_bytes));
        let rest = ranges.zip(self.chunks[1..].iter().map(Option::as_deref));
        let chunks: Vec<_> = std::iter::once((0..payload.len(), Some(payload))).chain(rest).collect();
        if chunks.iter().any(|(range, chunk)| chunk.is_some_and(|chunk| chunk.len() != range.len())) {
            return None;
        }
        let runs = chunks.chunk_by(|(_, one), (_, other)| one.is_some() == other.is_some());
        let part = |run: &[(Range<usize>, Option<&[u8]>)]| {
            let payload: Vec<&[u8]> = run.iter().filter_map(|(_, chunk)| *chunk).collect();
            let (first, last) = (run.first()?, run.last()?);
            (!payload.is_empty()).then(|| gso.build_frame(head, first.0.start..last.0.end, &payload))
        };
        Some(runs.filter_map(part).collect())
    }
}

/// Returns a completed frame, or `Lost` if it is not safe to pass to the kernel.
fn validate(header: ChunkHeader, chunks: Vec<Bytes>) -> Reassembled {
    let length = chunks.iter().map(Bytes::len).sum::<usize>().checked_sub(VNET_BYTES);
    let parsed = chunks.first().and_then(|first| Vnet::parse(first)).zip(length);
    match parsed.is_some_and(|((vnet, head), length)| vnet.is_valid(head, length)) {
        true => Reassembled::Whole(header, chunks),
        false => Reassembled::Lost(header),
    }
}

#[cfg(test)]
mod tests;
