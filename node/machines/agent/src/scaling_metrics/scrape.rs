//! Scrapes a metric from a local machine over HTTP.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{ACCEPT, HOST};
use axum::http::{Request, StatusCode};
use fabric::MachineId;
use fabric::model::Metric;
use futures_util::StreamExt;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use smartnode_cluster::MetricsByMachine;
use smartnode_runtime::Duplex;
use smartnode_settings::limits::METRICS_TIMEOUT;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::samples::MetricParser;
use super::{Reading, ReadingError};
use crate::agent::Agent;
use crate::ports::{EXPOSED_PORT, resolve_port};

#[derive(Debug, thiserror::Error)]
#[error("GET {path} returned {status}")]
struct UnexpectedStatus {
    path: String,
    status: StatusCode,
}

/// Returns the cached readings of local machines, and refreshes stale ones.
pub(crate) fn cached_readings(agent: &Agent, metrics: &MetricsByMachine) -> BTreeMap<MachineId, Reading> {
    agent.scaling_metrics.get_and_refresh(metrics, |machine, metric| read_metric(agent.shared(), machine, metric))
}

async fn read_metric(agent: Arc<Agent>, machine: MachineId, metric: Metric) -> Reading {
    let reading = async {
        let port = resolve_port(&agent, machine, metric.port.unwrap_or(EXPOSED_PORT)).await?;
        scrape(agent.runtime.connect(machine, port).await?, &metric).await
    };
    match timeout(METRICS_TIMEOUT, reading).await {
        Ok(reading) => reading.map_err(|error| ReadingError::Scrape(error.into())),
        Err(_) => Err(ReadingError::Timeout),
    }
}

/// Fetches the metrics page and sums the samples of `metric`.
async fn scrape(stream: Box<dyn Duplex>, metric: &Metric) -> Result<u64, Box<dyn Error + Send + Sync>> {
    let (mut sender, connection) = http1::handshake::<_, Body>(TokioIo::new(stream)).await?;
    let _driver = AbortOnDropHandle::new(tokio::spawn(connection));
    let request = Request::get(&metric.path).header(HOST, "localhost").header(ACCEPT, "text/plain;version=0.0.4");
    let response = sender.send_request(request.body(Body::empty())?).await?;
    if response.status() != StatusCode::OK {
        return Err(UnexpectedStatus { path: metric.path.clone(), status: response.status() }.into());
    }
    let mut parts = Body::new(response.into_body()).into_data_stream();
    let mut samples = MetricParser::new(&metric.name);
    while let Some(part) = parts.next().await {
        samples.feed(&part?)?;
    }
    Ok(samples.finish()?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// Scrapes a mock server that sends `response`.
    async fn scrape_mock(response: &str) -> Result<u64, String> {
        let (client, mut server) = duplex(4_096);
        let metric =
            Metric { name: "queue_length".into(), target_millis: 1, path: "/metrics?all".into(), port: Some(9_090) };
        let serve = async {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                server.read_buf(&mut request).await.unwrap();
            }
            server.write_all(response.as_bytes()).await.unwrap();
            drop(server);
            String::from_utf8(request).unwrap()
        };
        let (reading, request) = tokio::join!(scrape(Box::new(client), &metric), serve);
        assert!(request.starts_with("GET /metrics?all HTTP/1.1\r\n"), "{request}");
        reading.map_err(|error| ReadingError::Scrape(error.into()).to_string())
    }

    #[tokio::test]
    async fn a_metric_is_read_by_http() {
        let page = "queue_length{queue=\"a\"} 40\nqueue_length{queue=\"b\"} 2\n";
        let (first, second) = page.split_at(30);
        let chunked = format!("{:x}\r\n{first}\r\n{:x}\r\n{second}\r\n0\r\n\r\n", first.len(), second.len());
        let chunked = format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{chunked}");
        assert_eq!(scrape_mock(&chunked).await, Ok(42_000));
        assert_eq!(scrape_mock(&format!("HTTP/1.0 200 OK\r\n\r\n{page}")).await, Ok(42_000));
        let missing = scrape_mock("HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").await;
        assert_eq!(missing, Err("GET /metrics?all returned 404 Not Found".to_owned()));
        assert!(scrape_mock("SSH-2.0-OpenSSH\r\n").await.is_err());
        assert!(
            scrape_mock("HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\nqueue_length 1\n").await.is_err(),
            "cut short"
        );
    }
}
