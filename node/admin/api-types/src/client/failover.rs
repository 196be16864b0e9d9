//! Selects one of several addresses before a request is sent.
//!
//! A reverse proxy accepts connections while its node is down, and its 502 does not say whether a write was applied. So each
//! address is first probed with `/readyz`, which carries no token and changes nothing.

use std::io;
use std::time::Duration;

use super::body::Body;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1::SendRequest;
use hyper::http::Request;
use hyper::http::header::HOST;

use super::address::Address;
use super::dial;
use super::trust::Tls;
use crate::failure::{Class, Failure};
use crate::types::Problem;

/// Delay before the next address is probed in parallel, so that a dead host does not cost a whole timeout.
const PROBE_STAGGER: Duration = Duration::from_secs(1);
const PROBE_BYTES_MAX: usize = 64 << 10;

pub(super) struct Selected {
    pub index: usize,
    pub connection: SendRequest<Body>,
    is_ready: bool,
}

/// Returns the first ready node, or else any node that responded.
pub(super) async fn select(addresses: &[Address], tls: Option<&Tls>) -> Result<Selected, Failure> {
    let mut untried = addresses.iter().enumerate();
    let mut probes = FuturesUnordered::new();
    let (mut unready, mut failure) = (None, None);
    loop {
        if let Some((index, address)) = untried.next() {
            probes.push(probe(index, address, tls));
        }
        match tokio::time::timeout(PROBE_STAGGER, probes.next()).await {
            Ok(Some(Ok(selected))) if selected.is_ready => return Ok(selected),
            Ok(Some(Ok(selected))) => unready = unready.or(Some(selected)),
            Ok(Some(Err(next))) => failure = Some(merge_failures(failure, next)),
            Ok(None) => {
                return unready.ok_or_else(|| failure.unwrap_or_else(|| Failure::internal("no address configured")));
            }
            Err(_) => {}
        }
    }
}

async fn probe(index: usize, address: &Address, tls: Option<&Tls>) -> Result<Selected, Failure> {
    let mut connection = dial::connect_http(address, tls).await?;
    let request = Request::get(format!("{}/readyz", address.base_path())).header(HOST, dial::host_header(address, tls));
    let exchange = async {
        let request = request.body(Body::empty()).map_err(io::Error::other)?;
        let response = connection.send_request(request).await.map_err(io::Error::other)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), PROBE_BYTES_MAX).collect().await;
        let body = body.map(|body| body.to_bytes()).unwrap_or_default();
        let is_ready = status.is_success() && body == "ready\n";
        if !is_ready && serde_json::from_slice::<Problem>(&body).is_err() {
            return Err(io::Error::other(format!("a proxy or another server returned {status}")));
        }
        Ok(is_ready)
    };
    let is_ready = dial::with_timeout(exchange).await.map_err(|error| dial::connect_failure(address, &error))?;
    Ok(Selected { index, connection, is_ready })
}

/// Combines the failures of several addresses. A certificate verification failure (`Denied`) keeps its class and hint,
/// since retrying cannot fix it.
pub fn merge_failures(earlier: Option<Failure>, next: Failure) -> Failure {
    let Some(earlier) = earlier.filter(|earlier| *earlier != next) else { return next };
    let message = format!("{earlier}; {next}");
    let mut merged = if earlier.class == Class::Denied { earlier } else { next };
    merged.refusal.message = message;
    merged
}
