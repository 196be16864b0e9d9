//! The last steps before exec in a machine: switches user, resolves the path, and checks that this host can run the
//! binary.
#![expect(clippy::disallowed_methods, reason = "reads binaries inside the machine's root")]

use std::convert::Infallible;
use std::ffi::{CString, OsStr};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use fabric::reason;
use nix::errno::Errno;
use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{chdir, execve};

use crate::confine;
use crate::confine::identity::Identity;
use crate::confine::sync::SyncRedirect;
use crate::record::LaunchRecord;
use crate::rootfs::standard_files::read_text;
use crate::terminal;

/// Maximum nesting of script interpreters, as in the kernel.
const INTERPRETERS_MAX: u32 = 4;

/// Switches to the machine's user, applies confinement and execs the command. Returns only on failure.
pub(crate) fn execute(command: &[String], launch: &LaunchRecord, sync: SyncRedirect) -> io::Error {
    let attempt = || -> io::Result<Infallible> {
        let options = &launch.spec.options;
        let user = Identity::resolve(&options.user, &read_text("/etc/passwd"), &read_text("/etc/group"));
        let user = user.map_err(io::Error::other)?;
        terminal::set_owner(user.uid)?;
        // Change directory before switching users, since the machine's user may lack permission to enter it.
        chdir(launch.workdir.as_str()).map_err(|errno| with_context(&launch.workdir, errno.into()))?;
        umask(Mode::from_bits_truncate(0o022));
        reset_signals()?;
        let (program, _) = command.split_first().ok_or_else(|| io::Error::other("no command specified"))?;
        let argv = command.iter().map(|text| CString::new(text.as_str())).collect::<Result<Vec<_>, _>>()?;
        let mut env: Vec<String> = launch.env.iter().map(|(key, value)| format!("{key}={value}")).collect();
        if !launch.env.iter().any(|(key, _)| key == "HOME") {
            env.push(format!("HOME={}", user.home));
        }
        let envp = env.into_iter().map(CString::new).collect::<Result<Vec<_>, _>>()?;
        let candidates = candidate_paths(program, &launch.env)?;
        let first = candidates.iter().find(|path| read_format(path).is_some());
        if let Some(why) = first.and_then(|path| unsupported_reason(path, INTERPRETERS_MAX)) {
            return Err(io::Error::other(why));
        }
        crate::sys::close_at_exec()?;
        sync.install().map_err(|error| with_context("failed to redirect sync", error))?;
        confine::confine(options, &user)?;
        let mut exec_errno = Errno::ENOENT;
        for path in &candidates {
            let Err(errno) = execve(path, &argv, &envp);
            if errno != Errno::ENOENT && errno != Errno::ENOTDIR {
                exec_errno = errno;
            }
        }
        Err(match exec_errno {
            Errno::ENOEXEC => io::Error::other(format!("{program}: {}", explain_enoexec(&candidates))),
            Errno::ENOENT => io::Error::new(io::ErrorKind::NotFound, explain_enoent(program, first)),
            exec_errno => with_context(program, exec_errno.into()),
        })
    };
    match attempt() {
        Err(error) => error,
    }
}

fn with_context(what: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}

fn reset_signals() -> io::Result<()> {
    // SAFETY: no handler is installed. This restores the default that a new process expects, since Rust ignores SIGPIPE
    // at startup.
    #[expect(unsafe_code, reason = "makes raw system calls")]
    unsafe {
        signal(Signal::SIGPIPE, SigHandler::SigDfl)?;
    }
    SigSet::empty().thread_set_mask()?;
    Ok(())
}

/// The paths to try: `program` itself if it has a slash, otherwise one per PATH entry.
fn candidate_paths(program: &str, env: &[(String, String)]) -> io::Result<Vec<CString>> {
    if program.contains('/') {
        return Ok(vec![CString::new(program)?]);
    }
    let path = env.iter().find(|(key, _)| key == "PATH").map_or("/bin", |(_, value)| value.as_str());
    path.split(':').map(|dir| Ok(CString::new(format!("{dir}/{program}"))?)).collect()
}

/// The format of an executable, detected from its first bytes.
#[derive(Debug, PartialEq, Eq)]
enum Format {
    /// A script, with its interpreter.
    Script(Vec<u8>),
    Elf {
        bits: u8,
        machine: u16,
    },
    Other,
}

