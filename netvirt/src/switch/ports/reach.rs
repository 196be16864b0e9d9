//! Generates the rules that let machines connect to their cluster's ingress and published ports. No IO.
//!
//! A network's namespace decides what its tenant may reach, and the host admits what any tenant may reach. A port that
//! is published on all addresses is always served by the local node, because on another host an unrelated process may
//! hold that port.

use std::net::IpAddr;

use fabric::model::{EgressFilter, Name, PortKind, Subnet};

use super::script::{PORT, Script, VERSIONS, Version, port_key};
use super::table::{Listen, Reach};

impl Reach {
    /// Fills the chain `cluster` in the namespace of a tenant's network. Other tenants' ports are open only at public
    /// addresses and within `allowed`.
    pub(in crate::switch) fn network_rules(&self, tenant: Option<&Name>, allowed: &[Subnet]) -> String {
        let mut script = Script::new("outside");
        script.chain("cluster");
        if self.ports.is_empty() && self.ingress.is_empty() {
            return script.text;
        }
        let filter = EgressFilter::new([], allowed.to_vec());
        let is_own = |owner: Option<&Name>| owner.is_some() && owner == tenant;
        self.match_ingress(&mut script, "accept");
        self.match_ports(&mut script, &|_| true, &is_own, "accept");
        self.match_ports(&mut script, &|ip| filter.allows(ip), &|owner| !is_own(owner), "accept");
        for version in VERSIONS {
            let mut nodes = self.nodes.iter().filter(|ip| Version::of(**ip) == version).map(IpAddr::to_string);
            script.rule_with_set(&format!("{} daddr", version.ip), &mut nodes, "goto refuse");
        }
        script.text
    }

    pub(super) fn match_ingress(&self, script: &mut Script, verdict: &str) {
        let listeners: Vec<Listen> = self.ingress.iter().map(|address| (PortKind::Tcp, *address)).collect();
        match_addresses(script, &listeners, verdict);
    }

    /// Applies `verdict` to the published ports of the selected owners at the selected node addresses.
    pub(super) fn match_ports(
        &self,
        script: &mut Script,
        at: &dyn Fn(IpAddr) -> bool,
        of: &dyn Fn(Option<&Name>) -> bool,
        verdict: &str,
    ) {
        let ports = self.ports.iter().filter(|(_, owner)| of(owner.as_ref())).map(|(listen, _)| *listen);
        let (wildcard, mut bound): (Vec<Listen>, Vec<Listen>) = ports.partition(|it| it.1.ip().is_unspecified());
        bound.retain(|(_, address)| at(address.ip()));
        match_addresses(script, &bound, verdict);
        for version in VERSIONS {
            let nodes = self.nodes.iter().filter(|ip| Version::of(**ip) == version && at(**ip));
            let nodes: Vec<String> = nodes.map(IpAddr::to_string).collect();
            if !nodes.is_empty() {
                let before = format!("{} daddr {{ {} }} {PORT}", version.ip, nodes.join(", "));
                script.rule_with_set(&before, &mut wildcard.iter().copied().map(port_key), verdict);
            }
        }
    }
}

fn match_addresses(script: &mut Script, listeners: &[Listen], verdict: &str) {
    for version in VERSIONS {
        let listeners = listeners.iter().filter(|(_, address)| Version::of(address.ip()) == version);
        let mut keys = listeners.map(|listen| format!("{} . {}", listen.1.ip(), port_key(*listen)));
        script.rule_with_set(&format!("{} daddr . {PORT}", version.ip), &mut keys, verdict);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_tenants_ports_are_open_only_at_public_or_allowed_addresses() {
        let port = |address: &str, tenant: &str| ((PortKind::Tcp, address.parse().unwrap()), tenant.parse().ok());
        let reach = Reach {
            nodes: vec![[10, 0, 0, 1].into(), [192, 0, 2, 1].into()],
            ingress: vec![],
            ports: vec![port("[::]:1", "own"), port("[::]:2", "other"), port("10.0.0.1:3", "other")],
        };
        let rules = |allowed: &[Subnet]| reach.network_rules(Some(&"own".parse().unwrap()), allowed).replace(PORT, "P");
        let (closed, allowed) = (rules(&[]), rules(&["10.0.0.0/8".parse().unwrap()]));
        assert!(closed.contains("{ 10.0.0.1, 192.0.2.1 } P { tcp . 1 } accept"), "{closed}");
        assert!(closed.contains("{ 192.0.2.1 } P { tcp . 2 } accept") && !closed.contains("tcp . 3"), "{closed}");
        assert!(allowed.contains("{ 10.0.0.1, 192.0.2.1 } P { tcp . 2 } accept"), "{allowed}");
        assert!(allowed.contains("{ 10.0.0.1 . tcp . 3 } accept"), "{allowed}");
    }
}
