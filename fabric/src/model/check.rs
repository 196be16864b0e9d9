//! Request validation, shared by the API and the state machine. No IO.

pub(super) mod rule;

use std::net::IpAddr;

use self::rule::{check_arguments, check_at_most, invalid, is_name_byte};
use super::firewall::FirewallRule;
use super::{Attachment, MachineSpec, PortKind, Publish, Subnet};
use crate::limits::*;
use crate::reason;

pub(crate) use self::rule::Invalid;
pub use self::rule::check_labels;

/// Validates a zone name, which uses the same characters as a label key. Empty means no zone.
pub fn check_zone(zone: &str) -> Result<(), Invalid> {
    if zone.len() <= ZONE_BYTES_MAX && zone.bytes().all(is_name_byte) {
        return Ok(());
    }
    Err(invalid("zone", format!("{zone:?}"), reason!(ZoneSyntax)))
}

/// Validates a machine spec and reports the first invalid field.
pub fn check_spec(spec: &MachineSpec) -> Result<(), Invalid> {
    if !spec.image.is_valid() {
        return Err(invalid("image", format!("{:?}", spec.image), reason!(ImageNameSyntax)));
    }
    check_arguments("command", &spec.command, COMMAND_ARGS_MAX, COMMAND_BYTES_MAX)?;
    if spec.command.first().is_some_and(String::is_empty) {
        return Err(invalid("command", "empty", reason!(EmptyExecutable)));
    }
    check_environment(&spec.env)?;
    check_resources(spec)?;
    check_labels(&spec.labels)?;
    check_attachments(&spec.networks)?;
    check_firewall(&spec.firewall)?;
    spec.options.check()?;
    super::vm_spec::check_kind(spec)?;
    check_published_ports(&spec.ports().collect::<Vec<_>>())
}

fn check_published_ports(ports: &[(PortKind, Publish)]) -> Result<(), Invalid> {
    check_at_most("publish", ports.len(), PUBLISHED_PORTS_MAX, "ports")?;
    for (at, (kind, port)) in ports.iter().enumerate() {
        if port.host_port == 0 || port.machine_port == 0 {
            return Err(invalid("publish", format!("{}:{}", port.host_port, port.machine_port), reason!(PortRange)));
        }
        let label = kind.format_port(port.host_port);
        if RESERVED_PORTS.contains(&port.host_port) {
            return Err(invalid("publish", label, reason!(UnreservedPort)));
        }
        let conflicts = |(other_kind, other): &(PortKind, Publish)| {
            (other_kind.host_protocol(), other.host_port) == (kind.host_protocol(), port.host_port)
                && addresses_overlap(other.ip, port.ip)
        };
        if ports[..at].iter().any(conflicts) {
            let rule = reason!(UniquePort);
            return Err(invalid("publish", label, rule));
        }
    }
    Ok(())
}

/// Whether two bind addresses conflict for the same port. `None` and unspecified addresses match everything.
pub fn addresses_overlap(one: Option<IpAddr>, other: Option<IpAddr>) -> bool {
    let specific = |ip: Option<IpAddr>| ip.map(|ip| ip.to_canonical()).filter(|ip| !ip.is_unspecified());
    match (specific(one), specific(other)) {
        (Some(one), Some(other)) => one == other,
        _ => true,
    }
}

fn check_environment(env: &[(String, String)]) -> Result<(), Invalid> {
    check_at_most("env", env.len(), ENV_MAX, "variables")?;
    check_at_most("env", env.iter().map(|(k, v)| k.len() + v.len()).sum(), ENV_BYTES_MAX, "bytes")?;
    for (key, value) in env {
        if key.is_empty() || key.contains(['=', '\0']) || value.contains('\0') {
            return Err(invalid("env", format!("{key}={value}"), reason!(EnvSyntax)));
        }
    }
    Ok(())
}

fn check_resources(spec: &MachineSpec) -> Result<(), Invalid> {
    let r = &spec.resources;
    if !(1..=1_024_000).contains(&r.cpu_millis) {
        return Err(invalid("cpu", f64::from(r.cpu_millis) / 1000.0, "0.001 to 1024 cores"));
    }
    if !((4 << 20)..=(64 << 40)).contains(&r.memory_bytes) {
        return Err(invalid("memory", r.memory_bytes, "4 MiB to 64 TiB"));
    }
    if r.burst_cpu_millis.is_some_and(|burst| burst < r.cpu_millis || burst > 1_024_000) {
        return Err(invalid("burst_cpu", r.burst_cpu_millis.unwrap_or(0), reason!(BurstCpuRange)));
    }
    if r.burst_memory_bytes.is_some_and(|burst| burst < r.memory_bytes || burst > (64 << 40)) {
        return Err(invalid("burst_memory", r.burst_memory_bytes.unwrap_or(0), reason!(BurstMemoryRange)));
    }
    if !(1..=1_000_000).contains(&r.pids_max) {
        return Err(invalid("pids_max", r.pids_max, "1 to 1000000"));
    }
    Ok(())
}

