//! This host's resources and their usage: a testable interface to `/proc`.
//!
//! Machines are offered the host's resources minus a reserve for the host and the daemon.

use std::fmt::Debug;
use std::net::IpAddr;
use std::task::Poll;
use std::time::Duration;

use fabric::limits::HOST_ADDRESSES_MAX;
use fabric::model::{Capacity, Hypervisor, KvmMode, Pressure, Subnet};
use smartnode_data_io::space::{DiskSpace, space};
use smartnode_runtime::block_servers;

/// The host reserves 1/N of its memory and disk for itself.
const RESERVE_DIVISOR: u64 = 10;
/// The least memory that is reserved for the host.
const RESERVE_BYTES_MIN: u64 = 512 << 20;
/// The file in the data directory that reserves disk space.
pub const RESERVE_FILE: &str = "reserve";

/// How much of a host is in use now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Memory that could be used without swapping.
    pub memory_available_bytes: u64,
    /// Runnable tasks, in thousandths per core.
    pub load_millis: u32,
}

/// The host, as the node sees it.
pub trait Host: Debug + Send + Sync {
    /// All resources of the host.
    fn total(&self) -> Capacity;
    /// Current resource usage.
    fn usage(&self) -> Usage;
    /// The CPU architecture, such as `amd64`. A host without one runs any image.
    fn architecture(&self) -> Option<String> {
        None
    }
    /// Pressure stall information, if the kernel provides it.
    fn pressure(&self) -> Option<Pressure> {
        None
    }
    /// Size and free space of the file system that machines write to, if known.
    fn disk(&self) -> Option<DiskSpace> {
        None
    }
    /// The host's routable addresses, at most [`HOST_ADDRESSES_MAX`].
    fn addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }
    /// Subnets in this host's routing table, excluding the default route.
    fn subnets(&self) -> Vec<Subnet> {
        Vec::new()
    }
    /// A requirement for machine networking that this host does not meet, if any.
    fn missing_network_feature(&self) -> Option<&'static str> {
        None
    }
    /// A requirement for new volumes that this host does not meet, if any.
    fn missing_volume_feature(&self) -> Option<&'static str> {
        None
    }
    /// A requirement for synchronous volumes that this host does not meet, if any.
    fn missing_sync_volume_feature(&self) -> Option<&'static str> {
        None
    }
    /// Whether this host is known to have no network interface with this name.
    fn lacks_interface(&self, _name: &str) -> bool {
        false
    }
    /// The running kernel's release, and whether installed packages require a reboot.
    fn kernel_status(&self) -> (String, bool) {
        (String::new(), false)
    }
    /// The host's VM support, if any. Pending for a short time after the daemon starts.
    fn hypervisor(&self) -> Poll<Option<Hypervisor>> {
        Poll::Ready(None)
    }
    /// CPU mitigation features that KVM can pass to guests.
    fn cpu_mitigations(&self) -> Vec<String> {
        Vec::new()
    }
    /// QEMU's binaries and firmware.
    fn hypervisor_files(&self) -> Vec<std::path::PathBuf> {
        Vec::new()
    }
    /// Whether the disk space reserve is allocated.
    fn has_reserve(&self) -> bool {
        false
    }
    /// Reserves disk space; 0 releases the reserve. After an error, nothing is reserved.
    fn set_reserve(&self, bytes: u64) -> std::io::Result<()> {
        let _ = bytes;
        Ok(())
    }
}

/// The part of a host's `total` resources that is available to machines, after subtracting the host's reserve.
pub fn offered_capacity(total: Capacity) -> Capacity {
    let reserve = (total.memory_bytes / RESERVE_DIVISOR).max(RESERVE_BYTES_MIN);
    let memory_bytes = total.memory_bytes.saturating_sub(reserve).max(total.memory_bytes / 4);
    Capacity { memory_bytes, disk_bytes: total.disk_bytes - total.disk_bytes / RESERVE_DIVISOR, ..total }
}

/// Caches [`Host::addresses`] for loops that run after every ledger write, where `getifaddrs` is too expensive.
#[derive(Debug, Default)]
pub struct AddressCache {
    addresses: Vec<IpAddr>,
    expires_at: Duration,
}

impl AddressCache {
    const TTL: Duration = Duration::from_millis(500);

