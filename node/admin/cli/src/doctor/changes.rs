//! Lists smartnode's changes to this host: the settings that the daemon has recorded, and the kernel objects and files
//! that carry its name.
#![expect(clippy::disallowed_methods, reason = "inspects the host directly, without a node")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use fabric::host_changes::{self, Change};
use smartnode_runtime::kernel_tables::host_limits;

use super::Finding;
use super::facts::command_output;

const CHECK: &str = "host-changes";
const NAMES_MAX: usize = 8;
/// Directories in which smartnode creates entries whose names start with `smartnode`.
const DIRECTORIES: [(&str, &str); 5] = [
    ("network namespaces", "/run/netns"),
    ("control groups", "/sys/fs/cgroup"),
    ("control groups (v1)", "/sys/fs/cgroup/memory"),
    ("trace instances", "/sys/kernel/tracing/instances"),
    ("files in /etc/systemd/system", "/etc/systemd/system"),
];

pub(super) fn list(data_dir: &Path) -> Vec<Finding> {
    let read = |path: &str| fs::read_to_string(path).ok().map(|text| text.trim().to_owned());
    let tables = output_lines("nft", &["list", "tables"]);
    let mut findings = match host_changes::read(data_dir) {
        Ok(recorded) => describe_settings(&recorded, &usual_values(tables.as_deref().unwrap_or_default()), read),
        Err(error) => vec![Finding::skipped(CHECK, format!("failed to read {}: {error}", data_dir.display()))],
    };
    match tables {
        Some(tables) => {
            let own = tables.iter().filter(|line| line.contains(" smartnode"));
            findings.extend(describe_names("nftables tables", own.map(|line| line.replacen("table ", "", 1))));
        }
        None => findings.push(Finding::skipped(CHECK, "listing firewall rules requires root and nft")),
    }
    if let Some(ruleset) = netvirt::switch::inspect_firewall() {
        let mut chains = Vec::new();
        for chain in ruleset.denying_forwarding() {
            chains.extend((chain.is_auto_configured() && chain.has_exception()).then(|| chain.name()));
        }
        findings.extend(describe_names("firewalls with accept rules for sn-* interfaces", chains.into_iter()));
    }
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten().map(|it| it.interface_name);
    findings.extend(describe_names("interfaces, with their routes", interfaces.filter(|it| it.starts_with("sn-"))));
    let guarded = netvirt::switch::EgressGateway::guarded_interfaces();
    findings.extend(describe_names("interfaces with a tc filter for TCP resets", guarded.into_iter()));
    for (kind, directory) in DIRECTORIES {
        findings.extend(describe_names(kind, entries(directory).into_iter().filter(|it| it.starts_with("smartnode"))));
    }
    let profiles = read("/sys/kernel/security/apparmor/profiles").unwrap_or_default();
    let profiles = profiles.lines().filter(|line| line.starts_with("smartnode"));
    findings.extend(describe_names("AppArmor profiles", profiles.map(str::to_owned)));
    findings
}

fn output_lines(program: &str, arguments: &[&str]) -> Option<Vec<String>> {
    Some(String::from_utf8_lossy(&command_output(program, arguments)?).lines().map(str::to_owned).collect())
}

fn entries(directory: &str) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// The paths and values that a daemon without a record may have set: one before 0.6, or one whose data was purged.
fn usual_values(tables: &[String]) -> Vec<(String, u64)> {
    let mut values: Vec<_> = host_limits().map(|(path, value)| (path.to_owned(), value)).collect();
    let has_enabled_forwarding = |family: &str| tables.contains(&format!("table {family} smartnode-closed"));
    if has_enabled_forwarding("ip") {
        values.push(("/proc/sys/net/ipv4/ip_forward".to_owned(), 1));
    }
    if has_enabled_forwarding("ip6") {
        const CONF: &str = "/proc/sys/net/ipv6/conf";
        values.push((format!("{CONF}/all/forwarding"), 1));
        let interfaces = entries(CONF).into_iter().filter(|name| !name.starts_with("sn-"));
        values.extend(interfaces.map(|name| (format!("{CONF}/{name}/accept_ra"), 2)));
    }
    values
}

/// The name that the `sysctl` command takes, in which dots and slashes are swapped.
fn display_name(setting: &str) -> String {
    match setting.strip_prefix("/proc/sys/") {
        Some(path) => path.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join("."),
        None => setting.to_owned(),
    }
}

fn describe_settings(
    recorded: &[Change],
    usual: &[(String, u64)],
    read: impl Fn(&str) -> Option<String>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for Change { setting, before, after } in recorded.iter().filter(|change| change.before != change.after) {
        let current = Some(setting.as_str()).filter(|it| it.starts_with('/')).and_then(&read);
        let since = current.filter(|it| it != after).map(|it| format!(", now {it}")).unwrap_or_default();
        let before = if before.is_empty() { "empty" } else { before.as_str() };
        findings.push(Finding::info(CHECK, format!("{}: {before} -> {after}{since}", display_name(setting))));
    }
    for (path, value) in usual {
        if recorded.iter().all(|change| change.setting != *path) && read(path) == Some(value.to_string()) {
            let message = format!("{}: {value}, as smartnode sets it; no earlier value recorded", display_name(path));
            findings.push(Finding::info(CHECK, message));
        }
    }
    findings
}

fn describe_names(kind: &str, names: impl Iterator<Item = String>) -> Option<Finding> {
    let names: BTreeSet<String> = names.collect();
    let mut listed: Vec<String> = names.iter().take(NAMES_MAX).cloned().collect();
    listed.extend((names.len() > NAMES_MAX).then(|| format!("and {} more", names.len() - NAMES_MAX)));
    (!names.is_empty()).then(|| Finding::info(CHECK, format!("{kind}: {}", listed.join(", "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_show_their_earlier_and_current_values() {
        let change =
            |setting: &str, after: &str| Change { setting: setting.into(), before: "0".into(), after: after.into() };
        let recorded = [change("/proc/sys/net/eth0.7/a", "2"), change("/proc/sys/b", "1")];
        let usual = [("net/eth0.7/a", 2), ("c", 2), ("d", 3)].map(|(name, value)| (format!("/proc/sys/{name}"), value));
        let found = describe_settings(&recorded, &usual, |_| Some("2".to_owned()));
        let messages: Vec<_> = found.into_iter().map(|finding| finding.message).collect();
        let unrecorded = "c: 2, as smartnode sets it; no earlier value recorded";
        assert_eq!(messages, ["net.eth0/7.a: 0 -> 2", "b: 0 -> 1, now 2", unrecorded]);
    }
}
