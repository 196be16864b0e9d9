//! The routing table, which maps domains and paths to machines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use fabric::model::{RouteOptions, has_path_prefix, wildcard_of};
use rustls::sign::CertifiedKey;

use crate::access_log::HostLog;
pub use crate::endpoint::MachinePort;
use crate::limits::APP_RETRY_WINDOW;
use crate::load::Load;
use crate::metrics::DomainMetrics;
use crate::policy::{Policies, Policy};
use crate::rotation::Rotation;
use crate::{login, paths, rules};

/// A machine behind a domain.
#[derive(Debug, Clone)]
pub struct Target {
    pub endpoint: MachinePort,
    pub is_ready: bool,
    pub is_app: bool,
    /// 0 for the preferred targets. Other sites have higher ranks, and get a request only if no lower rank can take it.
    pub rank: u8,
    /// The machine's share of requests, as a range in percent. An empty range gets none.
    pub share: [u8; 2],
    pub load: Arc<Load>,
    /// The route's options in this machine's spec.
    pub options: Arc<RouteOptions>,
}

impl Target {
    /// Whether a request may have crashed the machine, which closed the connection normally after `waited`.
    ///
    /// An app's process is killed when a request exceeds its limits, and a retry would kill the next instance too.
    /// Requests that were only queued behind it are unread, so their connections are reset instead.
    pub(crate) fn suspects_request(&self, waited: Duration) -> bool {
        self.is_app && waited >= APP_RETRY_WINDOW
    }
}

/// The routes and settings of one domain.
#[derive(Debug, Clone, Default)]
pub struct VirtualHost {
    /// The host that the routes name, which may be a wildcard.
    pub name: String,
    /// The path prefixes that have options, each with the [merged](crate::rules::merge) options of its machines.
    pub rules: Vec<(String, RouteOptions)>,
    pub policies: Policies,
    pub rotation: Rotation,
    pub access_log: HostLog,
    /// Pays for the CPU time of this domain's requests.
    pub account: netvirt::budget::Account,
    /// Path prefixes, each with its machines.
    pub paths: BTreeMap<String, Vec<Target>>,
    /// Path prefixes of services that have scaled to zero, with those services' traffic shares.
    pub scaled_to_zero: BTreeMap<String, Vec<[u8; 2]>>,
    /// Path prefixes that only keep the access rules of a service without replicas.
    pub dormant: BTreeSet<String>,
    /// Path prefixes of apps that were ready recently. Their requests wait longer for a machine.
    pub recent_apps: BTreeSet<String>,
    /// Whether a route's application needs a primary at another site, which is unreachable.
    pub lacks_primary: bool,
    /// The domain's certificate, if it has one.
    pub key: Option<Arc<CertifiedKey>>,
    /// Whether plain HTTP is refused even without a usable `key`, as after a certificate has expired.
    pub requires_https: bool,
    /// The ACME account thumbprint, while a challenge for the domain is pending.
    pub thumbprint: Option<String>,
    pub metrics: DomainMetrics,
    /// The owning tenant. A tenant's domains share one limit on requests in flight.
    pub tenant: Arc<str>,
    /// Whether access is restricted to the tenant's members.
    pub requires_login: bool,
    /// Authenticates like version 0.6, also over plain HTTP. Set until the upgrade from that version is finalized.
    pub has_legacy_auth: bool,
    /// Request counter for billing.
    pub billable_requests: Arc<AtomicU64>,
}

impl VirtualHost {
    /// Returns the longest prefix that matches `path` on segment boundaries, and that prefix's machines.
    pub fn route(&self, path: &str) -> Option<(&str, &[Target])> {
        let found = self.paths.iter().filter(|(prefix, _)| paths::strip_prefix(path, prefix).is_some());
        found.max_by_key(|(prefix, _)| prefix.len()).map(|(prefix, targets)| (&prefix[..], &targets[..]))
    }

