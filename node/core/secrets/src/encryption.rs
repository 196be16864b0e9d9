//! Secrets: the ledger stores them encrypted, and machines get them as files.
//!
//! The encryption key is derived from the cluster's CA key, which only some nodes have, and from random bytes that are
//! replaced on key rotation. A node without the CA key sends encryption and decryption requests to a voter. It never
//! stores the plaintext.

use std::sync::Arc;

use fabric::model::{MachineRecord, Name, SecretRef, default_secret_mount};
use fabric::{Code, MachineId, Peer, Refusal, RpcKind, RpcRouter, StreamRouter, records, wire};
use raft_store::command::Resealed;
use raft_store::state::State;
use raft_store::state::encryption::{SECRETS_CONTEXT, secret_label};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Cluster, Requests, Starting, decode_message, require_started, require_voter};
use smartnode_repository::seal;
use smartnode_runtime::SecretFiles;

use crate::keys::{derive_keys, missing_key_error};
use crate::service_tokens;

/// Requests a machine's decrypted secrets from a node with the CA key.
const DECRYPT: RpcKind = 307;
/// Requests the encryption of a value from a node with the CA key.
const ENCRYPT: RpcKind = 308;
/// Requests the stored versions that have the value of an [`EncryptRequestV1`], from a node with the CA key.
const MATCH_VERSIONS: RpcKind = 970;
/// Name of the service token file.
const TOKEN_FILE: &str = "smartnode-token";

/// The response is [`SecretFiles`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct DecryptRequestV1 {
    /// A machine of the requesting node.
    pub machine: MachineId,
    /// The revision of the machine's record that the requesting node is about to start.
    pub revision: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq)]
pub struct EncryptRequestV1 {
    pub tenant: Name,
    pub name: Name,
    pub value: Vec<u8>,
}

/// The response to `ENCRYPT`.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq)]
pub struct EncryptResponseV1 {
    /// The secret's current version, if the new value is identical.
    pub unchanged_version: Option<u64>,
    /// Number of the encryption key, which increases with each rotation.
    pub key_number: u64,
    /// The value, encrypted.
    pub sealed: Vec<u8>,
}

/// The response to `MATCH_VERSIONS`.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq)]
pub struct MatchingVersionsV1 {
    pub versions: Vec<u64>,
}

records!(DecryptRequestV1 = (383, 1), EncryptRequestV1 = (384, 1), EncryptResponseV1 = (385, 1));
records!(MatchingVersionsV1 = (967, 1));

/// Serves the secrets API, and the requests of nodes that lack the CA key.
pub struct Secrets {
    pub(crate) requests: Requests,
}

impl Secrets {
    pub fn new(requests: Requests) -> Arc<Self> {
        Arc::new(Secrets { requests })
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        self.requests.cluster()
    }
}

/// Serves other nodes' requests about secrets.
pub fn register(router: &mut RpcRouter, _: &mut StreamRouter, starting: &Starting<Secrets>) {
    router.on_with(DECRYPT, starting, serve_decrypt);
    router.on_with(ENCRYPT, starting, serve_encrypt);
    router.on_with(MATCH_VERSIONS, starting, serve_match_versions);
}

/// Derives the encryption keys for key `number`: one per CA key, newest first. Empty without a CA key.
fn encryption_keys(state: &State, number: u64) -> Vec<[u8; 32]> {
    match state.secret_keys.get(&number).and_then(|key| key.part) {
        Some(part) => derive_keys(state, SECRETS_CONTEXT, &part),
        // Key 0 predates the first rotation and has no random part.
        None if number == 0 => derive_keys(state, SECRETS_CONTEXT, &[]),
        None => Vec::new(),
    }
}

/// An encrypted value with the keys that may decrypt it. It is copied out of the ledger, so that decryption does not
/// hold the ledger's lock.
struct EncryptedSecret {
    label: String,
    keys: Vec<[u8; 32]>,
    sealed: Vec<u8>,
}

