//! Encrypts ledger values with keys derived from the CA key, and re-encrypts them when the CA changes.
//!
//! The log entry that changes the CA also re-encrypts all values, so no crash or concurrent write can leave one under
//! the old key. Nonces are derived from the content, so every replica computes the same bytes. A stored value consists
//! of the ciphertext, the tag and the nonce.

use std::sync::Arc;

use fabric::model::Name;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::{CaRecord, State};
use crate::command::{
    Command, GroupAction, Policy, PolicyCommand, PolicyKey, SecretCommand, SettingCommand, VolumeCommand,
};

/// Key derivation context of tenant secrets. Like the other contexts and labels, it is part of the ledger format.
pub const SECRETS_CONTEXT: &str = "smartnode secrets of tenants v1";
/// Key derivation context of sink addresses, the SSO client secret and ingress session cookies.
pub const POLICIES_CONTEXT: &str = "smartnode secrets of policies v1";
/// Key derivation context of the credentials in backup schedules. Their associated data is the volume or cluster id.
pub const BACKUPS_CONTEXT: &str = "smartnode places of scheduled backups v1";
/// The associated data of the SSO client secret.
pub const PROVIDER_LABEL: &str = "provider";

/// The associated data of a tenant secret.
pub fn secret_label(tenant: &Name, name: &Name) -> String {
    format!("{tenant}/{name}")
}

/// The associated data of a sink address.
pub fn sink_label(key: &PolicyKey) -> String {
    format!("sink {}/{}", key.tenant.as_ref().map_or("", |tenant| tenant.as_str()), key.name)
}

/// The associated data of a registry password.
pub fn registry_label(key: &PolicyKey) -> String {
    format!("registry {}/{}", key.tenant.as_ref().map_or("", |tenant| tenant.as_str()), key.name)
}

/// The associated data of a named backup target's credentials.
pub fn target_label(name: &str) -> String {
    format!("backup target {name}")
}

/// The associated data of a site link's secrets.
pub fn site_label(site: &str) -> String {
    format!("site {site}")
}

/// Derives the key for a context; `None` if this replica lacks the CA key.
pub fn derive_key(ca: &CaRecord, context: &str, key_material: &[u8]) -> Option<[u8; 32]> {
    Some(blake3::derive_key(context, &[ca.key_pkcs8.as_deref()?, key_material].concat()))
}

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the cipher takes 32-byte keys"))
}

/// The key derivation inputs (other than the CA key) and the associated data for one value.
pub(super) struct KeyScope {
    context: &'static str,
    key_material: Vec<u8>,
    label: String,
}

impl KeyScope {
    pub(super) fn new(context: &'static str, label: String) -> Self {
        KeyScope { context, key_material: Vec::new(), label }
    }

    pub(super) fn decrypt(&self, ca: &CaRecord, sealed: &[u8]) -> Option<Vec<u8>> {
        let key = derive_key(ca, self.context, &self.key_material)?;
        let (ciphertext, nonce) = sealed.split_last_chunk::<NONCE_LEN>()?;
        let (mut buffer, nonce) = (ciphertext.to_vec(), Nonce::assume_unique_for_key(*nonce));
        Some(cipher(&key).open_in_place(nonce, Aad::from(self.label.as_bytes()), &mut buffer).ok()?.to_vec())
    }

    pub(super) fn encrypt(&self, ca: &CaRecord, mut content: Vec<u8>) -> Option<Vec<u8>> {
        let (key, label) = (derive_key(ca, self.context, &self.key_material)?, self.label.as_bytes());
        let mut nonce = [0; NONCE_LEN];
        let mut hash = blake3::Hasher::new_keyed(&blake3::derive_key("smartnode re-encryption nonce v1", &key));
        hash.update(blake3::hash(label).as_bytes()).update(&content).finalize_xof().fill(&mut nonce);
        let unique = Nonce::assume_unique_for_key(nonce);
        cipher(&key).seal_in_place_append_tag(unique, Aad::from(label), &mut content).ok()?;
        content.extend(nonce);
        Some(content)
    }
}

fn encrypted_policy_field<'a>(key: &PolicyKey, policy: &'a mut Policy) -> Option<(KeyScope, &'a mut Vec<u8>)> {
    let (label, sealed) = match policy {
        Policy::RegistryLogin { sealed, .. } => (registry_label(key), sealed),
        Policy::NamedTarget(target) => (target_label(&key.name), &mut target.sealed),
        Policy::SiteLink(link) => (site_label(&key.name), &mut link.sealed),
        Policy::Sink(sink) => (sink_label(key), &mut sink.sealed),
        Policy::Provider(provider) if !provider.sealed.is_empty() => (PROVIDER_LABEL.to_owned(), &mut provider.sealed),
        _ => return None,
    };
    Some((KeyScope::new(POLICIES_CONTEXT, label), sealed))
}

