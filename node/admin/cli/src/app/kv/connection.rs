//! One connection to a key-value store, in a cluster or of `app dev`.

use fabric::{Code, Refusal};
use smartnode_api_types::client::{Body, Client};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::StoredKey;
use smartnode_kv::limits::LIST_MAX;
use smartnode_kv::request::{KvRequestV1, KvResponseV1};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::io::DuplexStream;
use tokio_util::io::ReaderStream;

use crate::app::store::LocalStore;

const CHUNK_BYTES: usize = 128 << 10;

pub(super) enum Connection<'a> {
    Cluster { client: Box<Client>, tenant: &'a str, store: &'a str },
    Local { store: &'a LocalStore, binding: &'a str },
}

fn explain_local(refusal: Refusal) -> CliError {
    match refusal.code == Code::NotReady {
        true => CliError::from(refusal).hint("if app dev is running in this directory, stop it first"),
        false => refusal.into(),
    }
}

fn explain_import(failure: Failure) -> CliError {
    let error = CliError::from(failure);
    match error.exit {
        Exit::Timeout | Exit::Unreachable => error.hint("the store gets all keys or none; run the import again"),
        _ => error,
    }
}

async fn send_local(store: &LocalStore, binding: &str, request: KvRequestV1) -> Result<KvResponseV1> {
    store.replica().handle(LocalStore::store_id(binding)?.as_str(), request).await.map_err(explain_local)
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

    /// Sets all keys of an import or none, and returns their number.
    pub(super) async fn import(&mut self, input: DuplexStream, is_dry_run: bool) -> Result<u64> {
        match self {
            Connection::Cluster { client, tenant, store } => {
                let call = ops::ImportKeys::at(tenant, store).dry_run(is_dry_run);
                let body = Body::from_stream(ReaderStream::with_capacity(input, CHUNK_BYTES));
                Ok(client.call_upload(call, body).await.map_err(explain_import)?.keys)
            }
            Connection::Local { store, binding } => {
                let id = LocalStore::store_id(binding)?;
                store.replica().import(id.as_str(), input, is_dry_run).await.map_err(explain_local)
            }
        }
    }
}
