//! Converts the state to and from a snapshot: a sequence of framed records in a fixed order.
//!
//! The order is part of the format: equal states give equal bytes, which [`State::digest`] relies on (invariant I10).
//! Indexes are omitted and rebuilt on load. A trailer holds the record count and digest, to detect missing or mixed-up
//! records.

use fabric::extension::{Extensible, ExtensionV1};
use fabric::model::{
    ImageRecord, ImageVariants, MachineRecord, Name, NetworkRecord, NodeRecord, ServiceRecord, TenantRecord, Tombstone,
    VolumeRecord,
};
use fabric::wire::{self, Record, WireError};
use fabric::{Digest, MachineId, VolumeId, records};
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;

use crate::command::{AcmeAccount, SecretKey};
use crate::state::{
    AbsenceRecord, AlertRecord, ApiTokenRecord, AuditEntry, BillLineV1, CaRecord, CertificateRecord, ClosedUsageV1,
    DeploymentRecord, DomainRecord, FormerNodeRecord, IdempotencyRecord, LastBatchV1, MemberRecord, Metering, PayerV1,
    PlacementRevision, PolicyRecord, SecretRecord, Settings, State, TenantPolicyRecord, TokenRecord, VolumeOrigin,
};

/// The last record of a snapshot.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotEndV1 {
    /// Number of records before this one.
    pub record_count: u64,
    /// BLAKE3 hash of all preceding frames.
    pub digest: Digest,
}
pub type SnapshotEnd = SnapshotEndV1;
records!(SnapshotEndV1 = (120, 1));

/// Why a snapshot could not be loaded.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum SnapshotError {
    /// A record is damaged.
    #[error("record {index} of the snapshot is damaged: {cause}")]
    Record {
        index: usize,
        #[source]
        cause: WireError,
    },
    /// The record type is unknown to this binary. The node must halt rather than skip the record.
    #[error("snapshot record {index} has unsupported type {kind} version {version}; upgrade smartnode")]
    Unknown { index: usize, kind: u16, version: u16 },
    /// Records are missing, were added, or do not match the digest.
    #[error("incomplete snapshot: {0}")]
    Incomplete(&'static str),
}

/// Whether a snapshot includes secret values and private keys (of CAs, certificates and ACME accounts).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaKeys {
    /// Included: for voters and standbys.
    With,
    /// Left out: for all other nodes.
    Without,
}

/// Encodes the state as frames of at most `FRAME_BYTES_MAX` bytes, ending with [`SnapshotEnd`].
pub fn to_records(state: &State, keys: CaKeys) -> impl Iterator<Item = Vec<u8>> + '_ {
    let mut hash = blake3::Hasher::new();
    let mut records = 0;
    let mut body = body_frames(state, keys);
    let mut ended = false;
    std::iter::from_fn(move || {
        if let Some(frame) = body.next() {
            hash.update(&frame);
            records += 1;
            return Some(frame);
        }
        let end = SnapshotEnd { record_count: records, digest: Digest(*hash.finalize().as_bytes()) };
        (!std::mem::replace(&mut ended, true)).then(|| wire::encode(&end))
    })
}

/// Encodes secrets and their encryption keys.
fn secret_frames<'a>(
    secrets: impl Iterator<Item = &'a SecretRecord> + 'a,
    secret_keys: impl Iterator<Item = &'a SecretKey> + 'a,
    keys: CaKeys,
) -> impl Iterator<Item = Vec<u8>> + 'a {
    let secret = move |record: &SecretRecord| match keys {
        CaKeys::With => wire::encode(record),
        CaKeys::Without => wire::encode(&record.without_values()),
    };
    let secret_key = move |key: &SecretKey| match keys {
        CaKeys::With => wire::encode(key),
        CaKeys::Without => wire::encode(&SecretKey { part: None, ..key.clone() }),
    };
    secrets.map(secret).chain(secret_keys.map(secret_key))
}

/// Encodes certificates and ACME accounts.
fn ingress_frames<'a>(
    certificates: impl Iterator<Item = &'a CertificateRecord> + 'a,
    accounts: impl Iterator<Item = &'a AcmeAccount> + 'a,
    keys: CaKeys,
) -> impl Iterator<Item = Vec<u8>> + 'a {
    let certificate = move |record: &CertificateRecord| match keys {
        CaKeys::With => wire::encode(record),
        CaKeys::Without => wire::encode(&record.without_key()),
    };
    let account = move |account: &AcmeAccount| match keys {
        CaKeys::With => wire::encode(account),
        CaKeys::Without => wire::encode(&AcmeAccount { credentials: None, ..account.clone() }),
    };
    certificates.map(certificate).chain(accounts.map(account))
}