impl Format {
    fn detect(head: &[u8]) -> Self {
        match head {
            [b'#', b'!', line @ ..] => {
                let line = line.split(|byte| *byte == b'\n').next().unwrap_or_default();
                let mut words = line.split(|byte| matches!(byte, b' ' | b'\t')).filter(|word| !word.is_empty());
                Format::Script(words.next().unwrap_or_default().to_vec())
            }
            [0x7f, b'E', b'L', b'F', class, rest @ ..] if rest.len() >= 15 => {
                let bits = if *class == 1 { 32 } else { 64 };
                Format::Elf { bits, machine: u16::from_le_bytes([rest[13], rest[14]]) }
            }
            _ => Format::Other,
        }
    }
}

/// Architecture names by ELF `e_machine`.
const ARCHITECTURES: [(u16, &str); 7] =
    [(3, "i386"), (21, "ppc64"), (22, "s390x"), (40, "arm"), (62, "x86_64"), (183, "aarch64"), (243, "riscv64")];

/// Architectures whose 32-bit binaries this CPU can run, if the kernel allows it.
const COMPAT_ARCHITECTURES: &[u16] = if cfg!(target_arch = "x86_64") { &[3, 62] } else { &[40] };

fn read_format(path: &CString) -> Option<Format> {
    let path = Path::new(OsStr::from_bytes(path.as_bytes()));
    let file = std::fs::OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path).ok()?;
    let mut head = vec![];
    if file.metadata().ok()?.is_file() {
        file.take(256).read_to_end(&mut head).ok()?;
    }
    Some(Format::detect(&head))
}

/// Returns an error message if the executable or its interpreter is a 32-bit binary. The kernel would run it, but the
/// seccomp filter allows only 64-bit system calls and would kill it.
fn unsupported_reason(path: &CString, depth: u32) -> Option<String> {
    match read_format(path)? {
        Format::Script(interpreter) if depth > 0 => unsupported_reason(&CString::new(interpreter).ok()?, depth - 1),
        Format::Elf { bits: 32, machine } if COMPAT_ARCHITECTURES.contains(&machine) => Some(format!(
            "{} is a 32-bit binary, which is not supported; use an image for {}",
            path.to_string_lossy(),
            std::env::consts::ARCH
        )),
        _ => None,
    }
}

/// Reports whether the binary, its interpreter or its loader is missing. `path` is set if the binary exists.
fn explain_enoent(program: &str, path: Option<&CString>) -> String {
    match path.and_then(read_format) {
        None => reason!(NoExecutable, program).to_string(),
        Some(Format::Script(interpreter)) => {
            format!(
                "failed to run {program}: interpreter {} not found in the image",
                String::from_utf8_lossy(&interpreter)
            )
        }
        Some(_) => format!(
            "failed to run {program}: dynamic loader not found in the image; the binary was built for another system"
        ),
    }
}

fn explain_enoexec(candidates: &[CString]) -> String {
    let machine = candidates.iter().find_map(|path| match read_format(path) {
        Some(Format::Elf { machine, .. }) => Some(machine),
        _ => None,
    });
    let name = |machine: u16| {
        ARCHITECTURES.iter().find(|(number, _)| *number == machine).map_or("another architecture", |(_, name)| name)
    };
    match machine {
        Some(machine) => {
            let host = std::env::consts::ARCH;
            format!("built for {}, but this host is {host}; use an image for {host}", name(machine))
        }
        None => "exec format error (expected a binary, or a script with a shebang such as #!/bin/sh)".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_binary_or_interpreter_is_named() {
        assert_eq!(explain_enoent("/bin/slep", None), "executable /bin/slep not found in the image");
        let script = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(script.path(), "#!/no/such/shell -e\n").unwrap();
        let path = CString::new(script.path().as_os_str().as_bytes()).unwrap();
        assert_eq!(
            explain_enoent("/start", Some(&path)),
            "failed to run /start: interpreter /no/such/shell not found in the image"
        );
    }

    #[test]
    fn executable_format_is_detected_from_header() {
        let elf = |class, machine| [&[0x7f, b'E', b'L', b'F', class, 1, 1][..], &[0; 11], &[machine, 0]].concat();
        assert_eq!(Format::detect(&elf(2, 62)), Format::Elf { bits: 64, machine: 62 });
        assert_eq!(Format::detect(&elf(1, 3)), Format::Elf { bits: 32, machine: 3 });
        assert_eq!(Format::detect(b"#! /usr/bin/env  python3\nimport"), Format::Script(b"/usr/bin/env".to_vec()));
        for other in [&b""[..], b"\x7fELF\x01", b"echo\n"] {
            assert_eq!(Format::detect(other), Format::Other);
        }
        let own = CString::new("/proc/self/exe").unwrap();
        assert!(matches!(read_format(&own), Some(Format::Elf { bits: 64, .. })));
        assert_eq!(unsupported_reason(&own, INTERPRETERS_MAX), None);
    }
}
