//! Admin API for domains and certificates.

mod handlers;

use std::sync::{Arc, Weak};

use fabric::human::with_causes;
use fabric::model::{self, Desired, Name};
use fabric::{Code, MachineId, NodeId, wire};
use raft_store::command::{self, AcmeZone, CertificateCommand, Command, IngressCommand, Outcome};
use raft_store::state::{CertificateRecord, State};
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{AcmeDnsZone, Certificate, Domain, DomainMachine, DomainRoute, PutCertificate};
use smartnode_cluster::unexpected_outcome;
use smartnode_http_proxy::certificates;

use crate::certificate_status::{certificate_view, zone_view};
use crate::coverage::Coverage;
use crate::handle::Ingress;
use crate::rates::{RATES, Rates};

type MachineOnNode = (NodeId, MachineId);

const DNS_PORT: u16 = 53;

/// Invalid input is returned unchanged, and the ledger's checks reject it.
fn normalize_host(text: &str) -> String {
    model::parse_host(text).unwrap_or_else(|| text.to_owned())
}

/// The hosts of a tenant's machines, services and registry, with duplicates.
fn routed_hosts(state: &State, tenant: &Name) -> Vec<String> {
    let routes = state.services_of(tenant).flat_map(|service| &service.spec.machine.options.domains);
    let hosts = routes.filter_map(|text| Some(model::Domain::parse(text)?.host));
    let hosts = hosts.chain(state.registry_host_of(tenant).map(str::to_owned));
    hosts.chain(state.hosts_after(tenant, "", usize::MAX)).collect()
}

/// Whether the route with the shortest path redirects to HTTPS even without a certificate.
fn main_route_needs_https(routes: &[model::Domain], has_login: bool) -> bool {
    let main = routes.iter().min_by_key(|route| route.path.len());
    main.is_some_and(|route| model::credentials_need_https(routes, route, has_login))
}

/// If ingress nodes use different ports, the default port is preferred.
fn domain_url(state: &State, host: &str, is_https: bool) -> String {
    let (scheme, index, default) = if is_https { ("https", 1, 443) } else { ("http", 0, 80) };
    let ports = state.settings.extension.ingress_ports.iter();
    let ports = ports.filter(|(node, _)| state.nodes.contains_key(*node)).filter_map(|(_, ports)| ports.get(index));
    match ports.copied().min_by_key(|port| *port != default) {
        Some(port) if port != default => format!("{scheme}://{host}:{port}"),
        _ => format!("{scheme}://{host}"),
    }
}

/// The certificate that the ingress serves for `host`, or else the record of its first order.
fn shown_certificate<'a>(
    state: &'a State,
    coverage: &'a Coverage,
    tenant: &Name,
    host: &str,
    now_ms: u64,
) -> Option<&'a CertificateRecord> {
    coverage.select(tenant, host, now_ms).or_else(|| state.certificate_for(tenant, host).map(|record| &**record))
}

/// The routed names that use the certificate that is stored for `domain`.
fn served_names(state: &State, coverage: &Coverage, tenant: &Name, domain: &str, now_ms: u64) -> Vec<String> {
    coverage.served_names(tenant, domain, &routed_hosts(state, tenant), now_ms)
}

/// Returns the routed names that will use an upload. Without `force`, refuses one after which a name would have no
/// certificate, or one that fewer clients accept.
fn check_upload(state: &State, upload: CertificateRecord, force: bool, now_ms: u64) -> Result<Vec<String>> {
    let mut coverage = Coverage::of_tenant(state, &upload.tenant);
    if !force {
        coverage.check_upload(upload.clone(), &routed_hosts(state, &upload.tenant), now_ms).map_err(|error| {
            Failure::new(Code::Invalid, with_causes(&error))
                .hint("to replace the working certificate anyway, add --force")
        })?;
    }
    let upload = Arc::new(upload);
    coverage.insert(&upload);
    Ok(served_names(state, &coverage, &upload.tenant, &upload.domain, now_ms))
}

/// The sorted names of the ingress nodes that receive no private keys.
fn nodes_without_keys(state: &State) -> Vec<String> {
    let nodes = state.settings.extension.ingress_ports.keys().filter_map(|node| state.nodes.get(node));
    let mut names: Vec<String> =
        nodes.filter(|it| it.role != model::Role::Voter).map(|it| it.name.to_string()).collect();
    names.sort();
    names
}