fn policy_frame(record: &PolicyRecord, keys: CaKeys) -> Vec<u8> {
    match (keys, record.without_credentials()) {
        (CaKeys::Without, Some(stripped)) => wire::encode(&stripped),
        _ => wire::encode(record),
    }
}

fn metering_frames(metering: &Metering) -> impl Iterator<Item = Vec<u8>> + '_ {
    let lines = metering.lines.iter().map(|(key, amounts)| wire::encode(&BillLineV1(key.clone(), *amounts)));
    let batches = metering.last_batches.iter().map(|(node, batch)| wire::encode(&LastBatchV1(*node, *batch)));
    let payers = metering.payers.iter().map(|(deleted, payer)| wire::encode(&PayerV1(deleted.clone(), payer.clone())));
    let orders = (!metering.acme_orders.0.is_empty()).then(|| wire::encode(&*metering.acme_orders));
    lines.chain(batches).chain(payers).chain(orders).chain(frames(metering.undelivered.iter().map(|closed| &**closed)))
}

fn body_frames(state: &State, keys: CaKeys) -> impl Iterator<Item = Vec<u8>> + '_ {
    let ca = move |ca: &CaRecord| match keys {
        CaKeys::With => wire::encode(ca),
        CaKeys::Without => wire::encode(&CaRecord { key_pkcs8: None, ..ca.clone() }),
    };
    // Destructure without `..`, so that a new field fails to compile until it is encoded or explicitly ignored here.
    let State {
        settings,
        cas,
        nodes,
        absences,
        placement_revisions: revisions,
        tombstones,
        former_nodes,
        tokens,
        tenants,
        images,
        image_variants,
        networks,
        machines,
        services,
        volumes,
        certificates,
        acme_accounts: accounts,
        secrets,
        secret_keys,
        alerts,
        members,
        api_tokens,
        volume_origins,
        deployments,
        tenant_policies,
        policies,
        metering,
        domains,
        audit,
        idempotency: _, // the same records as in the next field
        idempotency_order: responses,
        index: _, // rebuilt
    } = state;
    frames_with_extensions(std::iter::once(settings))
        .chain(cas.values().map(ca))
        .chain(frames(nodes.values()))
        .chain(frames(absences.values()))
        .chain(frames(revisions.values()))
        .chain(frames(tombstones.values()))
        .chain(frames(former_nodes.values()))
        .chain(frames(tokens.values()))
        .chain(frames_with_extensions(tenants.values()))
        .chain(frames_with_extensions(images.values()))
        .chain(frames(networks.values()))
        .chain(frames_with_extensions(machines.values()))
        .chain(frames_with_extensions(services.values()))
        .chain(secret_frames(secrets.values().map(|record| &**record), secret_keys.values(), keys))
        .chain(frames_with_extensions(volumes.values()))
        .chain(ingress_frames(certificates.values().map(|record| &**record), accounts.values(), keys))
        .chain(frames(alerts.values()))
        .chain(frames(members.values()))
        .chain(frames(api_tokens.values()))
        .chain(frames(deployments.values().map(|record| &**record)))
        .chain(frames(volume_origins.values().map(|record| &**record)))
        .chain(frames(tenant_policies.values()))
        .chain(policies.values().map(move |record| policy_frame(record, keys)))
        .chain(metering_frames(metering))
        .chain(frames(domains.values()))
        .chain(frames(image_variants.values()))
        .chain(frames(responses.iter().map(|response| &**response)))
        .chain(frames(audit.iter().map(|entry| &**entry)))
}

/// Encodes records, each followed by its extension frame if it has one.
pub(crate) fn frames_with_extensions<'a, T: Extensible + 'a>(
    records: impl Iterator<Item = &'a T> + 'a,
) -> impl Iterator<Item = Vec<u8>> + 'a {
    records.flat_map(|record| std::iter::once(wire::encode(record)).chain(record.extension_frame()))
}

fn frames<'a, T: Record + 'a>(records: impl Iterator<Item = &'a T> + 'a) -> impl Iterator<Item = Vec<u8>> + 'a {
    records.map(wire::encode)
}

