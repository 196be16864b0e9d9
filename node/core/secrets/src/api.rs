//! Admin API for secrets. Values are write-only.

use fabric::model::Name;
use fabric::random_bytes;
use raft_store::command::{Command, Resealed, SecretCommand, SecretKey};
use raft_store::state::{SecretRecord, State};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{RotatedSecrets, Secret};

use crate::encryption::{self, EncryptRequestV1, Secrets};

/// Target size of a ledger write with re-encrypted values. The last value in a batch may exceed it.
const BATCH_BYTES: usize = 64 << 10;
/// Upper bound for the size of the metadata written with each re-encrypted value.
const VALUE_OVERHEAD_BYTES: usize = 256;

fn ledger_command(request: SecretCommand) -> Command {
    Command::Secret(Box::new(request))
}

impl Secrets {
    /// Adds the next version of a secret, and keeps all earlier ones until the secret is next set.
    pub async fn append_version(&self, write: &Write, tenant: &Name, name: &Name, value: Vec<u8>) -> Result<()> {
        let request = EncryptRequestV1 { tenant: tenant.clone(), name: name.clone(), value };
        let encrypted = encryption::encrypt(self.cluster(), &request).await?;
        let (tenant, name, key, sealed) = (request.tenant, request.name, encrypted.key_number, encrypted.sealed);
        self.requests.write(write, ledger_command(SecretCommand::Append { tenant, name, key, sealed })).await.map(drop)
    }
}

fn secret_view(state: &State, record: &SecretRecord) -> Secret {
    let current = record.version();
    let numbers = record.versions.iter().map(|version| version.number);
    Secret {
        name: record.name.to_string(),
        version: current,
        earlier: numbers.filter(|number| *number != current).collect(),
        matching_versions: None,
        used_by: state.users_of_secret(&record.tenant, &record.name).into_iter().collect(),
        created_ms: record.created_ms,
        changed_ms: record.versions.last().map_or(record.created_ms, |version| version.created_ms),
        revision: record.revision,
    }
}

impl Secrets {
    fn find_secret(&self, tenant: &Name, name: &Name) -> Option<Secret> {
        self.cluster().ledger().read(|state| state.secret(tenant, name).map(|record| secret_view(state, record)))
    }

    /// Re-encrypts all values that do not use the newest key. Returns their number.
    async fn reencrypt_secrets(&self, write: &Write) -> Result<u64> {
        let outdated = self.cluster().ledger().read(encryption::values_with_old_key);
        let (mut count, mut bytes, mut values) = (0, 0, Vec::<Resealed>::new());
        let mut remaining = outdated.iter().peekable();
        while let Some((tenant, secret_ref)) = remaining.next() {
            if let Some(value) = encryption::reencrypt(self.cluster(), tenant, secret_ref) {
                (count, bytes) = (count + 1, bytes + value.sealed.len() + VALUE_OVERHEAD_BYTES);
                values.push(value);
            }
            if bytes >= BATCH_BYTES || (remaining.peek().is_none() && !values.is_empty()) {
                let key = self.cluster().ledger().read(State::secret_key_number);
                let request = SecretCommand::Reseal { key, values: std::mem::take(&mut values) };
                self.requests.write(write, ledger_command(request)).await?;
                bytes = 0;
            }
        }
        Ok(count)
    }
}

impl Secrets {
    /// Lists a tenant's secrets, sorted by name.
    pub async fn list_secrets(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Secret>> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let all: Vec<_> = self.cluster().ledger().read(|state| {
            let own = raft_store::state::entries_after(&state.secrets, tenant, query.cursor()).take(query.limit + 1);
            own.map(|record| (record.name.to_string(), record.clone())).collect()
        });
        let Page { items, has_more: more, staleness_ms, unreachable, partial } =
            self.requests.paginate(query, all.into_iter());
        let items =
            self.cluster().ledger().read(|state| items.iter().map(|record| secret_view(state, record)).collect());
        Ok(Page { items, has_more: more, staleness_ms, unreachable, partial })
    }

    pub async fn secret(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<Secret>> {
        self.requests.prepare_read(read).await?;
        let existing = self.find_secret(tenant, name);
        existing.map(|secret| self.requests.single_item(secret)).ok_or_else(|| Failure::not_found("secret", name))
    }

    /// Sets a secret's value; nothing changes when the secret has that value already.
    pub async fn set_secret(&self, write: &Write, tenant: &Name, name: &Name, value: Vec<u8>) -> Result<Secret> {
        let request = EncryptRequestV1 { tenant: tenant.clone(), name: name.clone(), value };
        let sealed = encryption::encrypt(self.cluster(), &request).await?;
        let before = self.find_secret(tenant, name);
        if let Some(same) = before.clone().filter(|existing| Some(existing.version) == sealed.unchanged_version) {
            return Ok(same);
        }
        let command = SecretCommand::Set {
            tenant: tenant.clone(),
            name: name.clone(),
            key: sealed.key_number,
            sealed: sealed.sealed,
            expected_revision: write.if_revision,
        };
        let applied = self.requests.write_with_index(write, ledger_command(command)).await?;
        if write.dry_run {
            let now_ms = self.cluster().now_ms();
            return Ok(match before {
                Some(before) => {
                    let matching_versions = encryption::matching_versions(self.cluster(), &request).await;
                    Secret { version: before.version + 1, changed_ms: now_ms, matching_versions, ..before }
                }
                None => Secret {
                    name: name.to_string(),
                    version: 1,
                    earlier: Vec::new(),
                    matching_versions: None,
                    used_by: Vec::new(),
                    created_ms: now_ms,
                    changed_ms: now_ms,
                    revision: applied.index,
                },
            });
        }
        let ledger = self.cluster().ledger();
        if ledger.read(|state| state.settings.index < applied.index) {
            // Wait for the local replica to catch up. The response must contain the new version number, since specs
            // refer to secrets by version.
            ledger.linearizable().await?;
        }
        let found = ledger.read(|state| state.secret(tenant, name).map(|record| record.without_values()));
        let record = ledger.as_written(&applied.outcome, found.ok_or_else(|| Failure::not_found("secret", name))?);
        Ok(ledger.read(|state| secret_view(state, &record)))
    }

    /// Deletes a secret that nothing uses.
    pub async fn delete_secret(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()> {
        let (tenant, name, expected_revision) = (tenant.clone(), name.clone(), write.if_revision);
        self.requests
            .write(write, ledger_command(SecretCommand::Delete { tenant, name, expected_revision }))
            .await
            .map(drop)
    }

    /// Encrypts all secrets of the cluster with a new key, and forgets the old one.
    pub async fn rotate_secrets(&self, write: &Write) -> Result<RotatedSecrets> {
        encryption::require_ca_key(self.cluster())?;
        self.cluster().ledger().linearizable().await?;
        let key = self.cluster().ledger().read(State::secret_key_number) + 1;
        let part = Some(random_bytes(&*self.cluster().seams().entropy));
        // Omit the idempotency key. Each attempt generates new random key material, so the ledger would reject a retry
        // as a different command under the same idempotency key.
        let unkeyed = Write { idempotency: None, if_revision: None, ..write.clone() };
        self.requests.write(&unkeyed, ledger_command(SecretCommand::Rotate(SecretKey { number: key, part }))).await?;
        if write.dry_run {
            let values =
                self.cluster().ledger().read(|state| state.secrets.values().map(|it| it.versions.len()).sum::<usize>());
            return Ok(RotatedSecrets { key, values: values as u64 });
        }
        Ok(RotatedSecrets { key, values: self.reencrypt_secrets(&unkeyed).await? })
    }
}
