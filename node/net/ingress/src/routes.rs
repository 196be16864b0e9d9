//! Builds the ingress routing table from ledger records and machine readiness.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::human::with_causes;
use fabric::model::{BasicUser, Name, RouteOptions, wildcard_of};
use fabric::{MachineId, NodeId};
use raft_store::feed::{DORMANT_MACHINE, IngressRoute, IngressView, LoginV1, ROUTE_APP_PREFIX, route_options_text};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use raft_store::state::CertificateRecord;
use smartnode_http_proxy::certificates::Certificate;
use smartnode_http_proxy::limits::APP_WAIT_TIMEOUT;
use smartnode_http_proxy::load::Load;
use smartnode_http_proxy::metrics::IngressMetrics;
use smartnode_http_proxy::rules;
use smartnode_http_proxy::table::{MachinePort, Table, Target, VirtualHost};

use crate::coverage::Coverage;
use crate::site_routes::{REMOTE_NODE, routes_without_primary, site_routes};

/// Bounds the hashes that one request can be checked against.
const PASSWORD_LISTS_MAX: usize = 4;
/// How long an app counts as recently ready. Covers its longest wait and the interval between two builds.
const RECENT_APP_MS: u64 = APP_WAIT_TIMEOUT.as_millis() as u64 + 10_000;

/// Builds routing tables, and keeps load counters and parsed certificates across rebuilds.
#[derive(Default)]
pub(crate) struct TableBuilder {
    loads: BTreeMap<MachineId, Arc<Load>>,
    /// Parsed certificates by tenant and domain, with their record's revision. `None` if the certificate is unusable.
    certificates: BTreeMap<(Name, String), (u64, Option<Certificate>)>,
    coverage: Coverage,
    /// When each app's route last had a ready machine, by host and path.
    apps_ready_ms: BTreeMap<(String, String), u64>,
    /// 0 until this node has read the ledger, which selects the current rules.
    pub feature_level: u32,
}

impl TableBuilder {
    /// Builds the table for the time `now_ms`.
    pub(crate) fn build(
        &mut self,
        config: &IngressView,
        metrics: &IngressMetrics,
        (now_ms, https): (u64, Option<u16>),
        is_ready: impl Fn(NodeId, MachineId) -> bool,
    ) -> Table {
        self.read_certificates(&config.certificates);
        self.coverage.update(&config.certificates);
        let mut hosts: BTreeMap<String, VirtualHost> = BTreeMap::new();
        let options = parse_options(config);
        let app_groups = config.options.iter().filter(|group| group.text.starts_with(ROUTE_APP_PREFIX));
        let app_routes: BTreeSet<u32> = app_groups.flat_map(|group| group.routes.iter().copied()).collect();
        for ((route, options), at) in config.routes.iter().zip(&options).zip(0..) {
            let vhost =
                hosts.entry(route.host.clone()).or_insert_with(|| self.virtual_host(route, config, metrics, now_ms));
            let targets = vhost.paths.entry(route.path.clone()).or_default();
            if route.machine == MachineId::default() {
                vhost.scaled_to_zero.entry(route.path.clone()).or_default().push(route.share);
            } else if route.machine == DORMANT_MACHINE {
                vhost.dormant.insert(route.path.clone());
            }
            let Some(node) = route.node else { continue };
            // An app tells the ingress from the clients of its port by the loopback address.
            let is_app = app_routes.contains(&at);
            let from_network = !is_app && !options.is_from_loopback();
            let endpoint = MachinePort { machine: route.machine, node, port: route.port, from_network };
            let load = self.loads.entry(route.machine).or_default().clone();
            let is_ready = is_ready(node, route.machine);
            if is_app && is_ready {
                self.apps_ready_ms.insert((route.host.clone(), route.path.clone()), now_ms);
            }
            let options = options.clone();
            targets.push(Target { endpoint, is_ready, is_app, rank: 0, share: route.share, load, options });
        }
        if !config.options.is_empty() {
            add_rules(&mut hosts, &config.routes, &options);
            hosts.values_mut().filter(|vhost| !vhost.has_legacy_auth).for_each(VirtualHost::inherit_access_rules);
        }
        let mut routed: BTreeSet<MachineId> = config.routes.iter().map(|route| route.machine).collect();
        for (route, at, rank) in site_routes(config) {
            let endpoint = MachinePort { machine: route.id(), node: REMOTE_NODE, port: None, from_network: false };
            let targets = hosts.get_mut(&route.host).and_then(|vhost| vhost.paths.get_mut(&route.path));
            if let Some(targets) = targets.filter(|_| routed.insert(endpoint.machine)) {
                let (load, options) = (self.loads.entry(endpoint.machine).or_default().clone(), options[at].clone());
                let is_ready = is_ready(REMOTE_NODE, endpoint.machine);
                let is_app = app_routes.contains(&(at as u32));
                targets.push(Target { endpoint, is_ready, is_app, rank, share: [0, 100], load, options });
            }
        }
        for route in routes_without_primary(config) {
            hosts.entry(route.host.clone()).and_modify(|vhost| vhost.lacks_primary = true);
        }
        self.mark_recent_apps(&mut hosts, now_ms);
        self.loads.retain(|machine, _| routed.contains(machine));
        metrics.retain(|host| hosts.contains_key(host));
        self.add_names_below_wildcards(&mut hosts, config, now_ms);
        Table { hosts, https_port: https, ..Table::default() }
    }

