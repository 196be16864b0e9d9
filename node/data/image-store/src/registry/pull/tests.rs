//! Pulls from a small registry on loopback that can misbehave like real ones.

use std::collections::VecDeque;
use std::time::Duration;

use async_trait::async_trait;
use fabric::NodeId;
use parking_lot::Mutex;
use serde_json::json;
use smartnode_data_io::stream::Pipe;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::images::{Dial, Fetcher, Server};
use crate::oci::fixtures::{Tar, find_entry, gzip, temp_store};

const BASIC_AUTH: &str = "Basic bWU6c2VjcmV0"; // me:secret

/// A fault that replaces one response.
enum InjectedFault {
    /// Sends this many bytes of a larger file, then closes the connection.
    Truncate(usize),
    /// Sends nothing until the client gives up.
    Stall,
    /// Sends this status line, with any headers, and this body.
    Respond(&'static str, Vec<u8>),
}

struct FakeRegistry {
    /// Files by path.
    files: BTreeMap<String, Vec<u8>>,
    /// Pending faults, each for a request whose path contains the string.
    faults: Mutex<VecDeque<(&'static str, InjectedFault)>>,
    /// Paths and ranges of the received requests.
    requests: Mutex<Vec<String>>,
    needs_login: bool,
    supports_ranges: bool,
    address: String,
}

fn add_blob(fake: &mut FakeRegistry, content: &[u8]) -> (String, usize) {
    let digest = sha256(content);
    fake.files.insert(format!("/v2/app/blobs/{digest}"), content.to_vec());
    (digest, content.len())
}

/// Starts a registry that serves `app:1` for two platforms. The image's second layer replaces a file from the first.
async fn start_registry(change: impl FnOnce(&mut FakeRegistry)) -> Arc<FakeRegistry> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (files, faults, requests) = Default::default();
    let mut fake = FakeRegistry { files, faults, requests, needs_login: false, supports_ranges: true, address };
    let mut noise = vec![0; 300_000];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    let below = gzip(&Tar::new().dir("etc").file("etc/app", b"old").file("noise", &noise).finish());
    let above = zstd::encode_all(&Tar::new().file("etc/app", b"new").finish()[..], 1).unwrap();
    let layers: Vec<_> = [below, above].iter().map(|layer| add_blob(&mut fake, layer)).collect();
    let layers: Vec<_> = layers
        .into_iter()
        .map(|(digest, size)| json!({ "mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest, "size": size }))
        .collect();
    let mut images = Vec::new();
    for architecture in ["amd64", "arm64"] {
        let config = json!({ "os": "linux", "architecture": architecture, "config": { "Cmd": [architecture] } });
        let (digest, size) = add_blob(&mut fake, config.to_string().as_bytes());
        let config = json!({ "mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest, "size": size });
        let manifest = json!({ "schemaVersion": 2, "config": config, "layers": layers }).to_string();
        let (digest, size) = (sha256(manifest.as_bytes()), manifest.len());
        fake.files.insert(format!("/v2/app/manifests/{digest}"), manifest.into_bytes());
        let platform = json!({ "os": "linux", "architecture": architecture });
        images.push(json!({ "mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": digest, "size": size,
            "platform": platform }));
    }
    let index = json!({ "schemaVersion": 2, "manifests": images }).to_string().into_bytes();
    for tag in ["1", "latest"] {
        fake.files.insert(format!("/v2/app/manifests/{tag}"), index.clone());
    }
    change(&mut fake);
    let fake = Arc::new(fake);
    let serving = fake.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(handle_request(serving.clone(), stream));
        }
    });
    fake
}

async fn handle_request(fake: Arc<FakeRegistry>, mut stream: TcpStream) -> io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
    let header = |name: &str| {
        let mut lines = head.lines().filter_map(|line| line.split_once(": "));
        lines.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_owned())
    };
    let range = header("range").filter(|_| fake.supports_ranges);
    fake.requests.lock().push(format!("{path} {}", header("range").unwrap_or_default()));
    let fault = {
        let mut faults = fake.faults.lock();
        let size = fake.files.get(&path).map_or(0, Vec::len);
        let applies = |fault: &InjectedFault| !matches!(fault, InjectedFault::Truncate(bytes) if *bytes >= size);
        let found = faults.iter().position(|(part, fault)| path.contains(part) && applies(fault));
        found.and_then(|at| faults.remove(at)).map(|(_, fault)| fault)
    };
    let (mut status, mut body, mut cut) = ("200 OK".to_owned(), Vec::new(), usize::MAX);
    if path.starts_with("/token") {
        match header("authorization").as_deref() == Some(BASIC_AUTH) && path.contains("scope=repository%3Aapp%3Apull") {
            true => body = br#"{"token":"good"}"#.to_vec(),
            false => status = "401 No".to_owned(),
        }
    } else if fake.needs_login && header("authorization").as_deref() != Some("Bearer good") {
        status = format!("401 No\r\nWWW-Authenticate: Bearer realm=\"http://{}/token\",service=\"here\"", fake.address);
    } else {
        match fake.files.get(&path) {
            Some(file) => body = file.clone(),
            None => status = "404 No".to_owned(),
        }
        match fault {
            Some(InjectedFault::Truncate(bytes)) => cut = bytes,
            Some(InjectedFault::Stall) => return stream.read_u8().await.map(|_| ()),
            Some(InjectedFault::Respond(other, content)) => (status, body) = (other.to_owned(), content),
            None => {}
        }
    }
    if let Some(from) = range.and_then(|range| range["bytes=".len()..].trim_end_matches('-').parse::<usize>().ok()) {
        status = format!("206 Part\r\nContent-Range: bytes {from}-{}/{}", body.len() - 1, body.len());
        body.drain(..from);
    }
    let (is_head, head) = (
        head.starts_with("HEAD"),
        format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len()),
    );
    stream.write_all(head.as_bytes()).await?;
    let sent = if is_head { 0 } else { cut.min(body.len()) };
    stream.write_all(&body[..sent]).await?;
    stream.shutdown().await
}

