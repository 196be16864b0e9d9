use serde_json::{Value, json};

use super::ruleset::Ruleset;

const OWN: &str = "-A FORWARD -i sn-aa+ -m comment --comment t -j ACCEPT; -A FORWARD -o sn-aa+ -j ACCEPT";

fn iptables(rules: &str) -> Ruleset {
    let mut ruleset = Ruleset::default();
    ruleset.add_iptables("iptables-legacy", &rules.replace("; ", "\n"));
    ruleset
}

/// The first three words of each command that updates the exceptions, without repetitions.
fn edits(rules: &str) -> String {
    let ruleset = iptables(rules);
    let commands = ruleset.tables[0].exception_edit("sn-aa").map(|edit| edit.iptables_commands("sn-aa", "t"));
    let mut starts: Vec<String> =
        commands.iter().flatten().map(|it| it.split(' ').take(3).collect::<Vec<_>>().join(" ")).collect();
    starts.dedup();
    starts.join("; ")
}

/// One chain with an accepting policy. The handles of its rules start at 1.
fn nft(family: &str, table: &str, hook: &str, rules: &[Value]) -> Ruleset {
    let name = hook.to_ascii_uppercase();
    let mut items = vec![json!({"chain": {"family": family, "table": table, "name": name, "hook": hook}})];
    for (at, expr) in rules.iter().enumerate() {
        items.push(json!({"rule": {"family": family, "table": table, "chain": name, "handle": at + 1, "expr": expr}}));
    }
    let mut ruleset = Ruleset::default();
    ruleset.add_nft(json!({"nftables": items}).to_string().as_bytes()).unwrap();
    ruleset
}

#[test]
fn exceptions_follow_explicit_rules_and_precede_the_default() {
    for (rules, expected) in [
        ("ACCEPT; -A FORWARD -d 192.0.2.9/32 -j DROP", ""),
        ("DROP; -A FORWARD -j ACCEPT", ""),
        ("DROP", "-I FORWARD 1"),
        ("ACCEPT; -A FORWARD -p tcp -j REJECT --reject-with tcp-reset; -A FORWARD -j REJECT", "-I FORWARD 1"),
        ("ACCEPT; -A FORWARD -p tcp -m tcp --dport 25 -j REJECT; -A FORWARD -j REJECT", "-I FORWARD 2"),
        ("ACCEPT; -A FORWARD -p udp -j DROP; -A FORWARD -j REJECT", "-I FORWARD 2"),
        ("ACCEPT; -A FORWARD -m conntrack --ctstate INVALID,NEW -j REJECT", "-I FORWARD 1"),
        ("ACCEPT; -A FORWARD -m conntrack --ctstate INVALID -j DROP", ""),
        ("ACCEPT; -A FORWARD -m conntrack ! --ctstate NEW -j DROP", ""),
        ("ACCEPT; -A FORWARD -d 192.0.2.9/32 -j DROP; -A FORWARD -j DROP", "-I FORWARD 2"),
        ("ACCEPT; -A FORWARD -j LOG; -A FORWARD -j REJECT --reject-with icmp-host-prohibited", "-I FORWARD 1"),
        ("ACCEPT; -A FORWARD -m comment --comment \"a \\\" -j ACCEPT\" -j DROP; -A FORWARD -j ACCEPT", "-I FORWARD 1"),
        ("DROP; -N DOCKER-USER; -A FORWARD -j DOCKER-USER; -A DOCKER-USER -j RETURN", "-I FORWARD 2"),
        ("ACCEPT; -N own; -A FORWARD -j own; -A own -d 192.0.2.9/32 -j DROP; -A own -j REJECT", "-I own 2"),
        ("ACCEPT; -N own; -A FORWARD -j own; -A own -m limit --limit 9/sec -j RETURN; -A own -j DROP", ""),
    ] {
        assert_eq!(edits(&format!("-P FORWARD {rules}")), expected, "{rules}");
    }
}

