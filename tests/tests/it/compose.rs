//! Compose projects: starting, changing and removing an application through its file.
#![expect(clippy::disallowed_methods, reason = "writes compose files")]

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use fabric::testing::scaled;
use serde_json::{Value, json};
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, CommandOutput, external_files, poll};

/// A stub server that stands in for every image in the third-party ("public") compose files from `../shared`. Responds
/// on each port with its host name and the port.
const STUB_SERVER: &str = r#"
    for my $port (qw(PORTS)) {
        my $door;
        socket($door, 2, 1, 0) && setsockopt($door, 1, 2, 1) or die $!;
        bind($door, pack("S n x12", 2, $port)) && listen($door, 9) or die $!;
        $doors{$port} = $door;
        vec($all, fileno($door), 1) = 1;
    }
    while (select($ready = $all, undef, undef, undef)) {
        for (grep { vec($ready, fileno($doors{$_}), 1) } keys %doors) {
            my $client;
            accept($client, $doors{$_}) && syswrite($client, "$ENV{HOSTNAME} $_\n");
        }
    }
"#;

/// Files that the public compose files reference but that are not available here.
const STUB_FILES: [&str; 5] = [
    "flask/server.py",
    "logstash/nginx.log",
    "logstash/pipeline/logstash-nginx.config",
    "nginx/nginx.conf",
    "prometheus/prometheus.yml",
];

/// Public compose files that need unsupported features, with the expected error.
const UNSUPPORTED: [(&str, &str); 2] = [
    ("portainer", "compose.yaml:9:9: services.portainer.volumes: the Docker socket"),
    ("traefik-golang", "compose.yaml:10:9: services.frontend.volumes: the Docker socket"),
];

/// A project of two services, one of which prints a greeting and a secret.
fn compose_file(greeting: &str) -> String {
    let service = |script: &str| json!({ "image": IMAGE, "command": ["/bin/sh", "-c", format!("{script}{IDLE}")] });
    let mut web = service("cat /etc/greeting /run/secrets/word; ");
    web["depends_on"] = json!(["db"]);
    web["configs"] = json!([{ "source": "greeting", "target": "/etc/greeting" }]);
    web["secrets"] = json!(["word"]);
    let configs = json!({ "greeting": { "content": format!("{greeting}\n") } });
    let secrets = json!({ "word": { "file": "word" } });
    // JSON is valid YAML.
    let services = json!({ "db": service(""), "web": web });
    json!({ "name": "shop", "services": services, "configs": configs, "secrets": secrets }).to_string()
}

fn check_updates(cluster: &Cluster) {
    let path = cluster.path("compose.yaml");
    let path = path.to_str().expect("a text");
    let up = |greeting: &str| {
        fs::write(path, compose_file(greeting)).expect("a compose file");
        cluster.cli(0, &["up", "--file", path, "--wait", "--stable-for=0s"]).ok().stderr
    };
    let wait_log = |greeting: &str| {
        let is_logged = || {
            let logs = cluster.cli(0, &["logs", "--file", path, "web"]).ok().stdout;
            logs.contains(&format!("| {greeting}\n")).then_some(())
        };
        poll::until(greeting, is_logged);
    };
    let set_secret = |word: &str| fs::write(cluster.path("word"), format!("{word}\n")).expect("a secret");
    set_secret("hunter2");
    up("one");
    wait_log("one");
    wait_log("hunter2");
    let details = cluster.cli(0, &["service", "inspect", "shop-web"]).ok().stdout;
    assert!(details.contains("shop-word@1") && !details.contains("hunter2"), "{details}");
    let rotated = cluster.cli(0, &["secret", "rotate", "-o", "json"]).ok().json();
    assert_eq!((&rotated["key"], &rotated["values"]), (&1.into(), &1.into()));
    let again = up("one");
    assert_eq!(again.matches(" unchanged\n").count(), 2, "{again}");
    let changed = up("two");
    assert!(changed.contains("shop-db unchanged") && changed.contains("shop-web updated"), "{changed}");
    wait_log("two");
    set_secret("hunter3");
    let changed = up("two");
    assert!(changed.contains("shop-db unchanged") && changed.contains("shop-web updated"), "{changed}");
    wait_log("hunter3");
    cluster.cli(0, &["secret", "delete", "shop-word", "--yes"]).expect(5, &["used by service shop-web"]);

    fs::write(path, cluster.cli(0, &["export", "--project-name", "shop"]).ok().stdout).expect("a compose file");
    let exported = cluster.cli(0, &["config", "--file", path, "-o", "json"]).ok().json();
    assert_eq!(exported["services"]["web"]["image"], IMAGE, "{exported}");
    cluster.cli(0, &["down", "--file", path]).ok();
    assert_eq!(cluster.cli(0, &["machine", "list", "-o", "name"]).ok().stdout, "");
    // After `down`, no service uses the secret, so it can be deleted.
    cluster.cli(0, &["secret", "delete", "shop-word", "--yes"]).ok();
}

