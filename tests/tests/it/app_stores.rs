//! KV namespaces, databases, buckets and queues belong to the tenant, and apps bind them by their ids.
#![expect(clippy::disallowed_methods, reason = "writes the projects")]

use std::path::PathBuf;
use std::{fs, thread};

use serde_json::Value;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll, wrangler};

/// Serves `/OPERATION/BINDING/ARGUMENT`, and writes each message that it consumes to `env.DB`.
const MAIN: &str = "import { DurableObject, WorkerEntrypoint } from 'cloudflare:workers';
export class First extends DurableObject {}
export class Second extends DurableObject {}
export class Calls extends WorkerEntrypoint { echo(text) { return text; } }
const operations = {
  insert: (db, text) => db.prepare('INSERT INTO notes VALUES (?)').bind(text).run().then(() => 'ok'),
  count: (db, text) => db.prepare('SELECT count(*) AS n FROM notes WHERE text = ?').bind(text).first('n'),
  put: (store, text) => store.put('key', text).then(() => 'ok'),
  async upload(bucket) {
    const { readable, writable } = new FixedLengthStream(2);
    const writer = writable.getWriter();
    const byte = () => writer.write(new Uint8Array(1));
    await Promise.all([bucket.put('slow', readable), byte().then(() => scheduler.wait(500)).then(byte).then(() => writer.close())]);
    return 'ok';
  },
  get: (store) => store.get('key').then((value) => value?.text?.() ?? value),
  send: (queue, text) => queue.send(text).then(() => 'ok'),
  call: (service, text) => service.echo(text),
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
    for (const message of batch.messages) await operations.insert(env.DB, message.body);
  },
  scheduled() {},
};";
const DATABASE: &str = "d1_databases = [{ binding = 'DB', database_name = 'shop', database_id = 'd1' }]";
const API: &str = "kv_namespaces = [{ binding = 'CACHE', id = 'k1' }]
r2_buckets = [{ binding = 'FILES', bucket_name = 'files' }]
triggers.crons = ['0 3 1 1 *']";
const MAILER: &str = "queues.consumers = [{ queue = 'jobs', max_batch_timeout = 0 }]";
const WEB: &str = "d1_databases = [{ binding = 'MAIN', database_name = 'shop', database_id = 'd1' }]
kv_namespaces = [{ binding = 'PAGES', id = 'k1' }]
r2_buckets = [{ binding = 'UPLOADS', bucket_name = 'files' }]
queues.producers = [{ binding = 'JOBS', queue = 'jobs' }]
services = [{ binding = 'API', service = 'api', entrypoint = 'Calls' }]";
const PORTS: [(&str, u16); 5] = [("api", 8091), ("mailer", 8092), ("web", 8093), ("test", 8094), ("notes", 8095)];

struct Account(Cluster);

impl Account {
    fn new(nodes: usize, tag: &str) -> Self {
        let cluster = Cluster::with_ingress(nodes, tag);
        wrangler::install_engine(&cluster);
        Account(cluster)
    }

    fn write(&self, app: &str, bindings: &[&str]) -> PathBuf {
        let project = self.0.path(app);
        fs::create_dir_all(project.join("migrations")).unwrap();
        let head = format!("name = '{app}'\nmain = 'main.js'\ncompatibility_date = '2025-06-01'\n");
        fs::write(project.join("wrangler.toml"), head + &bindings.join("\n")).unwrap();
        fs::write(project.join("main.js"), MAIN).unwrap();
        let migration = "CREATE TABLE notes (text); INSERT INTO notes VALUES ('migrated');";
        fs::write(project.join("migrations/0001_notes.sql"), migration).unwrap();
        project
    }

    fn redeploy(&self, app: &str, flags: &str) -> CommandOutput {
        let period = if flags.contains("--preview") { "" } else { "--stable-for 0s" };
        wrangler::deploy(&self.0, &self.0.path(app), &words(&format!("{period} {flags}")))
    }

    fn deploy(&self, app: &str, bindings: &[&str], flags: &str) -> CommandOutput {
        self.write(app, bindings);
        self.redeploy(app, &format!("--port {} {flags}", port_of(app)))
    }

    fn get_at(&self, port: u16, host: &str, path: &str) -> String {
        let url = format!("http://{}:{port}/{path}", self.0.lab.host(0).address);
        self.0.run_on(0, "curl", &["-s", "--noproxy", "*", "-H", &format!("Host: {host}"), &url]).stdout
    }

    fn get(&self, app: &str, path: &str) -> String {
        self.get_at(port_of(app), app, path)
    }

    fn wait(&self, app: &str, path: &str, expected: &str) {
        let describe =
            || format!("{app}/{path}: {:?}; {:?}", self.get(app, path), self.0.run(&format!("app logs {app}")));
        poll::until_or(|| (self.get(app, path) == expected).then_some(()), describe);
    }

