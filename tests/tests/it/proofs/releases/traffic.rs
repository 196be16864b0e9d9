//! Constant requests through the ingress, with a record of the acknowledged orders.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use smartnode_lab::external_client::spawn_in_netns;
use smartnode_tests::{Cluster, http, poll};

const INTERVAL: Duration = Duration::from_millis(100);
const REQUESTS_PER_ORDER: u64 = 4;

#[derive(Default)]
pub(super) struct Traffic {
    pub(super) requests: usize,
    pub(super) failures: Vec<String>,
    pub(super) orders: BTreeSet<String>,
}

pub(super) fn ingress(cluster: &Cluster) -> SocketAddr {
    SocketAddr::new(cluster.lab.host(0).address, 80)
}

/// Sends a request without retries, and returns the release that served it.
pub(super) fn send(address: SocketAddr, line: &str) -> anyhow::Result<u32> {
    let request = format!("{line} HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    let response = http::exchange(address, request.as_bytes(), 5, 30)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    anyhow::ensure!(head.starts_with("HTTP/1.1 2"), "{}: {body:.200}", head.lines().next().unwrap_or("no response"));
    Ok(body.parse()?)
}

/// Sends requests until `traffic` is dropped.
pub(super) fn start(cluster: &Cluster, traffic: &Arc<Mutex<Traffic>>) {
    let (address, traffic, mut number) = (ingress(cluster), Arc::downgrade(traffic), 0_u64);
    let visit = move || {
        let Some(traffic) = traffic.upgrade() else { return Some(()) };
        number += 1;
        let order = number.is_multiple_of(REQUESTS_PER_ORDER).then(|| number.to_string());
        let line = order.as_ref().map_or("GET /".to_owned(), |order| format!("POST /orders/{order}"));
        let result = send(address, &line);
        let mut traffic = traffic.lock();
        traffic.requests += 1;
        match result {
            Ok(_) => traffic.orders.extend(order),
            Err(error) => traffic.failures.push(format!("{line}: {error}")),
        }
        None
    };
    let run = move || poll::until_every(INTERVAL, Duration::MAX, visit, String::new).0;
    spawn_in_netns(&cluster.lab.switch_namespace(), run).expect("enter the switch's namespace");
}
