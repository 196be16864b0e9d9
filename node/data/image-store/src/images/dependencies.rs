//! Finds a binary's interpreter and shared libraries from its file and the host's library cache. Nothing is executed
//! (`ldd` would run the binary's own loader).
//!
//! Pure functions over bytes; `pack` locates the libraries on the host.

use goblin::elf::Elf;
use goblin::elf::header::ELFCLASS64;

use super::limits::LIBRARIES_MAX;

/// The directories that the loaders of common distributions search by default.
pub const DEFAULT_DIRS: [&str; 12] = [
    "/lib/x86_64-linux-gnu",
    "/usr/lib/x86_64-linux-gnu",
    "/lib/aarch64-linux-gnu",
    "/usr/lib/aarch64-linux-gnu",
    "/lib64",
    "/usr/lib64",
    "/lib",
    "/usr/lib",
    "/usr/local/lib64",
    "/usr/local/lib",
    "/lib32",
    "/usr/lib32",
];

/// ELF class and machine. A library must match its binary in both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Abi {
    class: u8,
    machine: u16,
}

/// Reads the ABI from the first bytes of a file; `None` if it is not ELF.
pub fn parse_abi(head: &[u8]) -> Option<Abi> {
    if !head.starts_with(b"\x7fELF") || head.len() < 20 {
        return None;
    }
    let machine = [head[18], head[19]];
    let machine = if head[5] == 2 { u16::from_be_bytes(machine) } else { u16::from_le_bytes(machine) };
    Some(Abi { class: head[4], machine })
}

/// The interpreter and libraries that an ELF file names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependencies {
    pub abi: Abi,
    /// The dynamic loader, for an executable.
    pub interpreter: Option<String>,
    /// Required libraries. An entry that contains a slash is a path; any other is a name to search for.
    pub libraries: Vec<String>,
    /// Directories from RUNPATH or RPATH, which are searched first. Variables such as `$ORIGIN` are not expanded yet.
    pub search_dirs: Vec<String>,
}

/// Returns `None` if the file is not valid ELF.
pub fn parse_elf(file: &[u8]) -> Option<Dependencies> {
    let abi = parse_abi(file)?;
    let elf = Elf::parse(file).ok()?;
    let split = |paths: &[&str]| {
        let dirs = paths.iter().flat_map(|path| path.split(':'));
        dirs.filter(|dir| !dir.is_empty()).map(str::to_owned).collect::<Vec<_>>()
    };
    // RPATH is ignored if there is a RUNPATH.
    let search = if elf.runpaths.is_empty() { split(&elf.rpaths) } else { split(&elf.runpaths) };
    Some(Dependencies {
        abi,
        interpreter: elf.interpreter.map(str::to_owned),
        libraries: elf.libraries.iter().take(LIBRARIES_MAX).map(|name| (*name).to_owned()).collect(),
        search_dirs: search,
    })
}

/// Lets [`parse_elf`] read the start of a file. The section table is at its end, and the loader does not use it.
pub fn forget_section_table(start: &mut [u8]) {
    let is_64_bit = parse_abi(start).is_some_and(|abi| abi.class == ELFCLASS64);
    if let Some(table_offset) = start.get_mut(if is_64_bit { 0x28..0x30 } else { 0x20..0x24 }) {
        table_offset.fill(0);
    }
}

/// Expands the variables in a search directory as the dynamic loader does. `None` if a variable is unknown or the
/// result is not absolute.
pub fn expand_search_dir(dir: &str, origin: &str) -> Option<String> {
    let lib = if cfg!(target_pointer_width = "64") { "lib64" } else { "lib" };
    let mut out = dir.to_owned();
    for (token, value) in [("ORIGIN", origin), ("LIB", lib), ("PLATFORM", std::env::consts::ARCH)] {
        out = out.replace(&format!("${{{token}}}"), value).replace(&format!("${token}"), value);
    }
    (out.starts_with('/') && !out.contains('$')).then_some(out)
}

/// Reads a `#!` line: the interpreter and its optional argument.
pub fn parse_shebang(head: &[u8]) -> Option<(String, Option<String>)> {
    let line = head.strip_prefix(b"#!")?;
    let line = line.split(|b| *b == b'\n').next()?;
    let line = std::str::from_utf8(line.get(..line.len().min(1024))?).ok()?.trim();
    let (program, argument) = match line.split_once(char::is_whitespace) {
        Some((program, argument)) => (program, Some(argument.trim().to_owned())),
        None => (line, None),
    };
    program.starts_with('/').then(|| (program.to_owned(), argument))
}

