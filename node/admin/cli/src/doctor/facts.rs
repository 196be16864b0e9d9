//! Collects facts about this host without evaluating them. Leaves the host unchanged.
#![expect(clippy::disallowed_methods, reason = "inspects the host directly, without a node")]

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use fabric::{Clock, Credentials, KernelClock, NodeKey};
use netvirt::tap;
use nix::sys::socket::{getsockopt, sockopt};
use smartnode_runtime::preflight::{Check, preflight, preflight_in};
use smartnode_settings::cluster_file::ClusterFile;

use super::sockets::{self, Protocol};

/// Kernel modules for networks, each with a path that exists if the module is loaded or built in.
const MODULES: [(&str, &str); 3] = [
    ("bridge", "/sys/module/bridge"),
    ("nf_tables", "/sys/module/nf_tables"),
    ("br_netfilter", "/proc/sys/net/bridge"),
];
/// Further modules for networks and volumes. If they are built in, only the kernel's module lists show them.
const LISTED_MODULES: [&str; 7] = ["veth", "nft_ct", "nft_nat", "nft_masq", "nft_chain_nat", "loop", "ext4"];
/// External binaries that a node needs, each with its package.
pub(crate) const REQUIRED_BINARIES: [(&str, &str); 5] = [
    ("nft", "nftables"),
    ("modprobe", "kmod"),
    ("mkfs.ext4", "e2fsprogs"),
    ("e2fsck", "e2fsprogs"),
    ("resize2fs", "e2fsprogs"),
];
/// Maximum number of fsync calls to time.
const SYNC_SAMPLES: usize = 8;
/// The fsync measurement stops early once it has taken this long.
const SYNC_TIME_BUDGET: Duration = Duration::from_secs(1);
/// Bytes written before each fsync: one page.
const SYNC_BYTES: usize = 4096;

/// The kernel modules that this host could still load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoadableModules {
    /// Modules for the running kernel.
    RunningKernel,
    /// Modules exist only for other kernel versions: the kernel was upgraded, but the host has not been rebooted.
    OtherKernels,
    /// The kernel does not support modules, or none are installed. Only built-in features are available.
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CertificateExpiry {
    /// Expiry time, measured from the Unix epoch.
    pub at: Duration,
    /// Whether the node should have renewed it by now. Nodes renew certificates some time before they expire.
    pub is_renewal_due: bool,
}

/// Runs a command and returns its stdout if it succeeds.
pub(crate) fn command_output(program: &str, arguments: &[&str]) -> Option<Vec<u8>> {
    let output = Command::new(fabric::find_binary(program)).args(arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then_some(output.stdout)
}

/// The directory itself, or its closest parent that exists.
fn existing_ancestor(directory: &Path) -> PathBuf {
    directory.ancestors().find(|it| it.is_dir()).unwrap_or(Path::new("/")).to_owned()
}

/// Checks that the kernel can run machines. Also checks the file system of the data directory.
pub(crate) fn preflight_checks(data_dir: &Path) -> Vec<Check> {
    match std::env::current_exe() {
        Ok(program) => preflight_in(data_dir, &program).checks,
        _ => preflight().checks,
    }
}

/// Returns the required kernel modules that are not loaded, built in or installed, and the host's ability to load
/// modules.
pub(crate) fn missing_modules() -> (Vec<&'static str>, LoadableModules) {
    let directory = Path::new("/lib/modules");
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let kernel_dir = directory.join(release.trim());
    let lists = ["modules.dep", "modules.builtin"].map(|list| fs::read_to_string(kernel_dir.join(list)));
    let loadable = match lists.iter().any(Result::is_ok) {
        // A kernel that can load modules has this file.
        _ if !Path::new("/proc/modules").exists() => LoadableModules::None,
        true => LoadableModules::RunningKernel,
        false if fs::read_dir(directory).is_ok_and(|mut kernels| kernels.next().is_some()) => {
            LoadableModules::OtherKernels
        }
        false => LoadableModules::None,
    };
    let listed = lists.map(Result::unwrap_or_default).concat();
    let is_missing =
        |(name, marker): &(&str, &str)| !Path::new(marker).exists() && !listed.contains(&format!("/{name}.ko"));
    let mut missing: Vec<_> = MODULES.into_iter().filter(is_missing).map(|(name, _)| name).collect();
    if loadable == LoadableModules::RunningKernel {
        missing.extend(
            LISTED_MODULES.into_iter().filter(|name| is_missing(&(*name, format!("/sys/module/{name}").as_str()))),
        );
    }
    (missing, loadable)
}

/// If the host cannot create TAP devices, returns a message of the form `problem: fix`.
pub(crate) fn missing_devices() -> Option<&'static str> {
    // File permissions may deny a non-root user access to a working `/dev/net/tun`, so without root, report only a
    // missing device.
    tap::missing_requirement().filter(|_| nix::unistd::geteuid().is_root() || !Path::new("/dev/net/tun").exists())
}

pub(crate) fn missing_binaries() -> Vec<&'static str> {
    REQUIRED_BINARIES.into_iter().map(|(name, _)| name).filter(|name| !is_installed(name)).collect()
}

fn is_installed(binary: &str) -> bool {
    fabric::find_binary(binary).is_absolute()
}

