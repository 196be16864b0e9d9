//! Orders certificates from an ACME server when they are due. The ledger lets one front door at a time order for a
//! domain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::codes;
use fabric::human::with_causes;
use fabric::model::{INTERNAL_DOMAIN, Name};
use fabric::rpc::Refusal;
use raft_store::command::{self, AcmeAccount, CertificateAsk, Command, DoorAsk};
use raft_store::feed::Doors;
use raft_store::state::CertificateRecord;
use smartnode_door::acme::{AcmeError, Orderer};
use smartnode_door::certificates::Certificate;
use smartnode_member::cluster::Cluster;
use smartnode_settings::door::Acme;
use tokio::sync::watch;
use tokio::time::sleep;

use super::routes::find;

/// Domains are looked at this often when nothing changes.
const LOOK: Duration = Duration::from_secs(60);
/// Pause between the record of an order in the ledger and the order itself. By then all front doors have the record, so
/// the server finds its answer at each of them.
const SPREADS: Duration = Duration::from_secs(2);
/// Time after which another front door may repeat an order.
const ORDER: Duration = Duration::from_secs(300);
/// A first order that failed is repeated after this, and each further one after four times as long: servers allow few an hour.
const BACK_OFF: Duration = Duration::from_secs(120);
/// The same, at most.
const BACK_OFF_MAX: Duration = Duration::from_secs(24 * 3600);
/// An order that exceeds its tenant's share is retried after this time.
const DEFERRAL: Duration = Duration::from_secs(1_800);

/// Of each tenant the first domain that needs a new certificate: it has none, or less than a third of its validity is left.
/// Domains whose tenant provides the certificate are left out.
pub fn due(doors: &Doors, now_ms: u64) -> BTreeMap<&Name, &str> {
    let lacks = |tenant: &Name, host: &str| {
        let lasts = |record: &CertificateRecord| {
            let certificate = record.certificate.as_ref();
            certificate.is_some_and(|found| {
                let whole = found.not_after_ms.saturating_sub(found.not_before_ms);
                found.not_after_ms.saturating_sub(now_ms) > whole / 3
            })
        };
        let above = host.split_once('.').map(|(_, above)| (tenant.clone(), format!("*.{above}")));
        let covers = above.and_then(|key| find(&doors.certificates, &key)).is_some_and(lasts);
        let own = find(&doors.certificates, &(tenant.clone(), host.to_owned()));
        let is_free = |record: &CertificateRecord| {
            let is_ordered = record.order.as_ref().is_some_and(|order| order.until_ms > now_ms);
            !record.given && !is_ordered && record.not_before_ms <= now_ms && !lasts(record)
        };
        !covers && own.is_none_or(is_free)
    };
    // Other domains cannot be reached from outside, so an ACME server cannot check them.
    let is_public =
        |host: &str| host.rsplit_once('.').is_some_and(|(_, last)| last != INTERNAL_DOMAIN && last != "localhost");
    let found = doors.leads.iter().rev().filter(|lead| is_public(&lead.host) && lacks(&lead.tenant, &lead.host));
    // Domains with a record go first, so that a new one above the tenant's certificate limit cannot block renewals.
    let has_record =
        |tenant: &Name, host: &str| find(&doors.certificates, &(tenant.clone(), host.to_owned())).is_some();
    found.fold(BTreeMap::new(), |mut first, lead| {
        let chosen = first.entry(&lead.tenant).or_insert(lead.host.as_str());
        if has_record(&lead.tenant, &lead.host) || !has_record(&lead.tenant, chosen) {
            *chosen = &lead.host;
        }
        first
    })
}

/// How long a domain rests after so many failures in a row.
fn rest(failures: u32) -> Duration {
    BACK_OFF.saturating_mul(4_u32.saturating_pow(failures.min(8))).min(BACK_OFF_MAX)
}

/// The cluster's account at the ACME server.
#[derive(Default)]
struct HeldAccount {
    /// Its credentials, and what orders certificates with them; none before the first order.
    account: Option<(String, Orderer)>,
    /// Credentials that the server does not know any more.
    lost: Option<String>,
}

impl HeldAccount {
    async fn orderer(&mut self, cluster: &Cluster, acme: &Acme, doors: &Doors) -> Result<&Orderer, Refusal> {
        let account = match self.account.take() {
            Some(account) => account,
            None => account(cluster, acme, doors, self.lost.as_deref()).await?,
        };
        Ok(&self.account.insert(account).1)
    }