/// A tenant's domain, with the machines that serve it.
fn domain_view(
    state: &State,
    coverage: &Coverage,
    tenant: &Name,
    host: &str,
    now_ms: u64,
    is_ready: &dyn Fn(&MachineOnNode) -> bool,
) -> Domain {
    let routes_of = |spec: &model::MachineSpec| -> Vec<model::Domain> {
        spec.options.domains.iter().filter_map(|text| model::Domain::parse(text)).filter(|it| it.host == host).collect()
    };
    let (mut machines, mut routes) = (Vec::<DomainMachine>::new(), Vec::<DomainRoute>::new());
    let mut declared = Vec::<model::Domain>::new();
    let mut add_routes = |kind: &str, name: &Name, spec: &model::MachineSpec, loopback_routes: &[String]| {
        for route in routes_of(spec) {
            let (kind, name) = (kind.to_owned(), name.to_string());
            let legacy_loopback = state.is_legacy_loopback(loopback_routes, &route);
            declared.push(route.clone());
            routes.push(DomainRoute { path: route.path, kind, name, options: route.options, legacy_loopback });
        }
    };
    for machine in state.machines_at(host).filter(|machine| machine.tenant == *tenant) {
        let owner = machine.placement.map(|placement| placement.node);
        let ready = machine.desired == Desired::Running && owner.is_some_and(|node| is_ready(&(node, machine.id)));
        let node = owner.and_then(|node| Some(state.nodes.get(&node)?.name.to_string()));
        for route in routes_of(&machine.spec) {
            let (machine, node) = (machine.name.to_string(), node.clone().map(Into::into));
            machines.push(DomainMachine { path: route.path, machine, node, port: route.port, ready });
        }
        if machine.desired != Desired::Deleted && state.service_of(machine.id).is_none() {
            add_routes("machine", &machine.name, &machine.spec, &machine.spec.options.history.loopback_routes);
        }
    }
    for service in state.services_at(host).into_iter().filter(|service| service.tenant == *tenant) {
        add_routes("service", &service.name, &service.spec.machine, &service.options.loopback_routes);
    }
    routes.sort_by(|a, b| (&a.path, &a.name).cmp(&(&b.path, &b.name)));
    machines.sort_by(|a, b| (&a.path, &a.machine).cmp(&(&b.path, &b.machine)));
    let record = shown_certificate(state, coverage, tenant, host, now_ms);
    let has_certificate = record.is_some_and(|it| it.certificate.is_some());
    let login = state.domain_login(tenant, host).is_some();
    let is_https = has_certificate || (state.has_safe_defaults() && main_route_needs_https(&declared, login));
    Domain {
        certificate: record.map(|it| certificate_view(state, tenant, &it.domain, now_ms)),
        unicode: model::unicode_host(host),
        domain: host.to_owned(),
        url: domain_url(state, host, is_https),
        nodes_without_key: if has_certificate { nodes_without_keys(state).into() } else { Default::default() },
        machines,
        routes,
        login,
        requests_per_second: None,
    }
}

impl Ingress {
    /// Request rates summed over all ingress nodes. `None` if no ingress is running or no voter responds.
    async fn total_rates(&self) -> Option<Rates> {
        let (status, me) = (self.cluster.ledger().status(), self.cluster.me());
        if status.voters.contains(&me) || status.standbys.contains(&me) {
            return self.rates.total();
        }
        let response = self.cluster.call_voters::<Rates>(RATES, wire::encode(&Rates::default())).await;
        response.ok().filter(|rates| rates.has_data)
    }

    async fn write_zone(&self, write: &Write, zone: Option<AcmeZone>) -> Result<()> {
        let command = Box::new(IngressCommand::Zone(zone.map(Box::new)));
        self.requests.write(write, Command::Ingress { command }).await.map(drop)
    }

    async fn write_certificate(
        &self,
        write: &Write,
        tenant: &Name,
        domain: &str,
        action: CertificateCommand,
    ) -> Result<Outcome> {
        let (tenant, domain, expected_revision) = (tenant.clone(), domain.to_owned(), write.if_revision);
        let action = IngressCommand::Certificate { tenant, domain, command: action, expected_revision };
        self.requests.write(write, Command::Ingress { command: Box::new(action) }).await
    }
}

