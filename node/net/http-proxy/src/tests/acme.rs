//! Tests certificate orders against an in-process ACME server.

use std::net::SocketAddr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
use rustls::pki_types::CertificateSigningRequestDer;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::*;
use crate::acme::{AcmeClient, AcmeError, Validation};

/// An ACME server that handles one order at a time and issues a certificate once the ingress passes the challenge. It
/// checks no signatures.
struct FakeAcmeServer {
    address: SocketAddr,
    ingress: SocketAddr,
    issuer: Issuer<'static, KeyPair>,
    /// Thumbprint of the only registered account. Empty if there is none.
    thumbprint: Mutex<String>,
    /// Status of the order, and its certificate.
    order: Mutex<(&'static str, String)>,
    /// The `replaces` field of each order.
    replaced: Mutex<Vec<Value>>,
    /// The status and headers of the response to the next order.
    refusal: Mutex<Option<&'static str>>,
}

/// Decodes base64url without padding.
fn decode(text: &str) -> Vec<u8> {
    URL_SAFE_NO_PAD.decode(text).unwrap()
}

fn payload(body: &[u8]) -> Value {
    let signed: Value = serde_json::from_slice(body).unwrap();
    serde_json::from_slice(&decode(signed["payload"].as_str().unwrap())).unwrap()
}

async fn obtain(client: &AcmeClient, replaces: Option<&str>) -> Result<(String, String), AcmeError> {
    client.order(HOST, Validation::Http, replaces).await?.complete().await
}

impl FakeAcmeServer {
    async fn start(ingress: SocketAddr) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Arc::new(FakeAcmeServer {
            address: listener.local_addr().unwrap(),
            ingress,
            issuer: Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap()),
            thumbprint: Mutex::default(),
            replaced: Mutex::default(),
            refusal: Mutex::default(),
            order: Mutex::new(("pending", String::new())),
        });
        let serving = server.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve(stream));
            }
        });
        server
    }

    async fn serve(self: Arc<Self>, mut stream: TcpStream) {
        while let Some(request) = read_head(&mut stream).await {
            let request = request.to_lowercase();
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            stream.read_exact(&mut body).await.unwrap();
            let path = request.split(' ').nth(1).unwrap();
            let refusal = self.refusal.lock().take_if(|_| path == "/order");
            if let Some(head) = refusal {
                stream.write_all(format!("HTTP/1.1 {head}\r\nContent-Length: 2\r\n\r\n{{}}").as_bytes()).await.unwrap();
                continue;
            }
            let response = self.respond(path, &body).await;
            let location = format!("http://{}{path}/1", self.address);
            let status = if response.contains("urn:ietf:params:acme:error:") { "400 Bad Request" } else { "200 OK" };
            let head = format!(
                "HTTP/1.1 {status}\r\nReplay-Nonce: once\r\nLocation: {location}\r\nContent-Length: {}\r\n\r\n",
                response.len()
            );
            stream.write_all(head.as_bytes()).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    async fn respond(&self, path: &str, body: &[u8]) -> String {
        let url = |path: &str| format!("http://{}{path}", self.address);
        let challenge = json!({ "type": "http-01", "url": url("/challenge"), "token": "token", "status": "pending" });
        match path {
            "/directory" => {
                let [nonce, account, order, info] = ["/nonce", "/account", "/order", "/renewal"].map(url);
                return json!({ "newNonce": nonce, "newAccount": account, "newOrder": order, "renewalInfo": info })
                    .to_string();
            }
            "/nonce" => return String::new(),
            "/account" => return json!({ "status": "valid" }).to_string(),
            "/authorization" => {
                let identifier = json!({ "type": "dns", "value": HOST });
                return json!({ "identifier": identifier, "status": "pending", "challenges": [challenge] }).to_string();
            }
            "/challenge" => {
                let is_valid = self.validate().await;
                self.order.lock().0 = if is_valid { "ready" } else { "invalid" };
                return challenge.to_string();
            }
            "/certificate" => return self.order.lock().1.clone(),
            "/order" if self.thumbprint.lock().is_empty() => {
                return json!({ "type": "urn:ietf:params:acme:error:accountDoesNotExist" }).to_string();
            }
            "/order" => {
                let (replaces, mut replaced) = (payload(body)["replaces"].take(), self.replaced.lock());
                if replaces.is_string() && replaced.contains(&replaces) {
                    return json!({ "type": "urn:ietf:params:acme:error:alreadyReplaced" }).to_string();
                }
                replaced.push(replaces);
                self.order.lock().0 = "pending";
            }
            _ if path.starts_with("/renewal/") => {
                let window = json!({ "start": "1970-01-01T00:01:00Z", "end": "1970-01-01T01:02:00+01:00" });
                return json!({ "suggestedWindow": window }).to_string();
            }
            "/finalize" => *self.order.lock() = ("valid", self.sign(body)),
            _ => {}
        }
        let status = self.order.lock().0;
        let [finalize, certificate] = ["/finalize", "/certificate"].map(url);
        let authorizations = [url("/authorization")];
        let order = json!({
            "status": status, "authorizations": authorizations, "finalize": finalize, "certificate": certificate,
            "replaces": self.replaced.lock().last(),
        });
        order.to_string()
    }

    /// Fetches the challenge response from the ingress, as real servers do.
    async fn validate(&self) -> bool {
        let mut ingress = TcpStream::connect(self.ingress).await.unwrap();
        let response = send(&mut ingress, &get(HOST, "/.well-known/acme-challenge/token")).await;
        let expected = format!("\r\n\r\ntoken.{}", self.thumbprint.lock());
        response.starts_with("HTTP/1.1 200") && response.ends_with(&expected)
    }

    fn sign(&self, body: &[u8]) -> String {
        let request = CertificateSigningRequestDer::from(decode(payload(body)["csr"].as_str().unwrap()));
        let mut request = CertificateSigningRequestParams::from_der(&request).unwrap();
        request.params.use_authority_key_identifier_extension = true;
        request.params.serial_number = Some(0x8765_4321_u64.into());
        request.signed_by(&self.issuer).unwrap().pem()
    }
}

#[tokio::test]
async fn certificate_is_issued_and_replaced_once_challenge_is_served() {
    let world = world(&[Behavior::Responds]);
    let server = FakeAcmeServer::start(world.http.address).await;
    let directory = format!("http://{}/directory", server.address);
    let first = AcmeClient::register(&directory, Some("admin@example.org"), None).await.unwrap();
    let forgotten = obtain(&first, None).await.unwrap_err();
    assert!(forgotten.is_unknown_account(), "{forgotten:?}");
    *server.thumbprint.lock() = first.thumbprint().to_owned();
    // Another ingress node uses the same account.
    let client = AcmeClient::restore(&directory, first.credentials.as_ref().unwrap()).await.unwrap();
    assert_eq!(client.thumbprint(), first.thumbprint());
    let error = obtain(&client, None).await.unwrap_err();
    assert!(matches!(error, AcmeError::ChallengeFailed(_)));

    world.tables.send_modify(|table| {
        let vhost = Arc::make_mut(table).hosts.get_mut(HOST).unwrap();
        vhost.thumbprint = Some(client.thumbprint().to_owned());
    });
    let (chain, key) = obtain(&client, None).await.unwrap();
    assert!(Certificate::from_pem(&chain, &key).unwrap().covers(HOST));

    let window = client.renewal_window(&chain).await.unwrap();
    assert_eq!((window.start_ms, window.end_ms), (60_000, 120_000));
    for (head, expected) in [
        ("429 Limited\r\nRetry-After: 77", Some((77, false))),
        (
            "503 Busy\r\nDate: Fri, 01 Jan 2027 00:00:00 GMT\r\nRetry-After: Fri, 01 Jan 2027 00:02:00 GMT",
            Some((120, true)),
        ),
        ("429 Limited\r\nRetry-After: soon", Some((600, false))),
        ("500 Error", None),
    ] {
        *server.refusal.lock() = Some(head);
        let error = obtain(&client, Some(&chain)).await.expect_err("the order is not repeated without `replaces`");
        assert_eq!(error.throttled().map(|it| (it.retry_after.as_secs(), it.is_outage())), expected);
    }
    let last_replaced = || server.replaced.lock().last().unwrap().clone();
    obtain(&client, Some(&chain)).await.unwrap();
    assert!(last_replaced().as_str().unwrap().ends_with(".AIdlQyE"), "the serial number keeps its leading zero");
    obtain(&client, Some(&chain)).await.unwrap();
    assert_eq!(last_replaced(), Value::Null, "a rejected replacement is repeated as a plain order");
}