    fn lose(&mut self) {
        self.lost = self.account.take().map(|(credentials, _)| credentials);
    }
}

/// Orders what is due until it is dropped: one after the other, and tenants in turn.
pub async fn run(cluster: Cluster, acme: Acme, mut doors: watch::Receiver<Arc<Doors>>) {
    let mut held = HeldAccount::default();
    loop {
        let known = doors.borrow_and_update().clone();
        for (tenant, domain) in due(&known, cluster.ledger.now_ms()) {
            // On an error, another front door orders it, or the ledger cannot be reached: there will be another look.
            if let Err(refusal) = order(&cluster, &acme, &known, &mut held, (tenant, domain)).await {
                tracing::debug!(domain, reason = refusal.message, "its certificate is not ordered here");
            }
        }
        tokio::select! {
            biased;
            Ok(()) = doors.changed() => {}
            () = sleep(LOOK) => {}
        }
    }
}

async fn order(
    cluster: &Cluster,
    acme: &Acme,
    doors: &Doors,
    held: &mut HeldAccount,
    (tenant, domain): (&Name, &str),
) -> Result<(), Refusal> {
    let ask = |ask: CertificateAsk| {
        let ask =
            DoorAsk::Certificate { tenant: tenant.clone(), domain: domain.to_owned(), ask, expected_revision: None };
        cluster.submit(Command::Door { ask: Box::new(ask) })
    };
    let mut is_repeated = false;
    let ordered = loop {
        let orderer = held.orderer(cluster, acme, doors).await?;
        let thumbprint = orderer.thumbprint().to_owned();
        if let Err(refusal) = ask(CertificateAsk::Order { thumbprint, for_ms: ORDER.as_millis() as u64 }).await {
            if refusal.code == codes::LIMIT {
                // Shows the reason to the tenant, and stops all nodes from retrying at once.
                let (reason, back_off_ms) = (refusal.message.clone(), DEFERRAL.as_millis() as u64);
                ask(CertificateAsk::Fail { reason, back_off_ms }).await?;
            }
            return Err(refusal);
        }
        sleep(SPREADS).await;
        let ordered = orderer.order(domain).await;
        let is_lost = ordered.as_ref().is_err_and(AcmeError::is_of_account);
        if is_lost {
            held.lose();
        }
        // The server was set up anew, and knows no account of before. A new account takes the place of that one.
        if !is_lost || is_repeated {
            break ordered;
        }
        is_repeated = true;
    };
    let failed = match ordered {
        Ok((chain, key)) => match Certificate::read(&chain, &key) {
            Ok(read) => {
                let (not_before_ms, not_after_ms) = (read.not_before_ms, read.not_after_ms);
                let certificate = command::Certificate { chain, key: Some(key), not_before_ms, not_after_ms };
                ask(CertificateAsk::Deliver(Box::new(certificate))).await?;
                tracing::info!(domain, "has a new certificate");
                return Ok(());
            }
            Err(error) => with_causes(&error),
        },
        Err(error) => with_causes(&error),
    };
    tracing::warn!(domain, reason = failed, "gets no certificate");
    let record = find(&doors.certificates, &(tenant.clone(), domain.to_owned()));
    let back_off = rest(record.map_or(0, |record| record.failures));
    ask(CertificateAsk::Fail { reason: failed, back_off_ms: back_off.as_millis() as u64 }).await.map(drop)
}

/// Credentials of the account that the ledger has at a server; none if they are `lost`.
fn known<'a>(doors: &'a Doors, directory: &str, lost: Option<&str>) -> Option<&'a str> {
    let account = doors.accounts.iter().find(|account| account.directory == directory)?;
    account.credentials.as_deref().filter(|credentials| Some(*credentials) != lost)
}

/// The cluster's account at the server, or a new one that the ledger remembers; with its credentials.
async fn account(
    cluster: &Cluster,
    acme: &Acme,
    doors: &Doors,
    lost: Option<&str>,
) -> Result<(String, Orderer), Refusal> {
    let refused = |error: AcmeError| Refusal::new("unreachable", with_causes(&error));
    if let Some(credentials) = known(doors, &acme.directory, lost) {
        let orderer = Orderer::restore(&acme.directory, credentials).await.map_err(refused)?;
        return Ok((credentials.to_owned(), orderer));
    }
    let made = Orderer::register(&acme.directory, acme.contact.as_deref()).await.map_err(refused)?;
    let account = AcmeAccount { directory: acme.directory.clone(), credentials: made.credentials.clone() };
    cluster.submit(Command::Door { ask: Box::new(DoorAsk::Account(account)) }).await?;
    Ok((made.credentials.clone().unwrap_or_default(), made))
}

