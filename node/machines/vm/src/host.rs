//! Detects this host's support for virtual machines.
#![expect(clippy::disallowed_methods, reason = "inspects the real host")]

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use fabric::Backoff;
use fabric::model::{Hypervisor, KvmMode, PROCESSOR_BYTES_MAX};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use parking_lot::Mutex;

use crate::cpu;

pub(crate) const QEMU: &str = "qemu-system-x86_64";
pub(crate) const QEMU_IMG: &str = "qemu-img";
/// The QEMU machine type. Every QEMU since 7.2 supports it, so guests can migrate between versions.
pub(crate) const MACHINE_TYPE: &str = "pc-q35-7.2";
/// The UEFI firmware and its initial variables.
pub(crate) const UEFI_FILES: [&str; 2] = ["/usr/share/OVMF/OVMF_CODE_4M.fd", "/usr/share/OVMF/OVMF_VARS_4M.fd"];
const QEMU_VERSION_MIN: (u16, u16) = (7, 2);
/// Directories with QEMU's other firmware.
const FIRMWARE_DIRS: [&str; 3] = ["/usr/share/qemu", "/usr/share/seabios", "/usr/share/seavgabios"];
/// Some QEMU builds ship the TCG emulator as a module in one of these directories.
const MODULE_DIRS: [&str; 2] = ["/usr/lib/x86_64-linux-gnu/qemu", "/usr/lib64/qemu"];
/// Interval between checks for a changed QEMU installation.
const RESCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for a kernel's first line of output under KVM.
const BOOT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of later attempts, for which no machine waits.
const RETRY_BOOT_TIMEOUT: Duration = Duration::from_secs(40);
const KVM_DEVICE: &str = "/dev/kvm";
/// Delay before a KVM probe that timed out is repeated. It doubles each time, since on some hosts KVM never works.
const RETRY_DELAY_INITIAL: Duration = Duration::from_secs(30);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);
const QUERY_CPU: &str = r#"{"execute": "qmp_capabilities"}
{"execute": "query-cpu-model-expansion", "arguments": {"type": "full", "model": {"name": "max"}}, "id": "cpu-query"}
"#;

/// The host files and directories needed to run a VM. Empty if QEMU is not installed.
pub fn required_files() -> Vec<PathBuf> {
    let binaries = [QEMU, QEMU_IMG].map(fabric::find_binary);
    if !cfg!(target_arch = "x86_64") || !binaries.iter().all(|binary| binary.is_absolute()) {
        return Vec::new();
    }
    let modules = MODULE_DIRS.map(|directory| Path::new(directory).join("accel-tcg-x86_64.so"));
    let others = FIRMWARE_DIRS.into_iter().chain(UEFI_FILES).map(PathBuf::from).chain(modules);
    binaries.into_iter().chain(others.filter(|path| path.exists())).collect()
}

/// This host's support for virtual machines.
#[derive(Debug, Clone, Default)]
pub struct Probe {
    /// None if virtual machines cannot run.
    pub hypervisor: Option<Hypervisor>,
    /// The version of an installed QEMU that is too old.
    pub outdated_qemu: Option<(u16, u16)>,
    /// Why guests are emulated. `None` if they use KVM or cannot run.
    pub kvm_unavailable: Option<KvmUnavailable>,
    /// CPU mitigation features that KVM can pass to guests.
    pub mitigations: Vec<String>,
}

/// Why a host with QEMU does not use KVM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvmUnavailable {
    Disabled,
    NoDevice,
    /// The host is itself a virtual machine, and has no kernel image for the test.
    Untested,
    TestFailed,
    /// KVM did not respond in time, perhaps because the host was busy.
    TimedOut,
}

impl KvmUnavailable {
    /// The cause and its remedy.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Disabled => "KVM is disabled by --kvm off",
            Self::NoDevice => {
                "/dev/kvm is missing; enable hardware virtualization and load the module kvm_intel or kvm_amd"
            }
            Self::Untested => {
                "no kernel image was found for testing nested KVM; to use KVM anyway, set --kvm skip-test"
            }
            Self::TestFailed => {
                "QEMU exited during the KVM test; it needs access to /dev/kvm and an x86-64-v2 CPU with AES"
            }
            Self::TimedOut => {
                "the KVM test timed out and the daemon will retry it; to use KVM anyway, set --kvm skip-test"
            }
        }
    }
}

