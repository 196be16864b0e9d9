//! Each built-in entry of the catalog, deployed unchanged. It starts on one node, gains its copies when two more join,
//! and then loses the first host.
//!
//! A mirror serves images of Debian's and conda-forge's programs under the official names (`catalog/build.sh`).
#![expect(clippy::disallowed_methods, reason = "uses the files of a project")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::{Value, json};
use smartnode_tests::machines::owner;
use smartnode_tests::registry::Registry;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll, project, smartnode};

/// A value that the scripts store and read back.
const DATA: &str = "written-before-the-failure";

/// The scripts run in another project's machine, with `$PASSWORD` and `$DATA`.
struct Application {
    entry: &'static str,
    /// The name in the mirror.
    repository: &'static str,
    volumes: &'static [&'static str],
    password_file: Option<&'static str>,
    write: &'static str,
    /// Prints `$DATA`.
    read: &'static str,
    /// Part of the output of `read` with a wrong password.
    denied: &'static str,
    /// A URL on every node.
    published_url: Option<&'static str>,
}

fn run_in(cluster: &Cluster, at: usize, directory: &Path, line: &str) -> CommandOutput {
    let output = cluster.client(at, &words(line)).current_dir(directory).stdin(Stdio::null()).output();
    CommandOutput::from_output(&output.expect("the CLI runs"))
}

fn serve_image(cluster: &Cluster, app: &Application) -> Registry {
    let conda = smartnode().ancestors().nth(2).expect("a target directory").join("tools/catalog");
    assert!(conda.exists(), "{} is not there: scripts/setup catalog", conda.display());
    let script = project::root().join("tests/tests/it/proofs/catalog/build.sh");
    let output =
        cluster.command_on(0, "bash").arg(script).arg(app.entry).arg(conda).current_dir(cluster.path("")).output();
    CommandOutput::from_output(&output.expect("a shell")).ok();
    let registry = Registry::start(cluster, 5000, "");
    registry.push(cluster, &cluster.path("layout:image").display().to_string(), app.repository);
    cluster.run_ok("image mirror set docker.io http://127.0.0.1:5000 --no-fallback");
    registry
}

/// Deploys a project on n2 that joins the application's network, as the manual describes.
fn deploy_client(cluster: &Cluster, app: &Application) {
    let shell = json!({
        "image": app.repository,
        "entrypoint": ["sleep", "infinity"],
        "networks": ["application"],
        "deploy": {"placement": {"constraints": ["node.hostname == n2"]}},
    });
    let network = json!({"name": format!("{}_default", app.entry), "external": true});
    let mut file = json!({"name": "client", "services": {"shell": shell}, "networks": {"application": network}});
    if let Some(name) = app.password_file {
        file["secrets"] = json!({"password": {"name": format!("{}_{name}", app.entry), "external": true}});
        file["services"]["shell"]["secrets"] = json!(["password"]);
    }
    fs::write(cluster.path("client.yaml"), file.to_string()).unwrap();
    run_in(cluster, 0, &cluster.path(""), "up -f client.yaml --timeout 5m").ok();
}

fn run_script(cluster: &Cluster, password: &str, script: &str) -> CommandOutput {
    let script = format!("PASSWORD={password} DATA={DATA}; export HOME=/tmp; cd /tmp; {script}");
    cluster.exec(1, "client-shell-1", &["/bin/sh", "-ec", &script])
}

fn expect_data(cluster: &Cluster, app: &Application, password: &str) {
    let read = || run_script(cluster, password, app.read);
    poll::until_or(|| (read().stdout.trim() == DATA).then_some(()), || format!("no data in {:?}", read()));
    for wrong in ["wrong", ""].into_iter().filter(|_| app.password_file.is_some()) {
        let reply = run_script(cluster, wrong, app.read);
        let is_denied = wrong.is_empty() || format!("{}{}", reply.stdout, reply.stderr).contains(app.denied);
        assert!(is_denied && !reply.stdout.contains(DATA), "{reply:?}");
    }
    if let Some(url) = app.published_url {
        poll::until_true(url, || cluster.run_on(2, "curl", &["--fail", "--max-time", "5", url]).code == 0);
    }
}

/// Waits until a machine of the application passes its health check on one of these hosts.
fn wait_healthy(cluster: &Cluster, app: &Application, hosts: &[usize]) {
    let list = || cluster.get(hosts[0], &format!("/v1/tenants/default/machines?label=project%3D{}", app.entry));
    let is_healthy = |machine: &Value| {
        machine["status"]["health"] == "healthy" && owner(machine).is_some_and(|at| hosts.contains(&at))
    };
    let check = || list()?["items"].as_array()?.iter().any(is_healthy).then_some(());
    poll::until_or(check, || format!("no healthy machine in {:?}", list()));
}

