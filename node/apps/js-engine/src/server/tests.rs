//! Tests an app's websockets, on loopback.

use futures_util::{SinkExt, StreamExt};
use parking_lot::Mutex as Kept;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use super::*;
use crate::egress::policy::EgressPolicy;
use crate::limits::{Limits, MESSAGE_BYTES_MAX};

const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";

/// A chat app that broadcasts every message and every close event to all clients.
const CHAT: &str = r#"
const peers = new Set();
const tell = (words) => peers.forEach((peer) => peer.send(words));

export default {
  async fetch(request) {
    const { pathname, host } = new URL(request.url);
    if (pathname === "/passed") return fetch(`http://${host}/`, request);
    if (pathname === "/asked") {
      const socket = new WebSocket(`ws://${host}/`);
      socket.onopen = () => socket.send("asked");
      return new Response(await new Promise((heard) => socket.addEventListener("message", ({ data }) => heard(data))));
    }
    const [client, server] = Object.values(new WebSocketPair());
    server.accept();
    peers.add(server);
    server.addEventListener("message", ({ data }) => {
      if (data === "loop") for (;;) {}
      if (data === "leave") server.close(4001, "left");
      else tell(data);
    });
    server.onclose = ({ code, reason, wasClean }) => {
      peers.delete(server);
      tell(`${code} ${reason} ${wasClean}`);
    };
    return new Response(null, { status: 101, webSocket: client });
  },
};"#;

struct Fixture {
    app: Arc<App>,
    address: SocketAddr,
    lines: Arc<Kept<Vec<String>>>,
}

type Client = WebSocketStream<TcpStream>;

impl Fixture {
    async fn chat() -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("main.js"), CHAT).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let lines = Arc::<Kept<Vec<String>>>::default();
        let log = lines.clone();
        let settings = Settings {
            limits: Limits { cpu: Duration::from_millis(100), ..Limits::default() },
            egress_policy: EgressPolicy { allow_loopback: true },
            variables: Default::default(),
            store: None,
            database: None,
            bindings: Default::default(),
            log: Arc::new(move |_, message| log.lock().push(message.to_owned())),
        };
        let options =
            Options { source: Source::Folder(folder.path().to_owned()), listen: Listen::Tcp(address), settings };
        let app = Arc::new(App {
            options,
            proxies: Default::default(),
            slot: Mutex::default(),
            shutdown: watch::Sender::new(false),
        });
        app.load().await.unwrap();
        let (server, permits) = (app.clone(), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
        tokio::spawn(async move {
            while let (Ok(permit), Ok((stream, _))) = (permits.clone().acquire_owned().await, listener.accept().await) {
                spawn_connection(server.clone(), stream, None, permit);
            }
        });
        Fixture { app, address, lines }
    }

    async fn request(&self, path: &str, headers: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let head = format!("GET {path} HTTP/1.1\r\nHost: {}\r\n{headers}\r\n", self.address);
        stream.write_all(head.as_bytes()).await.unwrap();
        stream
    }

    async fn get(&self, path: &str) -> String {
        let mut response = String::new();
        self.request(path, "Connection: close\r\n").await.read_to_string(&mut response).await.unwrap();
        response
    }

    async fn join(&self, path: &str) -> Client {
        let headers = format!(
            "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {KEY}\r\n"
        );
        let (mut stream, mut head) = (self.request(path, &headers).await, Vec::new());
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        let head = String::from_utf8(head).unwrap();
        assert!(head.starts_with("HTTP/1.1 101") && head.contains(&accept_key(KEY)), "{head}");
        WebSocketStream::from_raw_socket(stream, Role::Client, None).await
    }
}

async fn receive(client: &mut Client) -> Message {
    client.next().await.expect("a message").unwrap()
}

fn close_frame(code: u16, reason: &str) -> Message {
    Message::Close(Some(CloseFrame { code: code.into(), reason: reason.into() }))
}

#[tokio::test]
async fn messages_are_broadcast_to_all_clients() {
    let fixture = Fixture::chat().await;
    let (mut ada, mut bob) = (fixture.join("/").await, fixture.join("/").await);
    for message in [Message::text("hello"), Message::binary(vec![1_u8, 255])] {
        ada.send(message.clone()).await.unwrap();
        assert_eq!((receive(&mut ada).await, receive(&mut bob).await), (message.clone(), message));
    }
    ada.send(close_frame(4000, "so")).await.unwrap();
    assert_eq!(receive(&mut bob).await, Message::text("4000 so true"));
    assert_eq!(receive(&mut ada).await, close_frame(4000, "so"));
    bob.send(Message::text("leave")).await.unwrap();
    assert_eq!(receive(&mut bob).await, close_frame(4001, "left"));
}

#[tokio::test]
async fn exceeding_a_limit_closes_only_that_websocket() {
    let fixture = Fixture::chat().await;
    let (mut ada, mut bob, mut eve) = (fixture.join("/").await, fixture.join("/").await, fixture.join("/").await);
    ada.send(Message::binary(vec![0_u8; MESSAGE_BYTES_MAX + 1])).await.unwrap();
    assert_eq!(receive(&mut ada).await, close_frame(1009, "the message is too long"));
    for client in [&mut bob, &mut eve] {
        assert_eq!(receive(client).await, Message::text("1009 the message is too long false"));
    }
    eve.send(Message::text("loop")).await.unwrap();
    assert_eq!(receive(&mut eve).await, close_frame(1011, "internal app error"));
    assert_eq!(
        receive(&mut bob).await,
        Message::text("1006 the request that opened this WebSocket has finished false")
    );
    let lines = fixture.lines.lock().join("\n");
    assert!(lines.contains("CPU time limit of 100ms"), "{lines}");

    fixture.app.engine().await.unwrap().close_sockets();
    assert_eq!(receive(&mut bob).await, close_frame(1001, "the app is stopping or restarting"));
}

#[tokio::test]
async fn app_opens_outbound_websockets() {
    let fixture = Fixture::chat().await;
    let (mut ada, mut bob) = (fixture.join("/passed").await, fixture.join("/").await);
    ada.send(Message::text("hello")).await.unwrap();
    assert_eq!((receive(&mut ada).await, receive(&mut bob).await), (Message::text("hello"), Message::text("hello")));
    ada.send(close_frame(4000, "so")).await.unwrap();
    assert_eq!(receive(&mut bob).await, Message::text("4000 so true"));

    let response = fixture.get("/asked").await;
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("asked"), "{response}");
    let response = fixture.get("/").await;
    assert!(response.starts_with("HTTP/1.1 426"), "{response}");
}
