//! Baselines for the overlay: the bare veth, a kernel tunnel, and other projects' overlay daemons.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use super::{ADDRESSES, DataPlane, Tunnel, Underlay, command_on, ip};
use crate::nodes::until;
use crate::peers::{Process, run, run_with_stdin};

/// Name of the baseline without any tunnel.
pub(crate) const BARE_LINK: &str = "bare veth";
/// The overlay closest to ours: a certificate-based mesh with one daemon per host.
pub(crate) const NEBULA: &str = "nebula 1.6.1";
/// Overlays that encrypt in user space, as smartnode does.
pub(crate) const ENCRYPTED_PEERS: [&str; 4] = [NEBULA, "wireguard-go 0.0.20220316", "boringtun 0.7.1", "tinc 1.0.36"];

/// Baseline for user-space forwarding: only copies packets between two NICs.
pub(crate) const SOCAT: &str = "socat (unencrypted)";

/// Sets up all peer tunnels. A failure affects only that tunnel's entry.
pub(crate) fn set_up_tunnels(underlay: &Underlay) -> Vec<(&'static str, Result<Tunnel>)> {
    let [nebula, wireguard, boringtun, tinc] = ENCRYPTED_PEERS;
    let boring = WireGuard { program: "boringtun-cli --foreground --disable-drop-privileges", subnet: 48, port: 51821 };
    vec![
        (nebula, self::start_nebula(underlay, nebula)),
        (wireguard, WIREGUARD_GO.start(underlay, wireguard)),
        (boringtun, boring.start(underlay, boringtun)),
        (tinc, self::start_tinc(underlay, tinc)),
        ("kernel VXLAN (unencrypted)", start_vxlan(underlay)),
        (SOCAT, start_socat(underlay)),
        (BARE_LINK, Ok(tunnel(underlay, BARE_LINK, ADDRESSES[1], DataPlane::Kernel))),
    ]
}

fn tunnel(underlay: &Underlay, name: &'static str, target: &str, data_plane: DataPlane) -> Tunnel {
    let [client, server] = underlay.names.clone();
    Tunnel { name, client, server, target: target.to_owned(), data_plane }
}

fn wait_reachable(tunnel: Tunnel) -> Result<Tunnel> {
    until(&format!("{} reaches the other host", tunnel.name), || {
        run(&mut command_on(&tunnel.client, &format!("ping -n -c 1 -W 1 {}", tunnel.target))).ok()
    });
    Ok(tunnel)
}

fn spawn_quiet(command: &mut Command) -> Result<Process> {
    Process::start(command.stdout(Stdio::null()).stderr(Stdio::null()))
}

fn start_vxlan(underlay: &Underlay) -> Result<Tunnel> {
    for (n, host) in underlay.names.iter().enumerate() {
        let (own, other) = (ADDRESSES[n], ADDRESSES[1 - n]);
        ip(&format!("-n {host} link add vx0 type vxlan id 44 local {own} remote {other} dstport 4789 dev eth0"))?;
        ip(&format!("-n {host} addr add 10.44.0.{}/24 dev vx0", n + 1))?;
        ip(&format!("-n {host} link set vx0 up"))?;
    }
    wait_reachable(tunnel(underlay, "kernel VXLAN (unencrypted)", "10.44.0.2", DataPlane::Kernel))
}

fn start_socat(underlay: &Underlay) -> Result<Tunnel> {
    let mut daemons = Vec::new();
    for (n, host) in underlay.names.iter().enumerate() {
        let (own, other) = (ADDRESSES[n], ADDRESSES[1 - n]);
        let ends = format!("UDP-DATAGRAM:{other}:4343,bind={own}:4343 TUN:10.43.0.{}/24,tun-type=tap,iff-up", n + 1);
        daemons.push(spawn_quiet(&mut command_on(host, &format!("socat -b 65536 {ends},iff-no-pi,tun-name=copy0")))?);
        until("the socat interface exists", || ip(&format!("-n {host} link set copy0 mtu 1400 up")).ok());
    }
    wait_reachable(tunnel(underlay, SOCAT, "10.43.0.2", DataPlane::Processes(daemons)))
}

/// An implementation of WireGuard that is configured by `wg`.
pub(crate) struct WireGuard {
    program: &'static str,
    /// Second octet of the tunnel's addresses.
    subnet: u8,
    port: u16,
}

pub(crate) const WIREGUARD_GO: WireGuard = WireGuard { program: "wireguard-go --foreground", subnet: 45, port: 51820 };

impl WireGuard {
    fn start(&self, underlay: &Underlay, name: &'static str) -> Result<Tunnel> {
        let (subnet, daemons) = (self.subnet, self.connect(&underlay.names, ADDRESSES)?);
        wait_reachable(tunnel(underlay, name, &format!("10.{subnet}.0.2"), DataPlane::Processes(daemons)))
    }

