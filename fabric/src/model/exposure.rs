//! Decides how apps, previews and builders are exposed, and what they may reach. Pure.
//!
//! These machines act on input from strangers, such as a URL to fetch or a branch to build.

use super::firewall::PortRange;
use super::{
    DEFAULT_NETWORK, FirewallAction, FirewallDirection, FirewallPeer, FirewallProtocol, FirewallRule, MachineSpec,
    NetworkRecord, RouteOptions, Subnet, has_path_prefix,
};

/// The label that marks services as apps.
pub const APP_LABEL: &str = "app";
/// The port on which apps call each other and their stores.
const APP_PEER_PORT: u16 = 8081;
/// The label of a branch preview's services. Its value is the source's name.
pub const PREVIEW_LABEL: &str = "preview-of";
/// The environment variable of an app that is a branch preview. Its value is the source's name.
const PREVIEW_VARIABLE: &str = "APP_VAR_SMARTNODE_PREVIEW_OF";
/// With the value `true`, marks an app whose port nobody requested. Below feature level 7, `false` records a request.
pub const AUTOMATIC_PORT_LABEL: &str = "automatic-port";
/// The same for an app's membership in the default network.
pub const AUTOMATIC_NETWORK_LABEL: &str = "automatic-network";
/// The start of the path of a secret that names a database.
const HYPERDRIVE_SECRET_PREFIX: &str = "/run/secrets/app/HYPERDRIVE_";
const LINK_LOCAL_RANGE: &str = "fe80::/10";

/// Whether a machine's command line runs an app. [`APP_LABEL`] alone does not show that, since users also put this label
/// on ordinary services. In version 0.3, the path of the binary came first.
pub fn is_app_command(command: &[String]) -> bool {
    command.iter().take(2).any(|word| word == "app-server") && command.iter().any(|word| word.starts_with("--packed"))
}

fn outbound_rule(action: FirewallAction, tcp_port: Option<u16>, subnet: Subnet) -> FirewallRule {
    FirewallRule {
        action,
        direction: FirewallDirection::Out,
        protocol: if tcp_port.is_some() { FirewallProtocol::Tcp } else { FirewallProtocol::Any },
        ports: tcp_port.map(|port| PortRange { first: port, last: port }).into_iter().collect(),
        peer: FirewallPeer::Subnet(subnet),
    }
}

impl RouteOptions {
    /// The name of the first option that admits only some clients.
    pub fn access_rule(&self) -> Option<&'static str> {
        let rules = [
            ("allow list", !self.allow.is_empty()),
            ("basic-auth", !self.basic_auth.is_empty()),
            ("forward-auth", self.forward_auth.is_some()),
        ];
        rules.into_iter().find_map(|(name, is_set)| is_set.then_some(name))
    }

    /// Whether `open` covers the whole route at `prefix`, which then inherits no access rules.
    pub fn is_open_at(&self, prefix: &str) -> bool {
        self.open_paths.iter().any(|open| has_path_prefix(prefix, open))
    }

    /// Replaces the options that decide which clients are admitted with those of `source`, if it has any.
    pub fn inherit_access(&mut self, source: &RouteOptions) {
        if source.access_rule().is_some() {
            self.allow.clone_from(&source.allow);
            self.basic_auth.clone_from(&source.basic_auth);
            self.forward_auth.clone_from(&source.forward_auth);
            self.auth_headers.clone_from(&source.auth_headers);
        }
        // These exempt requests from the rules, and from a login.
        self.open_paths.retain(|path| source.open_paths.iter().any(|open| has_path_prefix(path, open)));
        self.preflight &= source.preflight;
    }
}

impl MachineSpec {
    /// The name of the app whose version, job or stores the machine runs.
    pub fn app(&self) -> Option<&str> {
        let name = self.labels.get(APP_LABEL)?;
        is_app_command(&self.command).then_some(name.as_str())
    }

    /// The name of the project or app of which the machine is a branch preview.
    pub fn preview_source(&self) -> Option<&str> {
        if self.app().is_some() {
            return self.env.iter().find(|(name, _)| name == PREVIEW_VARIABLE).map(|(_, source)| source.as_str());
        }
        self.labels.get(PREVIEW_LABEL).map(String::as_str)
    }

