//! Upgrades a connection to `smartnode-stream`, and forwards its bytes without parsing them.

use std::io::Cursor;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Bytes;
use axum::extract::Request;
use axum::http::header::{CONNECTION, UPGRADE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use netvirt::proxy::{self, ProxyTimeouts};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::io::InspectWriter;

use crate::backend::{Duplex, Result};
use crate::extract::JsonBody;
use crate::failure::Failure;
use crate::frames::UPGRADE_PROTOCOL;
use crate::limits::{FORWARD_DRAIN_TIMEOUT, FORWARD_POLL_INTERVAL};
use crate::shared::StreamSlot;

fn take_upgrade(request: &mut Request) -> Result<OnUpgrade> {
    let is_requested = request.headers().get(UPGRADE).is_some_and(|value| value == UPGRADE_PROTOCOL);
    match request.extensions_mut().remove::<OnUpgrade>() {
        Some(upgrade) if is_requested => Ok(upgrade),
        _ => Err(Failure::invalid("Upgrade", "absent", format!("an HTTP upgrade to {UPGRADE_PROTOCOL}"))
            .hint("use the smartnode command; a reverse proxy must forward the Upgrade and Connection headers")),
    }
}

/// Calls `serve` with the connection after the 101 response is sent. The connection closes when the caller loses
/// access.
pub(crate) fn serve_upgraded<F>(
    upgrade: OnUpgrade,
    StreamSlot { permit, revoked }: StreamSlot,
    serve: impl FnOnce(Upgraded) -> F + Send + 'static,
) where
    F: Future<Output = ()> + Send,
{
    tokio::spawn(async move {
        let _permit = permit;
        // An error only means that the client disconnected before the response.
        if let Ok(upgraded) = upgrade.await {
            tokio::select! {
                biased;
                () = revoked => {}
                () = serve(upgraded) => {}
            }
        }
    });
}

/// Responds with 101 and serves the upgraded connection.
fn switch_protocols<F>(
    upgrade: OnUpgrade,
    slot: StreamSlot,
    serve: impl FnOnce(Upgraded) -> F + Send + 'static,
) -> Response
where
    F: Future<Output = ()> + Send,
{
    serve_upgraded(upgrade, slot, serve);
    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(UPGRADE_PROTOCOL));
    response
}

/// A request for a stream that has not been answered yet.
pub struct PendingUpgrade(OnUpgrade);

impl PendingUpgrade {
    pub fn take(request: &mut Request) -> Result<Self> {
        take_upgrade(request).map(PendingUpgrade)
    }

    pub async fn with_body<T: serde::de::DeserializeOwned>(mut request: Request) -> Result<(Self, T)> {
        let upgrade = take_upgrade(&mut request)?;
        let body = <JsonBody<T> as axum::extract::FromRequest<()>>::from_request(request, &()).await;
        let JsonBody(body) = body.map_err(|error| error.0)?;
        Ok((PendingUpgrade(upgrade), body))
    }

    /// Responds with 101, and connects the client to `stream`.
    pub fn relay(self, slot: StreamSlot, stream: Duplex) -> Response {
        switch_protocols(self.0, slot, |upgraded| relay_session(upgraded, stream))
    }

    /// Like [`PendingUpgrade::relay`], for a TCP connection, in which either side may half-close.
    pub fn forward(self, slot: StreamSlot, stream: Duplex) -> Response {
        switch_protocols(self.0, slot, |upgraded| relay_forward(upgraded, stream))
    }
}

/// Copies in both directions and stops as soon as either side closes. Clients never half-close a session, so EOF means
/// a disconnect, which must also terminate the client's process.
async fn relay_session(upgraded: Upgraded, machine: Duplex) {
    let (mut from_client, mut to_client) = tokio::io::split(TokioIo::new(upgraded));
    let (mut from_machine, mut to_machine) = tokio::io::split(machine);
    tokio::select! {
        biased;
        _ = tokio::io::copy(&mut from_machine, &mut to_client) => {}
        _ = tokio::io::copy(&mut from_client, &mut to_machine) => {}
    }
    let _ = tokio::io::AsyncWriteExt::shutdown(&mut to_client).await;
}

/// Relays between a client and a machine's port until both close or the client disconnects.
///
/// Disconnects are normally detected by polling the socket. That does not work with TLS, or when the client's FIN is
/// queued behind data that the machine does not read. The timeouts of `proxy::copy_bidirectional` cover those cases.
async fn relay_forward(upgraded: Upgraded, machine: Duplex) {
    let upgraded = match upgraded.downcast::<TokioIo<UnixStream>>() {
        Ok(parts) => return relay_until_hangup(parts.io.into_inner(), parts.read_buf, machine).await,
        Err(upgraded) => upgraded,
    };
    match upgraded.downcast::<TokioIo<TcpStream>>() {
        Ok(parts) => relay_until_hangup(parts.io.into_inner(), parts.read_buf, machine).await,
        // Errors are expected: either end may reset a TCP connection at any time.
        Err(upgraded) => drop(proxy::copy_bidirectional(TokioIo::new(upgraded), machine, ProxyTimeouts::DEFAULT).await),
    }
}

