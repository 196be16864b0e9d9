//! The probe's tests, in order. Each ends in one finding, even if it could not run.

use std::net::SocketAddr;

use fabric::model::INTERNAL_DOMAIN;
use serde_json::{Value, json};
use smartnode_api_types::ops;
use smartnode_api_types::types::MachineState;
use smartnode_settings::error::{Exit, Result};

use super::machines::{self, RESOURCE, published_at, run_task};
use super::plan::{Endpoint, Plan};
use super::report::{DNS, EGRESS, HTTPS, INGRESS, MACHINE, PORT, Test, VOLUME, lost_lease, one_line};
use super::task::{Action, Outcome, SERVER_PORT, VOLUME_PATH};
use crate::doctor::Finding;
use crate::doctor_args::DoctorArgs;
use crate::session::Session;

const SERVER: &str = "server";
const CLIENT: &str = "client";
const WRITER: &str = "writer";
const ROUTER_DOUBT: &str = "a router may not forward this port, or not from inside its own network";
/// Limits the attempts of the volume test, whose machine a busy node may pause or kill when its lease expires.
const VOLUME_ATTEMPTS: u32 = 4;

pub(super) struct Steps<'a> {
    pub session: &'a mut Session,
    pub args: &'a DoctorArgs,
    pub plan: &'a Plan,
}

