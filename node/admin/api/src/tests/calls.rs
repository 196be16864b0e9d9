//! Tests of the typed client against the router.

use serde_json::Value;

use crate::failure::{Class, Failure};
use crate::fake::TestServer;
use crate::ops::{self, Call, DryRun, JsonOperation, Paginated};
use crate::types::{List, SetSecret};

async fn list<T>(server: &TestServer, call: Call<impl Paginated + JsonOperation<Output = List<T>>>) -> Vec<T> {
    server.root_client().call(call.full_page()).await.unwrap().items
}

async fn write<O: JsonOperation + DryRun>(server: &TestServer, call: Call<O>) -> Result<O::Output, Failure> {
    server.root_client().call(call.dry_run(false)).await
}

#[tokio::test]
async fn calls_reach_the_handlers_of_their_operations() {
    let server = TestServer::new().await;
    let value = SetSecret::from_bytes(b"hunter2".to_vec());
    let secret = write(&server, ops::SetSecret::at("acme", "db").body(&value)).await.unwrap();
    assert_eq!(list(&server, ops::ListSecrets::at("acme")).await, [secret]);
    let (mut client, get) = (server.root_client(), ops::GetSecret::at("acme", "db").linearizable());
    assert_eq!(client.call_as::<Value>(get.clone()).await.unwrap()["name"], "db");
    client.call_only(ops::DeleteSecret::at("acme", "db")).await.unwrap();
    assert_eq!(client.call(get).await.unwrap_err().class, Class::NotFound);
    assert_eq!(client.call_text(ops::CheckHealth::at()).await.unwrap(), "ok\n");
}

#[tokio::test]
async fn wait_for_a_deleted_machine_has_no_response() {
    let server = TestServer::new().await;
    let gone = ops::GetMachine::at("acme", "web").wait("gone");
    assert_eq!(server.root_client().call_optional::<Value>(gone).await.unwrap(), None);
}
