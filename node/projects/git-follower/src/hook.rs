//! The HTTP server for hooks. It is reached through the ingress, which limits connections and headers.
#![expect(clippy::disallowed_methods, reason = "reads a mounted secret, which no seam covers")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::routing::get;
use futures_util::StreamExt;
use parking_lot::Mutex;
use smartnode_settings::stdio::print_diagnostic;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::signature::Verifier;

/// The body is not stored, so this bounds only the work.
const BODY_BYTES_MAX: usize = 5 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Anybody can send requests, so rejections must not fill the log.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

type Reply = (StatusCode, &'static str);

const UNSIGNED: Reply = (StatusCode::UNAUTHORIZED, "missing or invalid signature\n");

pub(super) struct Hooks {
    /// Read for each request, since the secret can be rotated.
    secret_file: PathBuf,
    /// Stores at most one notification, so hooks coalesce.
    pub received: Notify,
    logged_at: Mutex<Option<Instant>>,
}

impl Hooks {
    pub(super) fn new(secret_file: PathBuf) -> Arc<Self> {
        Arc::new(Hooks { secret_file, received: Notify::new(), logged_at: Mutex::new(None) })
    }

    /// Responds to `GET` on any path, for health checks.
    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) -> std::io::Result<()> {
        let methods = get(async || "send hooks with POST\n").post(receive);
        axum::serve(listener, Router::new().fallback_service(methods.with_state(self))).await
    }

    async fn verify(&self, request: Request) -> Result<(), Reply> {
        let secret = std::fs::read(&self.secret_file).map_err(|_| (StatusCode::NOT_FOUND, "no hook is set up\n"))?;
        let mut verifier = Verifier::new(secret.trim_ascii(), request.headers()).ok_or(UNSIGNED)?;
        let (mut parts, mut bytes) = (request.into_body().into_data_stream(), 0);
        while let Some(part) = parts.next().await {
            let part = part.map_err(|_| (StatusCode::BAD_REQUEST, "incomplete body\n"))?;
            bytes += part.len();
            if bytes > BODY_BYTES_MAX {
                return Err((StatusCode::PAYLOAD_TOO_LARGE, "the body exceeds the limit of 5 MiB\n"));
            }
            verifier.update(&part);
        }
        if verifier.finish() { Ok(()) } else { Err(UNSIGNED) }
    }

    fn log_rejection(&self, reason: &str) {
        let mut logged_at = self.logged_at.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            print_diagnostic(&format!("rejected a hook: {}", reason.trim_end()));
        }
    }
}

async fn receive(State(hooks): State<Arc<Hooks>>, request: Request) -> Reply {
    let verified = tokio::time::timeout(BODY_TIMEOUT, hooks.verify(request)).await;
    match verified.unwrap_or(Err((StatusCode::REQUEST_TIMEOUT, "the body did not arrive within 10 s\n"))) {
        Ok(()) => {
            hooks.received.notify_one();
            (StatusCode::ACCEPTED, "polling\n")
        }
        Err((status, reason)) => {
            hooks.log_rejection(reason);
            (status, reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn only_valid_hooks_request_a_poll_and_they_coalesce() {
        let directory = tempfile::tempdir().unwrap();
        let (hooks, listener) = (Hooks::new(directory.path().join("secret")), TcpListener::bind("127.0.0.1:0").await);
        let address = listener.as_ref().unwrap().local_addr().unwrap();
        tokio::spawn(hooks.clone().serve(listener.unwrap()));
        let send = async |method: &str, token: &str, bytes: usize| {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let head =
                format!("{method} /.hook HTTP/1.1\r\nX-Gitlab-Token: {token}\r\nContent-Length: {bytes}\r\n\r\n");
            stream.write_all((head + &"x".repeat(bytes)).as_bytes()).await.unwrap();
            let mut start = [0; 12];
            stream.read_exact(&mut start).await.unwrap();
            String::from_utf8_lossy(&start[9..]).into_owned()
        };
        assert_eq!(send("POST", "s3cret", 0).await, "404");
        std::fs::write(&hooks.secret_file, "s3cret\n").unwrap();
        assert_eq!(send("GET", "s3cret", 0).await, "200");
        assert_eq!(send("POST", "wrong", 0).await, "401");
        assert_eq!(send("POST", "s3cret", BODY_BYTES_MAX + 1).await, "413");
        assert!(hooks.received.notified().now_or_never().is_none());
        for _ in 0..1_000 {
            assert_eq!(send("POST", "s3cret", 100).await, "202");
        }
        assert!(hooks.received.notified().now_or_never().is_some());
        assert!(hooks.received.notified().now_or_never().is_none());
    }
}