impl From<RecvTimeoutError> for KvmUnavailable {
    fn from(error: RecvTimeoutError) -> Self {
        match error {
            RecvTimeoutError::Timeout => Self::TimedOut,
            RecvTimeoutError::Disconnected => Self::TestFailed,
        }
    }
}

/// The kernel that must boot before KVM is used, if any. Only nested KVM is known to initialize and then fail to run
/// guests, so a physical host without a kernel image needs no boot test.
fn kernel_to_test(
    mode: KvmMode,
    has_device: bool,
    kernel: Option<PathBuf>,
    cpuinfo: &str,
) -> Result<Option<PathBuf>, KvmUnavailable> {
    let is_nested = cpuinfo.split_whitespace().any(|flag| flag == "hypervisor");
    match mode {
        KvmMode::Off => Err(KvmUnavailable::Disabled),
        _ if !has_device => Err(KvmUnavailable::NoDevice),
        KvmMode::SkipTest => Ok(None),
        KvmMode::Auto if kernel.is_none() && is_nested => Err(KvmUnavailable::Untested),
        KvmMode::Auto => Ok(kernel),
    }
}

/// Tests KVM, and returns the mitigation features that it offers.
fn test_kvm(qemu: &Path, mode: KvmMode, cpuinfo: &str, timeout: Duration) -> Result<Vec<String>, KvmUnavailable> {
    if let Some(kernel) = kernel_to_test(mode, Path::new(KVM_DEVICE).exists(), find_kernel(Path::new("/")), cpuinfo)? {
        test_boot(qemu, &kernel, timeout)?;
    }
    // No guest code runs here, so a delay means only that the host is busy.
    let response =
        run_until_line(kvm_command(qemu).args(["-S", "-qmp", "stdio"]), QUERY_CPU, "cpu-query", RETRY_BOOT_TIMEOUT)?;
    Ok(cpu::mitigations_in(&response))
}

/// Probes QEMU and KVM. May take several seconds.
pub fn probe(mode: KvmMode) -> Probe {
    probe_within(mode, BOOT_TIMEOUT)
}

fn probe_within(mode: KvmMode, timeout: Duration) -> Probe {
    let Some(qemu) = required_files().into_iter().next() else { return Probe::default() };
    let output = Command::new(&qemu).arg("--version").stdin(Stdio::null()).output();
    let version = match output.ok().and_then(|output| parse_version(&String::from_utf8_lossy(&output.stdout))) {
        Some(version) if version >= QEMU_VERSION_MIN => version,
        outdated_qemu => return Probe { outdated_qemu, ..Probe::default() },
    };
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let kvm = test_kvm(&qemu, mode, &cpuinfo, timeout);
    Probe {
        hypervisor: Some(Hypervisor {
            version,
            has_kvm: kvm.is_ok(),
            has_uefi: UEFI_FILES.iter().all(|file| Path::new(file).exists()),
            processor: parse_processor(&cpuinfo),
        }),
        outdated_qemu: None,
        kvm_unavailable: kvm.as_ref().err().copied(),
        mitigations: kvm.unwrap_or_default(),
    }
}

/// Repeats the probe while it times out, storing each result in `latest`. Stops early if `latest` is dropped.
fn probe_until_conclusive(
    latest: &Weak<Mutex<Option<Probe>>>,
    delay: Duration,
    mut probe: impl FnMut(Duration) -> Probe,
) {
    let mut timeout = BOOT_TIMEOUT;
    let mut backoff = Backoff::new(delay, RETRY_DELAY_MAX);
    while let Some(latest) = latest.upgrade() {
        let result = probe(timeout);
        let timed_out = result.kvm_unavailable == Some(KvmUnavailable::TimedOut);
        *latest.lock() = Some(result);
        if !timed_out {
            return;
        }
        timeout = RETRY_BOOT_TIMEOUT;
        std::thread::sleep(backoff.advance());
    }
}

/// Caches the result of [`probe`]. Probes again in the background when QEMU, its firmware or KVM is added or removed.
#[derive(Debug, Default)]
pub struct ProbeCache {
    mode: KvmMode,
    entry: Mutex<Option<CacheEntry>>,
}

#[derive(Debug)]
struct CacheEntry {
    checked_at: Instant,
    files: Vec<PathBuf>,
    result: Arc<Mutex<Option<Probe>>>,
}

