//! Registry logins that a tenant stores in the ledger. The API never returns their passwords.

use fabric::model::Name;
use fabric::{Code, Peer, Refusal, RpcKind, records, wire};
use raft_store::command::PolicyKey;
use raft_store::policies::registries::{RegistryLogin, login_key, set_login};
use raft_store::state::State;
use raft_store::state::encryption::registry_label;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::Write;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{SetRegistryLogin, StoredRegistryLogin};
use smartnode_cluster::{Starting, decode_message, require_started, require_voter};
use smartnode_image_store::images::service::{Credentials, Reference};
use smartnode_secrets::{decrypt_policy, encrypt_policy, require_ca_key};

use crate::service::ImageService;

/// Decrypts a registry password for a node that has the voter role but is outside the Raft group, and so lacks the key.
pub(crate) const REGISTRY_PASSWORD_RPC: RpcKind = 700;

const USER_BYTES_MAX: usize = 256;
/// Large, because some registries use a whole key file as the password.
const PASSWORD_BYTES_MAX: usize = 12 << 10;

/// A registry password: encrypted in the request, decrypted in the response.
#[derive(Archive, Serialize, Deserialize)]
pub struct RegistryPasswordV1 {
    pub key: PolicyKey,
    pub password: Vec<u8>,
}
records!(RegistryPasswordV1 = (700, 1));

fn decrypt(state: &State, RegistryPasswordV1 { key, password }: &RegistryPasswordV1) -> Result<Vec<u8>, Refusal> {
    decrypt_policy(state, &registry_label(key), password)?.ok_or_else(|| {
        Refusal::internal(format!("failed to decrypt the stored login for {}", key.name))
            .hint(format!("smartnode image login {} --cluster", key.name))
    })
}

/// Serves [`REGISTRY_PASSWORD_RPC`].
pub(crate) async fn serve_password(
    starting: Starting<ImageService>,
    peer: Peer,
    body: Vec<u8>,
) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let request: RegistryPasswordV1 = decode_message(&body)?;
    let password = require_started(&starting)?.cluster.ledger().read(|state| decrypt(state, &request))?;
    Ok(wire::encode(&RegistryPasswordV1 { key: request.key, password }))
}

/// A tenant's logins, sorted by registry.
pub(crate) fn list(state: &State, tenant: &Name) -> Vec<(String, StoredRegistryLogin)> {
    let mut logins = Vec::new();
    for login in state.registry_logins_of(tenant) {
        let (registry, RegistryLogin { user, plain_http, .. }) = (login.key.name.clone(), login.value);
        logins.push((registry.clone(), StoredRegistryLogin { registry, user, plain_http }));
    }
    logins
}

impl ImageService {
    /// Stores or deletes a login.
    pub(crate) async fn store_login(
        &self,
        write: &Write,
        (tenant, registry): (&Name, &str),
        login: Option<SetRegistryLogin>,
    ) -> Result<(), Failure> {
        let reference = Reference::for_registry(registry)
            .ok_or_else(|| Failure::invalid("registry", registry, "HOST[:PORT], such as ghcr.io"))?;
        let key = login_key(tenant, reference.registry());
        let Some(SetRegistryLogin { user, password, plain_http }) = login else {
            return self.requests.set_policy(write, set_login(key, None)).await;
        };
        if !(1..=USER_BYTES_MAX).contains(&user.len()) || user.contains(char::is_control) {
            return Err(Failure::invalid("user", format!("{user:?}"), "1 to 256 bytes without control characters"));
        }
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            return Err(Failure::invalid("password", format!("{} bytes", password.len()), "1 byte to 12 KiB"));
        }
        let (label, entropy) = (registry_label(&key), &*self.cluster.seams().entropy);
        let sealed =
            self.cluster.ledger().read(|state| encrypt_policy(state, &label, password.into_bytes(), entropy))?;
        self.requests.set_policy(write, set_login(key, Some(RegistryLogin { user, sealed, plain_http }))).await
    }

    /// The credentials for a registry request: those that the client `sent`, or else the tenant's stored login.
    pub(crate) async fn credentials(
        &self,
        tenant: &Name,
        reference: &Reference,
        sent: Credentials,
    ) -> Result<Credentials, Refusal> {
        let (key, ledger) = (login_key(tenant, reference.registry()), self.cluster.ledger());
        let stored = ledger.read(|state| state.registry_login(&key));
        let (Credentials::Anonymous, Some(RegistryLogin { user, sealed, plain_http })) = (&sent, stored) else {
            return Ok(sent);
        };
        if reference.is_plain_http() && !plain_http {
            let message = format!("the stored login for {} is only sent over TLS", key.name);
            return Err(Refusal::new(Code::Denied, message)
                .hint(format!("to allow plain HTTP, run `smartnode image login http://{} --cluster`", key.name)));
        }
        let request = RegistryPasswordV1 { key, password: sealed };
        let password = if require_ca_key(&self.cluster).is_ok() {
            ledger.read(|state| decrypt(state, &request))?
        } else {
            let body = wire::encode(&request);
            self.cluster.call_voters::<RegistryPasswordV1>(REGISTRY_PASSWORD_RPC, body).await?.password
        };
        Ok(Credentials::Password { user, password: String::from_utf8_lossy(&password).into_owned() })
    }
}
