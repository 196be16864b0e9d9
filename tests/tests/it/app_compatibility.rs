//! Shared stores with clients of version 0.6, in copies of an app, and while a queue's consumer is down.
#![expect(clippy::disallowed_methods, reason = "writes the projects")]

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll, wrangler};

use crate::releases::{RELEASE_0_6, release_binary};

/// Serves `/OPERATION/BINDING/ARGUMENT`, and writes each message to `env.DB` with the variable `WHO` appended.
const MAIN: &str = "const operations = {
  insert: (db, text) => db.prepare('INSERT INTO notes VALUES (?)').bind(text).run().then(() => 'ok'),
  count: (db, text) => db.prepare('SELECT count(*) AS n FROM notes WHERE text = ?').bind(text).first('n'),
  put: (store, text) => store.put('key', text).then(() => 'ok'),
  get: (store) => store.get('key'),
  send: (queue, text) => queue.send(text).then(() => 'ok'),
};
export default {
  async fetch(request, env) {
    const [operation, binding, argument] = new URL(request.url).pathname.slice(1).split('/');
    try {
      return new Response(String(await operations[operation](env[binding], argument)));
    } catch (error) {
      return new Response(`failed: ${error.message}`);
    }
  },
  async queue(batch, env) {
    for (const message of batch.messages) await operations.insert(env.DB, message.body + (env.WHO ?? ''));
  },
};";
const DATABASE: &str = "d1_databases = [{ binding = 'DB', database_name = 'shop', database_id = 'd1' }]";
const CACHE: &str = "kv_namespaces = [{ binding = 'CACHE', id = 'k1' }]";
const PRODUCER: &str = "queues.producers = [{ binding = 'JOBS', queue = 'jobs' }]";
const CONSUMER: &str = "queues.consumers = [{ queue = 'jobs', max_batch_timeout = 0 }]";

fn write(cluster: &Cluster, name: &str, bindings: &[&str]) -> PathBuf {
    let project = cluster.path(name);
    fs::create_dir_all(project.join("migrations")).unwrap();
    let head = format!("name = '{name}'\nmain = 'main.js'\ncompatibility_date = '2025-06-01'\n");
    fs::write(project.join("wrangler.toml"), head + &bindings.join("\n")).unwrap();
    fs::write(project.join("main.js"), MAIN).unwrap();
    fs::write(project.join("migrations/0001_notes.sql"), "CREATE TABLE notes (text);").unwrap();
    project
}

fn deploy(cluster: &Cluster, name: &str, bindings: &[&str], flags: &str) -> CommandOutput {
    wrangler::deploy(cluster, &write(cluster, name, bindings), &words(&format!("--stable-for 0s {flags}")))
}

fn get(cluster: &Cluster, port: u16, path: &str) -> String {
    let url = format!("http://{}:{port}/{path}", cluster.lab.host(0).address);
    cluster.run_on(0, "curl", &["-s", "--noproxy", "*", &url]).stdout
}

/// Sends a request once, after the app has started to respond.
fn request(cluster: &Cluster, port: u16, path: &str) -> String {
    poll::until_true("the app responds", || get(cluster, port, "").starts_with("failed"));
    get(cluster, port, path)
}

fn wait(cluster: &Cluster, port: u16, path: &str, expected: &str) {
    let matches = || (get(cluster, port, path) == expected).then_some(());
    poll::until_or(matches, || format!("{port}/{path}: {:?}", get(cluster, port, path)));
}

/// An instance that is stopping has no port any more, but still consumes.
fn stop(cluster: &Cluster, app: &str) {
    cluster.run_ok(&format!("service scale {app}=0"));
    let is_instance = |machine: &str| machine.rsplit_once('-').is_some_and(|(service, _)| service == app);
    poll::until_true("the app has stopped", || !cluster.run_ok("machine list -o name").stdout.lines().any(is_instance));
}

fn has_service(cluster: &Cluster, name: &str) -> bool {
    cluster.run_ok("service list -o name").stdout.lines().any(|service| service == name)
}