fn request(fake: &FakeRegistry, name: &str, login: bool) -> PullRequest {
    let login = Credentials::Password { user: "me".into(), password: if login { "secret" } else { "wrong" }.into() };
    PullRequest {
        has_fallback: false,
        reference: format!("http://{}/{name}", fake.address).parse().unwrap(),
        location: None,
        credentials: if fake.needs_login { login } else { Credentials::Anonymous },
        platform: Some("arm64".parse().unwrap()),
        policy: RegistryPolicy::Any,
        reusable: None,
    }
}

fn timeouts() -> Timeouts {
    let (first_pause, longest_pause) = (Duration::from_millis(1), Duration::from_secs(2));
    Timeouts {
        idle: Duration::from_secs(5),
        initial_backoff: first_pause,
        max_backoff: longest_pause,
        ..Timeouts::default()
    }
}

async fn run_pull(store: &Store, request: &PullRequest) -> Result<(Digest, Image), ImportError> {
    pull(store, request, timeouts(), Arc::new(|_| ())).await
}

#[tokio::test]
async fn an_image_is_pulled_once_for_all_its_names() {
    let ((_dir, store), fake) = (temp_store(), start_registry(|fake| fake.needs_login = true).await);
    let last = Arc::new(Mutex::new(None));
    let recorder = last.clone();
    let on_progress: ProgressFn = Arc::new(move |progress| *recorder.lock() = Some(progress));
    let (digest, image) = pull(&store, &request(&fake, "app:1", true), timeouts(), on_progress).await.unwrap();
    let progress = last.lock().unwrap();
    assert!(progress.bytes_done == progress.bytes_total && progress.bytes_total > 300_000);
    assert_eq!(store.local_images().unwrap(), [digest].into());
    let tree = store.read_tree(&image).unwrap();
    let smartnode_data_io::tree::entry::LayerKindV1::File { blocks, .. } = &find_entry(&tree, "etc/app").kind else {
        panic!("no file")
    };
    assert_eq!(store.read_chunk(&blocks[0]).unwrap(), b"new");
    let Image::V2(root) = &image else { panic!("another format") };
    let config = store.read_content(&root.config).unwrap();
    assert_eq!(crate::images::config::ImageConfig::parse(&config).unwrap().cmd, ["arm64"]);
    let origin = image.origin().unwrap();
    assert_eq!((origin.reference.clone(), origin.layers.len()), (format!("http://{}/app:1", fake.address), 2));
    let newest = resolve_digest(&request(&fake, "app", true)).await.unwrap();
    assert_eq!(newest, origin.resolved_digest);

    fake.requests.lock().clear();
    let (_, again) = run_pull(&store, &request(&fake, "app", true)).await.unwrap();
    assert!(!fake.requests.lock().iter().any(|path| path.contains("blobs")), "nothing is fetched twice");
    assert_eq!(again.rootfs_name(&digest), image.rootfs_name(&digest));

    // The image is local, but does not run on another architecture.
    let pinned = request(&fake, &format!("app@{}", origin.manifest), true);
    let error =
        run_pull(&store, &PullRequest { platform: Some("amd64".parse().unwrap()), ..pinned }).await.unwrap_err();
    assert!(error.to_string().contains("no image found for platform linux/amd64 (available: linux/arm64"), "{error}");
}