#[test]
fn exceptions_precede_the_logging_and_rejecting_chains_of_ufw() {
    let ufw = "-P FORWARD DROP; -N before; -N after; -N logging; -N reject; -A FORWARD -j before; \
        -A FORWARD -j after; -A FORWARD -j logging; -A FORWARD -j reject; -A before -d 192.0.2.9/32 -j DROP";
    assert_eq!(edits(ufw), "-I FORWARD 5");
    assert_eq!(edits(&format!("{ufw}; -A reject -j REJECT")), "-I FORWARD 4");
    assert_eq!(edits(&format!("{ufw}; -A logging -m limit --limit 3/min -j LOG")), "-I FORWARD 3");
}

#[test]
fn exceptions_move_only_for_the_operators_rules() {
    assert_eq!(edits(&format!("-P FORWARD DROP; {OWN}")), "");
    assert_eq!(edits(&format!("-P FORWARD DROP; {OWN}; {}", OWN.replace("aa", "bb"))), "", "another node's");
    let moved = edits(&format!("-P FORWARD DROP; {OWN}; -A FORWARD -d 192.0.2.9/32 -j DROP"));
    assert_eq!(moved, "-D FORWARD -i; -D FORWARD -o; -I FORWARD 2");
    let moved = edits(&format!("-P FORWARD ACCEPT; -A FORWARD -j DROP; {OWN}"));
    assert_eq!(moved, "-D FORWARD -i; -D FORWARD -o; -I FORWARD 1");
    assert_eq!(edits(&format!("-P FORWARD ACCEPT; {OWN}")), "-D FORWARD -i; -D FORWARD -o");
    assert_eq!(edits("-P FORWARD ACCEPT; -A FORWARD -i sn-+ -j ACCEPT"), "", "the operator's");
}

#[test]
fn reject_extension_denies_and_hides_later_exceptions() {
    let comment = json!({"xt": {"type": "match", "name": "comment"}});
    let reject = json!([comment, {"counter": {}}, {"xt": {"type": "target", "name": "REJECT"}}]);
    let exception = json!([{"match": {"op": "==", "right": "sn-aa*"}}, comment, {"accept": null}]);
    let ruleset = nft("ip", "filter", "forward", &[reject.clone(), exception.clone()]);
    assert!(!ruleset.denying_forwarding()[0].has_exception());
    assert_eq!(
        ruleset.tables[0].exception_edit("sn-aa").unwrap().nft_script("sn-aa", "t"),
        "delete rule ip filter FORWARD handle 2\n\
         insert rule ip filter FORWARD position 1 iifname \"sn-aa*\" accept comment \"t\"\n\
         insert rule ip filter FORWARD position 1 oifname \"sn-aa*\" accept comment \"t\"\n"
    );
    assert!(nft("ip", "filter", "forward", &[exception, reject]).denying_forwarding()[0].has_exception());
}

#[test]
fn other_firewalls_are_only_reported() {
    let reject = [json!([{"reject": {"type": "icmpx"}}])];
    let firewalld = nft("inet", "firewalld", "forward", &reject);
    assert!(firewalld.denying_forwarding()[0].forwarding_command().starts_with("firewall-cmd "));
    assert!(firewalld.tables[0].exception_edit("sn-aa").is_none() && !firewalld.filters_input());
    assert!(nft("bridge", "filter", "forward", &reject).denying_forwarding().is_empty());
    assert!(nft("ip", "smartnode-closed", "forward", &reject).denying_forwarding().is_empty());
    let invalid = nft("inet", "firewalld", "input", &[json!([{"match": {"right": "invalid"}}, {"drop": null}])]);
    assert!(invalid.filters_input() && invalid.denying_input().is_empty());
    for garbage in ["", "{}", "[1]"] {
        assert_eq!(Ruleset::default().add_nft(garbage.as_bytes()), None);
    }
}

