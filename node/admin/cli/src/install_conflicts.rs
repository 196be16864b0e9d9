//! Determines which systemd unit and binary take effect when smartnode is installed more than once. A manual
//! installation overrides the package. Does no I/O: [`systemd_unit`](super::systemd_unit) reads the files.

use std::path::{Path, PathBuf};

pub(crate) const UNIT_NAME: &str = "smartnode.service";
/// Directories where `unit install` and packages put units. systemd uses the first unit that it finds.
pub(crate) const UNIT_DIRS: [&str; 2] = ["/etc/systemd/system", "/usr/lib/systemd/system"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Unit {
    pub path: PathBuf,
    /// The binary that the unit starts; `None` if it is masked.
    pub binary: Option<PathBuf>,
}

/// The binary in a unit's last `ExecStart=`.
pub(crate) fn exec_start_binary(text: &str) -> Option<&Path> {
    let command = text.lines().filter_map(|line| line.trim().strip_prefix("ExecStart=")).next_back()?;
    let command = command.trim_start_matches(['@', '-', ':', '+', '!', ' ']);
    let binary = match command.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next(),
        None => command.split_whitespace().next(),
    };
    binary.filter(|binary| !binary.is_empty()).map(Path::new)
}

/// The path that a unit's last `ExecStart=` passes to a flag.
pub(crate) fn start_argument(text: &str, flag: &str) -> Option<PathBuf> {
    let command = text.lines().filter_map(|line| line.trim().strip_prefix("ExecStart=")).next_back()?;
    let value = command.split_once(&format!(" {flag}"))?.1.strip_prefix([' ', '='])?;
    let path = value.strip_prefix('"').map_or(value.split(' ').next(), |quoted| quoted.split('"').next());
    path.map(PathBuf::from)
}

/// Whether `unit install` can skip writing, because the packaged unit already has the `desired` content. False if there
/// is an `existing` manually installed unit, which overrides the packaged one and must be updated.
pub(crate) fn can_use_packaged_unit(desired: &str, existing: Option<&str>, packaged: &str) -> bool {
    existing.is_none() && packaged == desired
}

/// Lists the units and binaries that take precedence over the running binary `this`, each with a suggested fix. `units`
/// are in systemd's search order. `first_in_path` is the first smartnode binary in `PATH`.
pub(crate) fn find_conflicts(this: &Path, units: &[Unit], first_in_path: Option<&Path>) -> Vec<String> {
    let mut found = vec![];
    if let Some((active, shadowed)) = units.split_first()
        && active.binary.as_deref() != Some(this)
    {
        let (unit, this_binary) = (active.path.display(), this.display());
        found.push(match &active.binary {
            None => format!("{unit} is masked. To use it: systemctl unmask smartnode"),
            Some(other) => {
                let switch = match shadowed.iter().any(|unit| unit.binary.as_deref() == Some(this)) {
                    true => "unit uninstall",
                    false => "unit install",
                };
                format!(
                    "{unit} runs {} instead of {this_binary}. To switch: {this_binary} {switch} && systemctl restart \
                     smartnode",
                    other.display()
                )
            }
        });
    }
    if let Some(other) = first_in_path.filter(|other| *other != this) {
        let (other, this) = (other.display(), this.display());
        found.push(format!(
            "{other} is found first in PATH, so it runs instead of {this}. Remove the binary that you do not need"
        ));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANUAL: &str = "/etc/systemd/system/smartnode.service";
    const PACKAGED: &str = "/usr/lib/systemd/system/smartnode.service";

    fn unit(path: &str, binary: &str) -> Unit {
        Unit { path: path.into(), binary: (!binary.is_empty()).then(|| binary.into()) }
    }

    #[test]
    fn parses_all_forms_of_exec_start() {
        for (text, binary) in [
            (include_str!("../../../../contrib/smartnode.service"), Some("/usr/local/bin/smartnode")),
            ("[Service]\nExecStart=-/opt/smartnode start", Some("/opt/smartnode")),
            ("ExecStart=\"/opt/my nodes/smartnode\" start", Some("/opt/my nodes/smartnode")),
            ("ExecStart=/bin/a\nExecStart=\nExecStart=/bin/b", Some("/bin/b")),
            ("ExecStart=", None),
            ("ExecStartPre=/bin/a", None),
            ("", None),
        ] {
            assert_eq!(exec_start_binary(text), binary.map(Path::new), "{text}");
        }
    }

    #[test]
    fn packaged_unit_is_used_only_if_identical_and_not_shadowed() {
        assert!(can_use_packaged_unit("a", None, "a"));
        assert!(!can_use_packaged_unit("a", None, "b"), "another data directory");
        assert!(!can_use_packaged_unit("a", Some("b"), "a"), "it would keep shadowing the packaged unit");
    }

    #[test]
    fn shadowing_units_and_binaries_are_reported() {
        let this = Path::new("/usr/bin/smartnode");
        let packaged = unit(PACKAGED, "/usr/bin/smartnode");
        assert!(find_conflicts(this, std::slice::from_ref(&packaged), Some(this)).is_empty());
        assert!(find_conflicts(this, &[], None).is_empty());
        let custom = unit(MANUAL, "/usr/bin/smartnode");
        assert!(find_conflicts(this, &[custom, packaged.clone()], Some(this)).is_empty(), "it runs the same program");

        let older = Path::new("/usr/local/bin/smartnode");
        let found = find_conflicts(this, &[unit(MANUAL, "/usr/local/bin/smartnode"), packaged.clone()], Some(older));
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].contains(MANUAL) && found[0].contains("/usr/bin/smartnode unit uninstall"), "{found:?}");
        assert!(
            found[1]
                .contains("/usr/local/bin/smartnode is found first in PATH, so it runs instead of /usr/bin/smartnode"),
            "{found:?}"
        );

        let found = find_conflicts(older, std::slice::from_ref(&packaged), Some(older));
        assert!(found[0].contains("/usr/local/bin/smartnode unit install"), "{found:?}");
        let found = find_conflicts(this, &[unit(MANUAL, ""), packaged], None);
        assert!(found[0].contains("unmask"), "{found:?}");
    }
}