    fn mark_recent_apps(&mut self, hosts: &mut BTreeMap<String, VirtualHost>, now_ms: u64) {
        self.apps_ready_ms.retain(|_, ready_ms| now_ms.abs_diff(*ready_ms) < RECENT_APP_MS);
        for (host, path) in self.apps_ready_ms.keys() {
            if let Some(vhost) = hosts.get_mut(host).filter(|vhost| !vhost.dormant.contains(path)) {
                vhost.recent_apps.insert(path.clone());
            }
        }
    }

    fn virtual_host(
        &self,
        route: &IngressRoute,
        config: &IngressView,
        metrics: &IngressMetrics,
        now_ms: u64,
    ) -> VirtualHost {
        let exact = (route.tenant.clone(), route.host.clone());
        let selected = self.coverage.select(&route.tenant, &route.host, now_ms);
        let record = find_certificate(&config.certificates, &exact);
        let order = record.and_then(|record| record.order.as_ref()).filter(|order| order.until_ms > now_ms);
        VirtualHost {
            key: selected.and_then(|record| self.parsed(record)).map(|certificate| certificate.key.clone()),
            requires_https: selected.is_some(),
            thumbprint: order.map(|order| order.thumbprint.clone()),
            metrics: metrics.for_domain(&route.host),
            tenant: route.tenant.as_str().into(),
            requires_login: config.logins.binary_search(&LoginV1(exact.0, exact.1)).is_ok(),
            has_legacy_auth: (1..SAFE_DEFAULTS_LEVEL).contains(&self.feature_level),
            billable_requests: metrics.billing_counter(&route.tenant, &route.host),
            name: route.host.clone(),
            ..VirtualHost::default()
        }
    }

    fn parsed(&self, record: &CertificateRecord) -> Option<&Certificate> {
        self.certificates.get(&(record.tenant.clone(), record.domain.clone()))?.1.as_ref()
    }

    /// Copies a wildcard's entry for each name that it routes and that has its own login or uploaded certificate.
    fn add_names_below_wildcards(&self, hosts: &mut BTreeMap<String, VirtualHost>, config: &IngressView, now_ms: u64) {
        // Logins come first, so that a name with both gets its login.
        let logins = config.logins.iter().map(|LoginV1(tenant, host)| (tenant, host, true));
        let uploaded = self.coverage.uploaded_names().map(|(tenant, name)| (tenant, name, false));
        for (tenant, host, requires_login) in logins.chain(uploaded) {
            let wildcard = wildcard_of(host).filter(|_| !hosts.contains_key(host)).and_then(|name| hosts.get(&name));
            let Some(mut vhost) = wildcard.filter(|it| *it.tenant == *tenant.as_str()).cloned() else { continue };
            vhost.requires_login |= requires_login;
            if let Some(record) = self.coverage.select(tenant, host, now_ms) {
                vhost.key = self.parsed(record).map(|certificate| certificate.key.clone());
                vhost.requires_https = true;
            }
            hosts.insert(host.clone(), vhost);
        }
    }

