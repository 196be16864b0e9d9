//! The supplement: a second gossip value, needed because the node state format cannot be extended. No IO.
//!
//! It carries host pressure, host facts, unhealthy machines and volumes, and the running machines that are not ready.
//! Services and published ports use the last list to prefer ready machines.
//!
//! A node with nothing to report does not publish one. Each supplement uses the smallest format that holds it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rkyv::{Archive, Deserialize, Serialize};

use super::statement::{StatementError, hex, unhex};
use crate::identity::{NodeKey, verify_signature};
use crate::ids::{MachineId, NodeId, VolumeId};
use crate::limits::{ANCHORS_MAX, KERNEL_BYTES_MAX, RELAYED_REPORTED_MAX};
use crate::model::{HostFacts, Hypervisor, NatInfo, NodeCondition, Pressure};
use crate::wire::Record;
use crate::{records, wire};

/// The chitchat key. It starts with the node state's key, so the prefix subscription for states also fires for
/// supplements.
pub(super) const KEY: &str = "state-supplement";
/// Signed together with the record frame, for domain separation.
const CONTEXT: &[u8] = b"smartnode gossip supplement v1";
/// Maximum unready machines listed; further ones count as ready.
const UNREADY_MAX: usize = 64;
const UNHEALTHY_MACHINES_MAX: usize = 32;
const UNHEALTHY_VOLUMES_MAX: usize = 16;
/// HTTP and HTTPS.
const INGRESS_PORTS_MAX: usize = 2;
/// Maximum encoded size: machine and volume ids, host facts, key, signature and framing.
const BYTES_MAX: usize = 16 * (UNREADY_MAX + UNHEALTHY_MACHINES_MAX + UNHEALTHY_VOLUMES_MAX) + 1_200;

/// Information that a node publishes in addition to its state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Supplement {
    /// Running machines that are not ready to serve.
    pub unready: BTreeSet<MachineId>,
    /// Host pressure stall information; `None` if the kernel does not provide it.
    pub pressure: Option<Pressure>,
    /// Unhealthy machines and volumes.
    pub condition: NodeCondition,
    pub host: HostFacts,
}

/// The supplement as it is sent, with the node's key and signature.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(super) struct SupplementV1 {
    /// Drawn from the same counter as the sequence numbers of the node's states.
    sequence: u64,
    unready: Vec<MachineId>,
    pressure: Option<Pressure>,
    /// Raw Ed25519 key of the node.
    public_key: [u8; 32],
    /// Covers [`CONTEXT`] and this record's frame with an empty signature.
    signature: Vec<u8>,
}
/// [`SupplementV1`] plus the node condition and host facts.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(super) struct SupplementV2 {
    sequence: u64,
    unready: Vec<MachineId>,
    pressure: Option<Pressure>,
    unhealthy_machines: Vec<MachineId>,
    omitted_machine_count: u32,
    unhealthy_volumes: Vec<VolumeId>,
    clock_ahead_ms: Option<i64>,
    certificate_ends_ms: Option<u64>,
    host: HostFacts,
    /// Raw Ed25519 key of the node.
    public_key: [u8; 32],
    /// Covers [`CONTEXT`] and this record's frame with an empty signature.
    signature: Vec<u8>,
}
/// Used only while an ingress port is closed or the ACME configuration is invalid.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(super) struct SupplementV3 {
    /// The signature in here covers the whole record.
    base: SupplementV2,
    closed_ingress_ports: Vec<u16>,
    has_invalid_acme_config: bool,
}
records!(SupplementV1 = (51, 1), SupplementV2 = (51, 2), SupplementV3 = (51, 3));

impl SupplementV1 {
    fn signing_input(&self) -> Vec<u8> {
        let unsigned = SupplementV1 { signature: vec![], ..self.clone() };
        [CONTEXT, &wire::encode(&unsigned)].concat()
    }
}

impl SupplementV2 {
    fn signing_input(&self) -> Vec<u8> {
        let unsigned = SupplementV2 { signature: vec![], ..self.clone() };
        [CONTEXT, &wire::encode(&unsigned)].concat()
    }

