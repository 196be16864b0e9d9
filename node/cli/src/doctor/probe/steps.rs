//! The probe's tests, in order. Each ends in one finding, even if it could not run.

use std::net::SocketAddr;

use fabric::model::INTERNAL_DOMAIN;
use serde_json::json;
use smartnode_api_types::ops;
use smartnode_settings::error::Result;

use super::machines::{self, RESOURCE, published_at, run_task};
use super::plan::{Endpoint, Plan};
use super::report::{DNS, EGRESS, INGRESS, MACHINE, PORT, Test, VOLUME, one_line};
use super::task::{Action, SERVER_PORT, VOLUME_PATH};
use crate::doctor::Finding;
use crate::doctor_args::DoctorArgs;
use crate::session::Session;

const SERVER: &str = "server";
const CLIENT: &str = "client";
const WRITER: &str = "writer";

/// Whether the probed node serves the ingress.
#[derive(Clone, Copy)]
pub(super) enum Ingress {
    Port(u16),
    Disabled,
    /// The node's configuration is on another host.
    Unknown,
}

pub(super) struct Steps<'a> {
    pub session: &'a mut Session,
    pub args: &'a DoctorArgs,
    pub plan: &'a Plan,
    pub ingress: Ingress,
}

impl Steps<'_> {
    pub(super) async fn run(mut self) -> Vec<Finding> {
        let plan = self.plan;
        if let Err(error) = self.start_server().await {
            let skipped = [DNS, VOLUME, EGRESS, PORT, INGRESS].map(|it| Finding::skipped(it, "no machine started"));
            return [start_finding(&plan.target, Err(error))].into_iter().chain(skipped).collect();
        }
        let mut findings = vec![start_finding(&plan.target, Ok(()))];
        let mut peer = None;
        if let Some(other) = &plan.peer {
            let started = machines::start(self.session, CLIENT, &other.node, published_at(other.address)).await;
            peer = started.is_ok().then_some(other);
            findings.push(start_finding(other, started));
        }
        findings.push(self.test_volume().await);
        findings.extend(self.test_dns().await);
        let connections = async {
            let Some(peer) = peer else {
                return [PORT, INGRESS].map(|check| Finding::skipped(check, "no other node can run a machine"));
            };
            let (port, ingress) = tokio::join!(self.test_port(peer), self.test_ingress(peer));
            [port, ingress]
        };
        let (egress, connections) = tokio::join!(self.test_egress(peer), connections);
        findings.push(egress);
        findings.extend(connections);
        findings
    }

    fn node(&self) -> &str {
        &self.plan.target.node.name
    }

    /// No certificate is ordered for an internal name.
    fn domain(&self) -> String {
        format!("{}.{INTERNAL_DOMAIN}", self.session.tenant())
    }

    fn request(&self, address: SocketAddr) -> Action {
        Action::Request { address, host: self.domain(), reply: self.session.tenant().to_owned() }
    }

    async fn start_server(&mut self) -> Result<()> {
        let Plan { target, peer } = self.plan;
        machines::import_image(self.session).await?;
        let ipv6 = peer.iter().chain([target]).any(|it| it.address.is_ipv6())
            || self.args.egress.as_ref().is_some_and(|server| server.starts_with('['));
        let network = json!({ "name": RESOURCE, "ipv6": ipv6 });
        self.session.write_no_response(ops::CreateNetwork::at(self.session.tenant()).partial_body(&network)).await?;
        let mut spec = published_at(target.address);
        if !matches!(self.ingress, Ingress::Disabled) {
            spec["domains"] = json!([format!("{}={SERVER_PORT}", self.domain())]);
        }
        machines::start(self.session, SERVER, &target.node, spec).await
    }

    /// Uses its own machine, so that the other tests run on a host without volume support.
    async fn test_volume(&mut self) -> Finding {
        let subject = format!("writing, syncing and reading 1 MiB in a volume on {}", self.node());
        let next = format!("on {}: smartnode doctor; dmesg", self.node());
        let (session, node) = (&mut *self.session, &self.plan.target.node);
        let outcome = async {
            let volume = json!({ "name": RESOURCE, "size_bytes": 64 << 20 });
            session.write_no_response(ops::CreateVolume::at(session.tenant()).partial_body(&volume)).await?;
            machines::start(session, WRITER, node, json!({ "volumes": [format!("{RESOURCE}:{VOLUME_PATH}")] })).await?;
            run_task(session, WRITER, Action::WriteVolume).await
        };
        Test { check: VOLUME, subject, next, doubt: None }.finding(outcome.await)
    }

    async fn test_dns(&self) -> [Finding; 2] {
        // The final dot keeps the resolver from sending the name to the host's search domains.
        let name = format!("{SERVER}.{}.", self.domain());
        let internal = self.resolve(&name, "a machine's name", "journalctl -u smartnode").await;
        let server = self.args.egress.as_deref().filter(|server| server.parse::<SocketAddr>().is_err());
        let external = match server.and_then(|server| server.rsplit_once(':')) {
            Some((host, _)) => self.resolve(host, host, &format!("getent hosts {host}; cat /etc/resolv.conf")).await,
            None => Finding::skipped(DNS, "external names; pass --egress NAME:PORT"),
        };
        [internal, external]
    }

    async fn resolve(&self, name: &str, label: &str, command: &str) -> Finding {
        let (subject, next) = (format!("resolving {label}"), format!("on {}: {command}", self.node()));
        let outcome = run_task(self.session, SERVER, Action::Resolve { name: name.to_owned() }).await;
        Test { check: DNS, subject, next, doubt: None }.finding(outcome)
    }

    async fn test_egress(&self, peer: Option<&Endpoint>) -> Finding {
        let (node, check) = (self.node(), EGRESS);
        if let Some(server) = &self.args.egress {
            let subject = format!("connecting from a machine on {node} to {server}");
            let next = format!("if {node} itself reaches that server, check its forward rules: nft list ruleset");
            let outcome = run_task(self.session, SERVER, Action::Connect { server: server.clone() }).await;
            return Test { check, subject, next, doubt: None }.finding(outcome);
        }
        let Some(Endpoint { node: other, address, is_behind_nat: false }) = peer else {
            return Finding::skipped(check, "no other node to connect to; pass --egress HOST:PORT");
        };
        let subject = format!("connections from a machine on {node} to {} at {address}", other.name);
        let doubt = Some(format!("either {node} blocks egress, or this random port is closed on {}", other.name));
        let next = format!("smartnode doctor --probe --node {node} --egress HOST:PORT");
        Test { check, subject, next, doubt }.finding(run_task(self.session, SERVER, self.request(*address)).await)
    }

    async fn test_port(&self, peer: &Endpoint) -> Finding {
        let address = self.plan.target.address;
        if self.plan.target.is_behind_nat {
            return Finding::skipped(PORT, format!("{} is behind NAT", self.node()));
        }
        let mut test = self.inbound_test(PORT, peer, address);
        if self.args.port.is_none() {
            test.doubt = Some("a firewall may close this random port".to_owned());
            test.next =
                format!("allow an unused port, then: smartnode doctor --probe --node {} --port PORT", self.node());
        }
        test.finding(run_task(self.session, CLIENT, self.request(address)).await)
    }

    async fn test_ingress(&self, peer: &Endpoint) -> Finding {
        let (port, doubt) = match self.ingress {
            Ingress::Port(port) => {
                (Some(port), self.plan.target.is_behind_nat.then(|| "the node is behind NAT".to_owned()))
            }
            Ingress::Disabled => (None, None),
            Ingress::Unknown => {
                (self.cluster_ingress_port().await, Some(format!("{} may have no ingress on this port", self.node())))
            }
        };
        let Some(port) = port else { return Finding::skipped(INGRESS, format!("found no ingress on {}", self.node())) };
        let address = SocketAddr::new(self.plan.target.address.ip(), port);
        let test = Test { doubt, ..self.inbound_test(INGRESS, peer, address) };
        test.finding(run_task(self.session, CLIENT, self.request(address)).await)
    }

    async fn cluster_ingress_port(&self) -> Option<u16> {
        let domains = self.session.client.duplicate().call(ops::ListDomains::at(self.session.tenant())).await.ok()?;
        let served = domains.items.into_iter().find(|domain| domain.requests_per_second.is_some())?;
        url::Url::parse(&served.url).ok()?.port_or_known_default()
    }

    fn inbound_test(&self, check: &'static str, peer: &Endpoint, address: SocketAddr) -> Test {
        let (from, to, port) = (&peer.node.name, self.node(), address.port());
        let subject = format!("connections from a machine on {from} to {to} at {address}");
        let next = format!("allow {port}/tcp in the firewalls of {to}, and check that machines on {from} have egress");
        Test { check, subject, next, doubt: None }
    }
}

fn start_finding(endpoint: &Endpoint, started: Result<()>) -> Finding {
    let node = &endpoint.node.name;
    match started {
        Ok(()) => Finding::ok(MACHINE, format!("started a machine on {node}")),
        Err(error) => {
            let message = format!("failed to start a machine on {node}: {}", one_line(&error));
            Finding::problem(MACHINE, message, format!("smartnode node inspect {node}"))
        }
    }
}