    /// Sends a request once, after the app has started to respond.
    fn expect(&self, app: &str, path: &str, expected: &str) {
        poll::until_true("the app responds", || self.get(app, "").starts_with("failed"));
        assert_eq!(self.get(app, path), expected, "{app}/{path}");
    }

    fn inspect(&self, app: &str) -> Value {
        self.0.run_ok(&format!("app inspect {app} -o json")).json()
    }

    fn has_service(&self, name: &str) -> bool {
        self.0.run_ok("service list -o name").stdout.lines().any(|service| service == name)
    }

    /// Makes a change to `api` while `web` uses it. No call may fail, be lost or be repeated.
    fn without_interruption(&self, tag: &str, change: impl FnOnce() -> CommandOutput + Send) -> CommandOutput {
        let mut rounds = 0;
        let output = thread::scope(|scope| {
            let change = scope.spawn(change);
            while !change.is_finished() {
                assert_eq!(self.get("web", &format!("insert/MAIN/{tag}")), "ok");
                assert_eq!(self.get("web", &format!("send/JOBS/{tag}-job")), "ok");
                // Keeps a call open for most of the time.
                assert_eq!(self.get("web", "upload/UPLOADS"), "ok");
                if tag == "update" {
                    assert_eq!(self.get("web", "call/API/echo"), "echo");
                }
                rounds += 1;
            }
            change.join().unwrap().ok()
        });
        self.expect("web", &format!("count/MAIN/{tag}"), &rounds.to_string());
        self.wait("web", &format!("count/MAIN/{tag}-job"), &rounds.to_string());
        output
    }
}

fn port_of(app: &str) -> u16 {
    PORTS.into_iter().find(|(name, _)| *name == app).unwrap().1
}

fn three_apps_share_their_stores(account: &Account) {
    account.deploy("api", &[DATABASE, API], "").ok();
    account.deploy("mailer", &[DATABASE, MAILER], "").expect(0, &["database shop (env.DB) is shared"]);
    account.deploy("web", &[WEB], "").expect(0, &["(env.PAGES) is shared", "(env.UPLOADS) is shared"]);
    assert!(account.inspect("web")["volume"].is_null() && !account.has_service("api-stores"));
    account.expect("web", "count/MAIN/migrated", "1");
    for (writer, reader) in [("PAGES", "CACHE"), ("UPLOADS", "FILES")] {
        account.expect("web", &format!("put/{writer}/from-web"), "ok");
        account.wait("api", &format!("get/{reader}"), "from-web");
        account.expect("api", &format!("put/{reader}/from-api"), "ok");
        account.wait("web", &format!("get/{writer}"), "from-api");
    }
    account.expect("web", "send/JOBS/first", "ok");
    account.wait("api", "count/DB/first", "1");
}

fn commands_follow_a_binding_to_its_home(account: &Account) {
    let run = |line: &str| account.0.run_ok(line).stdout;
    assert!(run("app db export web").contains("'first'") && run("app db export web") == run("app db export mailer"));
    account.0.run("app db migrate web").expect(0, &["no pending migrations"]);
    assert_eq!(run("app r2 get web key"), "from-api");
    assert_eq!(run("app kv get web key --namespace PAGES").trim(), "from-api");
    assert!(run("app kv export web").contains("from-api"), "the only namespace is not the default");
    account.0.run("app kv put mailer key value").expect(3, &["app mailer has no KV namespace"]);
}

fn queue_accepts_messages_while_its_consumer_is_down(account: &Account) {
    account.0.run_ok("service scale mailer=0");
    poll::until_true("the consumer has stopped", || account.get("mailer", "").is_empty());
    account.expect("web", "send/JOBS/waiting", "ok");
    account.redeploy("mailer", "--instances 2").ok();
    account.wait("api", "count/DB/waiting", "1");
    account.redeploy("mailer", "--instances 0..2").expect(2, &["it consumes a queue"]);
}

fn home_changes_its_instance_count(account: &Account) {
    account.without_interruption("update", || account.redeploy("api", ""));
    account.without_interruption("grow", || account.redeploy("api", "--instances 2"));
    let app = account.inspect("api");
    assert!(app["ready"] == 2 && app["stores_service"] == "api-stores" && app["volume"] == "api-db", "{app}");
    assert!(account.has_service("api-cron-3-1"), "the schedule has no job");
    account.expect("api", "count/DB/first", "1");
    assert_eq!(account.0.run_ok("app r2 get api key").stdout, "from-api");

    account.without_interruption("shrink", || account.redeploy("api", "--instances 1"));
    assert!(!account.has_service("api-stores") && !account.has_service("api-cron-3-1"));
    assert_eq!(account.inspect("api")["schedules"][0], "0 3 1 1 *");
}

