//! Retained volumes of the fake node. It has exactly one.

use super::*;
use crate::types::RetainedVolume;

#[async_trait]
impl RetainedBackend for Fake {
    async fn list_retained(&self, _: &Read, query: &Query, _: Option<&Name>) -> Result<Page<RetainedVolume>> {
        let retained = RetainedVolume {
            id: "0a1b2c3d4e".into(),
            volume: "data".into(),
            volume_id: "0a".repeat(16),
            exists: false,
            tenant: Some("acme".into()),
            node: "n2".into(),
            reason: "deleted".into(),
            as_of_ms: 1,
            size_bytes: 1 << 30,
            used_bytes: 1 << 20,
            since_ms: 1,
            until_ms: 2,
        };
        Ok(paginate(std::iter::once((retained.sort_key(), retained)), query))
    }
    async fn restore_retained(&self, _: &Write, id: &str, to: Option<&Name>) -> Result<OperationView> {
        if id != "0a1b2c3d4e" {
            return Err(Failure::not_found("retained volume", id));
        }
        Ok(Self::operation_view("restore", to.map_or("data", Name::as_str)))
    }
    async fn delete_retained(&self, _: &Write, id: &str) -> Result<()> {
        if id == "0a1b2c3d4e" { Ok(()) } else { Err(Failure::not_found("retained volume", id)) }
    }
    async fn adopt_volumes(&self, _: &Write, _: &str) -> Result<u32> {
        Ok(2)
    }
}
