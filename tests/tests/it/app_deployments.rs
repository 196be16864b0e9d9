//! A deployment of a Workers project does all that the project declares, or is refused before any change.
#![expect(clippy::disallowed_methods, reason = "writes the projects")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use smartnode_tests::tenants::words;
use smartnode_tests::wrangler::{self, replace_in_file};
use smartnode_tests::{Cluster, CommandOutput, poll};

const PLAIN: &str = "export default { fetch: () => new Response('plain'), scheduled() {} };";
/// Needs a secret to start, and responds with that secret and the number of requests so far.
const COUNTER: &str = "import { DurableObject, env } from 'cloudflare:workers';
if (!env.KEY) throw new Error('no key');
export class First extends DurableObject {
  async add() {
    const count = ((await this.ctx.storage.get('count')) ?? 0) + 1;
    await this.ctx.storage.put('count', count);
    return count;
  }
}
export default { fetch: async (_, env) => new Response(`${env.KEY} ${await env.COUNTERS.getByName('a').add()}`) };";

fn write_project(cluster: &Cluster, directory: &str, toml: &str, main: &str) -> PathBuf {
    let project = cluster.path(directory);
    fs::create_dir_all(&project).unwrap();
    let toml = format!("main = 'main.js'\ncompatibility_date = '2025-06-01'\n{toml}");
    fs::write(project.join("wrangler.toml"), toml).unwrap();
    fs::write(project.join("main.js"), main).unwrap();
    project
}

fn deploy(cluster: &Cluster, project: &Path, flags: &str) -> CommandOutput {
    wrangler::deploy(cluster, project, &words(&format!("--stable-for 0s {flags}")))
}

fn inspect(cluster: &Cluster, app: &str) -> Value {
    cluster.run_ok(&format!("app inspect {app} -o json")).json()
}

fn new_app_keeps_its_bindings_without_workerd(cluster: &Cluster) {
    let project = write_project(cluster, "files", "r2_buckets = [{ binding = 'FILES', bucket_name = 'files' }]", PLAIN);
    let (mut command, empty) = (cluster.client(0, &words("app deploy")), cluster.path("empty"));
    wrangler::use_offline_npm(command.current_dir(project), &empty).env("npm_config_cache", &empty);
    CommandOutput::from_output(&command.output().unwrap()).expect(1, &["other engines lack env.FILES"]);
    cluster.run("app inspect files").expect(3, &[]);
}

fn deployer_updates_schedules_but_adds_none(cluster: &Cluster) {
    let token = cluster.path("token");
    fs::write(&token, cluster.run_ok("token create --api --role deployer --tenant default").stdout).unwrap();
    fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).unwrap();
    let project = write_project(cluster, "report", "triggers.crons = ['0 3 1 1 *']", PLAIN);
    let as_deployer = |flags: &str| {
        let line = format!("--engine quickjs --token-file {} {flags}", token.display());
        wrangler::deploy(cluster, &project, &words(&line))
    };
    as_deployer("").expect(4, &["`create` permission"]);
    deploy(cluster, &project, "--engine quickjs --port 8090").ok();
    as_deployer("--stable-for 0s").ok();
    let job = cluster.run_ok("service inspect report-cron-1-1 -o json").json();
    assert_eq!(job["spec"]["machine"]["image"], "app-report-2");

    as_deployer("--cron @yearly").expect(4, &["`create` permission"]);
    as_deployer("--cron none").expect(4, &["`delete` permission"]);
    as_deployer("--db").expect(4, &["volume"]);
    as_deployer("--preview").expect(4, &["is not granted"]);
    cluster.run_ok("tenant update default --ports 8180-8189");
    as_deployer("--preview").ok();
    let app = inspect(cluster, "report");
    assert!(app["version"] == 2 && app["previews"][0]["version"] == 3, "{app}");
    cluster.run_ok(&format!("app traffic report 2=100 --token-file {}", token.display()));
    assert!(inspect(cluster, "report")["previews"].is_null());
}