/// Creates the project, and waits on one node until its health check has passed.
fn deploy(cluster: &Cluster, app: &Application) -> PathBuf {
    run_in(cluster, 0, &cluster.path(""), &format!("catalog init {}", app.entry)).ok();
    let directory = cluster.path(app.entry);
    if app.volumes.is_empty() {
        fs::write(directory.join("site/data.txt"), DATA).unwrap();
    }
    run_in(cluster, 0, &directory, "up --wait --stable-for 2s --timeout 5m").ok();
    if !app.volumes.is_empty() {
        cluster.wait_output(0, &format!("protect status project/{}", app.entry), "no other node can store");
    }
    wait_healthy(cluster, app, &[0]);
    directory
}

fn prove(app: &Application) {
    let mut cluster = Cluster::with_first_node(3, "catalog");
    let _registry = serve_image(&cluster, app);
    let directory = deploy(&cluster, app);
    let password = app.password_file.map(|name| fs::read_to_string(directory.join("secrets").join(name)).unwrap());
    let password = password.unwrap_or_default();

    cluster.join_all();
    deploy_client(&cluster, app);
    assert_eq!(run_script(&cluster, "", "cat /run/secrets/password").stdout, password);
    poll::until_true("the application responds", || run_script(&cluster, &password, app.write).code == 0);
    expect_data(&cluster, app, &password);
    run_in(&cluster, 0, &directory, "projects restart --wait --timeout 5m").ok();
    expect_data(&cluster, app, &password);

    run_in(&cluster, 0, &directory, &format!("protect status project/{} --check --wait --timeout 5m", app.entry)).ok();
    for volume in app.volumes {
        cluster.wait_synced(0, &format!("{}-{volume}", app.entry));
    }
    cluster.kill_host(0);
    expect_data(&cluster, app, &password);
    wait_healthy(&cluster, app, &[1, 2]);
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn postgres_needs_its_password_and_survives_a_lost_host() {
    prove(&Application {
        entry: "postgres",
        repository: "library/postgres:18",
        volumes: &["data"],
        password_file: Some("password"),
        write: r#"psql "postgres://app:$PASSWORD@db/app?connect_timeout=5" -c "CREATE TABLE t AS SELECT '$DATA'""#,
        read: r#"psql "postgres://app:$PASSWORD@db/app?connect_timeout=5" -wAtc 'SELECT * FROM t'"#,
        denied: "password authentication failed",
        published_url: None,
    });
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn mariadb_needs_its_password_and_survives_a_lost_host() {
    prove(&Application {
        entry: "mariadb",
        repository: "library/mariadb:11.8",
        volumes: &["data"],
        password_file: Some("password"),
        write: r#"MYSQL_PWD=$PASSWORD mariadb --connect-timeout=5 -hdb -uapp app -e "CREATE TABLE t SELECT '$DATA' v""#,
        read: "MYSQL_PWD=$PASSWORD mariadb --connect-timeout=5 -hdb -uapp app -NBe 'SELECT * FROM t'",
        denied: "Access denied",
        published_url: None,
    });
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn valkey_needs_its_password_and_survives_a_lost_host() {
    prove(&Application {
        entry: "valkey",
        repository: "valkey/valkey:9",
        volumes: &["data"],
        password_file: Some("password"),
        write: "REDISCLI_AUTH=$PASSWORD valkey-cli -t 5 -e -h store SET key $DATA",
        read: "REDISCLI_AUTH=$PASSWORD valkey-cli -t 5 -e -h store GET key",
        denied: "WRONGPASS",
        published_url: None,
    });
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn gitea_needs_its_password_and_survives_a_lost_host() {
    prove(&Application {
        entry: "gitea",
        repository: "gitea/gitea:1-rootless",
        volumes: &["data", "config"],
        password_file: Some("admin-password"),
        write: "url=http://gitea-admin:$PASSWORD@server:3000
            curl -fsS -m 30 $url/api/v1/user/repos --json '{\"name\": \"notes\", \"private\": true}'
            git init -q -b main notes; cd notes; echo $DATA > file; git add file
            git -c user.name=test -c user.email=test@example.org commit -qm first
            git push $url/gitea-admin/notes.git main",
        read: "curl -fsS -m 10 -u gitea-admin:$PASSWORD http://server:3000/api/v1/repos/gitea-admin/notes/raw/file",
        denied: "401",
        published_url: Some("http://127.0.0.1:3000/user/login"),
    });
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn static_site_survives_a_lost_host() {
    prove(&Application {
        entry: "static-site",
        repository: "library/nginx:stable",
        volumes: &[],
        password_file: None,
        write: "curl -fsS -m 5 http://web/ | grep 'Your site is running'",
        read: "curl -fsS -m 5 http://web/data.txt",
        denied: "",
        published_url: Some("http://127.0.0.1:8080/data.txt"),
    });
}
