//! Access rules, the default route and HTTPS redirects. The test acts as the authentication service.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fabric::model::RouteOptions;
use tokio::sync::mpsc;

use super::*;
use crate::connection::Connection;
use crate::limits::*;
use crate::login::{AuthCheckV1, AuthVerdictV1};

const AUTH_HOST: &str = "auth.example.org";
const FORWARD_AUTH: &str = "forward-auth=http://auth.example.org/check?a=b auth-header=Remote-User allow-http";
const OTHERS_ONLY: &str = "allow=198.51.100.0/24";

/// Machine 0 echoes requests. Connections to machine 1 go to the test.
struct Machines(mpsc::UnboundedSender<DuplexStream>);

#[async_trait]
impl Upstreams for Machines {
    async fn connect(&self, endpoint: MachinePort) -> io::Result<Box<dyn Duplex>> {
        let (near, far) = tokio::io::duplex(1 << 12);
        if endpoint.machine.0[0] == 0 {
            tokio::spawn(run_machine(far, 0, Behavior::Responds));
        } else {
            self.0.send(far).map_err(io::Error::other)?;
        }
        Ok(Box::new(near))
    }

    async fn connect_when_ready(&self, _: MachinePort) -> io::Result<Box<dyn Duplex>> {
        Err(io::ErrorKind::TimedOut.into())
    }

    async fn wake(&self, _: &str, _: &str) {}

    async fn auth_check(&self, _: &str, _: &str, _: AuthCheckV1) -> AuthVerdictV1 {
        AuthVerdictV1::Refused
    }
}

/// A domain with one machine for each pair of a prefix and options.
fn domain(name: &str, machine: u8, routes: &[(&str, &str)]) -> VirtualHost {
    let mut vhost = VirtualHost { name: name.into(), ..VirtualHost::default() };
    for &(prefix, text) in routes {
        let options = RouteOptions::parse(text).unwrap();
        vhost.paths.entry(prefix.into()).or_default().push(Target::numbered(machine));
        vhost.add_policy(prefix, &options);
        vhost.rules.push((prefix.into(), options));
    }
    vhost
}

struct Ingress {
    proxy: Proxy,
    tables: watch::Sender<Arc<Table>>,
    service: tokio::sync::Mutex<mpsc::UnboundedReceiver<DuplexStream>>,
}

impl Ingress {
    fn new(routes: &[(&str, &str)]) -> Self {
        let hosts = [domain(HOST, 0, routes), domain(AUTH_HOST, 1, &[("", OTHERS_ONLY)])];
        let table = Table { hosts: hosts.map(|vhost| (vhost.name.clone(), vhost)).into(), ..Table::default() };
        let (tables, (dialer, dialed)) = (watch::Sender::new(Arc::new(table)), mpsc::unbounded_channel());
        let trusted = TrustedProxies(vec!["10.0.0.0/8".parse().unwrap()]);
        let proxy = Proxy::new(Arc::new(Machines(dialer)), tables.subscribe(), trusted).unwrap();
        Ingress { proxy, tables, service: dialed.into() }
    }

    fn edit(&self, change: impl FnOnce(&mut Table)) {
        self.tables.send_modify(|table| change(Arc::make_mut(table)));
    }

    fn edit_host(&self, host: &str, change: impl FnOnce(&mut VirtualHost)) {
        self.edit(|table| change(table.hosts.get_mut(host).unwrap()));
    }

    /// A new connection, which starts on the direct path.
    fn connect(&self, address: &str) -> DuplexStream {
        let (near, far) = tokio::io::duplex(1 << 16);
        let client = Arc::new(self.proxy.clients.admit(address.parse().unwrap()).unwrap());
        tokio::spawn(Connection { gateway: self.proxy.gateway.clone(), client, scheme: "http" }.serve(Box::new(far)));
        near
    }

