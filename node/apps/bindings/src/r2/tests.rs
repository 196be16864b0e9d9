#![expect(clippy::disallowed_methods, reason = "tests inspect the real data directory")]

use std::fs;
use std::time::Duration;

use smartnode_js_engine::worker::Binding;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::limits::{PART_BYTES_MIN, UPLOAD_LIFETIME_MS};
use super::*;

/// Large enough for a file, and for several chunks.
const LARGE: usize = 600_000;

type Lines = Arc<parking_lot::Mutex<Vec<String>>>;

struct App {
    directory: TempDir,
    buckets: Buckets,
    log: Lines,
}

struct Reply {
    json: Value,
    content: Vec<u8>,
}

fn open(directory: &Path, variables: &BTreeMap<String, String>, lines: Lines) -> Buckets {
    let log: Log = Arc::new(move |_, line| lines.lock().push(line.to_owned()));
    let binding = |name: &str| (name.to_uppercase(), Binding::R2 { bucket: name.to_owned() });
    let manifest = Manifest { bindings: [binding("a"), binding("b")].into(), ..Manifest::default() };
    Buckets::open(directory, &manifest, variables, EgressPolicy { allow_loopback: true }, &log).unwrap()
}

fn request(call: &Value, content: &[u8]) -> Request<Body> {
    let call = call.to_string();
    Request::put("/").header(JSON_SIZE_HEADER, call.len()).body(full([call.as_bytes(), content].concat())).unwrap()
}

/// Fails with R2's error code.
async fn reply(response: Response<Body>) -> Result<Reply, u64> {
    if let Some(error) = response.headers().get("cf-r2-error") {
        return Err(serde_json::from_slice::<Value>(error.as_bytes()).unwrap()["v4code"].as_u64().unwrap());
    }
    let size = number_header(response.headers(), JSON_SIZE_HEADER).unwrap() as usize;
    let bytes = response.collect().await.unwrap().to_bytes();
    Ok(Reply { json: serde_json::from_slice(&bytes[..size]).unwrap(), content: bytes[size..].to_vec() })
}

impl App {
    fn new() -> Self {
        App::with_variables(&BTreeMap::new())
    }

    fn with_variables(variables: &BTreeMap<String, String>) -> Self {
        let (directory, log) = (tempfile::tempdir().unwrap(), Lines::default());
        App { buckets: open(directory.path(), variables, log.clone()), directory, log }
    }

    async fn call(&self, call: Value, content: &[u8]) -> Result<Reply, u64> {
        reply(self.buckets.handle("a", request(&call, content)).await).await
    }

    async fn put(&self, key: &str, content: &[u8]) {
        self.call(json!({ "method": "put", "object": key }), content).await.unwrap();
    }

    async fn get(&self, key: &str) -> Result<Vec<u8>, u64> {
        Ok(self.call(json!({ "method": "get", "object": key }), b"").await?.content)
    }

    async fn start_upload(&self) -> Value {
        let created = self.call(json!({ "method": "createMultipartUpload", "object": "k" }), b"").await;
        created.unwrap().json["uploadId"].take()
    }

    async fn put_part(&self, id: &Value, number: u32, content: &[u8]) -> Result<Value, u64> {
        let call = json!({ "method": "uploadPart", "object": "k", "uploadId": id, "partNumber": number });
        Ok(json!({ "part": number, "etag": self.call(call, content).await?.json["etag"] }))
    }

    fn files(&self, folder: &str) -> Vec<std::path::PathBuf> {
        let entries = fs::read_dir(self.directory.path().join("r2").join(folder)).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }
}

#[tokio::test]
async fn keys_are_text_and_buckets_are_separate() {
    let app = App::new();
    for key in ["../../x", "/", "a\0b", "a", "a/", "ü"] {
        app.put(key, &key.as_bytes().repeat(20_000)).await;
        assert_eq!(app.get(key).await.unwrap(), key.as_bytes().repeat(20_000));
    }
    assert_eq!(app.files("content").len(), 6);
    assert_eq!(app.call(json!({ "method": "put", "object": "a\x7f" }), b"").await.err(), Some(10020));
    let head = json!({ "method": "head", "object": "a" });
    assert_eq!(reply(app.buckets.handle("b", request(&head, b"")).await).await.err(), Some(10007));
    assert_eq!(reply(app.buckets.handle("c", request(&head, b"")).await).await.err(), Some(10006));
}

