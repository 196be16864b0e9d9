//! Reasons for which frames are dropped, and how often each occurred.

use std::fmt;

/// Why a frame was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The frame is truncated or otherwise invalid.
    Malformed,
    /// The frame has an 802.1Q VLAN tag.
    VlanTagged,
    /// The frame is neither ARP nor IP.
    UnsupportedProtocol,
    /// The source MAC does not belong to the sending machine.
    SpoofedMac,
    /// The source IP address does not belong to the sending machine.
    SpoofedAddress,
    /// A machine sent a router advertisement or a DHCP server message.
    RogueService,
    /// A control message (ARP, neighbor discovery, DHCP or multicast membership) that is never forwarded to other
    /// nodes.
    Answered,
    /// No machine in the network has the target address.
    UnknownTarget,
    /// The network has no machine on this node.
    UnknownNetwork,
    /// The source machine is not placed on the node that sent the frame.
    NotOwner,
    /// The frame is from an earlier placement of its machine.
    StaleEpoch,
    /// The frame carries a placement epoch that is newer than this node's view of the ledger.
    NewerEpoch,
    /// The target machine is not on this node, and the frame may not be forwarded to it.
    NotHere,
    /// The frame exceeds the path MTU and cannot be fragmented; the sender is notified.
    TooBig,
    /// Too many broadcast frames.
    Flood,
    /// A fragment was lost.
    Incomplete,
    /// The queue to its target stayed full.
    Congested,
    /// The target's node cannot be reached.
    Unreachable,
}

impl Reason {
    pub const ALL: [Reason; 18] = [
        Reason::Malformed,
        Reason::VlanTagged,
        Reason::UnsupportedProtocol,
        Reason::SpoofedMac,
        Reason::SpoofedAddress,
        Reason::RogueService,
        Reason::Answered,
        Reason::UnknownTarget,
        Reason::UnknownNetwork,
        Reason::NotOwner,
        Reason::StaleEpoch,
        Reason::NewerEpoch,
        Reason::NotHere,
        Reason::TooBig,
        Reason::Flood,
        Reason::Incomplete,
        Reason::Congested,
        Reason::Unreachable,
    ];

    /// The stable `kebab-case` name used in metrics and the API.
    pub fn name(self) -> &'static str {
        match self {
            Reason::Malformed => "malformed",
            Reason::VlanTagged => "tagged",
            Reason::UnsupportedProtocol => "protocol",
            Reason::SpoofedMac => "spoofed-mac",
            Reason::SpoofedAddress => "spoofed-address",
            Reason::RogueService => "rogue-service",
            Reason::Answered => "answered",
            Reason::UnknownTarget => "unknown-target",
            Reason::UnknownNetwork => "unknown-network",
            Reason::NotOwner => "not-owner",
            Reason::StaleEpoch => "stale-epoch",
            Reason::NewerEpoch => "newer-epoch",
            Reason::NotHere => "not-here",
            Reason::TooBig => "too-big",
            Reason::Flood => "flood",
            Reason::Incomplete => "incomplete",
            Reason::Congested => "congested",
            Reason::Unreachable => "unreachable",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Counts of dropped frames, by reason.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Drops([u64; Reason::ALL.len()]);

impl Drops {
    /// Counts a dropped frame.
    pub fn count(&mut self, reason: Reason) {
        self.0[reason as usize] += 1;
    }

    pub fn get(&self, reason: Reason) -> u64 {
        self.0[reason as usize]
    }

    /// The reasons that occurred, with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (Reason, u64)> + '_ {
        Reason::ALL.into_iter().map(|reason| (reason, self.get(reason))).filter(|(_, count)| *count > 0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reasons_have_unique_names_and_indexes() {
        let names: BTreeSet<_> = Reason::ALL.into_iter().map(Reason::name).collect();
        assert_eq!(names.len(), Reason::ALL.len());
        for (at, reason) in Reason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, at, "{reason}");
        }
        let mut drops = Drops::default();
        drops.count(Reason::Flood);
        drops.count(Reason::Flood);
        assert_eq!(drops.iter().collect::<Vec<_>>(), [(Reason::Flood, 2)]);
    }
}
