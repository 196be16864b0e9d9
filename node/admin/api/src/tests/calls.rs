//! Tests of the typed client against the router.

use serde_json::Value;

use super::sample::SampleServer;
use crate::failure::{Class, Failure};
use crate::ops::{self, Call, DryRun, JsonOperation, Paginated};
use crate::types::{List, SetSecret};

async fn list<T>(server: &SampleServer, call: Call<impl Paginated + JsonOperation<Output = List<T>>>) -> Vec<T> {
    server.root_client().call(call.full_page()).await.unwrap().items
}

async fn write<O: JsonOperation + DryRun>(server: &SampleServer, call: Call<O>) -> Result<O::Output, Failure> {
    server.root_client().call(call.dry_run(false)).await
}

#[tokio::test]
async fn calls_reach_the_handlers_of_their_operations() {
    let server = SampleServer::new().await;
    let value = SetSecret::from_bytes(b"hunter2".to_vec());
    let secret = write(&server, ops::SetSecret::at("acme", "db").body(&value)).await.unwrap();
    assert_eq!(list(&server, ops::ListSecrets::at("acme")).await, [secret]);
    let mut client = server.root_client();
    let get = ops::GetSecret::at("acme", "db").linearizable();
    assert_eq!(client.call_as::<Value>(get).await.unwrap()["name"], "db");
    client.call_only(ops::RevokeApiToken::at("0707070707070707")).await.unwrap();
    assert_eq!(client.call(ops::GetSecret::at("acme", "none")).await.unwrap_err().class, Class::NotFound);
    assert_eq!(client.call_text(ops::CheckHealth::at()).await.unwrap(), "ok\n");
}