    /// Adds the access rules in one machine's options for the route with this prefix.
    pub fn add_policy(&mut self, prefix: &str, options: &RouteOptions) {
        self.policies.add(prefix, options);
    }

    /// Gives each route without an access rule those of the nearest enclosing route. Call it after all rules are added.
    pub fn inherit_access_rules(&mut self) {
        if self.policies.is_empty() {
            return;
        }
        // A route sorts after those that enclose it, so inherited rules are passed on.
        let prefixes: Vec<String> = self.paths.keys().cloned().collect();
        for (at, child) in prefixes.iter().enumerate() {
            let Some(parent) = prefixes[..at].iter().rfind(|parent| has_path_prefix(child, parent)) else { continue };
            let own = self.rule(child).cloned().unwrap_or_default();
            let parent_allows_http = self.allows_http(parent);
            self.policies.inherit(child, &own, parent, parent_allows_http);
        }
    }

    pub(crate) fn policies_for(&self, path: &str) -> Vec<Arc<Policy>> {
        self.policies.covering(path, self.paths.keys())
    }

    /// Whether plain HTTP is served only on routes with `allow-http`.
    pub fn is_https_only(&self) -> bool {
        self.requires_https || self.key.is_some()
    }

    pub(crate) fn allows_http(&self, prefix: &str) -> bool {
        self.rule(prefix).is_some_and(|options| options.allow_http)
    }

    /// Whether a request for `path` needs a password or a login that no route permits over plain HTTP.
    pub fn credentials_need_https(&self, path: &str) -> bool {
        if self.has_legacy_auth {
            return false;
        }
        if self.requires_login && path.starts_with(login::AUTH_PREFIX) {
            // The login pages belong to all routes, and may match none.
            return !self.paths.keys().any(|prefix| self.allows_http(prefix));
        }
        if self.requires_login && !self.route(path).is_some_and(|(prefix, _)| self.allows_http(prefix)) {
            return true;
        }
        // Only an inherited policy has `allow_http` in its own options.
        let allows_http = |policy: &Policy| policy.options.allow_http || self.allows_http(&policy.prefix);
        self.policies_for(path).iter().any(|it| it.options.authenticates() && !allows_http(it))
    }

    /// Whether this site can serve every route by itself.
    pub fn is_healthy(&self) -> bool {
        !self.lacks_primary
            && self.paths.iter().all(|(prefix, targets)| {
                targets.iter().any(|target| target.rank == 0 && target.is_ready && target.share[0] < target.share[1])
                    || self.scaled_to_zero.contains_key(prefix)
                    || self.dormant.contains(prefix)
            })
    }

    /// The options of the route with exactly this prefix, if it has any.
    pub fn rule(&self, prefix: &str) -> Option<&RouteOptions> {
        self.rules.iter().find(|(path, _)| path == prefix).map(|(_, options)| options)
    }

    /// Like [`Self::route`], but only if the request needs nothing but forwarding: no login, option or wake-up. Access
    /// rules affect all routes of their domain.
    pub fn plain_route(&self, path: &str) -> Option<(&str, &[Target])> {
        self.route(path).filter(|(prefix, _)| {
            !self.requires_login
                && self.policies.is_empty()
                && self.rule(prefix).is_none_or(rules::is_plain)
                && !self.scaled_to_zero.contains_key(*prefix)
        })
    }
}

/// The routing table for all domains.
#[derive(Debug, Clone, Default)]
pub struct Table {
    /// Keyed by lower-case host name.
    pub hosts: BTreeMap<String, VirtualHost>,
    /// `None` while the HTTPS port is closed.
    pub https_port: Option<u16>,
    /// The domain that serves requests for unknown hosts.
    pub default_host: Option<String>,
    /// How long a client's connection may be idle. `None` uses the defaults in [`crate::limits`].
    pub client_idle_timeout: Option<Duration>,
}

