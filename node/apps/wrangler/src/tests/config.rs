use serde_json::{Value, json};
use smartnode_js_engine::program::Program;
use smartnode_js_engine::worker::{Binding, Manifest};

use super::{Fixture, MAIN};
use crate::{Build, Project, has_migrations};

fn bindings(build: &Build) -> Value {
    serde_json::to_value(&build.manifest.bindings).unwrap()
}

#[test]
fn all_formats_give_the_same_manifest() {
    let toml =
        "main = 'main.js'\r\ncompatibility_date = 2025-06-01\r\n[vars]\r\nURL = 'http://a//b'\r\nN = [1_000, 0.5]\r\n";
    let jsonc = "/** a */ {\r\n\t\"main\": \".\\\\main.js\", // b\r\n\"compatibility_date\": \"2025-06-01\",\r\n\
                 \"vars\": { \"URL\": \"http://a//b\", \"N\": [1000, 0.5,], },\r\n}";
    for (name, text) in [("wrangler.toml", toml), ("wrangler.jsonc", jsonc), ("wrangler.json", jsonc)] {
        let marked = format!("\u{feff}{text}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [text.as_bytes(), marked.as_bytes(), &utf16] {
            let fixture = Fixture::new(&[MAIN]);
            fixture.write(name, content);
            let build = fixture.build();
            assert_eq!(json!(build.manifest.vars), json!({ "URL": "http://a//b", "N": [1000, 0.5] }), "{name}");
            assert_eq!((build.manifest.compatibility_date.as_str(), build.notes.len()), ("2025-06-01", 0));
        }
    }
    assert!(Project::find(&Fixture::new(&[MAIN]).path(""), None).unwrap().is_none());
}

#[test]
fn next_line_character_is_white_space_only_outside_strings() {
    let root = crate::jsonc::parse("\u{85}{\"\u{85}\":\u{85}[true\u{85}, \"\u{85}\u{feff}\"]}").unwrap();
    assert_eq!(root.to_json(), json!({ "\u{85}": [true, "\u{85}\u{feff}"] }));
}

#[test]
fn errors_name_the_file_and_line() {
    for (text, expected) in [
        ("{\n\"a\": 1\n\"b\": 2}", "3: expected ',' or '}'"),
        ("{\n a: 1}", "2: expected a key in double quotes, or '}'"),
        ("{\n/* a", "2: unterminated comment"),
        ("{\"a\": \"b\\\"", "1: invalid string"),
        ("", "1: expected a value"),
        ("{\"a\": [1 // one\n2]}", "2: expected ',' or ']'"),
        ("{\"a\": {\n}\n", "3: expected ',' or '}'"),
        ("{\"a\"\n1}", "2: expected ':'"),
        ("{\"a\":\n0x1}", "2: expected a value"),
        ("{\"a\":\n01}", "2: expected a value"),
        ("{\"a\":\n1.5.2}", "2: expected a value"),
        ("{}\n\u{feff}", "2: expected the end of the file"),
        ("{\"a\":\n'b'}", "2: expected a value"),
        ("{\"\\x41\": 1}", "1: invalid string"),
        ("{}\n{}", "2: expected the end of the file"),
        (&("[".repeat(66) + &"]".repeat(66)), "1: values are nested too deeply"),
        ("[]", "1: expected an object"),
        (&"[".repeat(100_000), "1: values are nested too deeply"),
        ("{\"kv_namespaces\": [\n{\"binding\": \"A\"},\n{}]}", "3: kv_namespaces[1].binding is required"),
        ("{\n\"main\": 1}", "2: main must be a string"),
        ("{\"compatibility_date\": \"2025-13-01\"}", "1: compatibility_date is \"2025-13-01\": expected a date"),
        ("{\"main\": \"a.py\"}", "1: main is a Python module"),
    ] {
        let error = Fixture::new(&[("wrangler.jsonc", text)]).error();
        assert!(error.starts_with(&format!("wrangler.jsonc:{expected}")), "{error}");
    }
    for (rest, expected) in [
        ("\nvars = ", "5: "),
        ("[kv_namespaces]\nbinding = 'A'", "4: kv_namespaces must be an array"),
        ("vars.A = 1\n[[kv_namespaces]]\nbinding = 'A'", "6: kv_namespaces[0].binding repeats the name \"A\""),
        ("[[r2_buckets]]\nbinding = 'A'\nbucket_name = '../b'", "6: r2_buckets[0].bucket_name is \"../b\""),
        ("[[queues.consumers]]\nqueue = 'a'\nmax_batch_size = 0", "6: queues.consumers[0].max_batch_size must be"),
        ("assets.html_handling = 'auto'", "4: assets.html_handling is \"auto\": expected one of auto-trailing-slash"),
        ("assets.run_worker_first = ['api']", "4: assets.run_worker_first[0] must start with /"),
    ] {
        let error = Fixture::with_toml(rest, &[]).error();
        assert!(error.starts_with(&format!("wrangler.toml:{expected}")), "{error}");
    }
}