#[test]
fn ports_are_matched_by_number_and_protocol() {
    let (left, right) =
        (json!({"payload": {"protocol": "tcp", "field": "dport"}}), json!({"set": [8080, {"range": [90, 99]}]}));
    let rules =
        [json!([{"match": {"op": "==", "left": left, "right": right}}, {"accept": null}]), json!([{"drop": null}])];
    let legacy = "-P INPUT ACCEPT; -A INPUT -p tcp -m multiport --dports 8080,90:99 -j ACCEPT; -A INPUT -j REJECT; \
        -A INPUT -p tcp -m tcp --dport 80 -j ACCEPT";
    for ruleset in [nft("inet", "filter", "input", &rules), iptables(legacy)] {
        let chain = ruleset.denying_input()[0];
        assert_eq!([8080, 95, 80].map(|port| chain.has_rule_for(port, "tcp")), [true, true, false]);
        assert!(!chain.has_rule_for(8080, "udp"));
    }
}

#[test]
fn ufw_output_rules_are_copied_after_the_route_exceptions() {
    let ufw = |rules: &str| iptables(&format!("-N @output; -N @forward; {rules}").replace('@', "ufw-user-"));
    let copied = ufw("-A @output -o eth+ -p udp -m udp --dport 53 -j ACCEPT; -A @forward -d 192.0.2.7/32 -j ACCEPT; \
        -A @output -d 192.0.2.0/24 -p tcp -m multiport --dports 25,90:99 -m comment --comment \"'dapp_Mail'\" -j DROP");
    let expected = [
        "meta nfproto ipv4 ip daddr 192.0.2.7/32 accept",
        "meta nfproto ipv4 oifname \"eth*\" meta l4proto udp th dport { 53 } accept",
        "meta nfproto ipv4 ip daddr 192.0.2.0/24 meta l4proto tcp th dport { 25,90-99 } goto refuse",
    ];
    assert_eq!(copied.tables[0].ufw_output_rules(), expected);
    assert!(!copied.has_host_only_ufw_denial());
    for matches in ["-s 192.0.2.1/32", "! -d 192.0.2.1/32", "-p tcp -m tcp --sport 25", "-o a;b"] {
        let skipped = ufw(&format!("-A @output {matches} -j REJECT"));
        assert!(skipped.tables[0].ufw_output_rules().is_empty() && skipped.has_host_only_ufw_denial(), "{matches}");
    }
}

#[test]
fn ports_are_closed_by_broad_denials_and_not_opened_by_ban_lists() {
    for last in ["-i eth0 -j DROP", "-m state --state NEW -j REJECT", "-j REJECT"] {
        let bans = "-N bans; -A bans -j RETURN; -A INPUT -p tcp -m multiport --dports 0:65535 -j bans";
        let ruleset =
            iptables(&format!("-P INPUT ACCEPT; {bans}; -A INPUT -p tcp --dport 22 -j ACCEPT; -A INPUT {last}"));
        assert_eq!([22, 80].map(|port| ruleset.denying_input()[0].has_rule_for(port, "tcp")), [true, false], "{last}");
    }
}

#[test]
fn named_sets_open_only_their_ports() {
    let condition = json!({"op": "==", "left": {"payload": {"protocol": "tcp", "field": "dport"}}, "right": "@open"});
    let rule = json!({"family": "inet", "table": "filter", "expr": [{"match": condition}, {"accept": null}]});
    let mut listing = json!({"nftables": [{"rule": rule}]});
    super::parse::inline_port_sets(&mut listing, &mut |name| (name == "inet filter open").then(|| vec![json!(22)]));
    let rules = [listing["nftables"][0]["rule"]["expr"].clone(), json!([{"drop": null}])];
    let ruleset = nft("inet", "filter", "input", &rules);
    assert_eq!([22, 80].map(|port| ruleset.denying_input()[0].has_rule_for(port, "tcp")), [true, false]);
}
