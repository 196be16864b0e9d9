//! Answers DNS lookups from the planner's indexes, so that no table of names has to be rebuilt.

use std::net::IpAddr;
use std::sync::Arc;

use fabric::model::Vni;
use netvirt::dns::Hosts;
use parking_lot::{Mutex, MutexGuard};

use super::plan::Planner;

#[derive(Debug, Clone, Default)]
pub(super) struct SharedPlanner(Arc<Mutex<Planner>>);

impl SharedPlanner {
    pub(super) fn lock(&self) -> MutexGuard<'_, Planner> {
        self.0.lock()
    }
}

/// The names of one network.
#[derive(Debug)]
pub(super) struct Names {
    pub planner: SharedPlanner,
    pub vni: Vni,
    /// False if this host cannot forward service addresses.
    pub is_balanced: bool,
}

impl Hosts for Names {
    fn addresses(&self, client: IpAddr, name: &str) -> Option<Vec<IpAddr>> {
        let planner = self.planner.lock();
        let mut found =
            planner.visible_to(self.vni, client).map(|members| members.addresses_of(name, self.is_balanced));
        found.find(|addresses| !addresses.is_empty())
    }

    fn name_at(&self, client: IpAddr, address: IpAddr) -> Option<String> {
        self.planner.lock().visible_to(self.vni, client).find_map(|members| members.name_at(address))
    }

    fn is_isolated(&self) -> bool {
        self.planner.lock().is_isolated(self.vni)
    }
}
