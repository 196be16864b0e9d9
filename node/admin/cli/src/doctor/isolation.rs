//! `doctor` checks for tenant isolation: tenants without restrictions, and host settings that let one tenant affect
//! another.
#![expect(clippy::disallowed_methods, reason = "reads settings of the kernel")]

use smartnode_api_types::types::Tenant;

use super::Finding;

/// Kernel tables shared by all machines, as `(sysctl, minimum safe size, resource name)`. One tenant can exhaust a
/// table that is smaller than the minimum.
const SHARED_KERNEL_TABLES: [(&str, u64, &str); 4] = [
    ("kernel.pid_max", 131_072, "processes"),
    ("kernel.pty.max", 16_384, "terminals"),
    ("net.ipv4.neigh.default.gc_thresh3", 16_384, "neighbor table entries"),
    ("net.netfilter.nf_conntrack_max", 262_144, "outbound connections"),
];
/// Maximum number of host addresses that a node advertises.
const ADVERTISED_ADDRESSES_MAX: usize = 16;

pub(crate) fn read_sysctl(name: &str) -> Option<String> {
    std::fs::read_to_string(format!("/proc/sys/{}", name.replace('.', "/"))).ok().map(|text| text.trim().to_owned())
}

/// Whether the `algif_aead` module, affected by CVE-2026-31431, is present. The kernel version cannot show whether it
/// is patched, since distributions backport the fix.
pub(crate) fn has_aead() -> bool {
    std::path::Path::new("/sys/module/algif_aead").exists()
}

/// Reports unrestricted tenants. The `default` tenant is reported only if it has tokens or members
/// (`default_is_shared`).
pub(crate) fn check_tenants(tenants: &[Tenant], default_is_shared: bool) -> Option<Finding> {
    let unrestricted =
        tenants.iter().filter(|tenant| !tenant.policy.guarded && (default_is_shared || tenant.name != "default"));
    let unrestricted: Vec<&str> = unrestricted.map(|tenant| tenant.name.as_str()).collect();
    let message = format!("tenants with access to private networks and no disk limit: {}", unrestricted.join(", "));
    Some(Finding::warning(
        "tenants",
        message,
        format!("smartnode tenant update {} --restricted", unrestricted.first()?),
    ))
}

/// Checks host settings that matter when tenants do not trust each other.
pub(crate) fn check_host(setting: impl Fn(&str) -> Option<String>, addresses: usize, has_aead: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, min, resource) in SHARED_KERNEL_TABLES {
        let Some(size) = setting(name).and_then(|size| size.parse::<u64>().ok()) else {
            findings.push(Finding::skipped("walls", format!("failed to read {name}")));
            continue;
        };
        if size < min {
            let message = format!("{name} is {size}, so one tenant can use up all {resource}");
            findings.push(Finding::warning(
                "walls",
                message,
                format!("sysctl -w {name}={min}, and persist it in /etc/sysctl.d"),
            ));
        }
    }
    if addresses > ADVERTISED_ADDRESSES_MAX {
        let message = format!(
            "this host has {addresses} addresses, but only {ADVERTISED_ADDRESSES_MAX} of them can be made unreachable \
             from machines on other nodes"
        );
        findings.push(Finding::warning(
            "walls",
            message,
            "smartnode tenant update NAME --restricted, or block the remaining addresses in the host firewall",
        ));
    }
    if has_aead {
        let message = "machines started by smartnode 0.3 can use the kernel's algif_aead module (CVE-2026-31431)";
        findings.push(Finding::warning("walls", message, "update the kernel, and restart these machines"));
    }
    if findings.is_empty() {
        findings.push(Finding::ok("walls", "shared kernel tables are large enough"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::doctor::Level;

    #[test]
    fn reports_small_tables_many_addresses_and_unrestricted_tenants() {
        assert_eq!(check_host(|_| Some("4194304".into()), 16, false)[0].result, Level::Ok);
        assert!(check_host(|_| None, 1, false).iter().all(|finding| finding.result == Level::Skipped));
        let found =
            check_host(|name| Some(if name == "kernel.pid_max" { "32768" } else { "4194304" }.into()), 20, true);
        assert!(found.len() == 3 && found[0].message.starts_with("kernel.pid_max is 32768"), "{found:?}");
        let tenant = |(name, guarded): (&str, bool)| {
            let fields =
                json!({ "name": name, "quota": {}, "walls": { "guarded": guarded }, "created_ms": 0, "revision": 0 });
            serde_json::from_value::<Tenant>(fields).unwrap()
        };
        let all = [("default", false), ("new", true), ("old", false)].map(tenant);
        assert_eq!(check_tenants(&all[..2], false), None);
        assert!(
            check_tenants(&all, true)
                .unwrap()
                .message
                .starts_with("tenants with access to private networks and no disk limit: default, old")
        );
    }
}
