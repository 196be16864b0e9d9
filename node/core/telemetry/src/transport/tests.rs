mod http;
mod smtp;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::address::Address;
use super::formats::Severity;
use super::target::HostFilter;
use super::*;

const INJECTION_TEXT: &str = "<!channel> @everyone ``` \"]\r\nBcc: eve@example.org";

pub(crate) fn message(number: u64) -> Message {
    let (id, kind, subject, text) = (format!("1-{number}"), "unwell".into(), "db".into(), INJECTION_TEXT.into());
    let tenant = Some("acme".into());
    Message {
        id,
        at_ms: 1_000,
        ordinal: 0,
        topic: "alarm",
        kind,
        tenant,
        subject,
        text,
        severity: Severity::Error,
        data: json!({ "n": number }),
    }
}

pub(crate) fn target(address: &str, host_filter: Option<HostFilter>) -> Target {
    Target {
        address: Address::parse(address, None).unwrap(),
        secret: vec![7; 32],
        cluster: "c1".into(),
        now_ms: 5_000,
        host_filter,
    }
}

/// Starts a server that sends one of these responses per connection. Returns its port and the requests it receives.
async fn start_server(responses: Vec<String>) -> (u16, Arc<Mutex<Vec<String>>>) {
    let (listener, requests) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::<Mutex<Vec<String>>>::default());
    let (port, log) = (listener.local_addr().unwrap().port(), requests.clone());
    tokio::spawn(async move {
        for reply in responses {
            let (mut stream, mut request) = (listener.accept().await.unwrap().0, Vec::new());
            while !request.ends_with(b"}") && stream.read_buf(&mut request).await.unwrap() > 0 {}
            log.lock().push(String::from_utf8(request).unwrap());
            let _ = stream.write_all(reply.as_bytes()).await;
        }
    });
    (port, requests)
}