impl Table {
    /// Looks up a normalized host name. An exact match wins over a wildcard.
    pub fn find(&self, host: &str) -> Option<&VirtualHost> {
        self.hosts.get(host).or_else(|| self.hosts.get(&wildcard_of(host)?))
    }

    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        self.hosts.values().flat_map(|vhost| vhost.paths.values()).flatten()
    }

    /// All machine ports in the table.
    pub fn endpoints(&self) -> impl Iterator<Item = MachinePort> + '_ {
        self.targets().map(|target| target.endpoint)
    }
}

/// Normalizes `host:port` to the table's key.
pub fn normalize_host(authority: &str) -> String {
    let is_port = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit());
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if is_port(port) => host,
        _ => authority,
    };
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()
}

#[cfg(test)]
impl Target {
    /// A ready machine with the ID `[number; 16]` that takes all requests.
    pub(crate) fn numbered(number: u8) -> Self {
        let endpoint = MachinePort {
            machine: fabric::MachineId([number; 16]),
            node: fabric::NodeId::default(),
            port: None,
            from_network: false,
        };
        let (load, options) = (Arc::default(), Arc::default());
        Target { endpoint, is_ready: true, is_app: false, rank: 0, share: [0, 100], load, options }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_prefix_matches_by_whole_segments() {
        let paths = [("", 1), ("/api", 2), ("/api/v2", 3)]
            .map(|(path, machine)| (path.to_owned(), vec![Target::numbered(machine)]));
        let vhost = VirtualHost { paths: paths.into(), ..VirtualHost::default() };
        let routed = |path: &str| vhost.route(path).map(|(_, targets)| targets[0].endpoint.machine.0[0]);
        for (path, machine) in
            [("/", 1), ("/apis", 1), ("/api", 2), ("/api/", 2), ("/api/v20", 2), ("/api/v2/a", 3), ("*", 1)]
        {
            assert_eq!(routed(path), Some(machine), "{path}");
        }
        let api_only = VirtualHost { paths: [("/api".to_owned(), vec![])].into(), ..VirtualHost::default() };
        assert!(api_only.route("/").is_none());
        assert!(api_only.route("/api/x").is_some_and(|(prefix, targets)| prefix == "/api" && targets.is_empty()));
    }

    #[test]
    fn route_without_access_rules_inherits_them_unless_it_is_open() {
        let password = format!("basic-auth=ann:$2b$04${} rate=1/s allow-http", "a".repeat(53));
        let routes = [
            ("", password.as_str()),
            ("/api", "sticky"),
            ("/api/v2", "sticky"),
            ("/office", "allow=10.0.0.0/8"),
            ("/public", "open=/public"),
            ("/public/files", "sticky"),
        ];
        let mut vhost = VirtualHost::default();
        for (prefix, text) in routes {
            let options = RouteOptions::parse(text).unwrap();
            vhost.paths.insert(prefix.to_owned(), Vec::new());
            vhost.add_policy(prefix, &options);
            vhost.rules.push((prefix.to_owned(), options));
        }
        vhost.inherit_access_rules();
        let needs_password = |path: &str| vhost.policies_for(path).iter().any(|it| it.options.authenticates());
        assert_eq!(["/", "/api/users", "/api/v2"].map(needs_password), [true; 3]);
        assert_eq!(["/office", "/public", "/public/files"].map(needs_password), [false; 3]);
        assert!(vhost.policies_for("/api").iter().all(|it| it.options.rate.is_none()));
        assert!(!vhost.credentials_need_https("/api/v2"));
    }

    #[test]
    fn host_names_are_normalized() {
        for (written, host) in [
            ("Shop.Example.org:8080", "shop.example.org"),
            ("shop.example.org.", "shop.example.org"),
            ("shop.example.org.:80", "shop.example.org"),
            ("[2001:db8::1]:80", "[2001:db8::1]"),
            ("[2001:db8::1]", "[2001:db8::1]"),
        ] {
            assert_eq!(normalize_host(written), host);
        }
    }
}
