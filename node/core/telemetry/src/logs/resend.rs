//! Hands over stored logs below feature level 6, where peers cannot copy segments, by shipping the lines again.
//! Searches remove the duplicates.

use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, NodeId, Refusal, wire};
use smartnode_data_io::stream::blocking;
use smartnode_log_store::Segment;

use super::inventory::{log_store, sinks_of, storage_error, tenant_of, with_cursors};
use super::repair::local_dirs;
use super::retention::{RETAIN_LOGS, RetainLogsRequestV1};
use crate::handle::Telemetry;

/// Allows for one segment on a slow link.
const SEGMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends each tenant's lines to the first successor that accepts them.
pub(crate) async fn hand_over(telemetry: &Telemetry, successors: &[NodeId]) -> Result<(), Refusal> {
    for tenant_dir in local_dirs(telemetry).await? {
        let Some(tenant) = telemetry.cluster.ledger().read(|state| tenant_of(state, &tenant_dir)) else { continue };
        let mut result =
            Err(Refusal::new(Code::NotReady, format!("no other node can store the logs of tenant {tenant}")));
        for node in successors {
            if result.is_err() {
                result = resend(telemetry, *node, &tenant, &tenant_dir).await;
            }
        }
        result?;
    }
    Ok(())
}

async fn resend(telemetry: &Telemetry, node: NodeId, tenant: &Name, tenant_dir: &str) -> Result<(), Refusal> {
    let (cluster, store, task_dir) = (&telemetry.cluster, log_store(telemetry)?, tenant_dir.to_owned());
    let segments = blocking(move || store.segments(&task_dir)).await.flatten().map_err(storage_error)?;
    for Segment { id, bytes, .. } in segments {
        let (key, store, task_dir) = ((node, tenant_dir.to_owned(), id), log_store(telemetry)?, tenant_dir.to_owned());
        let sent = telemetry.logs.replication().resent.get(&key).copied().unwrap_or_default();
        if sent.bytes >= bytes {
            continue;
        }
        let (mut chunks, end) =
            blocking(move || store.read_chunks(&task_dir, id, sent)).await.map_err(storage_error)?;
        let sinks = sinks_of(cluster, tenant_dir);
        let slowest =
            sinks.iter().map(|sink| with_cursors(telemetry, sink, |it| it.get(cluster.me(), tenant_dir, id))).min();
        if slowest.is_some_and(|forwarded| forwarded.bytes >= end.bytes) {
            chunks.iter_mut().for_each(|chunk| chunk.forward_to_sinks = false);
        }
        let request = wire::encode(&RetainLogsRequestV1 { tenant: tenant.clone(), chunks });
        cluster.call(node, RETAIN_LOGS, request, SEGMENT_TIMEOUT).await?;
        telemetry.logs.replication().resent.insert(key, end);
    }
    Ok(())
}