#[test]
fn lone_surrogate_in_a_call_is_replaced() {
    let call = Call::parse(b"{\"method\":\"put\",\"object\":\"a\xed\xa0\xbd\"}").unwrap();
    assert_eq!(call.key, "a\u{fffd}\u{fffd}\u{fffd}");
}

#[tokio::test]
async fn empty_key_is_absent_and_cannot_be_stored() {
    // On S3, the empty key would address the bucket itself.
    for app in [App::new(), app_on_s3().await.0] {
        for (method, expected) in [("get", Some(10007)), ("head", Some(10007)), ("delete", None), ("put", Some(10020))]
        {
            assert_eq!(app.call(json!({ "method": method, "object": "" }), b"").await.err(), expected, "{method}");
        }
    }
}

#[tokio::test]
async fn failed_put_keeps_the_old_object_and_leaves_no_file() {
    let (app, new) = (App::new(), vec![2; LARGE]);
    app.put("k", b"old").await;
    let damaged = json!({ "method": "put", "object": "k", "sha256": "00" });
    assert_eq!(app.call(damaged, &new).await.err(), Some(10037));
    let if_absent =
        json!({ "method": "put", "object": "k", "onlyIf": { "etagDoesNotMatch": [{ "type": "wildcard" }] } });
    assert_eq!(app.call(if_absent, &new).await.err(), Some(10031));
    for (declared, code) in [(2 * LARGE as u64, 10013), (6 << 30, 100100)] {
        let mut request = request(&json!({ "method": "put", "object": "k" }), &new);
        request.headers_mut().insert(CONTENT_LENGTH, declared.into());
        assert_eq!(reply(app.buckets.handle("a", request).await).await.err(), Some(code));
    }
    assert_eq!(app.get("k").await.unwrap(), b"old");
    assert!(app.files("incoming").is_empty() && app.files("content").is_empty());
}

#[tokio::test]
async fn restart_finishes_recorded_files_and_removes_orphans() {
    let mut app = App::new();
    app.put("k", &vec![1; LARGE]).await;
    let (file, incoming) = (app.files("content").remove(0), app.directory.path().join("r2/incoming"));
    fs::rename(&file, incoming.join(file.file_name().unwrap())).unwrap();
    fs::write(incoming.join("orphan"), "x").unwrap();
    let in_progress = fs::File::create(incoming.join("in-progress")).unwrap();
    in_progress.lock().unwrap();
    assert_eq!(app.get("k").await.unwrap().len(), LARGE);

    app.buckets = open(app.directory.path(), &BTreeMap::new(), Lines::default());
    assert_eq!(app.get("k").await.unwrap().len(), LARGE);
    assert_eq!((app.files("incoming"), app.files("content")), (vec![incoming.join("in-progress")], vec![file]));
}

#[tokio::test]
async fn download_of_several_parts_outlives_the_deletion_of_its_object() {
    let (app, first) = (App::new(), vec![1; PART_BYTES_MIN as usize]);
    let id = app.start_upload().await;
    app.put_part(&id, 7, b"replaced").await.unwrap();
    app.put_part(&id, 9, b"unlisted").await.unwrap();
    let parts = [app.put_part(&id, 7, b"end").await.unwrap(), app.put_part(&id, 2, &first).await.unwrap()];
    let complete = json!({ "method": "completeMultipartUpload", "object": "k", "uploadId": id, "parts": parts });
    assert_eq!(app.call(complete, b"").await.unwrap().json["size"], PART_BYTES_MIN + 3);
    assert_eq!(app.files("content").len(), 2);

    let tail = json!({ "method": "get", "object": "k", "range": { "suffix": "5" } });
    let download = app.buckets.handle("a", request(&tail, b"")).await;
    app.call(json!({ "method": "delete", "object": "k" }), b"").await.unwrap();
    assert_eq!(reply(download).await.unwrap().content, b"\x01\x01end");
    app.put("other", b"").await;
    assert!(app.files("content").is_empty());
}

#[tokio::test]
async fn abandoned_upload_expires() {
    let app = App::new();
    let id = app.start_upload().await;
    app.put_part(&id, 1, b"x").await.unwrap();
    app.buckets.volume.maintain(now_ms() + UPLOAD_LIFETIME_MS / 2).await;
    assert_eq!(app.files("content").len(), 1);
    app.buckets.volume.maintain(now_ms() + UPLOAD_LIFETIME_MS).await;
    assert!(app.files("content").is_empty());
    assert_eq!(app.put_part(&id, 2, b"x").await.err(), Some(10024));
}

