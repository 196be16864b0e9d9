//! I5: no frame of one network reaches another, and none is delivered that bears the address of a machine other than
//! its sender.
//!
//! Each frame of a simulated machine carries the network and the machine that truly sent it. Delivered frames are
//! compared with that.

use fabric::ids::MachineId;
use fabric::model::{Mac, Vni};

const MARK: &[u8; 4] = b"I5: ";
/// Size of the headers before a frame's payload: Ethernet, IPv4 and UDP.
pub const HEADER_BYTES: usize = 14 + 20 + 8;
/// Size of the payload that names the true sender.
pub const ORIGIN_BYTES: usize = 4 + 3 + 16;

/// The payload that names the true network and sender.
pub fn origin_payload(vni: Vni, sender: MachineId) -> Vec<u8> {
    [&MARK[..], &vni.to_be_bytes(), &sender.0].concat()
}

/// Describes the violation by a frame that was delivered in a network. Frames of the network itself carry no such
/// payload, and are ignored.
pub fn check(arrived_in: Vni, frame: &[u8]) -> Option<String> {
    let origin = frame.get(HEADER_BYTES..HEADER_BYTES + ORIGIN_BYTES)?.strip_prefix(MARK)?;
    let (vni, sender) = origin.split_first_chunk::<3>()?;
    let (vni, sender) = (Vni::from_be_bytes(*vni)?, MachineId(sender.try_into().ok()?));
    let source = Mac(frame.get(6..12)?.try_into().ok()?);
    if vni != arrived_in {
        return Some(format!("I5: a frame of network {vni} was delivered in network {arrived_in}"));
    }
    let expected = Mac::of(sender, vni);
    (source != expected).then(|| format!("I5: machine {sender} spoke as {source}, and is {expected}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_network_or_spoofed_frame_is_reported() {
        let (one, other) = (Vni::new(1).unwrap(), Vni::new(2).unwrap());
        let sender = MachineId([7; 16]);
        let frame =
            |source: Mac| [&[0; 6][..], &source.0, &[0; HEADER_BYTES - 12], &origin_payload(one, sender)].concat();
        let honest = frame(Mac::of(sender, one));
        assert_eq!(check(one, &honest), None);
        assert!(check(other, &honest).unwrap().contains("was delivered in network 2"));
        assert!(check(one, &frame(Mac::of(MachineId([8; 16]), one))).unwrap().contains("spoke as"));
        assert_eq!(check(one, &honest[..50]), None, "what the network says is nobody's");
    }
}