    /// Whether this is an app with the value `true` in [`AUTOMATIC_PORT_LABEL`] or [`AUTOMATIC_NETWORK_LABEL`].
    pub fn is_automatic(&self, label: &str) -> bool {
        self.app().is_some() && self.labels.get(label).is_some_and(|value| value == "true")
    }

    /// Whether the machine is kept from private addresses outside its networks, from feature level 7 on.
    pub fn has_public_egress_only(&self) -> bool {
        self.options.builder || is_app_command(&self.command) || self.preview_source().is_some()
    }

    /// Whether an app has a Hyperdrive binding, whose host may be any machine in its networks.
    pub fn has_hyperdrive(&self) -> bool {
        self.options.secrets.keys().any(|path| path.starts_with(HYPERDRIVE_SECRET_PREFIX))
    }

    /// The rules that keep a machine from the other members of a network that it has joined only for egress, from
    /// feature level 7 on. They follow the machine's and the network's own rules. `routed` has the subnets of peered
    /// networks.
    pub fn implied_firewall(&self, network: &NetworkRecord, routed: &[Subnet]) -> Vec<FirewallRule> {
        let is_guest_app = self.is_automatic(AUTOMATIC_NETWORK_LABEL)
            && network.name.as_str() == DEFAULT_NETWORK
            && !self.has_hyperdrive();
        if !is_guest_app && !self.options.builder {
            return Vec::new();
        }
        let mut rules = Vec::new();
        if is_guest_app {
            let allow = |subnet: &Subnet| outbound_rule(FirewallAction::Allow, Some(APP_PEER_PORT), *subnet);
            rules.extend(network.subnets.iter().map(allow));
        }
        let closed = network.subnets.iter().chain(routed).copied().chain(LINK_LOCAL_RANGE.parse::<Subnet>());
        rules.extend(closed.map(|subnet| outbound_rule(FirewallAction::Deny, None, subnet)));
        rules
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Vni;

    fn container() -> MachineSpec {
        let mut spec = MachineSpec::new("shell".parse().unwrap());
        spec.labels.insert(APP_LABEL.to_owned(), "shop".to_owned());
        spec
    }

    fn app() -> MachineSpec {
        MachineSpec { command: vec!["app-server".to_owned(), "--packed".to_owned()], ..container() }
    }

    fn builder() -> MachineSpec {
        let mut spec = container();
        spec.options.builder = true;
        spec
    }

    fn implied(spec: &MachineSpec, network: &str) -> Vec<String> {
        let network = NetworkRecord {
            vni: Vni::new(1).unwrap(),
            tenant: "acme".parse().unwrap(),
            name: network.parse().unwrap(),
            subnets: vec!["10.1.0.0/16".parse().unwrap()],
            mtu: None,
            firewall: Vec::new(),
            last_assigned: vec![0],
            created_ms: 0,
            revision: 1,
        };
        spec.implied_firewall(&network, &["10.2.0.0/16".parse().unwrap()]).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn only_apps_previews_and_builders_lose_private_egress() {
        let mut preview = container();
        preview.labels.insert(PREVIEW_LABEL.to_owned(), "shop".to_owned());
        assert!([app(), preview, builder()].iter().all(MachineSpec::has_public_egress_only));
        assert!(!container().has_public_egress_only());
    }

    #[test]
    fn neighbours_are_closed_unless_the_network_was_requested() {
        let closed = ["deny out any to 10.1.0.0/16", "deny out any to 10.2.0.0/16", "deny out any to fe80::/10"];
        assert_eq!(implied(&builder(), DEFAULT_NETWORK), closed);
        let mut app = app();
        assert!(implied(&app, DEFAULT_NETWORK).is_empty());
        app.labels.insert(AUTOMATIC_NETWORK_LABEL.to_owned(), "true".to_owned());
        let rules = implied(&app, DEFAULT_NETWORK);
        assert_eq!(rules[0], "allow out tcp 8081 to 10.1.0.0/16");
        assert_eq!(rules[1..], closed);
        assert!(implied(&app, "backend").is_empty());
        app.options.secrets.insert("/run/secrets/app/HYPERDRIVE_PG_URL:ro".to_owned(), "url".to_owned());
        assert!(implied(&app, DEFAULT_NETWORK).is_empty());
    }
}
