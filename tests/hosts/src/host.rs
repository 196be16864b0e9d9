//! One emulated host. Its state is in files of the current directory, so a later run can attach to it.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde_json::Value;

use crate::network::{HOST_V6, ROUTER_V6, serve_once};
use crate::shell::{Output, local, quote, try_local, until};

const SSH: &str = "ssh -F none -i key -o IdentitiesOnly=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null \
    -o BatchMode=yes -o LogLevel=ERROR -o ConnectTimeout=60 -o ControlMaster=auto -o ControlPersist=yes \
    -o ControlPath=run/ssh -o ServerAliveInterval=5 -o ServerAliveCountMax=100 -l root";
const KERNEL_OPTIONS: &str = "root=/dev/vda rw quiet net.ifnames=0 mitigations=off tsc=reliable no_timer_check \
    cryptomgr.notests init_on_alloc=0 nosoftlockup nowatchdog systemd.mask=e2scrub_reap.service \
    systemd.mask=getty.target systemd.mask=systemd-binfmt.service modprobe.blacklist=cfg80211,lpc_ich,pcspkr";
/// The disabled devices and CPU features are slow to emulate.
const X86_QEMU: &str =
    "qemu-system-x86_64 -machine q35,sata=off,smbus=off,i8042=off -cpu max,la57=off,erms=off,fsrm=off,smap=off";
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

pub(crate) struct Host {
    pub(crate) name: &'static str,
    /// The Debian package for this host.
    pub(crate) package: PathBuf,
    /// The x86-64 package, for nodes outside the host.
    pub(crate) native_package: PathBuf,
    clock: Cell<Clock>,
    deferred: RefCell<Vec<String>>,
}

/// Sends a QMP command and waits for its result. Returns false if QEMU is not running.
pub(crate) fn monitor(command: &str) -> bool {
    let Ok(mut socket) = UnixStream::connect("run/monitor") else { return false };
    let request = format!(r#"{{"execute": "qmp_capabilities"}}{{"execute": "{command}", "id": "last"}}"#);
    socket.write_all(request.as_bytes()).is_ok()
        && BufReader::new(socket).lines().map_while(Result::ok).any(|line| line.contains(r#""last""#))
}

fn disconnect() {
    try_local(&format!("{SSH} -O exit {HOST_V6}"));
}

/// Stops QEMU without a shutdown, so that the host's page cache is lost.
pub(crate) fn cut_power() {
    if monitor("stop") {
        monitor("quit");
        until("the host is off", || Path::new("run/pid").exists(), |exists| !exists);
    }
    disconnect();
}

impl Host {
    /// Resumes the host that an earlier run kept, or boots a new one.
    pub(crate) fn start(name: &'static str, package: PathBuf, native_package: PathBuf, clock: Clock) -> Self {
        let host = Self { name, package, native_package, clock: Cell::new(clock), deferred: RefCell::default() };
        if monitor("cont") {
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

    /// Boots the host. `/dev/vdb` is a spare disk. It is slow, so that pages can change while their write is queued.
    fn power_on(&self) {
        let clock = self.clock.get();
        let (qemu, console) = match self.name {
            "arm64" => ("qemu-system-aarch64 -machine virt -cpu cortex-a72".to_owned(), "ttyAMA0"),
            // AMD-V gives the host a working /dev/kvm. Only the KVM tests get it, since each daemon start then boots a kernel.
            _ => (format!("{X86_QEMU},svm={}", clock == Clock::Slow), "ttyS0"),
        };
        let (clock_options, tsc) = match clock {
            Clock::Real => ("", ""),
            Clock::Instructions => ("-icount shift=0,sleep=on", ""),
            // The kernel would reset the chipset's watchdog too late.
            Clock::Slow => ("-action watchdog=none", "tsc_early_khz=10000000"),
        };
        local(&format!(
            "echo {clock:?} > {CLOCK_FILE}
            {qemu} {clock_options} -daemonize -pidfile run/pid -nodefaults -display none \
            -accel tcg,tb-size=1024 -m 4096 \
            -kernel kernel -initrd initrd -append '{KERNEL_OPTIONS} {tsc} console={console}' \
            -drive file=run/disk,format=qcow2,if=virtio,cache=unsafe,discard=unmap \
            -drive file=run/spare,format=raw,if=virtio,cache=unsafe,discard=unmap,throttling.bps-write=5000000 \
            -netdev tap,id=net,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile= \
            -device virtio-rng-pci -serial file:console.log -qmp unix:run/monitor,server=on,wait=off"
        ));
        self.until("the host has booted", "true");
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
        cut_power();
        self.clock.set(clock);
        self.power_on();
    }

    pub(crate) fn reboot(&self) {
        let boot_id = self.run("cat /proc/sys/kernel/random/boot_id");
        // The connection may close before the command returns.
        self.try_run("systemctl reboot");
        disconnect();
        self.until("the host has rebooted", &format!("grep -v {boot_id} /proc/sys/kernel/random/boot_id"));
    }

    /// Runs a bash script as root, with `set -e`. In it, `sn` is the CLI with a long timeout and no prompts.
    pub(crate) fn try_run(&self, script: &str) -> Output {
        let script = format!("export SMARTNODE_DEFAULT_COPIES=0; {script}");
        let script = format!("set -e; sn() {{ smartnode --timeout 10m --yes \"$@\"; }}; {script}");
        try_local(&format!("exec {SSH} {HOST_V6} {}", quote(&format!("timeout 850 bash -c {}", quote(&script)))))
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
        self.run(&format!("cat < /dev/tcp/{ROUTER_V6}/{} > {to}", serve_once(ROUTER_V6, file).port()));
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
