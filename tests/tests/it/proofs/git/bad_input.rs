//! Oversized repositories, floods of hooks and unusual names are bounded and reported, and the release keeps running.

use std::net::SocketAddr;
use std::thread;

use data_encoding::HEXLOWER;
use ring::hmac;
use smartnode_tests::git::{Repository, Source, add_domains, pack_images, pages_during, wait_page, web_project};
use smartnode_tests::{Cluster, http};

use super::{DOMAIN, UP, expect_failure, previews};

const HOOK_SECRET: &str = "a secret for hooks";
const HOOK_BODY: &str = r#"{"ref":"refs/heads/main"}"#;

/// Sends one hook from the caller's network namespace, and returns its status.
fn send_hook(ingress: SocketAddr, header: &str) -> u16 {
    let head = format!("POST /.hook HTTP/1.1\r\nHost: {DOMAIN}\r\nConnection: close\r\n{header}\r\n");
    let request = format!("{head}Content-Length: {}\r\n\r\n{HOOK_BODY}", HOOK_BODY.len());
    let response = http::exchange(ingress, request.as_bytes(), 5, 30).unwrap();
    response.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or_else(|| panic!("{response:?}"))
}

/// Sends a thousand hooks over ten connections at a time.
fn flood(cluster: &Cluster, header: &str) -> Vec<u16> {
    let ingress = SocketAddr::new(cluster.lab.host(0).address, 80);
    let send = || cluster.in_network(None, || (0..100).map(|_| send_hook(ingress, header)).collect::<Vec<_>>());
    thread::scope(|scope| [(); 10].map(|()| scope.spawn(send)).map(|sender| sender.join().unwrap()).concat())
}

fn signature(secret: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), HOOK_BODY.as_bytes());
    format!("X-Hub-Signature-256: sha256={}", HEXLOWER.encode(tag.as_ref()))
}

pub(super) fn start(tag: &str, flags: &str) -> (Cluster, Repository) {
    let cluster = Cluster::with_ingress(1, tag);
    pack_images(&cluster, "default");
    add_domains(&cluster, "default");
    let repository = Repository::serve(&cluster, "shop");
    repository.push_version("main", "v1");
    repository.write("../hook-secret", HOOK_SECRET);
    cluster.run_ok(&format!("secret set git-shop-hook {}", cluster.path("hook-secret").display()));
    cluster.run_ok(&format!("{UP} --git {} {flags}", repository.url));
    wait_page(&cluster, DOMAIN, "v1");
    (cluster, repository)
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_thousand_hooks_cause_few_polls_and_one_release() {
    let (cluster, repository) = &start("gflood", "--interval 1d --hook shop.test/.hook");
    let source = Source::new(cluster, "shop");
    let pages = pages_during(cluster, DOMAIN, || {
        let (second, before) = (repository.push_version("main", "v2"), repository.request_count());
        let refused = flood(cluster, &signature("another secret"));
        assert!(refused.iter().all(|status| matches!(status, 401 | 403)), "{refused:?}");
        assert_eq!(repository.request_count(), before, "a wrong signature starts no poll");

        let accepted = flood(cluster, &signature(HOOK_SECRET));
        assert!(accepted.iter().all(|status| (200..300).contains(status)), "{accepted:?}");
        source.expect("main", &second, "released");
        let requests = repository.request_count() - before;
        assert!(requests < 100, "{requests} requests reached the git server");
        assert_eq!(source.versions_of(&second), ["succeeded"]);

        let (third, ingress) =
            (repository.push_version("main", "v3"), SocketAddr::new(cluster.lab.host(0).address, 80));
        cluster.in_network(None, || send_hook(ingress, &format!("X-Gitlab-Token: {HOOK_SECRET}")));
        source.expect("main", &third, "released");
        wait_page(cluster, DOMAIN, "v3");
    });
    assert!(pages.contains("v1") && pages.contains("v2"), "{pages:?}");
    assert!(source.log().lines().count() < 200, "{}", source.log());
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_10_gb_commit_fails_and_the_next_one_is_released() {
    let (cluster, repository) = &start("glarge", "--interval 1s");
    let source = Source::new(cluster, "shop");
    let pages = pages_during(cluster, DOMAIN, || {
        // The files are only in the index, and share one object.
        repository.write("../content", "0123456789".repeat(10_000_000));
        let blob = repository.git(&["hash-object", "-w", "../content"]);
        for path in (0..100).map(|number| format!("large/{number}")) {
            repository.git(&["update-index", "--add", "--cacheinfo", "100644", &blob, &path]);
            repository.git(&["update-index", "--skip-worktree", &path]);
        }
        expect_failure(source, &repository.push_version("main", "large"), "limit");

        repository.git(&["read-tree", "--empty"]);
        source.expect("main", &repository.push_version("main", "v2"), "released");
        wait_page(cluster, DOMAIN, "v2");
    });
    assert!(!pages.contains("large"), "{pages:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn branch_names_and_subjects_are_only_text() {
    let (cluster, repository) = &start("gnames", "--interval 1s --previews * --preview-domain previews.test");
    let source = Source::new(cluster, "shop");
    let pages = pages_during(cluster, DOMAIN, || {
        let branches = ["a;$(>/ran)`>/ran`|'\"&", "<img/src=x/onerror=alert(1)>", "Größe/ä"];
        for (number, branch) in branches.into_iter().enumerate() {
            repository.write("compose.yaml", web_project(&format!("p{number}")));
            let commit = repository.push(branch, &format!("{branch} \u{1b}[2J {}", "long ".repeat(100)));
            let status = source.expect(branch, &commit, "released");
            let host = previews::host(&status);
            assert!(host.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.')), "{status}");
            wait_page(cluster, host, &format!("p{number}"));
        }
        for command in ["git inspect shop", "git list", "git logs shop"] {
            assert!(!cluster.run_ok(command).stdout.contains('\u{1b}'), "{command} prints an escape sequence");
        }
        let files = cluster.run_ok("exec git-shop-1 -- /bin/sh -c echo${IFS}/*").stdout;
        assert!(files.contains("/usr") && !files.contains("/ran"), "{files}");

        // Neither an unusable name nor a missing branch stops the follower.
        repository.push("--detach", "Use a flag as the name");
        repository.push(&"x".repeat(240), "Use a long name");
        repository.git(&["--git-dir", "../shop.git", "update-ref", "-d", "refs/heads/main"]);
        source.wait("the missing branch is reported", || {
            source.inspect()["status"]["error"].as_str().filter(|error| error.contains("main")).map(drop)
        });
        source.expect("main", &repository.push_version("main", "v2"), "released");
        wait_page(cluster, DOMAIN, "v2");
        let log = source.log();
        assert!(log.contains("ignored the branch \"xxx") && log.contains("ignored the branch \"--detach"), "{log}");
    });
    assert!(pages.iter().all(|page| page.starts_with('v')), "{pages:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_source_that_cannot_poll_raises_an_alert() {
    let (cluster, repository) = &start("galert", "--interval 1s");
    let source = Source::new(cluster, "shop");
    let has_alert = || cluster.run("status -o json").stdout.contains("git-not-following");
    assert!(!has_alert());
    cluster.run_ok(&format!("up --git {} --branch missing --detach", repository.url));
    source.wait("the alert fires", || has_alert().then_some(()));
    repository.push("missing", "Add the branch");
    source.wait("the alert resolves", || (!has_alert()).then_some(()));
}
