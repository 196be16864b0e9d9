use fabric::NodeId;
use fabric::model::PortKind;
use serde_json::{Value as Json, json};

use super::rules::{DnatObstacle, HostRules};
use super::{iptables, nft};
use crate::switch::conntrack::Flow;

const NODE: NodeId = NodeId([0xab; 32]);

/// A default-deny firewall in which port 22 has a rate limit and port 25 has a ban.
const FIREWALL: &str = r#"-P INPUT DROP
-P FORWARD DROP
-N bans
-N local
-N limited
-A FORWARD -i sn-ababab+ -j ACCEPT
-A FORWARD -o sn-ababab+ -j ACCEPT
-A INPUT -p tcp -m multiport --dports 25,465 -j bans
-A INPUT -m rt --rt-type 0 -j DROP
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -m conntrack --ctstate INVALID -j DROP
-A INPUT -j local
-A INPUT -p tcp -m tcp --dport 22 -m recent --update --seconds 30 --hitcount 6 --rsource -j limited
-A INPUT -j LOG --log-prefix "new "
-A INPUT -p tcp -m tcp --dport 20:80 -m comment --comment "not \" -j DROP" -j ACCEPT
-A INPUT ! -s 10.0.0.0/8 -p tcp -m tcp --dport 81 -j ACCEPT
-A bans -s 192.0.2.0/28 -j REJECT --reject-with icmp-port-unreachable
-A local -m addrtype --dst-type LOCAL -j RETURN
-A local -j DROP
-A limited -j REJECT"#;

fn from_iptables(listing: &str) -> HostRules {
    HostRules { tables: [("ip filter".to_owned(), iptables::parse(listing))].into(), ..HostRules::default() }
}

fn from_nft(policy: &str, rules: &[Json]) -> HostRules {
    let chain =
        json!({"family": "inet", "table": "t", "name": "c", "type": "filter", "hook": "input", "policy": policy});
    let mut items = vec![json!({"chain": chain})];
    items.extend(rules.iter().map(|it| json!({"rule": {"family": "inet", "table": "t", "chain": "c", "expr": it}})));
    HostRules { tables: nft::parse(&json!({"nftables": items})), ..HostRules::default() }
}

fn header_is(protocol: &str, field: &str, right: Json) -> Json {
    json!({"match": {"op": "==", "left": {"payload": {"protocol": protocol, "field": field}}, "right": right}})
}

fn obstacle(rules: &HostRules, port: u16) -> Option<DnatObstacle> {
    rules.obstacle(NODE, (PortKind::Tcp, ([0; 4], port).into()))
}

fn conflicts(rules: &HostRules, client: u8, port: u16) -> bool {
    let (client, published) = (([192, 0, 2, client], 5000).into(), ([10, 0, 0, 1], port).into());
    let backend = ([240, 0, 0, 4], 80).into();
    rules.conflicts_with(
        NODE,
        &Flow { kind: PortKind::Tcp, client, published, backend, is_open: true, is_connecting: false },
    )
}

#[test]
fn only_ports_that_are_open_without_conditions_use_dnat() {
    let rules = from_iptables(FIREWALL);
    assert_eq!(obstacle(&rules, 80), None);
    for (port, chain) in [(22, "limited"), (25, "bans"), (81, "INPUT"), (82, "INPUT")] {
        assert_eq!(obstacle(&rules, port), Some(DnatObstacle::Filtered { chain: format!("ip filter {chain}") }));
    }
}

#[test]
fn ban_conflicts_only_with_the_flows_that_it_matches() {
    let rules = from_iptables(FIREWALL);
    assert!(conflicts(&rules, 15, 25));
    assert_eq!([(16, 25), (15, 22), (15, 82)].map(|(client, port)| conflicts(&rules, client, port)), [false; 3]);
}

#[test]
fn forwarding_must_pass_in_both_directions() {
    let rules = from_iptables("-P FORWARD ACCEPT\n-A FORWARD -o sn-+ -j ACCEPT\n-A FORWARD -j REJECT");
    assert_eq!(obstacle(&rules, 80), Some(DnatObstacle::NotForwarded { chain: "ip filter FORWARD".into() }));
    assert!(conflicts(&rules, 1, 80));
}

#[test]
fn isolation_of_a_docker_bridge_allows_dnat() {
    let rules = "-P FORWARD ACCEPT
        -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
        -A FORWARD ! -i docker0 -o docker0 -j DROP";
    assert_eq!(obstacle(&from_iptables(rules), 80), None);
    assert!(obstacle(&from_iptables(&format!("{rules}\n-A FORWARD -i eth+ -j DROP")), 80).is_some());
}

#[test]
fn loops_and_oversized_tables_select_the_proxy() {
    let oversized = "-A INPUT -p udp -j ACCEPT\n".repeat(5_000);
    for rules in ["-A INPUT -j INPUT", "-A INPUT -g missing", oversized.as_str()] {
        assert!(obstacle(&from_iptables(&format!("-P INPUT ACCEPT\n{rules}")), 80).is_some());
    }
}

#[test]
fn nft_rate_limit_affects_new_connections_to_its_port() {
    let states = json!({"set": [["invalid", {"drop": null}], ["established", {"accept": null}]]});
    let rules = [
        json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": states}}]),
        json!([header_is("udp", "dport", json!(80)), {"drop": null}]),
        json!([header_is("tcp", "dport", json!(22)), {"limit": {"rate": 6}}, {"accept": null}]),
        json!([header_is("tcp", "dport", json!({"set": [80, {"range": [90, 99]}]})), {"counter": {}}, {"accept": null}]),
    ];
    let rules = from_nft("drop", &rules);
    assert_eq!([22, 80, 99, 100].map(|port| obstacle(&rules, port).is_some()), [true, false, false, true]);
    assert!(!conflicts(&rules, 1, 22));
}

#[test]
fn named_set_may_contain_any_client() {
    let banning = |clients| from_nft("accept", &[json!([header_is("ip", "saddr", clients), {"drop": null}])]);
    assert!(conflicts(&banning(json!("@banned")), 9, 80));
    let subnet = banning(json!({"prefix": {"addr": "192.0.2.0", "len": 30}}));
    assert_eq!([3, 4].map(|client| conflicts(&subnet, client, 80)), [true, false]);
}