impl EncryptedSecret {
    fn lookup(state: &State, tenant: &Name, secret_ref: &SecretRef) -> Option<Self> {
        let secret = state.secret(tenant, &secret_ref.name)?;
        let number = secret_ref.version.unwrap_or_else(|| secret.version());
        let version = secret.versions.iter().find(|version| version.number == number)?;
        let (label, keys) = (secret_label(tenant, &secret_ref.name), encryption_keys(state, version.key_number));
        Some(EncryptedSecret { label, keys, sealed: version.sealed.clone() })
    }

    fn decrypt(&self) -> Result<Vec<u8>, Refusal> {
        let opened = self.keys.iter().find_map(|key| seal::open(key, &self.label, self.sealed.clone()));
        opened.ok_or_else(|| {
            Refusal::new(
                Code::Conflict,
                format!("secret {} was encrypted with a key that the cluster no longer has", self.label),
            )
            .hint("set the value again with `smartnode secret set`")
        })
    }
}

/// A machine's secrets by file path, and its service token if it may use the API.
struct MachineSecrets {
    secrets: Vec<(String, Option<EncryptedSecret>)>,
    token: Option<String>,
}

/// Looks up a machine's secrets. `None` without a CA key.
fn lookup_secrets(state: &State, machine: &MachineRecord) -> Option<MachineSecrets> {
    if derive_keys(state, SECRETS_CONTEXT, &[]).is_empty() {
        return None;
    }
    let secrets = machine.spec.options.secrets.iter().map(|(path, text)| {
        let secret_ref = SecretRef::parse(text);
        (path.clone(), secret_ref.and_then(|secret_ref| EncryptedSecret::lookup(state, &machine.tenant, &secret_ref)))
    });
    let service = state.service_of(machine.id).filter(|_| machine.spec.options.api);
    Some(MachineSecrets {
        secrets: secrets.collect(),
        token: service.and_then(|service| service_tokens::derive_token(state, service)),
    })
}

fn decrypt_all(found: MachineSecrets) -> Result<SecretFiles, Refusal> {
    let token = found.token.map(|token| Ok((default_secret_mount(TOKEN_FILE), token.into_bytes())));
    let files = found.secrets.into_iter().map(|(path, encrypted)| {
        let encrypted = encrypted.ok_or_else(|| {
            Refusal::new(Code::NotFound, format!("secret for {path} not found")).hint("smartnode secret list")
        })?;
        let content = encrypted.decrypt()?;
        Ok((path, content))
    });
    Ok(SecretFiles { files: token.into_iter().chain(files).collect::<Result<_, Refusal>>()? })
}

/// Decrypts one version of a secret, to send it to another site. Needs the CA key.
pub fn decrypt_secret(state: &State, tenant: &Name, secret_ref: &SecretRef) -> Result<Vec<u8>, Refusal> {
    let missing = || Refusal::new(Code::NotFound, format!("secret {secret_ref} not found"));
    EncryptedSecret::lookup(state, tenant, secret_ref).ok_or_else(missing)?.decrypt()
}

/// Returns a local machine's secret files. Fails if no node with the key responds.
pub async fn decrypt_for_machine(cluster: &Cluster, machine: &MachineRecord) -> Result<SecretFiles, Refusal> {
    if machine.spec.options.secrets.is_empty() && !machine.spec.options.api {
        return Ok(SecretFiles::default());
    }
    match cluster.ledger().read(|state| lookup_secrets(state, machine)) {
        Some(found) => decrypt_all(found),
        None => {
            let request = DecryptRequestV1 { machine: machine.id, revision: machine.revision };
            cluster.call_voters::<SecretFiles>(DECRYPT, wire::encode(&request)).await
        }
    }
}

/// Serves [`DECRYPT`], only for the node that owns the machine.
async fn serve_decrypt(starting: Starting<Secrets>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let secrets = require_started(&starting)?;
    let request: DecryptRequestV1 = decode_message(&body)?;
    let ledger = secrets.cluster().ledger();
    let lookup = || {
        ledger.read(|state| {
            let machine =
                state.machines.get(&request.machine).filter(|machine| machine.revision >= request.revision)?;
            machine.placement.is_some_and(|placement| placement.node == peer.id).then(|| lookup_secrets(state, machine))
        })
    };
    let mut found = lookup();
    if found.is_none() {
        // The peer's replica may be ahead of this node's.
        let current = ledger.linearizable().await;
        current.map_err(|_| Refusal::new(Code::NotReady, "the ledger is temporarily unavailable on this node"))?;
        found = lookup();
    }
    let denied = || Refusal::new(Code::Denied, "only the machine's node can read its secrets");
    let found = found.ok_or_else(denied)?.ok_or_else(missing_key_error)?;
    Ok(wire::encode(&decrypt_all(found)?))
}