impl Steps<'_> {
    /// Fails only if the cluster rejects `--port`.
    pub(super) async fn run(mut self) -> Result<Vec<Finding>> {
        let plan = self.plan;
        let started = match self.prepare_server().await {
            Ok(spec) => match machines::create(self.session, SERVER, &plan.target.node, spec).await {
                Ok(()) => machines::wait_ready(self.session, SERVER).await,
                Err(error)
                    if self.args.port.is_some()
                        && matches!(error.exit, Exit::Usage | Exit::Conflict | Exit::Denied) =>
                {
                    return Err(error.hint("pass another port with --port"));
                }
                failed => failed,
            },
            Err(error) => Err(error),
        };
        if let Err(error) = started {
            let skipped =
                [DNS, VOLUME, EGRESS, PORT, INGRESS, HTTPS].map(|it| Finding::skipped(it, "no machine started"));
            return Ok([start_finding(&plan.target, Err(error))].into_iter().chain(skipped).collect());
        }
        let mut findings = vec![start_finding(&plan.target, Ok(()))];
        let mut peer = None;
        if let Some(other) = &plan.peer {
            let started = self.start_client(other).await;
            peer = started.is_ok().then_some(other);
            findings.push(start_finding(other, started));
        }
        findings.push(self.test_volume().await);
        findings.extend(self.test_dns().await);
        let connections = async {
            let Some(peer) = peer else {
                return [PORT, INGRESS, HTTPS].map(|check| Finding::skipped(check, "no other node can run a machine"));
            };
            let (port, http, https) =
                tokio::join!(self.test_port(peer), self.test_ingress(peer, INGRESS), self.test_ingress(peer, HTTPS));
            [port, http, https]
        };
        let (egress, connections) = tokio::join!(self.test_egress(peer), connections);
        findings.push(egress);
        findings.extend(connections);
        Ok(findings)
    }

    fn node(&self) -> &str {
        &self.plan.target.node.name
    }

    /// No certificate is ordered for an internal name.
    fn domain(&self) -> String {
        format!("{}.{INTERNAL_DOMAIN}", self.session.tenant())
    }

    async fn request(&self, from: &str, check: &str, address: SocketAddr) -> Result<Outcome> {
        let (host, reply) = (self.domain(), self.session.tenant().to_owned());
        run_task(self.session, from, Action::Request { address, is_https: check == HTTPS, host, reply }).await
    }

    /// Explains a test in which no request succeeded, if the node of `machine` has not opened its port.
    async fn port_error(&self, machine: &str, outcome: &Result<Outcome>) -> Option<String> {
        outcome.as_ref().ok().filter(|outcome| outcome.passed == 0)?;
        machines::port_error(self.session, machine).await
    }

    async fn start_client(&mut self, at: &Endpoint) -> Result<()> {
        machines::create(self.session, CLIENT, &at.node, published_at(at)).await?;
        machines::wait_ready(self.session, CLIENT).await
    }

    /// Creates the image and the network, and returns the server's spec.
    async fn prepare_server(&mut self) -> Result<Value> {
        let Plan { target, peer } = self.plan;
        machines::import_image(self.session).await?;
        let ipv6 = peer.iter().chain([target]).any(|it| it.address.is_ipv6())
            || self.args.egress.as_ref().is_some_and(|server| server.starts_with('['));
        let network = json!({ "name": RESOURCE, "ipv6": ipv6 });
        self.session.write_no_response(ops::CreateNetwork::at(self.session.tenant()).partial_body(&network)).await?;
        let mut spec = published_at(target);
        if !target.node.ingress_ports.is_empty() {
            spec["domains"] = json!([format!("{}={SERVER_PORT}", self.domain())]);
        }
        Ok(spec)
    }

    /// Uses its own machine, so that the other tests run on a host without volume support.
    async fn test_volume(&mut self) -> Finding {
        let subject = format!("writing, syncing and reading 1 MiB in a volume on {}", self.node());
        let next = format!("on {}: smartnode doctor; dmesg", self.node());
        let outcome = self.write_volume().await;
        if outcome.is_err()
            && machines::status(self.session, WRITER).await.is_some_and(|it| lost_lease(it.state, it.reason.as_deref()))
        {
            let message =
                format!("not checked: {} failed to renew its lease, which machines with volumes need", self.node());
            return Finding::warning(VOLUME, message, format!("check the load of {} and of the voters", self.node()));
        }
        Test { check: VOLUME, subject, next, doubt: None }.finding(outcome)
    }

    async fn write_volume(&mut self) -> Result<Outcome> {
        let (session, node) = (&mut *self.session, &self.plan.target.node);
        let volume = json!({ "name": RESOURCE, "size_bytes": 64 << 20 });
        session.write_no_response(ops::CreateVolume::at(session.tenant()).partial_body(&volume)).await?;
        machines::create(session, WRITER, node, json!({ "volumes": [format!("{RESOURCE}:{VOLUME_PATH}")] })).await?;
        for _ in 1..VOLUME_ATTEMPTS {
            match write_once(session).await {
                Err(error) if !matches!(error.exit, Exit::Timeout | Exit::Interrupted) => {}
                outcome => return outcome,
            }
            // A paused machine resumes by itself, and may have done so already.
            let status = machines::status(session, WRITER).await.filter(|it| it.state != MachineState::Frozen);
            if status.is_some_and(|it| lost_lease(it.state, it.reason.as_deref())) {
                session.write_no_response(ops::RestartMachine::at(session.tenant(), WRITER)).await?;
            }
        }
        write_once(session).await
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
        let Some(Endpoint { node: other, address, is_behind_nat: false, .. }) = peer else {
            return Finding::skipped(check, "no other node to connect to; pass --egress HOST:PORT");
        };
        let subject = format!("connections from a machine on {node} to {} at {address}", other.name);
        let doubt = Some(format!("either {node} blocks egress, or this random port is closed on {}", other.name));
        let next = format!("smartnode doctor --probe --node {node} --egress HOST:PORT");
        let outcome = self.request(SERVER, check, *address).await;
        match self.port_error(CLIENT, &outcome).await {
            Some(cause) => Finding::skipped(check, format!("the test port is {cause}; pass --egress HOST:PORT")),
            None => Test { check, subject, next, doubt }.finding(outcome),
        }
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
        let outcome = self.request(CLIENT, PORT, address).await;
        if self.plan.target.forwarded_to.is_some() {
            test.doubt = Some(ROUTER_DOUBT.to_owned());
        } else if let Some(cause) = self.port_error(SERVER, &outcome).await {
            return Finding::skipped(PORT, format!("the test port is {cause}"));
        }
        test.finding(outcome)
    }

    async fn test_ingress(&self, peer: &Endpoint, check: &'static str) -> Finding {
        let target = &self.plan.target;
        let &[http, https] = target.node.ingress_ports.as_slice() else {
            return Finding::skipped(check, format!("{} has no ingress", self.node()));
        };
        let address = SocketAddr::new(target.address.ip(), if check == HTTPS { https } else { http });
        let outcome = self.request(CLIENT, check, address).await;
        let has_router = target.is_behind_nat || self.port_error(SERVER, &outcome).await.is_some();
        let doubt = has_router.then(|| ROUTER_DOUBT.to_owned());
        Test { doubt, ..self.inbound_test(check, peer, address) }.finding(outcome)
    }

    fn inbound_test(&self, check: &'static str, peer: &Endpoint, address: SocketAddr) -> Test {
        let (from, to, port) = (&peer.node.name, self.node(), address.port());
        let subject = format!("connections from a machine on {from} to {to} at {address}");
        let next = format!("allow {port}/tcp in the firewalls of {to}, and check that machines on {from} have egress");
        Test { check, subject, next, doubt: None }
    }
}

async fn write_once(session: &mut Session) -> Result<Outcome> {
    machines::wait_ready(session, WRITER).await?;
    run_task(session, WRITER, Action::WriteVolume).await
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
