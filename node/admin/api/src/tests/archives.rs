//! Uploads and downloads of archives.

use fabric::Code;
use futures_util::stream;

use super::sample::SampleServer;
use crate::client::{Body, Client};
use crate::failure::{Class, Failure};
use crate::types::Image;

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
    let server = SampleServer::new().await;
    let image: Image =
        server.root_client().upload(&format!("{ARCHIVES}?name=app"), archive("good", 100)).await.unwrap();
    assert_eq!((image.name.as_str(), image.size_bytes), ("app", 4 + (100 << 16)));
    // The client receives the error even when a large upload is rejected.
    let error = server.root_client().upload::<Image>(ARCHIVES, archive("bad", 100)).await.unwrap_err();
    assert_eq!((error.class, &error.refusal.code), (Class::Invalid, &Code::Invalid), "{error}");
    let unknown = server.root_client().upload::<Image>(&format!("{ARCHIVES}?colour=red"), archive("", 0)).await;
    assert_eq!(unknown.unwrap_err().class, Class::Invalid);
}

#[tokio::test]
async fn interrupted_export_is_an_error() {
    let server = SampleServer::new().await;
    assert_eq!(export(&mut server.root_client(), "http").await.unwrap(), b"an archive's end");
    assert!(export(&mut server.root_client(), "broken").await.is_err());
}

#[tokio::test]
async fn archive_transfers_fail_after_token_revocation() {
    let server = SampleServer::new().await;
    let mut member = server.tcp_client(Some("member-token"));
    assert_eq!(export(&mut member, "http").await.unwrap(), b"an archive's end");
    member.upload::<Image>(ARCHIVES, archive("good", 1)).await.unwrap();
    server.stub.update_state(|state| state.tokens_revoked = true);
    assert!(export(&mut member, "http").await.is_err());
    let error = member.upload::<Image>(ARCHIVES, archive("good", 1)).await.unwrap_err();
    assert_eq!(error.class, Class::Unauthenticated, "{error}");
}
