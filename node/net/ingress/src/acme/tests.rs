use fabric::{MachineId, NodeId};
use raft_store::command::{self, AcmeAccount};
use raft_store::feed::IngressRoute;
use raft_store::state::{AcmeDns, AcmeOrder, CertificateRecord};
use smartnode_http_proxy::acme::RenewalWindow;

use super::account::stored_credentials;
use super::failure::retry_delay;
use super::*;

fn config(hosts: &[&str], certificates: Vec<CertificateRecord>) -> IngressView {
    let route = |host: &&str| IngressRoute {
        host: (*host).to_owned(),
        path: String::new(),
        port: None,
        tenant: "default".parse().unwrap(),
        machine: MachineId([1; 16]),
        node: None,
        share: [0, 100],
    };
    let routes = hosts.iter().map(route).collect();
    IngressView { routes, certificates: certificates.into_iter().map(Arc::new).collect(), ..IngressView::default() }
}

fn record(domain: &str, valid: Option<[u64; 2]>) -> CertificateRecord {
    let certificate = valid.map(|[not_before_ms, not_after_ms]| command::Certificate {
        chain: String::new(),
        key: None,
        not_before_ms,
        not_after_ms,
    });
    CertificateRecord { certificate, ..CertificateRecord::new("default".parse().unwrap(), domain, 1) }
}

#[test]
fn certificates_are_ordered_when_due_unless_provided() {
    let due_at = |view: &IngressView, now_ms| first_due(view, &Checks::default(), now_ms).map(str::to_owned);
    let host = "a.example.org";
    assert_eq!(due_at(&config(&["shop", "web.acme.internal", host], vec![]), 0).as_deref(), Some(host));
    let valid = config(&[host], vec![record(host, Some([0, 900]))]);
    assert_eq!([due_at(&valid, 500), due_at(&valid, 600)], [None, Some(host.to_owned())]);
    let wildcard = config(&[host], vec![record("*.example.org", Some([0, 900]))]);
    assert_eq!([due_at(&wildcard, 500), due_at(&wildcard, 900)], [None, Some(host.to_owned())]);

    let ordered = Some(AcmeOrder { node: NodeId([1; 32]), thumbprint: String::new(), until_ms: 50 });
    for deferred in [
        CertificateRecord { order: ordered, ..record(host, None) },
        CertificateRecord { not_before_ms: 50, ..record(host, None) },
    ] {
        let view = config(&[host], vec![deferred]);
        assert_eq!([due_at(&view, 49), due_at(&view, 50)], [None, Some(host.to_owned())]);
    }
    let given = CertificateRecord { is_uploaded: true, ..record(host, Some([0, 9])) };
    assert_eq!(due_at(&config(&[host], vec![given]), 99), None, "its tenant renews it");
}

#[test]
fn renewals_go_before_new_domains() {
    let hosts = ["a.example.org", "b.example.org", "c.example.org"];
    let view = config(&hosts, vec![record(hosts[1], Some([0, 900]))]);
    assert_eq!([0, 800].map(|now_ms| first_due(&view, &Checks::default(), now_ms).unwrap()), hosts[..2]);
}

#[test]
fn lost_account_is_not_reused() {
    let account = |credentials: &str| AcmeAccount { directory: "a".into(), credentials: Some(credentials.into()) };
    let config = |credentials| IngressView { accounts: vec![account(credentials)], ..IngressView::default() };
    assert_eq!(
        (stored_credentials(&config("one"), "a", None), stored_credentials(&config("one"), "b", None)),
        (Some("one"), None)
    );
    assert_eq!(stored_credentials(&config("one"), "a", Some("one")), None);
    assert_eq!(
        stored_credentials(&config("two"), "a", Some("one")),
        Some("two"),
        "another ingress node has replaced it"
    );
}

#[test]
fn retry_delay_quadruples_up_to_a_day() {
    let waits: Vec<u64> = (0..9).map(|failures| retry_delay(failures).as_secs() / 60).collect();
    assert_eq!(waits, [2, 8, 32, 128, 512, 1440, 1440, 1440, 1440]);
}

const HOST: &str = "a.example.org";
const WILDCARD: &str = "*.example.org";
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

fn first_due<'a>(view: &'a IngressView, checks: &Checks, now_ms: u64) -> Option<&'a str> {
    let mut coverage = Coverage::default();
    coverage.update(&view.certificates);
    let local =
        Local { checks, origin: &Origin::new("production", 100), coverage: &coverage, has_provider: &|_, _| false };
    due_domains(view, &local, now_ms).into_values().next().map(|domains| domains[0])
}