async fn relay_until_hangup<S>(client: S, read_ahead: Bytes, machine: Duplex)
where
    S: AsyncRead + AsyncWrite + AsFd + Unpin,
{
    let Ok(client_fd) = client.as_fd().try_clone_to_owned() else { return };
    let (reader, writer) = tokio::io::split(client);
    let client = tokio::io::join(Cursor::new(read_ahead).chain(reader), writer);
    let (from_machine, to_machine) = tokio::io::split(machine);
    let progressed = AtomicBool::new(false);
    let to_machine = InspectWriter::new(to_machine, |_| progressed.store(true, Ordering::Relaxed));
    let machine = tokio::io::join(from_machine, to_machine);
    tokio::select! {
        biased;
        _ = proxy::copy_bidirectional(client, machine, ProxyTimeouts::DEFAULT) => {}
        () = wait_for_hangup(client_fd, &progressed) => {}
    }
}

/// Returns once the client has disconnected and the machine has stopped reading the remaining data. Each write to the
/// machine sets `progressed`. A half-close is not a disconnect.
///
/// Detects the disconnect with poll(2). The relay itself would miss it while blocked on a write to the machine.
async fn wait_for_hangup(client: OwnedFd, progressed: &AtomicBool) {
    let mut ticker = tokio::time::interval(FORWARD_POLL_INTERVAL);
    loop {
        ticker.tick().await;
        // poll(2) always reports hang-ups and errors, even with an empty event mask.
        let mut fds = [PollFd::new(client.as_fd(), PollFlags::empty())];
        if poll(&mut fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0) {
            break;
        }
    }
    progressed.store(true, Ordering::Relaxed);
    while progressed.swap(false, Ordering::Relaxed) {
        tokio::time::sleep(FORWARD_DRAIN_TIMEOUT).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    /// A forwarded connection: the client's end, the machine's end (with a 64-byte buffer), and the relay task.
    fn start_relay() -> (UnixStream, tokio::io::DuplexStream, tokio::task::JoinHandle<()>) {
        let (client, server) = UnixStream::pair().unwrap();
        let (near, machine) = tokio::io::duplex(64);
        (client, machine, tokio::spawn(relay_until_hangup(server, Bytes::from_static(b"ahead,"), Box::new(near))))
    }

    #[tokio::test(start_paused = true)]
    async fn dead_client_is_detected_when_the_machine_does_not_read() {
        let (mut client, machine, task) = start_relay();
        let stuck = tokio::time::timeout(FORWARD_DRAIN_TIMEOUT, client.write_all(&[0; 4 << 20])).await;
        assert!(stuck.is_err() && !task.is_finished(), "a client that is there may wait");
        drop(client);
        tokio::time::timeout(FORWARD_POLL_INTERVAL * 2 + FORWARD_DRAIN_TIMEOUT, task)
            .await
            .expect("it is noticed")
            .unwrap();
        drop(machine);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_machine_receives_all_data_after_client_disconnects() {
        let (mut client, mut machine, task) = start_relay();
        client.write_all(&[b'x'; 1000]).await.unwrap();
        // Both sides have closed, which is indistinguishable from a client disconnect.
        machine.shutdown().await.unwrap();
        drop(client);
        let (mut total, mut buffer) = (0, [0; 64]);
        loop {
            tokio::time::sleep(FORWARD_DRAIN_TIMEOUT / 2).await;
            match machine.read(&mut buffer).await.unwrap() {
                0 => break,
                count => total += count,
            }
        }
        assert_eq!(total, 1006);
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn half_close_keeps_the_relay_open_and_data_arrives() {
        let (mut client, mut machine, task) = start_relay();
        client.write_all(&[b'x'; 1000]).await.unwrap();
        client.shutdown().await.unwrap();
        tokio::time::sleep(FORWARD_POLL_INTERVAL * 2 + FORWARD_DRAIN_TIMEOUT).await;
        assert!(!task.is_finished(), "a client that has ended its half waits for the answer");
        drop(client);
        tokio::time::sleep(FORWARD_POLL_INTERVAL).await;
        let mut received = vec![];
        machine.read_to_end(&mut received).await.unwrap();
        assert_eq!((&received[..7], received.len()), (&b"ahead,x"[..], 1006));
        drop(machine);
        tokio::time::timeout(FORWARD_POLL_INTERVAL, task).await.expect("both have ended").unwrap();
    }
}
