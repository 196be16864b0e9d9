//! Large key-value entries, imports of keys, and stores that apps share.
#![expect(clippy::disallowed_methods, reason = "writes projects, values and backups")]

use std::fs;
use std::io::Write;
use std::process::Stdio;

use smartnode_tests::sites::{AMS, FRA, TwoSites};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll, wrangler};

const VALUE_BYTES_MAX: usize = 25 << 20;
const WORKER: &str = "export default { async fetch(request, { DATA }) {
  const key = new URL(request.url).pathname.slice(1);
  if (request.method === 'GET') return new Response(await DATA.get(key, 'stream'));
  return DATA.put(key, request.body).then(() => new Response('stored'), (error) => new Response(error.message));
} };";

/// Text in which a misplaced part would be noticed.
fn value(seed: usize, bytes: usize) -> String {
    let mut text: String = (0..=bytes / 1_000).map(|at| format!("{seed}:{at:0997}\n")).collect();
    text.truncate(bytes);
    text
}

/// Runs a command in which `@NAME` is a path in the test's directory.
fn run(cluster: &Cluster, at: usize, line: &str) -> CommandOutput {
    cluster.cli(at, &words(&line.replace('@', &cluster.path("").display().to_string())))
}

fn put(cluster: &Cluster, at: usize, arguments: &str, value: &str) -> CommandOutput {
    fs::write(cluster.path("value"), value).unwrap();
    let mut command = cluster.client(at, &words(&format!("app kv put {arguments}")));
    CommandOutput::from_output(&command.stdin(fs::File::open(cluster.path("value")).unwrap()).output().unwrap())
}

fn wait_value(cluster: &Cluster, at: usize, arguments: &str, expected: &str) {
    let get = || run(cluster, at, &format!("app kv get {arguments}"));
    let matches = || (get().stdout == expected).then_some(());
    poll::until_or(matches, || format!("{arguments} has another value: {}", get().stderr));
}

/// Sends a request to an app: a PUT if there is a body.
fn request(cluster: &Cluster, port: u16, key: &str, body: Option<&str>) -> String {
    let (url, file) = (format!("http://{}:{port}/{key}", cluster.lab.host(0).address), cluster.path("body"));
    let mut arguments = vec!["-s", "--noproxy", "*", "-H", "Expect:", &url];
    if let Some(body) = body {
        fs::write(&file, body).unwrap();
        arguments.extend(["--upload-file", file.to_str().unwrap()]);
    }
    cluster.run_on(0, "curl", &arguments).stdout
}

/// Deploys an app that binds the namespace with the id `shared` under the name `binding`.
fn deploy(cluster: &Cluster, name: &str, binding: &str, flags: &str) {
    let directory = cluster.path(name);
    fs::create_dir_all(&directory).unwrap();
    let namespaces = format!("kv_namespaces = [{{ binding = '{binding}', id = 'shared' }}]");
    let config = format!("name = '{name}'\nmain = 'main.js'\ncompatibility_date = '2025-06-01'\n{namespaces}");
    fs::write(directory.join("wrangler.toml"), config).unwrap();
    fs::write(directory.join("main.js"), WORKER.replace("DATA", binding)).unwrap();
    wrangler::deploy(cluster, &directory, &words(&format!("--instances 1 --stable-for 0s {flags}"))).ok();
}

fn protect(cluster: &Cluster, app: &str) {
    fs::create_dir(cluster.path("target")).unwrap();
    run(cluster, 0, "volume backups key @key").ok();
    run(cluster, 0, "protect target set nightly --to @target --key @key --every 1d").ok();
    run(cluster, 0, &format!("protect set {app} --backup nightly")).ok();
    let backups = || run(cluster, 0, &format!("protect backups {app} -o name")).ok().stdout;
    poll::until_true("the first backup completes", || !backups().is_empty());
}

#[test]
#[ignore = "needs root and namespaces"]
fn the_largest_value_passes_through_a_worker_and_reaches_every_replica() {
    let mut cluster = Cluster::with_first_node(3, "kvlarge");
    let voter = cluster.create_token(1);
    cluster.join(1, &voter);
    let worker = cluster.run_ok("token create --role worker -o json").json();
    cluster.join(2, worker["token"].as_str().unwrap());
    cluster.wait_alive(0, 3);
    wrangler::install_engine(&cluster);
    for node in ["n1", "n2"] {
        cluster.run_ok(&format!("node cordon {node}"));
    }
    deploy(&cluster, "files", "KV", "--port 8284 --body 30MiB");
    let (first, second) = (value(1, VALUE_BYTES_MAX), value(2, VALUE_BYTES_MAX));
    poll::until_true("the app serves", || request(&cluster, 8284, "small", Some("small")) == "stored");
    assert_eq!(request(&cluster, 8284, "large", Some(&first)), "stored");
    assert!(request(&cluster, 8284, "large", None) == first);
    let refused = request(&cluster, 8284, "large", Some(&format!("{first}x")));
    assert!(refused.contains("413") && refused.contains("26214400"), "{refused}");
    for at in [0, 1] {
        wait_value(&cluster, at, "files large", &first);
    }

    cluster.kill_daemon(1);
    put(&cluster, 0, "files large", &second).ok();
    cluster.start_and_wait(1);
    wait_value(&cluster, 1, "files large", &second);
    put(&cluster, 0, "files large", &format!("{first}x")).expect(2, &["25 MiB"]);
    run(&cluster, 1, "app kv delete files large").ok();
    poll::until_true("the app sees the deletion", || request(&cluster, 8284, "large", None).is_empty());
}