pub(crate) fn package_manager() -> &'static str {
    ["apt", "dnf", "zypper"].into_iter().find(|name| is_installed(name)).unwrap_or("apt")
}

pub(crate) fn memory_map() -> String {
    fs::read_to_string("/proc/self/maps").unwrap_or_default()
}

pub(crate) fn has_ipv4_default_route() -> bool {
    let routes = fs::read_to_string("/proc/net/route").unwrap_or_default();
    routes.lines().any(|line| line.split_whitespace().nth(1) == Some("00000000"))
}

/// Counts this host's IP addresses, excluding loopback, IPv6 link-local and those on smartnode's own interfaces.
pub(crate) fn routable_address_count() -> usize {
    let interfaces =
        nix::ifaddrs::getifaddrs().into_iter().flatten().filter(|it| !it.interface_name.starts_with("sn-"));
    let is_routable =
        |address: &nix::sys::socket::SockaddrStorage| match (address.as_sockaddr_in(), address.as_sockaddr_in6()) {
            (Some(v4), _) => !v4.ip().is_loopback(),
            (_, v6) => v6.is_some_and(|v6| !v6.ip().is_loopback() && !v6.ip().is_unicast_link_local()),
        };
    interfaces.filter_map(|interface| interface.address).filter(is_routable).count()
}

/// The kernel's path MTU to each peer. Sends no packets.
pub(crate) fn path_mtus(peers: &[(String, SocketAddr)]) -> Vec<(String, u32)> {
    let mtu = |to: SocketAddr| {
        let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(to).ok()?;
        u32::try_from(getsockopt(&socket, sockopt::IpMtu).ok()?).ok()
    };
    peers.iter().filter_map(|(name, address)| Some((name.clone(), mtu(*address)?))).collect()
}

/// Reads the peer addresses that the daemon saved in order to reconnect after a restart.
pub(crate) fn saved_peers(data_dir: &Path) -> Vec<(String, SocketAddr)> {
    if !smartnode_settings::config::is_member(data_dir) {
        return vec![];
    }
    let file = fabric::host_seams(data_dir).ok().and_then(|seams| ClusterFile::load(&*seams.disk).ok().flatten());
    let peers = file.into_iter().flat_map(|file| file.peers);
    peers.filter_map(|(node, address)| Some((node.short(), address.parse().ok()?))).collect()
}

/// Times several one-page writes, each followed by an fsync. Fails if the directory is not writable.
pub(crate) fn measure_syncs(directory: &Path) -> io::Result<Vec<Duration>> {
    let path = existing_ancestor(directory).join(format!(".doctor-{}", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    let mut measure = || -> io::Result<Vec<Duration>> {
        let (started, mut times) = (KernelClock.boottime(), Vec::new());
        while times.len() < SYNC_SAMPLES && KernelClock.boottime() - started < SYNC_TIME_BUDGET {
            let before = KernelClock.boottime();
            file.write_all(&[0; SYNC_BYTES])?;
            file.sync_data()?;
            times.push(KernelClock.boottime() - before);
        }
        Ok(times)
    };
    let times = measure();
    fs::remove_file(&path)?;
    times
}

/// The space on the file system of the data directory, even if the directory does not exist yet.
pub(crate) fn disk_space(data_dir: &Path) -> Option<smartnode_data_io::space::DiskSpace> {
    smartnode_data_io::space::space(&existing_ancestor(data_dir))
}

/// Whether the file system of the data directory can share blocks, even if the directory does not exist yet.
pub(crate) fn has_reflinks(data_dir: &Path) -> bool {
    smartnode_volume_store::supports_reflinks(&existing_ancestor(data_dir))
}

/// The expiry of the node's certificate; none if there is no certificate, or this process may not read it.
pub(crate) fn certificate_expiry(data_dir: &Path) -> Option<CertificateExpiry> {
    if !smartnode_settings::config::is_member(data_dir) {
        return None;
    }
    let disk = fabric::host_seams(data_dir).ok()?.disk;
    let credentials = Credentials::load(&*disk, NodeKey::load(&*disk).ok()??).ok()??;
    Some(CertificateExpiry {
        at: credentials.expires_at(),
        is_renewal_due: credentials.renewal_due(KernelClock.wall()),
    })
}

/// Describes the processes bound to the node's UDP peer port and TCP admin port, in that order. `None` means that the
/// port is free.
pub(crate) fn port_owners(listen: u16, admin: u16) -> [Option<String>; 2] {
    [sockets::port_owner(Protocol::Udp, listen), sockets::port_owner(Protocol::Tcp, admin)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_measurement_leaves_no_files() {
        let directory = tempfile::tempdir().unwrap();
        let times = measure_syncs(&directory.path().join("not/there/yet")).unwrap();
        assert!((1..=SYNC_SAMPLES).contains(&times.len()));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        assert!(disk_space(&directory.path().join("not")).unwrap().total_bytes > 0);
        assert_eq!(certificate_expiry(directory.path()), None);
    }

    #[test]
    fn loopback_has_a_large_mtu() {
        let found =
            path_mtus(&[("n1".into(), ([127, 0, 0, 1], 7420).into()), ("n2".into(), "[::1]:7420".parse().unwrap())]);
        assert_eq!(found.len(), 1 + usize::from(UdpSocket::bind("[::1]:0").is_ok()));
        assert!(found[0].1 >= 1_280, "{found:?}");
    }
}