    /// Returns the addresses, and calls `read` first if they have expired. `now` is a monotonic time.
    pub fn get(&mut self, now: Duration, read: impl FnOnce() -> Vec<IpAddr>) -> &[IpAddr] {
        if now >= self.expires_at {
            self.addresses = read();
            self.expires_at = now + Self::TTL;
        }
        &self.addresses
    }
}

/// The real host.
#[derive(Debug)]
pub struct ThisHost {
    data_dir: std::path::PathBuf,
    /// Cached, since counting cores reads several files and the per-core load is computed every second.
    cores: u32,
    /// Millicores offered per core. Above 1000, CPU guarantees are overcommitted.
    core_millis: u32,
    /// Memory that is excluded from the host's total.
    excluded_bytes: u64,
    unprotected_sync_volumes: bool,
    hypervisor: smartnode_vm::host::ProbeCache,
}

impl ThisHost {
    /// Disk space is measured on the file system of `data_dir`.
    pub fn new(data_dir: &std::path::Path) -> Self {
        ThisHost {
            data_dir: data_dir.to_owned(),
            cores: cores(),
            core_millis: 1000,
            excluded_bytes: 0,
            unprotected_sync_volumes: false,
            hypervisor: Default::default(),
        }
    }

    /// Sets how many millicores are offered per physical core.
    pub fn with_core_millis(self, core_millis: u32) -> Self {
        ThisHost { core_millis, ..self }
    }

    pub fn with_kvm(self, mode: KvmMode) -> Self {
        ThisHost { hypervisor: smartnode_vm::host::ProbeCache::new(mode), ..self }
    }

    /// Sets how much memory is reserved for other processes.
    pub fn with_excluded_memory(self, excluded_bytes: u64) -> Self {
        ThisHost { excluded_bytes, ..self }
    }

    /// Sets whether synchronous volumes are allowed without `CAP_SYS_RESOURCE`.
    pub fn with_unprotected_sync_volumes(self, unprotected_sync_volumes: bool) -> Self {
        ThisHost { unprotected_sync_volumes, ..self }
    }
}

#[expect(clippy::disallowed_methods, reason = "the real host implementation reads /proc")]
fn read_proc_file(name: &str) -> String {
    std::fs::read_to_string(format!("/proc/{name}")).unwrap_or_default()
}

/// Reads `loadavg` or a pressure file from `/proc`. Tests override the directory with `SMARTNODE_TEST_LOAD_DIR`, so
/// that real load affects neither placement nor alerts.
#[expect(clippy::disallowed_methods, reason = "reads a test substitute for /proc")]
fn read_load_file(name: &str) -> String {
    match std::env::var_os("SMARTNODE_TEST_LOAD_DIR") {
        Some(directory) => std::fs::read_to_string(std::path::Path::new(&directory).join(name)).unwrap_or_default(),
        None => read_proc_file(name),
    }
}

fn cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32)
}

/// A line of `/proc/meminfo` in bytes.
fn parse_meminfo(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib * 1024)
}

/// The one-minute load of `/proc/loadavg`, in thousandths per core.
fn load_millis(text: &str, cores: u32) -> Option<u32> {
    let load: f64 = text.split(' ').next()?.parse().ok()?;
    Some((load * 1000.0 / f64::from(cores.max(1))).clamp(0.0, 1e6) as u32)
}

/// Parses `some avg10` from a `/proc/pressure` file: the percentage of the last ten seconds in which a task stalled.
fn stall_percent(text: &str) -> Option<u8> {
    let some = text.lines().find_map(|line| line.strip_prefix("some avg10="))?;
    let percent: f64 = some.split(' ').next()?.parse().ok()?;
    Some(percent.clamp(0.0, 100.0) as u8)
}

/// Parses the subnets in `/proc/net/route`, excluding the default route and routes to machine networks.
fn parse_routes(text: &str) -> Vec<Subnet> {
    let route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [interface, base, _, _, _, _, _, mask, ..] = fields[..] else { return None };
        // Each address is printed as a native-endian integer whose bytes in memory are in network order.
        let [base, mask] = [base, mask].map(|hex| u32::from_str_radix(hex, 16).ok());
        let subnet = Subnet::new(IpAddr::from(base?.to_ne_bytes()), mask?.count_ones() as u8).ok()?;
        (subnet.prefix() > 0 && !interface.starts_with("sn-")).then_some(subnet)
    };
    text.lines().filter_map(route).collect()
}

