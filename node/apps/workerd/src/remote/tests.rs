use std::path::Path;

use serde_json::{Value, json};
use smartnode_bindings::queues::Status;
use smartnode_js_engine::worker::BLOBS_FILE;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};

use super::*;

const MIGRATION: &str = "CREATE TABLE t (a)";

fn settings(folder: &Path, name: &str) -> Settings {
    Settings {
        binary: None,
        limits: Default::default(),
        egress_policy: Default::default(),
        variables: BTreeMap::new(),
        kv_socket: None,
        data_dir: Some(folder.join("data")),
        peers: Peers::Local { directory: folder.to_owned(), name: name.to_owned() },
        is_development: false,
        log: Arc::new(|_, _| {}),
    }
}

fn client(folder: &Path, key: &str) -> Remotes {
    std::fs::write(folder.join(BLOBS_FILE), MIGRATION).unwrap();
    let migration = json!({ "name": "1.sql", "sql": { "offset": 0, "bytes": MIGRATION.len() } });
    let consumer = json!({ "max_batch_size": 1, "max_batch_timeout_ms": 0, "max_retries": 0, "retry_delay_secs": 0 });
    let database = json!({ "type": "d1", "migrations": [migration], "migrations_table": "" });
    let manifest = json!({ "bindings": { "DB": database }, "consumers": { "jobs": consumer } });
    let (mut manifest, settings): (Manifest, _) = (serde_json::from_value(manifest).unwrap(), settings(folder, "api"));
    manifest.use_stores_of("shop", key.to_owned());
    let buckets = Buckets::open(folder, &manifest, &settings.variables, settings.egress_policy, &settings.log).unwrap();
    Remotes::new(&manifest, &Blobs::open(folder).unwrap(), &settings, &buckets).unwrap()
}

/// Runs the companion of the app `shop` until `work` completes.
async fn with_home(folder: &Path, work: impl Future<Output = ()>) {
    let (settings, (stop, stopped)) = (settings(folder, "shop-stores"), oneshot::channel::<()>());
    let home = crate::serve_stores(&settings, "key".to_owned(), true, Box::pin(async { _ = stopped.await }));
    let work = async {
        work.await;
        drop(stop);
    };
    tokio::join!(work, home).1.unwrap();
}

async fn call(client: &Remotes, route: Route, path: &str, body: Value) -> Value {
    let request = Request::post(path).header(HOST, "a").header("x-msg-fmt", "json").body(full(body.to_string()));
    let response = client.handle(&route, request.unwrap()).await.ok().unwrap();
    serde_json::from_slice(&response.collect().await.unwrap().to_bytes()).unwrap()
}

#[tokio::test]
async fn query_waits_for_its_home_and_each_migration_runs_once() {
    let folder = tempfile::tempdir().unwrap();
    let clients = [client(folder.path(), "key"), client(folder.path(), "key")];
    for (at, client) in clients.iter().chain(&clients).enumerate() {
        let insert = json!({ "sql": "INSERT INTO t VALUES (1) RETURNING rowid" });
        let work = async {
            let results = call(client, Route::D1 { binding: "DB".into() }, "/query", insert).await;
            assert_eq!(results[0]["results"]["rows"], json!([[at + 1]]), "{results}");
        };
        with_home(folder.path(), work).await;
    }
}

#[tokio::test]
async fn stopping_home_answers_a_late_request_and_waits_until_the_client_disconnects() {
    let folder = tempfile::tempdir().unwrap();
    let (client, settings) = (client(folder.path(), "key"), settings(folder.path(), "shop-stores"));
    let (stop, stopped) = oneshot::channel::<()>();
    let mut home =
        Box::pin(crate::serve_stores(&settings, "key".to_owned(), true, Box::pin(async { _ = stopped.await })));
    let late_request = async {
        let Remote { home, store, .. } = &client.queues["jobs"];
        let mut stream = home.connect(store, HOLD_PERIOD).await.unwrap();
        drop(stop);
        // The home refuses new connections once it is stopping.
        while home.dial(store).await.is_ok() {}
        let request = "POST /message HTTP/1.1\r\nHost: a\r\nX-Msg-Fmt: json\r\nContent-Length: 1\r\n\r\n1";
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("connection: close"), "{response}");
        assert!(matches!(home.dial(store).await, Err(DialError::Rejected(_))), "the home has exited");
        stream
    };
    let stream = tokio::select! {
        biased;
        result = &mut home => panic!("the home stopped before its client: {result:?}"),
        stream = late_request => stream,
    };
    drop(stream);
    home.await.unwrap();
}

#[tokio::test]
async fn home_refuses_another_key() {
    let folder = tempfile::tempdir().unwrap();
    let [right, wrong] = ["key", "kez"].map(|key| client(folder.path(), key));
    let work = async {
        right.databases["DB"].migrate(HOLD_PERIOD, &right.log).await.unwrap();
        let Remote { home, store, .. } = &wrong.databases["DB"];
        home.has_companion.store(true, Ordering::Relaxed);
        assert!(matches!(home.dial(store).await, Err(DialError::Rejected(reason)) if reason.contains("key")));
    };
    with_home(folder.path(), work).await;
}

#[tokio::test]
async fn batch_of_a_consumer_that_leaves_goes_to_the_next() {
    let folder = tempfile::tempdir().unwrap();
    let (client, (sender, mut batches)) = (client(folder.path(), "key"), mpsc::unbounded_channel());
    let report = |batch: String| sender.send(serde_json::from_str::<Value>(&batch).unwrap()).unwrap();
    let hang = |batch| {
        report(batch);
        std::future::pending()
    };
    let finish = |batch| {
        report(batch);
        std::future::ready(Outcome { outcome: Status::Ok, ..Outcome::default() })
    };
    let work = async {
        for body in [1, 2] {
            call(&client, Route::Queue { queue: "jobs".into(), delay_secs: 0 }, "/message", json!(body)).await;
        }
        let mut next = async || {
            let message = batches.recv().await.unwrap()["messages"][0].take();
            format!("{} {}", message["body"].as_str().unwrap(), message["attempts"])
        };
        tokio::select! {
            () = client.consume(hang) => unreachable!(),
            first = next() => assert_eq!(first, "MQ== 1"),
        }
        tokio::select! {
            () = client.consume(finish) => unreachable!(),
            rest = async { [next().await, next().await] } => assert_eq!(rest, ["MQ== 2", "Mg== 1"]),
        }
    };
    with_home(folder.path(), work).await;
}
