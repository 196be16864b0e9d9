//! Secrets through the admin port. Their values go in, and never out.

use async_trait::async_trait;
use fabric::model::Name;
use fabric::seams::draw;
use raft_store::command::{Command, Resealed, SecretAsk, SecretKey};
use raft_store::state::{SecretRecord, State};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::{RotatedSecrets, Secret};
use smartnode_machines::secrets::{self, SealAskV1};

use super::NodeBackend;

/// Values that were encrypted again are written to the ledger in batches. A batch ends with the value that reaches this size.
const PART_BYTES: usize = 64 << 10;
/// Upper bound for the size of a value's other fields.
const VALUE_BYTES: usize = 256;

fn command(ask: SecretAsk) -> Command {
    Command::Secret(Box::new(ask))
}

fn shown(state: &State, record: &SecretRecord) -> Secret {
    let present = record.version();
    let numbers = record.versions.iter().map(|version| version.number);
    Secret {
        name: record.name.to_string(),
        version: present,
        earlier: numbers.filter(|number| *number != present).collect(),
        used_by: state.users_of_secret(&record.tenant, &record.name).into_iter().collect(),
        created_ms: record.created_ms,
        changed_ms: record.versions.last().map_or(record.created_ms, |version| version.made_ms),
        revision: record.revision,
    }
}

impl NodeBackend {
    fn known_secret(&self, tenant: &Name, name: &Name) -> Option<Secret> {
        self.cluster.ledger.read(|state| state.secret(tenant, name).map(|record| shown(state, record)))
    }

    /// Encrypts all values again that are not encrypted with the newest key. Returns their number.
    async fn renew_secrets(&self, write: &Write) -> Result<u64> {
        let outdated = self.cluster.ledger.read(secrets::outdated);
        let (mut renewed, mut bytes, mut values) = (0, 0, Vec::<Resealed>::new());
        let mut left = outdated.iter().peekable();
        while let Some((tenant, used)) = left.next() {
            if let Some(value) = secrets::renewed(&self.context, tenant, used) {
                (renewed, bytes) = (renewed + 1, bytes + value.sealed.len() + VALUE_BYTES);
                values.push(value);
            }
            if bytes >= PART_BYTES || (left.peek().is_none() && !values.is_empty()) {
                let key = self.cluster.ledger.read(State::secret_key);
                let ask = SecretAsk::Reseal { key, values: std::mem::take(&mut values) };
                self.write(write, command(ask)).await?;
                bytes = 0;
            }
        }
        Ok(renewed)
    }
}

#[async_trait]
impl SecretBackend for NodeBackend {
    async fn list_secrets(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Secret>> {
        self.fresh(read).await?;
        self.check_tenant(tenant)?;
        let all: Vec<_> = self.cluster.ledger.read(|state| {
            let own = state.secrets.values().filter(|record| record.tenant == *tenant);
            own.map(|record| (record.name.to_string(), record.clone())).collect()
        });
        let Page { items, more, staleness_ms, unreachable, partial } = self.page(query, all.into_iter());
        let items = self.cluster.ledger.read(|state| items.iter().map(|record| shown(state, record)).collect());
        Ok(Page { items, more, staleness_ms, unreachable, partial })
    }

    async fn secret(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<Secret>> {
        self.fresh(read).await?;
        let known = self.known_secret(tenant, name);
        known.map(|secret| self.one(secret)).ok_or_else(|| Failure::not_found("secret", name))
    }

    async fn set_secret(&self, write: &Write, tenant: &Name, name: &Name, value: Vec<u8>) -> Result<Secret> {
        let ask = SealAskV1 { tenant: tenant.clone(), name: name.clone(), value };
        let sealed = secrets::seal(&self.context, &ask).await?;
        let before = self.known_secret(tenant, name);
        if let Some(same) = before.clone().filter(|known| Some(known.version) == sealed.known_as) {
            return Ok(same);
        }
        let ask = SecretAsk::Set {
            tenant: tenant.clone(),
            name: name.clone(),
            key: sealed.key,
            sealed: sealed.sealed,
            expected_revision: write.if_revision,
        };
        let applied = self.write_at(write, command(ask)).await?;
        if write.dry_run {
            let now_ms = self.cluster.now_ms();
            return Ok(match before {
                Some(before) => Secret { version: before.version + 1, changed_ms: now_ms, ..before },
                None => Secret {
                    name: name.to_string(),
                    version: 1,
                    earlier: Vec::new(),
                    used_by: Vec::new(),
                    created_ms: now_ms,
                    changed_ms: now_ms,
                    revision: applied.index,
                },
            });
        }
        let ledger = &self.cluster.ledger;
        if ledger.read(|state| state.settings.index < applied.index) {
            // Specs name a value by its version, which a replica that lags may not know.
            ledger.linearizable().await?;
        }
        let found = ledger.read(|state| state.secret(tenant, name).map(|record| record.without_values()));
        let record = ledger.as_written(&applied.outcome, found.ok_or_else(|| Failure::not_found("secret", name))?);
        Ok(ledger.read(|state| shown(state, &record)))
    }

    async fn delete_secret(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()> {
        let (tenant, name, expected_revision) = (tenant.clone(), name.clone(), write.if_revision);
        self.write(write, command(SecretAsk::Delete { tenant, name, expected_revision })).await.map(drop)
    }

    async fn rotate_secrets(&self, write: &Write) -> Result<RotatedSecrets> {
        secrets::check_key(&self.cluster)?;
        self.cluster.ledger.linearizable().await?;
        let key = self.cluster.ledger.read(State::secret_key) + 1;
        let part = Some(draw(&*self.context.seams.entropy));
        // The idempotency key is left out: each request draws another key part, so the ledger would refuse a repeated
        // request as another one with the same key.
        let once = Write { idempotency: None, if_revision: None, ..write.clone() };
        self.write(&once, command(SecretAsk::Rotate(SecretKey { number: key, part }))).await?;
        if write.dry_run {
            let values =
                self.cluster.ledger.read(|state| state.secrets.values().map(|it| it.versions.len()).sum::<usize>());
            return Ok(RotatedSecrets { key, values: values as u64 });
        }
        Ok(RotatedSecrets { key, values: self.renew_secrets(&once).await? })
    }
}
