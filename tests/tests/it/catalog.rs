//! `catalog` with real git repositories. `proofs/catalog.rs` deploys the built-in entries.
#![expect(clippy::disallowed_methods, reason = "makes repositories and projects")]

use std::fs::{self, File};
use std::io::Read;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use fabric::testing::deadline;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, CommandOutput, smartnode};

const BUILTIN: &str = "gitea\nmariadb\npostgres\nstatic-site\nvalkey\n";
/// As saved on Windows.
const WIKI: &str = "\u{feff}x-catalog:\r\n  description: Team wiki\r\n  passwords: [key]\r\nservices:\r\n  web:\r\n    \
    image: base\r\n    command: [/bin/sleep, infinity]\r\n    secrets: [key]\r\nsecrets:\r\n  key:\r\n    \
    file: ./secrets/key\r\n";

/// Runs the client-only binary on a host without a node.
fn client(home: &Path, line: &str) -> CommandOutput {
    fs::create_dir_all(home.join("tmp")).unwrap();
    let mut command = Command::new(smartnode().with_file_name("smartnode-client"));
    command.current_dir(home).env("HOME", home).env("TMPDIR", home.join("tmp")).env("no_proxy", "*");
    command.env_remove("XDG_CONFIG_HOME").args(["--data-dir", "data"]).args(words(line)).stdin(Stdio::null());
    let output = CommandOutput::from_output(&command.output().unwrap());
    assert_eq!(fs::read_dir(home.join("tmp")).unwrap().count(), 0, "a temporary clone remains");
    output
}

fn git(directory: &Path, line: &str) {
    let mut command = Command::new("git");
    command.args(words("-c user.name=test -c user.email=test@example.org -c commit.gpgsign=false"));
    CommandOutput::from_output(&command.args(words(line)).current_dir(directory).output().unwrap()).ok();
}

fn commit(repository: &Path, entry: &str) {
    fs::create_dir_all(repository.join(entry)).unwrap();
    fs::write(repository.join(entry).join("compose.yaml"), WIKI).unwrap();
    git(repository, "add .");
    git(repository, "commit --message entry");
}

/// Creates a repository with the entry `wiki`, and returns its URL.
fn create_repository(path: &Path) -> String {
    fs::create_dir(path).unwrap();
    git(path, "init --initial-branch main");
    commit(path, "wiki");
    format!("file://{}", path.display())
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn builtin_entries_work_without_a_cluster_and_overwrite_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    assert_eq!(client(home, "catalog list -o name").ok().stdout, BUILTIN);
    client(home, "catalog init postgres --dry-run").ok();
    assert!(!home.join("postgres").exists());
    for entry in BUILTIN.lines() {
        client(home, &format!("catalog init {entry}")).ok();
        assert_eq!(client(home, &format!("config -f {entry}/compose.yaml")).ok().stderr, "");
    }
    let path = home.join("postgres/secrets/password");
    assert_eq!([mode(&path), mode(&home.join("postgres/secrets"))], [0o600, 0o700]);
    let password = fs::read_to_string(&path).unwrap();
    git(&home.join("postgres"), "init");
    git(&home.join("postgres"), "check-ignore secrets/password");

    client(home, "catalog init postgres").expect(5, &["compose.yaml already exists"]);
    fs::remove_file(home.join("postgres/compose.yaml")).unwrap();
    client(home, "catalog init postgres").expect(5, &["secrets already exists"]);
    assert!(fs::read_to_string(&path).unwrap() == password && !home.join("postgres/compose.yaml").exists());
    symlink("tmp", home.join("secrets")).unwrap();
    client(home, "catalog init valkey .").expect(5, &["secrets already exists"]);
    fs::write(home.join("docker-compose.yml"), "").unwrap();
    client(home, "catalog init static-site .").expect(5, &["docker-compose.yml already exists"]);
    client(home, "catalog init oracle").expect(3, &["not found", "postgres"]);
    client(home, "catalog init acme/wiki").expect(7, &["needs a cluster"]);
}