fn check_attachments(networks: &[Attachment]) -> Result<(), Invalid> {
    check_at_most("networks", networks.len(), NETWORKS_PER_MACHINE_MAX, "networks")?;
    for (at, attachment) in networks.iter().enumerate() {
        if !attachment.network.is_valid() {
            return Err(invalid("networks", format!("{:?}", attachment.network), reason!(NetworkNameSyntax)));
        }
        if networks[..at].iter().any(|other| other.network == attachment.network) {
            return Err(invalid("networks", &attachment.network, reason!(UniqueNetwork)));
        }
        let family_count = |v4| attachment.addresses.iter().filter(|address| address.is_ipv4() == v4).count();
        if family_count(true) > 1 || family_count(false) > 1 {
            let rule = reason!(OneAddressPerFamily);
            return Err(invalid("networks", format!("{:?}", attachment.addresses), rule));
        }
    }
    Ok(())
}

/// Validates the number of firewall rules and each rule.
pub fn check_firewall(rules: &[FirewallRule]) -> Result<(), Invalid> {
    check_at_most("firewall", rules.len(), FIREWALL_RULES_MAX, "rules")?;
    match rules.iter().find(|rule| !rule.is_valid()) {
        Some(rule) => Err(invalid("firewall", rule, reason!(FirewallRuleSyntax))),
        None => Ok(()),
    }
}

/// Subnets that no network may overlap, since hosts use them for other purposes (RFC 6890).
const RESERVED_SUBNETS: [&str; 9] = [
    "0.0.0.0/8",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "224.0.0.0/4",
    "240.0.0.0/4",
    "::/8",
    "fe80::/10",
    "ff00::/8",
    "fd73:6d61:7274::/48", // used by the fabric to connect networks to the outside
];
/// Allowed prefix lengths. A subnet must be large enough for a gateway and a machine, and small enough to search for a
/// free address.
const PREFIXES_V4: std::ops::RangeInclusive<u8> = 8..=30;
const PREFIXES_V6: std::ops::RangeInclusive<u8> = 32..=126;

