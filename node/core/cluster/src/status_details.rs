//! Extensions to the original `STATUS` RPC: metrics in the request and details in the response. They are appended to
//! the message like the extension fields of records (`fabric::extension`).

use std::collections::{BTreeMap, BTreeSet};

use fabric::MachineId;
use fabric::extension::ExtensionV1;
use fabric::model::{Health, MachineState, MachineStatus, Metric, StatusDetails};
use fabric::wire::{self, HEADER_BYTES, WireError};
use serde::de::DeserializeOwned;
use smartnode_runtime::ObservedMachine;

use super::rpc::{StatusRequestV1, StatusResponseV1};

/// Metrics to read, by machine.
pub type MetricsByMachine = BTreeMap<MachineId, Metric>;

/// Extra data requested along with machine statuses.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct StatusExtras {
    /// Metrics to read in machines.
    pub metrics: MetricsByMachine,
    /// Machines that are being replaced. The response reports whether clients still use them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub leaving: BTreeSet<MachineId>,
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct ResponseExtension {
    /// One for each status, in the same order.
    details: Vec<StatusDetails>,
}

/// Splits a message into its base frame and its extension fields. Uses default values if there is no extension.
fn split_extension<T: Default + DeserializeOwned>(message: &[u8]) -> Result<(&[u8], T), WireError> {
    let base = message.first_chunk::<HEADER_BYTES>().map_or(Ok(message.len()), wire::frame_bytes)?;
    let (base, rest) = message.split_at(base.min(message.len()));
    if rest.is_empty() {
        return Ok((base, T::default()));
    }
    let ExtensionV1 { fields } = wire::decode(rest)?;
    Ok((base, serde_json::from_slice(&fields).map_err(|_| WireError::Body)?))
}

fn encode_extension(fields: &impl serde::Serialize) -> Vec<u8> {
    wire::encode(&ExtensionV1 { fields: serde_json::to_vec(fields).expect("plain fields serialize to JSON") })
}

pub fn encode_status_request(machines: &[MachineId], extras: &StatusExtras) -> Vec<u8> {
    let mut request = wire::encode(&StatusRequestV1 { machines: machines.to_vec() });
    if *extras != StatusExtras::default() {
        request.extend(encode_extension(extras));
    }
    request
}

pub fn decode_status_request(request: &[u8]) -> Result<(Vec<MachineId>, StatusExtras), WireError> {
    let (base, extras) = split_extension(request)?;
    Ok((wire::decode::<StatusRequestV1>(base)?.machines, extras))
}

pub fn encode_status_response(mut statuses: Vec<MachineStatus>) -> Vec<u8> {
    let extension =
        ResponseExtension { details: statuses.iter_mut().map(|status| std::mem::take(&mut status.details)).collect() };
    let mut response = wire::encode(&StatusResponseV1 { statuses });
    response.extend(encode_extension(&extension));
    response
}

pub fn decode_status_response(response: &[u8]) -> Result<Vec<MachineStatus>, WireError> {
    let (base, ResponseExtension { details }) = split_extension(response)?;
    let StatusResponseV1 { mut statuses } = wire::decode(base)?;
    statuses.iter_mut().zip(details).for_each(|(status, details)| status.details = details);
    Ok(statuses)
}

/// Whether a machine's health checks report that it is not ready.
pub fn is_unready(status: &MachineStatus) -> bool {
    matches!(status.details.health, Some(Health::Starting | Health::Unhealthy))
}

/// The machines that are unready by their health checks, or are restarting. Services and published ports prefer other
/// machines.
pub fn unready_machines(observed: &[ObservedMachine]) -> BTreeSet<MachineId> {
    let not_ready = |status: &MachineStatus| is_unready(status) || status.state == MachineState::Restarting;
    observed.iter().filter(|machine| not_ready(&machine.status)).map(|machine| machine.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn response_carries_details_and_a_damaged_one_is_rejected() {
        let mut status = fixtures::status(MachineId([1; 16]), MachineState::Running);
        (status.details.ready, status.details.metric) =
            (Some(true), Some(Err(fabric::model::MetricUnavailable("it serves none".into()))));
        let statuses = [status.clone(), fixtures::status(MachineId([2; 16]), MachineState::Stopped)];
        let response = encode_status_response(statuses.to_vec());
        assert_eq!(decode_status_response(&response).unwrap(), statuses);
        for damaged in [&response[..20], &response[..response.len() - 1], b""] {
            assert!(decode_status_response(damaged).is_err());
        }
    }

    #[test]
    fn request_without_extras_uses_the_original_format() {
        let machines = [MachineId([1; 16]), MachineId([2; 16])];
        let plain = encode_status_request(&machines, &StatusExtras::default());
        assert_eq!(wire::decode::<StatusRequestV1>(&plain).unwrap().machines, machines);
        let metric = Metric { name: "queue_length".into(), target_millis: 1, path: "/metrics".into(), port: None };
        let extras =
            StatusExtras { metrics: MetricsByMachine::from([(machines[1], metric)]), leaving: [machines[0]].into() };
        assert_eq!(
            decode_status_request(&encode_status_request(&machines, &extras)),
            Ok((machines.to_vec(), extras.clone()))
        );
        // A request without leaving machines omits that field.
        let fields = serde_json::json!({ "metrics": extras.metrics });
        let metrics_only = [&plain[..], &encode_extension(&fields)].concat();
        assert_eq!(
            decode_status_request(&metrics_only),
            Ok((machines.to_vec(), StatusExtras { leaving: BTreeSet::new(), ..extras }))
        );
        assert!(decode_status_request(&[&plain[..], b"more"].concat()).is_err());
    }
}
