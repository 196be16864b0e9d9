use super::*;

async fn send_logs(responses: Vec<String>) -> Delivery {
    let (port, _) = start_server(responses).await;
    let lines = [1, 2, 3, 4].map(|number| Message { topic: "log", ..message(number) });
    HostSinkTransport.send(&target(&format!("http://127.0.0.1:{port}/v1/logs"), None), &lines).await
}

#[tokio::test]
async fn otlp_partial_success_counts_rejected_records() {
    for (count, dropped) in [(json!("3"), 3), (json!(1), 1), (json!(99), 4), (json!("0"), 0), (json!(-1), 0)] {
        let body = json!({ "partialSuccess": { "rejectedLogRecords": count, "errorMessage": "too\u{1b}old" } });
        let delivery = send_logs(vec![response("200 OK", &body.to_string())]).await;
        assert_eq!((delivery.done, delivery.dropped, delivery.error), (4, dropped, None));
        assert_eq!(delivery.drop_reason.ends_with("too old"), dropped > 0);
    }
}

#[tokio::test]
async fn an_oversized_batch_loses_only_the_oversized_line() {
    let responses = ["413 X", "200 OK", "413 X", "413 X", "200 OK"].map(|status| response(status, ""));
    let delivery = send_logs(responses.to_vec()).await;
    assert_eq!((delivery.done, delivery.dropped, delivery.error), (4, 1, None));
    assert_eq!(send_logs(vec![response("400 X", "")]).await.dropped, 4);
}

#[tokio::test]
async fn retry_after_takes_seconds_or_a_date_up_to_an_hour() {
    for (value, seconds) in [("90", 90), ("Thu, 01 Jan 1970 00:01:05 GMT", 60), ("999999", 3_600), ("soon", 0)] {
        let delivery = send_logs(vec![response(&format!("429 X\r\nretry-after: {value}"), "")]).await;
        assert_eq!((delivery.done, delivery.retry_after.as_secs()), (0, seconds), "{value}");
    }
}

#[tokio::test]
async fn discord_requests_wait_until_the_message_is_saved() {
    let (port, requests) = start_server(vec![response("200 OK", "")]).await;
    let mut sink = target(&format!("http://127.0.0.1:{port}/hook?wait=false&thread_id=7"), None);
    sink.address.format = Format::Discord;
    assert_eq!(HostSinkTransport.send(&sink, &[message(1)]).await.done, 1);
    assert!(requests.lock()[0].starts_with("POST /hook?thread_id=7&wait=true "));
}
