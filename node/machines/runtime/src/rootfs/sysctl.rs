//! Namespaced sysctls of a machine.
#![expect(clippy::disallowed_methods, reason = "accesses sysctls, not the data directory")]

use std::collections::BTreeMap;
use std::fs;
use std::io;

use fabric::model::{SysctlNamespace, sysctl_namespace};

use super::io_context;
use crate::limits::UIDS_PER_MACHINE;

fn proc_path(name: &str) -> String {
    format!("/proc/sys/{}", name.replace('.', "/"))
}

/// Sets the IPC sysctls while the process is in the machine's namespaces but still the host's root, as kernels before
/// 6.10 require. Errors are ignored, because later kernels allow only the machine's root to set them, which [`set`]
/// covers.
pub(crate) fn set_early(sysctls: &BTreeMap<String, String>) {
    for (name, value) in sysctls.iter().filter(|(name, _)| sysctl_namespace(name) == Some(SysctlNamespace::Ipc)) {
        let _ = fs::write(proc_path(name), value);
    }
}

/// Sets the default and configured sysctls. The process must be the machine's root.
pub(crate) fn set(sysctls: &BTreeMap<String, String>) -> io::Result<()> {
    // Like other container runtimes, let any process bind low ports and send pings.
    let defaults = [
        ("net.ipv4.ip_unprivileged_port_start", "0".to_owned()),
        ("net.ipv4.ping_group_range", format!("0 {}", UIDS_PER_MACHINE - 1)),
    ];
    for (name, value) in defaults {
        let _ = fs::write(proc_path(name), value);
    }
    for (name, value) in sysctls.iter().filter(|(name, _)| sysctl_namespace(name).is_some()) {
        if let Err(error) = fs::write(proc_path(name), value)
            && !is_set(name, value)
        {
            return io_context(format!("failed to set sysctl {name}={value}"), Err(error));
        }
    }
    Ok(())
}

fn is_set(name: &str, value: &str) -> bool {
    fs::read_to_string(proc_path(name)).is_ok_and(|current| current.split_whitespace().eq(value.split_whitespace()))
}
