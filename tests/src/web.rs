//! A small web server outside the cluster, which plays a sink or a provider of logins.
#![expect(clippy::disallowed_methods, reason = "serves from threads of its own")]

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use serde_json::Value;

use crate::Cluster;

/// A request that the server has got.
#[derive(Debug, Clone, Default)]
pub struct Asked {
    /// With its query.
    pub path: String,
    /// By their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// Its body.
    pub body: String,
}

impl Asked {
    /// Its body as JSON; null if it is none.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }
}

type Answer = dyn Fn(&Asked) -> (u16, String) + Send + Sync;

/// A server, which runs until the program ends.
#[derive(Debug, Clone)]
pub struct Web {
    /// Where it listens.
    pub address: SocketAddr,
    taken: Arc<Mutex<Vec<Asked>>>,
}

fn read(from: &mut impl BufRead) -> io::Result<Asked> {
    let mut lines = from.by_ref().lines();
    let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    let mut asked = Asked { path: first.split(' ').nth(1).unwrap_or_default().to_owned(), ..Asked::default() };
    while let Some((name, value)) = lines.next().transpose()?.as_deref().and_then(|line| line.split_once(": ")) {
        asked.headers.insert(name.to_lowercase(), value.to_owned());
    }
    let mut body = vec![0; asked.headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0)];
    from.read_exact(&mut body)?;
    Ok(Asked { body: String::from_utf8_lossy(&body).into_owned(), ..asked })
}

impl Web {
    /// On the loopback address of a host, or without one at the switch, which all hosts reach. `answer` gives a status and a body.
    ///
    /// # Panics
    /// When it cannot listen.
    pub fn start(
        cluster: &Cluster,
        at: Option<usize>,
        answer: impl Fn(&Asked) -> (u16, String) + Send + Sync + 'static,
    ) -> Self {
        let place = if at.is_some() { "127.0.0.1:0" } else { "10.77.0.254:0" };
        let listener = cluster.in_network(at, || TcpListener::bind(place)).expect("a port");
        let web = Web { address: listener.local_addr().expect("an address"), taken: Arc::default() };
        let (serving, answer): (Web, Arc<Answer>) = (web.clone(), Arc::new(answer));
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (web, answer) = (serving.clone(), answer.clone());
                thread::spawn(move || web.serve(&stream, &*answer));
            }
        });
        web
    }

    fn serve(&self, mut stream: &TcpStream, answer: &Answer) -> io::Result<()> {
        let mut from = BufReader::new(stream);
        loop {
            let asked = read(&mut from)?;
            let (status, body) = answer(&asked);
            if status == 200 {
                self.taken.lock().unwrap_or_else(PoisonError::into_inner).push(asked);
            }
            stream
                .write_all(format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
        }
    }

    /// The address of a path.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// The requests that it has answered with 200.
    pub fn taken(&self) -> Vec<Asked> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Their number.
    pub fn count(&self) -> usize {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner).len()
    }
}