    fn read_certificates(&mut self, records: &[Arc<CertificateRecord>]) {
        self.certificates.retain(|key, _| find_certificate(records, key).is_some());
        for record in records {
            let key = (record.tenant.clone(), record.domain.clone());
            if self.certificates.get(&key).is_some_and(|(revision, _)| *revision == record.revision) {
                continue;
            }
            let pem = record.certificate.as_ref().and_then(|found| Some((&found.chain, found.key.as_ref()?)));
            let parsed = pem.and_then(|(chain, key)| match Certificate::from_pem(chain, key) {
                Ok(certificate) => Some(certificate),
                Err(error) => {
                    tracing::warn!(domain = %record.domain, reason = with_causes(&error), "failed to load a certificate");
                    None
                }
            });
            self.certificates.insert(key, (record.revision, parsed));
        }
    }
}

/// The options of each route in the view.
fn parse_options(config: &IngressView) -> Vec<Arc<RouteOptions>> {
    let mut all: Vec<Arc<RouteOptions>> = std::iter::repeat_n(Arc::default(), config.routes.len()).collect();
    for group in &config.options {
        // The ledger has validated the text. Options that this version cannot read may restrict access.
        let options = RouteOptions::parse(route_options_text(&group.text))
            .unwrap_or_else(|_| smartnode_http_proxy::policy::deny_all());
        let options = Arc::new(options);
        for at in &group.routes {
            if let Some(slot) = all.get_mut(*at as usize) {
                *slot = options.clone();
            }
        }
    }
    all
}

/// Removes unready machines whose passwords differ from those of all ready ones, and returns them. A replica that
/// fails to start must not change who can log in.
fn defer_new_passwords(targets: &mut Vec<Target>) -> Vec<MachineId> {
    let serving = targets.iter().filter(|it| it.is_ready && it.share[0] < it.share[1]);
    let serving: Vec<_> = serving.filter(|it| !it.options.basic_auth.is_empty()).map(|it| it.options.clone()).collect();
    let is_deferred = |target: &mut Target| {
        !target.is_ready && !serving.is_empty() && serving.iter().all(|it| it.basic_auth != target.options.basic_auth)
    };
    targets.extract_if(.., is_deferred).map(|target| target.endpoint.machine).collect()
}

/// The users of all machines that take requests, if their lists differ. A request has only one password, so it could
/// not pass both an old and a new list.
fn merged_users(targets: &[Target]) -> Option<Vec<BasicUser>> {
    let mut lists: Vec<&[BasicUser]> = Vec::new();
    for users in targets.iter().filter(|it| it.share[0] < it.share[1]).map(|it| it.options.basic_auth.as_slice()) {
        if !users.is_empty() && !lists.contains(&users) {
            lists.push(users);
        }
    }
    let mut users = (2..=PASSWORD_LISTS_MAX).contains(&lists.len()).then(|| lists.concat())?;
    users.sort_by(|a, b| (&a.name, &a.hash).cmp(&(&b.name, &b.hash)));
    users.dedup();
    Some(users)
}

/// Merges the options of each route's machines. Stopped and draining machines count only if the route has no other.
fn add_rules(hosts: &mut BTreeMap<String, VirtualHost>, routes: &[IngressRoute], options: &[Arc<RouteOptions>]) {
    let has_share = |[from, to]: [u8; 2]| from < to;
    let defaults = RouteOptions::default();
    let mut deferred = BTreeMap::<MachineId, Vec<(String, String)>>::new();
    let mut users = BTreeMap::<String, BTreeMap<String, Vec<BasicUser>>>::new();
    for (host, vhost) in hosts.iter_mut() {
        for (path, targets) in &mut vhost.paths {
            for machine in defer_new_passwords(targets) {
                deferred.entry(machine).or_default().push((host.clone(), path.clone()));
            }
            if let Some(merged) = merged_users(targets) {
                users.entry(host.clone()).or_default().insert(path.clone(), merged);
            }
        }
    }
    // Machines with options come first, because only they create a rule.
    for has_options in [true, false] {
        for (route, options) in
            routes.iter().zip(options).filter(|(_, options)| (***options != defaults) == has_options)
        {
            let Some(vhost) = hosts.get_mut(&route.host).filter(|_| has_share(route.share)) else { continue };
            if route.node.is_none() && vhost.paths[&route.path].iter().any(|target| has_share(target.share)) {
                continue;
            }
            if deferred.get(&route.machine).is_some_and(|it| it.contains(&(route.host.clone(), route.path.clone()))) {
                continue;
            }
            match users.get(&route.host).and_then(|paths| paths.get(&route.path)) {
                Some(merged) if !options.basic_auth.is_empty() => {
                    let options = RouteOptions { basic_auth: merged.clone(), ..RouteOptions::clone(options) };
                    vhost.add_policy(&route.path, &options);
                }
                _ => vhost.add_policy(&route.path, options),
            }
            match vhost.rules.iter_mut().find(|(path, _)| *path == route.path) {
                Some((_, shared)) => rules::merge(shared, options),
                None if has_options => vhost.rules.push((route.path.clone(), RouteOptions::clone(options))),
                None => {}
            }
        }
    }
}