#[cfg(test)]
mod tests {
    use fabric::ids::{MachineId, NodeId};
    use raft_store::feed::Lead;
    use raft_store::state::Order;

    use super::*;

    fn doors(hosts: &[&str], certificates: Vec<CertificateRecord>) -> Doors {
        let lead = |host: &&str| Lead {
            host: (*host).to_owned(),
            path: String::new(),
            port: None,
            tenant: "default".parse().unwrap(),
            machine: MachineId([1; 16]),
            node: None,
            share: [0, 100],
        };
        let leads = hosts.iter().map(lead).collect();
        Doors { leads, certificates: certificates.into_iter().map(Arc::new).collect(), ..Doors::default() }
    }

    fn record(domain: &str, valid: Option<[u64; 2]>) -> CertificateRecord {
        let certificate = valid.map(|[not_before_ms, not_after_ms]| command::Certificate {
            chain: String::new(),
            key: None,
            not_before_ms,
            not_after_ms,
        });
        CertificateRecord {
            tenant: "default".parse().unwrap(),
            domain: domain.into(),
            certificate,
            given: false,
            order: None,
            trouble: None,
            failures: 0,
            not_before_ms: 0,
            revision: 1,
        }
    }

    #[test]
    fn certificates_are_ordered_in_time_and_where_none_is_given() {
        let due_at = |doors: &Doors, now_ms| due(doors, now_ms).into_values().next().map(str::to_owned);
        let host = "a.example.org";
        assert_eq!(due_at(&doors(&["shop", "web.acme.internal", host], vec![]), 0).as_deref(), Some(host));
        let valid = doors(&[host], vec![record(host, Some([0, 900]))]);
        assert_eq!([due_at(&valid, 500), due_at(&valid, 600)], [None, Some(host.to_owned())]);
        let above = doors(&[host], vec![record("*.example.org", Some([0, 900]))]);
        assert_eq!([due_at(&above, 500), due_at(&above, 900)], [None, Some(host.to_owned())]);

        let ordered = Some(Order { node: NodeId([1; 32]), thumbprint: String::new(), until_ms: 50 });
        for waits in [
            CertificateRecord { order: ordered, ..record(host, None) },
            CertificateRecord { not_before_ms: 50, ..record(host, None) },
        ] {
            let doors = doors(&[host], vec![waits]);
            assert_eq!([due_at(&doors, 49), due_at(&doors, 50)], [None, Some(host.to_owned())]);
        }
        let given = CertificateRecord { given: true, ..record(host, Some([0, 9])) };
        assert_eq!(due_at(&doors(&[host], vec![given]), 99), None, "its tenant renews it");
    }

    #[test]
    fn renewals_go_before_new_domains() {
        let hosts = ["a.example.org", "b.example.org", "c.example.org"];
        let doors = doors(&hosts, vec![record(hosts[1], Some([0, 900]))]);
        assert_eq!([0, 800].map(|now_ms| due(&doors, now_ms).into_values().next().unwrap()), hosts[..2]);
    }

    #[test]
    fn an_account_that_its_server_has_forgotten_is_not_used_again() {
        let account = |credentials: &str| AcmeAccount { directory: "a".into(), credentials: Some(credentials.into()) };
        let doors = |credentials| Doors { accounts: vec![account(credentials)], ..Doors::default() };
        assert_eq!((known(&doors("one"), "a", None), known(&doors("one"), "b", None)), (Some("one"), None));
        assert_eq!(known(&doors("one"), "a", Some("one")), None);
        assert_eq!(known(&doors("two"), "a", Some("one")), Some("two"), "another front door has replaced it");
    }

    #[test]
    fn few_orders_are_made_in_an_hour() {
        let waits: Vec<u64> = (0..9).map(|failures| rest(failures).as_secs() / 60).collect();
        assert_eq!(waits, [2, 8, 32, 128, 512, 1440, 1440, 1440, 1440]);
    }
}
