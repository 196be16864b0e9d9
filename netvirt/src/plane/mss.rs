//! Clamps TCP's maximum segment size (MSS), so that a segment with its headers fits one datagram.
//!
//! A packet of the default MTU is 26 bytes too long for that. As two datagrams, it would be lost twice as often.

use smoltcp::wire::{IpProtocol, checksum};

use crate::frame::find_transport_header;
use crate::superframe::CHUNK_HEADER_BYTES;
use crate::vnet::{VNET_BYTES, Vnet};

/// The largest datagram on a 1,500-byte path. The current size is of no use, because a SYN often precedes path MTU
/// discovery.
const DATAGRAM_BYTES: usize = 1_414;
/// A larger MSS belongs to a network with jumbo frames, which the operator has chosen.
const ETHERNET_MSS: u16 = 1_460;
const TCP_HEADER_BYTES: usize = 20;
const SYN: u8 = 0x02;
const OPTION_END: u8 = 0;
const OPTION_PADDING: u8 = 1;
const OPTION_MSS: u8 = 2;
/// Signs the other options (RFC 5925).
const OPTION_AUTHENTICATION: u8 = 29;

/// Returns a copy of a SYN with a lower MSS, or `None` if the frame needs no change. Both start with a [`Vnet`].
pub(super) fn clamp(bytes: &[u8]) -> Option<Vec<u8>> {
    let (vnet, frame) = Vnet::parse(bytes)?;
    let (tcp_at, IpProtocol::Tcp) = find_transport_header(frame, frame.len())? else { return None };
    let tcp = frame.get(tcp_at..).filter(|tcp| tcp.len() > TCP_HEADER_BYTES && tcp[13] & SYN != 0)?;
    let header = tcp.get(..usize::from(tcp[12] >> 4) * 4)?;
    let at = find_mss(header)?;
    let limit = (DATAGRAM_BYTES - CHUNK_HEADER_BYTES - VNET_BYTES - TCP_HEADER_BYTES).checked_sub(tcp_at)? as u16;
    if !(limit + 1..=ETHERNET_MSS).contains(&u16::from_be_bytes([header[at], header[at + 1]])) {
        return None;
    }
    let mut clamped = bytes.to_vec();
    let new = &mut clamped[VNET_BYTES + tcp_at..][..header.len()];
    new[at..at + 2].copy_from_slice(&limit.to_be_bytes());
    if !vnet.needs_checksum() {
        // RFC 1624, 3.
        let old_sum = !u16::from_be_bytes([header[16], header[17]]);
        let sum = checksum::combine(&[old_sum, !checksum::data(header), checksum::data(new)]);
        new[16..18].copy_from_slice(&(!sum).to_be_bytes());
    }
    Some(clamped)
}

/// The offset of the MSS value in a TCP header, if it may be changed.
fn find_mss(header: &[u8]) -> Option<usize> {
    let (mut at, mut found) = (TCP_HEADER_BYTES, None);
    loop {
        match *header.get(at..)? {
            [] | [OPTION_END, ..] => return found,
            [OPTION_PADDING, ..] => at += 1,
            [OPTION_MSS, 4, _, _, ..] => (found, at) = (Some(at + 2), at + 4),
            [kind, length @ 2..=u8::MAX, ..] if kind != OPTION_AUTHENTICATION => at += usize::from(length),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::gso_frame;

    /// A frame without offloads that ends in a 32-byte TCP header.
    fn segment(v6: bool, flags: u8, options: &[u8]) -> Vec<u8> {
        let mut frame = gso_frame(v6, &[], 0);
        let tcp_at = frame.len() - 32;
        frame[..VNET_BYTES].fill(0);
        frame[tcp_at + 13] = flags;
        frame[tcp_at + 20..].fill(0);
        frame[tcp_at + 20..][..options.len()].copy_from_slice(options);
        frame
    }

    #[test]
    fn syn_is_clamped_and_its_checksum_adjusted() {
        for (v6, options, mss) in [(false, &[2, 4, 5, 80][..], 1_334_u16), (true, &[1, 4, 2, 2, 4, 5, 60], 1_314)] {
            let syn = segment(v6, SYN, options);
            let (clamped, tcp_at) = (clamp(&syn).unwrap(), syn.len() - 32);
            assert_eq!(clamped[tcp_at + 18 + options.len()..][..2], mss.to_be_bytes());
            assert_eq!(checksum::data(&clamped[tcp_at..]), checksum::data(&syn[tcp_at..]));
            assert_eq!(clamp(&clamped), None);
        }
    }

    #[test]
    fn jumbo_signed_and_malformed_segments_are_unchanged() {
        assert_eq!(clamp(&segment(false, 0x10, &[2, 4, 5, 80])), None);
        for options in [&[2, 4, 35, 0][..], &[2, 4, 5, 80, 29, 4], &[3, 0, 2, 4, 5, 80], &[3, 200], &[]] {
            assert_eq!(clamp(&segment(false, SYN, options)), None, "{options:?}");
        }
    }
}
