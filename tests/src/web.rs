//! A small web server outside the cluster that acts as a sink or login provider.
#![expect(clippy::disallowed_methods, reason = "serves from threads of its own")]

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use serde_json::Value;

use crate::Cluster;

/// A received request.
#[derive(Debug, Clone, Default)]
pub struct WebRequest {
    /// Includes the query.
    pub path: String,
    /// Keyed by lower-case name.
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl WebRequest {
    /// The body as JSON, or null if it is invalid.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }
}

type Handler = dyn Fn(&WebRequest) -> (u16, String) + Send + Sync;

/// A running web server. It is never stopped before the process exits.
#[derive(Debug, Clone)]
pub struct WebServer {
    pub address: SocketAddr,
    accepted: Arc<Mutex<Vec<WebRequest>>>,
}

fn read_request(reader: &mut impl BufRead) -> io::Result<WebRequest> {
    let mut lines = reader.by_ref().lines();
    let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    let mut request =
        WebRequest { path: first.split(' ').nth(1).unwrap_or_default().to_owned(), ..WebRequest::default() };
    while let Some((name, value)) = lines.next().transpose()?.as_deref().and_then(|line| line.split_once(": ")) {
        request.headers.insert(name.to_lowercase(), value.to_owned());
    }
    let mut body = vec![0; request.headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0)];
    reader.read_exact(&mut body)?;
    Ok(WebRequest { body: String::from_utf8_lossy(&body).into_owned(), ..request })
}

impl WebServer {
    /// Listens on a host's loopback address or, if `at` is `None`, on the switch, which all hosts can reach. `handler`
    /// returns the status and body.
    pub fn start(
        cluster: &Cluster,
        at: Option<usize>,
        handler: impl Fn(&WebRequest) -> (u16, String) + Send + Sync + 'static,
    ) -> Self {
        let bind_address = if at.is_some() { "127.0.0.1:0" } else { "10.77.0.254:0" };
        let listener = cluster.in_network(at, || TcpListener::bind(bind_address)).expect("a port");
        let web = WebServer { address: listener.local_addr().expect("an address"), accepted: Arc::default() };
        let (serving, handler): (WebServer, Arc<Handler>) = (web.clone(), Arc::new(handler));
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (web, handler) = (serving.clone(), handler.clone());
                thread::spawn(move || web.serve(&stream, &*handler));
            }
        });
        web
    }

    fn serve(&self, mut stream: &TcpStream, handler: &Handler) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        loop {
            let request = read_request(&mut reader)?;
            let (status, body) = handler(&request);
            if status == 200 {
                self.accepted.lock().push(request);
            }
            stream
                .write_all(format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
        }
    }

    /// The URL of a path on this server.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// The requests that got status 200.
    pub fn accepted(&self) -> Vec<WebRequest> {
        self.accepted.lock().clone()
    }

    /// Number of accepted requests.
    pub fn count(&self) -> usize {
        self.accepted.lock().len()
    }
}