/// Adds `app:2`, which shares its first layer with `app:1` and has a different second layer.
fn add_next_version(fake: &mut FakeRegistry) {
    let (digest, size) = add_blob(fake, &gzip(&Tar::new().file("etc/app", b"newer").finish()));
    let read = |fake: &FakeRegistry, version: &str| -> serde_json::Value {
        serde_json::from_slice(&fake.files[&format!("/v2/app/manifests/{version}")]).unwrap()
    };
    let index = read(fake, "1");
    let mut manifest = read(fake, index["manifests"][1]["digest"].as_str().unwrap());
    (manifest["layers"][1]["digest"], manifest["layers"][1]["size"]) = (json!(digest), json!(size));
    fake.files.insert("/v2/app/manifests/2".to_owned(), manifest.to_string().into_bytes());
}

/// A fake peer node that serves images from the given store.
struct Peer(Store);

#[async_trait]
impl Dial for Peer {
    async fn open(&self, _: NodeId) -> io::Result<Pipe> {
        let ((near, far), server) = (tokio::io::duplex(1 << 16), Server::new(self.0.clone()));
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(far);
            let _ = server.serve(&mut reader, &mut writer, &Default::default()).await;
        });
        Ok(Pipe::split(near))
    }
}

#[tokio::test]
async fn shared_layers_are_not_fetched_again() {
    let ((_one, puller), (_two, other), fake) = (temp_store(), temp_store(), start_registry(add_next_version).await);
    let (digest, _) = run_pull(&puller, &request(&fake, "app:1", false)).await.unwrap();
    let fetcher = Fetcher::new(other.clone(), Arc::new(Peer(puller.clone())));
    fetcher.fetch(digest, &[NodeId([1; 32])], &|_| ()).await.unwrap();
    let mut versions = Vec::new();
    for store in [puller, other] {
        store.collect_garbage().unwrap();
        fake.requests.lock().clear();
        let (digest, image) = run_pull(&store, &request(&fake, "app:2", false)).await.unwrap();
        let fetched = fake.requests.lock().iter().filter(|path| path.contains("/blobs/")).count();
        assert_eq!(fetched, 2, "its configuration and one layer");
        let tree = store.read_tree(&image).unwrap();
        assert_eq!(tree.entries.len(), 4);
        let smartnode_data_io::tree::entry::LayerKindV1::File { blocks, .. } = &find_entry(&tree, "etc/app").kind
        else {
            panic!("no file")
        };
        assert_eq!(store.read_chunk(&blocks[0]).unwrap(), b"newer");
        versions.push(digest);

        // Layers are removed with the last image that has them.
        store.local_images().unwrap().iter().for_each(|digest| store.remove_record(digest).unwrap());
        assert!(store.collect_garbage().unwrap() > 300_000);
        let shards = store.root().join("chunks").read_dir().unwrap();
        assert_eq!(shards.flat_map(|shard| shard.unwrap().path().read_dir().unwrap()).count(), 0);
    }
    assert_eq!(versions[0], versions[1], "one image, whichever node has pulled it");
}

