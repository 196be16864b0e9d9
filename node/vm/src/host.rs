//! What this host has for virtual machines.
#![expect(clippy::disallowed_methods, reason = "looks at the host itself")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, mpsc};
use std::task::Poll;
use std::time::{Duration, Instant};

use fabric::model::{Hypervisor, PROCESSOR_BYTES_MAX};
use fabric::programs;

pub(crate) const QEMU: &str = "qemu-system-x86_64";
pub(crate) const CONVERTER: &str = "qemu-img";
/// The machine that guests see. Every QEMU since 7.2 has it, so guests move between versions.
pub(crate) const MACHINE: &str = "pc-q35-7.2";
/// The processor that guests see: x86-64-v2 with AES, which every server since 2011 has.
pub(crate) const PROCESSOR: &str = "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq,-svm,enforce";
/// The firmware for UEFI, and the variables with which it begins.
pub(crate) const UEFI: [&str; 2] = ["/usr/share/OVMF/OVMF_CODE_4M.fd", "/usr/share/OVMF/OVMF_VARS_4M.fd"];
const OLDEST: (u16, u16) = (7, 2);
/// Where QEMU has its other firmware.
const FIRMWARE: [&str; 3] = ["/usr/share/qemu", "/usr/share/seabios", "/usr/share/seavgabios"];
/// Some builds have the emulator as a module.
const MODULES: [&str; 2] = ["/usr/lib/x86_64-linux-gnu/qemu", "/usr/lib64/qemu"];
/// How often a node looks for QEMU.
const LOOK: Duration = Duration::from_secs(10);
/// How long a kernel may take for its first line under KVM.
const FIRST_LINE: Duration = Duration::from_secs(10);

/// The files and directories of this host that a monitor needs; none without QEMU.
pub fn files() -> Vec<PathBuf> {
    let programs = [QEMU, CONVERTER].map(programs::find);
    if !cfg!(target_arch = "x86_64") || !programs.iter().all(|program| program.is_absolute()) {
        return Vec::new();
    }
    let modules = MODULES.map(|directory| Path::new(directory).join("accel-tcg-x86_64.so"));
    let others = FIRMWARE.into_iter().chain(UEFI).map(PathBuf::from).chain(modules);
    programs.into_iter().chain(others.filter(|path| path.exists())).collect()
}

/// Finds out how this host runs virtual machines. It may take seconds.
pub fn probe() -> Option<Hypervisor> {
    let qemu = files().into_iter().next()?;
    let said = Command::new(&qemu).arg("--version").stdin(Stdio::null()).output().ok()?;
    let version = version_in(&String::from_utf8_lossy(&said.stdout)).filter(|version| *version >= OLDEST)?;
    Some(Hypervisor {
        version,
        has_kvm: Path::new("/dev/kvm").exists() && kernel().is_some_and(|kernel| boots(&qemu, &kernel)),
        has_uefi: UEFI.iter().all(|file| Path::new(file).exists()),
        processor: processor_in(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default()),
    })
}

/// The result of [`probe`], which is repeated in the background when QEMU or its firmware was installed or removed.
#[derive(Debug, Default)]
pub struct Watched(Mutex<Option<Look>>);

#[derive(Debug)]
struct Look {
    at: Instant,
    files: Vec<PathBuf>,
    found: Arc<OnceLock<Option<Hypervisor>>>,
}

impl Watched {
    /// The last result; pending while a probe is under way.
    pub fn get(&self) -> Poll<Option<Hypervisor>> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if last.as_ref().is_none_or(|last| last.at.elapsed() > LOOK) {
            let files = files();
            let same = last.take().filter(|last| last.files == files).map(|last| last.found);
            let found = same.unwrap_or_else(|| {
                let found = Arc::new(OnceLock::new());
                let result = found.clone();
                std::thread::spawn(move || result.set(probe()));
                found
            });
            *last = Some(Look { at: Instant::now(), files, found });
        }
        last.as_ref().and_then(|last| last.found.get().cloned()).map_or(Poll::Pending, Poll::Ready)
    }
}

fn version_in(text: &str) -> Option<(u16, u16)> {
    let mut numbers = text.split_once("version ")?.1.split(['.', ' ', '\n']).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

fn processor_in(cpuinfo: &str) -> String {
    let field = |name: &str| cpuinfo.lines().find_map(|line| Some(line.strip_prefix(name)?.split_once(':')?.1.trim()));
    let text = ["vendor_id", "model name"].map(|name| field(name).unwrap_or("unknown")).join(" ");
    text.chars().filter(|c| matches!(c, ' '..='~')).take(PROCESSOR_BYTES_MAX).collect()
}

/// A kernel of this host.
fn kernel() -> Option<PathBuf> {
    let files = fs::read_dir("/boot").ok()?.flatten();
    files.filter(|file| file.file_name().to_string_lossy().starts_with("vmlinuz")).map(|file| file.path()).max()
}

/// Whether KVM starts this kernel. That the device opens proves nothing: in some virtual hosts firmware runs, and no kernel does.
fn boots(qemu: &Path, kernel: &Path) -> bool {
    let mut command = Command::new(qemu);
    command.args(["-nodefaults", "-no-user-config", "-no-reboot", "-display", "none", "-serial", "stdio"]);
    command.args(["-machine", MACHINE, "-accel", "kvm", "-cpu", PROCESSOR, "-m", "256"]);
    command.args(["-append", "console=ttyS0 earlyprintk=serial panic=-1", "-kernel"]).arg(kernel);
    let Ok(mut child) = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn() else {
        return false;
    };
    let (tell, told) = mpsc::channel();
    let lines = child.stdout.take().into_iter().flat_map(|output| BufReader::new(output).split(b'\n'));
    let mut lines = lines.map_while(Result::ok);
    std::thread::spawn(move || tell.send(lines.any(|line| String::from_utf8_lossy(&line).contains("Linux version"))));
    let has_spoken = told.recv_timeout(FIRST_LINE) == Ok(true);
    let _ = child.kill();
    let _ = child.wait();
    has_spoken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_and_processor_are_read() {
        assert_eq!(version_in("QEMU emulator version 10.0.2 (Debian 1:10.0.2+ds-2)\n"), Some((10, 0)));
        assert_eq!(version_in("qemu: no such library"), None);
        let cpuinfo = "vendor_id\t: AuthenticAMD\nmodel\t\t: 1\nmodel name\t: AMD EPYC\u{ae} 7B13\n";
        assert_eq!(processor_in(cpuinfo), "AuthenticAMD AMD EPYC 7B13");
    }
}