fn interrupted_import_changes_nothing(cluster: &Cluster) {
    let mut command = cluster.client(0, &words("app kv import notes --file -"));
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    write!(input, r#"[{{"key":"small","value":"imported"}}"#).unwrap();
    // Far more than all buffers hold, so the node has staged the first entries when this returns.
    for at in 0..12 {
        write!(input, r#",{{"key":"filler{at}","value":"{}"}}"#, "x".repeat(1 << 20)).unwrap();
    }
    child.kill().unwrap();
    child.wait().unwrap();
    fs::write(cluster.path("bad.json"), "[{\"key\":\"small\",\"value\":\"imported\"},\n{\"key\":\"b\"}]").unwrap();
    run(cluster, 0, "app kv import notes --file @bad.json").expect(2, &["line 2", "nothing was written"]);
    assert_eq!(run(cluster, 0, "app kv list notes -o name").ok().stdout, "large\nsmall\n");
    assert_eq!(run(cluster, 0, "app kv get notes small").ok().stdout, "before");
}

#[test]
#[ignore = "needs root and namespaces"]
fn large_values_survive_imports_backups_and_restores() {
    let cluster = &Cluster::new(1, "kvdata");
    run(cluster, 0, "app init @notes").ok();
    run(cluster, 0, "app deploy @notes --instances 1 --stable-for 0s").ok();
    let large = value(1, VALUE_BYTES_MAX);
    put(cluster, 0, "notes large", &large).ok();
    put(cluster, 0, "notes small", "before").ok();
    interrupted_import_changes_nothing(cluster);

    run(cluster, 0, "app kv export notes --to @keys.json").expect(0, &["exported 2 keys"]);
    protect(cluster, "notes");
    fs::create_dir(cluster.path("cluster")).unwrap();
    run(cluster, 0, "backup --to @cluster --key @key --images=none").ok();
    for restore in [
        "app kv import notes --file @keys.json",
        "app kv restore notes --from @cluster --key @key --replace --yes",
        "protect restore notes --key @key --yes",
    ] {
        put(cluster, 0, "notes large", &value(2, 2 << 20)).ok();
        run(cluster, 0, restore).ok();
        assert!(run(cluster, 0, "app kv get notes large").ok().stdout == large, "{restore}");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn sites_merge_large_values_in_both_directions() {
    let sites = TwoSites::linked(2, "kvsites");
    sites.run_ok(&format!("app init {}", sites.path("notes").display()));
    run(&sites, FRA, "app deploy @notes --instances 1 --sites local,ams --shared-kv --stable-for 0s").ok();
    for (from, to) in [(FRA, AMS), (AMS, FRA)] {
        // Larger than any other message between sites.
        let (arguments, value) = (format!("notes from-{from}"), value(from, 5 << 20));
        poll::until_true("the site has the app", || put(&sites, from, &arguments, &value).code == 0);
        wait_value(&sites, to, &arguments, &value);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_shared_store_is_in_each_backup_and_a_restored_copy_has_its_own() {
    let cluster = &Cluster::new(1, "kvshared");
    deploy(cluster, "api", "USERS", "--port 8284 --engine quickjs");
    deploy(cluster, "cron", "ACCOUNTS", "--port 8285 --engine quickjs");
    poll::until_true("api writes", || request(cluster, 8284, "ann", Some("backed up")) == "stored");
    poll::until_true("cron reads", || request(cluster, 8285, "ann", None) == "backed up");
    assert_eq!(run(cluster, 0, "app kv get cron ann --namespace ACCOUNTS").ok().stdout, "backed up");
    protect(cluster, "cron");

    run(cluster, 0, "app kv put api ann current --namespace USERS").ok();
    run(cluster, 0, "protect restore cron --key @key --yes").expect(0, &["is skipped, because others use it"]);
    run(cluster, 0, "protect restore cron --key @key --yes --to old").ok();
    run(cluster, 0, "service update old --publish 8286:8080").ok();
    poll::until_true("the copy reads its own store", || request(cluster, 8286, "ann", None) == "backed up");
    assert_eq!(request(cluster, 8286, "ann", Some("copy")), "stored");
    assert_eq!(run(cluster, 0, "app kv get old ann --namespace ACCOUNTS").ok().stdout, "copy");
    poll::until_true("the original is unchanged", || request(cluster, 8285, "ann", None) == "current");
}