/// Checks that errors name the line in the file and leave running machines unchanged, and that a port can move to
/// another service.
fn check_errors(cluster: &Cluster) {
    let folder = cluster.path("street");
    fs::create_dir(&folder).expect("a folder");
    let up = |services: &str, flags: &[&str]| {
        // These services publish ports, but do not listen.
        let idle = format!("image: {IMAGE}, command: [/bin/sh, -c, '{IDLE}'], healthcheck: {{disable: true}}");
        let services = services.replace("IDLE", &idle);
        fs::write(folder.join("compose.yaml"), format!("services:\n{services}\n")).expect("a compose file");
        cli_in(cluster, 0, &folder, &[&["up"][..], flags].concat())
    };
    let web = "  web: {IDLE, ports: ['8080:80'], deploy: {update_config: {monitor: 1s}}}";
    up(web, &["--wait"]).ok();
    cluster.create_machine(0, "alone", &["--publish", "9090:80"], IDLE);
    let service = || cluster.get(0, "/v1/tenants/default/services/street-web").expect("the resource exists");
    let before = service();
    for (services, code, message) in [
        (
            "  web: {image: 'none:1', pull_policy: never}",
            3,
            "compose.yaml:2:9: services.web.image: image \"none:1\" not found",
        ),
        (
            "  web: {IDLE}\n  db: {IDLE, ports: ['9090:1']}",
            5,
            "services.db.ports: port 9090 is already published by machine alone",
        ),
        ("  web: {IDLE}\n  db: {IDLE, stop_signal: X}", 1, "services.db.stop_signal: "),
        (
            "  shop: {IDLE, ports: ['8080:80']}",
            5,
            "services.shop.ports: port 8080 is already published by machine street-web-1",
        ),
    ] {
        up(services, &[]).expect(code, &["compose.yaml:", message, "hint: "]);
        let after = service();
        assert_eq!((&after["template"], &after["spec"]), (&before["template"], &before["spec"]), "{services}");
    }

    up("  web: {IDLE, deploy: {update_config: {monitor: 1s}}}\n  door: {IDLE, ports: ['8080:80']}", &[]).ok();
    up("  shop: {IDLE, ports: ['8080:80']}", &["--remove-orphans"]).ok();
    let too_large = up("  shop: {IDLE, deploy: {resources: {reservations: {memory: 900g}}}}", &["--timeout", "2s"]);
    too_large.expect(6, &["compose.yaml:2:3: services.shop: timed out waiting for service street-shop: "]);
    let first = cluster.inspect(0, "street-shop-1").expect("the old machine runs until it is replaced");
    assert_eq!(first["desired"], "running", "{first}");
    cli_in(cluster, 0, &folder, &["down"]).ok();
    cluster.cli(0, &["machine", "delete", "alone", "--yes", "--wait"]).ok();
}

/// Runs the CLI with `folder` as both working directory and `HOME`.
fn cli_in(cluster: &Cluster, at: usize, folder: &Path, args: &[&str]) -> CommandOutput {
    let mut command = cluster.client(at, args);
    command.current_dir(folder).env("HOME", folder).stdin(Stdio::null());
    CommandOutput::from_output(&command.output().expect("the CLI runs"))
}

/// Copies each public compose file into its own directory. Returns the directories and the parsed configurations.
fn prepare_public_files(cluster: &Cluster) -> Vec<(PathBuf, Value)> {
    let folders =
        fs::read_dir(external_files::shared_dir("compose")).expect("a folder").flatten().map(|entry| entry.path());
    let mut files: Vec<PathBuf> =
        folders.map(|folder| folder.join("compose.yaml")).filter(|file| file.exists()).collect();
    files.sort();
    assert!(files.len() >= 10, "only {files:?}");
    let prepare = |file: PathBuf| {
        let folder = cluster.path("public").join(file.parent().and_then(Path::file_name).expect("a folder"));
        for stub in STUB_FILES.map(|name| folder.join(name)) {
            fs::create_dir_all(stub.parent().expect("a folder")).expect("a folder");
            fs::write(stub, "x\n").expect("a file");
        }
        fs::write(folder.join("compose.yaml"), fs::read(file).expect("a public file")).expect("a compose file");
        let config = cli_in(cluster, 0, &folder, &["config", "-o", "json"]).ok().json();
        (folder, config)
    };
    files.into_iter().map(prepare).collect()
}

fn services(file: &Value) -> impl Iterator<Item = (&String, &Value)> {
    file["services"].as_object().into_iter().flatten()
}

/// A service's TCP ports, as (published port, machine port).
fn tcp_ports(service: &Value) -> impl Iterator<Item = (u16, u64)> {
    let ports = service["ports"].as_array().into_iter().flatten().filter(|port| port["protocol"] == "tcp");
    ports.filter_map(|port| Some((port["published"].as_str()?.parse().ok()?, port["target"].as_u64()?)))
}