/// Checks in which the server has suggested these days for [`HOST`], at time 0.
fn with_window(view: &IngressView, start_day: u64, end_day: u64) -> Checks {
    let mut checks = Checks::default();
    checks.update(&view.certificates, 0);
    let window = RenewalWindow { start_ms: start_day * DAY_MS, end_ms: end_day * DAY_MS, retry_after_ms: u64::MAX };
    checks.get_mut("default", HOST).unwrap().set_window(Some(window), 0);
    checks
}

#[test]
fn wildcard_is_ordered_first_but_only_with_a_zone() {
    let mut view = config(&[HOST, WILDCARD], vec![]);
    assert_eq!(first_due(&view, &Checks::default(), 0), Some(HOST));
    let dns = AcmeDns { zone: "acme.a.org".into(), nameserver: "ns.a.org".into(), port: 53, challenges: vec![] };
    view.acme_dns = Some(Box::new(dns));
    assert_eq!(first_due(&view, &Checks::default(), 0), Some(WILDCARD));
    view.certificates.push(Arc::new(record(WILDCARD, Some([0, 900]))));
    assert_eq!([599, 600].map(|now_ms| first_due(&view, &Checks::default(), now_ms)), [None, Some(WILDCARD)]);
}

#[test]
fn renewal_follows_a_valid_window_until_a_fifth_remains() {
    let view = config(&[HOST], vec![record(HOST, Some([0, 90 * DAY_MS]))]);
    for (start_day, end_day, due_day) in [(4, 5, 5), (64, 65, 65), (100, 101, 72), (5, 4, 60), (5, 5, 60)] {
        let checks = with_window(&view, start_day, end_day);
        assert_eq!((0..90).find(|day| first_due(&view, &checks, day * DAY_MS).is_some()), Some(due_day));
    }
}

#[test]
fn revoked_certificate_is_replaced_even_under_a_wildcard() {
    let view = config(&[HOST], [WILDCARD, HOST].map(|domain| record(domain, Some([0, 90 * DAY_MS]))).into());
    assert_eq!(first_due(&view, &with_window(&view, 0, 1), DAY_MS), Some(HOST));
}

#[test]
fn window_is_fetched_twice_a_day_and_ends_with_its_certificate() {
    let view = config(&[HOST], vec![record(HOST, Some([0, 90 * DAY_MS]))]);
    let mut checks = with_window(&view, 0, 1);
    assert_eq!([11, 12].map(|hours| checks.next_due(false, hours * HOUR_MS).is_some()), [false, true]);
    let renewed = config(&[HOST], vec![CertificateRecord { revision: 2, ..record(HOST, Some([1, 91 * DAY_MS])) }]);
    checks.update(&renewed.certificates, DAY_MS);
    assert_eq!(first_due(&renewed, &checks, DAY_MS), None);
    assert_eq!([24, 25].map(|hours| checks.next_due(false, hours * HOUR_MS).is_some()), [false, true]);
}

#[test]
fn new_cname_record_ends_the_back_off_once() {
    let mut checks = Checks::default();
    checks.update(&[Arc::new(CertificateRecord { not_before_ms: DAY_MS, ..record(WILDCARD, None) })], 0);
    assert!(checks.next_due(false, 0).is_none());
    let (lookup, check) = checks.next_due(true, 0).unwrap();
    let retries = [Some(false), Some(true), None, Some(true)].map(|found| check.set_delegated(found, 0));
    assert_eq!((lookup, retries), (Lookup::Cname, [false, true, false, false]));
}

#[test]
fn certificate_from_another_directory_is_replaced_once() {
    let is_due = |chain: String, directories: &[&str]| {
        let mut record = record(HOST, Some([0, 900]));
        record.certificate.as_mut().unwrap().chain = chain;
        let accounts =
            directories.iter().map(|it| AcmeAccount { directory: (*it).into(), credentials: None }).collect();
        first_due(&IngressView { accounts, ..config(&[HOST], vec![record]) }, &Checks::default(), 200).is_some()
    };
    let from = |directory, issued_ms| Origin::new(directory, 0).label("", issued_ms);
    assert!(is_due(from("staging", 99), &[]));
    assert!(!is_due(from("staging", 101), &[]), "nodes with different directories must not take turns");
    assert!(!is_due(from("production", 99), &["production", "staging"]));
    assert!(is_due(String::new(), &["production", "staging"]));
    assert!(!is_due(String::new(), &["production"]));
}

#[test]
fn further_name_in_a_self_signed_certificate_is_ordered() {
    let certificates = vec![crate::coverage::tests::uploaded(&["example.org", HOST], 900)];
    let view = IngressView { certificates, ..config(&[HOST], vec![]) };
    assert_eq!(first_due(&view, &Checks::default(), 0), Some(HOST));
}
