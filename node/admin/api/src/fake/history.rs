//! Usage history of the fake node: three samples, one of them missing.

use super::*;
use crate::types::History;

#[async_trait]
impl HistoryBackend for Fake {
    async fn history(&self, _: &Read, _: &HistoryScope, from_ms: u64) -> Result<History> {
        let row = || vec![Some(500), None, Some(1_500)];
        Ok(History {
            from_ms,
            step_ms: 10_000,
            cpu_millis: row(),
            memory_bytes: row(),
            disk_bytes_per_second: row(),
            network_bytes_per_second: row(),
            requests_per_second: vec![Some(0.5), None, Some(2.0)],
            partial: false,
            unreachable: Default::default(),
        })
    }
}
