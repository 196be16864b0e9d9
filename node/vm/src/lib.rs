//! Virtual machines. To the runtime, each is a container whose program is the `monitor`: so leases, limits, logs and restarts
//! are those of any machine, and QEMU has the rights of a container without capabilities.
//!
//! A node describes the machine in a [`plan::Plan`], and talks to the monitor by the lines of [`talk`].

mod agent;
mod cpu;
mod dhcp;
mod disks;
pub mod host;
mod migrate;
mod monitor;
pub mod plan;
pub mod protocol;
mod qemu;
mod qmp;
mod seed;

use std::ffi::OsString;

use fabric::model::GUEST_ROLE;

/// Runs a role of the program inside a virtual machine's container, if the arguments ask for one. Returns the exit code.
pub fn dispatch(args: &[OsString]) -> Option<i32> {
    if args.get(1)? != GUEST_ROLE {
        return None;
    }
    let argv: Vec<String> = args[2..].iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let result = match argv.split_first().map(|(role, rest)| (role.as_str(), rest)) {
        Some(("monitor", _)) => monitor::run(),
        Some(("exec", argv)) => agent::exec(argv),
        Some(("screen", _)) => agent::screen(),
        _ => Err(std::io::Error::other("only nodes start this")),
    };
    Some(result.unwrap_or_else(|error| {
        eprintln!("smartnode: {error}");
        126
    }))
}
