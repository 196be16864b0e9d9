//! The offload header that a TAP device puts before each frame (virtio 1.3, 5.1.6; Linux `struct virtio_net_hdr`). With
//! generic segmentation offload (GSO), TCP passes up to 64 KiB at once with a partial checksum. Such frames cross the
//! tunnel unchanged, so no node segments or checksums data only for the other end to undo it.

use std::ops::Range;

use smoltcp::wire::{IpProtocol, Ipv4Packet, Ipv6Packet, checksum};

use crate::frame::{self, HEADER_BYTES, IPV6_BYTES, find_transport_header};
use crate::limits::SEGMENTS_MAX;

pub const VNET_BYTES: usize = 10;
/// The checksum still has to be computed.
const NEEDS_CSUM: u8 = 1;
/// The checksum was verified.
const DATA_VALID: u8 = 2;
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
/// Flag in `gso_type`: the sender uses ECN.
const GSO_ECN: u8 = 0x80;
const TCP_HEADER_BYTES: usize = 20;
const TCP_CSUM_OFFSET: usize = 16;
const UDP_CSUM_OFFSET: usize = 6;
const FIN_PSH: u8 = 0x09;
const CWR: u8 = 0x80;

/// A `virtio_net_hdr`. Fields are little-endian on the device (`TUNSETVNETLE`) and in the tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Vnet {
    flags: u8,
    gso_type: u8,
    header_bytes: u16,
    gso_bytes: u16,
    csum_start: u16,
    csum_offset: u16,
}

impl Vnet {
    /// Splits the header from the frame after it.
    pub fn parse(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (head, frame) = bytes.split_first_chunk::<VNET_BYTES>()?;
        let [flags, gso_type, a, b, c, d, e, f, g, h] = *head;
        let number = |low, high| u16::from_le_bytes([low, high]);
        let header_bytes = number(a, b);
        let (gso_bytes, csum_start, csum_offset) = (number(c, d), number(e, f), number(g, h));
        Some((Vnet { flags, gso_type, header_bytes, gso_bytes, csum_start, csum_offset }, frame))
    }

    pub fn to_bytes(self) -> [u8; VNET_BYTES] {
        let [a, b] = self.header_bytes.to_le_bytes();
        let [c, d] = self.gso_bytes.to_le_bytes();
        let [e, f] = self.csum_start.to_le_bytes();
        let [g, h] = self.csum_offset.to_le_bytes();
        [self.flags, self.gso_type, a, b, c, d, e, f, g, h]
    }

    /// Whether this header is safe to pass to the kernel with a frame of `length` bytes that starts with `head`. Only
    /// TCP and UDP checksums may be offloaded, since the kernel writes the checksum wherever the header points. Only
    /// TCP may use GSO.
    pub fn is_valid(&self, head: &[u8], length: usize) -> bool {
        let checksum_ok = self.flags & NEEDS_CSUM == 0
            || find_transport_header(head, length).is_some_and(|(at, protocol)| {
                let expected_offset = if protocol == IpProtocol::Tcp { TCP_CSUM_OFFSET } else { UDP_CSUM_OFFSET };
                let (start, offset) = (usize::from(self.csum_start), usize::from(self.csum_offset));
                (start, offset) == (at, expected_offset) && start + offset + 2 <= length
            });
        let gso_ok = !self.is_gso() || self.gso_layout(head, length).is_some();
        self.flags & !(NEEDS_CSUM | DATA_VALID) == 0
            && usize::from(self.header_bytes) <= length
            && checksum_ok
            && gso_ok
    }

    /// Whether the checksum field covers only the pseudo header so far.
    pub fn needs_checksum(&self) -> bool {
        self.flags & NEEDS_CSUM != 0
    }

    pub fn is_gso(&self) -> bool {
        self.gso_type != GSO_NONE
    }

