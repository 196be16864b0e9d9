//! One emulated host. Its state is in files of the current directory, so a later run can attach to it.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde_json::Value;

use crate::network::{CLUSTER_HOSTS, CLUSTER_ROUTER, HOST_V6, ROUTER_V6, serve_once};
use crate::shell::{Output, local, quote, quote_path, try_local, until};

const SSH: &str = "ssh -F none -i key -o IdentitiesOnly=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null \
    -o BatchMode=yes -o LogLevel=ERROR -o ConnectTimeout=60 -o ControlMaster=auto -o ControlPersist=yes \
    -o ServerAliveInterval=5 -o ServerAliveCountMax=100 -l root";
const KERNEL_OPTIONS: &str = "root=/dev/vda rw quiet net.ifnames=0 mitigations=off tsc=reliable no_timer_check \
    cryptomgr.notests init_on_alloc=0 nosoftlockup nowatchdog systemd.mask=e2scrub_reap.service \
    systemd.mask=getty.target systemd.mask=systemd-binfmt.service modprobe.blacklist=cfg80211,lpc_ich,pcspkr";
/// The disabled devices and CPU features are slow to emulate.
const X86_QEMU: &str =
    "qemu-system-x86_64 -machine q35,sata=off,smbus=off,i8042=off -cpu max,la57=off,erms=off,fsrm=off,smap=off";
/// Holds the state of a host that is not part of a cluster.
pub(crate) const RUN_DIRECTORY: &str = "run";
/// The last one is for an extra host, which is not a member.
pub(crate) const CLUSTER_DIRECTORIES: [&str; 4] = ["run/n1", "run/n2", "run/n3", "run/n4"];
/// The cluster whose hosts have a real clock, two CPUs, and a second NIC that carries only SSH. A test can therefore
/// break `eth0`.
pub(crate) const VOTERS: &str = "voters";
/// On the loopback address of the tests' namespace. Each further host of [`VOTERS`] has the next port.
const FIRST_SSH_PORT: usize = 2201;
/// Names the [`Clock`] that the host runs with.
const CLOCK_FILE: &str = "run/clock";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Clock {
    /// Required for a cluster with a node outside the host.
    Real,
    /// Time follows the executed instructions, so slow emulation does not expire leases or timeouts.
    /// A Linux guest under KVM deadlocks with this clock: it gets timer interrupts while it has disabled them.
    Instructions,
    /// Time passes several times slower, since the kernel assumes a 10 GHz time stamp counter. Only for x86-64.
    Slow,
}

#[derive(Clone)]
pub(crate) struct Host {
    pub(crate) name: &'static str,
    /// The Debian package for this host.
    pub(crate) package: PathBuf,
    /// The x86-64 package, for nodes outside the host.
    pub(crate) native_package: PathBuf,
    /// The host's index, if it is part of a cluster.
    member: Option<usize>,
    clock: Cell<Clock>,
    deferred: RefCell<Vec<String>>,
}

