//! Forward proxies: `HTTPS_PROXY`, `NO_PROXY` and the CONNECT request.

use std::io;

use super::body::Body;
use fabric::Code;
use hyper::client::conn::http1::SendRequest;
use hyper::http::header::{HOST, PROXY_AUTHORIZATION};
use hyper::http::{HeaderValue, Request, StatusCode, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;

use super::address::{Address, is_loopback};
use crate::backend::Duplex;
use crate::failure::Failure;

pub(super) struct Proxy {
    /// Without credentials, so that errors can show it.
    pub address: Address,
    authorization: Option<HeaderValue>,
}

impl Proxy {
    /// The proxy that the environment configures for a target, if any.
    pub(crate) fn from_environment(target: &Address) -> Result<Option<Self>, Failure> {
        let variable = |name: &str| {
            let read = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
            read(name).or_else(|| read(&name.to_ascii_lowercase())).unwrap_or_default()
        };
        Self::select(target, variable("HTTPS_PROXY").trim(), &variable("NO_PROXY"))
    }

    fn select(target: &Address, url: &str, no_proxy: &str) -> Result<Option<Self>, Failure> {
        // Only proxy TLS targets: a proxy could read the token of a plain HTTP request.
        if url.is_empty() || !matches!(target, Address::Tls(_)) || is_exempt(target, no_proxy) {
            return Ok(None);
        }
        // The value is not shown, since it may contain a password.
        let invalid = || {
            Failure::new(Code::Invalid, "invalid HTTPS_PROXY: expected http[s]://[USER:PASSWORD@]HOST[:PORT]")
                .hint(format!("percent-encode the password, or bypass the proxy with NO_PROXY={}", target.host()))
        };
        let found = Matcher::builder().https(url).build_lossy().intercept(&Uri::from_static("https://target"));
        let found = found.ok_or_else(invalid)?;
        let uri = found.uri();
        // An unescaped `/`, `#` or `@` in the password turns a part of the credentials into the host.
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        if authority.contains('@') || url.contains('@') != found.basic_auth().is_some() {
            return Err(invalid());
        }
        let location = |default_port: u16| match uri.port_u16() {
            Some(_) => Ok(authority.to_owned()),
            None if uri.host() == Some(authority) => Ok(format!("{authority}:{default_port}")),
            None => Err(invalid()),
        };
        let address = match uri.scheme_str() {
            Some("http") => Address::Tcp(location(80)?),
            Some("https") => Address::Tls(location(443)?),
            _ => return Err(invalid()),
        };
        Ok(Some(Proxy { address, authorization: found.basic_auth().cloned() }))
    }

    /// Turns a connection to the proxy into a tunnel. The proxy resolves the target's name.
    pub(crate) async fn open_tunnel(&self, mut connection: SendRequest<Body>, target: &Address) -> io::Result<Duplex> {
        let mut request = Request::connect(target.authority()).header(HOST, target.authority());
        if let Some(authorization) = &self.authorization {
            request = request.header(PROXY_AUTHORIZATION, authorization.clone());
        }
        let request = request.body(Body::empty()).map_err(io::Error::other)?;
        let response = connection.send_request(request).await.map_err(io::Error::other)?;
        let status = response.status();
        if !status.is_success() {
            let needs_auth = matches!(status, StatusCode::PROXY_AUTHENTICATION_REQUIRED | StatusCode::UNAUTHORIZED);
            let kind = if needs_auth { io::ErrorKind::PermissionDenied } else { io::ErrorKind::Other };
            return Err(io::Error::new(kind, format!("the proxy returned {status}")));
        }
        Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await.map_err(io::Error::other)?)))
    }
}

/// Whether the target bypasses the proxy. Adds three common `NO_PROXY` forms that [`Matcher`] lacks: `*` for IP
/// addresses, `*.domain` and `host:port`.
fn is_exempt(target: &Address, no_proxy: &str) -> bool {
    let port_suffix = &target.authority()[target.host().len()..];
    let Ok(uri) = target.to_string().parse::<Uri>() else { return false };
    let matches = |entry: &str| {
        let pattern = entry.strip_suffix(port_suffix).unwrap_or(entry).trim_matches(['*', '[', ']']);
        entry == "*" || Matcher::builder().https("http://proxy").no(pattern).build_lossy().intercept(&uri).is_none()
    };
    is_loopback(target.host()) || no_proxy.split([',', ' ']).any(matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(target: &str, url: &str, no_proxy: &str) -> Result<Option<Proxy>, Failure> {
        Proxy::select(&target.parse().unwrap(), url, no_proxy)
    }

    #[test]
    fn no_proxy_matches_domains_subnets_and_ports() {
        for (target, no_proxy, is_proxied) in [
            ("https://n1.corp.test", "", true),
            ("https://n1.corp.test/lab", "other, corp.test", false),
            ("https://n1.corp.test", "*.corp.test", false),
            ("https://n1.corp.test", "orp.test", true),
            ("https://n1.corp.test", "n1.corp.test:7421", false),
            ("https://n1.corp.test", "n1.corp.test:443", true),
            ("https://10.0.0.1", "10.0.0.0/8", false),
            ("https://10.0.0.1", "*", false),
            ("https://[fd00::1]", "[fd00::1]:7421", false),
            ("https://localhost", "", false),
            ("http://10.0.0.1", "", false),
            ("unix:/run/a.sock", "", false),
        ] {
            assert_eq!(select(target, "proxy:3128", no_proxy).unwrap().is_some(), is_proxied, "{target} {no_proxy}");
        }
    }

    #[test]
    fn credentials_are_decoded_and_never_shown() {
        let proxy = select("https://n1", "https://ann:p%40ss@proxy/", "").unwrap().unwrap();
        assert_eq!(proxy.address.to_string(), "https://proxy:443");
        assert_eq!(proxy.authorization.unwrap(), "Basic YW5uOnBAc3M=");
        for url in ["socks5://p:1080", "http://ann:12/secret@p", "http://ann:a@secret@p:1", "http://p:secret", "a b"] {
            let failure = select("https://n1", url, "").err().expect(url);
            assert!(!failure.to_string().contains("secret"));
            assert!(select("https://n1", url, "n1").unwrap().is_none());
        }
    }
}
