//! Polls and checkouts with the host's git.
#![expect(clippy::disallowed_methods, reason = "creates repositories in a temporary directory")]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use smartnode_api_types::types::{GitKind, GitPreviews, GitSettings};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::checkout::{Checkout, CheckoutError, Fetched, LIMITS, Limits};
use crate::git::Remote;
use crate::outcome::{Cause, Failed};

struct Fixture {
    directory: TempDir,
    remote: Remote,
    checkout: Checkout,
}

impl Fixture {
    fn new(limits: Limits) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (root, scratch) = (directory.path(), directory.path().join("scratch"));
        [&root.join("origin"), &scratch].iter().for_each(|path| fs::create_dir(path).unwrap());
        let url = format!("file://{}/origin", root.display());
        let remote = Remote { url, known_hosts: None, ca_pem: None, credential_file: None, scratch };
        let fixture = Fixture { checkout: Checkout::new(root, limits), remote, directory };
        fixture.git(&["init", "--initial-branch=main"]);
        fixture
    }

    fn git(&self, arguments: &[&str]) -> String {
        let mut git = std::process::Command::new("git");
        git.env_clear().env("GIT_CONFIG_NOSYSTEM", "1").args(["-c", "user.name=T", "-c", "user.email=t@example.org"]);
        let output = git.args(arguments).current_dir(self.directory.path().join("origin")).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.directory.path().join("origin").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }

    async fn check_out_index(&self, path: Option<&str>) -> Result<Fetched, CheckoutError> {
        self.git(&["commit", "--allow-empty", "--message", "Subject\n\nBody"]);
        let fetched = self.checkout.fetch(&self.remote, &self.git(&["rev-parse", "HEAD"]), path).await?;
        self.checkout.switch_to(&fetched.tree).await.map(|()| fetched)
    }

    /// Commits all files, and checks the commit out.
    async fn check_out(&self, path: Option<&str>) -> Result<Fetched, CheckoutError> {
        self.git(&["add", "--all"]);
        self.check_out_index(path).await
    }

    fn files(&self) -> Vec<String> {
        let names =
            fs::read_dir(&self.checkout.files).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap());
        Vec::from_iter(std::collections::BTreeSet::from_iter(names))
    }
}

#[tokio::test]
async fn checkout_has_only_the_directory_and_its_tree_ignores_other_files() {
    let fixture = Fixture::new(LIMITS);
    fixture.write("apps/shop/compose.yaml", "one");
    let old = fixture.write("apps/shop/old", "");
    let first = fixture.check_out(Some("./apps/shop/")).await.unwrap();
    assert_eq!((first.subject.as_str(), fixture.files()), ("Subject", vec!["compose.yaml".into(), "old".into()]));
    assert_eq!(fixture.checkout.detect_kind(&GitSettings::default()).unwrap(), GitKind::Project);

    fixture.write("README", "");
    assert_eq!(fixture.check_out(Some("apps/shop")).await.unwrap().tree, first.tree);
    fs::remove_file(old).unwrap();
    fixture.git(&["checkout", "--orphan", "rewritten"]);
    assert_ne!(fixture.check_out(Some("apps/shop")).await.unwrap().tree, first.tree);
    assert_eq!(fixture.files(), ["compose.yaml"]);

    for path in ["missing", "README"] {
        assert!(matches!(fixture.check_out(Some(path)).await, Err(CheckoutError::NoDirectory(_))), "{path}");
    }
    fixture.check_out(None).await.unwrap();
    assert_eq!(fixture.files(), ["README", "apps"]);
    assert!(matches!(fixture.checkout.detect_kind(&GitSettings::default()), Err(CheckoutError::NothingToDeploy)));
}

#[tokio::test]
async fn oversized_commits_fail_for_good_and_the_next_one_works() {
    let fixture = Fixture::new(Limits { download_bytes: 100_000, checkout_bytes: 500_000, files: 10 });
    let noise: Vec<u8> = (0..10_000_u32).flat_map(|number| fabric::Digest::of(&number.to_le_bytes()).0).collect();
    fixture.write(".gitattributes", "expands ident");
    for (name, content, expected) in [
        ("noise", noise, "download exceeds"),
        ("zeros", vec![0; 1 << 20], "files exceed"),
        ("expands", b"$Id$".repeat(50_000), "files exceed"),
        ("a/b/c/d/e/f/g/h/i/j", Vec::new(), "limit of 10 files"),
    ] {
        let path = fixture.write(name, content);
        let failed = Failed::from(fixture.check_out(None).await.unwrap_err());
        assert!(failed.cause == Cause::Commit && failed.message.contains(expected), "{name}: {failed:?}");
        fs::remove_file(path).unwrap();
        fixture.check_out(None).await.unwrap();
        assert_eq!(fixture.files(), [".gitattributes"]);
    }
}