fn project_does_not_replace_an_app_with_its_directorys_name(cluster: &Cluster) {
    let project = write_project(cluster, "api", "name = 'chat'", PLAIN);
    fs::write(cluster.path("plain.js"), PLAIN).unwrap();
    cluster.run_ok(&format!("app deploy {} --name api --port 8091", cluster.path("plain.js").display()));
    deploy(cluster, &project, "--engine quickjs --port 8092").expect(0, &["pass --name api"]);
    assert!(inspect(cluster, "api")["version"] == 1 && inspect(cluster, "chat")["port"] == 8092);
}

fn update_has_all_that_its_file_declares(cluster: &Cluster) {
    let update = |toml: &str, flags: &str| {
        deploy(cluster, &write_project(cluster, "api", &format!("name = 'chat'\n{toml}"), PLAIN), flags)
    };
    let bucket = "r2_buckets = [{ binding = 'FILES', bucket_name = 'files' }]";
    for (toml, flags, cause) in [
        ("", "--wrangler-env staging", "has no environment"),
        ("ai.binding = 'AI'", "", "--without-binding AI"),
        (bucket, "", "would lack env.FILES"),
        ("d1_databases = [{ binding = 'DB' }]", "", "would lack env.DB"),
        ("d1_databases = [{ binding = 'DB', migrations_dir = 'sql' }]", "--db", "--skip-migrations"),
        ("secrets.required = ['KEY']", "", "secrets are not set: KEY"),
        ("triggers.crons = ['0 3 L * *']", "", "cannot run"),
        ("assets.directory = 'public'", "", "the assets directory"),
    ] {
        update(toml, flags).expect(1, &[cause]);
    }
    cluster.run(&format!("app deploy {} --name chat", cluster.path("plain.js").display())).expect(1, &["would lose"]);
    assert_eq!(inspect(cluster, "chat")["version"], 1);
    update(&format!("{bucket}\nsecrets.required = ['KEY']"), "--engine quickjs -e KEY=a").ok();
    update("secrets.required = ['KEY']", "").ok();
}

/// Waits for a response of [`COUNTER`] with this secret, and returns its count.
fn count_with(cluster: &Cluster, secret: &str) -> u64 {
    let url = format!("http://{}:8093/", cluster.lab.host(0).address);
    let response = || cluster.run_on(0, "curl", &["-s", "--noproxy", "*", &url]).stdout;
    poll::until_or(|| response().strip_prefix(secret)?.trim().parse().ok(), response).0
}

fn private_worker_starts_with_its_secrets(cluster: &Cluster) -> PathBuf {
    let toml = "workers_dev = false\ndurable_objects.bindings = [{ name = 'COUNTERS', class_name = 'First' }]";
    let project = write_project(cluster, "counter", &format!("{toml}\nai.binding = 'AI'"), COUNTER);
    let (lines, object) = (project.join("secrets"), project.join("secrets.json"));
    fs::write(lines, "KEY=pa$word\r\nOTHER=1\r\n").unwrap();
    deploy(cluster, &project, "--secrets-file secrets").expect(1, &["pass --without-binding AI"]);
    deploy(cluster, &project, "--secrets-file secrets --without-binding AI")
        .expect(0, &["the app is not published", "volume counter-db is not replicated"]);
    let app = inspect(cluster, "counter");
    assert!(app["port"].is_null() && app["limits"]["cpu_ms"] == 10_000, "{app}");

    replace_in_file(&project.join("wrangler.toml"), "ai.binding = 'AI'", "");
    assert_ne!(deploy(cluster, &project, "--replication sync").code, 0, "one node has no synchronous copy");
    deploy(cluster, &project, "--port 8093 --cpu-time 7s").ok();
    count_with(cluster, "pa$word");

    let set = |secrets: Value| {
        fs::write(&object, secrets.to_string()).unwrap();
        cluster.run(&format!("app secrets set counter --secrets-file {}", object.display()))
    };
    set(json!({ "KEY": "wrong", "not valid": "1" })).expect(2, &["invalid secret name"]);
    set(json!({ "KEY": "second", "MORE": "1", "OTHER": null })).ok();
    count_with(cluster, "second");
    let app = inspect(cluster, "counter");
    assert!(app["version"] == 2 && app["secrets"] == json!(["KEY", "MORE"]), "{app}");
    project
}