/// Imports one stub image under every image name in the compose files, including images that they would build.
fn import_stub_images(cluster: &Cluster, files: &[(PathBuf, Value)]) {
    let path = |name: &str| cluster.path(name).display().to_string();
    let (base, layout, archive) = (path("base.tar"), path("layout"), path("all.tar"));
    let all = || files.iter().flat_map(|(_, file)| services(file).map(move |(key, service)| (file, key, service)));
    let ports: BTreeSet<String> =
        all().flat_map(|(.., service)| tcp_ports(service)).map(|(_, port)| port.to_string()).collect();
    let server = STUB_SERVER.replace("PORTS", &ports.into_iter().collect::<Vec<_>>().join(" "));
    let names: BTreeSet<&str> = all().filter_map(|(.., service)| service["image"].as_str()).collect();

    // The image has only Perl, like a distroless image. Copying directories into volumes must still work.
    cluster.cli(0, &["image", "from-host", "perl", "/usr/bin/perl"]).ok();
    cluster.cli(0, &["image", "export", "perl", &base]).ok();
    let copy = |args: &[&str]| cluster.run_on(0, "skopeo", &[&["--insecure-policy", "copy"][..], args].concat()).ok();
    let (from, image) = (format!("oci-archive:{base}"), format!("{layout}:1"));
    let to = format!("oci:{image}");
    copy(&[from.as_str(), to.as_str()]);
    let entry = ["/usr/bin/perl", "-e", server.as_str(), "--"].map(|word| format!("--config.entrypoint={word}"));
    let entry = entry.iter().map(String::as_str);
    cluster
        .run_on(0, "umoci", &["config", "--image", image.as_str()].into_iter().chain(entry).collect::<Vec<_>>())
        .ok();
    let tag = |name: &&str| format!("--additional-tag={name}{}", if name.contains(':') { "" } else { ":latest" });
    let tags: Vec<String> = names.iter().map(tag).collect();
    let (from, to) = (to, format!("docker-archive:{archive}:stand-in:1"));
    copy(&tags.iter().map(String::as_str).chain([from.as_str(), to.as_str()]).collect::<Vec<_>>());

    for name in names {
        cluster.cli(0, &["image", "import", &archive, "--image", name]).ok();
    }
    for (file, key, _) in all().filter(|(.., service)| service["image"].is_null()) {
        let name = format!("{}-{key}", file["name"].as_str().expect("a name"));
        cluster.cli(0, &["image", "import", &archive, "--name", &name]).ok();
    }
}

/// Waits until a node's published port reaches a machine of the service, which responds with its host name.
fn wait_reachable(cluster: &Cluster, at: usize, (key, service): (&str, &Value), (published, port): (u16, u64)) {
    let host = service["hostname"].as_str().map_or_else(|| format!("-{key}-1"), str::to_owned);
    let address = SocketAddr::new(cluster.lab.host(at).address, published);
    let fetch = || -> io::Result<String> {
        let mut response = String::new();
        let mut stream = TcpStream::connect_timeout(&address, scaled(Duration::from_secs(2)))?;
        stream.set_read_timeout(Some(scaled(Duration::from_secs(6))))?;
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    let responds = || fetch().is_ok_and(|response| response.ends_with(&format!("{host} {port}\n"))).then_some(());
    cluster.in_network(None, || poll::until(&format!("{key} responds at {address}"), responds));
}

fn check_up_and_down(cluster: &Cluster, folder: &Path, file: &Value) {
    let up = |at: usize| cli_in(cluster, at, folder, &["up"]);
    if let Some((_, message)) = UNSUPPORTED.iter().find(|(name, _)| folder.ends_with(name)) {
        return up(0).expect(2, &[*message, "nothing was changed"]);
    }
    up(0).ok();
    for (key, service) in services(file) {
        tcp_ports(service).for_each(|port| wait_reachable(cluster, 1, (key, service), port));
    }
    let again = up(2).ok().stderr;
    assert_eq!(again.matches(" unchanged\n").count(), services(file).count(), "{again}");
    cli_in(cluster, 0, folder, &["down", "--volumes", "--yes"]).ok();
    for kind in ["service", "machine", "network", "volume"] {
        assert_eq!(cluster.cli(0, &[kind, "list", "-o", "name"]).ok().stdout, "", "{}", folder.display());
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn project_follows_its_compose_file() {
    let cluster = &Cluster::with_image(3, "apps");
    check_updates(cluster);
    check_errors(cluster);
}

#[test]
#[ignore = "needs root and namespaces"]
fn public_files_deploy_and_tear_down() {
    let cluster = &Cluster::new(3, "public");
    let files = prepare_public_files(cluster);
    import_stub_images(cluster, &files);
    for (folder, file) in &files {
        check_up_and_down(cluster, folder, file);
    }
}
