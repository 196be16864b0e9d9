//! Image endpoints: archive import and export, and registry logins.

use axum::http::Method;
use fabric::Code;
use futures_util::stream;
use serde_json::{Value, json};

use crate::client::{Body, Client};
use crate::failure::{Class, Failure};
use crate::fake::images::PASSWORD;
use crate::fake::{TENANT_TOKEN, TestServer};
use crate::types::{Image, InspectedImage, ItemResponse, List, Operation};

const IMAGES: &str = "/v1/tenants/acme/images";
const ARCHIVES: &str = "/v1/tenants/acme/archives";

/// A streamed archive: `first`, followed by `chunks` chunks of 64 KiB.
fn archive(first: &'static str, chunks: usize) -> Body {
    let rest = (0..chunks).map(|_| Ok::<_, std::io::Error>(vec![b'x'; 64 << 10].into()));
    Body::from_stream(stream::iter([Ok(first.into())].into_iter().chain(rest)))
}

/// Downloads an image's archive. The stream may fail before the first byte.
async fn export(client: &mut Client, image: &str) -> Result<Vec<u8>, Failure> {
    let mut response = client.get_stream(&format!("{IMAGES}/{image}/archive"), None).await?;
    let mut content = Vec::new();
    while let Some(chunk) = response.next_chunk().await? {
        content.extend_from_slice(&chunk);
    }
    Ok(content)
}

#[tokio::test]
async fn archive_may_exceed_the_body_limit() {
    let server = TestServer::new().await;
    let image: Image =
        server.root_client().upload(&format!("{ARCHIVES}?name=app"), archive("good", 100)).await.unwrap();
    assert_eq!((image.name.as_str(), image.size_bytes), ("app", 4 + (100 << 16)));
    // The client receives the error even when a large upload is rejected.
    let error = server.root_client().upload::<Image>(ARCHIVES, archive("bad", 100)).await.unwrap_err();
    assert_eq!((error.class, &error.refusal.code), (Class::Invalid, &Code::Invalid), "{error}");
    for wrong in ["?name=A+b", "?colour=red"] {
        let failure =
            server.root_client().upload::<Image>(&format!("{ARCHIVES}{wrong}"), archive("", 0)).await.unwrap_err();
        assert_eq!(failure.class, Class::Invalid, "{wrong}");
    }
    let foreign =
        server.tcp_client(Some(TENANT_TOKEN)).upload::<Image>("/v1/tenants/other/archives", archive("", 0)).await;
    assert_eq!(foreign.unwrap_err().class, Class::NotFound);
}

#[tokio::test]
async fn interrupted_export_is_an_error() {
    let server = TestServer::new().await;
    assert_eq!(export(&mut server.root_client(), "http").await.unwrap(), b"an archive's end");
    let request = json!({"reference": "broken"});
    server.root_client().send_only(Method::POST, &format!("{IMAGES}/broken/pull"), &request).await.unwrap();
    assert!(export(&mut server.root_client(), "broken").await.is_err());
}

#[tokio::test]
async fn archive_transfers_fail_after_token_revocation() {
    let server = TestServer::new().await;
    let mut member = server.tcp_client(Some("member-token"));
    assert_eq!(export(&mut member, "http").await.unwrap(), b"an archive's end");
    member.upload::<Image>(ARCHIVES, archive("good", 1)).await.unwrap();
    server.fake.update_state(|state| state.access.revoked = true);
    assert!(export(&mut member, "http").await.is_err());
    let error = member.upload::<Image>(ARCHIVES, archive("good", 1)).await.unwrap_err();
    assert_eq!(error.class, Class::Unauthenticated, "{error}");
}

#[tokio::test]
async fn an_image_is_pulled_with_a_login_and_found_by_its_reference() {
    let server = TestServer::new().await;
    let mut root = server.root_client();
    let request = |password: &str| json!({"reference": "nginx:1.27", "login": {"user": "me", "password": password}});
    let path = format!("{IMAGES}/nginx/pull");
    let failed: Operation = root.send(Method::POST, &path, &request("wrong")).await.unwrap();
    assert!(failed.error.is_some());
    root.send_only(Method::POST, &path, &request(PASSWORD)).await.unwrap();
    let found: List<Image> = root.get(&format!("{IMAGES}?reference=nginx:1.27")).await.unwrap();
    assert_eq!(found.items[0].reference.as_deref(), Some("nginx:1.27"));
    let none: List<Image> = root.get(&format!("{IMAGES}?reference=nginx:1.28")).await.unwrap();
    assert!(none.items.is_empty());
    let inspected: ItemResponse<InspectedImage> = root.get(&format!("{IMAGES}/nginx")).await.unwrap();
    assert_eq!((inspected.item.entries, inspected.item.image.nodes.len()), (7, 1));
    let checked: Image = root.send(Method::POST, &format!("{IMAGES}/nginx/check"), &json!({})).await.unwrap();
    assert_eq!(checked.update_available, Some(true));
    let unknown = json!({"reference": "x", "token": "x"});
    let failure = root.send::<_, Value>(Method::POST, &path, &unknown).await.unwrap_err();
    assert_eq!(failure.refusal.code, Code::UnknownField);
}