#[tokio::test]
async fn submodules_and_lfs_files_in_the_directory_are_reported() {
    let fixture = Fixture::new(LIMITS);
    let pointer = format!("version https://git-lfs.github.com/spec/v1\noid sha256:{}\nsize 1\n", "0".repeat(64));
    fixture.write("media/film", pointer);
    fixture.write("shop/compose.yaml", "");
    assert!(matches!(fixture.check_out(None).await, Err(CheckoutError::Lfs(path)) if path == "media/film"));
    fixture.git(&["update-index", "--add", "--cacheinfo", &format!("160000,{},theme", "1".repeat(40))]);
    assert!(matches!(fixture.check_out_index(None).await, Err(CheckoutError::Submodule(path)) if path == "theme"));
    fixture.check_out_index(Some("shop")).await.unwrap();
}

#[tokio::test]
async fn an_apps_checkout_has_no_program_and_the_next_checkout_restores_the_modes() {
    let fixture = Fixture::new(LIMITS);
    let tool = fixture.write("node_modules/.bin/wrangler", "#!/bin/sh");
    fs::set_permissions(&tool, fs::Permissions::from_mode(0o755)).unwrap();
    symlink("/bin/sh", tool.with_file_name("esbuild")).unwrap();
    fixture.write("index.js", "");
    let state = || {
        let bin = fixture.checkout.files.join("node_modules/.bin");
        (bin.join("wrangler").metadata().unwrap().permissions().mode() & 0o100 != 0, bin.join("esbuild").is_symlink())
    };
    fixture.check_out(None).await.unwrap();
    assert_eq!(fixture.checkout.detect_kind(&GitSettings::default()).unwrap(), GitKind::App);
    fixture.checkout.disable_programs().unwrap();
    assert_eq!(state(), (false, false));
    fixture.check_out(None).await.unwrap();
    assert_eq!(state(), (true, true));
}

#[tokio::test]
async fn poll_lists_the_selected_branches() {
    let fixture = Fixture::new(LIMITS);
    fixture.git(&["commit", "--allow-empty", "--message", "First"]);
    ["other", "pr/a/$(id);<b>"].iter().for_each(|branch| drop(fixture.git(&["branch", branch])));
    let previews = Some(GitPreviews { pattern: "pr/*".into(), ..GitPreviews::default() });
    let (listing, host_key) = fixture.remote.list(&GitSettings { previews, ..GitSettings::default() }).await;
    let (heads, id) = (listing.unwrap().heads, fixture.git(&["rev-parse", "HEAD"]));
    assert_eq!((heads, host_key), (["main", "pr/a/$(id);<b>"].map(|it| (it.to_owned(), id.clone())).into(), None));
}

/// Asks for a login, and then denies it with a message that repeats it.
async fn repeat_login(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let (mut lines, mut login) = (BufReader::new(&mut stream).lines(), None);
    while let Some(line) = lines.next_line().await.ok().flatten().filter(|line| !line.is_empty()) {
        login = login.or(line.strip_prefix("Authorization: Basic ").map(|text| STANDARD.decode(text).unwrap()));
    }
    let status = if login.is_some() { "403 Forbidden" } else { "401 Unauthorized\r\nWWW-Authenticate: Basic" };
    let body = String::from_utf8(login.unwrap_or_default()).unwrap();
    let head = format!("Connection: close\r\nContent-Type: text/plain\r\nContent-Length: {}", body.len());
    // A client that rejects the certificate has gone.
    let _ = stream.write_all(format!("HTTP/1.1 {status}\r\n{head}\r\n\r\n{body}").as_bytes()).await;
    let _ = stream.shutdown().await;
}

#[tokio::test]
async fn token_reaches_the_server_but_no_message_or_remaining_file() {
    let (fixture, listener) = (Fixture::new(LIMITS), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let url = format!("http://{}/shop.git", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            repeat_login(stream).await;
        }
    });
    let (denied, _) = Remote { url: url.clone(), ..fixture.remote.clone() }.list(&GitSettings::default()).await;
    assert!(denied.unwrap_err().to_string().contains("needs a credential"));
    for (credential, login) in [("s3c%41 @/+\n", "x-access-token:[token]"), ("anna:s3c:ret", "anna:[token]")] {
        let credential_file = Some(fixture.write("credential", credential));
        let remote = Remote { url: url.clone(), credential_file, ..fixture.remote.clone() };
        let message = remote.list(&GitSettings::default()).await.0.unwrap_err().to_string();
        assert!(
            message.contains("refused the credential") && message.contains(login) && !message.contains("s3c"),
            "{message}"
        );
        assert_eq!(fs::read_dir(&remote.scratch).unwrap().count(), 0);
    }
}

#[tokio::test]
async fn https_server_is_trusted_only_with_its_ca() {
    let (fixture, listener) = (Fixture::new(LIMITS), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let url = format!("https://{}/shop.git", listener.local_addr().unwrap());
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(fabric::crypto_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let key = own.signing_key.serialize_der().try_into().unwrap();
    let tls =
        tokio_rustls::TlsAcceptor::from(Arc::new(config.with_single_cert(vec![own.cert.der().clone()], key).unwrap()));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = tls.accept(stream).await {
                repeat_login(stream).await;
            }
        }
    });
    for (ca_pem, expected) in
        [(None, "--git-ca"), (Some(other.cert.pem()), "--git-ca"), (Some(own.cert.pem()), "needs a credential")]
    {
        let remote = Remote { url: url.clone(), ca_pem, ..fixture.remote.clone() };
        let message = remote.list(&GitSettings::default()).await.0.unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}
