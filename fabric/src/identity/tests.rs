use super::*;
use crate::model::Role;
use crate::seams::real::{HostDirectory, KernelEntropy};

const NOW: Duration = Duration::from_secs(1_790_000_000);
const DAY: Duration = Duration::from_secs(24 * 3600);
const TTL: Duration = Duration::from_secs(30 * 24 * 3600);

fn ca() -> CaKey {
    CaKey::generate(&KernelEntropy, NOW)
}

fn trust_store(ca: &CaKey) -> Trust {
    Trust::new([ca.cert_der().to_vec()]).unwrap()
}

fn key() -> NodeKey {
    NodeKey::generate(&KernelEntropy)
}

#[test]
fn certificate_identifies_node_and_role() {
    let (ca, key) = (ca(), key());
    let certificate = ca.issue(&key.public_key(), Role::Worker, NOW, TTL);
    assert_eq!(certificate, ca.issue(&key.public_key(), Role::Worker, NOW, TTL), "issuing is deterministic");
    let peer = trust_store(&ca).verify(&certificate, NOW).unwrap();
    assert_eq!((peer.id, peer.role), (key.id(), Role::Worker));
}

#[test]
fn another_clusters_certificate_is_refused() {
    let certificate = ca().issue(&key().public_key(), Role::Voter, NOW, TTL);
    assert!(matches!(trust_store(&ca()).verify(&certificate, NOW), Err(IdentityError::Untrusted)));
}

#[test]
fn expiry_is_checked_against_the_given_time() {
    let ca = ca();
    let certificate = ca.issue(&key().public_key(), Role::Voter, NOW, TTL);
    let trust = trust_store(&ca);
    assert!(trust.verify(&certificate, NOW - Duration::from_secs(60)).is_ok(), "clocks differ a little");
    assert!(trust.verify(&certificate, NOW - 40 * DAY).is_ok(), "its issuer's clock was ahead, or ours is behind");
    assert!(matches!(trust.verify(&certificate, NOW + TTL + DAY), Err(IdentityError::Expired(ago)) if ago == DAY));
    assert!(trust.verify_allow_expired(&certificate).is_ok());
}

#[test]
fn ca_certificate_is_rejected_as_node_certificate() {
    let ca = ca();
    assert!(matches!(trust_store(&ca).verify(ca.cert_der(), NOW), Err(IdentityError::Malformed(_))));
}

#[test]
fn corrupt_certificates_are_rejected_without_panic() {
    let ca = ca();
    let certificate = ca.issue(&key().public_key(), Role::Voter, NOW, TTL);
    let trust = trust_store(&ca);
    for at in 0..certificate.len() {
        let mut bad = certificate.clone();
        bad[at] ^= 0x11;
        assert!(trust.verify(&bad, NOW).is_err(), "byte {at}");
        assert!(trust.verify(&certificate[..at], NOW).is_err(), "cut at {at}");
    }
}

#[test]
fn only_a_valid_tombstone_revokes_a_node() {
    let (ca, key) = (ca(), key());
    let certificate = ca.issue(&key.public_key(), Role::Voter, NOW, TTL);
    let mut trust = trust_store(&ca);
    let before = trust.tombstones_digest();
    let forged = self::ca().sign_tombstone(key.id(), 7);
    assert!(matches!(trust.merge_tombstones([forged]), Err(IdentityError::ForgedTombstone(_))));
    let tombstone = ca.sign_tombstone(key.id(), 7);
    assert_eq!(trust.merge_tombstones([tombstone.clone()]).unwrap(), 1);
    assert_eq!(trust.merge_tombstones([tombstone]).unwrap(), 0);
    assert_ne!(trust.tombstones_digest(), before);
    assert!(matches!(trust.verify(&certificate, NOW), Err(IdentityError::Removed(id)) if id == key.id()));
}

