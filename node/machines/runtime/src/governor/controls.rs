//! Applies and reports the governor's decisions. The cgroup files are their only record.

use std::collections::BTreeMap;
use std::path::Path;

use fabric::model::Name;
use parking_lot::Mutex;

use super::affinity::Cores;
use crate::cgroup::{Disk, Host, Traffic, tenant_group};

/// A restricted tenant's disk traffic and current restrictions on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantThrottle {
    pub tenant: Name,
    /// Bytes read and written since the tenant last had no machine here.
    pub disk_bytes: u64,
    /// In bytes per second, on the disk and on each synchronous volume.
    pub disk_limit: Option<u64>,
    pub yields_cpu: bool,
}

#[derive(Debug)]
pub(super) struct Controls {
    pub host: Host,
    pub prefix: String,
    pub disk: Option<Disk>,
    cores: Option<Cores>,
    /// Each tenant's counters at the previous report.
    reported: Mutex<BTreeMap<Name, Traffic>>,
}

impl Controls {
    pub(super) fn new(host: Host, prefix: &str, data_dir: &Path) -> Self {
        let disk = Disk::find(&host, prefix, data_dir);
        Controls { disk, host, prefix: prefix.to_owned(), cores: Cores::detect(), reported: Mutex::default() }
    }

    /// `guaranteed_millis` is the sum over all tenants that yield. They leave a core free only if the rest covers it.
    pub(super) fn set_yields_cpu(&self, tenant: &Name, yields: bool, guaranteed_millis: u64) {
        // The flag is set first and cleared last, so that after a crash it shows whose threads may be confined.
        if yields {
            self.host.set_yields_cpu(&self.prefix, tenant, true);
        }
        if !self.host.yields_cpu(&self.prefix, tenant) {
            return;
        }
        let threads = || self.host.threads(&self.prefix, tenant);
        match &self.cores {
            Some(cores) if yields => cores.restrict(&threads, guaranteed_millis),
            Some(cores) => cores.release(&threads),
            None => {}
        }
        self.host.set_yields_cpu(&self.prefix, tenant, yields);
    }

    /// Removes the restrictions of all tenants.
    pub(super) fn reset(&self) {
        for tenant in self.host.tenants(&self.prefix) {
            self.set_yields_cpu(&tenant, false, 0);
            self.disk.iter().for_each(|disk| disk.reset(&tenant));
        }
    }

    pub(super) fn report(&self) -> Vec<TenantThrottle> {
        let mut reported = self.reported.lock();
        let mut previous = std::mem::take(&mut *reported);
        let describe = |tenant: Name| {
            let mut traffic = Traffic::default();
            if let Some(disk) = &self.disk {
                disk.add_usage(&tenant_group(&tenant), &mut traffic);
                traffic.advance_from(&previous.remove(&tenant).unwrap_or_default(), |device| disk.covers(device));
            }
            let disk_bytes = traffic.total_bytes;
            reported.insert(tenant.clone(), traffic);
            TenantThrottle {
                disk_bytes,
                disk_limit: self.disk.as_ref().and_then(|disk| disk.limit(&tenant)),
                yields_cpu: self.host.yields_cpu(&self.prefix, &tenant),
                tenant,
            }
        };
        self.host.tenants(&self.prefix).into_iter().map(describe).collect()
    }
}