impl State {
    pub(super) fn secret_scope(&self, tenant: &Name, name: &Name, key: u64) -> KeyScope {
        let part = self.secret_keys.get(&key).and_then(|key| key.part).map(Vec::from).unwrap_or_default();
        KeyScope { context: SECRETS_CONTEXT, key_material: part, label: secret_label(tenant, name) }
    }

    /// Re-encrypts all values from the previous CA's key to the current CA's key. Revisions are not raised, since the
    /// plaintext is unchanged.
    pub(super) fn reencrypt(&mut self) {
        let before = self.clone_records();
        let (Some((_, old)), Some((_, new))) = (before.previous_ca(), before.current_ca()) else { return };
        let convert = |scope: KeyScope, sealed: &mut Vec<u8>| {
            if let Some(converted) = scope.decrypt(old, sealed).and_then(|plain| scope.encrypt(new, plain)) {
                *sealed = converted;
            }
        };
        for key @ (tenant, name) in before.secrets.keys() {
            let Some(secret) = self.secrets.get_mut(key) else { continue };
            for version in &mut Arc::make_mut(secret).versions {
                convert(before.secret_scope(tenant, name, version.key_number), &mut version.sealed);
            }
        }
        for key in before.policies.keys() {
            let Some(record) = self.policies.get_mut(key) else { continue };
            if let Some((scope, sealed)) = encrypted_policy_field(key, &mut Arc::make_mut(record).policy) {
                convert(scope, sealed);
            }
        }
        for id in before.volumes.values().filter(|volume| volume.backup.is_some()).map(|volume| volume.id) {
            if let Some(plan) = self.volumes.get_mut(&id).and_then(|volume| volume.backup.as_mut()) {
                convert(KeyScope::new(BACKUPS_CONTEXT, id.to_string()), &mut plan.sealed);
            }
        }
        if let Some(plan) = &mut self.settings.extension.backup {
            convert(KeyScope::new(BACKUPS_CONTEXT, before.settings.cluster_id.to_string()), &mut plan.sealed);
        }
    }

    /// Whether the encrypted values in a command can be decrypted with a trusted CA's key. Always true on a replica
    /// without keys, which only does dry runs.
    pub(super) fn can_decrypt(&self, command: &Command) -> bool {
        let decrypts = |scope: KeyScope, sealed: &[u8]| {
            self.cas.values().any(|ca| ca.key_pkcs8.is_none() || scope.decrypt(ca, sealed).is_some())
        };
        let decrypts_for_volume = |tenant: &Name, name: &Name, sealed: &[u8]| {
            let volume = self.volume_by_name(tenant, name);
            volume.is_none_or(|volume| decrypts(KeyScope::new(BACKUPS_CONTEXT, volume.id.to_string()), sealed))
        };
        match command {
            Command::Secret(request) => match &**request {
                SecretCommand::Set { tenant, name, key, sealed, .. }
                | SecretCommand::Append { tenant, name, key, sealed } => {
                    decrypts(self.secret_scope(tenant, name, *key), sealed)
                }
                SecretCommand::Reseal { key, values } => {
                    values.iter().all(|it| decrypts(self.secret_scope(&it.tenant, &it.name, *key), &it.sealed))
                }
                _ => true,
            },
            Command::Policy(request) => {
                let (key, policy) = match &**request {
                    PolicyCommand::Put { key, policy } => (key, policy),
                    PolicyCommand::Replace { key, policy: Some(policy), .. } => (key, &**policy),
                    PolicyCommand::Site { key, action } => match &**action {
                        crate::command::SiteAction::Set { policy: Some(policy), .. } => (key, policy),
                        _ => return true,
                    },
                    _ => return true,
                };
                encrypted_policy_field(key, &mut policy.clone()).is_none_or(|(scope, sealed)| decrypts(scope, sealed))
            }
            Command::Setting(request) => {
                let SettingCommand::BackUp { plan: Some(plan) } = &**request else { return true };
                decrypts(KeyScope::new(BACKUPS_CONTEXT, self.settings.cluster_id.to_string()), &plan.sealed)
            }
            Command::Volume(request) => match &**request {
                VolumeCommand::Schedule { tenant, name, plan: Some(plan), .. } => {
                    decrypts_for_volume(tenant, name, &plan.sealed)
                }
                VolumeCommand::Group(group) => {
                    let GroupAction::Schedule { plan, .. } = &group.action else { return true };
                    decrypts_for_volume(&group.tenant, &group.name, &plan.sealed)
                }
                _ => true,
            },
            _ => true,
        }
    }
}