#[test]
fn environments_inherit_settings_but_not_bindings() {
    let toml = "triggers.crons = ['0 3 * * *']\nvars.A = 'top'\nkv_namespaces = [{ binding = 'TOP' }]\n\
                [env.staging]\nvars.B = 'staging'\nlimits.cpu_ms = 50\n[env.live]\nname = 'Live_Shop'\ntriggers.crons = []";
    let fixture = Fixture::with_toml(toml, &[]);
    let staging = fixture.build_for(Some("staging")).unwrap();
    assert_eq!((staging.name.as_deref(), staging.crons.len(), staging.cpu_ms), (Some("shop-staging"), 1, Some(50)));
    assert_eq!(json!(staging.manifest.vars), json!({ "B": "staging" }));
    assert_eq!(bindings(&staging), json!({}));
    assert_eq!(staging.notes, ["wrangler.toml: the environment does not inherit these top-level keys: kv_namespaces"]);
    let live = fixture.build_for(Some("live")).unwrap();
    assert_eq!((live.name.as_deref(), live.crons.len()), (Some("live-shop"), 0));
    assert_eq!(fixture.build_for(Some("")).unwrap().name.as_deref(), Some("shop"));
    let error = fixture.build_for(Some("test")).unwrap_err().to_string();
    assert!(error.ends_with("no environment \"test\": expected one of live, staging"), "{error}");
}

#[test]
fn bindings_keep_their_names() {
    let toml = "r2_buckets = [{ binding = 'FILES', bucket_name = 'files' }, { binding = 'MY_LOGS' }]\n\
                services = [{ binding = 'SELF', service = 'shop', entrypoint = 'Admin' }, { binding = 'AUTH', service = 'auth' }]\n\
                queues.producers = [{ binding = 'JOBS', queue = 'jobs', delivery_delay = 3 }]\n\
                queues.consumers = [{ queue = 'jobs', max_batch_timeout = 0.5, dead_letter_queue = 'failed' }]\n\
                text_blobs.PAGE = 'page.html'\nvars.KV = 1";
    let fixture = Fixture::with_toml(toml, &[("page.html", "<p>")]);
    let build = fixture.build();
    let expected = json!({
        "FILES": { "type": "r2", "bucket": "files" },
        "MY_LOGS": { "type": "r2", "bucket": "my-logs" },
        "SELF": { "type": "service", "app": null, "entrypoint": "Admin" },
        "AUTH": { "type": "service", "app": "auth", "entrypoint": null },
        "JOBS": { "type": "queue", "queue": "jobs", "delay_secs": 3, "consumer_app": null },
        "PAGE": { "type": "module", "module": "text_blobs/PAGE" },
    });
    assert_eq!(bindings(&build), expected);
    assert_eq!(fixture.text(build.manifest.modules["text_blobs/PAGE"].content), "<p>");
    let consumer = &build.manifest.consumers["jobs"];
    assert_eq!((consumer.max_batch_size, consumer.max_batch_timeout_ms, consumer.max_retries), (10, 500, 3));
    build.write(&fixture.out()).unwrap();
    assert_eq!(Manifest::read(&fixture.out()).unwrap(), Some(build.manifest));
    assert_eq!(Program::unpack(&fixture.out().join("app.json")).unwrap(), build.program);
}

