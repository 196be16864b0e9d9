//! Route options, against machines that run hyper's server or send fixed bytes.

use std::convert::Infallible;

use bytes::Bytes;
use fabric::model::RouteOptions;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;
use crate::login::{AuthCheckV1, AuthVerdictV1};

/// Moves the domain's machines to `prefix`, with these options.
fn configure(tables: &watch::Sender<Arc<Table>>, prefix: &str, options: &str) {
    let options = RouteOptions::parse(options).unwrap();
    edit(tables, |vhost| {
        let (_, mut targets) = vhost.paths.pop_first().unwrap();
        targets.iter_mut().for_each(|target| target.options = Arc::new(options.clone()));
        vhost.paths.insert(prefix.to_owned(), targets);
        vhost.rules = vec![(prefix.to_owned(), options)];
    });
}

fn edit(tables: &watch::Sender<Arc<Table>>, change: impl FnOnce(&mut VirtualHost)) {
    tables.send_modify(|table| change(Arc::make_mut(table).hosts.get_mut(HOST).unwrap()));
}

async fn request(world: &Fixture, line: &str, headers: &str) -> String {
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    send(&mut client, &format!("{line} HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n")).await
}

/// A machine that runs a function for each connection.
struct Scripted(Box<dyn Fn(DuplexStream) + Send + Sync>);

#[async_trait]
impl Upstreams for Scripted {
    async fn connect(&self, _: MachinePort) -> io::Result<Box<dyn Duplex>> {
        let (near, far) = tokio::io::duplex(1 << 12);
        self.0(far);
        Ok(Box::new(near))
    }

    async fn connect_when_ready(&self, endpoint: MachinePort) -> io::Result<Box<dyn Duplex>> {
        self.connect(endpoint).await
    }

    async fn wake(&self, _: &str, _: &str) {}

    async fn auth_check(&self, _: &str, _: &str, _: AuthCheckV1) -> AuthVerdictV1 {
        AuthVerdictV1::Refused
    }
}

fn scripted<F: Future<Output = ()> + Send + 'static>(options: &str, serve: fn(DuplexStream) -> F) -> Fixture {
    let mut world = world(&[Behavior::Responds]);
    if !options.is_empty() {
        configure(&world.tables, "", options);
    }
    let machines = world.machines.clone();
    let machine = Scripted(Box::new(move |stream| {
        machines.connections.fetch_add(1, Ordering::Relaxed);
        tokio::spawn(serve(stream));
    }));
    world.ingress = Proxy::new(Arc::new(machine), world.tables.subscribe(), TrustedProxies(vec![])).unwrap();
    world.http = world.ingress.listen("127.0.0.1:0".parse().unwrap(), Scheme::Http).unwrap();
    world
}