/// Encrypts a value. `None` without a CA key.
fn encrypt_local(cluster: &Cluster, request: &EncryptRequestV1) -> Option<EncryptResponseV1> {
    let EncryptRequestV1 { tenant, name, value } = request;
    let (key, keys, current) = cluster.ledger().read(|state| {
        let key = state.secret_key_number();
        let number = state.secret(tenant, name).map(|secret| secret.version());
        let current = EncryptedSecret::lookup(state, tenant, &SecretRef { name: name.clone(), version: number });
        (key, encryption_keys(state, key), number.zip(current))
    });
    let existing = current.filter(|(_, encrypted)| encrypted.decrypt().is_ok_and(|existing| existing == *value));
    let sealed = seal::seal(keys.first()?, &secret_label(tenant, name), value.clone(), &*cluster.seams().entropy);
    Some(EncryptResponseV1 { unchanged_version: existing.map(|(number, _)| number), key_number: key, sealed })
}

/// Encrypts a value for the ledger. Fails if no node with the key responds.
pub(crate) async fn encrypt(cluster: &Cluster, request: &EncryptRequestV1) -> Result<EncryptResponseV1, Refusal> {
    match encrypt_local(cluster, request) {
        Some(sealed) => Ok(sealed),
        None => cluster.call_voters(ENCRYPT, wire::encode(request)).await,
    }
}

/// Serves [`ENCRYPT`].
async fn serve_encrypt(starting: Starting<Secrets>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let secrets = require_started(&starting)?;
    let sealed = encrypt_local(secrets.cluster(), &decode_message(&body)?);
    sealed.map(|sealed| wire::encode(&sealed)).ok_or_else(missing_key_error)
}

fn match_versions_local(cluster: &Cluster, request: &EncryptRequestV1) -> Result<MatchingVersionsV1, Refusal> {
    let EncryptRequestV1 { tenant, name, value } = request;
    let stored: Vec<(u64, EncryptedSecret)> = cluster.ledger().read(|state| {
        let versions = state.secret(tenant, name).into_iter().flat_map(|secret| &secret.versions);
        let encrypted = versions.filter_map(|version| {
            let secret_ref = SecretRef { name: name.clone(), version: Some(version.number) };
            Some((version.number, EncryptedSecret::lookup(state, tenant, &secret_ref)?))
        });
        encrypted.collect()
    });
    let mut versions = Vec::new();
    for (number, encrypted) in stored {
        if encrypted.decrypt()? == *value {
            versions.push(number);
        }
    }
    Ok(MatchingVersionsV1 { versions })
}

/// The stored versions of a secret that have a value. `None` if they cannot be compared.
pub(crate) async fn matching_versions(cluster: &Cluster, request: &EncryptRequestV1) -> Option<Vec<u64>> {
    let response = match require_ca_key(cluster).is_ok() {
        true => match_versions_local(cluster, request),
        false => cluster.call_voters::<MatchingVersionsV1>(MATCH_VERSIONS, wire::encode(request)).await,
    };
    response.ok().map(|response| response.versions)
}

/// Serves [`MATCH_VERSIONS`].
async fn serve_match_versions(starting: Starting<Secrets>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let secrets = require_started(&starting)?;
    require_ca_key(secrets.cluster())?;
    let request: EncryptRequestV1 = decode_message(&body)?;
    Ok(wire::encode(&match_versions_local(secrets.cluster(), &request)?))
}

/// Fails if this node has no CA key and so cannot encrypt secrets.
pub fn require_ca_key(cluster: &Cluster) -> Result<(), Refusal> {
    let has_none = cluster.ledger().read(|state| derive_keys(state, SECRETS_CONTEXT, &[]).is_empty());
    if has_none { Err(missing_key_error()) } else { Ok(()) }
}

