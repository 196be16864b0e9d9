//! Connections to machines at other sites: from the ingress, and from the proxies of exported services.
//!
//! The receiving site connects only to its own machines, so a connection crosses one link at most.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::model::{Desired, Domain, MachineRecord, Name, RolloutState, RouteOptions, RouteSource};
use fabric::{Code, ConnectionClass, Digest, MachineId, NodeId, random_bytes, wire};
use raft_store::command::Command;
use raft_store::policies::units::IMPORTED_LABEL as SITE_LABEL;
use raft_store::state::{State, proxied_workload};
use serde_json::{Value, json};
use smartnode_agent::{EXPOSED_PORT, UpstreamRequestV1};
use smartnode_api_types::backend::{Duplex, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_cluster::{CONNECT_STREAM, ConnectRequestV1, Health, is_unready};
use smartnode_image_store::images::pack::UploadedFile;
use smartnode_ingress::SiteRoute;
use tokio::time::{Instant, sleep};

use crate::grant::{Granted, require_member};
use crate::handle::Sites;
use crate::pipe::{self, Pipe};
use crate::protocol::Request;
use crate::remote::{found, merge_patch};

/// The label of a proxy service with the export's name at its site.
pub(crate) const EXPORT_LABEL: &str = "imported-service";
/// Has no content, since the proxy is the node's own binary.
const PROXY_IMAGE: &str = "site-proxy";
pub(crate) const EXPORT_PORTS_MAX: usize = 32;
/// The longest name of a service.
const NAME_BYTES_MAX: usize = 56;
const HASH_CHARS: usize = 8;
const EXPORT_REPLICAS: u32 = 2;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS_MAX: usize = 3;
/// How long a connection waits for a service that has scaled to zero.
const WAKE_TIMEOUT: Duration = Duration::from_secs(20);
const WAKE_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
struct Backend {
    node: NodeId,
    machine: MachineId,
    port: u16,
    from_network: bool,
}

/// The machine's node, if it may get new connections.
fn serving_node(state: &State, health: &Health, machine: &MachineRecord) -> Option<NodeId> {
    let node = machine.placement?.node;
    let share = state.service_of(machine.id).and_then(|service| service.spec.options.share);
    let is_active = machine.desired == Desired::Running && !state.is_machine_draining(machine.id);
    let is_ready = health.active.contains(&node) && !health.is_unready(node, machine.id);
    (is_active && is_ready && share.is_none_or(|[from, to]| from < to)).then_some(node)
}

/// A service's replicas, or else the machine with this name.
pub(crate) fn workload_machines<'a>(state: &'a State, tenant: &Name, name: &Name) -> Vec<&'a MachineRecord> {
    match state.service(tenant, name) {
        Some(service) => service.members.keys().filter_map(|id| state.machines.get(id)).collect(),
        None => state.machine_by_name(tenant, name).into_iter().collect(),
    }
}

/// The name of the service that stands in for a workload whose primary is at `site`.
pub(crate) fn proxy_name(workload: &str, site: &str) -> String {
    let name = format!("{workload}-via-{site}");
    if name.len() <= NAME_BYTES_MAX {
        return name;
    }
    let (stem, hash) =
        (&name[..name.floor_char_boundary(NAME_BYTES_MAX - HASH_CHARS - 1)], Digest::of(name.as_bytes()));
    format!("{}-{}", stem.trim_end_matches('-'), &hash.to_string()[..HASH_CHARS])
}

pub(crate) fn proxy_command(ports: impl Iterator<Item = u16>) -> Vec<String> {
    ["site-proxy".to_owned()].into_iter().chain(ports.map(|port| port.to_string())).collect()
}

/// Adds the fields that the templates of all proxies share.
pub(crate) fn proxy_template(mut machine: Value) -> Value {
    (machine["image"], machine["engine"], machine["api"]) = (PROXY_IMAGE.into(), true.into(), true.into());
    (machine["cpu_millis"], machine["memory_bytes"]) = (10.into(), (16 << 20).into());
    machine
}