    fn condition(&self) -> NodeCondition {
        NodeCondition {
            machines: self.unhealthy_machines.iter().copied().collect(),
            omitted_machines: self.omitted_machine_count,
            volumes: self.unhealthy_volumes.iter().copied().collect(),
            clock_ahead_ms: self.clock_ahead_ms,
            certificate_expiry_ms: self.certificate_ends_ms,
            ..NodeCondition::default()
        }
    }
}

impl SupplementV3 {
    fn condition(&self) -> NodeCondition {
        NodeCondition {
            closed_ingress_ports: self.closed_ingress_ports.clone(),
            has_invalid_acme_config: self.has_invalid_acme_config,
            ..self.base.condition()
        }
    }

    fn signing_input(&self) -> Vec<u8> {
        let mut unsigned = self.clone();
        unsigned.base.signature.clear();
        [CONTEXT, &wire::encode(&unsigned)].concat()
    }
}

pub(super) fn sign_and_encode(key: &NodeKey, sequence: u64, supplement: &Supplement) -> String {
    let unready = supplement.unready.iter().take(UNREADY_MAX).copied().collect();
    let (pressure, public_key, condition) = (supplement.pressure, key.public_key(), &supplement.condition);
    if *condition == NodeCondition::default() && supplement.host == HostFacts::default() {
        let mut record = SupplementV1 { sequence, unready, pressure, public_key, signature: vec![] };
        record.signature = key.sign(&record.signing_input());
        return hex(&wire::encode(&record));
    }
    let machines: Vec<MachineId> = condition.machines.iter().take(UNHEALTHY_MACHINES_MAX).copied().collect();
    let omitted = (condition.machines.len() - machines.len()) as u32;
    let mut record = SupplementV2 {
        sequence,
        unready,
        pressure,
        unhealthy_machines: machines,
        omitted_machine_count: condition.omitted_machines.saturating_add(omitted),
        unhealthy_volumes: condition.volumes.iter().take(UNHEALTHY_VOLUMES_MAX).copied().collect(),
        clock_ahead_ms: condition.clock_ahead_ms,
        certificate_ends_ms: condition.certificate_expiry_ms,
        host: supplement.host.clone(),
        public_key,
        signature: vec![],
    };
    if !condition.closed_ingress_ports.is_empty() || condition.has_invalid_acme_config {
        let mut record = SupplementV3 {
            base: record,
            closed_ingress_ports: condition.closed_ingress_ports.clone(),
            has_invalid_acme_config: condition.has_invalid_acme_config,
        };
        record.base.signature = key.sign(&record.signing_input());
        return hex(&wire::encode(&record));
    }
    record.signature = key.sign(&record.signing_input());
    hex(&wire::encode(&record))
}

/// Decodes and verifies a supplement stored under `node`. Also returns its sequence number.
fn decode_and_verify(node: NodeId, text: &str) -> Result<(u64, Supplement), StatementError> {
    if text.len() > 2 * BYTES_MAX {
        return Err(StatementError::Oversized(text.len().div_ceil(2)));
    }
    let frame = unhex(text).ok_or(StatementError::InvalidHex)?;
    let version = wire::verify(&frame)?.0.version;
    let (sequence, public_key, is_signed, supplement) = if version == SupplementV1::VERSION {
        let record: SupplementV1 = wire::decode(&frame)?;
        let is_signed = verify_signature(&record.public_key, &record.signing_input(), &record.signature);
        let (unready, pressure) = (record.unready.into_iter().collect(), record.pressure);
        (record.sequence, record.public_key, is_signed, Supplement { unready, pressure, ..Supplement::default() })
    } else {
        let (signed, condition, record) = if version == SupplementV3::VERSION {
            let record: SupplementV3 = wire::decode(&frame)?;
            (record.signing_input(), record.condition(), record.base)
        } else {
            let record: SupplementV2 = wire::decode(&frame)?;
            (record.signing_input(), record.condition(), record)
        };
        let is_signed = verify_signature(&record.public_key, &signed, &record.signature);
        let pressure = record.pressure;
        let supplement =
            Supplement { unready: record.unready.into_iter().collect(), pressure, condition, host: record.host };
        (record.sequence, record.public_key, is_signed, supplement)
    };
    if NodeId::from_public_key(&public_key) != node || !is_signed {
        return Err(StatementError::Forged);
    }
    let Pressure { cpu_percent, memory_percent, io_percent } = supplement.pressure.unwrap_or_default();
    let HostFacts { kernel, nat: nat_info, hypervisor, .. } = &supplement.host;
    let is_too_long = |it: &NatInfo| it.anchors.len() > ANCHORS_MAX || it.relayed.len() > RELAYED_REPORTED_MAX;
    let is_valid = kernel.len() <= KERNEL_BYTES_MAX && kernel.bytes().all(|byte| byte.is_ascii_graphic());
    let is_valid = is_valid && hypervisor.as_ref().is_none_or(Hypervisor::is_valid);
    let is_valid = is_valid && supplement.condition.closed_ingress_ports.len() <= INGRESS_PORTS_MAX;
    if cpu_percent.max(memory_percent).max(io_percent) > 100 || !is_valid || nat_info.as_ref().is_some_and(is_too_long)
    {
        return Err(StatementError::OutOfBounds);
    }
    Ok((sequence, supplement))
}