    /// The layout of a TCP GSO frame of `length` bytes with headers in `head`; `None` if it is not a well-formed one.
    pub fn gso_layout(&self, head: &[u8], length: usize) -> Option<GsoLayout> {
        let version = match self.gso_type & !GSO_ECN {
            GSO_TCPV4 => 4,
            GSO_TCPV6 => 6,
            _ => return None,
        };
        let (tcp_at, protocol) = find_transport_header(head, length)?;
        let tcp = head.get(tcp_at..).filter(|tcp| protocol == IpProtocol::Tcp && tcp.len() >= TCP_HEADER_BYTES)?;
        let packet = &head[HEADER_BYTES..];
        // NICs do not segment packets with extension headers before TCP.
        let no_extensions = version == 4 || tcp_at == HEADER_BYTES + IPV6_BYTES;
        let tcp_bytes = usize::from(tcp[12] >> 4) * 4;
        let (bytes, segment) = (tcp_at + tcp_bytes, usize::from(self.gso_bytes));
        let is_valid = packet[0] >> 4 == version
            && no_extensions
            && self.flags & NEEDS_CSUM != 0
            && (self.csum_start.into(), self.csum_offset.into()) == (tcp_at, TCP_CSUM_OFFSET)
            && frame::declared_length(head) == Some(length)
            && tcp_bytes >= TCP_HEADER_BYTES
            && bytes <= head.len()
            && (1..length).contains(&bytes)
            && segment > 0
            && (length - bytes).div_ceil(segment) <= SEGMENTS_MAX;
        is_valid.then(|| GsoLayout {
            vnet: *self,
            tcp_offset: tcp_at,
            header_bytes: bytes,
            segment_bytes: segment,
            payload_bytes: length - bytes,
        })
    }
}

/// The layout of a GSO frame: one set of headers, then the data of all TCP segments. Segments have equal length, except
/// that the last may be shorter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GsoLayout {
    vnet: Vnet,
    tcp_offset: usize,
    /// Length of all headers.
    pub header_bytes: usize,
    /// Data bytes in each segment.
    pub segment_bytes: usize,
    /// Data bytes in all segments.
    pub payload_bytes: usize,
}

impl GsoLayout {
    /// Builds a standalone frame, with a vnet header, from part of a GSO frame. `part` is a range of its data,
    /// `head` holds the original headers, and `payload` holds the range's data.
    pub fn build_frame(&self, head: &[u8], part: Range<usize>, payload: &[&[u8]]) -> Vec<u8> {
        let length = part.len();
        let mut vnet = Vnet { header_bytes: self.header_bytes as u16, ..self.vnet };
        if length <= self.segment_bytes {
            (vnet.gso_type, vnet.gso_bytes) = (GSO_NONE, 0);
        }
        let mut buffer = Vec::with_capacity(VNET_BYTES + self.header_bytes + length);
        buffer.extend_from_slice(&vnet.to_bytes());
        buffer.extend_from_slice(head);
        payload.iter().for_each(|bytes| buffer.extend_from_slice(bytes));
        self.patch_headers(&mut buffer[VNET_BYTES..VNET_BYTES + self.header_bytes], &part);
        buffer
    }

    /// Adjusts the copied headers to describe `part`.
    fn patch_headers(&self, head: &mut [u8], part: &Range<usize>) {
        let (ip, tcp) = head.split_at_mut(self.tcp_offset);
        let ip = &mut ip[HEADER_BYTES..];
        let tcp_bytes = (tcp.len() + part.len()) as u16;
        let pseudo = if ip[0] >> 4 == 4 {
            let index = (part.start / self.segment_bytes) as u16;
            let mut packet = Ipv4Packet::new_unchecked(&mut *ip);
            packet.set_total_len(u16::from(packet.header_len()) + tcp_bytes);
            packet.set_ident(packet.ident().wrapping_add(index));
            packet.fill_checksum();
            checksum::pseudo_header_v4(&packet.src_addr(), &packet.dst_addr(), IpProtocol::Tcp, tcp_bytes.into())
        } else {
            let mut packet = Ipv6Packet::new_unchecked(&mut *ip);
            packet.set_payload_len(tcp_bytes);
            checksum::pseudo_header_v6(&packet.src_addr(), &packet.dst_addr(), IpProtocol::Tcp, tcp_bytes.into())
        };
        let sequence = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]).wrapping_add(part.start as u32);
        tcp[4..8].copy_from_slice(&sequence.to_be_bytes());
        if part.start > 0 {
            tcp[13] &= !CWR; // reported once (RFC 3168, 6.1.2)
        }
        if part.end < self.payload_bytes {
            tcp[13] &= !FIN_PSH; // only the last segment has these
        }
        // Store the pseudo header sum; the NIC completes the checksum (virtio 1.3, 5.1.6.2.1).
        tcp[TCP_CSUM_OFFSET..TCP_CSUM_OFFSET + 2].copy_from_slice(&pseudo.to_be_bytes());
    }
}

#[cfg(test)]
mod tests;