#[test]
fn missing_features_and_ignored_keys_are_reported() {
    let toml = "account_id = 'a'\nobservability.enabled = true\nvarz.A = 1\ntriggers.cron = ['* * * * *']\nvectorize = []\n\
                ai.binding = 'AI'\nworkflows = [{ name = 'flow', binding = 'FLOW' }]\nsite.bucket = 'public'\n\
                durable_objects.bindings = [{ name = 'ROOMS', class_name = 'Room', script_name = 'chat' }]";
    let build = Fixture::with_toml(toml, &[]).build();
    let unsupported: Vec<String> = build.unsupported.iter().map(ToString::to_string).collect();
    let expected = ["AI (ai)", "FLOW (workflows)", "__STATIC_CONTENT (site)", "ROOMS (durable_objects of another app)"];
    assert_eq!(unsupported, expected);
    let notes = [
        "wrangler.toml: ignored Cloudflare settings: account_id, observability",
        "wrangler.toml: ignored unknown keys: triggers.cron, varz",
    ];
    assert_eq!(build.notes, notes);
}

#[test]
fn object_classes_keep_their_storage_across_renames() {
    let classes = |toml| json!(Fixture::with_toml(toml, &[]).build().manifest.objects);
    let migrations = "migrations = [{ new_classes = ['A', 'Gone'] }, { renamed_classes = [{ from = 'A', to = 'B' }] },\
                      { deleted_classes = ['Gone'] }, { new_sqlite_classes = ['A'] }]";
    let expected = json!({ "A": { "key": "A-2", "has_sql": true }, "B": { "key": "A", "has_sql": false } });
    assert_eq!(classes(migrations), expected);
    let exports = "exports.Old = { type = 'durable-object', state = 'renamed', renamed_to = 'New' }\n\
                   exports.New = { type = 'durable-object', storage = 'sqlite' }\nexports.Api = { type = 'worker' }";
    assert_eq!(classes(exports), json!({ "New": { "key": "Old", "has_sql": true } }));
    let bound = format!("{migrations}\ndurable_objects.bindings = [{{ name = 'G', class_name = 'Gone' }}]");
    assert!(Fixture::with_toml(&bound, &[]).error().ends_with("which was deleted or renamed"));
}

#[test]
fn migrations_are_sorted_by_number() {
    let toml = "[[d1_databases]]\nbinding = 'A'\n[[d1_databases]]\nbinding = 'B'\nmigrations_dir = 'orm'\n\
                migrations_pattern = 'orm/*/up.sql'\nmigrations_table = 'applied'";
    let files =
        ["migrations/10_b.sql", "migrations/2_a.sql", "migrations/notes.md", "migrations/old/1.sql", "orm/1/up.sql"];
    let fixture = Fixture::with_toml(toml, &files.map(|name| (name, "\u{feff}SELECT 1;")));
    let describe = |build: &Build, name: &str| {
        let Binding::D1 { migrations, migrations_table } = &build.manifest.bindings[name] else { panic!("not D1") };
        assert!(migrations.iter().all(|migration| fixture.text(migration.sql) == "SELECT 1;"));
        migrations.iter().fold(migrations_table.clone(), |all, migration| format!("{all} {}", migration.name))
    };
    let build = fixture.build();
    assert_eq!(describe(&build, "A"), "d1_migrations 2_a.sql 10_b.sql");
    assert_eq!(describe(&build, "B"), "applied 1/up.sql");

    let main = fixture.path("main.js");
    assert!(has_migrations(&main) && !has_migrations(&fixture.path("orm")));
    let plain = |has_database| Build::without_config(&main, &build.program, has_database, &fixture.out()).unwrap();
    assert_eq!(describe(&plain(true), "DB"), "d1_migrations 2_a.sql 10_b.sql");
    assert_eq!(bindings(&plain(false)), json!({ "KV": { "type": "kv" } }));
}