    /// Starts a daemon on each host. Their addresses in the tunnel end in 1 and 2.
    pub(crate) fn connect(&self, hosts: &[String; 2], addresses: [&str; 2]) -> Result<Vec<Process>> {
        let Self { program, subnet, port } = self;
        let mut keys = Vec::new();
        for _ in hosts {
            let private = run(Command::new("wg").arg("genkey")).context("wg is not installed")?;
            let public = run_with_stdin(Command::new("wg").arg("pubkey"), &private)?;
            keys.push((private, public.trim().to_owned()));
        }
        let mut daemons = Vec::new();
        for (n, host) in hosts.iter().enumerate() {
            // The interface name must be unique across hosts, because it also names the control socket in a shared
            // directory.
            let interface = format!("wg{}{subnet}{n}", std::process::id() % 100_000);
            daemons.push(spawn_quiet(&mut command_on(host, &format!("{program} {interface}")))?);
            until(&format!("{program} is ready"), || smartnode_tests::vpn::is_listening(&interface).then_some(()));
            let (peer, other) = (&keys[1 - n].1, addresses[1 - n]);
            let peer = format!("peer {peer} endpoint {other}:{port} allowed-ips 10.{subnet}.0.0/24");
            let set = format!("wg set {interface} private-key /dev/stdin listen-port {port} {peer}");
            run_with_stdin(&mut command_on(host, &set), &keys[n].0)?;
            ip(&format!("-n {host} addr add 10.{subnet}.0.{}/24 dev {interface}", n + 1))?;
            ip(&format!("-n {host} link set {interface} mtu 1420 up"))?;
        }
        Ok(daemons)
    }
}

pub(super) fn start_nebula(underlay: &Underlay, name: &'static str) -> Result<Tunnel> {
    let directory = tempfile::tempdir()?.keep();
    let at = |file: &str| directory.join(file).display().to_string();
    let cert = |arguments: &str| {
        run(Command::new("nebula-cert").args(arguments.split_whitespace()).current_dir(&directory))
            .context("nebula is not installed")
    };
    cert("ca -name bench")?;
    let mut daemons = Vec::new();
    for (n, host) in underlay.names.iter().enumerate() {
        cert(&format!("sign -name h{n} -ip 10.46.0.{}/24", n + 1))?;
        let config = format!(
            "pki: {{ca: {}, cert: {}, key: {}}}
static_host_map: {{\"10.46.0.{}\": [\"{}:4242\"]}}
lighthouse: {{am_lighthouse: false, hosts: []}}
listen: {{host: 0.0.0.0, port: 4242}}
tun: {{dev: neb0, mtu: 1400}}
logging: {{level: error}}
firewall:
  outbound: [{{port: any, proto: any, host: any}}]
  inbound: [{{port: any, proto: any, host: any}}]
",
            at("ca.crt"),
            at(&format!("h{n}.crt")),
            at(&format!("h{n}.key")),
            2 - n,
            ADDRESSES[1 - n]
        );
        fs::write(directory.join(format!("h{n}.yml")), config)?;
        daemons.push(spawn_quiet(&mut command_on(host, &format!("nebula -config {}", at(&format!("h{n}.yml")))))?);
    }
    let result = wait_reachable(tunnel(underlay, name, "10.46.0.2", DataPlane::Processes(daemons)));
    fs::remove_dir_all(&directory)?;
    result
}

fn start_tinc(underlay: &Underlay, name: &'static str) -> Result<Tunnel> {
    let directory = tempfile::tempdir()?.keep();
    let config_dir = |n: usize| directory.join(format!("h{n}"));
    for (n, address) in ADDRESSES.iter().enumerate() {
        fs::create_dir_all(config_dir(n).join("hosts"))?;
        fs::write(
            config_dir(n).join("tinc.conf"),
            format!("Name = h{n}\nConnectTo = h{}\nInterface = tinc0\n", 1 - n),
        )?;
        let own = format!("Address = {address}\nSubnet = 10.47.0.{}/32\n", n + 1);
        fs::write(config_dir(n).join(format!("hosts/h{n}")), own)?;
        run(Command::new("tincd").arg("-c").arg(config_dir(n)).args(["-K", "2048"]))
            .context("tinc is not installed")?;
    }
    for n in 0..2 {
        let file = format!("hosts/h{n}");
        fs::copy(config_dir(n).join(&file), config_dir(1 - n).join(&file))?;
    }
    let mut daemons = Vec::new();
    for (n, host) in underlay.names.iter().enumerate() {
        let (config, pidfile) = (config_dir(n).display().to_string(), config_dir(n).join("pid").display().to_string());
        daemons.push(spawn_quiet(&mut command_on(host, &format!("tincd -c {config} --pidfile={pidfile} -D")))?);
        until("the tinc interface exists", || ip(&format!("-n {host} link show tinc0")).ok());
        ip(&format!("-n {host} addr add 10.47.0.{}/24 dev tinc0", n + 1))?;
        ip(&format!("-n {host} link set tinc0 mtu 1400 up"))?;
    }
    let result = wait_reachable(tunnel(underlay, name, "10.47.0.2", DataPlane::Processes(daemons)));
    fs::remove_dir_all(&directory)?;
    result
}