impl Ingress {
    /// Lists the domains routed to a tenant's machines, sorted by name.
    pub async fn list_domains(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Domain>> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let (active, supplements) = (self.cluster.membership().active(), self.cluster.gossip().supplements());
        let is_ready = |(node, machine): &MachineOnNode| {
            (*node == self.cluster.me() || active.contains_key(node)) && !supplements.is_unready(*node, *machine)
        };
        let now_ms = self.cluster.ledger().now_ms();
        // Certificates are parsed outside the ledger's lock.
        let all: Vec<(String, Domain)> = {
            let state = &self.cluster.ledger().read(State::clone);
            let coverage = &Coverage::of_tenant(state, tenant);
            let hosts = state.hosts_after(tenant, query.cursor(), query.limit + 1);
            hosts.iter().map(|it| (it.clone(), domain_view(state, coverage, tenant, it, now_ms, &is_ready))).collect()
        };
        let mut page = self.requests.paginate(query, all.into_iter());
        if !page.items.is_empty()
            && let Some(rates) = self.total_rates().await
        {
            let rate = |domain: &str| rates.rate_for_host(domain) as f64 / 1000.0;
            page.items.iter_mut().for_each(|domain| domain.requests_per_second = Some(rate(&domain.domain)));
        }
        Ok(page)
    }

    /// Lists a tenant's certificates, sorted by domain.
    pub async fn list_certificates(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Certificate>> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let now_ms = self.cluster.ledger().now_ms();
        let all = {
            let state = &self.cluster.ledger().read(State::clone);
            // Wildcards are listed before their first order, because they wait for the user.
            let mut domains = routed_hosts(state, tenant);
            domains.retain(|host| model::is_wildcard(host) && crate::acme::is_public(host));
            domains.extend(state.certificates.values().filter(|it| it.tenant == *tenant).map(|it| it.domain.clone()));
            domains.sort_by(Ord::cmp);
            domains.dedup();
            let page = domains.iter().filter(|domain| query.is_after_cursor(domain)).take(query.limit + 1);
            page.map(|it| (it.clone(), certificate_view(state, tenant, it, now_ms))).collect::<Vec<_>>()
        };
        Ok(self.requests.paginate(query, all.into_iter()))
    }

