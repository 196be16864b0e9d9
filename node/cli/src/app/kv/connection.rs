//! One connection to a key-value store, in a cluster or of `app dev`.

use smartnode_api_types::client::Client;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::StoredKey;
use smartnode_kv::limits::{LIST_MAX, TTL_MIN};
use smartnode_kv::request::{KvRequestV1, KvResponseV1};
use smartnode_settings::error::{CliError, Exit, Result};

use super::bulk_file::KeyWrite;
use crate::app::store::LocalStore;
use crate::output;

pub(super) enum Connection<'a> {
    Cluster { client: Box<Client>, tenant: &'a str, store: &'a str },
    Local { store: &'a LocalStore, binding: &'a str },
}

async fn send_local(store: &LocalStore, binding: &str, request: KvRequestV1) -> Result<KvResponseV1> {
    let response = (store.handler())(binding.to_owned(), request).await;
    response.map_err(|refusal| CliError::from(refusal).hint("if app dev is running in this directory, stop it first"))
}

impl Connection<'_> {
    /// Returns a page of keys, and the cursor of the next one.
    pub(super) async fn list(&mut self, cursor: Option<String>) -> Result<(Vec<StoredKey>, Option<String>)> {
        match self {
            Connection::Cluster { client, tenant, store } => {
                let mut call = ops::ListKeys::at(tenant, store).with(ops::ListKeysQuery::LIMIT, LIST_MAX);
                if let Some(cursor) = &cursor {
                    call = call.after(cursor);
                }
                let page = client.call(call).await?;
                Ok((page.items, page.next_cursor))
            }
            Connection::Local { store, binding } => {
                let request = KvRequestV1::List { prefix: String::new(), after: cursor, limit: LIST_MAX };
                match send_local(store, binding, request).await? {
                    KvResponseV1::Page(page) => Ok((page.keys.into_iter().map(StoredKey::from).collect(), page.next)),
                    _ => Err(CliError::new(Exit::Failed, "unexpected response from the local store")),
                }
            }
        }
    }

    pub(super) async fn get(&mut self, key: &str) -> Result<Option<Vec<u8>>> {
        match self {
            Connection::Cluster { client, tenant, store } => {
                match client.call_bytes(ops::GetKey::at(tenant, store).with(ops::GetKeyQuery::KEY, key)).await {
                    Err(failure) if failure.class == Class::NotFound => Ok(None),
                    value => Ok(Some(value?.to_vec())),
                }
            }
            Connection::Local { store, binding } => {
                match send_local(store, binding, KvRequestV1::Get { key: key.to_owned() }).await? {
                    KvResponseV1::Value(value) => Ok(value.map(|value| value.bytes)),
                    _ => Err(CliError::new(Exit::Failed, "unexpected response from the local store")),
                }
            }
        }
    }

    /// Skips a key that has expired.
    pub(super) async fn put(&mut self, write: KeyWrite) -> Result<()> {
        let now_ms = output::now_ms();
        match self {
            _ if write.has_expired(now_ms) => Ok(()),
            Connection::Cluster { client, tenant, store } => {
                let left_secs = write.expiry.map(|expiry| (expiry.to_unix_ms(now_ms) - now_ms) / 1_000);
                let call = ops::PutKey::at(tenant, store)
                    .with(ops::PutKeyQuery::KEY, write.key.as_str())
                    .with_each(ops::PutKeyQuery::TTL, left_secs.map(|secs| secs.max(TTL_MIN.as_secs())))
                    .with_each(ops::PutKeyQuery::METADATA, write.metadata.as_deref());
                Ok(client.call_only(call.bytes(write.value)).await?)
            }
            Connection::Local { store, binding } => send_local(store, binding, write.into_request()).await.map(drop),
        }
    }
}
