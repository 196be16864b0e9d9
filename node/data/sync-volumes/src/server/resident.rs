//! Keeps the code of a flush in memory.
//!
//! A host that is short of memory evicts program code, and may read it back for minutes before it kills a process. If
//! that stalls a block server or a daemon, the volumes' dirty pages cannot be written, and so cannot be freed.
#![expect(unsafe_code, reason = "locking memory takes a raw address")]

use std::ops::Range;
use std::sync::Once;
use std::{fs, io};

/// The addresses in a line of `/proc/PID/maps`, if it describes a private, read-only mapping of a file.
fn code_range(line: &str) -> Option<Range<usize>> {
    let [addresses, "r-xp" | "r--p", _, _, _, path, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    let (start, end) = addresses.split_once('-').filter(|_| path.starts_with('/'))?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

fn lock_mappings() -> io::Result<()> {
    for range in String::from_utf8_lossy(&fs::read("/proc/self/maps")?).lines().filter_map(code_range) {
        // SAFETY: the call accesses no memory, and fails for a range that is not mapped.
        if unsafe { libc::syscall(libc::SYS_mlock2, range.start, range.len(), libc::MLOCK_ONFAULT) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Locks the pages of this process's binary and libraries as they are used. Later calls do nothing.
pub fn lock_code() {
    static LOCKED: Once = Once::new();
    LOCKED.call_once(|| {
        if let Err(error) = lock_mappings() {
            tracing::warn!(%error, "failed to lock code in memory; low memory may stall synchronous volumes");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_read_only_parts_of_files_are_locked() {
        assert_eq!(code_range("1000-3000 r-xp 00002000 fe:00 7   /usr/bin/smartnode (deleted)"), Some(0x1000..0x3000));
        for line in ["1000-3000 rw-p 0 fe:00 7 /bin/x", "1000-3000 r-xp 0 00:00 0 [vdso]", "1000-3000 r--p 0 00:00 0"] {
            assert_eq!(code_range(line), None, "{line}");
        }
    }
}
