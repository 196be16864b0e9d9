//! Virtual machines. The runtime sees each as a container whose main process is the `monitor`. Leases, limits, logs and
//! restarts therefore work as for any machine, and QEMU runs in a container without capabilities.
//!
//! A node describes the VM in a [`plan::Plan`] and controls the monitor through [`protocol`].

mod cpu;
mod dhcp;
mod disks;
mod guest_agent;
pub mod host;
mod migrate;
mod monitor;
pub mod plan;
pub mod protocol;
mod qemu;
mod qmp;
mod seed;

use std::ffi::OsString;

use fabric::model::IN_VM_FLAG;

/// Runs the VM helper selected by the arguments, if any, and returns its exit code.
pub fn dispatch(args: &[OsString]) -> Option<i32> {
    if args.get(1)? != IN_VM_FLAG {
        return None;
    }
    let argv: Vec<String> = args[2..].iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let result = match argv.split_first().map(|(role, rest)| (role.as_str(), rest)) {
        Some(("monitor", _)) => monitor::run(),
        Some(("exec", argv)) => guest_agent::exec(argv),
        Some(("trim", _)) => guest_agent::trim(),
        Some(("screen", _)) => guest_agent::relay_vnc(),
        _ => Err(std::io::Error::other("this command is for internal use only")),
    };
    Some(result.unwrap_or_else(|error| {
        eprintln!("smartnode: {error}");
        126
    }))
}
