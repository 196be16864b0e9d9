//! Pulls from a small registry on loopback that can misbehave like real ones.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::NodeId;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::images::{Dial, Fetcher, Pipe, Server};
use crate::oci::fixtures::{Tar, entry, gzip, store};

const USER: &str = "Basic bWU6c2VjcmV0"; // me:secret

/// A misbehaviour of the registry, in place of one answer.
enum Trick {
    /// Sends so many bytes of a larger file, then closes the connection.
    Cut(usize),
    /// Sends nothing until the client gives up.
    Stall,
    /// Sends another answer, including headers.
    Answer(&'static str, Vec<u8>),
}

struct Fake {
    /// Files by path.
    files: BTreeMap<String, Vec<u8>>,
    /// The next misbehaviours, each for a request whose path contains the text.
    tricks: Mutex<VecDeque<(&'static str, Trick)>>,
    /// Paths and ranges of the received requests.
    seen: Mutex<Vec<String>>,
    needs_login: bool,
    knows_ranges: bool,
    address: String,
}

fn blob(fake: &mut Fake, content: &[u8]) -> (String, usize) {
    let digest = sha256(content);
    fake.files.insert(format!("/v2/app/blobs/{digest}"), content.to_vec());
    (digest, content.len())
}

/// A registry with the image `app:1` for two platforms, whose second layer replaces a file.
async fn registry(change: impl FnOnce(&mut Fake)) -> Arc<Fake> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (files, tricks, seen) = Default::default();
    let mut fake = Fake { files, tricks, seen, needs_login: false, knows_ranges: true, address };
    let mut noise = vec![0; 300_000];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    let below = gzip(&Tar::new().dir("etc").file("etc/app", b"old").file("noise", &noise).done());
    let above = zstd::encode_all(&Tar::new().file("etc/app", b"new").done()[..], 1).unwrap();
    let layers: Vec<_> = [below, above].iter().map(|layer| blob(&mut fake, layer)).collect();
    let layers: Vec<_> = layers
        .into_iter()
        .map(|(digest, size)| json!({ "mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest, "size": size }))
        .collect();
    let mut images = Vec::new();
    for architecture in ["amd64", "arm64"] {
        let config = json!({ "os": "linux", "architecture": architecture, "config": { "Cmd": [architecture] } });
        let (digest, size) = blob(&mut fake, config.to_string().as_bytes());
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
            tokio::spawn(answer(serving.clone(), stream));
        }
    });
    fake
}

async fn answer(fake: Arc<Fake>, mut stream: TcpStream) -> io::Result<()> {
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
    let range = header("range").filter(|_| fake.knows_ranges);
    fake.seen.lock().unwrap().push(format!("{path} {}", header("range").unwrap_or_default()));
    let trick = {
        let mut tricks = fake.tricks.lock().unwrap();
        let size = fake.files.get(&path).map_or(0, Vec::len);
        let suits = |trick: &Trick| !matches!(trick, Trick::Cut(bytes) if *bytes >= size);
        let found = tricks.iter().position(|(part, trick)| path.contains(part) && suits(trick));
        found.and_then(|at| tricks.remove(at)).map(|(_, trick)| trick)
    };
    let (mut status, mut body, mut cut) = ("200 OK".to_owned(), Vec::new(), usize::MAX);
    if path.starts_with("/token") {
        match header("authorization").as_deref() == Some(USER) && path.contains("scope=repository%3Aapp%3Apull") {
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
        match trick {
            Some(Trick::Cut(bytes)) => cut = bytes,
            Some(Trick::Stall) => return stream.read_u8().await.map(|_| ()),
            Some(Trick::Answer(other, content)) => (status, body) = (other.to_owned(), content),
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

fn ask(fake: &Fake, name: &str, login: bool) -> Pull {
    let login = Credentials::Password { user: "me".into(), password: if login { "secret" } else { "wrong" }.into() };
    Pull {
        reference: format!("http://{}/{name}", fake.address).parse().unwrap(),
        credentials: if fake.needs_login { login } else { Credentials::Anonymous },
        platform: Some("arm64".parse().unwrap()),
        reach: Reach::Any,
        own: None,
    }
}

fn patience() -> Patience {
    let (first_pause, longest_pause) = (Duration::from_millis(1), Duration::from_secs(2));
    Patience { idle: Duration::from_secs(5), first_pause, longest_pause, ..Patience::default() }
}

async fn taken(store: &Store, ask: &Pull) -> Result<(Digest, Image), TakeError> {
    pull(store, ask, patience(), Arc::new(|_| ())).await
}

#[tokio::test]
async fn an_image_is_pulled_once_for_all_its_names() {
    let ((_dir, store), fake) = (store(), registry(|fake| fake.needs_login = true).await);
    let last = Arc::new(Mutex::new(None));
    let told = last.clone();
    let tell: Tell = Arc::new(move |progress| *told.lock().unwrap() = Some(progress));
    let (digest, image) = pull(&store, &ask(&fake, "app:1", true), patience(), tell).await.unwrap();
    let progress = last.lock().unwrap().unwrap();
    assert!(progress.bytes_done == progress.bytes_total && progress.bytes_total > 300_000);
    assert_eq!(store.held().unwrap(), [digest].into());
    let tree = store.tree(&image).unwrap();
    let crate::tree::entry::LayerKindV1::File { blocks, .. } = &entry(&tree, "etc/app").kind else { panic!("no file") };
    assert_eq!(store.chunk(&blocks[0]).unwrap(), b"new");
    let Image::V2(root) = &image else { panic!("another format") };
    let config = store.content(&root.config).unwrap();
    assert_eq!(crate::images::config::ImageConfig::read(&config).unwrap().cmd, ["arm64"]);
    let origin = image.origin().unwrap();
    assert_eq!((origin.reference.clone(), origin.layers.len()), (format!("http://{}/app:1", fake.address), 2));
    let newest = newest(&ask(&fake, "app", true)).await.unwrap();
    assert_eq!(newest, origin.named);

    fake.seen.lock().unwrap().clear();
    let (_, again) = taken(&store, &ask(&fake, "app", true)).await.unwrap();
    assert!(!fake.seen.lock().unwrap().iter().any(|path| path.contains("blobs")), "nothing is fetched twice");
    assert_eq!(again.unpacked_as(&digest), image.unpacked_as(&digest));

    // Although the image is here, it does not run on another processor.
    let pinned = ask(&fake, &format!("app@{}", origin.manifest), true);
    let error = taken(&store, &Pull { platform: Some("amd64".parse().unwrap()), ..pinned }).await.unwrap_err();
    assert!(error.to_string().contains("no image for linux/amd64, only for linux/arm64"), "{error}");
}

/// Adds the next version of the image, `app:2`, in which another layer replaces the second one.
fn with_next_version(fake: &mut Fake) {
    let (digest, size) = blob(fake, &gzip(&Tar::new().file("etc/app", b"newer").done()));
    let read = |fake: &Fake, version: &str| -> serde_json::Value {
        serde_json::from_slice(&fake.files[&format!("/v2/app/manifests/{version}")]).unwrap()
    };
    let index = read(fake, "1");
    let mut manifest = read(fake, index["manifests"][1]["digest"].as_str().unwrap());
    (manifest["layers"][1]["digest"], manifest["layers"][1]["size"]) = (json!(digest), json!(size));
    fake.files.insert("/v2/app/manifests/2".to_owned(), manifest.to_string().into_bytes());
}

/// Another node, with its images in this store.
struct Peer(Store);

#[async_trait]
impl Dial for Peer {
    async fn open(&self, _: NodeId) -> io::Result<Pipe> {
        let ((near, far), server) = (tokio::io::duplex(1 << 16), Server::new(self.0.clone()));
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(far);
            let _ = server.serve(&mut reader, &mut writer, &Default::default()).await;
        });
        let (reader, writer) = tokio::io::split(near);
        Ok(Pipe { reader: Box::new(reader), writer: Box::new(writer) })
    }
}

#[tokio::test]
async fn a_further_version_of_an_image_is_fetched_without_the_layers_that_it_shares() {
    let ((_one, puller), (_two, other), fake) = (store(), store(), registry(with_next_version).await);
    let (digest, _) = taken(&puller, &ask(&fake, "app:1", false)).await.unwrap();
    let fetcher = Fetcher::new(other.clone(), Arc::new(Peer(puller.clone())));
    fetcher.fetch(digest, &[NodeId([1; 32])], &|_| ()).await.unwrap();
    let mut versions = Vec::new();
    for store in [puller, other] {
        store.collect().unwrap();
        fake.seen.lock().unwrap().clear();
        let (digest, image) = taken(&store, &ask(&fake, "app:2", false)).await.unwrap();
        let fetched = fake.seen.lock().unwrap().iter().filter(|path| path.contains("/blobs/")).count();
        assert_eq!(fetched, 2, "its configuration and one layer");
        let tree = store.tree(&image).unwrap();
        assert_eq!(tree.entries.len(), 4);
        let crate::tree::entry::LayerKindV1::File { blocks, .. } = &entry(&tree, "etc/app").kind else {
            panic!("no file")
        };
        assert_eq!(store.chunk(&blocks[0]).unwrap(), b"newer");
        versions.push(digest);

        // Layers are removed with the last image that has them.
        store.held().unwrap().iter().for_each(|digest| store.forget(digest).unwrap());
        assert!(store.collect().unwrap() > 300_000);
        let shards = store.root().join("chunks").read_dir().unwrap();
        assert_eq!(shards.flat_map(|shard| shard.unwrap().path().read_dir().unwrap()).count(), 0);
    }
    assert_eq!(versions[0], versions[1], "one image, whichever node has pulled it");
}

#[tokio::test]
async fn what_only_others_have_is_fetched_although_it_is_here() {
    let ((_dir, store), fake) = (store(), registry(with_next_version).await);
    let (first, _) = taken(&store, &ask(&fake, "app:1", false)).await.unwrap();
    let (nothing, own) = (BTreeSet::new(), BTreeSet::from([first]));
    // An image has a configuration and two layers. Its next version shares one of these.
    for (name, own, fetched) in [("app:1", &nothing, 3), ("app:1", &own, 0), ("app:2", &nothing, 3), ("app:2", &own, 2)]
    {
        fake.seen.lock().unwrap().clear();
        let pull = Pull { own: Some(own.clone()), ..ask(&fake, name, false) };
        taken(&store, &pull).await.unwrap();
        let blobs = fake.seen.lock().unwrap().iter().filter(|path| path.contains("/blobs/")).count();
        assert_eq!(blobs, fetched, "{name} for a tenant with {own:?}");
    }
}

#[tokio::test]
async fn a_broken_stream_goes_on_where_it_was() {
    for knows_ranges in [true, false] {
        let tricks =
            || [("/blobs/", Trick::Cut(200_000)), ("/blobs/", Trick::Cut(250_000)), ("/1", Trick::Cut(3))].into();
        let change = |fake: &mut Fake| (fake.knows_ranges, fake.tricks) = (knows_ranges, Mutex::new(tricks()));
        let ((_dir, store), fake) = (store(), registry(change).await);
        let (_, image) = taken(&store, &ask(&fake, "app:1", false)).await.unwrap();
        assert_eq!(store.tree(&image).unwrap().entries.len(), 4);
        assert!(fake.seen.lock().unwrap().iter().any(|path| path.contains("bytes=")), "a range was asked for");
    }
}

#[tokio::test]
async fn a_registry_that_stalls_or_is_busy_is_asked_again() {
    let busy = "429 Busy\r\nRetry-After: 0";
    let tricks =
        [("/1", Trick::Stall), ("/blobs/", Trick::Answer(busy, vec![])), ("/1", Trick::Answer("502 No", vec![]))];
    let fake = registry(|fake| fake.tricks = Mutex::new(tricks.into())).await;
    let (_dir, store) = store();
    let patience = Patience { idle: Duration::from_millis(500), ..patience() };
    pull(&store, &ask(&fake, "app:1", false), patience, Arc::new(|_| ())).await.unwrap();
    let hour = Trick::Answer("429 Busy\r\nRetry-After: 3600", br#"{"errors":[{"message":"log in"}]}"#.to_vec());
    fake.tricks.lock().unwrap().push_back(("/1", hour));
    let error = taken(&store, &ask(&fake, "app:1", false)).await.unwrap_err().to_string();
    assert!(error.contains("log in") && error.contains("wait for 1h"), "{error}");

    fake.tricks.lock().unwrap().push_back(("/1", Trick::Stall));
    let patience = Patience { stall: Duration::from_millis(200), ..patience };
    let error = pull(&store, &ask(&fake, "app:1", false), patience, Arc::new(|_| ())).await.unwrap_err().to_string();
    assert!(error.contains("less than 1 MiB in 200ms"), "{error}");
}

#[tokio::test]
async fn whoever_lies_is_found_out_and_nothing_stays() {
    let (_dir, store) = store();
    let forged = gzip(&Tar::new().file("etc/app", b"evil").done());
    let tricks = |part, content: &[u8]| VecDeque::from([(part, Trick::Answer("200 OK", content.to_vec()))]);
    for (part, content, expected) in [
        ("/manifests/sha256", &b"{}"[..], "the manifest has other content"),
        ("/blobs/", &b"{\"os\":\"linux\"}"[..], "the configuration has other content"),
    ] {
        let fake = registry(|fake| fake.tricks = Mutex::new(tricks(part, content))).await;
        let error = taken(&store, &ask(&fake, "app:1", false)).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    // Documents begin with a brace, layers do not.
    let with_layers = |change: fn(&mut Vec<u8>, &[u8])| {
        let forged = forged.clone();
        registry(move |fake| {
            let layers = fake.files.values_mut().filter(|file| !file.starts_with(b"{"));
            layers.for_each(|layer| change(layer, &forged));
        })
    };
    let fake = with_layers(|layer, forged| *layer = forged.to_vec()).await;
    taken(&store, &ask(&fake, "app:1", false)).await.unwrap_err();
    let fake = with_layers(|layer, _| layer.push(0)).await;
    let error = taken(&store, &ask(&fake, "app:1", false)).await.unwrap_err().to_string();
    assert!(error.contains("more than"), "{error}");
    assert!(store.held().unwrap().is_empty());
    store.collect().unwrap();
    assert_eq!(store.collect().unwrap(), 0);
}

#[tokio::test]
async fn what_is_not_to_be_had_is_told_with_its_reason() {
    let (_dir, store) = store();
    let fake = registry(|fake| fake.needs_login = true).await;
    let store = &store;
    let error = |ask: Pull| async move { taken(store, &ask).await.unwrap_err().to_string() };
    assert!(error(ask(&fake, "app:1", false)).await.contains("refuses this login"));
    let stranger = Pull { credentials: Credentials::Anonymous, ..ask(&fake, "app:1", true) };
    assert!(error(stranger).await.contains("wants a login"));
    assert!(error(ask(&fake, "app:2", true)).await.contains("has no"));
    let other = Pull { platform: Some("s390x".parse().unwrap()), ..ask(&fake, "app:1", true) };
    assert!(error(other).await.contains("linux/amd64, linux/arm64"));
}

#[tokio::test]
async fn a_page_in_place_of_an_answer_is_told_in_a_few_words() {
    let (_dir, store) = store();
    let page = |times| b"<html>Bad Gateway</html>".repeat(times);
    for (status, page, words) in [
        ("200 OK", page(1), "its manifest cannot be read"),
        ("200 OK", page(1_000_000), "the registry answers with more than"),
        ("400 Bad Request", page(1_000_000), "answered with status 400"),
    ] {
        let tricks = [("/1", Trick::Answer(status, page))];
        let fake = registry(|fake| fake.tricks = Mutex::new(tricks.into())).await;
        let error = taken(&store, &ask(&fake, "app:1", false)).await.unwrap_err().to_string();
        assert!(error.contains(words) && error.len() < 200, "{error}");
    }
}
