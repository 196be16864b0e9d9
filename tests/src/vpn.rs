//! A stock WireGuard client on a test host: wireguard-go, configured by `wg` as wg-quick does it.
#![expect(clippy::disallowed_methods, reason = "drives real processes")]

use std::os::unix::net::UnixStream;
use std::process::Child;

use crate::{Cluster, poll};
use std::sync::atomic::{AtomicU32, Ordering};

/// A tunnel that is up until this is dropped.
#[derive(Debug)]
pub struct Tunnel {
    /// Interface name.
    pub name: String,
    process: Child,
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = std::fs::remove_file(control_socket(&self.name));
    }
}

fn control_socket(interface: &str) -> String {
    format!("/var/run/wireguard/{interface}.sock")
}

/// Whether a userspace WireGuard accepts commands. Do not run `wg` earlier: it deletes a socket that is bound but does
/// not listen yet, which makes the daemon exit.
pub fn is_listening(interface: &str) -> bool {
    UnixStream::connect(control_socket(interface)).is_ok()
}

/// All values of `key` in a WireGuard configuration, split at commas.
pub fn config_values<'a>(configuration: &'a str, key: &str) -> Vec<&'a str> {
    let values = configuration.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix(" = "));
    values.flat_map(|values| values.split(", ")).collect()
}

impl Cluster {
    /// Brings up a WireGuard tunnel on a host from a wg-quick configuration. DNS settings are not applied.
    pub fn connect_vpn(&self, at: usize, configuration: &str) -> Tunnel {
        // The kernel may still be removing the device of an earlier tunnel, so names are not reused.
        static TUNNELS: AtomicU32 = AtomicU32::new(0);
        let name = format!("wg{}n{}", std::process::id(), TUNNELS.fetch_add(1, Ordering::Relaxed));
        let mut command = self.command_on(at, "wireguard-go");
        command.args(["--foreground", &name]).env("WG_I_PREFER_BUGGY_USERSPACE_TO_POLISHED_KMOD", "1");
        let log = self.path(&format!("{name}.log"));
        let output = std::fs::File::create(&log).expect("a file");
        command.stdout(output.try_clone().expect("a descriptor")).stderr(output);
        let mut tunnel = Tunnel { name: name.clone(), process: command.spawn().expect("wireguard-go runs") };
        poll::until_true("wireguard-go listens", || {
            let status = tunnel.process.try_wait().expect("the process's status");
            assert!(status.is_none(), "wireguard-go exited: {}", std::fs::read_to_string(&log).unwrap_or_default());
            is_listening(&name)
        });
        let file = self.path(&format!("{name}.conf"));
        std::fs::write(&file, configuration).expect("a file");
        let (file, mtu) = (file.display(), config_values(configuration, "MTU")[0]);
        let mut script =
            format!("wg-quick strip {file} > {file}.wg; wg setconf {name} {file}.wg; ip link set {name} mtu {mtu} up");
        script.extend(
            config_values(configuration, "Address").iter().map(|own| format!("; ip address add {own} dev {name}")),
        );
        script.extend(
            config_values(configuration, "AllowedIPs")
                .iter()
                .map(|subnet| format!("; ip route add {subnet} dev {name}")),
        );
        self.run_on(at, "sh", &["-ec", &script]).ok();
        tunnel
    }
}