    async fn get_from(&self, address: &str, path: &str, headers: &str) -> String {
        send(&mut self.connect(address), &format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n")).await
    }

    async fn get(&self, path: &str, headers: &str) -> String {
        self.get_from("192.0.2.7", path, headers).await
    }

    /// Responds as the authentication service, and returns the request.
    async fn decide(&self, head: &str) -> String {
        let mut stream = self.service.lock().await.recv().await.unwrap();
        let request = read_head(&mut stream).await.unwrap();
        let response = format!("HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: 7\r\n\r\nservice");
        stream.write_all(response.as_bytes()).await.unwrap();
        request.to_lowercase()
    }
}

#[track_caller]
fn expect(response: &str, status: &str, parts: &[&str]) {
    assert!(&response[9..12] == status && parts.iter().all(|it| response.to_lowercase().contains(it)), "{response}");
}

fn https_user(name: &str, password: &str) -> String {
    format!("basic-auth={name}:{}", bcrypt::hash_with_salt(password, 4, [7; 16]).unwrap())
}

/// A user who may log in over the plain connections of these tests.
fn user(name: &str, password: &str) -> String {
    https_user(name, password) + " allow-http"
}

fn basic(credentials: &str) -> String {
    format!("Authorization: Basic {}\r\n", STANDARD.encode(credentials))
}

#[tokio::test(start_paused = true)]
async fn allow_list_and_rate_limit_apply_to_the_original_client() {
    let ingress = Ingress::new(&[("", "allow=198.51.100.0/24 allow=2001:db8::/32 rate=2/m")]);
    let forwarded = "X-Forwarded-For: 198.51.100.1\r\n";
    for (peer, status) in [("192.0.2.7", "403"), ("10.0.0.1", "200"), ("::ffff:198.51.100.1", "200")] {
        expect(&ingress.get_from(peer, "/", forwarded).await, status, &[]);
    }
    expect(&ingress.get_from("198.51.100.1", "/", "").await, "429", &["retry-after: 30\r"]);
    expect(&ingress.get_from("2001:db8::1", "/", "").await, "200", &[]);
    tokio::time::sleep(Duration::from_secs(30)).await;
    expect(&ingress.get_from("198.51.100.1", "/", "").await, "200", &[]);
    ingress.edit_host(HOST, |vhost| vhost.add_policy("", &crate::policy::deny_all()));
    expect(&ingress.get_from("2001:db8::1", "/", "").await, "403", &[]);
}

#[tokio::test(start_paused = true)]
async fn unknown_client_is_not_allowed_with_its_proxys_address() {
    let ingress = Ingress::new(&[("", "allow=10.0.0.0/8")]);
    expect(&ingress.get_from("10.0.0.1", "/", "").await, "200", &[]);
    expect(&ingress.get_from("10.0.0.1", "/", "X-Forwarded-For: unknown, 10.0.0.2\r\n").await, "403", &[]);
}

#[tokio::test(start_paused = true)]
async fn rules_cover_every_spelling_of_their_path() {
    let ingress = Ingress::new(&[("", ""), ("/admin", OTHERS_ONLY), ("/admin/public", "")]);
    let denied = "/admin /%61dmin /%2561dmin /ADMIN/a /admin;a=b /;a/admin //admin //a/admin /./admin /a/../admin \
                  /a/%2e%2E/admin /a/..;/admin /admin%2Fa /admin%5ca /admin/../a /admin. /admin%20 /admin%00 /;a%2fb/admin \
                  /admin/public/../a /admin/%70ublic /admin/public;a /admin//public http://shop.example.org/admin";
    let allowed = "/ /admins /a/admin /a%2Fb /a//b /a;b /100%25 /a..b /?a=/../admin /admin/public /admin/public/a%20b";
    // The first refusal moves this connection to hyper.
    let mut reused = ingress.connect("192.0.2.7");
    for (paths, status) in [(denied, "403"), (allowed, "200")] {
        for path in paths.split(' ') {
            for response in [ingress.get(path, "").await, send(&mut reused, &get(HOST, path)).await] {
                assert_eq!(&response[9..12], status, "{path}");
            }
        }
    }
    expect(&ingress.get_from("198.51.100.1", "/%61dmin;a", "").await, "200", &["get /%61dmin;a http"]);
}

#[tokio::test(start_paused = true)]
async fn request_must_pass_the_rules_of_all_machines() {
    let (old, new) = (https_user("ann", "a") + " " + &user("bob", "b"), user("ann", "a") + " allow=192.0.2.0/24");
    let ingress = Ingress::new(&[("", "allow-http"), ("", &(old + " rate=3/h")), ("", &(new + " rate=3/h"))]);
    expect(&ingress.get_from("198.51.100.1", "/", &basic("ann:a")).await, "403", &[]);
    for (credentials, status) in [("", "401"), ("bob:b", "401"), ("ann:a", "200"), ("ann:a", "429")] {
        expect(&ingress.get("/", &basic(credentials)).await, status, &[]);
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_request_does_not_reach_a_machine_with_new_rules() {
    let ingress = Ingress::new(&[("", "")]);
    ingress.edit_host(HOST, |vhost| vhost.paths.values_mut().for_each(Vec::clear));
    let (response, ()) = tokio::join!(ingress.get("/", ""), async {
        tokio::time::sleep(READY_WAIT_TIMEOUT / 2).await;
        ingress.edit_host(HOST, |vhost| *vhost = domain(HOST, 0, &[("", OTHERS_ONLY)]));
    });
    expect(&response, "503", &[]);
}

#[tokio::test(start_paused = true)]
async fn request_is_rechecked_if_rules_change_during_authentication() {
    let (kept, replaced) = (user("ann", "a"), user("ann", "b"));
    for (rules, status) in [(kept.as_str(), "200"), (replaced.as_str(), "401"), (OTHERS_ONLY, "403")] {
        let (ingress, header) = (Ingress::new(&[("", kept.as_str()), ("", FORWARD_AUTH)]), basic("ann:a"));
        let (response, _stream) = tokio::join!(ingress.get("/", &header), async {
            let mut stream = ingress.service.lock().await.recv().await.unwrap();
            read_head(&mut stream).await.unwrap();
            ingress.edit_host(HOST, |vhost| *vhost = domain(HOST, 0, &[("", rules), ("", "rate=9/s")]));
            stream.write_all(b"HTTP/1.1 200 OK\r\nRemote-User: stale\r\nContent-Length: 0\r\n\r\n").await.unwrap();
            stream
        });
        expect(&response, status, &[]);
        assert!(!response.contains("authorization") && !response.contains("stale"), "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn password_is_required_and_not_forwarded() {
    let ingress = Ingress::new(&[("", &(user("ann", "pä:ss") + " open=/hooks"))]);
    let response = ingress.get("/", &(basic("ann:pä:ss") + "X-Forwarded-User: forged\r\n")).await;
    expect(&response, "200", &["x-forwarded-user: ann\r"]);
    assert!(!response.contains("authorization") && !response.contains("forged"), "{response}");
    for header in [String::new(), basic("ann:"), basic("bob:pä:ss"), "Authorization: Basic !\r\n".into()] {
        expect(&ingress.get("/", &header).await, "401", &["www-authenticate: basic"]);
    }
    expect(&ingress.get("/hooks/a", "").await, "200", &[]);
    expect(&ingress.get("/hooks/../a", "").await, "401", &[]);
    ingress.edit_host(HOST, |vhost| *vhost = domain(HOST, 0, &[("", &user("ann", "new"))]));
    expect(&ingress.get("/", &basic("ann:pä:ss")).await, "401", &[]);
}

#[tokio::test(start_paused = true)]
async fn only_failed_password_attempts_are_limited() {
    let ingress = Ingress::new(&[("", &user("ann", "right"))]);
    let header = basic("ann:right");
    let parallel = (0..2 * PASSWORD_ATTEMPTS_MAX).map(|_| ingress.get("/", &header));
    for response in futures_util::future::join_all(parallel).await {
        expect(&response, "200", &[]);
    }
    for _ in 0..PASSWORD_ATTEMPTS_MAX {
        expect(&ingress.get("/", &basic("ann:right")).await, "200", &[]);
        expect(&ingress.get("/", &basic("ann:wrong")).await, "401", &[]);
    }
    expect(&ingress.get("/", &basic("ann:right")).await, "429", &[]);
    expect(&ingress.get_from("192.0.2.8", "/", &basic("ann:right")).await, "200", &[]);
}

#[tokio::test(start_paused = true)]
async fn authentication_service_decides_and_names_the_user() {
    let ingress = Ingress::new(&[("", FORWARD_AUTH), ("/public", "")]);
    let headers = "Cookie: s=1\r\nRemote_User: forged\r\nX-Forwarded-Uri: /forged\r\nConnection: remote-user\r\n";
    let verdict = "202 Accepted\r\nRemote-User: ann\r\nRemote-Role: forged\r\nSet-Cookie: s=2";
    let (response, check) = tokio::join!(ingress.get("/a?b", headers), ingress.decide(verdict));
    expect(&response, "200", &["remote-user: ann\r", "set-cookie: s=2\r"]);
    for line in [
        "get /check?a=b http/1.1",
        "host: auth.example.org",
        "cookie: s=1",
        "x-forwarded-for: 192.0.2.7",
        "x-forwarded-method: get",
        "x-forwarded-host: shop.example.org",
        "x-forwarded-uri: /a?b",
        "x-original-url: http://shop.example.org/a?b",
    ] {
        assert!(check.lines().any(|it| it == line), "{line}: {check}");
    }
    for text in [response, check, ingress.get("/public", headers).await] {
        assert!(!text.contains("forged"), "{text}");
    }
    for (verdict, status, part) in [
        ("302 Found\r\nLocation: /login", "302", "location: /login"),
        ("401 Unauthorized", "401", "\r\n\r\nservice"),
        ("500 Failed", "503", "unavailable"),
    ] {
        expect(&tokio::join!(ingress.get("/", ""), ingress.decide(verdict)).0, status, &[part]);
    }
}

#[tokio::test(start_paused = true)]
async fn route_denies_while_the_service_hangs_or_is_down() {
    let ingress = Ingress::new(&[("", FORWARD_AUTH)]);
    expect(&ingress.get("/", "").await, "503", &[]);
    ingress.service.lock().await.close();
    expect(&ingress.get("/", "").await, "503", &[]);
}

#[tokio::test(start_paused = true)]
async fn service_must_be_a_route_of_the_same_tenant() {
    let changes: [fn(&mut VirtualHost); 3] =
        [|it| it.tenant = "other".into(), |it| it.requires_login = true, |it| it.paths.clear()];
    for change in changes {
        let ingress = Ingress::new(&[("", FORWARD_AUTH), ("/a", "forward-auth=http://unknown.example allow-http")]);
        ingress.edit(|table| table.default_host = Some(HOST.into()));
        ingress.edit_host(AUTH_HOST, change);
        expect(&ingress.get("/", "").await, "503", &[]);
        expect(&ingress.get("/a", "").await, "503", &[]);
        assert!(ingress.service.lock().await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_hosts_use_the_default_domain_and_its_rules() {
    let (ingress, health) = (Ingress::new(&[("", "allow-http"), ("/admin", OTHERS_ONLY)]), crate::gateway::HEALTH_PATH);
    let fetch = async |request: String| send(&mut ingress.connect("192.0.2.7"), &request).await;
    for request in [get("192.0.2.1", health), get("[2001:db8::1]:80", health), format!("GET {health} HTTP/1.0\r\n\r\n")]
    {
        expect(&fetch(request).await, "200", &["\nok\n"]);
    }
    ingress.edit(|table| table.default_host = Some(HOST.into()));
    expect(&fetch(get("b.example", "/")).await, "200", &["\nhost: b.example\r"]);
    expect(&fetch(get("b.example", "/admin")).await, "403", &[]);
    expect(&fetch(get("b.example", health)).await, "404", &[]);
    ingress.edit_host(HOST, |vhost| vhost.requires_login = true);
    expect(&fetch(get("b.example", "/a")).await, "301", &["location: http://shop.example.org/a\r"]);
}

#[tokio::test(start_paused = true)]
async fn https_domain_serves_plain_http_only_where_allowed() {
    let ingress = Ingress::new(&[("", ""), ("/crl", "allow-http")]);
    ingress.edit_host(HOST, |vhost| vhost.requires_https = true);
    for (port, status) in [(Some(443), "301"), (None, "503")] {
        ingress.edit(|table| table.https_port = port);
        expect(&ingress.get("/", "X-Forwarded-Proto: https\r\n").await, status, &[]);
        expect(&ingress.get("/crl", "").await, "200", &[]);
    }
}

#[tokio::test(start_paused = true)]
async fn credentials_are_refused_over_plain_http_without_a_certificate() {
    let password = https_user("ann", "a");
    let forward = "forward-auth=http://auth.example.org/check";
    let ingress = Ingress::new(&[("", ""), ("/admin", &password), ("/wiki", forward), ("/lan", &user("ann", "a"))]);
    let header = basic("ann:a");
    for (port, status) in [(None, "503"), (Some(443), "301")] {
        ingress.edit(|table| table.https_port = port);
        for path in ["/admin", "/ADMIN", "/lan/../admin", "/wiki"] {
            expect(&ingress.get(path, &header).await, status, &[]);
        }
        for path in ["/", "/lan"] {
            expect(&ingress.get(path, &header).await, "200", &[]);
        }
    }
    assert!(ingress.service.lock().await.is_empty());
    for (scheme, status) in
        [("X-Forwarded-Proto: https\r\n", "200"), ("X-Forwarded-Proto: http\r\n", "301"), ("", "503")]
    {
        expect(&ingress.get_from("10.0.0.1", "/admin", &format!("{header}{scheme}")).await, status, &[]);
    }
    ingress.edit_host(HOST, |vhost| vhost.has_legacy_auth = true);
    expect(&ingress.get("/admin", &header).await, "200", &[]);
}

#[tokio::test(start_paused = true)]
async fn login_form_is_served_over_plain_http_only_if_a_route_allows_it() {
    for (options, page, form) in [("", "301", "301"), ("allow-http", "401", "200")] {
        let ingress = Ingress::new(&[("/app", options), ("/other", "")]);
        ingress.edit(|table| table.https_port = Some(443));
        ingress.edit_host(HOST, |vhost| vhost.requires_login = true);
        expect(&ingress.get("/app", "").await, page, &[]);
        expect(&ingress.get("/.smartnode/login?token", "").await, form, &[]);
        expect(&ingress.get("/other", "").await, "301", &["location: https://shop.example.org/other\r"]);
    }
}

#[tokio::test(start_paused = true)]
async fn identity_headers_that_the_route_does_not_name_are_removed() {
    let ingress = Ingress::new(&[("", FORWARD_AUTH), ("/public", "keep-header=Remote-Email")]);
    let names = ["Remote-Groups", "Remote_Name", "Remote-Email", "X-Auth-Request-Groups", "X-authentik-username"];
    let headers = names.map(|name| format!("{name}: forged\r\n")).concat() + "Remote-Control: mine\r\n";
    let (response, check) = tokio::join!(ingress.get("/", &headers), ingress.decide("200 OK\r\nRemote-User: ann"));
    assert!(!check.contains("x-original-uri"), "{check}");
    for text in [response, check, ingress.get("/public", &headers).await] {
        assert!(!text.contains("forged") && text.contains("mine"), "{text}");
    }
    let proxied = ingress.get_from("10.0.0.1", "/public", &headers).await;
    expect(&proxied, "200", &["remote-email: forged"]);
    assert_eq!(proxied.matches("forged").count(), 1, "{proxied}");
}

#[tokio::test(start_paused = true)]
async fn anonymous_request_is_also_checked_with_its_own_method() {
    let ingress = Ingress::new(&[("", FORWARD_AUTH)]);
    let request = format!("DELETE /public HTTP/1.1\r\nHost: {HOST}\r\n\r\n");
    let delete = async || send(&mut ingress.connect("192.0.2.7"), &request).await;
    for (second_verdict, status) in
        [("401 Unauthorized", "401"), ("500 Failed", "503"), ("202 Accepted", "200"), ("405 Method Not Allowed", "200")]
    {
        let decide = async { [ingress.decide("202 Accepted").await, ingress.decide(second_verdict).await] };
        let (response, [first, second]) = tokio::join!(delete(), decide);
        assert!(first.starts_with("get /check") && second.starts_with("delete /check"), "{first}{second}");
        expect(&response, status, &[]);
    }
    for (only_verdict, status) in [("202 Accepted\r\nRemote-User: ann", "200"), ("405 Method Not Allowed", "405")] {
        expect(&tokio::join!(delete(), ingress.decide(only_verdict)).0, status, &[]);
    }
}

#[tokio::test]
async fn proxy_protocol_keeps_the_scheme_of_a_proxy_that_terminates_tls() {
    let world = world_with_proxies(&[Behavior::Responds], &["127.0.0.0/8"]);
    let v1 = &b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 443\r\n"[..];
    let addresses = [0x21, 0x11, 0, 24, 192, 0, 2, 7, 192, 0, 2, 1, 9, 9, 1, 187];
    let v2_tls = [&b"\r\n\r\n\0\r\nQUIT\n"[..], &addresses, &[4, 0, 1, 0], &[0x20, 0, 5, 1, 0, 0, 0, 0]].concat();
    let fetch = async |header: &[u8], lines: &str| {
        let mut proxy = TcpStream::connect(world.http.address).await.unwrap();
        proxy.write_all(header).await.unwrap();
        send(&mut proxy, &format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nX-Forwarded-For: 10.9.9.9\r\n{lines}\r\n")).await
    };
    for plain_status in ["200", "301"] {
        for response in [fetch(v1, "X-Forwarded-Proto: https\r\n").await, fetch(&v2_tls, "").await] {
            expect(&response, "200", &["x-forwarded-proto: https\r", "x-forwarded-for: 192.0.2.7\r"]);
        }
        expect(&fetch(v1, "").await, plain_status, &[]);
        enable_https(&world, 443);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_timeout_is_longer_for_proxies_and_can_be_set() {
    let (ingress, custom) = (Ingress::new(&[("", ""), ("/hyper", "sticky")]), Duration::from_secs(900));
    for (peer, setting, expected) in
        [("192.0.2.7", None, HEAD_TIMEOUT), ("10.0.0.1", None, PROXY_IDLE_TIMEOUT), ("192.0.2.7", Some(custom), custom)]
    {
        ingress.edit(|table| table.client_idle_timeout = setting);
        for path in ["/", "/hyper"] {
            let (mut client, start) = (ingress.connect(peer), tokio::time::Instant::now());
            expect(&send(&mut client, &get(HOST, path)).await, "200", &[]);
            client.read_to_end(&mut Vec::new()).await.unwrap();
            assert_eq!(start.elapsed().as_secs(), expected.as_secs(), "{peer} {path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn open_http2_streams_do_not_block_the_next_call() {
    use hyper_util::rt::{TokioExecutor, TokioIo};
    let ingress = Ingress::new(&[("", "")]);
    let stream = TokioIo::new(ingress.connect("198.51.100.1"));
    let (mut sender, driver) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(driver);
    let mut call =
        |host: &str| sender.send_request(hyper::Request::get(format!("http://{host}/")).body(String::new()).unwrap());
    let _unanswered: Vec<_> = (0..500).map(|_| call(AUTH_HOST)).collect();
    assert_eq!(tokio::time::timeout(RESPONSE_TIMEOUT / 2, call(HOST)).await.unwrap().unwrap().status(), 200);
}
