//! Kernel settings of a machine's own namespaces.
#![expect(clippy::disallowed_methods, reason = "kernel settings are not the data directory")]

use std::collections::BTreeMap;
use std::fs;
use std::io;

use fabric::model::{SysctlNamespace, sysctl_namespace};

use super::io_context;
use crate::limits::UIDS_PER_MACHINE;

fn path(name: &str) -> String {
    format!("/proc/sys/{}", name.replace('.', "/"))
}

/// Sets the settings of shared memory, semaphores and messages. The process must still be the host's root, in the machine's
/// namespaces: kernels before 6.10 allow no other. Later ones only allow the machine's root, so errors are ignored here.
pub fn set_early(sysctls: &BTreeMap<String, String>) {
    for (name, value) in sysctls.iter().filter(|(name, _)| sysctl_namespace(name) == Some(SysctlNamespace::Ipc)) {
        let _ = fs::write(path(name), value);
    }
}

/// Sets defaults and the settings that the machine asks for. The process must be the machine's root.
///
/// # Errors
/// Names the setting that the kernel refuses.
pub fn set(sysctls: &BTreeMap<String, String>) -> io::Result<()> {
    // As in containers elsewhere: any program may listen at port 80 and send a ping.
    let defaults = [
        ("net.ipv4.ip_unprivileged_port_start", "0".to_owned()),
        ("net.ipv4.ping_group_range", format!("0 {}", UIDS_PER_MACHINE - 1)),
    ];
    for (name, value) in defaults {
        let _ = fs::write(path(name), value);
    }
    for (name, value) in sysctls.iter().filter(|(name, _)| sysctl_namespace(name).is_some()) {
        if let Err(error) = fs::write(path(name), value)
            && !is_set(name, value)
        {
            return io_context(format!("sysctl {name}={value}"), Err(error));
        }
    }
    Ok(())
}

fn is_set(name: &str, value: &str) -> bool {
    fs::read_to_string(path(name)).is_ok_and(|current| current.split_whitespace().eq(value.split_whitespace()))
}
