use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::transport::tls::{Stream, fingerprint};

/// Serves one SMTP session, and returns the lines that it received.
async fn serve(mut stream: Box<dyn Stream>, tls: Option<TlsAcceptor>) -> String {
    stream.write_all(b"220 relay\r\n").await.unwrap();
    let (mut stream, mut received) = (BufReader::new(stream), String::new());
    while let Ok(length @ 1..) = stream.read_line(&mut received).await {
        let line = &received[received.len() - length..];
        let reply = match line.split([' ', '\r']).next().unwrap() {
            "EHLO" if tls.is_some() => "250-relay\r\n250-AUTH PLAIN\r\n250 STARTTLS",
            "RCPT" if line.contains("gone") => "550 no\u{1b}[2J such user",
            "RCPT" if line.contains("later") => "450 greylisted",
            "EHLO" | "AUTH" | "MAIL" | "RCPT" | "." | "QUIT" => "250 ok",
            "STARTTLS" => "220 ok",
            "DATA" => "354 ok",
            _ => continue,
        };
        stream.write_all(format!("{reply}\r\n").as_bytes()).await.unwrap();
        if line == "STARTTLS\r\n" {
            let Ok(encrypted) = tls.as_ref().unwrap().accept(stream.into_inner()).await else { break };
            stream = BufReader::new(Box::new(encrypted));
        }
    }
    received
}

/// Sends a mail to a relay with a self-signed certificate. `HOST` and `PIN` in `address` are placeholders.
async fn send(address: &str, offers_tls: bool) -> (Delivery, String) {
    let (key, mut parameters) = (rcgen::KeyPair::generate().unwrap(), rcgen::CertificateParams::default());
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = parameters.self_signed(&key).unwrap().der().clone();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = address.replace("HOST", &listener.local_addr().unwrap().to_string());
    let sink = target(&(address.replace("PIN", &fingerprint(&certificate)) + "&from=a@b.example"), None);
    let config = ServerConfig::builder_with_provider(Arc::new(fabric::crypto_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![certificate], PrivatePkcs8KeyDer::from(key.serialize_der()).into());
    let tls = TlsAcceptor::from(Arc::new(config.unwrap()));
    let relay = tokio::spawn(async move {
        let mut stream: Box<dyn Stream> = Box::new(listener.accept().await.unwrap().0);
        if address.starts_with("smtps") {
            stream = Box::new(tls.accept(stream).await.unwrap());
        }
        serve(stream, offers_tls.then_some(tls)).await
    });
    (HostSinkTransport.send(&sink, &[Message { text: "Größe".into(), ..message(1) }]).await, relay.await.unwrap())
}

#[tokio::test]
async fn a_refused_recipient_is_reported_and_the_others_get_the_mail() {
    let reason = "mail to gone@b.example was refused: the mail server returned 550 no [2J such user";
    let (delivery, received) = send("smtp://HOST?to=gone@b.example,ops@b.example", false).await;
    assert_eq!(delivery, Delivery { done: 1, dropped: 1, drop_reason: reason.into(), ..Delivery::default() });
    assert!(received.contains("RCPT TO:<ops@b.example>\r\nDATA") && received.is_ascii(), "{received}");
    let (delivery, _) = send("smtp://HOST?to=gone@b.example", false).await;
    assert_eq!(delivery, Delivery { error: Some(reason.into()), ..Delivery::default() });
}

#[tokio::test]
async fn a_deferred_recipient_keeps_the_mail_for_a_retry() {
    let reason = "mail to later@b.example was refused: the mail server returned 450 greylisted";
    let (delivery, received) = send("smtp://HOST?to=ops@b.example,later@b.example", false).await;
    assert_eq!(delivery, Delivery { error: Some(reason.into()), ..Delivery::default() });
    assert!(!received.contains("DATA"), "{received}");
}

#[tokio::test]
async fn a_self_signed_relay_gets_the_password_only_with_its_fingerprint() {
    for scheme in ["smtp", "smtps"] {
        let (delivery, received) = send(&format!("{scheme}://u:p@HOST?to=a@b.example&fingerprint=PIN"), true).await;
        assert!(delivery.done == 1 && received.contains("AUTH"), "{delivery:?}");
        assert_eq!(received.contains("STARTTLS"), scheme == "smtp");
    }
    for (option, offers_tls, error) in [
        ("tls=required", true, "not signed by a trusted CA; after verifying it, set fingerprint="),
        ("fingerprint=00", true, "does not match"),
        ("fingerprint=PIN", false, "does not offer STARTTLS"),
    ] {
        let (delivery, received) = send(&format!("smtp://u:p@HOST?to=a@b.example&{option}"), offers_tls).await;
        assert!(delivery.error.as_ref().unwrap().contains(error) && !received.contains("AUTH"), "{delivery:?}");
    }
}

#[tokio::test]
async fn an_endless_reply_is_not_buffered() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let sink = target(&format!("smtp://{}?from=a@b.example&to=a@b.example", listener.local_addr().unwrap()), None);
    let relay = tokio::spawn(async move {
        tokio::io::copy(&mut tokio::io::repeat(b'2').take(256 << 20), &mut listener.accept().await.unwrap().0).await
    });
    assert!(HostSinkTransport.send(&sink, &[message(1)]).await.error.is_some());
    assert!(relay.await.unwrap().is_err(), "the client read the whole reply");
}