/// Binary search in records sorted by tenant and domain.
pub(crate) fn find_certificate<'a>(
    records: &'a [Arc<CertificateRecord>],
    (tenant, domain): &(Name, String),
) -> Option<&'a CertificateRecord> {
    let found = records.binary_search_by(|record| (&record.tenant, &record.domain).cmp(&(tenant, domain)));
    found.ok().map(|at| &*records[at])
}

#[cfg(test)]
mod tests {
    use raft_store::command;
    use raft_store::state::AcmeOrder;

    use super::*;

    fn route(machine: u8, host: &str, path: &str, node: Option<u8>) -> IngressRoute {
        let node = node.map(|node| NodeId([node; 32]));
        let tenant = "default".parse().unwrap();
        let (machine, share) = (MachineId([machine; 16]), [0, 100]);
        IngressRoute { host: host.into(), path: path.into(), port: None, tenant, machine, node, share }
    }

    fn record(domain: &str, not_after_ms: u64) -> CertificateRecord {
        // The key is invalid, so the record is read but its certificate is unusable.
        let certificate =
            command::Certificate { chain: "x".into(), key: Some("x".into()), not_before_ms: 0, not_after_ms };
        CertificateRecord {
            certificate: Some(certificate),
            order: Some(AcmeOrder { node: NodeId([1; 32]), thumbprint: "print".into(), until_ms: 500 }),
            ..CertificateRecord::new("default".parse().unwrap(), domain, 1)
        }
    }

    #[test]
    fn certificate_serves_all_names_of_its_tenant_even_after_expiry() {
        let names = ["*.c.test", "c.test", "x.d.test", "foreign.test"];
        let uploaded = crate::coverage::tests::uploaded(&names, 900);
        let mut routes = ["a.c.test", "c.test", "*.d.test", "foreign.test"].map(|host| route(1, host, "", Some(1)));
        routes[3].tenant = "other".parse().unwrap();
        let on_worker = Arc::new(uploaded.without_key());
        for (record, now_ms, has_key) in [(uploaded.clone(), 0, true), (uploaded, 901, true), (on_worker, 0, false)] {
            let config = IngressView { routes: routes.to_vec(), certificates: vec![record], ..IngressView::default() };
            let table = TableBuilder::default().build(&config, &IngressMetrics::default(), (now_ms, None), |_, _| true);
            let tls = |host: &str| table.find(host).map(|it| (it.key.is_some(), it.requires_https)).unwrap();
            assert_eq!(["a.c.test", "c.test", "x.d.test"].map(tls), [(has_key, true); 3]);
            assert_eq!(["y.d.test", "foreign.test"].map(tls), [(false, false); 2]);
        }
    }

    #[test]
    fn login_requires_https_unless_the_upgrade_is_held() {
        let routes = vec![route(1, "a.example", "", Some(1))];
        let logins = vec![LoginV1(routes[0].tenant.clone(), "a.example".to_owned())];
        let config = IngressView { routes, logins, ..IngressView::default() };
        for (feature_level, expected) in [(0, true), (6, false), (SAFE_DEFAULTS_LEVEL, true)] {
            let mut builder = TableBuilder { feature_level, ..TableBuilder::default() };
            let table = builder.build(&config, &IngressMetrics::default(), (0, None), |_, _| true);
            assert_eq!(table.hosts["a.example"].credentials_need_https("/"), expected, "{feature_level}");
        }
    }

    #[test]
    fn app_is_reached_from_loopback_and_is_recent_for_a_minute() {
        let text = format!("{ROUTE_APP_PREFIX}source=network");
        let config = IngressView {
            routes: vec![route(1, "a.example", "", Some(1))],
            options: vec![raft_store::feed::RouteOptionsV1 { text, routes: vec![0] }],
            ..IngressView::default()
        };
        let (mut builder, metrics) = (TableBuilder::default(), IngressMetrics::default());
        for (now_ms, is_ready, is_recent) in
            [(0, false, false), (1, true, true), (60_000, false, true), (60_001, false, false)]
        {
            let table = builder.build(&config, &metrics, (now_ms, None), |_, _| is_ready);
            assert_eq!(table.hosts["a.example"].recent_apps.contains(""), is_recent, "{now_ms}");
            assert!(table.endpoints().all(|endpoint| !endpoint.from_network));
        }
    }

