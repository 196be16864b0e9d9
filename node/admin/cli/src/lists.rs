//! Paginated lists of the admin API.

use serde::Serialize;
use serde::de::DeserializeOwned;
use smartnode_api_types::ops::{Call, JsonOperation, Paginated};
use smartnode_api_types::types::List;
use smartnode_settings::error::Result;

use super::output::{self, Row};
use super::session::Session;

/// Requests all pages of a list.
pub(crate) async fn list_all<T: DeserializeOwned>(
    session: &mut Session,
    call: Call<impl Paginated + JsonOperation<Output = List<T>>>,
) -> Result<List<T>> {
    list_all_as(session, call).await
}

/// Requests all pages of a list, and prints them.
pub(crate) async fn print_all<T: DeserializeOwned + Serialize + Row>(
    session: &mut Session,
    call: Call<impl Paginated + JsonOperation<Output = List<T>>>,
) -> Result<()> {
    output::print_list(session.global.output, &list_all(session, call).await?)
}

/// Like [`list_all`], but parses the items as `T`.
pub(crate) async fn list_all_as<T: DeserializeOwned>(
    session: &mut Session,
    call: Call<impl Paginated>,
) -> Result<List<T>> {
    let mut all: List<T> = session.client.call_as(call.clone()).await?;
    while let Some(cursor) = all.next_cursor.take() {
        let page: List<T> = session.client.call_as(call.clone().after(&cursor)).await?;
        all.items.extend(page.items);
        all.staleness_ms = all.staleness_ms.max(page.staleness_ms);
        all.unreachable.extend(page.unreachable);
        all.next_cursor = page.next_cursor;
    }
    all.unreachable.sort();
    all.unreachable.dedup();
    Ok(all)
}
