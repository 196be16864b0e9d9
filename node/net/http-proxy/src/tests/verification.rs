//! Verification of the machines' TLS certificates.

use std::convert::Infallible;
use std::sync::Arc;

use fabric::model::{BackendVerify, RouteOptions};
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::crypto::ring::sign;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{DuplexStream, duplex};
use tokio_rustls::TlsAcceptor;

use super::scripted::*;
use crate::backend_tls;

struct Issued {
    certificate: rcgen::Certificate,
    key: KeyPair,
    by_authority: BackendVerify,
    by_pin: BackendVerify,
}

fn issue(name: &str) -> Issued {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
    let pin = ring::digest::digest(&ring::digest::SHA256, certificate.der()).as_ref().try_into().unwrap();
    let by_authority = BackendVerify { authorities: vec![issuer.der().to_vec()], ..BackendVerify::default() };
    Issued { certificate, key, by_authority, by_pin: BackendVerify { pins: vec![pin], ..BackendVerify::default() } }
}

/// Like the output of `openssl req -x509 -subj /CN=a.example.org`.
fn self_signed(last_year: i32) -> Issued {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.distinguished_name.push(rcgen::DnType::CommonName, "a.example.org");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
    let certificate = params.self_signed(&key).unwrap();
    let by_authority = BackendVerify { authorities: vec![certificate.der().to_vec()], ..BackendVerify::default() };
    Issued { certificate, key, by_authority, by_pin: BackendVerify::default() }
}

fn serve(stream: DuplexStream, issued: &Issued, is_http2: bool) {
    let key = sign::any_supported_type(&issued.key.serialize_der().try_into().unwrap()).unwrap();
    let resolver = SingleCertAndKey::from(CertifiedKey::new(vec![issued.certificate.der().clone()], key));
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(fabric::crypto_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let acceptor = TlsAcceptor::from(Arc::new(config.with_cert_resolver(Arc::new(resolver))));
    tokio::spawn(async move {
        let stream = TokioIo::new(acceptor.accept(stream).await.ok()?);
        let service =
            hyper::service::service_fn(|_| async { Ok::<_, Infallible>(hyper::Response::new(String::new())) });
        match is_http2 {
            true => http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service).await.ok(),
            false => http1::Builder::new().serve_connection(stream, service).await.ok(),
        }
    });
}

#[tokio::test]
async fn certificate_needs_the_trusted_issuer_and_name_or_the_pin_and_its_key() {
    let (exact, wildcard) = (issue("a.example.org"), issue("*.example.org"));
    let copied = Issued { key: KeyPair::generate().unwrap(), ..issue("a.example.org") };
    let named = BackendVerify { server_name: Some("a.example.org".into()), ..exact.by_authority.clone() };
    let (own, expired) = (self_signed(4000), self_signed(2000));
    let cases = [
        (&own, "a.example.org", &own.by_authority, true),
        (&own, "b.example.org", &own.by_authority, false),
        (&own, "a.example.org", &expired.by_authority, false),
        (&expired, "a.example.org", &expired.by_authority, false),
        (&exact, "a.example.org", &exact.by_authority, true),
        (&exact, "b.example.org", &exact.by_authority, false),
        (&exact, "b.example.org", &named, true),
        (&exact, "a.example.org", &wildcard.by_authority, false),
        (&exact, "a.example.org", &BackendVerify::default(), false),
        (&exact, "*.example.org", &exact.by_authority, false),
        (&wildcard, "*.example.org", &wildcard.by_authority, true),
        (&exact, "b.example.org", &exact.by_pin, true),
        (&exact, "a.example.org", &wildcard.by_pin, false),
        (&copied, "a.example.org", &copied.by_pin, false),
    ];
    for (number, (issued, host, verify, is_accepted)) in cases.into_iter().enumerate() {
        let (near, far) = duplex(STREAM_BUFFER_BYTES);
        serve(far, issued, false);
        let error = backend_tls::connect(Box::new(near), host, Some(verify), b"http/1.1").await.err();
        assert_eq!(error.is_none(), is_accepted, "case {number}: {error:?}");
        assert!(error.iter().all(backend_tls::is_certificate_error), "case {number}: {error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn verifying_route_never_uses_an_unverified_connection() {
    let issued = issue("a");
    for protocol in ["protocol=https", "protocol=h2"] {
        let pinned = BackendVerify { pins: vec![[7; 32]], ..BackendVerify::default() };
        let verifying = RouteOptions { verify: Some(pinned), ..RouteOptions::parse(protocol).unwrap() }.to_string();
        let mut ingress = Scripted::with_routes(&[("", protocol), ("/b", &verifying)], 1);
        for (line, dials, status) in [("POST /", true, "200"), ("POST /b", true, "502"), ("POST /", false, "200")] {
            let mut client = ingress.send(Path::Direct, line, "").await;
            if dials {
                assert!(receive(&mut client).await.bytes.is_empty());
                serve(ingress.dialed.try_recv().unwrap(), &issued, protocol.ends_with("h2"));
            }
            assert_eq!(&receive(&mut client).await.text()[9..12], status, "{protocol} {line}");
        }
    }
}
