//! HTTP clients for servers outside the cluster, such as registries, buckets, identity providers and sinks.
//!
//! [`build_client`] creates every client. Address restrictions stay with the callers, whose rules differ.

pub mod s3;
mod timeouts;

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use reqwest::header::{HeaderMap, RETRY_AFTER};
use reqwest::{Client, ClientBuilder, Response, Url, redirect};
use rustls::{ClientConfig, RootCertStore};

pub use timeouts::{RetryClass, Timeouts};

/// Default connection timeout for each resolved address.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The CAs that this host trusts, as of first use.
pub static ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

#[expect(deprecated, reason = "the same provider as in the fabric package")]
fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The TLS configuration that trusts [`ROOTS`].
pub fn tls_config() -> Arc<ClientConfig> {
    static CONFIG: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
        let builder = ClientConfig::builder_with_provider(Arc::new(crypto_provider()));
        let builder = builder.with_safe_default_protocol_versions().expect("ring supports the default TLS versions");
        Arc::new(builder.with_root_certificates(ROOTS.clone()).with_no_client_auth())
    });
    CONFIG.clone()
}

/// The CAs that a client trusts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// The host's current CAs. Building the client fails if there are none.
    Host,
    /// The host's current CAs. If there are none, only plain HTTP works.
    HostIfAny,
    /// [`ROOTS`], for clients that are built too often to load the CAs each time.
    Cached,
    /// None, so only plain HTTP works.
    Nothing,
}

/// Builds a client. Unless `configure` says otherwise, it uses the environment's proxy, follows no redirects and has no
/// timeouts.
#[expect(clippy::disallowed_methods, reason = "all clients are built here")]
pub fn build_client(trust: Trust, configure: impl Fn(ClientBuilder) -> ClientBuilder) -> reqwest::Result<Client> {
    // The provider is process-wide, and needed even without TLS. An error only means that one is already installed.
    let _ = crypto_provider().install_default();
    let builder = || configure(Client::builder().redirect(redirect::Policy::none()));
    let without_roots = || builder().tls_certs_only(std::iter::empty()).build();
    match trust {
        Trust::Host => builder().build(),
        Trust::HostIfAny => builder().build().or_else(|_| without_roots()),
        Trust::Cached => builder().tls_backend_preconfigured(ClientConfig::clone(&tls_config())).build(),
        Trust::Nothing => without_roots(),
    }
}

/// Like [`build_client`], for a node's own requests to `host`. The client sends smartnode's user agent, has a
/// [`CONNECT_TIMEOUT`], and bypasses the proxy for a loopback host, which the proxy cannot reach.
pub fn build_client_for(
    host: &str,
    trust: Trust,
    configure: impl Fn(ClientBuilder) -> ClientBuilder,
) -> reqwest::Result<Client> {
    build_client(trust, |builder| {
        let builder =
            builder.user_agent(concat!("smartnode/", env!("CARGO_PKG_VERSION"))).connect_timeout(CONNECT_TIMEOUT);
        configure(if is_localhost(host) { builder.no_proxy() } else { builder })
    })
}

/// Like [`build_client_for`], for transfers with the server at `address`.
///
/// # Errors
/// When this host has no certificate authorities, and the server's address requires TLS.
pub fn http_client_for(
    address: &Url,
    timeouts: &Timeouts,
    configure: impl Fn(ClientBuilder) -> ClientBuilder,
) -> reqwest::Result<Client> {
    let trust = if address.scheme() == "http" { Trust::HostIfAny } else { Trust::Host };
    build_client_for(address.host_str().unwrap_or_default(), trust, |builder| {
        configure(builder.connect_timeout(timeouts.connect).read_timeout(timeouts.idle))
    })
}

pub fn is_localhost(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns only the innermost cause of an error, because outer errors may quote a URL that contains secrets.
pub fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| error.source()).last().map(ToString::to_string).unwrap_or_default()
}

/// Reads a response body. `None` if it exceeds `bytes_max`.
pub async fn read_body(response: &mut Response, bytes_max: usize) -> reqwest::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if bytes.len() + chunk.len() > bytes_max {
            return Ok(None);
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(Some(bytes))
}

/// The delay in a `Retry-After` header that holds a number of seconds.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    headers.get(RETRY_AFTER)?.to_str().ok()?.trim().parse().ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Sends a request to a mock server that returns `response`. Also returns the request's head.
    async fn exchange(client: &Client, response: &str) -> (Response, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let serve = async move {
            let (mut stream, mut head) = (listener.accept().await.unwrap().0, Vec::new());
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8(head).unwrap()
        };
        let (response, head) = tokio::join!(client.get(url).send(), serve);
        (response.unwrap(), head)
    }

    #[tokio::test]
    async fn redirects_are_not_followed_by_default() {
        for trust in [Trust::HostIfAny, Trust::Cached, Trust::Nothing] {
            let client = build_client(trust, ClientBuilder::no_proxy).unwrap();
            let redirect = "HTTP/1.1 302 Found\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";
            let (response, head) = exchange(&client, redirect).await;
            assert_eq!(response.status().as_u16(), 302);
            assert!(!head.contains("user-agent"), "{head}");
        }
    }

    #[tokio::test]
    async fn node_requests_send_the_user_agent_and_limit_the_body() {
        let client = build_client_for("127.0.0.1", Trust::Nothing, |builder| builder).unwrap();
        for (bytes_max, expected) in [(3, Some(b"abc".to_vec())), (2, None)] {
            let reply = "HTTP/1.1 503 Busy\r\nretry-after: 7\r\ncontent-length: 3\r\n\r\nabc";
            let (mut response, head) = exchange(&client, reply).await;
            assert!(head.contains("user-agent: smartnode/"), "{head}");
            assert_eq!(retry_after(response.headers()), Some(Duration::from_secs(7)));
            assert_eq!(read_body(&mut response, bytes_max).await.unwrap(), expected);
        }
    }

    #[test]
    fn only_loopback_hosts_are_local() {
        assert_eq!(["localhost", "127.0.0.2", "[::1]"].map(is_localhost), [true; 3]);
        assert_eq!(["localhost.example", "192.0.2.1", ""].map(is_localhost), [false; 3]);
    }
}