    #[test]
    fn open_paths_apply_once_the_old_machines_are_draining() {
        for (old_node, expected) in [(Some(1), "sticky"), (None, "sticky open=/hooks")] {
            let config = IngressView {
                routes: vec![route(1, "a.example", "", old_node), route(2, "a.example", "", Some(1))],
                options: vec![raft_store::feed::RouteOptionsV1 { text: "sticky open=/hooks".into(), routes: vec![1] }],
                ..IngressView::default()
            };
            let table = TableBuilder::default().build(&config, &IngressMetrics::default(), (0, None), |_, _| true);
            assert_eq!(table.hosts["a.example"].rule("").unwrap().to_string(), expected);
            assert!(table.hosts["a.example"].plain_route("/").is_none());
        }
    }

    #[test]
    fn new_password_applies_once_its_machine_is_ready() {
        let text = |digit: &str| format!("basic-auth=ann:$2b$04${}", digit.repeat(53));
        let group = |digit, at| raft_store::feed::RouteOptionsV1 { text: text(digit), routes: vec![at] };
        let config = IngressView {
            routes: vec![route(1, "a.example", "", Some(1)), route(2, "a.example", "", Some(2))],
            options: vec![group("1", 0), group("2", 1)],
            ..IngressView::default()
        };
        for (ready, machines) in [(0, 2), (1, 1), (2, 2)] {
            let metrics = IngressMetrics::default();
            let table = TableBuilder::default().build(&config, &metrics, (0, None), |node, _| node.0[0] <= ready);
            assert_eq!(table.targets().count(), machines);
            let policies = format!("{:?}", table.hosts["a.example"].policies);
            assert_eq!((policies.matches("basic_auth").count(), policies.matches("$2b$").count()), (1, machines));
        }
    }

    #[test]
    fn route_without_machines_is_healthy_only_if_it_is_dormant() {
        for (machine, is_healthy) in [(DORMANT_MACHINE, true), (MachineId([2; 16]), false)] {
            let admin = IngressRoute { machine, ..route(0, "a.example", "/admin", None) };
            let config =
                IngressView { routes: vec![route(1, "a.example", "", Some(1)), admin], ..IngressView::default() };
            let table = TableBuilder::default().build(&config, &IngressMetrics::default(), (0, None), |_, _| true);
            assert_eq!(table.hosts["a.example"].is_healthy(), is_healthy);
        }
    }

    #[test]
    fn domains_route_to_placed_machines() {
        let entries = vec![
            route(1, "a.example", "", Some(1)),
            route(2, "a.example", "", Some(2)),
            route(3, "a.example", "/api", None),
            route(1, "b.example", "", Some(1)),
            route(0, "b.example", "/api", None),
        ];
        let config = IngressView {
            routes: entries,
            certificates: vec![Arc::new(record("a.example", 900))],
            ..IngressView::default()
        };
        let (mut builder, metrics) = (TableBuilder::default(), IngressMetrics::default());
        let mut table = |now_ms| builder.build(&config, &metrics, (now_ms, None), |node, _| node == NodeId([1; 32]));
        let early = table(100);
        let ready = |path: &str| {
            let (_, targets) = early.hosts["a.example"].route(path).unwrap();
            targets.iter().map(|target| target.is_ready).collect::<Vec<_>>()
        };
        assert_eq!((ready("/"), ready("/api")), (vec![true, false], vec![]));
        assert_eq!(early.hosts["a.example"].thumbprint.as_deref(), Some("print"));
        assert_eq!(early.hosts["b.example"].scaled_to_zero, [("/api".to_owned(), vec![[0, 100]])].into());
        assert!(early.hosts["a.example"].key.is_none() && early.hosts["b.example"].thumbprint.is_none());

        // A machine's load counter is shared by all its routes and survives a rebuild.
        let busy = early.hosts["b.example"].paths[""][0].load.begin_request();
        let later = table(600);
        assert_eq!(later.hosts["a.example"].paths[""][0].load.in_flight(), 1);
        assert_eq!(later.hosts["a.example"].thumbprint, None, "the order is over");
        drop(busy);
    }
}
