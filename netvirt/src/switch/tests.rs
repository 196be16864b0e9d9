use super::ports::rules::{PortRules, dnat_renewal};
use super::rules::{base, parse_counter, parse_drop_counts, parse_port_names};
use super::*;
use crate::fixtures::{endpoint, machine, network};

fn test_port(n: u8, addresses: &[&str]) -> Port {
    let addresses = addresses.iter().map(|text| text.parse().unwrap()).collect();
    Port { machine: machine(n), mac: endpoint(n, 1, 1).mac, addresses, is_router: false }
}

/// The rules of a chain as `nft` decodes them.
async fn listed_rules(namespace: &Netns, chain: &str) -> Vec<String> {
    let listing = run_nft(namespace, &["list", "chain", "bridge", "smartnode", chain], "").await.unwrap();
    String::from_utf8(listing).unwrap().lines().map(|line| line.trim().to_owned()).collect()
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn port_rules_are_installed_replaced_and_removed() {
    let namespace = unnamed_namespace("snrules");
    let (nftables, port) = (namespace.within(Nftables::open).unwrap(), test_port(1, &["10.9.0.2", "fd09::2"]));
    assert!(nftables.commit(port_rules::install(&port)).is_err(), "the table does not exist yet");
    nft(&namespace, &base(&network())).await.unwrap();
    nftables.commit(port_rules::install(&port)).unwrap();
    let (name, mac, link_local) = (port.name(), port.mac, port.mac.link_local());
    let listed =
        [listed_rules(&namespace, &name).await, listed_rules(&namespace, &format!("to-{name}")).await].concat();
    for rule in [
        format!("ether saddr != {mac} goto spoofed-mac"),
        format!("arp saddr ether != {mac} goto spoofed-mac"),
        "arp saddr ip != 10.9.0.2 arp saddr ip != 0.0.0.0 goto spoofed-address".into(),
        "ip saddr 0.0.0.0 udp sport 68 udp dport 67 goto passes".into(),
        "ip saddr != 10.9.0.2 goto spoofed-address".into(),
        "icmpv6 type nd-router-advert goto rogue-service".into(),
        format!("ip6 saddr != fd09::2 ip6 saddr != {link_local} goto spoofed-address"),
        "ip daddr 10.9.0.2 goto own-address".into(),
        "ip6 daddr fd09::2 goto own-address".into(),
        format!("iifname \"{name}\" goto hairpin"),
    ] {
        assert!(listed.iter().any(|line| line.ends_with(&rule)), "{rule:?} is not in {listed:#?}");
    }

    // A machine without an IPv4 address sends no IPv4.
    nftables.commit(port_rules::install(&test_port(1, &["fd09::2"]))).unwrap();
    let listed = listed_rules(&namespace, &name).await.join("\n");
    assert!(listed.contains("ether type ip goto spoofed-address") && !listed.contains("10.9.0.2"), "{listed}");
    for exists in [true, false] {
        assert_eq!(nftables.has_chain(TABLE, &name), exists);
        nftables.commit(port_rules::remove(&name)).unwrap();
    }
}

fn unnamed_namespace(name: &str) -> Netns {
    let name = format!("{name}{}", std::process::id());
    let namespace = Netns::open_or_create(&name).unwrap();
    Netns::remove(&name).unwrap();
    namespace
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn tables_are_found_only_in_their_family() {
    let namespace = unnamed_namespace("sntables");
    let nftables = namespace.within(Nftables::open).unwrap();
    for table in ["ip t", "ip6 t", "inet t", "bridge t"] {
        assert!(!nftables.has_table(table).unwrap(), "{table}");
        nft(&namespace, &format!("add table {table}\n")).await.unwrap();
        assert!(nftables.has_table(table).unwrap(), "{table}");
    }
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn the_first_port_script_creates_the_same_rules_as_later_ones() {
    let namespace = unnamed_namespace("snfirst");
    let egress = egress_rules::refuse_rules("t", true)
        + &egress_rules::host_rules("t", "sn-aa", &BTreeSet::new(), false)
        + &dnat_renewal("t");
    for has_input_firewall in [false, true] {
        let (ports, mut listings) = (&PortTable { has_input_firewall, ..PortTable::default() }, Vec::new());
        for is_first in [false, true] {
            let rules = PortRules { ports, table: "t", prefix: "sn-aa", previous_count: 0, is_basic: true, is_first };
            for script in ["flush ruleset\n", egress.as_str(), rules.script().as_str()] {
                nft(&namespace, script).await.unwrap();
            }
            let listing = run_nft(&namespace, &["--terse", "list", "ruleset"], "").await.unwrap();
            listings.push(String::from_utf8(listing).unwrap());
        }
        assert_eq!(listings[0], listings[1]);
    }
}

#[test]
fn port_names_are_valid_and_unique() {
    let names: std::collections::BTreeSet<String> = (0..200).map(|n| test_port(n, &[]).name()).collect();
    assert!(names.len() == 200 && names.iter().all(|name| name.len() <= 15 && name.starts_with(PORT_PREFIX)));
}

#[test]
fn dns_is_rate_limited_at_every_server_address() {
    let text = base(&network());
    for server in ["ip daddr 10.0.0.1", "ip6 daddr fd00::1", "ip daddr 127.0.0.11"] {
        assert!(text.contains(&format!("passes {server} udp dport 53 update @askers")), "{server}\n{text}");
    }
}

#[test]
fn loopback_destinations_reach_only_the_dns_server() {
    let gateway = test_port(9, &[]).mac;
    let text = loopback::guard_rules(gateway, UPLINK);
    let rules: Vec<&str> = text.lines().filter_map(|line| line.split_once(" guard ").map(|(_, rule)| rule)).collect();
    let [udp, tcp] = ["udp", "tcp"].map(|by| format!("ether daddr {gateway} ip daddr 127.0.0.11 {by} dport 53 accept"));
    let (from_uplink, rest) = ("iifname fabric ip daddr 127.0.0.0/8 drop", "ip daddr 127.0.0.0/8 drop");
    assert_eq!(rules[1..], [from_uplink, udp.as_str(), tcp.as_str(), rest], "{text}");
}

#[test]
fn parses_nft_listings_and_rejects_garbage() {
    let listing = br#"{"nftables": [{"metainfo": {"version": "1.0.6"}}, {"chain": {"family": "bridge", "name": "ingress"}},
        {"chain": {"family": "bridge", "name": "m-22a24ce4b60d"}}, {"counter": {"name": "flood", "packets": 7, "bytes": 1}},
        {"counter": {"name": "other", "packets": 3, "bytes": 1}}]}"#;
    assert_eq!((parse_counter(listing, "flood"), parse_counter(listing, "tagged")), (Some(7), None));
    assert_eq!(parse_port_names(listing), Some(vec!["m-22a24ce4b60d".to_owned()]));
    for garbage in [&b""[..], b"{}", b"[]", b"\xff"] {
        assert_eq!(
            (parse_drop_counts(garbage), parse_counter(garbage, "flood"), parse_port_names(garbage)),
            (None, None, None)
        );
    }
}