#[tokio::test]
async fn pages_list_each_key_and_prefix_once() {
    let app = App::new();
    for key in ["o", "p/", "p/a", "p/b--1", "p/b--2", "p/c", "p/\u{10ffff}--x", "q"] {
        app.put(key, b"").await;
    }
    let (mut call, mut entries) = (json!({ "method": "list", "prefix": "p/", "delimiter": "--", "limit": 1 }), vec![]);
    loop {
        let mut page = app.call(call.clone(), b"").await.unwrap().json;
        entries.extend(page["objects"].as_array().unwrap().iter().map(|object| object["name"].clone()));
        entries.append(page["delimitedPrefixes"].as_array_mut().unwrap());
        if page["truncated"] == false {
            break;
        }
        call["cursor"] = page["cursor"].take();
    }
    assert_eq!(entries, ["p/", "p/a", "p/b--", "p/c", "p/\u{10ffff}--"]);
    assert_eq!(app.call(json!({ "method": "list", "cursor": "?" }), b"").await.err(), Some(10029));
}

#[tokio::test]
async fn metadata_that_a_listing_omits_is_empty_as_in_miniflare() {
    let mut app = App::new();
    app.call(json!({ "method": "put", "object": "k", "customFields": [{ "k": "a", "v": "b" }] }), b"").await.unwrap();
    for (follows_miniflare, expected) in [(false, json!([null, null])), (true, json!([{}, []]))] {
        app.buckets.follows_miniflare = follows_miniflare;
        let page = app.call(json!({ "method": "list" }), b"").await.unwrap().json;
        assert_eq!(json!([page["objects"][0]["httpFields"], page["objects"][0]["customFields"]]), expected);
    }
}

async fn app_on_s3() -> (App, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/bucket", listener.local_addr().unwrap());
    let variables = [("URL", url.as_str()), ("ACCESS_KEY_ID", "id"), ("SECRET_ACCESS_KEY", "secret")];
    let variables = variables.map(|(name, value)| (format!("R2_A_S3_{name}"), value.to_owned()));
    (App::with_variables(&variables.into()), listener)
}

const STORED: &str = "etag: \"e\"\r\ncontent-length: 0\r\n\r\n";

/// Responds to one request, and returns its head.
async fn respond(listener: &TcpListener, status: u16, rest: &str) -> String {
    let (mut stream, mut head) = (listener.accept().await.unwrap().0, Vec::new());
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
    stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await.unwrap();
    stream.write_all(format!("HTTP/1.1 {status} X\r\nconnection: close\r\n{rest}").as_bytes()).await.unwrap();
    head
}

#[tokio::test]
async fn s3_get_escapes_the_key_and_is_retried() {
    let (app, listener) = app_on_s3().await;
    let server = async {
        respond(&listener, 503, "\r\n").await;
        respond(&listener, 200, "etag: \"e\"\r\ncontent-length: 2\r\n\r\nhi").await
    };
    let (content, head) = tokio::join!(app.get("/a b?%2e\\"), server);
    assert_eq!(content.unwrap(), b"hi");
    assert!(head.starts_with("GET /bucket//a%20b%3F%252e%5C?X-Amz-"), "{head}");
    assert_eq!(app.get("../other/k").await, Err(10020));
    assert!(!app.directory.path().join("r2").exists());
}

#[tokio::test]
async fn s3_upload_is_complete_only_if_the_server_confirms_it() {
    let (app, listener) = app_on_s3().await;
    let server = async {
        respond(&listener, 200, "content-length: 2\r\n\r\n  ").await;
        // The previous object, which must not be taken for the result.
        respond(&listener, 200, "etag: \"old\"\r\ncontent-length: 2\r\n\r\n").await;
        std::future::pending().await
    };
    let parts = json!([{ "part": 1, "etag": "e" }]);
    let call = json!({ "method": "completeMultipartUpload", "object": "k", "uploadId": "u", "parts": parts });
    let result = tokio::select! { result = app.call(call, b"") => result, never = server => never };
    assert_eq!(result.err(), Some(10001));
}