fn renamed_class_keeps_its_data_in_a_new_app(cluster: &Cluster, project: &Path) {
    let (file, before) = (project.join("wrangler.toml"), count_with(cluster, "second"));
    replace_in_file(&project.join("main.js"), "First", "Second");
    replace_in_file(&file, "First", "Second");
    let toml = fs::read_to_string(&file).unwrap();
    let rename = "migrations = [{ tag = 'v2', renamed_classes = [{ from = 'First', to = 'Second' }] }]";
    fs::write(&file, format!("{toml}\n{rename}")).unwrap();
    deploy(cluster, project, "--secrets-file secrets").ok();
    assert_eq!(inspect(cluster, "counter")["port"], 8093, "a requested port stays despite workers_dev = false");
    assert!(count_with(cluster, "pa$word") > before);
    assert_eq!(inspect(cluster, "counter")["limits"]["cpu_ms"], 7_000);

    fs::write(&file, toml).unwrap();
    cluster.run_ok("app delete counter --yes");
    deploy(cluster, project, "--secrets-file secrets --port 8093").ok();
    assert!(count_with(cluster, "pa$word") > before + 1);
}

fn wait_for_body(cluster: &Cluster, port: u16, body: &str) {
    let url = format!("http://{}:{port}/", cluster.lab.host(0).address);
    let response = || cluster.run_on(0, "curl", &["-s", "--noproxy", "*", &url]).stdout;
    poll::until_or(|| (response() == body).then_some(()), response);
}

fn project_with_constants_and_a_failing_migration_deploys(cluster: &Cluster) {
    let main = "export const LIMIT = 7, UNSET = undefined;
        export default { async fetch(_, { DB }, ctx) {
          ctx.waitUntil(Promise.resolve());
          return new Response(`${typeof LIMIT} ${await DB.prepare('SELECT count(*) n FROM links').first('n')}`);
        } };";
    let project = write_project(cluster, "links", "d1_databases = [{ binding = 'DB', database_name = 'links' }]", main);
    let first = project.join("migrations/0001.sql");
    fs::create_dir(project.join("migrations")).unwrap();
    fs::write(&first, "CREATE TABLE links (clicks); INSERT INTO links VALUES (0);").unwrap();
    fs::write(project.join("migrations/0002.sql"), "ALTER TABLE links ADD clicks;").unwrap();
    deploy(cluster, &project, "--port 8094").expect(1, &["0002.sql", "pass --skip-migrations"]);
    deploy(cluster, &project, "--port 8094 --skip-migrations").ok();
    cluster.run_ok(&format!("app db exec links --file {}", first.display()));
    deploy(cluster, &project, "--skip-migrations").ok();
    wait_for_body(cluster, 8094, "number 1");
}

fn pages_project_gets_its_production_settings(cluster: &Cluster) {
    let project = cluster.path("site");
    fs::create_dir(&project).unwrap();
    let toml = "name = 'site'\npages_build_output_dir = '.'\nvars.STAGE = 'local'\nenv.production.vars.STAGE = 'live'";
    fs::write(project.join("wrangler.toml"), toml).unwrap();
    fs::write(project.join(".assetsignore"), "").unwrap();
    fs::write(project.join("_worker.js"), "export default { fetch: (_, env) => new Response(env.STAGE) };").unwrap();
    for (flags, stage) in [("--port 8095", "live"), ("--wrangler-env=", "local"), ("", "live")] {
        deploy(cluster, &project, flags).ok();
        wait_for_body(cluster, 8095, stage);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn deployments_are_complete_or_refused() {
    let cluster = Cluster::new(1, "appdep");
    new_app_keeps_its_bindings_without_workerd(&cluster);
    deployer_updates_schedules_but_adds_none(&cluster);
    project_does_not_replace_an_app_with_its_directorys_name(&cluster);
    update_has_all_that_its_file_declares(&cluster);
    wrangler::install_engine(&cluster);
    let project = private_worker_starts_with_its_secrets(&cluster);
    renamed_class_keeps_its_data_in_a_new_app(&cluster, &project);
    project_with_constants_and_a_failing_migration_deploys(&cluster);
    pages_project_gets_its_production_settings(&cluster);
}
