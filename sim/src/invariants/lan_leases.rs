//! Invariant I45: a guest that moves live can use its latest DHCP lease at the destination.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use fabric::MachineId;

use crate::actor::HostId;

#[derive(Debug, Default)]
pub struct LanLeases {
    /// The address that each host lets a guest use. Like nftables sets, these outlive the daemon.
    pub allowed: BTreeMap<(HostId, MachineId), Option<Ipv4Addr>>,
    /// The number of live moves that were checked.
    pub moves: u64,
    /// The last address that each guest had in each epoch.
    used: BTreeMap<(MachineId, u64), Ipv4Addr>,
    grants: u32,
}

impl LanLeases {
    /// Gives a running guest an address that was never used, so that any stale lease is detected. Returns a violation.
    pub fn renew(&mut self, host: HostId, (id, epoch): (MachineId, u64), has_arrived: bool) -> Option<String> {
        self.grants += 1;
        let address = Ipv4Addr::from(self.grants);
        let allowed = self.allowed.insert((host, id), Some(address)).flatten();
        let is_first = self.used.insert((id, epoch), address).is_none();
        let expected = *self.used.get(&(id, epoch.checked_sub(1)?)).filter(|_| has_arrived && is_first)?;
        self.moves += 1;
        (allowed != Some(expected))
            .then(|| format!("I45: guest {id} has leased {expected}, but its new host allows {allowed:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_stale_lease_is_reported_after_a_live_move() {
        let (id, source, destination) = (MachineId([1; 16]), HostId(1), HostId(2));
        let passes = |copied: Option<u32>, is_live| {
            let mut leases = LanLeases::default();
            (0..2).for_each(|_| assert_eq!(leases.renew(source, (id, 1), false), None));
            leases.allowed.insert((destination, id), copied.map(Ipv4Addr::from));
            leases.renew(destination, (id, 2), is_live).is_none()
        };
        assert!(passes(Some(2), true) && passes(None, false));
        assert!(!passes(Some(1), true) && !passes(None, true));
    }
}