#[test]
fn identity_files_round_trip() {
    let directory = tempfile::tempdir().unwrap();
    let disk = HostDirectory::open(directory.path()).unwrap();
    let key = NodeKey::load_or_generate(&disk, &KernelEntropy).unwrap();
    assert_eq!(NodeKey::load_or_generate(&disk, &KernelEntropy).unwrap().id(), key.id());

    let ca = ca();
    let mut trust = trust_store(&ca);
    trust.merge_tombstones([ca.sign_tombstone(self::key().id(), 9)]).unwrap();
    trust.save(&disk).unwrap();
    assert_eq!(Trust::load(&disk).unwrap().unwrap().tombstones_digest(), trust.tombstones_digest());

    let certificate = ca.issue(&key.public_key(), Role::Voter, NOW, TTL);
    Credentials::new(key.clone(), certificate, ca.cert_der().to_vec()).unwrap().save(&disk).unwrap();
    let credentials = Credentials::load(&disk, key).unwrap().unwrap();
    assert_eq!(credentials.role(), Role::Voter);
    assert!(!credentials.renewal_due(NOW + 19 * DAY));
    assert!(credentials.renewal_due(NOW + 21 * DAY));
}

#[test]
fn ca_is_restored_only_from_matching_parts() {
    let ca = ca();
    let restored = CaKey::from_parts(ca.cert_der().to_vec(), &ca.key_pkcs8()).unwrap();
    assert_eq!(restored.fingerprint(), ca.fingerprint());
    assert!(CaKey::from_parts(ca.cert_der().to_vec(), &self::ca().key_pkcs8()).is_err());
    assert!(CaKey::from_parts(ca.cert_der().to_vec(), b"nonsense").is_err());
}

#[test]
fn credentials_of_another_key_are_refused() {
    let ca = ca();
    let certificate = ca.issue(&key().public_key(), Role::Voter, NOW, TTL);
    let error = Credentials::new(key(), certificate, ca.cert_der().to_vec()).unwrap_err();
    assert!(matches!(error, IdentityError::WrongNode { .. }));
}

#[test]
fn cas_round_trip_through_pem() {
    let (one, other) = (ca(), ca());
    let trust = Trust::new([one.cert_der().to_vec(), other.cert_der().to_vec()]).unwrap();
    let text = trust.to_pem();
    let restored = Trust::from_pem(&format!("a comment\n{text}")).unwrap();
    assert_eq!(restored.cas().collect::<Vec<_>>(), [one.cert_der(), other.cert_der()]);
    for bad in ["", "nonsense", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"] {
        assert!(Trust::from_pem(bad).is_err(), "{bad:?}");
    }
}

proptest::proptest! {
    #[test]
    fn arbitrary_der_and_pem_never_panic(
        der in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..400),
        text in "(-----BEGIN CERTIFICATE-----\n)?[A-Za-z0-9+/=\n -]{0,200}(\n-----END CERTIFICATE-----)?",
    ) {
        let trust = trust_store(&ca());
        proptest::prop_assert!(trust.verify(&der, NOW).is_err());
        proptest::prop_assert!(Trust::new([der]).is_err());
        let _ = Trust::from_pem(&text);
    }
}

#[test]
fn client_trust_follows_ca_rotation_without_rolling_back() {
    let cas = [ca(), ca(), ca()];
    let ders = |indexes: &[usize]| indexes.iter().map(|at| cas[*at].cert_der().to_vec()).collect::<Vec<_>>();
    let updated = |trusted: &[usize], presented: &[usize]| {
        let chain: Vec<_> = ders(presented).into_iter().flat_map(|ca| [vec![0u8].into(), ca.into()]).collect();
        let trust = Trust::new(ders(trusted)).unwrap().updated_from_chain(&chain)?;
        Some(trust.cas().map(<[u8]>::to_vec).collect::<Vec<_>>())
    };
    assert_eq!(updated(&[0], &[0, 1]), Some(ders(&[0, 1])));
    assert_eq!(updated(&[0, 1], &[1]), Some(ders(&[1])));
    assert_eq!(updated(&[0, 1], &[1, 2]), Some(ders(&[1, 2])));
    assert_eq!(updated(&[0, 1], &[0]), None);
    assert_eq!(updated(&[1], &[0, 1]), None);
    assert_eq!(updated(&[0], &[2]), None);
}

#[test]
fn voter_certificate_from_before_a_demotion_gives_worker_rights() {
    let (ca, demoted, other) = (ca(), key(), key());
    let mut trust = trust_store(&ca);
    assert!(trust.set_demotions(vec![(demoted.id(), 300)]));
    let role = |key: &NodeKey, revision| {
        trust.verify(&ca.issue_for_revision(&key.public_key(), Role::Voter, revision, NOW, TTL), NOW).unwrap().role
    };
    assert_eq!([0, 299, 301].map(|revision| role(&demoted, revision)), [Role::Worker, Role::Worker, Role::Voter]);
    assert_eq!(role(&other, 0), Role::Voter);
}