fn with_engine(tag: &str) -> Cluster {
    let cluster = Cluster::new(1, tag);
    wrangler::install_engine(&cluster);
    cluster
}

#[test]
#[ignore = "needs root and namespaces"]
fn client_of_0_6_deploys_and_cannot_leave_data_unbound() {
    let cluster = &with_engine("oldclient");
    let old = release_binary(cluster, RELEASE_0_6);
    let deploy_old = |name: &str, bindings: &[&str], flags: &str| {
        let mut command = cluster.lab.command_on(0, &old);
        command.env("SMARTNODE_ADMIN", format!("unix:{}", cluster.lab.host(0).admin_socket().display()));
        command.args(words(&format!("app deploy --timeout 5m --stable-for 0s {flags}")));
        command.current_dir(write(cluster, name, bindings)).env(wrangler::BINARY_VAR, wrangler::workerd());
        CommandOutput::from_output(&command.stdin(Stdio::null()).output().unwrap())
    };
    deploy_old("shop", &[DATABASE, CACHE], "--port 8091").ok();
    assert_eq!([request(cluster, 8091, "insert/DB/kept"), request(cluster, 8091, "put/CACHE/kept")], ["ok", "ok"]);

    deploy(cluster, "shop", &[DATABASE], "").expect(5, &["--unbind CACHE"]);
    deploy_old("shop", &[DATABASE], "").expect(5, &["--unbind CACHE"]);
    deploy_old("shop", &[DATABASE], "--unbind CACHE").ok();
    cluster.run_ok("app rollback shop");
    wait(cluster, 8091, "get/CACHE", "kept");

    deploy_old("mailer", &[CONSUMER], "--port 8093").ok();
    deploy_old("web", &[PRODUCER], "--port 8094").ok();
    deploy(cluster, "mailer", &[], "--engine quickjs").expect(5, &["only workerd can serve"]);
    deploy_old("mailer", &[], "--engine quickjs").expect(5, &["only workerd can serve"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn second_app_of_a_project_has_separate_stores_unless_it_asks() {
    let cluster = &with_engine("namesake");
    deploy(cluster, "shop", &[DATABASE], "--port 8091").ok();
    assert_eq!(request(cluster, 8091, "insert/DB/live"), "ok");
    deploy(cluster, "shop", &[DATABASE], "--name test --port 8092").expect(0, &["separate stores"]);
    assert_eq!(request(cluster, 8092, "count/DB/live"), "0");
    deploy(cluster, "shop", &[DATABASE], "--name test --private-stores=false --unbind DB").ok();
    wait(cluster, 8092, "count/DB/live", "1");
}

fn set_target(cluster: &Cluster) {
    let (key, target) = (cluster.path("key"), cluster.path("target"));
    let (key, target) = (key.display(), target.display());
    fs::create_dir(target.to_string()).unwrap();
    cluster.run_ok(&format!("volume backups key {key}"));
    cluster.run_ok(&format!("protect target set nightly --to {target} --key {key} --every 1d"));
}

fn back_up(cluster: &Cluster, app: &str) {
    cluster.run_ok(&format!("protect set {app} --backup nightly"));
    let backups = || cluster.run_ok(&format!("protect backups {app} -o name")).stdout;
    poll::until_true("the first backup completes", || !backups().is_empty());
}

fn restore(cluster: &Cluster, arguments: &str) -> CommandOutput {
    cluster.run(&format!("protect restore {arguments} --key {} --yes", cluster.path("key").display()))
}

#[test]
#[ignore = "needs root and namespaces"]
fn restored_copy_reports_its_shared_stores_and_takes_no_messages() {
    let (cluster, mailer) = (&with_engine("copystores"), [DATABASE, CACHE, CONSUMER]);
    deploy(cluster, "web", &[DATABASE, CACHE, PRODUCER], "--port 8091").ok();
    deploy(cluster, "mailer", &mailer, "--port 8092").ok();
    assert_eq!(request(cluster, 8092, "put/CACHE/live"), "ok");
    set_target(cluster);
    back_up(cluster, "mailer");
    restore(cluster, "mailer --to copy")
        .expect(0, &["env.DB of copy is still the live database of app web", "copy does not consume queue jobs"]);
    cluster.run_ok("service update copy --publish 8093:8080");

    // The copy is the only running consumer, and has waited longest when the original returns.
    for (text, flags) in [("restored", None), ("deployed", Some("--name copy -e WHO=-copy"))] {
        if let Some(flags) = flags {
            deploy(cluster, "mailer", &mailer, flags).expect(0, &["does not consume queue jobs"]);
        }
        stop(cluster, "mailer");
        assert_eq!(request(cluster, 8093, &format!("put/CACHE/{text}")), "ok");
        assert_eq!(request(cluster, 8091, &format!("send/JOBS/{text}")), "ok");
        deploy(cluster, "mailer", &mailer, "--instances 1 -e WHO=-original").ok();
        wait(cluster, 8091, &format!("count/DB/{text}-original"), "1");
        assert_eq!(request(cluster, 8091, "get/CACHE"), "live");
    }

    deploy(cluster, "mailer", &mailer, "--name copy --unbind DB").ok();
    wait(cluster, 8093, "count/DB/restored-original", "0");
    cluster.run_ok("app rollback copy --to 1");
    wait(cluster, 8093, "count/DB/restored-original", "1");
    assert_eq!(request(cluster, 8093, "get/CACHE"), "deployed");
    deploy(cluster, "mailer", &mailer, "--name copy --private-stores=false").expect(5, &["both consume queue jobs"]);

    back_up(cluster, "web");
    restore(cluster, "mailer --dry-run").expect(0, &["database DB is not restored, because app web has it"]);
    restore(cluster, "web --dry-run").expect(0, &["also changes data of app mailer: database DB, queue jobs"]);
    let deleted = cluster.run_ok("app delete web --yes").stderr;
    assert!(deleted.contains("web-stores keeps serving") && !deleted.contains("volume delete"), "{deleted}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn consumer_keeps_its_queue_available_or_names_the_command() {
    let cluster = &with_engine("queuehome");
    let own = DATABASE.replace("'d1'", "'d2'");
    let sends = "queues.producers = [{ binding = 'AGAIN', queue = 'jobs' }]";
    let command = "smartnode app deploy --name mailer --instances 1..2";
    deploy(cluster, "mailer", &[&own, CONSUMER, sends], "--port 8092").ok();
    deploy(cluster, "web", &[DATABASE, PRODUCER], "--port 8091").expect(0, &[command]);
    deploy(cluster, "mailer", &[&own, CONSUMER, sends], "").expect(0, &["queue jobs accepts no messages", command]);
    assert!(!has_service(cluster, "mailer-stores"));

    deploy(cluster, "mailer", &[DATABASE, CONSUMER, sends], "--unbind DB").expect(0, &["new service mailer-stores"]);
    stop(cluster, "mailer");
    assert_eq!(request(cluster, 8091, "send/JOBS/waiting"), "ok");
    cluster.run_ok("service scale mailer=1");
    wait(cluster, 8091, "count/DB/waiting", "1");
}

#[test]
#[ignore = "needs root and namespaces"]
fn replication_is_set_at_the_home_and_reported_to_its_users() {
    let cluster = &mut Cluster::with_hosts(3, "homesync");
    fs::write(cluster.path("smartnode.toml"), "unprotected_sync_volumes = true\n").unwrap();
    cluster.form();
    wrangler::install_engine(cluster);
    deploy(cluster, "api", &[DATABASE], "--port 8091 --instances 1..2").ok();
    deploy(cluster, "web", &[DATABASE], "--port 8092").expect(0, &["stores in app api, volume api-db is copied"]);
    let refused = deploy(cluster, "web", &[DATABASE], "--replication sync");
    assert!(refused.code != 0 && refused.stderr.contains("the apps that have its stores: api"), "{refused:?}");
    assert_eq!(request(cluster, 8092, "insert/DB/kept"), "ok");
    deploy(cluster, "api", &[DATABASE], "--replication sync").expect(0, &["volume api-db is synchronous"]);
    assert_eq!(request(cluster, 8092, "count/DB/kept"), "1");
}