#[test]
fn skipped_migrations_are_reported() {
    let notes = |settings: &str, files: &[(&str, &str)]| {
        Fixture::with_toml(&format!("[[d1_databases]]\nbinding = 'A'\n{settings}"), files).build().notes.concat()
    };
    assert_eq!(notes("", &[]), "");
    assert_eq!(notes("", &[("migrations/1.sql", ""), ("migrations/down/1.sql", "")]), "");
    assert!(notes("migrations_dir = 'none'", &[]).ends_with("none does not exist"));
    assert!(
        notes("", &[("migrations/1.sql", ""), ("migrations/2.SQL", "")]).starts_with("skipped the migration 2.SQL")
    );
    assert!(notes("", &[("migrations/1/up.sql", "")]).starts_with("skipped the migration 1/up.sql"));
}

#[test]
fn unused_members_of_bindings_are_reported() {
    let toml = "limits.subrequests = 3\nd1_databases = [{ binding = 'A', database_id = 'a', migration_dir = 'b' }]\n\
                queues.consumers = [{ queue = 'a', max_concurrency = 2, dead_letter = 'b' }]";
    let notes = [
        "wrangler.toml: ignored Cloudflare settings: limits.subrequests, queues.consumers.max_concurrency",
        "wrangler.toml: ignored unknown keys: d1_databases[0].migration_dir, queues.consumers[0].dead_letter",
    ];
    assert_eq!(Fixture::with_toml(toml, &[]).build().notes, notes);
}

