//! The ledger commands and lookups for one domain's certificate.

use std::time::Duration;

use fabric::model::{Name, is_wildcard};
use fabric::{Code, Refusal, random_bytes};
use netvirt::dns::txt::has_cname;
use raft_store::command::{CertificateCommand, Command, IngressCommand};
use raft_store::feed::IngressView;
use raft_store::state::{AcmeDns, CertificateRecord};
use smartnode_cluster::Cluster;

use crate::routes::find_certificate;

/// Retry delay for an order that was rejected because the tenant reached its limit.
const LIMIT_RETRY_DELAY: Duration = Duration::from_secs(1_800);

/// Identifies a certificate record.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub tenant: &'a Name,
    pub domain: &'a str,
}

impl Subject<'_> {
    pub(super) async fn submit(
        self,
        cluster: &Cluster,
        command: CertificateCommand,
        revision: Option<u64>,
    ) -> Result<(), Refusal> {
        let (tenant, domain) = (self.tenant.clone(), self.domain.to_owned());
        let command = IngressCommand::Certificate { tenant, domain, command, expected_revision: revision };
        cluster.submit(Command::Ingress { command: Box::new(command) }).await.map(drop)
    }

    pub(super) fn record(self, config: &IngressView) -> Option<&CertificateRecord> {
        find_certificate(&config.certificates, &(self.tenant.clone(), self.domain.to_owned()))
    }

    /// Records the order in the ledger, which excludes other nodes for `timeout`.
    pub(super) async fn begin_order(
        self,
        cluster: &Cluster,
        thumbprint: &str,
        timeout: Duration,
        revision: Option<u64>,
    ) -> Result<(), Refusal> {
        let (thumbprint, timeout_ms) = (thumbprint.to_owned(), timeout.as_millis() as u64);
        let result = self.submit(cluster, CertificateCommand::Order { thumbprint, timeout_ms }, revision).await;
        if let Err(refusal) = &result
            && refusal.code == Code::Limit
        {
            // Record the failure, so that the tenant sees the reason and all nodes back off.
            let (reason, back_off_ms) = (refusal.message.clone(), LIMIT_RETRY_DELAY.as_millis() as u64);
            self.submit(cluster, CertificateCommand::Fail { reason, back_off_ms }, None).await?;
        }
        result
    }

    /// Ends an order without counting it as the domain's failure.
    pub(super) async fn postpone(self, cluster: &Cluster, reason: String, delay: Duration) -> Result<(), Refusal> {
        let back_off_ms = delay.as_millis() as u64;
        self.submit(cluster, CertificateCommand::Postpone { reason, back_off_ms }, None).await
    }

    /// Whether this host's resolvers find the domain's CNAME record. `None` if they fail, or there is no zone.
    pub(super) async fn is_delegated(self, cluster: &Cluster, config: &IngressView) -> Option<bool> {
        let target = config.acme_dns.as_ref()?.challenge_target(self.tenant, self.domain);
        let id = u16::from_le_bytes(random_bytes(&*cluster.seams().entropy));
        has_cname(&AcmeDns::challenge_name(self.domain), &target, id).await
    }

    /// What to check after the server has rejected a challenge.
    pub(super) fn advice(self, config: &IngressView, is_delegated: bool) -> String {
        match &config.acme_dns {
            Some(dns) if is_delegated => {
                format!("check that {} is delegated to the ingress nodes, and that port 53 is reachable", dns.zone)
            }
            Some(dns) if is_wildcard(self.domain) => {
                let target = dns.challenge_target(self.tenant, self.domain);
                format!("create the record {}. CNAME {target}.", AcmeDns::challenge_name(self.domain))
            }
            _ => "check that the domain points to an ingress node, and that port 80 is reachable".to_owned(),
        }
    }
}