/// Requests from another site bypass this site's ingress, so the other ingress must protect the route too.
fn check_protections(route: &Domain, enforced: &[String]) -> Result<()> {
    match RouteOptions::parse(&route.options)?.protections().into_iter().find(|name| !enforced.contains(name)) {
        Some(name) => {
            Err(Failure::denied(format!("route {} needs the option {name} at both sites", route.host_path())))
        }
        None => Ok(()),
    }
}

/// The other ingress must also require a login at each of the `hosts` that have one here. `route_host` can be a
/// wildcard, whose login covers them all.
fn check_logins(route_host: &str, hosts: &BTreeSet<String>, enforced: &[String]) -> Result<()> {
    let is_enforced = |host: &str| enforced.contains(&SiteRoute::login_protection(host));
    match hosts.iter().find(|host| !is_enforced(host) && !is_enforced(route_host)) {
        Some(host) => Err(Failure::denied(format!("domain {host} needs a login at both sites"))),
        None => Ok(()),
    }
}

impl Sites {
    fn health(&self) -> Health {
        let mut health = Health::of(&self.cluster);
        health.active.insert(self.cluster.me());
        health
    }

    /// Gossip lists only unready machines, so a new one looks ready until its first report arrives.
    async fn is_unhealthy(&self, machine: MachineId) -> bool {
        let record = self.read(|state| {
            let service = state.service_of(machine)?;
            state.machines.get(&machine).filter(|_| service.rollout.state != RolloutState::Done).cloned()
        });
        let Some(record) = record else { return false };
        self.parts.agent.observe(&[record]).await.statuses.values().any(is_unready)
    }

    /// Tries a few backends, starting at a random one.
    async fn connect_any(&self, backends: Vec<Backend>) -> Result<Pipe> {
        let first = usize::from(u16::from_le_bytes(random_bytes(&*self.cluster.seams().entropy)));
        for attempt in 0..backends.len().min(ATTEMPTS_MAX) {
            let Backend { node, machine, port, from_network } = backends[(first + attempt) % backends.len()];
            if self.is_unhealthy(machine).await {
                continue;
            }
            let request = UpstreamRequestV1 { machine, port, from_network, when_ready: false, ticket: None };
            let connected = match node == self.cluster.me() {
                true => self.parts.agent.connect_upstream(request).await.map(Pipe::split),
                false if from_network => self.parts.agent.open_upstream(node, request).await.map(Pipe::from),
                false => {
                    let header = wire::encode(&ConnectRequestV1 { machine, port });
                    self.cluster
                        .open_stream(node, ConnectionClass::Published, CONNECT_STREAM, header, CONNECT_TIMEOUT)
                        .await
                        .map(Pipe::from)
                }
            };
            if let Ok(pipe) = connected {
                return Ok(pipe);
            }
        }
        Err(Failure::unreachable("no machine is ready"))
    }

    /// Connects to a local machine that serves a route.
    pub(crate) async fn connect_route(
        &self,
        granted: &Granted,
        host: &str,
        path: &str,
        enforced: &[String],
    ) -> Result<Pipe> {
        let (tenant, deadline) = (granted.tenant(), Instant::now() + WAKE_TIMEOUT);
        loop {
            check_logins(host, &self.read(|state| state.site_logins(tenant, &[host.to_owned()])), enforced)?;
            let health = self.health();
            let (backends, scales_to_zero) = self.read(|state| {
                let route = |domains: &[String]| {
                    domains.iter().filter_map(|it| Domain::parse(it)).find(|it| it.host == host && it.path == path)
                };
                let backend = |machine: &MachineRecord| {
                    let domain =
                        route(&machine.spec.options.domains).filter(|_| !state.is_served_elsewhere(machine))?;
                    let port = domain.port.unwrap_or(EXPOSED_PORT);
                    // An app trusts forwarding headers only from a loopback address.
                    let from_network =
                        !machine.spec.options.engine && state.route_source(machine, &domain) == RouteSource::Network;
                    Some(Backend {
                        node: serving_node(state, &health, machine)?,
                        machine: machine.id,
                        port,
                        from_network,
                    })
                };
                let backends = state.machines_at(host).filter(|it| it.tenant == *tenant).filter_map(backend).collect();
                let mut idle = state
                    .scale_to_zero_services_at(host)
                    .filter(|it| it.tenant == *tenant && !it.options.stopped && state.serving_site(it).is_none());
                (backends, idle.any(|service| route(&service.spec.machine.options.domains).is_some()))
            });
            self.read(|state| {
                let running =
                    state.machines_at(host).filter(|it| it.tenant == *tenant && it.desired == Desired::Running);
                let routes = running.flat_map(|it| &it.spec.options.domains).filter_map(|it| Domain::parse(it));
                routes
                    .filter(|it| it.host == host && it.path == path)
                    .try_for_each(|it| check_protections(&it, enforced))
            })?;
            match self.connect_any(backends).await {
                Err(_) if scales_to_zero && Instant::now() < deadline => self.parts.ingress.wake(host, path).await,
                result => return result,
            }
            sleep(WAKE_POLL_INTERVAL).await;
        }
    }