fn stores_outlive_their_home(account: &Account) {
    let deletion = account.without_interruption("delete", || account.0.run("app delete api --yes"));
    deletion.expect(0, &["will fail: web", "api-stores keeps serving", "mailer, web"]);
    assert!(!deletion.stderr.contains("to delete"), "it suggests deleting data that is in use: {deletion:?}");
    commands_follow_a_binding_to_its_home(account);
    account.deploy("api", &[&DATABASE.replace("'DB'", "'SHOP'"), &API.replace("CACHE", "OTHER")], "").ok();
    account.expect("api", "count/SHOP/first", "1");
    account.wait("api", "get/OTHER", "from-api");
    account.expect("web", "count/MAIN/first", "1");
    assert!(!account.has_service("api-stores"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn apps_share_stores_through_updates_and_deletions() {
    let account = Account::new(2, "stores");
    three_apps_share_their_stores(&account);
    commands_follow_a_binding_to_its_home(&account);
    queue_accepts_messages_while_its_consumer_is_down(&account);
    home_changes_its_instance_count(&account);
    stores_outlive_their_home(&account);
}

const RENAMED: &str = "d1_databases = [{ binding = 'MAIN', database_name = 'shop', database_id = 'd1' }]
kv_namespaces = [{ binding = 'A', id = 'k1' }, { binding = 'B', id = 'k1' }]";

fn renamed_bindings_keep_their_data(account: &Account) {
    let without_ids =
        ["d1_databases = [{ binding = 'NOTES' }]", "kv_namespaces = [{ binding = 'CACHE', id = '<ID>' }]"];
    account.deploy("notes", &without_ids, "").ok();
    account.expect("notes", "insert/NOTES/kept", "ok");
    account.expect("notes", "put/CACHE/kept", "ok");
    account.deploy("notes", &[RENAMED], "").expect(5, &["(env.NOTES)", "--unbind CACHE --unbind NOTES"]);
    let with_ids = [&DATABASE.replace("'DB'", "'NOTES'"), "kv_namespaces = [{ binding = 'CACHE', id = 'k1' }]"];
    account.deploy("notes", &with_ids, "").ok();
    account.deploy("notes", &[RENAMED], "").ok();
    for (path, expected) in [("count/MAIN/kept", "1"), ("get/A", "kept"), ("get/B", "kept")] {
        account.expect("notes", path, expected);
    }
    assert!(account.0.run_ok("app db export notes").stdout.contains("'kept'"));

    let other = RENAMED.replace("'d1'", "'d2'");
    account.deploy("notes", &[&other], "").expect(5, &["database shop (env.MAIN)"]);
    account.redeploy("notes", "--unbind MAIN").ok();
    account.expect("notes", "count/MAIN/kept", "0");
    account.0.run_ok("app rollback notes --to 1");
    account.expect("notes", "count/NOTES/kept", "1");
    account.deploy("notes", &[RENAMED], "").ok();
    account.expect("notes", "count/MAIN/kept", "1");
}

fn preview_uses_the_stores_of_its_app(account: &Account) {
    let url = account.redeploy("notes", "--preview").ok().stdout;
    let port = url.trim().rsplit(':').next().unwrap().parse().unwrap();
    poll::until_true("the preview responds", || account.get_at(port, "notes", "count/MAIN/kept") == "1");
    assert_eq!(account.get_at(port, "notes", "insert/MAIN/previewed"), "ok");
    account.expect("notes", "count/MAIN/previewed", "1");

    account.redeploy("notes", "--instances 0..2 --port none --domain notes.test").ok();
    poll::until_true("the domain responds", || account.get_at(80, "notes.test", "count/MAIN/previewed") == "1");
    let app = account.0.run_ok("app inspect notes -o json").json();
    assert!(app["previews"][0]["version"].is_u64() && app["previews"][0]["port"].is_null(), "{app}");
}

fn edited_class_migration_is_refused(account: &Account) {
    let objects = |class: &str, more: &str| {
        let binding = format!("durable_objects.bindings = [{{ name = 'ROOMS', class_name = '{class}' }}]");
        format!("{binding}\nmigrations = [{{ tag = 'v1', new_sqlite_classes = ['{class}'] }}, {more}]")
    };
    account.deploy("test", &[RENAMED, &objects("First", "")], "--private-stores").ok();
    account.expect("test", "count/MAIN/kept", "0");
    account.expect("test", "get/A", "null");
    account.redeploy("test", "--instances 2").expect(2, &["has Durable Objects"]);
    account.deploy("test", &[RENAMED, &objects("Second", "")], "").expect(5, &["class First", "renamed_classes"]);
    account.deploy("test", &[RENAMED, &objects("Second", "{ tag = 'v2', deleted_classes = ['First'] }")], "").ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn data_stays_bound_unless_a_deployment_names_it() {
    let account = Account::new(1, "unbind");
    renamed_bindings_keep_their_data(&account);
    preview_uses_the_stores_of_its_app(&account);
    edited_class_migration_is_refused(&account);
}