impl ProbeCache {
    pub fn new(mode: KvmMode) -> Self {
        ProbeCache { mode, entry: Mutex::default() }
    }

    /// The last result; pending during the first probe.
    pub fn get(&self) -> Poll<Probe> {
        let mut last = self.entry.lock();
        if last.as_ref().is_none_or(|last| last.checked_at.elapsed() > RESCAN_INTERVAL) {
            let mut files = required_files();
            files.extend(Path::new(KVM_DEVICE).exists().then(|| PathBuf::from(KVM_DEVICE)));
            let unchanged = last.take().filter(|last| last.files == files).map(|last| last.result);
            let result = unchanged.unwrap_or_else(|| {
                let result = Arc::new(Mutex::new(None));
                let (latest, mode) = (Arc::downgrade(&result), self.mode);
                let probe = move |timeout| probe_within(mode, timeout);
                std::thread::spawn(move || probe_until_conclusive(&latest, RETRY_DELAY_INITIAL, probe));
                result
            });
            *last = Some(CacheEntry { checked_at: Instant::now(), files, result });
        }
        let result = last.as_ref().and_then(|last| last.result.lock().clone());
        result.map_or(Poll::Pending, Poll::Ready)
    }
}

fn parse_version(text: &str) -> Option<(u16, u16)> {
    let mut numbers = text.split_once("version ")?.1.split(['.', ' ', '\n']).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

fn parse_processor(cpuinfo: &str) -> String {
    let field = |name: &str| cpuinfo.lines().find_map(|line| Some(line.strip_prefix(name)?.split_once(':')?.1.trim()));
    let text = ["vendor_id", "model name"].map(|name| field(name).unwrap_or("unknown")).join(" ");
    let suffix = if field("flags").is_none_or(cpu::supports_v3) { "" } else { Hypervisor::V2_ONLY_SUFFIX };
    text.chars().filter(|c| matches!(c, ' '..='~')).take(PROCESSOR_BYTES_MAX - suffix.len()).collect::<String>()
        + suffix
}

/// Finds a kernel image for the KVM test: in `/boot`, beside the modules as on image-based systems, or where NixOS has it.
fn find_kernel(root: &Path) -> Option<PathBuf> {
    let list = |directory: &str| fs::read_dir(root.join(directory)).into_iter().flatten().flatten();
    let in_boot = list("boot").filter(|file| file.file_name().to_string_lossy().starts_with("vmlinuz"));
    let in_boot = in_boot.map(|file| file.path()).filter(|path| path.is_file()).max();
    in_boot.or_else(|| {
        let with_modules = list("lib/modules").map(|directory| directory.path().join("vmlinuz"));
        with_modules.chain([root.join("run/booted-system/kernel")]).filter(|path| path.is_file()).max()
    })
}

fn kvm_command(qemu: &Path) -> Command {
    let mut command = Command::new(qemu);
    command.args(["-nodefaults", "-no-user-config", "-no-reboot", "-display", "none"]);
    command.args(["-machine", MACHINE_TYPE, "-accel", "kvm", "-cpu", cpu::BASELINE, "-m", "256"]);
    command
}

/// Boots a kernel under KVM. Opening `/dev/kvm` is not a sufficient test: on some nested hosts firmware runs, but no
/// kernel does.
fn test_boot(qemu: &Path, kernel: &Path, timeout: Duration) -> Result<String, RecvTimeoutError> {
    let arguments = ["-serial", "stdio", "-append", "console=ttyS0 earlyprintk=serial panic=-1", "-kernel"];
    /// Released text: the first line that the kernel prints.
    const BANNER: &str = "Linux version";
    run_until_line(kvm_command(qemu).args(arguments).arg(kernel), "", BANNER, timeout)
}

/// Kills the process when the thread that starts it exits. Otherwise, QEMU would outlive a daemon that stops during the test.
#[expect(unsafe_code, reason = "the signal must be set between fork and exec")]
fn kill_with_parent(command: &mut Command) -> &mut Command {
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| set_pdeathsig(Signal::SIGKILL).map_err(std::io::Error::from)) }
}

