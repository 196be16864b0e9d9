//! Runs the DNS server that answers ACME DNS-01 challenges, while the cluster has a zone for them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::NewEvent;
use netvirt::dns::challenges::ChallengeZone;
use netvirt::dns::server::ChallengeServer;
use raft_store::feed::IngressView;
use raft_store::state::AcmeDns;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::handle::Ingress;

/// Interval for following the host's addresses and retrying occupied ports.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

fn build_zone(dns: &AcmeDns) -> Option<ChallengeZone> {
    let records: Vec<(&str, &str)> = dns.challenges.iter().map(|it| (&it.name[..], &it.value[..])).collect();
    ChallengeZone::new(&dns.zone, &dns.nameserver, &records)
}

#[derive(Default)]
struct Listeners {
    zone: watch::Sender<Option<ChallengeZone>>,
    servers: Vec<ChallengeServer>,
    /// Addresses whose failure has been reported.
    failed: Vec<SocketAddr>,
}

impl Listeners {
    /// Binds each address separately: the unspecified address would collide with systemd-resolved on port 53, and
    /// responses could leave from another address than the one that was queried.
    fn reconcile(&mut self, ingress: &Ingress, dns: Option<&AcmeDns>) {
        let Some(dns) = dns else { return *self = Listeners::default() };
        self.zone.send_replace(build_zone(dns));
        let published = ingress.cluster.ledger().published_at(dns.port);
        let (mut running, reported) = (std::mem::take(&mut self.servers), std::mem::take(&mut self.failed));
        for ip in ingress.agent.host().addresses() {
            let address = SocketAddr::new(ip, dns.port);
            let is_published = published.iter().any(|it| it.port.ip.is_none_or(|other| other == ip));
            let server = match running.iter().position(|server| server.address == address) {
                _ if is_published => Err(std::io::Error::other("the port is published by a machine")),
                Some(at) => Ok(running.swap_remove(at)),
                None => ChallengeServer::start(address, self.zone.subscribe()),
            };
            match server {
                Ok(server) => self.servers.push(server),
                Err(error) => {
                    self.failed.push(address);
                    if !reported.contains(&address) {
                        report_failure(ingress, address, &error);
                    }
                }
            }
        }
    }
}

fn report_failure(ingress: &Ingress, address: SocketAddr, error: &std::io::Error) {
    let subject = ingress.cluster.name().to_string();
    let message = format!("failed to listen for DNS challenges at {address} on {subject}: {error}");
    tracing::warn!("{message}");
    ingress.cluster.events().record(NewEvent { kind: "front-door-closed", subject, message, data: vec![] });
}

/// Runs until dropped.
pub(crate) async fn serve(ingress: &Ingress, mut config: watch::Receiver<Arc<IngressView>>) {
    let mut listeners = Listeners::default();
    loop {
        let current = config.borrow_and_update().clone();
        listeners.reconcile(ingress, current.acme_dns.as_deref());
        tokio::select! {
            biased;
            Ok(()) = config.changed() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}