impl Host for ThisHost {
    fn architecture(&self) -> Option<String> {
        // Lets tests form a mixed cluster on one host.
        let faked = std::env::var("SMARTNODE_TEST_ARCHITECTURE").ok();
        faked.or_else(|| Some(fabric::model::node_architecture(std::env::consts::ARCH).to_owned()))
    }
    fn kernel_status(&self) -> (String, bool) {
        let release = read_proc_file("sys/kernel/osrelease");
        let release = release.chars().filter(char::is_ascii_graphic).take(fabric::limits::KERNEL_BYTES_MAX).collect();
        (release, std::fs::metadata("/run/reboot-required").is_ok())
    }
    fn hypervisor(&self) -> Poll<Option<Hypervisor>> {
        self.hypervisor.get().map(|probe| probe.hypervisor)
    }
    fn cpu_mitigations(&self) -> Vec<String> {
        if let Poll::Ready(probe) = self.hypervisor.get() { probe.mitigations } else { Vec::new() }
    }
    fn hypervisor_files(&self) -> Vec<std::path::PathBuf> {
        smartnode_vm::host::required_files()
    }
    fn subnets(&self) -> Vec<Subnet> {
        parse_routes(&read_proc_file("net/route"))
    }
    fn missing_network_feature(&self) -> Option<&'static str> {
        netvirt::switch::missing_requirement()
    }
    fn missing_volume_feature(&self) -> Option<&'static str> {
        let is_found = fabric::find_binary("mkfs.ext4").is_absolute();
        (!is_found).then_some("mkfs.ext4 not found on this host: install the e2fsprogs package")
    }
    fn missing_sync_volume_feature(&self) -> Option<&'static str> {
        let is_allowed = self.unprotected_sync_volumes || block_servers::has_resource_capability();
        block_servers::missing_fuse().or((!is_allowed).then_some(
            "the daemon lacks CAP_SYS_RESOURCE, which synchronous volumes need: grant the capability, or set \
             unprotected_sync_volumes on a test host",
        ))
    }
    fn lacks_interface(&self, name: &str) -> bool {
        nix::net::if_::if_nametoindex(name) == Err(nix::errno::Errno::ENODEV)
    }
    fn addresses(&self) -> Vec<IpAddr> {
        let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return Vec::new() };
        // The `sn-...` interfaces carry machines' egress traffic. Their addresses are unreachable anyway.
        let own = interfaces.filter(|interface| !interface.interface_name.starts_with("sn-"));
        let addresses = own.filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
            v4.or_else(|| Some(IpAddr::V6(address.as_sockaddr_in6()?.ip())))
        });
        let global = |ip: &IpAddr| match ip {
            IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
            IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
        };
        addresses.filter(global).take(HOST_ADDRESSES_MAX).collect()
    }
    fn total(&self) -> Capacity {
        let disk = nix::sys::statvfs::statvfs(&self.data_dir);
        let disk_bytes = disk.map_or(0, |fs| fs.blocks() * fs.fragment_size());
        let memory_bytes = parse_meminfo(&read_proc_file("meminfo"), "MemTotal").unwrap_or(0);
        let memory_bytes = memory_bytes.saturating_sub(self.excluded_bytes).max(memory_bytes.min(RESERVE_BYTES_MIN));
        Capacity { cpu_millis: self.cores.saturating_mul(self.core_millis), memory_bytes, disk_bytes }
    }

    fn usage(&self) -> Usage {
        Usage {
            memory_available_bytes: parse_meminfo(&read_proc_file("meminfo"), "MemAvailable").unwrap_or(0),
            load_millis: load_millis(&read_load_file("loadavg"), self.cores).unwrap_or(0),
        }
    }

    fn pressure(&self) -> Option<Pressure> {
        let percent = |name: &str| stall_percent(&read_load_file(name));
        Some(Pressure {
            cpu_percent: percent("pressure/cpu")?,
            memory_percent: percent("pressure/memory")?,
            io_percent: percent("pressure/io")?,
        })
    }

    fn disk(&self) -> Option<DiskSpace> {
        space(&self.data_dir)
    }

    fn has_reserve(&self) -> bool {
        use std::os::unix::fs::MetadataExt;
        // A crash may have left the file without any allocated blocks.
        std::fs::metadata(self.data_dir.join(RESERVE_FILE)).is_ok_and(|meta| meta.blocks() > 0)
    }

    #[expect(clippy::disallowed_methods, reason = "the reserve file only allocates space and holds no data")]
    fn set_reserve(&self, bytes: u64) -> std::io::Result<()> {
        use std::os::unix::fs::OpenOptionsExt;
        let path = self.data_dir.join(RESERVE_FILE);
        let removed = fabric::ignore_not_found(std::fs::remove_file(&path));
        if bytes == 0 {
            return removed;
        }
        removed?;
        let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        let allocated = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes);
        allocated.map_err(|error| {
            let _ = std::fs::remove_file(&path);
            error.into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_parse_and_invalid_input_is_none() {
        assert_eq!(parse_meminfo("MemTotal:  2048 kB\nMemFree: 1 kB\n", "MemTotal"), Some(2 << 20));
        assert_eq!(parse_meminfo("MemTotal: x kB", "MemTotal"), None);
        assert_eq!(load_millis("0.50 0.1 0.1 1/2 3", 2), Some(250));
        assert_eq!(load_millis("", 2), None);
    }

    #[test]
    fn pressure_is_read_in_whole_percent() {
        let text = "some avg10=42.97 avg60=9.00 avg300=0.00 total=7\nfull avg10=1.00 avg60=0.00 avg300=0.00 total=1\n";
        assert_eq!([stall_percent(text), stall_percent("some avg10=0.00 avg60=0.00")], [Some(42), Some(0)]);
        // A missing file is read as an empty string.
        assert_eq!([stall_percent(""), stall_percent("full avg10=1.00"), stall_percent("some avg10=x")], [None; 3]);
    }

    #[test]
    fn subnets_of_the_host_are_read_from_its_routes() {
        let number = |address: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(address));
        let line =
            |name: &str, base, mask| format!("{name}\t{}\t0\t1\t0\t0\t0\t{}\t0\t0\t0\n", number(base), number(mask));
        let text = [
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n".to_owned(),
            line("eth0", [0; 4], [0; 4]),
            line("eth0", [192, 168, 1, 0], [255, 255, 255, 0]),
            line("sn-0a0000000001", [240, 0, 0, 4], [255, 255, 255, 252]),
        ];
        assert_eq!(parse_routes(&text.concat()), ["192.168.1.0/24".parse().unwrap()]);
    }

    #[test]
    fn disk_reserve_is_allocated_and_released() {
        let temporary = tempfile::tempdir().unwrap();
        let host = ThisHost::new(temporary.path());
        let disk = host.disk().unwrap();
        assert!(disk.total_bytes >= disk.free_bytes && disk.total_bytes > 0);
        host.set_reserve(0).unwrap();
        assert!(!host.has_reserve());
        for bytes in [1 << 20, 1 << 16] {
            host.set_reserve(bytes).unwrap();
            let meta = std::fs::metadata(temporary.path().join(RESERVE_FILE)).unwrap();
            assert!(host.has_reserve() && std::os::unix::fs::MetadataExt::blocks(&meta) * 512 >= bytes);
        }
        assert!(host.set_reserve(1 << 50).is_err());
        assert!(!host.has_reserve());
    }

    #[test]
    fn offered_cpu_scales_with_core_millis() {
        let temporary = tempfile::tempdir().unwrap();
        let offers = |core_millis| ThisHost::new(temporary.path()).with_core_millis(core_millis).total().cpu_millis;
        assert_eq!((offers(1000), offers(2500)), (cores() * 1000, cores() * 2500));
    }

    #[test]
    fn offered_memory_excludes_the_host_reserve() {
        let offer = |gib: u64| {
            offered_capacity(Capacity { cpu_millis: 1000, memory_bytes: gib << 30, disk_bytes: 0 }).memory_bytes
        };
        assert_eq!(offer(100), (100 << 30) - (100 << 30) / 10);
        assert_eq!(offer(2), (2 << 30) - RESERVE_BYTES_MIN);
        assert_eq!(offer(0), 0);
    }

    #[test]
    fn addresses_are_read_again_only_after_the_cache_expires() {
        let (old, new) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        let mut cache = AddressCache::default();
        assert_eq!(cache.get(Duration::ZERO, || vec![old]), [old]);
        assert_eq!(cache.get(AddressCache::TTL / 2, || panic!("read too early")), [old]);
        assert_eq!(cache.get(AddressCache::TTL, || vec![new]), [new]);
    }
}