#[test]
fn a_repository_supplies_its_valid_entries() {
    let directory = tempfile::tempdir().unwrap();
    let (home, repository) = (directory.path(), directory.path().join("repository"));
    let url = create_repository(&repository);
    git(&repository, "tag first");
    fs::create_dir(repository.join("linked")).unwrap();
    symlink("../../private", repository.join("linked/site")).unwrap();
    commit(&repository, "linked");

    let listed = client(home, &format!("catalog list --from {url}"));
    listed.expect(1, &["skipped the entry linked", "symbolic link"]);
    assert!(listed.stdout.contains("Team wiki") && !listed.stdout.contains("linked"), "{listed:?}");
    assert_eq!(client(home, &format!("catalog list --from {url} --branch first -o name")).ok().stdout, "wiki\n");
    client(home, &format!("catalog init linked --from {url}")).expect(1, &["symbolic link"]);
    assert!(!home.join("linked").exists());
    client(home, &format!("catalog init wiki --from {url}")).expect(0, &["review the files"]);
    assert_eq!(fs::read_to_string(home.join("wiki/compose.yaml")).unwrap(), WIKI);
    client(home, &format!("catalog list --from {url} --branch none")).expect(1, &["git failed", "none"]);
    client(home, "catalog list --from=--version").expect(2, &["invalid repository URL"]);
}

#[test]
fn a_large_or_silent_repository_is_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let (home, repository) = (directory.path(), directory.path().join("repository"));
    let url = create_repository(&repository);
    git(&repository, "config core.compression 0");
    File::create(repository.join("film")).unwrap().set_len(65 << 20).unwrap();
    commit(&repository, "wiki");
    client(home, &format!("catalog list --from {url}")).expect(1, &["exceeds the limit of 64 MiB"]);

    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let line = format!("catalog list --from http://{}/catalog --timeout 2s", server.local_addr().unwrap());
    client(home, &line).expect(6, &["git timed out"]);
    // On a busy host, git may not have connected in time.
    server.set_nonblocking(true).unwrap();
    if let Ok((mut connection, _)) = server.accept() {
        connection.set_read_timeout(Some(deadline())).unwrap();
        connection.read_to_end(&mut Vec::new()).expect("git's HTTP helper is killed too");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn tenants_deploy_the_entries_of_an_operators_source() {
    let mut cluster = Cluster::with_image(1, "catalog");
    let (url, other) = (create_repository(&cluster.path("repository")), create_repository(&cluster.path("other")));
    cluster.run(&format!("catalog source set acme {url}/none")).expect(1, &["git failed"]);
    cluster.run_ok(&format!("catalog source set acme {url} --dry-run"));
    assert_eq!(cluster.run_ok("catalog source list -o name").stdout, "");
    cluster.run_ok(&format!("catalog source set acme {url} --branch main"));
    cluster.run_ok(&format!("catalog source add beta {other}"));
    cluster.restart(0);
    cluster.wait_output(0, "catalog source list", "beta");

    let tenant = Tenant::create(&cluster, "shop", "");
    tenant.cli(&format!("catalog source set own {url}")).expect(4, &[]);
    tenant.cli("catalog source delete acme").expect(4, &[]);
    commit(&cluster.path("repository"), "postgres");
    fs::remove_dir_all(cluster.path("other")).unwrap();
    let listed = tenant.cli("catalog list -o name");
    listed.expect(1, &["the list is incomplete", "source beta"]);
    assert_eq!(listed.stdout, format!("{BUILTIN}acme/postgres\nacme/wiki\n"));

    let project = cluster.path("handbook").display().to_string();
    tenant.cli(&format!("catalog init acme/wiki {project}")).ok();
    tenant.cli(&format!("up -f {project}/compose.yaml")).ok();
    let password = fs::read_to_string(cluster.path("handbook/secrets/key")).unwrap();
    assert_eq!(tenant.cli("exec handbook-web-1 /bin/cat /run/secrets/key").ok().stdout, password);

    cluster.run_ok("catalog source delete beta");
    tenant.cli("catalog list").ok();
    tenant.cli("catalog init beta/wiki").expect(3, &["source \"beta\" not found"]);
}