/// The latest supplement of every node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Supplements(BTreeMap<NodeId, Arc<LatestSupplement>>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct LatestSupplement {
    sequence: u64,
    text: String,
    supplement: Supplement,
}

impl Supplements {
    /// Whether `node` reports the machine as not ready. Pass the node that runs the machine, since only its report is
    /// trusted.
    pub fn is_unready(&self, node: NodeId, machine: MachineId) -> bool {
        self.0.get(&node).is_some_and(|cached| cached.supplement.unready.contains(&machine))
    }

    /// All machines that are reported as not ready, each with the reporting node, in order.
    pub fn unready(&self) -> impl Iterator<Item = (NodeId, MachineId)> + '_ {
        self.0.iter().flat_map(|(node, cached)| cached.supplement.unready.iter().map(move |id| (*node, *id)))
    }

    /// The host pressure reported by `node`, if any.
    pub fn pressure(&self, node: NodeId) -> Option<Pressure> {
        self.0.get(&node)?.supplement.pressure
    }

    /// The condition reported by `node`, if any.
    pub fn condition(&self, node: NodeId) -> Option<&NodeCondition> {
        Some(&self.0.get(&node)?.supplement.condition)
    }

    /// The host facts reported by `node`, if any.
    pub fn host(&self, node: NodeId) -> Option<&HostFacts> {
        Some(&self.0.get(&node)?.supplement.host)
    }

    /// The nodes that report being behind NAT.
    pub fn behind_nat(&self) -> impl Iterator<Item = (NodeId, &NatInfo)> {
        self.0.iter().filter_map(|(node, cached)| Some((*node, cached.supplement.host.nat.as_ref()?)))
    }

    /// The supplement of `node`, without the values that change constantly.
    pub(super) fn without_pressure(&self, node: NodeId) -> Option<Supplement> {
        Some(Supplement { pressure: None, ..self.0.get(&node)?.supplement.clone() })
    }

    /// Verifies and caches the supplement from the current generation of `node`; `None` removes it. Returns true if
    /// anything changed.
    pub(super) fn update(&mut self, node: NodeId, text: Option<&str>) -> Result<bool, StatementError> {
        let Some(text) = text else { return Ok(self.0.remove(&node).is_some()) };
        let cached = self.0.get(&node);
        if cached.is_some_and(|cached| cached.text == text) {
            return Ok(false);
        }
        let (sequence, supplement) = decode_and_verify(node, text)?;
        if let Some(cached) = cached.filter(|cached| sequence <= cached.sequence) {
            return Err(StatementError::Stale { sequence, held: cached.sequence });
        }
        let before = self.0.insert(node, Arc::new(LatestSupplement { sequence, text: text.to_owned(), supplement }));
        Ok(before.map(|before| before.supplement.clone()).unwrap_or_default() != self.0[&node].supplement)
    }

    /// Removes nodes for which `keep` is false. Returns true if any were removed.
    pub(super) fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|node, _| keep(node));
        self.0.len() != before
    }
}

#[cfg(test)]
mod tests {
    use super::super::statement::tests::key;
    use super::*;

