//! Paginated lists of the admin API.

use serde::de::DeserializeOwned;
use smartnode_api_types::client::encode_segment;
use smartnode_api_types::limits::API_LIST_MAX;
use smartnode_api_types::types::List;
use smartnode_settings::error::Result;

use super::flags::ListArgs;
use super::session::Session;

/// Builds the query string for a list request.
pub(crate) fn list_query(args: &ListArgs) -> String {
    let labels: String = args.labels.iter().map(|label| format!("&label={}", encode_segment(label))).collect();
    format!("limit={API_LIST_MAX}{labels}")
}

/// Requests all pages of a list.
pub(crate) async fn list_all<T: DeserializeOwned>(session: &mut Session, path: &str, query: &str) -> Result<List<T>> {
    let mut all: List<T> = session.client.get(&format!("{path}?{query}")).await?;
    while let Some(cursor) = all.next_cursor.take() {
        let page: List<T> = session.client.get(&format!("{path}?{query}&cursor={}", encode_segment(&cursor))).await?;
        all.items.extend(page.items);
        all.staleness_ms = all.staleness_ms.max(page.staleness_ms);
        all.unreachable.extend(page.unreachable);
        all.next_cursor = page.next_cursor;
    }
    all.unreachable.sort();
    all.unreachable.dedup();
    Ok(all)
}
