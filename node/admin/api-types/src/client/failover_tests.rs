//! Failover between scripted HTTP servers.

use std::sync::Arc;

use fabric::Code;
use parking_lot::Mutex;

use super::body::Body;
use hyper::body::Incoming;
use hyper::http::{Method, Request, Response};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use super::{Address, Client};

#[derive(Clone, Copy)]
enum Reply {
    Ready,
    BadGateway,
    WebSite,
    Close,
    Hang,
}

struct Server {
    address: Address,
    requests: Arc<Mutex<Vec<String>>>,
}

/// Replies to the first request with `first`, and to all others with `later`.
async fn start_server(first: Reply, later: Reply) -> Server {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}/lab", listener.local_addr().unwrap()).parse().unwrap();
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = requests.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let mut log = log.lock();
        let reply = if log.is_empty() { first } else { later };
        let token = if request.headers().contains_key("authorization") { " with token" } else { "" };
        log.push(format!("{} {}{token}", request.method(), request.uri()));
        async move {
            let (status, body) = match reply {
                Reply::Ready => (200, "ready\n"),
                Reply::BadGateway => (502, "<html>"),
                Reply::WebSite => (200, "<html>"),
                Reply::Close => return Err(std::io::Error::other("closed")),
                Reply::Hang => std::future::pending().await,
            };
            Ok(Response::builder().status(status).body(Body::from(body)).unwrap())
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    Server { address, requests }
}

/// A client whose first server passes its probe and then fails.
async fn connected_to_failing(failure: Reply) -> (Client, Server) {
    let (failing, healthy) =
        (start_server(Reply::Ready, failure).await, start_server(Reply::Ready, Reply::Ready).await);
    let mut client = Client::new(failing.address, None);
    client.select_address().await.unwrap();
    (client.with_fallbacks(vec![healthy.address.clone()]), healthy)
}

#[tokio::test]
async fn a_write_skips_addresses_that_fail_their_probe() {
    for reply in [Reply::BadGateway, Reply::WebSite, Reply::Close, Reply::Hang] {
        let (broken, healthy) = (start_server(reply, reply).await, start_server(Reply::Ready, Reply::Ready).await);
        let mut client = Client::new(broken.address, Some("t".into())).with_fallbacks(vec![healthy.address.clone()]);
        client.send_only(Method::POST, "/v1/tenants", &()).await.unwrap();
        assert_eq!(*broken.requests.lock(), ["GET /lab/readyz"]);
        assert_eq!(*healthy.requests.lock(), ["GET /lab/readyz", "POST /lab/v1/tenants with token"]);
        assert_eq!(*client.duplicate().address(), healthy.address);
    }
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_never_reaches_another_address() {
    for reply in [Reply::BadGateway, Reply::Close] {
        for is_exec in [false, true] {
            let (mut client, healthy) = connected_to_failing(reply).await;
            let result = match is_exec {
                true => client.upgrade("/v1/exec", &()).await.map(drop),
                false => client.send_only(Method::POST, "/v1/tenants", &()).await,
            };
            assert_eq!(result.unwrap_err().refusal.code, Code::UnreachableConnectionLost);
            assert!(healthy.requests.lock().is_empty());
        }
    }
}

#[tokio::test]
async fn an_interrupted_read_is_repeated_at_another_address() {
    for reply in [Reply::BadGateway, Reply::Close] {
        let (mut client, healthy) = connected_to_failing(reply).await;
        client.get_text("/v1/status").await.unwrap();
        assert_eq!(*client.address(), healthy.address);
    }
}

#[tokio::test]
async fn the_error_lists_every_address() {
    let fallbacks = vec![Address::Unix("/nonexistent/b".into())];
    let mut client = Client::new(Address::Unix("/nonexistent/a".into()), None).with_fallbacks(fallbacks);
    let message = client.get_text("/v1/status").await.unwrap_err().to_string();
    assert!(message.contains("/nonexistent/a") && message.contains("/nonexistent/b"), "{message}");
}