    fn unready(ids: &[u8]) -> Supplement {
        Supplement { unready: ids.iter().map(|id| MachineId([*id; 16])).collect(), ..Supplement::default() }
    }

    fn with_pressure(io_percent: u8) -> Supplement {
        Supplement { pressure: Some(Pressure { io_percent, ..Pressure::default() }), ..Supplement::default() }
    }

    #[test]
    fn node_reports_only_its_own_machines() {
        let (a, b) = (key(1), key(2));
        let mut cache = Supplements::default();
        let first = sign_and_encode(&a, 5, &unready(&[7]));
        assert_eq!(cache.update(b.id(), Some(&first)), Err(StatementError::Forged));
        assert_eq!(cache.update(a.id(), Some(&first)), Ok(true));
        assert_eq!(cache.update(a.id(), Some(&first)), Ok(false));
        assert!(cache.is_unready(a.id(), MachineId([7; 16])) && !cache.is_unready(b.id(), MachineId([7; 16])));
        let late = cache.update(a.id(), Some(&sign_and_encode(&a, 4, &unready(&[8]))));
        assert_eq!(late, Err(StatementError::Stale { sequence: 4, held: 5 }));
        assert_eq!(cache.update(a.id(), Some(&sign_and_encode(&a, 6, &unready(&[])))), Ok(true));
        assert!(!cache.is_unready(a.id(), MachineId([7; 16])));
    }

    #[test]
    fn pressure_is_cached_until_the_supplement_is_removed() {
        let a = key(1);
        let mut cache = Supplements::default();
        assert_eq!(cache.pressure(a.id()), None);
        assert_eq!(cache.update(a.id(), Some(&sign_and_encode(&a, 1, &with_pressure(40)))), Ok(true));
        assert_eq!(cache.pressure(a.id()), with_pressure(40).pressure);
        assert_eq!(cache.update(a.id(), Some(&sign_and_encode(&a, 2, &with_pressure(40)))), Ok(false), "unchanged");
        assert_eq!(
            cache.update(a.id(), Some(&sign_and_encode(&a, 3, &with_pressure(101)))),
            Err(StatementError::OutOfBounds)
        );
        assert_eq!(cache.pressure(a.id()), with_pressure(40).pressure);
        assert_eq!(cache.update(a.id(), None), Ok(true));
        assert_eq!(cache.pressure(a.id()), None);
    }

    #[test]
    fn node_condition_is_published_and_truncated() {
        let a = key(1);
        let mut cache = Supplements::default();
        let machines: BTreeSet<MachineId> = (0..40).map(|id| MachineId([id; 16])).collect();
        let volumes = BTreeSet::from([VolumeId([3; 16])]);
        let (clock_ahead_ms, certificate_ends_ms) = (Some(-5_000), Some(7));
        let condition = NodeCondition {
            machines,
            omitted_machines: 1,
            volumes,
            clock_ahead_ms,
            certificate_expiry_ms: certificate_ends_ms,
            ..NodeCondition::default()
        };
        let text = sign_and_encode(
            &a,
            1,
            &Supplement { condition: condition.clone(), ..unready(&(0..=u8::MAX).collect::<Vec<_>>()) },
        );
        assert_eq!(cache.update(a.id(), Some(&text)), Ok(true), "{} letters", text.len());
        let record = cache.condition(a.id()).unwrap();
        assert_eq!((record.machines.len(), record.omitted_machines), (UNHEALTHY_MACHINES_MAX, 9));
        assert_eq!(
            (&record.volumes, record.clock_ahead_ms, record.certificate_expiry_ms),
            (&condition.volumes, Some(-5_000), Some(7))
        );
        let mut forged: SupplementV2 = wire::decode(&unhex(&text).unwrap()).unwrap();
        (forged.unhealthy_machines, forged.sequence) = (vec![], 2);
        assert_eq!(cache.update(a.id(), Some(&hex(&wire::encode(&forged)))), Err(StatementError::Forged));
        // A healthy node returns to the V1 format, which every version reads.
        let healthy = sign_and_encode(&a, 3, &unready(&[1]));
        assert!(wire::decode::<SupplementV1>(&unhex(&healthy).unwrap()).is_ok());
        assert_eq!(cache.update(a.id(), Some(&healthy)), Ok(true));
        assert_eq!(cache.condition(a.id()), Some(&NodeCondition::default()));
    }