/// Sends a QMP command and waits for its result. Returns false if QEMU is not running.
pub(crate) fn monitor(directory: &str, command: &str) -> bool {
    let Ok(mut socket) = UnixStream::connect(format!("{directory}/monitor")) else { return false };
    let request = format!(r#"{{"execute": "qmp_capabilities"}}{{"execute": "{command}", "id": "last"}}"#);
    socket.write_all(request.as_bytes()).is_ok()
        && BufReader::new(socket).lines().map_while(Result::ok).any(|line| line.contains(r#""last""#))
}

fn disconnect(directory: &str) {
    // ssh requires a destination, but only the control socket selects the connection.
    try_local(&format!("{SSH} -S {directory}/ssh -O exit {HOST_V6}"));
}

/// Stops QEMU without a shutdown, so that the host's page cache is lost.
pub(crate) fn cut_power(directory: &str) {
    if monitor(directory, "stop") {
        monitor(directory, "quit");
        until("the host is off", || Path::new(directory).join("pid").exists(), |exists| !exists);
    }
    disconnect(directory);
}

impl Host {
    /// Resumes the host that an earlier run kept, or boots a new one.
    pub(crate) fn start(name: &'static str, package: PathBuf, native_package: PathBuf, clock: Clock) -> Self {
        let clock = Cell::new(clock);
        let host = Self { name, package, native_package, member: None, clock, deferred: RefCell::default() };
        if monitor(RUN_DIRECTORY, "cont") {
            host.clock.set(match fs::read_to_string(CLOCK_FILE).unwrap().trim() {
                "Instructions" => Clock::Instructions,
                "Slow" => Clock::Slow,
                _ => Clock::Real,
            });
        } else {
            local("rm -rf run; mkdir run; qemu-img create -q -f qcow2 -b ../disk -F raw run/disk");
            local("truncate --size=16G run/spare");
            host.power_on();
        }
        host
    }

    /// Creates a host of a cluster, which is still off. A slow clock suits heavy I/O, since the hosts share a few cores.
    pub(crate) fn create_member(name: &'static str, package: &Path, index: usize) -> Self {
        let directory = CLUSTER_DIRECTORIES[index];
        local(&format!(
            "mkdir -p {directory}; qemu-img create -q -f qcow2 -b ../../disk -F raw {directory}/disk
            truncate --size=16G {directory}/spare"
        ));
        Self {
            name,
            package: package.to_owned(),
            native_package: package.to_owned(),
            member: Some(index),
            clock: Cell::new(if name == VOTERS { Clock::Real } else { Clock::Slow }),
            deferred: RefCell::default(),
        }
    }

    pub(crate) fn directory(&self) -> &'static str {
        self.member.map_or(RUN_DIRECTORY, |index| CLUSTER_DIRECTORIES[index])
    }

    /// The file with the output of the serial console. In a cluster, it also has the earlier boots.
    pub(crate) fn console_log(&self) -> String {
        self.member.map_or("console.log".to_owned(), |index| format!("console-n{}.log", index + 1))
    }

    pub(crate) fn is_on(&self) -> bool {
        Path::new(self.directory()).join("pid").exists()
    }

    /// The port that QEMU forwards to the second NIC, if the host has one.
    fn ssh_port(&self) -> Option<usize> {
        if self.name == VOTERS { Some(FIRST_SSH_PORT + self.member?) } else { None }
    }

    /// The SSH command up to the remote command.
    fn ssh(&self, options: &str) -> String {
        let destination = match self.ssh_port() {
            Some(port) => format!("-p {port} 127.0.0.1"),
            None => self.member.map_or(HOST_V6, |index| CLUSTER_HOSTS[index]).to_owned(),
        };
        format!("{SSH} -S {}/ssh {options} {destination}", self.directory())
    }

    pub(crate) fn power_on(&self) {
        self.start_qemu("");
        self.until("the host has booted", "true");
    }

    /// Starts to boot. `/dev/vdb` is a spare disk. It is slow, so that pages can change while their write is queued.
    pub(crate) fn start_qemu(&self, options: &str) {
        let (clock, directory, console_log) = (self.clock.get(), self.directory(), self.console_log());
        let (memory_mib, tap, mac, append) = match self.member {
            None => (4096, 0, String::new(), "off"),
            // The image selects the IP address by the MAC address.
            Some(index) => (1024, index + 1, format!("mac=52:54:00:76:00:0{},", index + 1), "on"),
        };
        let (qemu, console) = match self.name {
            "arm64" => ("qemu-system-aarch64 -machine virt -cpu cortex-a72".to_owned(), "ttyAMA0"),
            // AMD-V gives the host a working /dev/kvm. Only the KVM tests get it, since each daemon start then boots a kernel.
            _ => (format!("{X86_QEMU},svm={}", clock == Clock::Slow && self.member.is_none()), "ttyS0"),
        };
        let (clock_options, tsc) = match clock {
            Clock::Real => ("", ""),
            Clock::Instructions => ("-icount shift=0,sleep=on", ""),
            // The kernel would reset the chipset's watchdog too late.
            Clock::Slow => ("-action watchdog=none", "tsc_early_khz=10000000"),
        };
        let extra_hardware = match self.ssh_port() {
            Some(port) => format!(
                "-smp 2 -netdev user,id=ssh,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:22 \
                -device virtio-net-pci,netdev=ssh,romfile="
            ),
            None => String::new(),
        };
        local(&format!(
            "echo {clock:?} > {CLOCK_FILE}
            {qemu} {clock_options} {options} -daemonize -pidfile {directory}/pid -nodefaults -display none \
            -accel tcg,tb-size=1024 -m {memory_mib} \
            -kernel kernel -initrd initrd -append '{KERNEL_OPTIONS} {tsc} console={console}' \
            -drive file={directory}/disk,format=qcow2,if=virtio,cache=unsafe,discard=unmap \
            -drive file={directory}/spare,format=raw,if=virtio,cache=unsafe,discard=unmap,throttling.bps-write=5000000 \
            -netdev tap,id=net,ifname=tap{tap},script=no,downscript=no -device virtio-net-pci,netdev=net,{mac}romfile= \
            {extra_hardware} -chardev file,id=console,path={console_log},append={append} -serial chardev:console \
            -device virtio-rng-pci -qmp unix:{directory}/monitor,server=on,wait=off"
        ));
    }

    /// The clock for tests with two nodes on the emulated CPU.
    pub(crate) fn slow_clock(&self) -> Clock {
        if self.name == "arm64" { Clock::Instructions } else { Clock::Slow }
    }

    /// Restarts the host if it runs with another clock.
    pub(crate) fn use_clock(&self, clock: Clock) {
        if self.clock.get() != clock {
            self.run("sync");
            self.power_cycle(clock);
        }
    }

    /// Cuts the power, and boots with `clock`.
    pub(crate) fn power_cycle(&self, clock: Clock) {
        cut_power(self.directory());
        self.clock.set(clock);
        self.power_on();
    }

    pub(crate) fn reboot(&self) {
        let boot_id = self.run("cat /proc/sys/kernel/random/boot_id");
        // The connection may close before the command returns.
        self.try_run("systemctl reboot");
        disconnect(self.directory());
        self.until("the host has rebooted", &format!("grep -v {boot_id} /proc/sys/kernel/random/boot_id"));
    }

    /// Shuts the host down, and waits until it is off.
    pub(crate) fn power_off(&self) {
        // The timer lets the command return before the connection is lost.
        self.run("systemd-run --on-active=1 --timer-property=AccuracySec=100ms systemctl poweroff");
        until("the host has powered off", || self.is_on(), |is_on| !is_on);
        disconnect(self.directory());
    }

    pub(crate) fn set_real_time(&self) {
        self.run(&format!("date --set=@{}", local("date +%s.%N")));
    }

    /// Makes the daemon's admin socket available at `path`, until the host is powered off.
    pub(crate) fn forward_admin_socket(&self, path: &Path) {
        let path = quote_path(path);
        let forward = self.ssh(&format!("-O forward -L {path}:/run/smartnode/admin.sock"));
        local(&format!("rm -f {path}; {forward}"));
    }

    /// Runs a bash script as root, with `set -e`. In it, `sn` is the CLI with a long timeout and no prompts.
    pub(crate) fn try_run(&self, script: &str) -> Output {
        let script = format!("export SMARTNODE_DEFAULT_COPIES=0; {script}");
        let script = format!("set -e; sn() {{ smartnode --timeout 10m --yes \"$@\"; }}; {script}");
        let script = quote(&format!("timeout 850 bash -c {}", quote(&script)));
        try_local(&format!("exec {} {script}", self.ssh("")))
    }

    /// Like [`Self::try_run`], but requires success and returns the standard output.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        let started = Instant::now();
        let output = self.try_run(script);
        println!("    {:3} s  {:.110}", started.elapsed().as_secs(), script.lines().next().unwrap_or_default());
        output.checked(script)
    }

    /// Repeats a script until it succeeds.
    #[track_caller]
    pub(crate) fn until(&self, condition: &str, script: &str) -> String {
        until(condition, || self.try_run(script), |output| output.success).stdout
    }

    /// The JSON output of a CLI command, or null if it has none.
    pub(crate) fn json(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.try_run(&format!("sn -o json {arguments}")).stdout).unwrap_or_default()
    }

    /// Copies a file over plain TCP, since encryption is slow under emulation.
    pub(crate) fn upload(&self, from: &Path, to: &str) {
        let file = File::open(from).unwrap_or_else(|error| panic!("failed to open {}: {error}", from.display()));
        let router = if self.member.is_some() { CLUSTER_ROUTER } else { ROUTER_V6 };
        self.run(&format!("cat < /dev/tcp/{router}/{} > {to}", serve_once(router, file).port()));
    }

    /// Runs a script after the current test, even if that fails. The last one added runs first.
    pub(crate) fn defer(&self, script: &str) {
        self.deferred.borrow_mut().push(script.to_owned());
    }

    pub(crate) fn clean_up(&self) {
        for script in self.deferred.take().iter().rev() {
            let output = self.try_run(script);
            if !output.success {
                println!("    failed to clean up: {script}: {}", output.stderr);
            }
        }
    }

    pub(crate) fn save_diagnostics(&self, path: &str) {
        let script = "set +e; journalctl -b -n 500; nft list ruleset; smartnode machine list; smartnode events";
        fs::write(path, self.try_run(script).stdout).unwrap();
    }
}