/// Reads the state from its records.
pub fn from_records<B: AsRef<[u8]>>(records: impl IntoIterator<Item = B>) -> Result<State, SnapshotError> {
    let mut reader = Reader::default();
    for record in records {
        reader.push(record.as_ref())?;
    }
    reader.finish()
}

/// Reads a snapshot record by record, for a receiver that gets it in chunks.
#[derive(Debug, Default)]
pub struct Reader {
    state: State,
    hash: blake3::Hasher,
    record_count: usize,
    /// Key of the previous record. An extension frame applies to the record before it.
    previous_key: RecordKey,
    end: Option<SnapshotEnd>,
}

impl Reader {
    /// Reads the next framed record.
    pub fn push(&mut self, frame: &[u8]) -> Result<(), SnapshotError> {
        let at = self.record_count;
        let damaged = |cause| SnapshotError::Record { index: at, cause };
        if self.end.is_some() {
            return Err(SnapshotError::Incomplete("unexpected records after the end marker"));
        }
        let (header, _) = wire::verify(frame).map_err(damaged)?;
        let kind = (header.kind, header.version);
        if kind == (SnapshotEnd::TYPE, SnapshotEnd::VERSION) {
            self.end = Some(wire::decode(frame).map_err(damaged)?);
            return Ok(());
        }
        if kind == (ExtensionV1::TYPE, ExtensionV1::VERSION) {
            self.state.extend_record(std::mem::take(&mut self.previous_key), frame).map_err(damaged)?;
        } else {
            self.previous_key = self.state.load_record(kind, frame).map_err(damaged)?;
            if self.previous_key == RecordKey::Unknown {
                return Err(SnapshotError::Unknown { index: at, kind: header.kind, version: header.version });
            }
        }
        self.hash.update(frame);
        self.record_count += 1;
        Ok(())
    }

    /// Verifies the end marker and returns the state.
    pub fn finish(self) -> Result<State, SnapshotError> {
        let mut state = self.into_records()?;
        state.rebuild_index();
        Ok(state)
    }

    /// Like [`Reader::finish`], but builds no index.
    pub(crate) fn into_records(self) -> Result<State, SnapshotError> {
        let Some(end) = self.end else { return Err(SnapshotError::Incomplete("the end marker is missing")) };
        if end.record_count != self.record_count as u64 || end.digest.0 != *self.hash.finalize().as_bytes() {
            return Err(SnapshotError::Incomplete("record count or checksum mismatch"));
        }
        Ok(self.state)
    }
}

/// Identifies a loaded record, so that its extension frame can be applied to it.
#[derive(Debug, Default, PartialEq, Eq)]
enum RecordKey {
    Settings,
    Machine(MachineId),
    Image((Name, Name)),
    Service((Name, Name)),
    Tenant(Name),
    Volume(VolumeId),
    /// A record of a type without extensions.
    #[default]
    Other,
    Unknown,
}

macro_rules! take {
    ($self:ident, $kind:ident, $frame:ident, $($record:ty => |$value:ident| $keep:expr),+ $(,)?) => {
        $(if $kind == (<$record>::TYPE, <$record>::VERSION) {
            let $value: $record = wire::decode($frame)?;
            $keep;
            return Ok(RecordKey::Other);
        })+
    };
}

impl State {
    /// Adds one record to the state, unless the type is unknown.
    fn load_record(&mut self, kind: (u16, u16), frame: &[u8]) -> Result<RecordKey, WireError> {
        if kind == (Settings::TYPE, Settings::VERSION) {
            self.settings = wire::decode(frame)?;
            return Ok(RecordKey::Settings);
        }
        if kind == (MachineRecord::TYPE, MachineRecord::VERSION) {
            let machine: MachineRecord = wire::decode(frame)?;
            let id = machine.id;
            self.machines.insert(id, machine);
            return Ok(RecordKey::Machine(id));
        }
        if kind == (ServiceRecord::TYPE, ServiceRecord::VERSION) {
            let service: ServiceRecord = wire::decode(frame)?;
            let key = (service.tenant.clone(), service.name.clone());
            self.services.insert(key.clone(), service);
            return Ok(RecordKey::Service(key));
        }
        if kind == (ImageRecord::TYPE, ImageRecord::VERSION) {
            let image: ImageRecord = wire::decode(frame)?;
            let key = (image.tenant.clone(), image.name.clone());
            self.images.insert(key.clone(), image);
            return Ok(RecordKey::Image(key));
        }
        if kind == (TenantRecord::TYPE, TenantRecord::VERSION) {
            let tenant: TenantRecord = wire::decode(frame)?;
            let name = tenant.name.clone();
            self.tenants.insert(name.clone(), tenant);
            return Ok(RecordKey::Tenant(name));
        }
        if kind == (VolumeRecord::TYPE, VolumeRecord::VERSION) {
            let volume: VolumeRecord = wire::decode(frame)?;
            let id = volume.id;
            self.volumes.insert(id, volume);
            return Ok(RecordKey::Volume(id));
        }
        self.load_plain_record(kind, frame)
    }