#[tokio::test]
async fn layers_of_other_tenants_are_not_reused() {
    let ((_dir, store), fake) = (temp_store(), start_registry(add_next_version).await);
    let (first, _) = run_pull(&store, &request(&fake, "app:1", false)).await.unwrap();
    let (nothing, own) = (BTreeSet::new(), BTreeSet::from([first]));
    // Each image has three blobs: a configuration and two layers. `app:2` shares one layer with `app:1`.
    for (name, own, fetched) in [("app:1", &nothing, 3), ("app:1", &own, 0), ("app:2", &nothing, 3), ("app:2", &own, 2)]
    {
        fake.requests.lock().clear();
        let pull = PullRequest { reusable: Some(own.clone()), ..request(&fake, name, false) };
        run_pull(&store, &pull).await.unwrap();
        let blobs = fake.requests.lock().iter().filter(|path| path.contains("/blobs/")).count();
        assert_eq!(blobs, fetched, "{name} for a tenant with {own:?}");
    }
}

#[tokio::test]
async fn broken_stream_resumes_at_its_offset() {
    for supports_ranges in [true, false] {
        let faults = || {
            [
                ("/blobs/", InjectedFault::Truncate(200_000)),
                ("/blobs/", InjectedFault::Truncate(250_000)),
                ("/1", InjectedFault::Truncate(3)),
            ]
            .into()
        };
        let change =
            |fake: &mut FakeRegistry| (fake.supports_ranges, fake.faults) = (supports_ranges, Mutex::new(faults()));
        let ((_dir, store), fake) = (temp_store(), start_registry(change).await);
        let (_, image) = run_pull(&store, &request(&fake, "app:1", false)).await.unwrap();
        assert_eq!(store.read_tree(&image).unwrap().entries.len(), 4);
        assert!(fake.requests.lock().iter().any(|path| path.contains("bytes=")), "a range was asked for");
    }
}