    #[test]
    fn closed_ingress_ports_are_published_and_signed() {
        let (a, mut cache) = (key(1), Supplements::default());
        let condition = NodeCondition { closed_ingress_ports: vec![80], ..NodeCondition::default() };
        let text = sign_and_encode(&a, 1, &Supplement { condition: condition.clone(), ..Supplement::default() });
        assert_eq!(cache.update(a.id(), Some(&text)), Ok(true));
        assert_eq!(cache.condition(a.id()), Some(&condition));
        let mut forged: SupplementV3 = wire::decode(&unhex(&text).unwrap()).unwrap();
        forged.closed_ingress_ports.push(443);
        assert_eq!(cache.update(a.id(), Some(&hex(&wire::encode(&forged)))), Err(StatementError::Forged));
    }

    #[test]
    fn invalid_acme_config_is_published() {
        let (a, mut cache) = (key(1), Supplements::default());
        let condition = NodeCondition { has_invalid_acme_config: true, ..NodeCondition::default() };
        let text = sign_and_encode(&a, 1, &Supplement { condition: condition.clone(), ..Supplement::default() });
        assert_eq!(cache.update(a.id(), Some(&text)), Ok(true));
        assert_eq!(cache.condition(a.id()), Some(&condition));
    }

    #[test]
    fn largest_host_facts_fit_and_invalid_kernel_is_rejected() {
        let (a, other) = (key(1), NodeId([2; 32]));
        let (anchors, relayed) = (vec![other; ANCHORS_MAX], vec![(other, other); RELAYED_REPORTED_MAX]);
        let nat_info = NatInfo { address: "[2001:db8::1]:7420".parse().unwrap(), anchors, relayed };
        let host = HostFacts {
            kernel: "6".repeat(KERNEL_BYTES_MAX),
            is_reboot_due: true,
            nat: Some(nat_info.clone()),
            hypervisor: Some(Hypervisor {
                processor: "x".repeat(crate::model::PROCESSOR_BYTES_MAX),
                ..Hypervisor::default()
            }),
        };
        let (machines, volumes) = (0..99).map(|id| (MachineId([id; 16]), VolumeId([id; 16]))).unzip();
        let condition =
            NodeCondition { machines, volumes, closed_ingress_ports: vec![80, 443], ..NodeCondition::default() };
        let mut full = Supplement { host, condition, ..unready(&(0..=u8::MAX).collect::<Vec<_>>()) };
        let mut cache = Supplements::default();
        assert_eq!(cache.update(a.id(), Some(&sign_and_encode(&a, 1, &full))), Ok(true));
        assert_eq!(cache.behind_nat().collect::<Vec<_>>(), [(a.id(), &nat_info)]);
        full.host.kernel = "\u{1b}[2J".into();
        assert_eq!(cache.update(a.id(), Some(&sign_and_encode(&a, 2, &full))), Err(StatementError::OutOfBounds));
    }

    #[test]
    fn forged_supplement_is_rejected_and_absent_means_ready() {
        let a = key(1);
        let mut cache = Supplements::default();
        let many: Vec<u8> = (0..=u8::MAX).collect();
        let text = sign_and_encode(&a, 1, &Supplement { pressure: with_pressure(100).pressure, ..unready(&many) });
        assert_eq!(cache.update(a.id(), Some(&text)), Ok(true), "{} letters", text.len());
        let mut forged: SupplementV1 = wire::decode(&unhex(&text).unwrap()).unwrap();
        forged.unready = vec![];
        assert_eq!(cache.update(a.id(), Some(&hex(&wire::encode(&forged)))), Err(StatementError::Forged));
        assert_eq!(cache.update(a.id(), Some("xy")), Err(StatementError::InvalidHex));
        assert!(matches!(cache.update(a.id(), Some(&"00".repeat(5_000))), Err(StatementError::Oversized(5_000))));
        assert_eq!([cache.update(a.id(), None), cache.update(a.id(), None)], [Ok(true), Ok(false)]);
    }
}
