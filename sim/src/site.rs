//! The clusters of a run with linked sites, and their hosts.

use std::ops::RangeInclusive;

use crate::ids::HostId;

/// One cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Site {
    Ams,
    Fra,
    Lon,
}

impl Site {
    pub const ALL: [Site; 3] = [Site::Ams, Site::Fra, Site::Lon];
    /// The sites that exchange groups.
    pub(crate) const PAIR: [Site; 2] = [Site::Ams, Site::Fra];

    pub fn name(self) -> &'static str {
        match self {
            Site::Ams => "ams",
            Site::Fra => "fra",
            Site::Lon => "lon",
        }
    }

    pub(crate) fn peer(self) -> Site {
        if self == Site::Ams { Site::Fra } else { Site::Ams }
    }

    pub(crate) fn host_numbers(self, host_count: u64) -> RangeInclusive<u64> {
        let size = host_count / 2;
        match self {
            Site::Ams => 1..=size,
            Site::Fra => size + 1..=2 * size,
            Site::Lon => 2 * size + 1..=host_count,
        }
    }

    /// Empty if a run of this size does not have the site.
    pub fn hosts(self, host_count: u64) -> Vec<HostId> {
        self.host_numbers(host_count).map(HostId).collect()
    }

    pub(crate) fn of(host: HostId, host_count: u64) -> Site {
        Site::PAIR.into_iter().find(|site| site.host_numbers(host_count).contains(&host.0)).unwrap_or(Site::Lon)
    }
}