    /// Connects this node's ingress to another site.
    pub async fn connect_ingress(&self, route: SiteRoute) -> Result<Duplex> {
        let SiteRoute { site, tenant, host, path, protections } = route;
        let ((), pipe) = self.open(&site, &Request::Ingress { tenant, host, path, protections }).await?;
        Ok(pipe::into_duplex(pipe))
    }

    /// Connects to an exported service or machine.
    pub(crate) async fn connect_export(&self, granted: &Granted, name: &Name, port: u16) -> Result<Pipe> {
        self.connect_workload((granted.tenant(), name), port, false).await
    }

    pub(crate) async fn connect_workload(
        &self,
        (tenant, name): (&Name, &Name),
        port: u16,
        from_network: bool,
    ) -> Result<Pipe> {
        let health = self.health();
        let backends = self.read(|state| {
            let backend = |it: &MachineRecord| {
                // An app would take a local client for the ingress.
                let from_network = from_network || it.spec.options.engine;
                Some(Backend { node: serving_node(state, &health, it)?, machine: it.id, port, from_network })
            };
            workload_machines(state, tenant, name).into_iter().filter_map(backend).collect()
        });
        self.connect_any(backends).await
    }

    /// Connects a proxy service to the export or the primary that it represents.
    pub(crate) async fn open_import(&self, tenant: &Name, service: &Name, port: u16) -> Result<Duplex> {
        let labels = self
            .read(|state| state.service(tenant, service).map(|it| it.spec.machine.labels.clone()))
            .unwrap_or_default();
        let no_proxy = || Failure::denied(format!("service {service} is not the proxy of an export"));
        let site = labels.get(SITE_LABEL).ok_or_else(no_proxy)?;
        // A token that may change only other services cannot make them such a proxy.
        let workload = proxied_workload(&labels).filter(|workload| proxy_name(workload, site) == service.as_str());
        let request = match (workload.map(str::parse::<Name>), labels.get(EXPORT_LABEL).map(|it| it.parse::<Name>())) {
            (Some(Ok(workload)), _) => {
                // After a promotion, the proxy runs for a moment longer.
                if let Ok(pipe) = self.connect_primary((site, tenant), &workload, port).await {
                    return Ok(pipe::into_duplex(pipe));
                }
                Request::Primary { tenant: tenant.clone(), workload, port }
            }
            (None, Some(Ok(export))) => Request::Export { tenant: tenant.clone(), export, port },
            _ => return Err(no_proxy()),
        };
        // Any member can set these labels, so the exporting site must be trusted in this tenant.
        self.read(|state| require_member(state, site, tenant))?;
        let ((), pipe) = self.open(site, &request).await?;
        let (exporter, tenant) = (site.clone(), tenant.clone());
        let open = self.watch_grant(site, move |state| require_member(state, &exporter, &tenant))?;
        Ok(pipe::into_duplex(open.guard(pipe)))
    }