fn response(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn an_address_implies_its_format_and_shows_no_secret() {
    for (text, format, redacted) in [
        ("https://hooks.slack.com/services/T/B/secret", "slack", "https://hooks.slack.com/..."),
        ("https://ntfy.sh/secret", "ntfy", "https://ntfy.sh/..."),
        ("http://u:secret@[fd00::1]:4318/v1/logs", "otlp", "http://[fd00::1]:4318/..."),
        ("https://example.org/?key=secret\r\n", "cloudevents", "https://example.org/..."),
        (
            "smtp://u:secret@mail.example?from=a@b.example&to=c+d@e.example",
            "mail",
            "smtp://mail.example?to=c+d@e.example",
        ),
        ("amqps://u:secret@bus.example/lab", "amqp", "amqps://bus.example/lab"),
        ("SYSLOG://logs.example", "syslog", "syslog://logs.example"),
    ] {
        let address = Address::parse(text, None).unwrap();
        assert_eq!((address.format.as_str(), &address.redacted()[..]), (format, redacted));
    }
    let long = format!("amqp://bus?queue={}", "q".repeat(256));
    for bad in ["example.org/secret", "file:///etc/secret", "smtp://mail.example?to=secret", "syslog://", &long] {
        assert!(!Address::parse(bad, None).err().expect(bad).to_string().contains("secret"));
    }
    assert!(Address::parse("syslog://logs.example", Some("slack")).is_err());
}

#[test]
fn user_text_is_escaped_in_every_format() {
    let (text, _) = formats::chat_text(&[message(1)]);
    assert!(!formats::slack_body(&text).contains('<') && !text.contains('\n'));
    let discord: Value = serde_json::from_str(&formats::discord_body(&text)).unwrap();
    assert_eq!(discord["content"].as_str().unwrap().matches("```").count(), 2);
    assert!(!formats::mail_content(&[message(1)], "c1").0.contains(['\r', '\n']));
    let line = Message { tenant: Some("a\"]".into()), ..message(1) }.to_syslog("c1").remove(0);
    assert!(line.starts_with(
        r#"<27>1 1970-01-01T00:00:01.000Z c1 smartnode - unwell [smartnode@32473 id="1-1" tenant="a\"\]"] <!"#
    ));
    assert!(!line.contains('\n'));
}

#[test]
fn mentions_stay_inside_a_code_block_for_mattermost() {
    let message: Value = serde_json::from_str(&formats::slack_body("``` @channel")).unwrap();
    assert_eq!(message["text"], "```\n''' @channel\n```");
}

#[test]
fn long_syslog_lines_are_split_without_loss() {
    let text = "é\t€x".repeat(9_000);
    let (parts, mut joined) = (Message { text: text.clone(), ..message(1) }.to_syslog("c1"), String::new());
    for (at, part) in parts.iter().enumerate() {
        assert!(part.starts_with("<27>1 ") && part.replace('\t', "#011").len() <= 8_000);
        joined += part.split_once(&format!(r#"tenant="acme" part="{}/{}"] "#, at + 1, parts.len())).unwrap().1;
    }
    assert_eq!(joined, text);
    assert_eq!(Message::default().to_syslog("c1").len(), 1);
}

#[test]
fn tls_options_that_would_have_no_effect_are_rejected() {
    let pin = format!("fingerprint={}", ["AB"; 32].join(":"));
    let check = |text: &str| {
        let text = text.replace("PIN", &pin) + "&from=a@b.example&to=a@b.example";
        Address::parse(&text, None).unwrap().check_tls_options()
    };
    for valid in ["smtp://h?tls=off", "smtp://u:p@h?PIN", "syslog+tls://h?PIN", "amqps://h?PIN"] {
        assert_eq!(check(valid), Ok(()), "{valid}");
    }
    for invalid in [
        "smtp://u:p@h?tls=off",
        "smtp://h?tls=off&PIN",
        "smtp://h?tls=1",
        "smtps://h?tls=off",
        "amqp://h?PIN",
        "smtp://h?PIN0",
    ] {
        assert!(check(invalid).is_err(), "{invalid}");
    }
    assert_eq!(check("https://h?tls=1"), Ok(()));
}

#[test]
fn chat_batches_lines_and_truncates_long_ones() {
    let many: Vec<Message> = (0..100).map(message).collect();
    let (text, count) = formats::chat_text(&many);
    assert!((10..100).contains(&count) && text.lines().count() == count && text.len() <= 1_900);
    let (text, count) = formats::chat_text(&[Message { text: "é".repeat(5_000), ..message(0) }, message(1)]);
    assert!(count == 1 && text.len() <= 1_900);
}

#[tokio::test]
async fn webhook_counts_confirmations_and_hides_response_bodies() {
    let page = "<html>secret</html>".repeat(100_000);
    let (port, requests) = start_server(vec![
        response("200 OK", &page),
        response("204 No Content", ""),
        response("502 Bad Gateway", &page),
    ])
    .await;
    let messages: Vec<Message> = (1..=4).map(message).collect();
    let delivery = HostSinkTransport.send(&target(&format!("http://127.0.0.1:{port}/hook"), None), &messages).await;
    assert_eq!((delivery.done, delivery.error), (2, Some("the server returned 502 Bad Gateway".into())));
    let first = requests.lock()[0].clone();
    let (head, body) = first.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(&format!("webhook-signature: {}", formats::signature(&[7; 32], "1-1", 5, body))), "{head}");
    let event: Value = serde_json::from_str(body).unwrap();
    assert_eq!([&event["id"], &event["type"], &event["tenant"]], ["1-1", "smartnode.alarm.unwell", "acme"]);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_sink_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    for address in
        ["http://127.0.0.1:PORT", "smtp://127.0.0.1:PORT?from=a@b.example&to=a@b.example", "amqp://127.0.0.1:PORT"]
    {
        let Delivery { done: sent, error: reason, .. } =
            HostSinkTransport.send(&target(&address.replace("PORT", &port.to_string()), None), &[message(1)]).await;
        assert!(sent == 0 && reason.is_some(), "{address}");
    }
}

#[tokio::test]
async fn host_filter_applies_after_dns_and_redirects() {
    let (blocked, reached) = start_server(vec![response("200 OK", "")]).await;
    let names_only: HostFilter = Arc::new(|host| host.parse::<std::net::IpAddr>().is_err());
    for scheme in ["http", "smtp", "syslog", "syslog+udp", "amqp"] {
        let address = format!("{scheme}://localhost:{blocked}/?from=a@b.example&to=a@b.example");
        let Delivery { done: sent, error: reason, .. } =
            HostSinkTransport.send(&target(&address, Some(names_only.clone())), &[message(1)]).await;
        assert!(
            sent == 0 && reason.is_some_and(|reason| reason.contains("this tenant") || scheme == "amqp"),
            "{scheme}"
        );
    }
    let (allowed, _) =
        start_server(vec![response(&format!("307 Go\r\nlocation: http://127.0.0.1:{blocked}/"), "")]).await;
    let Delivery { done: sent, error: reason, .. } = HostSinkTransport
        .send(&target(&format!("http://127.0.0.1:{allowed}"), Some(Arc::new(|_| true))), &[message(1)])
        .await;
    assert!(sent == 0 && reason.unwrap().contains("redirects are not followed"));
    assert_eq!(reached.lock().len(), 0);
}

#[tokio::test]
async fn connections_to_sinks_set_tcp_nodelay() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let sink = target(&format!("http://{}/", listener.local_addr().unwrap()), None);
    assert!(super::dial::connect(&sink).await.unwrap().nodelay().unwrap());
}

#[test]
fn equal_lines_get_distinct_otlp_timestamps() {
    let line = |ordinal| Message { at_ms: 7, ordinal, topic: "log", ..Message::default() };
    let body = super::formats::otlp_body(&[line(0), line(1)], "c");
    assert!(body.contains("\"7000000\"") && body.contains("\"7000001\""), "{body}");
}

#[test]
fn mail_subject_names_the_most_urgent_alert() {
    let alert = |severity, text: &str| Message { severity, text: text.into(), ..Message::default() };
    let alerts = [alert(Severity::Warning, "voters"), alert(Severity::Error, "n1"), alert(Severity::Error, "db")];
    assert_eq!(super::formats::mail_content(&alerts, "c").0, "[smartnode] n1 (and 2 more)");
}