/// Validates a network and reports the first invalid field.
pub fn check_network(subnets: &[Subnet], mtu: Option<u16>, rules: &[FirewallRule]) -> Result<(), Invalid> {
    let family_count = |v4| subnets.iter().filter(|subnet| subnet.base().is_ipv4() == v4).count();
    if subnets.is_empty() || family_count(true) > 1 || family_count(false) > 1 {
        let rule = reason!(OneSubnetPerFamily);
        return Err(invalid("subnets", format!("{subnets:?}"), rule));
    }
    for subnet in subnets {
        let prefixes = if subnet.base().is_ipv4() { PREFIXES_V4 } else { PREFIXES_V6 };
        if !subnet.is_valid() || !prefixes.contains(&subnet.prefix()) {
            let rule = reason!(PrefixRange, prefixes.start(), prefixes.end());
            return Err(invalid("subnets", subnet, rule));
        }
        let reserved =
            RESERVED_SUBNETS.iter().find(|text| text.parse().is_ok_and(|other: Subnet| other.overlaps(subnet)));
        if let Some(other) = reserved {
            return Err(invalid("subnets", subnet, reason!(UnreservedSubnet, other)));
        }
    }
    // RFC 791 and RFC 8200, section 5.
    let mtu_min = if family_count(false) > 0 { 1280 } else { 576 };
    match mtu {
        Some(mtu) if !(mtu_min..=NETWORK_MTU_MAX).contains(&mtu) => {
            Err(invalid("mtu", mtu, reason!(MtuRange, mtu_min, NETWORK_MTU_MAX)))
        }
        _ => check_firewall(rules),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid_spec() -> MachineSpec {
        MachineSpec {
            command: vec!["/bin/sh".into()],
            env: vec![("A".into(), "b".into())],
            ..MachineSpec::new("shell".parse().unwrap())
        }
    }

    fn attachment(network: &str, addresses: &[&str]) -> Attachment {
        let addresses = addresses.iter().map(|text| text.parse().unwrap()).collect();
        Attachment { network: network.parse().unwrap(), addresses }
    }

    #[test]
    fn network_rejects_invalid_subnets_and_mtus() {
        let check = |subnets: &[&str], mtu| {
            let subnets: Vec<Subnet> = subnets.iter().map(|text| text.parse().unwrap()).collect();
            check_network(&subnets, mtu, &[])
        };
        for subnets in [&["10.0.0.0/24"][..], &["fd00::/64"], &["192.168.1.0/30", "2001:db8::/126"], &["10.0.0.0/8"]] {
            assert_eq!(check(subnets, None), Ok(()), "{subnets:?}");
        }
        let bad = [
            &[][..],
            &["10.0.0.0/24", "10.1.0.0/24"],
            &["10.0.0.0/31"],
            &["10.0.0.0/7"],
            &["fd00::/127"],
            &["127.1.0.0/16"],
            &["169.254.3.0/24"],
            &["224.0.0.0/8"],
            &["::/64"],
            &["fe80::/64"],
        ];
        for subnets in bad {
            assert_eq!(check(subnets, None).unwrap_err().field, "subnets", "{subnets:?}");
        }
        assert_eq!(check(&["10.0.0.0/24"], Some(576)), Ok(()));
        for (subnets, mtu) in [(["10.0.0.0/24"], 575), (["fd00::/64"], 1279), (["fd00::/64"], 9001)] {
            assert_eq!(check(&subnets, Some(mtu)).unwrap_err().field, "mtu");
        }
    }

    #[test]
    fn a_plain_spec_passes() {
        assert_eq!(check_spec(&valid_spec()), Ok(()));
    }

    #[test]
    fn validation_errors_name_the_field() {
        type Mutation = fn(&mut MachineSpec);
        let cases: [(&str, Mutation); 13] = [
            ("command", |s| s.command = vec!["x".into(); 257]),
            ("command", |s| s.command = vec!["a\0b".into()]),
            ("env", |s| s.env = vec![("A=B".into(), String::new())]),
            ("cpu", |s| s.resources.cpu_millis = 0),
            ("memory", |s| s.resources.memory_bytes = 1),
            ("burst_memory", |s| s.resources.burst_memory_bytes = Some(1)),
            ("labels", |s| drop(s.labels.insert("bad key".into(), "v".into()))),
            ("publish", |s| s.publish = vec![Publish { ip: None, host_port: 0, machine_port: 1 }]),
            ("networks", |s| s.networks = (0..9).map(|n| attachment(&format!("n{n}"), &[])).collect()),
            ("networks", |s| s.networks = vec![attachment("a", &[]), attachment("a", &["10.0.0.2"])]),
            ("networks", |s| s.networks = vec![attachment("a", &["10.0.0.2", "10.0.0.3"])]),
            ("workdir", |s| s.options.workdir = "srv".into()),
            ("firewall", |s| s.firewall = vec!["deny in any".parse().unwrap(); FIREWALL_RULES_MAX + 1]),
        ];
        for (field, break_it) in cases {
            let mut broken = valid_spec();
            break_it(&mut broken);
            assert_eq!(check_spec(&broken).unwrap_err().field, field);
        }
    }

    #[test]
    fn overlapping_published_ports_are_rejected() {
        let at = |ip: &str| (!ip.is_empty()).then(|| ip.parse().unwrap());
        for (one, other, overlap) in [
            ("", "", true),
            ("", "10.0.0.1", true),
            ("0.0.0.0", "10.0.0.1", true),
            ("10.0.0.1", "::", true),
            ("0.0.0.0", "::", true),
            ("::ffff:0.0.0.0", "10.0.0.1", true),
            ("::ffff:10.0.0.1", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.2", false),
            ("10.0.0.1", "::1", false),
        ] {
            assert_eq!(addresses_overlap(at(one), at(other)), overlap, "{one} and {other}");
            let port = |ip| Publish { ip, host_port: 8080, machine_port: 80 };
            let twice = MachineSpec { publish: vec![port(at(one)), port(at(other))], ..valid_spec() };
            assert_eq!(check_spec(&twice).is_err(), overlap, "{one} and {other} of one machine");
        }
        let port = Publish { ip: None, host_port: 53, machine_port: 53 };
        let mut both = MachineSpec { publish: vec![port], ..valid_spec() };
        both.options.publish_udp = vec![port];
        assert_eq!(check_spec(&both), Ok(()), "once for each protocol");
        both.options.publish_udp.push(port);
        assert_eq!(check_spec(&both).unwrap_err().value, "53/udp");
    }

    #[test]
    fn zone_names_are_validated() {
        let long = "z".repeat(64);
        for (text, good) in
            [("", true), ("eu-1/rack_2.b", true), ("rack 1", false), ("zürich", false), (long.as_str(), false)]
        {
            assert_eq!(check_zone(text).is_ok(), good, "{text:?}");
        }
    }
}