/// Sends a request with HTTP/2 by prior knowledge.
async fn request_h2c(world: &Fixture, encoding: &str) -> Response<Incoming> {
    let stream = TokioIo::new(TcpStream::connect(world.http.address).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let request = Request::get(format!("http://{HOST}/a?b")).header("accept-encoding", encoding);
    sender.send_request(request.body(Full::<Bytes>::default()).unwrap()).await.unwrap()
}

#[tokio::test]
async fn prefix_is_stripped_and_headers_are_set() {
    let world = world(&[Behavior::Refuses, Behavior::Responds]);
    configure(&world.tables, "/api", "strip-prefix slash-redirect=off header=X-A:1");
    for (path, forwarded) in [("/api", "/"), ("/api?a", "/?a"), ("/api/api/b?c", "/api/b?c")] {
        let response = request(&world, &format!("GET {path}"), "X-Forwarded-Prefix: /forged\r\n").await;
        for part in [&format!("get {forwarded} http"), "x-forwarded-prefix: /api\r\n", "x-a: 1\r\n"] {
            assert!(response.contains(part), "{part}: {response}");
        }
    }
    configure(&world.tables, "", "redirect=b.example header=X-A:1");
    let response = request(&world, "POST /a?b", "").await;
    assert!(["308", "location: http://b.example/a?b", "x-a: 1"].iter().all(|it| response.contains(it)), "{response}");
}

#[tokio::test]
async fn sticky_client_keeps_its_machine_while_that_is_ready() {
    let world = world(&[Behavior::Responds; 3]);
    configure(&world.tables, "", "sticky");
    let visit = async |cookie: &str| {
        let response = request(&world, "GET /", &format!("Cookie: a=1; {cookie}\r\n")).await;
        let cookie = response.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
        (response.split_once("\r\n\r\n").unwrap().1[..1].parse::<usize>().unwrap(), cookie.map(str::to_owned))
    };
    let (machine, cookie) = visit("").await;
    let cookie = cookie.unwrap();
    for _ in 0..4 {
        assert_eq!(visit(&cookie).await, (machine, None));
    }
    assert!(visit(&format!("{cookie}x")).await.1.is_some());
    edit(&world.tables, |vhost| vhost.paths.get_mut("").unwrap()[machine].is_ready = false);
    let (other, renewed) = visit(&cookie).await;
    assert_ne!(other, machine);
    assert_eq!(visit(&renewed.unwrap()).await, (other, None));
}

#[tokio::test]
async fn only_open_paths_and_preflights_pass_the_login() {
    let world = world(&[Behavior::Responds]);
    edit(&world.tables, |vhost| vhost.requires_login = true);
    configure(&world.tables, "", "allow-http");
    let preflight = "Origin: http://b.example\r\nAccess-Control-Request-Method: PUT\r\n";
    assert!(request(&world, "OPTIONS /a", preflight).await.starts_with("HTTP/1.1 401"));
    configure(&world.tables, "", "preflight open=/hooks allow-http");
    for (line, headers, status) in
        [("OPTIONS /a", preflight, "200"), ("OPTIONS /a", "", "401"), ("GET /a", preflight, "401")]
    {
        assert_eq!(&request(&world, line, headers).await[9..12], status, "{line} {headers}");
    }
    for rest in ["x", "/../a", "/%2e%2E/a", "/..;/a", "/b%2f..%2f../a", "/b%5c..%5c../a", "/%252e%252e/a", "/.%09./a"] {
        assert!(request(&world, &format!("GET /hooks{rest}"), "").await.starts_with("HTTP/1.1 401"), "{rest}");
    }
    let forged = "X-Forwarded-User: forged\r\nX_Original_URL: /forged\r\nCookie: smartnode-pass=forged\r\n\
                  Connection: upgrade\r\nUpgrade: forged\r\n";
    let response = request(&world, "POST /hooks/a%20b?c=/../d", forged).await;
    assert!(response.starts_with("HTTP/1.1 200") && !response.contains("forged"), "{response}");
}

#[tokio::test]
async fn route_timeout_ends_the_wait() {
    let world = scripted("timeout=1s", |mut stream| async move { while read_head(&mut stream).await.is_some() {} });
    let response = tokio::time::timeout(crate::limits::RESPONSE_TIMEOUT / 2, request(&world, "GET /", "")).await;
    assert!(response.unwrap().starts_with("HTTP/1.1 504"));
}

#[tokio::test]
async fn obsolete_header_syntax_is_repaired_and_case_is_kept() {
    for (options, count) in [("", 0), ("", 110), ("timeout=5m", 110)] {
        let world = scripted(options, |mut stream| async move {
            let head = read_head(&mut stream).await.unwrap();
            let (cookies, length) = ("Set-Cookie: a=b\r\n".repeat(110), head.len());
            let lines = format!("{cookies}X-FoLd: a\r\n b\r\nX-GaP : c\r\nContent-Length: {length}");
            stream.write_all(format!("HTTP/1.1 200 OK\r\n{lines}\r\n\r\n{head}").as_bytes()).await.unwrap();
        });
        let response = request(&world, "GET /", &"X-MyApp-Key: 1\r\n".repeat(count + 1)).await;
        let counts = ["Set-Cookie: a=b", "X-MyApp-Key: 1", "X-FoLd: a b\r\n", "X-GaP: c\r\n"];
        assert_eq!(counts.map(|line| response.matches(line).count()), [110, count + 1, 1, 1], "{response}");
    }
}

#[tokio::test]
async fn http2_backend_shares_a_connection_and_keeps_trailers_under_compression() {
    let world = scripted("protocol=h2c compress header=Server:", |stream| async move {
        let service = hyper::service::service_fn(|request: Request<Incoming>| async move {
            let trailers = HeaderMap::from_iter([("x-te".parse().unwrap(), request.headers()["te"].clone())]);
            let body = Full::<Bytes>::from(request.uri().to_string().repeat(5_000));
            let head = Response::builder().header("content-type", "text/plain").header("etag", "\"1\"");
            let body = body.with_trailers(std::future::ready(Some(Ok::<_, Infallible>(trailers))));
            head.header("server", "test").body(body)
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let _closed = builder.serve_connection(TokioIo::new(stream), service).await;
    });
    for (encoding, tag) in [("gzip", "W/\"1-ingress-gzip\""), ("identity", "\"1\"")] {
        let (head, body) = request_h2c(&world, encoding).await.into_parts();
        assert_eq!([&head.headers["etag"], &head.headers["vary"]], [tag, "Accept-Encoding"]);
        assert!(!head.headers.contains_key("server"));
        let body = body.collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["x-te"], "trailers");
        let bytes = body.to_bytes();
        let text = match encoding {
            "gzip" => io::read_to_string(flate2::read::GzDecoder::new(&bytes[..])),
            _ => io::read_to_string(&bytes[..]),
        };
        assert_eq!(text.unwrap(), format!("http://{HOST}/a?b").repeat(5_000));
    }
    assert_eq!(world.machines.connections.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn https_backend_may_be_self_signed_and_close_abruptly() {
    let world = scripted("protocol=https", |stream| async move {
        let generated = rcgen::generate_simple_self_signed(["other.example".to_owned()]).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(fabric::crypto_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let key = generated.signing_key.serialize_der().try_into().unwrap();
        let config = config.with_single_cert(vec![generated.cert.der().clone()], key).unwrap();
        let mut stream = tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(stream).await.unwrap();
        read_head(&mut stream).await.unwrap();
        let response = format!("HTTP/1.0 200 OK\r\n\r\n{}", stream.get_ref().1.server_name().unwrap());
        stream.write_all(response.as_bytes()).await.unwrap();
    });
    assert_eq!(request_h2c(&world, "identity").await.collect().await.unwrap().to_bytes(), HOST);
}
