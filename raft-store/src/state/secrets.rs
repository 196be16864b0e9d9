//! Tenant secrets: encrypted values that machines read as files.
//!
//! Specs pin each secret to a version. So a recreated machine gets the same values, a new value is an ordinary spec
//! change, and a service rollback also rolls back its secrets. A version is retained while any spec refers to it. This
//! module never sees plaintext: `smartnode_secrets` has the key, and `encryption` re-encrypts values when the
//! CA changes.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use fabric::model::{Desired, MachineOptions, MachineSpec, Name, SECRET_BYTES_MAX, SecretRef, ServiceRecord};
use fabric::{Code, Refusal, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::tags::Tag;
use super::{State, check_name, check_revision, retain};
use crate::command::{Outcome, Resealed, SecretCommand, SecretKey, SecretKeyV1};

/// Maximum number of secrets in the cluster.
pub(super) const SECRETS_MAX: usize = 10_000;
pub(super) const TOTAL_BYTES_MAX: usize = 64 << 20;
/// Maximum encryption overhead per value.
const SEAL_OVERHEAD_MAX: usize = 64;
/// Versions retained per secret.
const VERSIONS_MAX: usize = 32;
/// Unused versions that a unit's standby retains, for a rollback after its promotion.
const STANDBY_VERSIONS: u64 = 8;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SecretVersionV1 {
    /// Starts at 1 for each secret.
    pub number: u64,
    /// Number of the encryption key in `State::secret_keys`; 0 before the first key rotation.
    pub key_number: u64,
    /// The encrypted value. Empty on nodes outside the Raft group, which must not have it.
    pub sealed: Vec<u8>,
    /// When it was set, Unix milliseconds.
    pub created_ms: u64,
}
pub type SecretVersion = SecretVersionV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SecretRecordV1 {
    pub tenant: Name,
    /// Unique among the tenant's secrets.
    pub name: Name,
    /// Earlier versions that are still in use, followed by the current one.
    pub versions: Vec<SecretVersion>,
    /// Unix milliseconds.
    pub created_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type SecretRecord = SecretRecordV1;

records!(SecretRecordV1 = (133, 1), SecretKeyV1 = (134, 1));

impl SecretRecordV1 {
    /// The current version number.
    pub fn version(&self) -> u64 {
        self.versions.last().map_or(0, |version| version.number)
    }

    /// A copy for nodes that must not have the secret's values.
    pub fn without_values(&self) -> Self {
        let mut bare = self.clone();
        bare.versions.iter_mut().for_each(|version| version.sealed.clear());
        bare
    }
}

/// The versions of a secret that `options` refer to.
fn referenced_versions<'a>(options: &'a MachineOptions, name: &'a Name) -> impl Iterator<Item = u64> + 'a {
    let uses = options.secrets.values().filter_map(|text| SecretRef::parse(text));
    uses.filter(move |used| used.name == *name).filter_map(|used| used.version)
}

fn secret_not_found(tenant: &Name, name: &Name) -> Refusal {
    Refusal::new(Code::NotFound, reason!(SecretNotFound, tenant, name))
        .field("secret", name)
        .hint(reason!(CreateSecret, name))
}

impl State {
    pub fn secret(&self, tenant: &Name, name: &Name) -> Option<&Arc<SecretRecord>> {
        self.secrets.get(&(tenant.clone(), name.clone()))
    }

    /// Number of the current encryption key; 0 before the first key rotation.
    pub fn secret_key_number(&self) -> u64 {
        self.secret_keys.get_max().map_or(0, |(number, _)| *number)
    }

    fn secret_of(&self, tenant: &Name, name: &Name) -> Result<&Arc<SecretRecord>, Refusal> {
        check_name("secret", name)?;
        self.secret(tenant, name).ok_or_else(|| secret_not_found(tenant, name))
    }

    /// Pins each unversioned secret in the spec to its current version.
    pub(super) fn pin_secret_versions<'a>(
        &self,
        tenant: &Name,
        spec: &'a MachineSpec,
    ) -> Result<Cow<'a, MachineSpec>, Refusal> {
        if spec.options.secrets.is_empty() {
            return Ok(Cow::Borrowed(spec));
        }
        let mut spec = spec.clone();
        for text in spec.options.secrets.values_mut() {
            let Some(SecretRef { name, version }) = SecretRef::parse(text) else { continue };
            let secret = self.secret_of(tenant, &name)?;
            let number = version.unwrap_or_else(|| secret.version());
            if !secret.versions.iter().any(|existing| existing.number == number) {
                let message = reason!(SecretVersionNotFound, name, number, secret.version());
                return Err(Refusal::new(Code::NotFound, message).field("secret", text));
            }
            *text = SecretRef { name, version: Some(number) }.to_string();
        }
        Ok(Cow::Owned(spec))
    }

    /// The services and standalone machines that prevent a secret's deletion, as `service NAME` or `machine NAME`.
    pub fn users_of_secret(&self, tenant: &Name, name: &Name) -> BTreeSet<String> {
        let tag = Tag::Secret { tenant, name };
        let uses = |options: &MachineOptions| referenced_versions(options, name).next().is_some();
        let is_needed = |service: &&ServiceRecord| {
            // If an update fails, the service returns to its last good template.
            let before = service.last_good_template.and_then(|template| service.find_template(template));
            uses(&service.spec.machine.options) || before.is_some_and(|(machine, _)| uses(&machine.options))
        };
        let services = self
            .tagged_services(tag)
            .filter(|it| it.tenant == *tenant)
            .filter(is_needed)
            .map(|service| format!("service {}", service.name));
        let machines = self.tagged_machines(tag).filter(|it| it.tenant == *tenant).filter(|machine| {
            // A machine that is being deleted or drained has already received its secrets.
            let is_active = machine.desired != Desired::Deleted && !self.is_machine_draining(machine.id);
            is_active && uses(&machine.spec.options)
        });
        let machines = machines.map(|machine| match self.service_of(machine.id) {
            Some(service) => format!("service {}", service.name),
            None => format!("machine {}", machine.name),
        });
        services.chain(machines).collect()
    }

    /// The versions of a secret that are referenced by machines, services, or older service templates kept for
    /// rollback.
    fn secret_versions_in_use(&self, tenant: &Name, name: &Name) -> BTreeSet<u64> {
        let tag = Tag::Secret { tenant, name };
        let templates = self.tagged_services(tag).filter(|it| it.tenant == *tenant).flat_map(|service| {
            let earlier = service.history.iter().map(|template| &template.machine);
            earlier.chain([&service.spec.machine]).flat_map(move |machine| referenced_versions(&machine.options, name))
        });
        let machines = self
            .tagged_machines(tag)
            .filter(|it| it.tenant == *tenant)
            .flat_map(move |machine| referenced_versions(&machine.spec.options, name));
        templates.chain(machines).collect()
    }

    /// Whether a unit's standby uses a secret. Its services lack the primary's history, which retains the versions.
    fn is_standby_secret(&self, tenant: &Name, name: &Name) -> bool {
        let users = self.tagged_services(Tag::Secret { tenant, name }).filter(|it| it.tenant == *tenant);
        users.filter_map(|service| self.unit_of_service(service)).any(|unit| self.is_unit_standby(&unit))
    }

    pub(super) fn apply_secret(&mut self, command: &SecretCommand) -> Result<Outcome, Refusal> {
        match command {
            SecretCommand::Set { tenant, name, key, sealed, expected_revision } => {
                self.set_secret((tenant, name), (*key, sealed), *expected_revision, false)
            }
            SecretCommand::Append { tenant, name, key, sealed } => {
                self.set_secret((tenant, name), (*key, sealed), None, true)
            }
            SecretCommand::Delete { tenant, name, expected_revision } => {
                self.delete_secret(tenant, name, *expected_revision)
            }
            SecretCommand::Rotate(key) => self.rotate_secrets(key),
            SecretCommand::Reseal { key, values } => self.reseal_secrets(*key, values),
        }
    }

    fn set_secret(
        &mut self,
        (tenant, name): (&Name, &Name),
        (key, sealed): (u64, &[u8]),
        expected: Option<u64>,
        keeps_unused: bool,
    ) -> Result<Outcome, Refusal> {
        check_name("name", name)?;
        self.tenant_of(tenant)?;
        let existing = self.secret(tenant, name);
        check_revision(expected, existing.map_or(0, |existing| existing.revision))?;
        self.check_secret_key(key)?;
        if !(1..=SECRET_BYTES_MAX + SEAL_OVERHEAD_MAX).contains(&sealed.len()) {
            let message = reason!(SecretTooLarge, SECRET_BYTES_MAX >> 10);
            return Err(Refusal::new(Code::Invalid, message).field("value", format!("{} bytes", sealed.len())));
        }
        let bytes: usize = self.secrets.values().flat_map(|it| &it.versions).map(|version| version.sealed.len()).sum();
        if (existing.is_none() && self.secrets.len() >= SECRETS_MAX) || bytes + sealed.len() > TOTAL_BYTES_MAX {
            let message = reason!(SecretLimit, SECRETS_MAX, TOTAL_BYTES_MAX >> 20);
            return Err(Refusal::new(Code::Limit, message).hint(reason!(DeleteSecrets)));
        }
        let (now_ms, revision) = (self.now_ms(), self.revision());
        let (number, created_ms) =
            existing.map_or((1, now_ms), |existing| (existing.version() + 1, existing.created_ms));
        let mut in_use = self.secret_versions_in_use(tenant, name);
        if self.is_standby_secret(tenant, name) {
            in_use.extend(number.saturating_sub(STANDBY_VERSIONS)..number);
        }
        let earlier = existing.into_iter().flat_map(|existing| &existing.versions);
        let mut versions: Vec<SecretVersion> =
            earlier.filter(|version| keeps_unused || in_use.contains(&version.number)).cloned().collect();
        if versions.len() >= VERSIONS_MAX {
            let message = reason!(SecretVersionLimit, VERSIONS_MAX, name);
            return Err(Refusal::new(Code::Limit, message).field("secret", name).hint(reason!(UseCurrentSecret, name)));
        }
        versions.push(SecretVersion { number, key_number: key, sealed: sealed.to_vec(), created_ms: now_ms });
        let (tenant, name) = (tenant.clone(), name.clone());
        let record = SecretRecord { tenant: tenant.clone(), name: name.clone(), versions, created_ms, revision };
        self.secrets.insert((tenant, name), Arc::new(record));
        Ok(Outcome::Done { revision })
    }

    fn delete_secret(&mut self, tenant: &Name, name: &Name, expected: Option<u64>) -> Result<Outcome, Refusal> {
        check_revision(expected, self.secret_of(tenant, name)?.revision)?;
        if let Some(user) = self.users_of_secret(tenant, name).first() {
            return Err(Refusal::new(Code::InUse, reason!(SecretInUse, name, user))
                .field("secret", name)
                .hint(reason!(ShowSecretUsers, name)));
        }
        self.secrets.remove(&(tenant.clone(), name.clone()));
        Ok(Outcome::Removed)
    }

    /// Values must be encrypted with the newest key.
    fn check_secret_key(&self, key: u64) -> Result<(), Refusal> {
        let newest = self.secret_key_number();
        if key == newest {
            return Ok(());
        }
        let message = reason!(SecretKeyOutdated, newest, key);
        Err(Refusal::new(Code::OtherKey, message).hint(reason!(TryAgain)))
    }

    fn rotate_secrets(&mut self, key: &SecretKey) -> Result<Outcome, Refusal> {
        if key.number != self.secret_key_number() + 1 || key.part.is_none() {
            let message = reason!(SecretKeyRotated, self.secret_key_number());
            return Err(Refusal::new(Code::OtherKey, message).hint(reason!(TryAgain)));
        }
        self.secret_keys.insert(key.number, key.clone());
        self.prune_secret_keys();
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Stores re-encrypted values, skipping any that were deleted meanwhile.
    fn reseal_secrets(&mut self, key: u64, values: &[Resealed]) -> Result<Outcome, Refusal> {
        self.check_secret_key(key)?;
        if let Some(long) = values.iter().find(|value| value.sealed.len() > SECRET_BYTES_MAX + SEAL_OVERHEAD_MAX) {
            return Err(Refusal::new(Code::Invalid, reason!(ResealedTooLarge)).field("secret", &long.name));
        }
        for Resealed { tenant, name, version, sealed } in values {
            let Some(secret) = self.secrets.get_mut(&(tenant.clone(), name.clone())) else { continue };
            if let Some(existing) =
                Arc::make_mut(secret).versions.iter_mut().find(|existing| existing.number == *version)
            {
                (existing.key_number, existing.sealed) = (key, sealed.clone());
            }
        }
        self.prune_secret_keys();
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Removes old keys that no value uses any more.
    fn prune_secret_keys(&mut self) {
        let newest = self.secret_key_number();
        let used: BTreeSet<u64> =
            self.secrets.values().flat_map(|secret| &secret.versions).map(|version| version.key_number).collect();
        retain(&mut self.secret_keys, |number, _| *number == newest || used.contains(number));
    }
}
