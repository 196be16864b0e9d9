//! Reports the keys of a wrangler file that have no effect on a smartnode cluster.

use std::collections::BTreeSet;

use super::Unsupported;
use super::scope::Scope;
use crate::document::Field;
use crate::error::Result;

/// Keys that are read.
const READ: &str = "name main compatibility_date compatibility_flags vars env assets triggers kv_namespaces \
    d1_databases r2_buckets durable_objects migrations exports queues services limits rules no_bundle base_dir \
    find_additional_modules build define alias minify keep_names tsconfig jsx_factory jsx_fragment node_compat \
    wasm_modules text_blobs data_blobs pages_build_output_dir site secrets unsafe workers_dev \
    hyperdrive ratelimits version_metadata";
/// Keys that only configure Cloudflare's tools, or that those tools generate.
const SILENT: &str = "$schema dev send_metrics keep_vars upload_source_maps preserve_file_names python_modules type \
    webpack_config configPath userConfigPath topLevelName definedEnvironments targetEnvironment legacy_env";
/// Keys that configure Cloudflare's network or account.
const IGNORED: &str = "account_id zone_id route routes preview_urls previews observability placement \
    logpush logfwdr tail_consumers streaming_tail_consumers usage_model compliance_region first_party_worker cache \
    cloudchamber dependencies_instrumentation addresses";
/// Keys that declare bindings or features that smartnode does not provide. `access` restricts who can reach the app,
/// so it cannot be ignored.
const UNSUPPORTED: &str = "access agent_memory ai ai_search ai_search_namespaces analytics_engine_datasets artifacts \
    browser containers dispatch_namespaces flagship images media mtls_certificates pipelines \
    secrets_store_secrets send_email stream unsafe_hello_world vectorize vpc_networks vpc_services \
    websearch worker_loaders workflows";
/// The supported keys that an environment does not inherit.
const NOT_INHERITED: &str = "vars define kv_namespaces d1_databases r2_buckets durable_objects queues services \
    hyperdrive ratelimits version_metadata";
/// The members of objects, and of the objects in lists, where a misspelled key would change the app's behaviour.
const MEMBERS: [(&str, &str); 20] = [
    ("assets", "directory binding html_handling not_found_handling run_worker_first"),
    ("build", "command cwd watch_dir upload"),
    (
        "d1_databases",
        "binding database_name database_id preview_database_id database_internal_env remote migrations_dir \
         migrations_pattern migrations_table",
    ),
    ("durable_objects", "bindings"),
    ("durable_objects.bindings", "name class_name script_name"),
    ("hyperdrive", "binding id localConnectionString remote"),
    ("limits", "cpu_ms"),
    ("migrations", "tag new_classes new_sqlite_classes renamed_classes deleted_classes transferred_classes"),
    ("queues", "producers consumers"),
    ("queues.consumers", "queue type max_batch_size max_batch_timeout max_retries retry_delay dead_letter_queue"),
    ("queues.producers", "binding queue delivery_delay remote"),
    ("r2_buckets", "binding bucket_name preview_bucket_name remote local_dev"),
    ("ratelimits", "name namespace_id simple"),
    ("ratelimits.simple", "limit period"),
    ("rules", "type globs fallthrough"),
    ("secrets", "required"),
    ("services", "binding service entrypoint props remote"),
    ("triggers", "crons events"),
    ("unsafe", "bindings"),
    ("version_metadata", "binding"),
];
/// Members that Cloudflare applies and smartnode does not.
const IGNORED_MEMBERS: &str = "durable_objects.bindings.environment limits.subrequests \
    queues.consumers.max_concurrency queues.consumers.visibility_timeout_ms r2_buckets.jurisdiction \
    services.environment unsafe.capnp unsafe.metadata";

fn contains(list: &str, key: &str) -> bool {
    list.split(' ').any(|name| name == key)
}

/// The binding names in a list of bindings, or in a single one.
fn binding_names(field: &Field<'_>) -> Vec<String> {
    let name = |item: &Field<'_>| {
        let name = ["binding", "name", "class_name"].iter().find_map(|key| item.get(key).ok()?.text().ok()?);
        name.unwrap_or(item.path()).to_owned()
    };
    field.items().unwrap_or_else(|_| vec![field.clone()]).iter().map(name).collect()
}

pub(super) fn unsupported(scope: &Scope<'_>) -> Result<Vec<Unsupported>> {
    let mut found = Vec::new();
    for kind in UNSUPPORTED.split(' ') {
        let field = if kind == "access" { scope.inherited(kind)? } else { scope.own(kind)? };
        // `access.dev` only simulates a login during development.
        let is_local = kind == "access" && field.entries()?.iter().all(|(key, _)| *key == "dev");
        if !field.is_empty() && !is_local {
            found.extend(binding_names(&field).iter().map(|name| Unsupported::new(name, kind)));
        }
    }
    if !scope.top.get("site")?.is_empty() {
        found.push(Unsupported::new("__STATIC_CONTENT", "site"));
    }
    for event in scope.inherited("triggers")?.get("events")?.items()? {
        found.push(Unsupported::new(event.get("type")?.required_text()?, "triggers.events"));
    }
    Ok(found)
}

/// Collects the unused members below `key`. Values of the wrong type are reported when they are read.
fn check_members(key: &str, field: &Field<'_>, ignored: &mut BTreeSet<String>, unknown: &mut BTreeSet<String>) {
    let Some((_, members)) = MEMBERS.iter().find(|(name, _)| *name == key) else { return };
    for object in field.items().unwrap_or_else(|_| vec![field.clone()]) {
        for (member, value) in object.entries().into_iter().flatten().filter(|(_, value)| !value.is_empty()) {
            let key = format!("{key}.{member}");
            if contains(members, member) {
                check_members(&key, &value, ignored, unknown);
            } else if contains(IGNORED_MEMBERS, &key) {
                ignored.insert(key);
            } else {
                unknown.insert(value.path().to_owned());
            }
        }
    }
}

pub(super) fn notes(scope: &Scope<'_>, file: &str) -> Result<Vec<String>> {
    let (mut ignored, mut unknown, mut not_inherited) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for table in std::iter::once(&scope.top).chain(&scope.environment) {
        for (key, value) in table.entries()?.into_iter().filter(|(_, value)| !value.is_empty()) {
            if contains(IGNORED, key) {
                ignored.insert(key.to_owned());
            } else if ![READ, SILENT, UNSUPPORTED].iter().any(|list| contains(list, key)) {
                unknown.insert(value.path().to_owned());
            } else if contains(NOT_INHERITED, key) && !scope.own(key)?.is_present() {
                not_inherited.insert(key.to_owned());
            }
            check_members(key, &value, &mut ignored, &mut unknown);
        }
    }
    let lists = [
        ("ignored Cloudflare settings", ignored),
        ("ignored unknown keys", unknown),
        ("the environment does not inherit these top-level keys", not_inherited),
    ];
    let lists = lists.into_iter().filter(|(_, keys)| !keys.is_empty());
    Ok(lists.map(|(what, keys)| format!("{file}: {what}: {}", Vec::from_iter(keys).join(", "))).collect())
}
