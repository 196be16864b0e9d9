//! Keeps the host's AppArmor profiles away from machines.
//!
//! AppArmor attaches profiles to unconfined processes by path, and ignores mount namespaces. The host's profile for
//! `/usr/sbin/mysqld` would thus restrict an image's MySQL. Machines therefore run under a profile that is inherited on
//! exec. It allows everything, so that a machine behaves the same on every node.
#![expect(clippy::disallowed_methods, reason = "accesses /proc and securityfs, not the data directory")]

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

const PROFILE: &str = "smartnode-machine";
/// `file` includes execution without a profile change.
const RULES: &str = "capability, dbus, file, mount, network, pivot_root, ptrace, remount, signal, umount, unix,";
/// Under this ABI, newer kernels do not mediate additional operations, such as creating a user namespace.
const ABI_FILE: &str = "/etc/apparmor.d/abi/3.0";
const DISABLED_DIR: &str = "/etc/apparmor.d/disable";
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";

/// The state of the AppArmor profile for machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppArmorState {
    /// AppArmor is off, or has no profiles.
    NotNeeded,
    /// The list of profiles is unreadable. It requires root and securityfs.
    Unknown,
    /// The operator has disabled the profile.
    Disabled,
    Loaded,
    /// The host's profiles can attach to machines until the daemon loads this one.
    NotLoaded,
}

impl AppArmorState {
    pub fn detect() -> Self {
        if !is_enabled() {
            Self::NotNeeded
        } else if is_profile_disabled() {
            Self::Disabled
        } else {
            fs::read(LOADED_PROFILES).map_or(Self::Unknown, |list| Self::from_list(&String::from_utf8_lossy(&list)))
        }
    }

    fn from_list(profiles: &str) -> Self {
        if profiles.lines().any(|line| line.rsplit_once(" (").is_some_and(|(name, _)| name == PROFILE)) {
            Self::Loaded
        } else if profiles.is_empty() {
            Self::NotNeeded
        } else {
            Self::NotLoaded
        }
    }
}

pub(crate) fn is_enabled() -> bool {
    fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|value| value.starts_with(b"Y"))
}

fn is_profile_disabled() -> bool {
    Path::new(DISABLED_DIR).join(PROFILE).symlink_metadata().is_ok()
}

/// Loads the profile unless one with its name is loaded. A failure is only logged, since most images run without it.
pub(crate) fn ensure_loaded() {
    let parser = || fabric::find_binary("apparmor_parser");
    let should_load = match AppArmorState::detect() {
        AppArmorState::NotLoaded => true,
        // The host may load its first profile while machines run.
        AppArmorState::NotNeeded => is_enabled() && parser().is_absolute(),
        AppArmorState::Unknown | AppArmorState::Disabled | AppArmorState::Loaded => false,
    };
    if should_load && let Err(error) = load(&parser()) {
        tracing::warn!(%error, "failed to load the AppArmor profile with apparmor_parser (package apparmor); the host's profiles may restrict machines");
    }
}

fn load(parser: &Path) -> io::Result<()> {
    let abi = if Path::new(ABI_FILE).exists() { "abi <abi/3.0>,\n" } else { "" };
    let text = format!("{abi}profile {PROFILE} flags=(attach_disconnected,mediate_deleted) {{\n{RULES}\n}}\n");
    let mut command = Command::new(parser);
    command.args(["--replace", "--skip-cache"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(text.as_bytes()));
    let output = child.wait_with_output()?;
    if output.status.success() {
        written
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()))
    }
}

/// Makes this thread and its future children enter the profile at their next exec, if it is loaded. Call this before
/// entering a user namespace: without host privileges, some kernels stack the profile on `unconfined`, to which the
/// host's profiles would still attach.
pub(crate) fn enter_on_exec() {
    if is_enabled() && !is_profile_disabled() {
        // The daemon has reported a profile that failed to load.
        let _ = fs::write("/proc/thread-self/attr/apparmor/exec", format!("exec {PROFILE}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_is_recognized_by_its_whole_name() {
        let state = AppArmorState::from_list;
        assert_eq!(state(""), AppArmorState::NotNeeded);
        assert_eq!(state("/usr/sbin/chronyd (enforce)\nsmartnode-machine2 (enforce)\n"), AppArmorState::NotLoaded);
        assert_eq!(state("/usr/sbin/chronyd (enforce)\nsmartnode-machine (complain)\n"), AppArmorState::Loaded);
    }
}
