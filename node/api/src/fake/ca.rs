//! The CA of the in-memory node.

use super::*;
use crate::types::CaStatus;

#[async_trait]
impl CaBackend for Fake {
    async fn ca_status(&self, _: &Read) -> Result<One<CaStatus>> {
        Ok(One { item: CaStatus::default(), staleness_ms: 0, unreachable: Vec::new() })
    }
    async fn rotate_ca(&self, _: &Write) -> Result<CaStatus> {
        Ok(CaStatus::default())
    }
    async fn retire_ca(&self, _: &Write, _: Option<fabric::Digest>, _: bool) -> Result<CaStatus> {
        Ok(CaStatus::default())
    }
}