/// Replaces an object whose ETag is `e`. After the first `HEAD`, the server gives exactly `responses`. Returns the
/// error code, and the method and condition of those further requests.
async fn replace(
    (app, listener): &(App, TcpListener),
    bytes: usize,
    responses: &[(u16, &str)],
) -> (Option<u64>, String) {
    let server = async {
        respond(listener, 200, STORED).await;
        let mut requests = Vec::new();
        for (status, rest) in responses {
            let head = respond(listener, *status, rest).await;
            let condition = head.lines().find(|line| line.starts_with("if-")).unwrap_or_default();
            requests.push(format!("{} {condition}", head.split(' ').next().unwrap()).trim().to_owned());
        }
        requests.join(", ")
    };
    let call = json!({ "method": "put", "object": "k", "onlyIf": { "etagMatches": [{ "type": "wildcard" }] } });
    let content = vec![0; bytes];
    let both = async { tokio::join!(app.call(call, &content), server) };
    let (result, requests) = tokio::time::timeout(Duration::from_secs(60), both).await.expect("too few requests");
    (result.err(), requests)
}

const REFUSED: (u16, &str) = (412, "content-length: 0\r\n\r\n");
const ACCEPTED: (u16, &str) = (200, STORED);

#[tokio::test]
async fn s3_conditional_put_loses_to_another_write() {
    let replaced = (200, "etag: \"other\"\r\ncontent-length: 0\r\n\r\n");
    let outcome = replace(&app_on_s3().await, 3, &[REFUSED, replaced]).await;
    assert_eq!(outcome, (Some(10031), r#"PUT if-match: "e", HEAD"#.to_owned()));
}

#[tokio::test]
async fn s3_condition_is_unquoted_for_a_server_that_compares_the_quotes() {
    let (s3, both) = (app_on_s3().await, r#"PUT if-match: "e", HEAD, PUT if-match: e"#);
    assert_eq!(replace(&s3, 3, &[REFUSED, ACCEPTED, REFUSED]).await, (Some(10031), both.to_owned()));
    assert_eq!(replace(&s3, LARGE, &[REFUSED, ACCEPTED, ACCEPTED]).await, (None, both.to_owned()));
    assert_eq!(replace(&s3, 3, &[ACCEPTED]).await, (None, "PUT if-match: e".to_owned()));
    assert!(s3.0.log.lock().is_empty());
}

#[tokio::test]
async fn s3_streamed_put_in_a_refused_form_is_an_error_and_then_succeeds() {
    let (s3, bytes) = (app_on_s3().await, 5 << 20);
    assert_eq!(replace(&s3, bytes, &[REFUSED, ACCEPTED]).await.0, Some(10043));
    assert_eq!(replace(&s3, bytes, &[ACCEPTED]).await, (None, "PUT if-match: e".to_owned()));
}

#[tokio::test]
async fn s3_server_without_conditional_writes_causes_one_warning() {
    let (s3, unsupported) = (app_on_s3().await, (501, "\r\n<Error><Code>NotImplemented</Code></Error>"));
    assert_eq!(replace(&s3, 3, &[unsupported, ACCEPTED]).await, (None, r#"PUT if-match: "e", PUT"#.to_owned()));
    assert_eq!(replace(&s3, 3, &[ACCEPTED]).await, (None, "PUT".to_owned()));
    let log = s3.0.log.lock();
    assert!(log.len() == 1 && log[0].contains("bucket a does not support conditional writes"), "{log:?}");
}

#[tokio::test]
async fn s3_server_never_learns_the_content_encoding() {
    let (app, listener) = app_on_s3().await;
    let put = json!({ "method": "put", "object": "k", "httpFields": { "contentEncoding": "gzip" } });
    let (result, head) = tokio::join!(app.call(put, b""), respond(&listener, 200, STORED));
    assert!(result.is_ok() && !head.contains("content-encoding"), "{head}");

    let extras = head.lines().find(|line| line.starts_with("x-amz-meta-")).unwrap();
    let response = format!("{extras}\r\n{STORED}");
    let get = json!({ "method": "get", "object": "k" });
    let (result, _) = tokio::join!(app.call(get, b""), respond(&listener, 200, &response));
    assert_eq!(result.unwrap().json["httpFields"]["contentEncoding"], "gzip");
}

#[tokio::test]
async fn s3_server_never_receives_all_of_a_damaged_upload() {
    let ((app, listener), content) = (app_on_s3().await, vec![0; LARGE]);
    let server = async {
        let mut received = Vec::new();
        let _ = listener.accept().await.unwrap().0.read_to_end(&mut received).await;
        received
    };
    let (result, received) =
        tokio::join!(app.call(json!({ "method": "put", "object": "k", "sha1": "00" }), &content), server);
    assert_eq!(result.err(), Some(10037));
    assert!(received.len() < LARGE);
}
