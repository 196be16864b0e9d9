use http_body_util::BodyExt;
use hyper::StatusCode;
use rusqlite::Connection;
use tokio::sync::mpsc;

use super::send::NewMessage;
use super::*;

fn consumer() -> Consumer {
    let dead_letter_queue = Some("dead".to_owned());
    Consumer { max_batch_size: 2, max_batch_timeout_ms: 1000, max_retries: 1, retry_delay_secs: 5, dead_letter_queue }
}

fn database() -> Connection {
    let connection = Connection::open_in_memory().unwrap();
    connection.execute_batch(store::SCHEMA).unwrap();
    connection
}

fn append(database: &mut Connection, body: &str, delay_secs: i64, now_ms: i64) -> Result<Metrics, SendError> {
    let message = NewMessage { content_type: ContentType::Text, body: body.into(), delay_secs };
    store::append(database, "jobs", &[message], now_ms)
}

fn claim(database: &mut Connection, now_ms: i64) -> Next {
    store::claim(database, "jobs", &consumer(), now_ms).unwrap()
}

/// Delivers a batch, and returns `BODY/ATTEMPTS` for each message.
fn deliver(database: &mut Connection, outcome: &Outcome, now_ms: i64) -> Vec<String> {
    let Next::Deliver(batch, claims) = claim(database, now_ms) else { return Vec::new() };
    store::settle(database, &consumer(), &claims, outcome, now_ms).unwrap();
    let describe = |message: &Message| format!("{}/{}", String::from_utf8_lossy(&message.body), message.attempts);
    batch.messages.iter().map(describe).collect()
}

fn succeeded() -> Outcome {
    Outcome { outcome: Status::Ok, ..Outcome::default() }
}

fn backlog(database: &Connection, queue: &str) -> i64 {
    store::metrics(database, queue).unwrap().backlog_count
}

#[test]
fn batches_wait_for_size_timeout_and_delay() {
    let mut database = database();
    assert!(matches!(claim(&mut database, 0), Next::Wait(None)));
    append(&mut database, "late", 60, 10).unwrap();
    append(&mut database, "a", 0, 20).unwrap();
    assert!(matches!(claim(&mut database, 30), Next::Wait(Some(1020))));
    append(&mut database, "b", 0, 40).unwrap();
    let metrics = append(&mut database, "c", 0, 40).unwrap();
    assert_eq!(metrics, Metrics { backlog_count: 4, backlog_bytes: 7, oldest_message_timestamp: 10 });
    assert_eq!(deliver(&mut database, &succeeded(), 40), ["a/1", "b/1"]);
    assert_eq!(deliver(&mut database, &succeeded(), 1040), ["c/1"]);
    assert_eq!(deliver(&mut database, &succeeded(), 61_010), ["late/1"]);
    assert_eq!(store::metrics(&database, "jobs").unwrap(), Metrics::default());
    assert!(!database.prepare("SELECT 1 FROM bodies").unwrap().exists([]).unwrap());
}

#[test]
fn failed_message_is_retried_then_kept_in_the_dead_letter_queue_until_it_expires() {
    let mut database = database();
    append(&mut database, "a", 0, 0).unwrap();
    assert_eq!(deliver(&mut database, &Outcome::undelivered(), 1000), ["a/1"]);
    assert_eq!(deliver(&mut database, &Outcome::failed(), 1000), ["a/1"]);
    assert!(matches!(claim(&mut database, 1000), Next::Wait(Some(7000))));
    assert_eq!(deliver(&mut database, &Outcome::failed(), 7000), ["a/2"]);
    assert_eq!((backlog(&database, "jobs"), backlog(&database, "dead")), (0, 1));
    assert_eq!(store::expire(&database, 6999 + store::RETENTION_MS).unwrap(), 0);
    assert_eq!(store::expire(&database, 7000 + store::RETENTION_MS).unwrap(), 1);
    assert_eq!(backlog(&database, "dead"), 0);
}

#[test]
fn message_that_interrupts_every_delivery_is_given_up() {
    let mut database = database();
    append(&mut database, "a", 0, 0).unwrap();
    for _ in 0..5 {
        assert!(matches!(claim(&mut database, 1000), Next::Deliver(..)));
    }
    assert!(matches!(claim(&mut database, 1000), Next::GaveUp(Losses { given_up: 1, evicted: 0 })));
    assert_eq!(backlog(&database, "dead"), 1);
}