#[test]
fn no_wrangler_file_is_ignored_silently() {
    let fixture = Fixture::new(&[MAIN, ("Wrangler.TOML", "main = 'main.js'\nvars.A = 100_000_000_000_000_000_000")]);
    assert_eq!(fixture.build().manifest.vars["A"], 1e20);
    fixture.write("wrangler.jsonc", br#"{"main": "main.js", "compatibility_date": "2025-06-01"}"#);
    assert_eq!(fixture.build().notes, ["Wrangler.TOML is ignored: wrangler.jsonc takes precedence"]);
    std::os::unix::fs::symlink("none", fixture.path("wrangler.json")).unwrap();
    assert!(fixture.error().starts_with("failed to read "));
}

#[test]
fn bindings_can_be_omitted_but_access_rules_cannot() {
    let toml =
        "ai.binding = 'AI'\naccess.aud = 'a'\nservices = [{ binding = 'AUTH', service = 'a', props = { a = 1 } }]";
    let fixture = Fixture::with_toml(toml, &[]);
    let mut project = Project::find(&fixture.path(""), None).unwrap().unwrap();
    project.omit_bindings(&["AI", "AUTH", "access"].map(str::to_owned));
    let build = project.build(&fixture.out()).unwrap();
    assert_eq!(build.unsupported, [crate::Unsupported::new("access", "access")]);
    assert!(project.unsupported() == build.unsupported && !build.manifest.bindings.contains_key("AUTH"));
    assert!(build.notes[0].starts_with("env.AI is omitted") && build.notes[2].ends_with("no binding access to omit"));
}

#[test]
fn worker_without_workers_dev_is_private_also_with_routes() {
    for (toml, is_private, routes) in [
        ("", false, ""),
        ("workers_dev = true\nroute = '*example.org/*'", false, "example.org"),
        ("workers_dev = false\nroutes = []", true, ""),
        ("workers_dev = false\nroute = 'https://example.org/api/*'", true, "example.org/api"),
        ("workers_dev = false\nroutes = [{ pattern = 'a.example' }, '*.b.example/*']", true, "a.example *.b.example"),
    ] {
        let build = Fixture::with_toml(toml, &[]).build();
        assert_eq!((build.is_private, build.routes.join(" ").as_str()), (is_private, routes), "{toml}");
    }
}

#[test]
fn version_metadata_is_bound_in_both_forms() {
    let toml = "version_metadata.binding = 'A'\n\
                unsafe.bindings = [{ name = 'B', type = 'version_metadata' }, { name = 'C', type = 'other' }]";
    let mut build = Fixture::with_toml(toml, &[]).build();
    let expected = json!({ "type": "version-metadata", "created_ms": 0 });
    assert_eq!((&bindings(&build)["A"], &bindings(&build)["B"]), (&expected, &expected));
    assert!(build.notes.is_empty(), "{:?}", build.notes);

    build.reject_bindings(|binding| matches!(binding, Binding::VersionMetadata { .. }), "too new");
    let unsupported: Vec<String> = build.unsupported.iter().map(ToString::to_string).collect();
    assert_eq!(unsupported, ["C (other)", "A (too new)", "B (too new)"]);
    assert_eq!(bindings(&build), json!({}));
}

#[test]
fn rate_limits_are_bound_in_both_forms() {
    let toml = "ratelimits = [{ name = 'A', namespace_id = '7', simple = { limit = 5, period = 10 } }]\n\
                unsafe.bindings = [{ name = 'B', type = 'ratelimit', namespace_id = 7, \
                simple = { limit = 5, period = 10 } }]";
    let fixture = Fixture::with_toml(toml, &[]);
    let build = fixture.build();
    let expected = json!({ "type": "rate-limit", "namespace": "7", "limit": 5, "period_secs": 10 });
    assert_eq!((&bindings(&build)["A"], &bindings(&build)["B"]), (&expected, &expected));
    assert!(build.notes.is_empty() && build.unsupported.is_empty(), "{build:?}");

    fixture.write("main.js", b"addEventListener('fetch', () => {});");
    assert_eq!(fixture.build().unsupported[0].to_string(), "A (requires `export default`)");
    let error = Fixture::with_toml(&toml.replace("10", "30"), &[]).error();
    assert_eq!(error, "wrangler.toml:4: ratelimits[0].simple.period must be 10 or 60");
}

#[test]
fn local_connection_string_stays_out_of_the_manifest() {
    let toml = "hyperdrive = [{ binding = 'PG', id = 'a', localConnectionString = 'postgres://a:hunter2@db/shop' }]";
    let build = Fixture::with_toml(toml, &[]).build();
    assert_eq!(build.manifest.bindings["PG"], Binding::Hyperdrive);
    assert!(!json!(build.manifest).to_string().contains("hunter2") && build.notes.is_empty(), "{build:?}");
    assert_eq!(build.required_secrets, ["HYPERDRIVE_PG_URL"]);
    assert_eq!(build.local_secrets["HYPERDRIVE_PG_URL"], "postgres://a:hunter2@db/shop");
}

#[test]
fn undefined_environment_can_be_built_but_not_deployed() {
    let check = |toml: &str, environment| {
        let fixture = Fixture::with_toml(toml, &[("public/index.html", "")]);
        let project = Project::find(&fixture.path(""), environment).unwrap().unwrap();
        project.describe(&fixture.out()).unwrap();
        project.check_environment().map_err(|error| error.to_string())
    };
    let pages = "pages_build_output_dir = 'public'";
    for (toml, environment) in [("", "staging"), ("", "production"), (pages, "staging")] {
        assert!(check(toml, Some(environment)).unwrap_err().contains("would share the top-level stores"));
    }
    for (toml, environment) in [("", None), ("", Some("")), ("[env.live]", Some("live")), (pages, Some("preview"))] {
        assert_eq!(check(toml, environment), Ok(()), "{toml}");
    }
}

#[test]
fn only_a_named_migrations_directory_can_be_missing() {
    let missing = |settings: &str, files: &[(&str, &str)]| {
        Fixture::with_toml(&format!("[[d1_databases]]\nbinding = 'A'\n{settings}"), files).build().missing_migrations
    };
    assert_eq!(missing("", &[]), None);
    assert_eq!(missing("migrations_dir = 'sql'", &[("sql/1.sql", "")]), None);
    assert!(missing("migrations_dir = 'sql'", &[]).unwrap().ends_with("sql"));
}