    /// The part of [`State::load_record`] for types without extensions.
    fn load_plain_record(&mut self, kind: (u16, u16), frame: &[u8]) -> Result<RecordKey, WireError> {
        take!(self, kind, frame,
            CaRecord => |r| self.cas.insert(Digest::of(&r.cert_der), r),
            BillLineV1 => |r| self.metering.lines.insert(r.0, r.1),
            crate::state::AcmeOrdersV1 => |r| self.metering.acme_orders = r.into(),
            PayerV1 => |r| self.metering.payers.insert(r.0, r.1),
            LastBatchV1 => |r| self.metering.last_batches.insert(r.0, r.1),
            ClosedUsageV1 => |r| self.metering.undelivered.push_back(r.into()),
            NodeRecord => |r| self.nodes.insert(r.id, r),
            AbsenceRecord => |r| self.absences.insert(r.node, r),
            PlacementRevision => |r| self.placement_revisions.insert(r.node, r),
            Tombstone => |r| self.tombstones.insert(r.node, r),
            FormerNodeRecord => |r| self.former_nodes.insert(r.node, r),
            TokenRecord => |r| self.tokens.insert(r.id, r),
            NetworkRecord => |r| self.networks.insert(r.vni, r),
            CertificateRecord => |r| self.certificates.insert((r.tenant.clone(), r.domain.clone()), r.into()),
            AcmeAccount => |r| self.acme_accounts.insert(r.directory.clone(), r),
            SecretRecord => |r| self.secrets.insert((r.tenant.clone(), r.name.clone()), r.into()),
            SecretKey => |r| self.secret_keys.insert(r.number, r),
            MemberRecord => |r| self.members.insert((r.tenant.clone(), r.name.clone()), r),
            ApiTokenRecord => |r| self.api_tokens.insert(r.id, r),
            DeploymentRecord => |r| self.deployments.insert(r.key.clone(), r.into()),
            VolumeOrigin => |r| self.volume_origins.insert(r.volume, r.into()),
            TenantPolicyRecord => |r| self.tenant_policies.insert(r.tenant.clone(), r),
            PolicyRecord => |r| self.policies.insert(r.key.clone(), r.into()),
            AlertRecord => |r| self.alerts.insert(r.key.clone(), r),
            ImageVariants => |r| self.image_variants.insert((r.tenant.clone(), r.image), r),
            DomainRecord => |r| self.domains.insert(r.host.clone(), r),
            IdempotencyRecord => |r| self.push_idempotency_record(r),
            AuditEntry => |r| self.audit.push_back(r.into()),
        );
        Ok(RecordKey::Unknown)
    }

    /// Adds a record's extension fields.
    fn extend_record(&mut self, target: RecordKey, frame: &[u8]) -> Result<(), WireError> {
        match target {
            RecordKey::Settings => self.settings.decode_extension(frame),
            RecordKey::Machine(id) => self.machines.get_mut(&id).ok_or(WireError::Body)?.decode_extension(frame),
            RecordKey::Image(key) => self.images.get_mut(&key).ok_or(WireError::Body)?.decode_extension(frame),
            RecordKey::Service(key) => self.services.get_mut(&key).ok_or(WireError::Body)?.decode_extension(frame),
            RecordKey::Tenant(name) => self.tenants.get_mut(&name).ok_or(WireError::Body)?.decode_extension(frame),
            RecordKey::Volume(id) => self.volumes.get_mut(&id).ok_or(WireError::Body)?.decode_extension(frame),
            RecordKey::Other | RecordKey::Unknown => Err(WireError::Body),
        }
    }

    /// Digest of the whole state. It is equal on all nodes that have the same (cluster epoch, index).
    pub fn digest(&self) -> Digest {
        let mut hash = blake3::Hasher::new();
        for frame in body_frames(self, CaKeys::With) {
            hash.update(&frame);
        }
        Digest(*hash.finalize().as_bytes())
    }
}

#[cfg(test)]
mod tests;
