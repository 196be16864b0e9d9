//! Host firewalls that are enabled while a machine runs.

use crate::fixtures::{WEB_BODY, WEB_DOMAIN, WEB_PORT, assert_web_works, ensure_web, has_egress};
use crate::host::Host;
use crate::network::{EXTERNAL_V4, HOST_V4, HOST_V6, assert_serves, get};
use crate::shell::until;

/// Enables ufw with its default policy, which closes all other ports.
pub(super) fn enable_ufw(host: &Host, tcp_ports: &str) {
    // A disabled ufw leaves its chains behind.
    host.defer("ufw --force reset; nft delete table ip filter; nft delete table ip6 filter");
    host.run(&format!("ufw allow {tcp_ports}/tcp; ufw --force enable"));
}

pub(super) fn ufw(host: &Host) {
    ensure_web(host);
    enable_ufw(host, "22,80");
    // The kernel keeps forwarding for a client that the firewall has recently admitted.
    for ip in [HOST_V4, HOST_V6] {
        until(&format!("the port is closed at {ip}"), || get(ip, WEB_PORT, WEB_DOMAIN), Result::is_err).unwrap_err();
    }
    host.run(&format!("ufw allow {WEB_PORT}/tcp"));
    assert_web_works(host, HOST_V4, EXTERNAL_V4);
    assert_serves(HOST_V6, WEB_PORT, WEB_DOMAIN, WEB_BODY);

    host.run(&format!("ufw deny out to {EXTERNAL_V4}"));
    until("`ufw deny out` applies to the machine", || has_egress(host, EXTERNAL_V4), |has| !*has);
    host.run(&format!("ufw delete deny out to {EXTERNAL_V4}"));
    until("the machine has egress again", || has_egress(host, EXTERNAL_V4), |has| *has);
    host.run(&format!("ufw route deny to {EXTERNAL_V4}"));
    assert!(!has_egress(host, EXTERNAL_V4), "the machine bypasses `ufw route deny`");

    host.run(&format!("ufw limit {WEB_PORT}/tcp"));
    let count_served = || (0..20).take_while(|_| get(HOST_V4, WEB_PORT, WEB_DOMAIN).is_ok()).count();
    until("ufw limits the connections", count_served, |served| *served < 6);
}

fn assert_works_with_final_rule(host: &Host, target: &str) {
    ensure_web(host);
    host.defer("nft delete table ip filter");
    host.run(&format!(
        "iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT; iptables -A INPUT -i lo -j ACCEPT
        iptables -A INPUT -p tcp -m multiport --dports 80,{WEB_PORT} -j ACCEPT
        iptables -A INPUT -p udp --dport 7420 -j ACCEPT
        iptables -A INPUT -j {target}; iptables -A FORWARD -j {target}"
    ));
    assert_web_works(host, HOST_V4, EXTERNAL_V4);
    // iptables refuses to list a table with rules that it cannot represent.
    host.run("iptables --list-rules FORWARD");
}

pub(super) fn final_reject(host: &Host) {
    assert_works_with_final_rule(host, "REJECT --reject-with icmp-host-prohibited");
}

pub(super) fn final_drop(host: &Host) {
    assert_works_with_final_rule(host, "DROP");
}

/// Debian's default configuration starts with `flush ruleset`.
pub(super) fn nftables_restart(host: &Host) {
    ensure_web(host);
    host.defer("nft delete table inet filter");
    host.run("systemctl restart nftables");
    assert_web_works(host, HOST_V4, EXTERNAL_V4);
}