    /// Validates the certificate before storing it, since the ledger does not parse certificates.
    pub async fn put_certificate(
        &self,
        write: &Write,
        tenant: &Name,
        domain: &str,
        upload: PutCertificate,
    ) -> Result<Certificate> {
        let domain = &normalize_host(domain);
        self.tenancy.check_certificate_tenant(&write.caller, tenant, domain)?;
        let PutCertificate { chain, key, force } = upload;
        let (chain, key) = (certificates::normalize_chain(&chain), certificates::normalize_key(&key));
        let parsed = certificates::Certificate::from_pem(&chain, &key)
            .map_err(|error| Failure::new(Code::Invalid, format!("invalid certificate: {}", with_causes(&error))))?;
        if !parsed.covers(domain) {
            let rule = format!("a domain that the certificate covers ({})", parsed.names.join(", "));
            return Err(Failure::invalid("domain", domain, rule));
        }
        let now_ms = self.cluster.now_ms();
        let issuer = certificates::Chain::from_pem(&chain)
            .and_then(|chain| chain.check(domain, now_ms).map(|()| Some(chain.issuer)))
            .map_err(|error| Failure::new(Code::Invalid, with_causes(&error)))?;
        let until_ms = Some(parsed.not_after_ms);
        let (not_before_ms, not_after_ms) = (parsed.not_before_ms, parsed.not_after_ms);
        let certificate = command::Certificate { chain, key: Some(key), not_before_ms, not_after_ms };
        let blank = CertificateRecord::new(tenant.clone(), domain, u64::MAX);
        let record = CertificateRecord { certificate: Some(certificate.clone()), is_uploaded: true, ..blank };
        // The working certificate may just have been added through another node. Without a leader, the write fails.
        let _ = self.cluster.ledger().linearizable().await;
        let routed_domains = Some(check_upload(&self.cluster.ledger().read(State::clone), record, force, now_ms)?);
        let action = CertificateCommand::Upload(Box::new(certificate));
        match self.write_certificate(write, tenant, domain, action).await? {
            Outcome::Done { revision } => {
                let (domain, unicode) = (domain.clone(), model::unicode_host(domain));
                Ok(Certificate {
                    domain,
                    unicode,
                    given: true,
                    until_ms,
                    issuer,
                    names: parsed.names,
                    routed_domains,
                    revision,
                    ..Certificate::default()
                })
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    pub async fn delete_certificate(&self, write: &Write, tenant: &Name, domain: &str) -> Result<()> {
        self.write_certificate(write, tenant, &normalize_host(domain), CertificateCommand::Delete).await.map(drop)
    }
}

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<Ingress>) -> Vec<Route> {
    let mut routes = vec![
        bind_method(ops::GetCertificate, handle, Ingress::get_certificate),
        bind_method(ops::GetAcmeDns, handle, Ingress::get_acme_dns),
        bind_method(ops::SetAcmeDns, handle, Ingress::set_acme_dns),
        bind_method(ops::DeleteAcmeDns, handle, Ingress::delete_acme_dns),
    ];
    routes.extend(handlers::routes(handle));
    routes
}

impl Ingress {
    async fn get_certificate(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        ResourcePath(tenant, domain): ResourcePath,
    ) -> Result<WithEtag<Certificate>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        self.requests.prepare_read(&read).await?;
        self.requests.check_tenant(tenant)?;
        let (domain, now_ms) = (normalize_host(&domain), self.cluster.ledger().now_ms());
        let state = &self.cluster.ledger().read(State::clone);
        let coverage = Coverage::of_tenant(state, tenant);
        // The name's own certificate goes first even if it has expired, because writes need its revision.
        let own = state.certificates.get(&(tenant.clone(), domain.clone())).filter(|it| it.certificate.is_some());
        let record = own.map(|it| &**it).or_else(|| shown_certificate(state, &coverage, tenant, &domain, now_ms));
        let found = match record {
            Some(record) => Some(certificate_view(state, tenant, &record.domain, now_ms)),
            None => state.has_route_at(tenant, &domain).then(|| certificate_view(state, tenant, &domain, now_ms)),
        };
        let found =
            found.ok_or_else(|| Failure::not_found("certificate", domain).hint("smartnode certificate list"))?;
        let routed_domains = Some(served_names(state, &coverage, tenant, &found.domain, now_ms));
        Ok(WithEtag::ok(found.revision, Certificate { routed_domains, ..found }))
    }

    async fn get_acme_dns(self: Arc<Self>, read: Read) -> Result<Json<AcmeDnsZone>> {
        require_operator(&read.caller)?;
        self.requests.prepare_read(&read).await?;
        let found = self.cluster.ledger().read(|state| {
            state.settings.extension.acme_dns.as_ref().map(|it| zone_view(state, &it.zone, &it.nameserver, it.port))
        });
        found.map(Json).ok_or_else(|| {
            Failure::new(Code::NotFound, "no zone is configured for DNS validation")
                .hint("smartnode certificate dns --zone acme.example.org")
        })
    }

    async fn set_acme_dns(
        self: Arc<Self>,
        write: Write,
        JsonBody(request): JsonBody<AcmeDnsZone>,
    ) -> Result<Json<AcmeDnsZone>> {
        require_operator(&write.caller)?;
        let (zone, port) = (normalize_host(&request.zone), request.port.unwrap_or(DNS_PORT));
        let nameserver = match request.nameserver {
            Some(name) => normalize_host(&name),
            // Delegating a whole domain would hide its other records, and the default name would be someone else's.
            None if zone.split('.').count() < 3 => {
                return Err(Failure::invalid("zone", zone, "an unused subdomain such as acme.example.org"));
            }
            None => format!("ns-{zone}"),
        };
        let view = self.cluster.ledger().read(|state| zone_view(state, &zone, &nameserver, port));
        self.write_zone(&write, Some(AcmeZone { zone, nameserver, port })).await.map(|()| Json(view))
    }

    async fn delete_acme_dns(self: Arc<Self>, write: Write) -> Result<StatusCode> {
        require_operator(&write.caller)?;
        self.write_zone(&write, None).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs_https(entries: &[&str], has_login: bool) -> bool {
        let routes: Vec<model::Domain> = entries.iter().map(|text| model::Domain::parse(text).unwrap()).collect();
        main_route_needs_https(&routes, has_login)
    }

    #[test]
    fn url_is_https_if_the_main_route_asks_for_credentials() {
        assert!(needs_https(&["a.example/api", "a.example forward-auth=http://b.example/check"], false));
        assert!(needs_https(&["a.example"], true));
        assert!(!needs_https(&["a.example allow-http"], true));
        assert!(!needs_https(&["a.example/admin forward-auth=http://b.example/check", "a.example"], false));
    }
}
