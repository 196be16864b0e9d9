//! The access log lines of forwarded requests, on both paths.

use std::sync::Arc;

use tokio::io::{AsyncWriteExt, DuplexStream};

use super::scripted::*;
use crate::access_log::Recorder;

fn logged_ingress(is_ready: bool) -> (Scripted, Recorder) {
    let (ingress, recorder) = (Scripted::new(), Recorder::default());
    ingress.tables.send_modify(|table| {
        let table = Arc::make_mut(table);
        table.default_host = Some("a".into());
        let vhost = table.hosts.get_mut("a").unwrap();
        vhost.access_log = recorder.for_host(&vhost.tenant, "a", &[("", true)].into());
        vhost.paths.get_mut("").unwrap()[0].is_ready = is_ready;
    });
    (ingress, recorder)
}

/// Disconnects the client, and returns its only line.
async fn leave(mut client: DuplexStream, recorder: &Recorder) -> String {
    receive(&mut client).await;
    drop(client);
    recorder.wait_for_lines().await;
    let (_, batch) = recorder.take_lines().remove(0);
    assert_eq!(batch.lines, 1);
    String::from_utf8(batch.text).unwrap()
}

#[tokio::test(start_paused = true)]
async fn abandoned_request_logs_why_it_was_waiting() {
    for path in PATHS {
        for (is_ready, cause) in [(true, "connection-refused"), (false, "no-ready-machine")] {
            let (mut ingress, recorder) = logged_ingress(is_ready);
            ingress.dialed.close();
            let line = leave(ingress.send(path, "GET /", "").await, &recorder).await;
            assert!(line.contains(&format!("status=499 cause={cause} ")), "{path:?} {line}");
            assert_eq!(line.contains(" machine="), is_ready, "{path:?} {line}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn abandoned_request_that_reached_a_machine_logs_no_earlier_failure() {
    for (path, fails_first) in PATHS.into_iter().flat_map(|path| [(path, false), (path, true)]) {
        let (mut ingress, recorder) = logged_ingress(true);
        let client = ingress.send(path, "GET /", "").await;
        if fails_first {
            drop(ingress.accept().await);
        }
        let _silent = ingress.accept().await;
        let line = leave(client, &recorder).await;
        assert!(line.contains("status=499 cause=client-closed ") && line.contains(" machine="), "{path:?} {line}");
    }
}

#[tokio::test(start_paused = true)]
async fn default_domain_logs_the_requested_host() {
    let (mut ingress, recorder) = logged_ingress(true);
    let mut client = ingress.connect(Path::Direct);
    client.write_all(b"GET /x HTTP/1.1\r\nHost: B.example:80\r\n\r\n").await.unwrap();
    ingress.accept().await.write_all(OK).await.unwrap();
    let line = leave(client, &recorder).await;
    assert!(line.contains(" a 192.0.2.7 GET http://b.example/x HTTP/1.1 status=200 "), "{line}");
    assert!(line.contains(" machine="), "{line}");
}
