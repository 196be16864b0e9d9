//! Connects to ports of this node's machines.

use std::time::Duration;

use fabric::model::{Domain, MachineRecord};
use fabric::{Code, Digest, MachineId, Refusal};
use smartnode_cluster::is_unready;
use tokio::time::{Instant, sleep};

use crate::agent::Agent;
use crate::tunnel_state::protocol::UpstreamRequestV1;

/// How long a connection waits for a machine that is starting.
pub const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds of the delay between connection attempts. Polling is needed because no event signals that a process has
/// started listening.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(20);
/// Placeholder port that the machine's node resolves to the port that the image exposes. It is unambiguous because
/// nothing can listen on port 0.
pub const EXPOSED_PORT: u16 = 0;
/// Ports of web servers: preferred where an image exposes several ports.
const WEB_PORTS: [u16; 2] = [80, 8080];

pub type PortStream = Box<dyn smartnode_runtime::Duplex>;

impl Agent {
    /// Connects to a machine of this node.
    ///
    /// # Errors
    /// When the machine or its image is not on this node, or the machine refuses the connection.
    pub async fn connect_port(&self, machine: MachineId, port: u16) -> Result<PortStream, Refusal> {
        let port = resolve_port(self, machine, port).await?;
        Ok(self.runtime.connect(machine, port).await?)
    }

    /// The port to which domains route by default, for machines of this image.
    pub async fn exposed_port(&self, image: Digest) -> Result<u16, Refusal> {
        Ok(pick_web_port(&self.images.ensure_image(image).await?.config.exposed_ports))
    }

    /// Connects an ingress to a machine of this node.
    ///
    /// # Errors
    /// With `when_ready`, the last failure if the machine is not ready within [`READY_TIMEOUT`].
    pub async fn connect_upstream(&self, request: UpstreamRequestV1) -> Result<PortStream, Refusal> {
        self.connect_tunnel(request, false).await
    }

    /// With `reports_resets`, the caller must deliver the machine's data before it forwards a read error.
    pub(crate) async fn connect_tunnel(
        &self,
        request: UpstreamRequestV1,
        reports_resets: bool,
    ) -> Result<PortStream, Refusal> {
        if request.when_ready {
            self.dial_when_ready(request, reports_resets).await
        } else {
            self.dial_upstream(request, reports_resets).await
        }
    }

    async fn dial_upstream(&self, request: UpstreamRequestV1, reports_resets: bool) -> Result<PortStream, Refusal> {
        let port = resolve_port(self, request.machine, request.port).await?;
        Ok(match (reports_resets, request.from_network) {
            (true, from_network) => self.runtime.connect_ingress(request.machine, port, from_network).await?,
            (false, true) => self.runtime.connect_from_network(request.machine, port).await?,
            (false, false) => self.runtime.connect(request.machine, port).await?,
        })
    }

    async fn dial_when_ready(&self, request: UpstreamRequestV1, reports_resets: bool) -> Result<PortStream, Refusal> {
        let (mut changes, deadline) = (self.runtime.watch(), Instant::now() + READY_TIMEOUT);
        let mut pause = RETRY_DELAY_MIN;
        loop {
            let connected = match self.runtime.status(request.machine).await {
                Ok(status) if !is_unready(&status) => self.dial_upstream(request, reports_resets).await,
                Ok(_) => Err(Refusal::new(Code::State, "the machine has not passed its health check yet")),
                Err(error) => Err(error.into()),
            };
            if connected.is_ok() || Instant::now() >= deadline {
                return connected;
            }
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => pause = RETRY_DELAY_MIN,
                () = sleep(pause) => pause = (3 * pause / 2).min(RETRY_DELAY_MAX),
            }
        }
    }
}

/// Resolves [`EXPOSED_PORT`] to the port that a local machine's image exposes.
pub(crate) async fn resolve_port(agent: &Agent, machine: MachineId, port: u16) -> Result<u16, Refusal> {
    if port != EXPOSED_PORT {
        return Ok(port);
    }
    let image =
        agent.cluster.ledger().read(|state| state.machines.get(&machine).map(|it| agent.images.local_variant(it)));
    let image = image.ok_or_else(|| Refusal::new(Code::NotFound, "machine not found on this node"))?;
    agent.exposed_port(image).await
}

/// Whether one of the machine's domains routes to this port, in which case any node's ingress may connect to it.
pub(crate) fn is_routed(machine: &MachineRecord, port: u16) -> bool {
    let mut domains = machine.spec.options.domains.iter().filter_map(|text| Domain::parse(text));
    domains.any(|domain| domain.port.unwrap_or(EXPOSED_PORT) == port)
}

/// Picks from exposed ports such as `80/tcp`: a web port, else the lowest, else 80.
pub(crate) fn pick_web_port(ports: &[String]) -> u16 {
    let tcp = |text: &String| text.strip_suffix("/tcp").unwrap_or(text).parse::<u16>().ok();
    let ports: Vec<u16> = ports.iter().filter_map(tcp).collect();
    WEB_PORTS.into_iter().find(|port| ports.contains(port)).or(ports.into_iter().min()).unwrap_or(WEB_PORTS[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn web_port_is_chosen_from_exposed_ports() {
        let port = |ports: &[&str]| pick_web_port(&ports.iter().map(|port| (*port).to_owned()).collect::<Vec<_>>());
        assert_eq!(port(&["22/tcp", "80/tcp", "8080/tcp"]), 80);
        assert_eq!(port(&["9000/tcp", "8080"]), 8080);
        assert_eq!(port(&["5000/tcp", "3000/tcp", "53/udp"]), 3000);
        assert_eq!(port(&[]), 80);
    }

    #[test]
    fn domain_opens_its_port_to_every_ingress() {
        let mut machine = smartnode_cluster::fixtures::machine(1, None);
        machine.spec.options.domains = vec!["a.example=8080".into(), "b.example".into()];
        assert_eq!([8080, EXPOSED_PORT, 80].map(|port| is_routed(&machine, port)), [true, true, false]);
    }
}