#[tokio::test]
async fn stalled_or_busy_registry_is_retried() {
    let busy = "429 Busy\r\nRetry-After: 0";
    let faults = [
        ("/1", InjectedFault::Stall),
        ("/blobs/", InjectedFault::Respond(busy, vec![])),
        ("/1", InjectedFault::Respond("502 No", vec![])),
    ];
    let fake = start_registry(|fake| fake.faults = Mutex::new(faults.into())).await;
    let (_dir, store) = temp_store();
    let short_timeouts = Timeouts { idle: Duration::from_millis(500), ..timeouts() };
    pull(&store, &request(&fake, "app:1", false), short_timeouts, Arc::new(|_| ())).await.unwrap();
    let hour =
        InjectedFault::Respond("429 Busy\r\nRetry-After: 3600", br#"{"errors":[{"message":"log in"}]}"#.to_vec());
    fake.faults.lock().push_back(("/1", hour));
    let error = run_pull(&store, &request(&fake, "app:1", false)).await.unwrap_err().to_string();
    assert!(error.contains("log in") && error.contains("retry after 1h"), "{error}");

    fake.faults.lock().push_back(("/1", InjectedFault::Stall));
    let short_timeouts = Timeouts { stall: Duration::from_millis(200), ..short_timeouts };
    let error =
        pull(&store, &request(&fake, "app:1", false), short_timeouts, Arc::new(|_| ())).await.unwrap_err().to_string();
    assert!(error.contains("less than 1 MiB in 200ms"), "{error}");
}

#[tokio::test]
async fn forged_content_is_rejected_and_not_stored() {
    let (_dir, store) = temp_store();
    let forged = gzip(&Tar::new().file("etc/app", b"evil").finish());
    let faults = |part, content: &[u8]| VecDeque::from([(part, InjectedFault::Respond("200 OK", content.to_vec()))]);
    for (part, content, expected) in [
        ("/manifests/sha256", &b"{}"[..], "the manifest does not match digest"),
        ("/blobs/", &b"{\"os\":\"linux\"}"[..], "the configuration does not match digest"),
    ] {
        let fake = start_registry(|fake| fake.faults = Mutex::new(faults(part, content))).await;
        let error = run_pull(&store, &request(&fake, "app:1", false)).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    // Modify only the layers. All other files are JSON, and so start with `{`.
    let with_layers = |change: fn(&mut Vec<u8>, &[u8])| {
        let forged = forged.clone();
        start_registry(move |fake| {
            let layers = fake.files.values_mut().filter(|file| !file.starts_with(b"{"));
            layers.for_each(|layer| change(layer, &forged));
        })
    };
    let fake = with_layers(|layer, forged| *layer = forged.to_vec()).await;
    run_pull(&store, &request(&fake, "app:1", false)).await.unwrap_err();
    let fake = with_layers(|layer, _| layer.push(0)).await;
    let error = run_pull(&store, &request(&fake, "app:1", false)).await.unwrap_err().to_string();
    assert!(error.contains("more than"), "{error}");
    assert!(store.local_images().unwrap().is_empty());
    store.collect_garbage().unwrap();
    assert_eq!(store.collect_garbage().unwrap(), 0);
}

#[tokio::test]
async fn unavailable_images_give_clear_errors() {
    let (_dir, store) = temp_store();
    let fake = start_registry(|fake| fake.needs_login = true).await;
    let store = &store;
    let error = |options: PullRequest| async move { run_pull(store, &options).await.unwrap_err().to_string() };
    assert!(error(request(&fake, "app:1", false)).await.contains("credentials were rejected"));
    let anonymous = PullRequest { credentials: Credentials::Anonymous, ..request(&fake, "app:1", true) };
    assert!(error(anonymous).await.contains("requires a login"));
    assert!(error(request(&fake, "app:2", true)).await.contains("not found in"));
    let other = PullRequest { platform: Some("s390x".parse().unwrap()), ..request(&fake, "app:1", true) };
    assert!(error(other).await.contains("linux/amd64, linux/arm64"));
}

#[tokio::test]
async fn html_error_page_gives_a_short_message() {
    let (_dir, store) = temp_store();
    let page = |times| b"<html>Bad Gateway</html>".repeat(times);
    for (status, page, expected) in [
        ("200 OK", page(1), "invalid image manifest"),
        ("200 OK", page(1_000_000), "registry response exceeds the limit"),
        ("400 Bad Request", page(1_000_000), "returned HTTP 400"),
    ] {
        let faults = [("/1", InjectedFault::Respond(status, page))];
        let fake = start_registry(|fake| fake.faults = Mutex::new(faults.into())).await;
        let error = run_pull(&store, &request(&fake, "app:1", false)).await.unwrap_err().to_string();
        assert!(error.contains(expected) && error.len() < 200, "{error}");
    }
}

#[tokio::test]
async fn request_with_a_fallback_is_not_retried() {
    let fake = start_registry(|_| ()).await;
    fake.faults.lock().push_back(("manifests", InjectedFault::Respond("502 No", Vec::new())));
    resolve_digest(&PullRequest { has_fallback: true, ..request(&fake, "app:1", true) }).await.unwrap_err();
}

#[tokio::test]
async fn web_page_is_not_resolved_as_a_new_version() {
    let fake = start_registry(|_| ()).await;
    for body in ["", "<html>"] {
        fake.faults.lock().push_back(("manifests", InjectedFault::Respond("200 OK", body.into())));
    }
    assert!(matches!(resolve_digest(&request(&fake, "app:1", true)).await, Err(ImportError::Document(_))));
}

#[tokio::test]
async fn credentials_do_not_follow_a_redirect_to_another_registry() {
    let (first, other) = (start_registry(|_| ()).await, start_registry(|fake| fake.needs_login = true).await);
    let redirect = format!("307 Moved\r\nLocation: http://{}/v2/app/manifests/1", other.address);
    first.faults.lock().push_back(("manifests", InjectedFault::Respond(redirect.leak(), Vec::new())));
    let credentials = request(&other, "app:1", true).credentials;
    resolve_digest(&PullRequest { credentials, ..request(&first, "app:1", true) }).await.unwrap_err();
    assert_eq!(*other.requests.lock(), ["/v2/app/manifests/1 "]);
}