#[test]
fn result_for_an_expired_message_does_not_affect_its_successor() {
    let mut database = database();
    append(&mut database, "old", 0, 0).unwrap();
    let Next::Deliver(_, claims) = claim(&mut database, 1000) else { panic!("no batch") };
    store::expire(&database, store::RETENTION_MS).unwrap();
    append(&mut database, "new", 0, store::RETENTION_MS).unwrap();
    store::settle(&mut database, &consumer(), &claims, &succeeded(), store::RETENTION_MS).unwrap();
    assert_eq!(backlog(&database, "jobs"), 1);
}

#[test]
fn full_queue_refuses_sends_and_full_dead_letter_queue_drops_its_oldest() {
    let mut database = database();
    let fill = |database: &Connection, queue: &str| {
        let sql = "UPDATE backlogs SET count = ? WHERE queue = ?";
        database.execute(sql, rusqlite::params![store::BACKLOG_MESSAGES_MAX, queue]).unwrap();
    };
    for (body, sent_ms) in [("old", 0), ("new", 10_000)] {
        append(&mut database, body, 0, sent_ms).unwrap();
        deliver(&mut database, &Outcome::failed(), sent_ms + 1000);
        deliver(&mut database, &Outcome::failed(), sent_ms + 7000);
        fill(&database, "dead");
    }
    let kept: String = database.query_row("SELECT group_concat(body) FROM bodies", [], |row| row.get(0)).unwrap();
    assert_eq!(kept, "new");
    fill(&database, "jobs");
    assert!(matches!(append(&mut database, "a", 0, 0), Err(SendError::BacklogFull { .. })));
}

fn manifest() -> Manifest {
    let consumer = Consumer { max_batch_timeout_ms: 0, ..consumer() };
    Manifest { consumers: [("jobs".to_owned(), consumer)].into(), ..Manifest::default() }
}

async fn post(queues: &Queues, queue: &str, path: &str, body: impl Into<Vec<u8>>) -> Response<Body> {
    queues.handle(queue, 0, Request::post(path).body(full(body.into())).unwrap()).await
}

/// Runs the queues until a batch arrives, and stops without a result for it.
async fn interrupted_delivery(queues: &Queues) -> Batch {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let deliver = |batch| {
        sender.send(batch).unwrap();
        pending()
    };
    tokio::select! {
        () = queues.run(deliver) => unreachable!(),
        batch = receiver.recv() => batch.unwrap(),
    }
}

#[tokio::test]
async fn message_in_flight_is_delivered_again_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let queues = Queues::open(directory.path(), &manifest()).unwrap();
    let (first, _) = join(interrupted_delivery(&queues), post(&queues, "jobs", "/message", "a")).await;
    let second = interrupted_delivery(&Queues::open(directory.path(), &manifest()).unwrap()).await;
    assert_eq!(second.messages, [Message { attempts: 2, ..first.messages[0].clone() }]);
    assert_eq!(json!(second)["messages"][0]["contentType"], "v8");
    assert_eq!(json!(second)["messages"][0]["body"], "YQ==");
}

#[tokio::test]
async fn invalid_sends_are_refused_and_store_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let queues = Queues::open(directory.path(), &manifest()).unwrap();
    let batch = |entry: serde_json::Value, count| json!({ "messages": vec![entry; count] }).to_string();
    for (queue, path, body, code) in [
        ("other", "/message", "a".to_owned(), "10104"),
        ("jobs", "/purge", String::new(), "10207"),
        ("jobs", "/message", "a".repeat((128 << 10) + 1), "10204"),
        ("jobs", "/message", "a".repeat(1 << 20), "10204"),
        ("jobs", "/batch", "{".to_owned(), "10203"),
        ("jobs", "/batch", batch(json!({ "body": "" }), 101), "10206"),
        ("jobs", "/batch", batch(json!({ "body": "AAAA".repeat(30_000) }), 3), "10205"),
        ("jobs", "/batch", batch(json!({ "body": "", "delaySecs": -1 }), 1), "10202"),
        ("jobs", "/batch", batch(json!({ "body": "YQ==", "contentType": "json" }), 1), "10203"),
    ] {
        assert_eq!(post(&queues, queue, path, body).await.headers()["cf-queues-error-code"], code);
    }
    let response = queues.handle("jobs", 0, Request::get("/metrics").body(full("")).unwrap()).await;
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(response.collect().await.unwrap().to_bytes(), json!(Metrics::default()).to_string());
}

#[test]
fn dead_letter_queue_of_another_app_is_refused() {
    let mut manifest = manifest();
    let binding = Binding::Queue { queue: "dead".into(), delay_secs: 0, consumer_app: Some("other".into()) };
    manifest.bindings.insert("DEAD".into(), binding);
    assert!(matches!(Queues::open(Path::new("unused"), &manifest), Err(OpenError::RemoteDeadLetterQueue { .. })));
}