/// The program that `env` runs in a `#!` line: the first word that is neither a flag nor an assignment.
pub fn env_program(argument: &str) -> Option<&str> {
    argument.split_whitespace().find(|word| !word.starts_with('-') && !word.contains('='))
}

/// `(name, path)` of every entry of `/etc/ld.so.cache` (the format of glibc 2.2 and later), in its order.
pub fn parse_library_cache(bytes: &[u8]) -> Vec<(&str, &str)> {
    const MAGIC: &[u8] = b"glibc-ld.so.cache1.1";
    const HEADER_BYTES: usize = 48;
    const ENTRY_BYTES: usize = 24;
    let Some(start) = bytes.windows(MAGIC.len()).position(|window| window == MAGIC) else { return Vec::new() };
    let cache = &bytes[start..];
    let read_u32 = |at: usize| -> Option<usize> {
        let read_u32 = cache.get(at..at.checked_add(4)?)?;
        Some(u32::from_le_bytes([read_u32[0], read_u32[1], read_u32[2], read_u32[3]]) as usize)
    };
    let read_str = |at: usize| -> Option<&str> {
        let rest = cache.get(at..)?;
        std::str::from_utf8(&rest[..rest.iter().position(|b| *b == 0)?]).ok()
    };
    let count = read_u32(MAGIC.len()).unwrap_or(0).min(cache.len() / ENTRY_BYTES);
    let entry = |index: usize| {
        let at = HEADER_BYTES + index * ENTRY_BYTES;
        Some((read_str(read_u32(at + 4)?)?, read_str(read_u32(at + 8)?)?))
    };
    (0..count).filter_map(entry).filter(|(_, path)| path.starts_with('/')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample_cache() -> Vec<u8> {
        let mut out = b"glibc-ld.so.cache1.1".to_vec();
        let strings = b"libc.so.6\0/lib/libc.so.6\0";
        out.extend(1u32.to_le_bytes());
        out.extend((strings.len() as u32).to_le_bytes());
        out.resize(48, 0);
        for word in [1u32, 72, 82, 0, 0, 0] {
            out.extend(word.to_le_bytes());
        }
        out.extend(strings);
        out
    }

    #[test]
    fn the_library_cache_is_read() {
        assert_eq!(parse_library_cache(&sample_cache()), [("libc.so.6", "/lib/libc.so.6")]);
        assert_eq!(parse_library_cache(b"something else"), []);
    }

    #[test]
    fn scripts_name_their_interpreter() {
        assert_eq!(parse_shebang(b"#!/bin/sh\necho"), Some(("/bin/sh".into(), None)));
        assert_eq!(
            parse_shebang(b"#! /usr/bin/env -S python3 -u\n"),
            Some(("/usr/bin/env".into(), Some("-S python3 -u".into())))
        );
        assert_eq!(env_program("-S A=b python3 -u"), Some("python3"));
        assert_eq!(parse_shebang(b"#!python\n"), None);
        assert_eq!(parse_shebang(b"\x7fELF"), None);
    }

    #[test]
    fn search_directories_are_expanded_as_the_loader_does() {
        assert_eq!(expand_search_dir("$ORIGIN/../lib", "/opt/x/bin").unwrap(), "/opt/x/bin/../lib");
        assert_eq!(expand_search_dir("${ORIGIN}", "/opt").unwrap(), "/opt");
        assert_eq!(expand_search_dir("relative", "/opt"), None);
        assert_eq!(expand_search_dir("/a/$OTHER", "/opt"), None);
    }

    proptest! {
        #[test]
        fn hostile_files_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300), cut in 0usize..140) {
            let mut elf = b"\x7fELF\x02\x01\x01".to_vec();
            elf.extend(&bytes);
            let _ = parse_elf(&elf);
            let _ = parse_shebang(&bytes);
            let mut damaged = sample_cache();
            damaged.truncate(cut);
            damaged.extend(&bytes);
            let _ = parse_library_cache(&damaged);
        }
    }
}