/// Runs a command until it prints a line that contains `marker`. `Disconnected` means that it exited first, or did not start.
fn run_until_line(
    command: &mut Command,
    input: &str,
    marker: &'static str,
    timeout: Duration,
) -> Result<String, RecvTimeoutError> {
    let child = kill_with_parent(command).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let mut child = child.map_err(|_| RecvTimeoutError::Disconnected)?;
    if let Some(stdin) = &mut child.stdin {
        // Ignore write errors: the expected line then never appears, which is reported below.
        let _ = stdin.write_all(input.as_bytes());
    }
    let (sender, receiver) = mpsc::channel();
    let lines = child.stdout.take().into_iter().flat_map(|output| BufReader::new(output).split(b'\n'));
    let mut lines = lines.map_while(Result::ok).map(|line| String::from_utf8_lossy(&line).into_owned());
    std::thread::spawn(move || lines.find(|line| line.contains(marker)).map(|line| sender.send(line)));
    let line = receiver.recv_timeout(timeout);
    let _ = child.kill();
    let _ = child.wait();
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_and_processor_are_read() {
        assert_eq!(parse_version("QEMU emulator version 10.0.2 (Debian 1:10.0.2+ds-2)\n"), Some((10, 0)));
        assert_eq!(parse_version("qemu: no such library"), None);
        let cpuinfo = "vendor_id\t: AuthenticAMD\nmodel\t\t: 1\nmodel name\t: AMD EPYC\u{ae} 7B13\n";
        assert_eq!(parse_processor(cpuinfo), "AuthenticAMD AMD EPYC 7B13");
        assert!(parse_processor(&format!("{cpuinfo}flags\t: sse4_2 avx\n")).ends_with("7B13 (x86-64-v2)"));
    }

    #[test]
    fn timed_out_probe_is_published_and_retried() {
        let (latest, mut attempts) = (Arc::new(Mutex::new(None)), 0);
        probe_until_conclusive(&Arc::downgrade(&latest), Duration::ZERO, |timeout| {
            attempts += 1;
            assert_eq!(timeout > BOOT_TIMEOUT, attempts > 1);
            assert_eq!(latest.lock().is_some(), attempts > 1);
            Probe { kvm_unavailable: (attempts < 3).then_some(KvmUnavailable::TimedOut), ..Probe::default() }
        });
        assert_eq!(attempts, 3);
    }

    #[test]
    fn only_nested_hosts_need_a_kernel_image() {
        let (physical, nested, kernel) = ("flags : svm aes", "flags : svm hypervisor aes", || Some(PathBuf::from("k")));
        assert_eq!(kernel_to_test(KvmMode::Auto, true, kernel(), nested), Ok(kernel()));
        assert_eq!(kernel_to_test(KvmMode::Auto, true, None, physical), Ok(None));
        assert_eq!(kernel_to_test(KvmMode::Auto, true, None, nested), Err(KvmUnavailable::Untested));
        assert_eq!(kernel_to_test(KvmMode::SkipTest, true, kernel(), nested), Ok(None));
        assert_eq!(kernel_to_test(KvmMode::SkipTest, false, None, physical), Err(KvmUnavailable::NoDevice));
        assert_eq!(kernel_to_test(KvmMode::Off, true, kernel(), physical), Err(KvmUnavailable::Disabled));
    }

    #[test]
    fn kernel_images_are_found_outside_boot() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("boot")).unwrap();
        std::os::unix::fs::symlink("removed", root.path().join("boot/vmlinuz.old")).unwrap();
        assert_eq!(find_kernel(root.path()), None);
        for path in ["lib/modules/6.1/vmlinuz", "boot/vmlinuz-6.1"].map(|path| root.path().join(path)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "").unwrap();
            assert_eq!(find_kernel(root.path()), Some(path));
        }
    }

    #[test]
    fn an_exit_is_not_a_timeout() {
        assert_eq!(run_until_line(&mut Command::new("cat"), "a\nb c\n", "c", BOOT_TIMEOUT).as_deref(), Ok("b c"));
        assert_eq!(
            run_until_line(&mut Command::new("true"), "", "c", BOOT_TIMEOUT),
            Err(RecvTimeoutError::Disconnected)
        );
    }

    #[test]
    fn a_test_process_does_not_outlive_its_parent() {
        let parent = std::thread::spawn(|| kill_with_parent(Command::new("sleep").arg("60")).spawn());
        assert_eq!(parent.join().unwrap().unwrap().wait().unwrap().code(), None);
    }
}