/// The values that are encrypted with an earlier key than the newest, by tenant.
pub(crate) fn values_with_old_key(state: &State) -> Vec<(Name, SecretRef)> {
    let newest = state.secret_key_number();
    let versions = state.secrets.values().flat_map(|secret| {
        let old = secret.versions.iter().filter(|version| version.key_number != newest);
        old.map(|version| {
            let secret_ref = SecretRef { name: secret.name.clone(), version: Some(version.number) };
            (secret.tenant.clone(), secret_ref)
        })
    });
    versions.collect()
}

/// Re-encrypts a value with the newest key. `None` if it was deleted or can no longer be decrypted.
pub(crate) fn reencrypt(cluster: &Cluster, tenant: &Name, secret_ref: &SecretRef) -> Option<Resealed> {
    let (keys, encrypted) = cluster.ledger().read(|state| {
        let keys = encryption_keys(state, state.secret_key_number());
        (keys, EncryptedSecret::lookup(state, tenant, secret_ref))
    });
    let encrypted = encrypted?;
    let sealed = seal::seal(keys.first()?, &encrypted.label, encrypted.decrypt().ok()?, &*cluster.seams().entropy);
    Some(Resealed { tenant: tenant.clone(), name: secret_ref.name.clone(), version: secret_ref.version?, sealed })
}

#[cfg(test)]
mod tests {
    use fabric::{Digest, KernelEntropy};
    use raft_store::command::SecretKey;
    use raft_store::state::{CaRecord, SecretRecord, SecretVersion};

    use super::*;
    use smartnode_cluster::fixtures::machine;

    fn ca(revision: u64) -> CaRecord {
        let key = vec![u8::try_from(revision).unwrap(); 40];
        CaRecord { cert_der: key.clone(), key_pkcs8: Some(key), added_ms: 0, revision }
    }

    /// Adds a version of a secret with this value, encrypted with the newest key.
    fn add_version(state: &mut State, number: u64, value: &str) {
        let (tenant, name): (Name, Name) = ("default".parse().unwrap(), "db".parse().unwrap());
        let key = state.secret_key_number();
        let sealed =
            seal::seal(&encryption_keys(state, key)[0], &secret_label(&tenant, &name), value.into(), &KernelEntropy);
        let existing = state.secret(&tenant, &name).map(|existing| existing.versions.clone());
        let mut versions = existing.unwrap_or_default();
        versions.push(SecretVersion { number, key_number: key, sealed, created_ms: 0 });
        let record = SecretRecord { tenant: tenant.clone(), name: name.clone(), versions, created_ms: 0, revision: 1 };
        state.secrets.insert((tenant, name), Arc::new(record));
    }

    #[test]
    fn machine_gets_the_secret_versions_in_its_spec() {
        let mut state = State::default();
        state.cas.insert(Digest([1; 32]), ca(1));
        add_version(&mut state, 1, "first");
        state.cas.insert(Digest([2; 32]), ca(2));
        state.secret_keys.insert(1, SecretKey { number: 1, part: Some([7; 32]) });
        add_version(&mut state, 2, "second");
        let mut machine = machine(1, None);
        let refs = [("/a", "db@1"), ("/b", "db@2")].map(|(path, secret)| (path.to_owned(), secret.to_owned()));
        machine.spec.options.secrets = refs.into();
        let files = decrypt_all(lookup_secrets(&state, &machine).unwrap()).unwrap().files;
        assert_eq!(files, [("/a".to_owned(), b"first".to_vec()), ("/b".to_owned(), b"second".to_vec())]);
        let old: Vec<_> =
            values_with_old_key(&state).into_iter().map(|(_, secret_ref)| secret_ref.to_string()).collect();
        assert_eq!(old, ["db@1"]);

        state.cas.remove(&Digest([1; 32]));
        let lost = decrypt_all(lookup_secrets(&state, &machine).unwrap()).unwrap_err();
        assert!(lost.message.contains("no longer has"), "{lost:?}");
        state.cas.clear();
        assert!(lookup_secrets(&state, &machine).is_none(), "a node without the CA's key has to ask");
    }
}
