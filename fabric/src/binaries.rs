//! Locates the host binaries that a node runs: `nft`, `modprobe`, `systemctl`.
//!
//! Some hosts keep them in `sbin` directories, which are not on `PATH` after a plain `su`.

use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

/// Searched after `PATH`.
const SBIN_DIRS: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];

/// Returns the path of a binary, or its bare name if it is not found, so that spawning fails with `NotFound`.
pub fn find_binary(name: &str) -> PathBuf {
    let search_path = env::var_os("PATH").unwrap_or_default();
    locate(name, &search_path, Path::is_file).unwrap_or_else(|| name.into())
}

fn locate(name: &str, search_path: &OsStr, exists: impl Fn(&Path) -> bool) -> Option<PathBuf> {
    let directories = env::split_paths(search_path).chain(SBIN_DIRS.map(PathBuf::from));
    // An empty entry means the working directory, where any user may have planted a binary.
    let absolute = directories.filter(|directory| directory.is_absolute());
    absolute.map(|directory| directory.join(name)).find(|candidate| exists(candidate))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sbin_binaries_are_found_when_not_on_path() {
        let on_debian = |path: &Path| ["/usr/sbin/nft", "/usr/bin/ip", "/opt/nft"].map(Path::new).contains(&path);
        let find = |name, search_path: &str| locate(name, OsStr::new(search_path), on_debian);
        assert_eq!(find("nft", "/usr/local/bin:/usr/bin:/bin"), Some("/usr/sbin/nft".into()));
        assert_eq!(find("nft", ""), Some("/usr/sbin/nft".into()));
        assert_eq!(find("nft", "/opt:/usr/sbin"), Some("/opt/nft".into()), "the configured path takes precedence");
        assert_eq!(find("ip", "/usr/bin"), Some("/usr/bin/ip".into()));
        assert_eq!(find("modprobe", "/usr/bin"), None);
    }

    #[test]
    fn missing_binary_keeps_its_bare_name() {
        assert_eq!(find_binary("no-such-program"), Path::new("no-such-program"));
    }
}