    /// Creates, updates or deletes the service that gives another site's export a local name and address.
    pub(crate) async fn put_import(
        &self,
        granted: &Granted,
        (export, alias): (&Name, &Name),
        ports: &[u16],
    ) -> Result<()> {
        let (site, tenant, caller) = (granted.site(), granted.tenant().as_str(), granted.caller());
        if ports.len() > EXPORT_PORTS_MAX {
            return Err(Failure::invalid("ports", ports.len(), format!("at most {EXPORT_PORTS_MAX} ports")));
        }
        let labels = json!({ SITE_LABEL: site, EXPORT_LABEL: export });
        let existing = found(self.call_api(caller, ops::GetService::at(tenant, alias.as_str()).linearizable()).await)?;
        let machine = existing.as_ref().map(|service| &service["spec"]["machine"]);
        let is_ours =
            |machine: &Value| [SITE_LABEL, EXPORT_LABEL].iter().all(|key| machine["labels"][key] == labels[key]);
        let command = proxy_command(ports.iter().copied());
        let call = match machine {
            Some(machine) if is_ours(machine) && ports.is_empty() => {
                ops::DeleteService::at(tenant, alias.as_str()).erase()
            }
            _ if ports.is_empty() => return Ok(()),
            Some(machine) if is_ours(machine) => {
                let patch = merge_patch(&json!({ "command": machine["command"] }), &json!({ "command": command }));
                let mut body = json!({ "spec": { "machine": patch } });
                if existing.as_ref().is_some_and(|it| it["spec"]["replicas"] == 0) {
                    body["spec"]["replicas"] = EXPORT_REPLICAS.into();
                }
                if existing.as_ref().is_some_and(|it| it["stopped"] == true) {
                    self.call_api(caller, ops::StartService::at(tenant, alias.as_str())).await?;
                }
                ops::UpdateService::at(tenant, alias.as_str()).partial_body(&body).erase()
            }
            Some(_) => {
                return Err(Failure::new(Code::Exists, format!("service {alias} already exists"))
                    .hint("export it under another name with --as NAME"));
            }
            None => {
                self.put_proxy_image(&granted.write(), granted.tenant()).await?;
                let networks = json!([{ "network": "default" }]);
                let machine = proxy_template(json!({ "command": command, "labels": labels, "networks": networks }));
                let body = json!({ "name": alias, "spec": { "machine": machine, "replicas": EXPORT_REPLICAS } });
                ops::CreateService::at(tenant).partial_body(&body).erase()
            }
        };
        self.call_api(caller, call).await.map(drop)
    }

    pub(crate) async fn put_proxy_image(&self, write: &Write, tenant: &Name) -> Result<()> {
        // An image needs at least one file.
        let marker = UploadedFile { path: format!("/{PROXY_IMAGE}"), mode: 0o444, parts: Vec::new() };
        let packed = self.parts.images.store().pack_uploads(vec![marker], false).await?;
        let (tenant, name) = (tenant.clone(), smartnode_api_types::types::parse_name("image", PROXY_IMAGE)?);
        let command = Command::PutImage {
            tenant,
            name,
            digest: packed.digest,
            size_bytes: packed.size_bytes,
            expected_revision: None,
        };
        self.parts.requests.write(write, command).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_proxy_names_are_valid_and_distinct() {
        assert_eq!(proxy_name("db", "fra"), "db-via-fra");
        let [first, second] = ["fra", "ams"].map(|site| proxy_name(&"a".repeat(60), site));
        assert!(first != second && first.len() == NAME_BYTES_MAX && first.parse::<Name>().is_ok());
    }

    #[test]
    fn domains_with_a_login_refuse_sites_without_one() {
        let hosts = BTreeSet::from(["a.h.example".to_owned()]);
        for (login, is_admitted) in [("a.h.example", true), ("*.h.example", true), ("b.h.example", false)] {
            assert_eq!(check_logins("*.h.example", &hosts, &[SiteRoute::login_protection(login)]).is_ok(), is_admitted);
        }
        assert!(check_logins("a.h.example", &hosts, &[]).is_err());
        assert!(check_logins("a.h.example", &BTreeSet::new(), &[]).is_ok());
    }

    #[test]
    fn protected_routes_refuse_sites_that_do_not_protect_them() {
        let route = Domain::parse("a.example sticky allow=10.0.0.0/8 rate=1/s").unwrap();
        assert!(check_protections(&route, &[]).is_err());
        assert!(check_protections(&route, &["rate".into()]).is_err());
        assert!(check_protections(&route, &["allow".into(), "rate".into()]).is_ok());
        assert!(check_protections(&Domain::parse("a.example sticky").unwrap(), &[]).is_ok());
    }
}
