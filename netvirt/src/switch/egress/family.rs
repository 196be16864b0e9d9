//! The host's forwarding settings for each IP version.

use std::io;

use crate::switch::{ipv6_conf_names, read_sysctl};

/// An IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    V4,
    V6,
}

impl Family {
    pub(super) const ALL: [Family; 2] = [Family::V4, Family::V6];

    /// The name in nftables.
    pub(super) fn name(self) -> &'static str {
        match self {
            Family::V4 => "ip",
            Family::V6 => "ip6",
        }
    }

    /// Whether this node has enabled forwarding since the host booted. Unlike the table, the record survives a flush.
    pub(super) fn is_recorded_as_enabled(self) -> bool {
        let path = self.sysctl_path();
        fabric::host_changes::recorded().iter().any(|change| change.setting == path && change.after == "1")
    }

    pub(super) fn sysctl_path(self) -> String {
        format!("/proc/sys/net/{}", self.sysctl())
    }

    pub(super) fn sysctl(self) -> &'static str {
        match self {
            Family::V4 => "ipv4/ip_forward",
            Family::V6 => "ipv6/conf/all/forwarding",
        }
    }

    /// Whether IP forwarding is disabled for this version. False if the host does not support the version at all.
    pub(super) fn is_forwarding_off(self) -> io::Result<bool> {
        Ok(fabric::if_found(read_sysctl(self.sysctl()))?.is_some_and(|value| value == "0"))
    }

    pub(super) fn table(self) -> &'static str {
        match self {
            Family::V4 => "ip smartnode-closed",
            Family::V6 => "ip6 smartnode-closed",
        }
    }

    pub(super) fn enable_forwarding(self) -> io::Result<()> {
        if let Family::V6 = self {
            // With forwarding on, the host ignores router advertisements unless `accept_ra` is 2 (`ip-sysctl.rst`), and
            // would lose its routes.
            for interface in ipv6_conf_names()? {
                let accepts = format!("ipv6/conf/{interface}/accept_ra");
                if read_sysctl(&accepts)? == "1" {
                    fabric::host_changes::write(&format!("/proc/sys/net/{accepts}"), "2")?;
                }
            }
        }
        fabric::host_changes::write(&self.sysctl_path(), "1")
    }
}
