//! Generates the OpenAPI document from the declarations. Adds the error responses common to all operations, and the
//! bounds of parameters and fields, so that generated clients can validate input.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use fabric::limits::*;
use fabric::model::{
    BACKUP_INTERVAL_RANGE, BACKUP_TARGET_BYTES_MAX, BACKUPS_RETAINED_MAX, REPLICAS_MAX, SECRET_BYTES_MAX,
    VOLUME_COPIES_MAX,
};
use serde_json::{Value, json};
use smartnode_kv::limits::{KEY_BYTES_MAX, METADATA_BYTES_MAX, TTL_MIN};

use super::respond::PROBLEM_JSON;
use crate::limits::{API_LABEL_FILTERS_MAX, API_LIST_MAX, IDEMPOTENCY_KEY_BYTES_MAX, REFERENCE_BYTES_MAX};
use crate::operations::is_public;
use crate::ops;
use crate::types::MAX_OUTAGE_MS;

/// Status, name and description of the errors that a route may return without declaring them.
const COMMON_ERRORS: [(&str, &str, &str); 7] = [
    ("401", "Unauthenticated", "The token is missing or invalid"),
    ("403", "Denied", "The token lacks the required permission"),
    ("404", "NotFound", "A requested resource does not exist"),
    ("409", "Conflict", "The request conflicts with the current state"),
    ("412", "Changed", "The resource's revision does not match `If-Match`"),
    ("422", "Invalid", "Validation failed; `field` and `value` identify the invalid input"),
    ("default", "Problem", "Any other error"),
];

/// The OpenAPI 3.1 document, generated from the code.
pub(crate) fn openapi() -> &'static Value {
    static DOCUMENT: OnceLock<Value> = OnceLock::new();
    DOCUMENT.get_or_init(|| complete_document(base_document()))
}

/// The document generated from the declarations alone.
fn base_document() -> Value {
    let (mut schemas, mut paths) = (ops::Schemas::new(), json!({}));
    for description in ops::describe_all(&mut schemas) {
        let spec = description.spec;
        paths[spec.path][spec.method.to_lowercase()] = description.into_json();
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "smartnode",
            "version": "v1",
            "description": "The smartnode admin API. Any node serves requests for the whole cluster. Errors are RFC 9457 \
                            problem documents.",
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "paths": paths,
        "components": { "schemas": schemas, "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } } },
        "security": [{ "token": [] }],
    })
}

fn complete_document(mut document: Value) -> Value {
    for (field, rule) in all_field_bounds() {
        if let Some(schema) =
            document.pointer_mut(&format!("/components/schemas/{}", field.replace('.', "/properties/")))
        {
            merge(schema, rule);
        }
    }
    // A body without required fields may be left out: an empty one counts as {}.
    let schemas = document["components"]["schemas"].as_object().into_iter().flatten();
    let optional: BTreeSet<String> = schemas
        .filter(|(_, schema)| schema.get("required").is_none())
        .map(|(name, _)| format!("#/components/schemas/{name}"))
        .collect();
    for (path, methods) in object_entries(document.get_mut("paths")) {
        for (method, operation) in object_entries(Some(methods)) {
            let body = &operation["requestBody"]["content"]["application/json"]["schema"]["$ref"];
            if body.as_str().is_some_and(|schema| optional.contains(schema)) {
                operation["requestBody"]["required"] = json!(false);
            }
            complete_operation(path, method, operation);
        }
    }
    for (_, name, meaning) in COMMON_ERRORS {
        let content = json!({ PROBLEM_JSON: { "schema": { "$ref": "#/components/schemas/Problem" } } });
        document["components"]["responses"][name] = json!({ "description": meaning, "content": content });
    }
    document
}

fn object_entries(value: Option<&mut Value>) -> impl Iterator<Item = (&String, &mut Value)> {
    value.and_then(Value::as_object_mut).into_iter().flatten()
}

/// Merges `patch` into a schema recursively.
fn merge(into: &mut Value, patch: Value) {
    match (into, patch) {
        (Value::Object(into), Value::Object(patch)) => {
            patch.into_iter().for_each(|(key, value)| merge(into.entry(key).or_insert(Value::Null), value));
        }
        (into, patch) => *into = patch,
    }
}

/// Adds security settings, parameter bounds and common error responses to one operation.
fn complete_operation(path: &str, method: &str, operation: &mut Value) {
    let is_public = is_public(path);
    if is_public {
        operation["security"] = json!([]);
    }
    let parameters = operation.get_mut("parameters").and_then(Value::as_array_mut);
    let mut parameter_names = BTreeSet::new();
    for parameter in parameters.into_iter().flatten() {
        let name = parameter["name"].as_str().unwrap_or_default().to_owned();
        merge(&mut parameter["schema"], parameter_bounds(path, &name));
        parameter_names.insert(name);
    }
    let has_input = !parameter_names.is_empty() || operation.get("requestBody").is_some();
    let Some(responses) = operation.get_mut("responses").and_then(Value::as_object_mut) else { return };
    for (_, response) in responses.iter_mut().filter(|(status, _)| status.starts_with(['4', '5'])) {
        if let Some(content) = response.get_mut("content").and_then(Value::as_object_mut)
            && let Some(schema) = content.remove("application/json")
        {
            content.insert(PROBLEM_JSON.to_owned(), schema);
        }
    }
    for (status, name, _) in COMMON_ERRORS {
        let applies = match status {
            "401" | "403" => !is_public,
            "404" => path.contains('{'),
            "409" => method != "get",
            "412" => parameter_names.contains("If-Match"),
            "422" => has_input,
            _ => true,
        };
        if applies && !responses.contains_key(status) {
            responses.insert(status.to_owned(), json!({ "$ref": format!("#/components/responses/{name}") }));
        }
    }
    if let Some(mut dry_run) = responses.get("201").cloned() {
        dry_run["description"] = json!("Dry run: the resource that would be created");
        responses.insert("200".to_owned(), dry_run);
    }
}

fn between(min: u64, max: u64) -> Value {
    json!({ "minimum": min, "maximum": max })
}

fn name_schema() -> Value {
    json!({ "pattern": "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$", "minLength": 1, "maxLength": NAME_BYTES_MAX })
}

fn labels_schema() -> Value {
    let key = json!({ "pattern": "^[A-Za-z0-9_./-]+$", "minLength": 1, "maxLength": LABEL_KEY_BYTES_MAX });
    json!({
        "maxProperties": LABELS_MAX,
        "propertyNames": key,
        "additionalProperties": { "maxLength": LABEL_VALUE_BYTES_MAX },
    })
}

fn cursor_schema() -> Value {
    let position = "[0-9a-f]{1,16}-[0-9a-f]{1,16}";
    json!({ "pattern": format!("^({position}(-[0-9a-f]{{1,16}})?([.]{position})?(_[0-9a-f]{{1,16}})?)?$") })
}

/// The bounds of a parameter that its type does not express.
fn parameter_bounds(path: &str, name: &str) -> Value {
    match name {
        "name" if path.contains("/projects/") => json!({ "pattern": "^[a-z0-9][a-z0-9_-]*$", "maxLength": 255 }),
        "key" if path.contains("/apps/") => json!({ "pattern": "^[A-Za-z0-9_]+$", "maxLength": 255 }),
        "digest" => json!({ "pattern": "^[0-9a-f]{64}$" }),
        "tenant" | "name" => self::name_schema(),
        // A host name or a single-level wildcard, which may be international.
        "domain" => json!({ "pattern": r"^([*][.])?([A-Za-z0-9.-]|[^\x00-\x7f])+$", "maxLength": 255 }),
        "id" if path.starts_with("/v1/tokens") || path.starts_with("/v1/api-tokens") => {
            json!({ "pattern": "^[0-9a-fA-F]{16}$" })
        }
        "id" if path.starts_with("/v1/operations") => json!({ "pattern": "^[0-9a-fA-F]{32}$" }),
        "month" => json!({ "pattern": "^(19[7-9][0-9]|[2-8][0-9]{3})-(0[1-9]|1[0-2])$" }),
        "limit" => json!({ "minimum": 1, "maximum": API_LIST_MAX }),
        "lines" => json!({ "minimum": 1, "maximum": 10_000 }),
        "last" => json!({ "minimum": 1, "maximum": 2_000 }),
        "label" => json!({ "maxItems": API_LABEL_FILTERS_MAX }),
        "key" => json!({ "minLength": 1, "maxLength": KEY_BYTES_MAX }),
        "cursor" | "prefix" if path.contains("/kv/") => json!({ "maxLength": KEY_BYTES_MAX }),
        "ttl" => json!({ "minimum": TTL_MIN.as_secs(), "maximum": u64::MAX }),
        "metadata" => json!({ "maxLength": METADATA_BYTES_MAX }),
        "state" => json!({ "enum": [
            "pending", "preparing", "running", "frozen", "restarting", "stopped", "exited", "failed"
        ] }),
        "consistency" => json!({ "enum": ["stale", "linearizable"] }),
        "wait" if path.starts_with("/v1/operations") => json!({ "enum": ["done"] }),
        "wait" if path.contains("/services/") => json!({ "enum": ["ready", "stopped"] }),
        "wait" => json!({ "enum": ["running", "ready", "stopped", "gone"] }),
        "protocol" => json!({ "enum": ["tcp", "udp", "icmp"] }),
        "port" => json!({ "minimum": 1, "maximum": u16::MAX }),
        "copies" => json!({ "maximum": VOLUME_COPIES_MAX }),
        "size_bytes" => json!({ "minimum": 16 << 20, "maximum": 15u64 << 40, "multipleOf": 1 << 20 }),
        "platform" => json!({ "pattern": "^(linux/)?[^/]+(/[^/]+)?$" }),
        "rows" | "columns" => json!({ "maximum": u16::MAX }),
        "wait_tolerance" | "recent" => json!({ "maximum": u32::MAX }),
        "image" | "reference" => json!({ "maxLength": REFERENCE_BYTES_MAX }),
        "timeout_ms" | "tail" => json!({ "maximum": u64::MAX }),
        "since" | "until" if path.ends_with("/logs") || path.ends_with("/history") => {
            // A number is seconds since 1970.
            json!({ "pattern": "^([0-9]{1,12}([.][0-9]{1,9})?|([0-9]{1,6}(ms|s|m|h|d)){1,4})$" })
        }
        "since" | "Last-Event-ID" => cursor_schema(),
        "Idempotency-Key" => json!({ "pattern": "\\S", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX }),
        "If-Match" => json!({ "pattern": "^([*]|[0-9]{1,19}|\"[0-9]{1,19}\")$" }),
        _ => json!({}),
    }
}

fn all_field_bounds() -> impl Iterator<Item = (&'static str, Value)> {
    let others = volume_bounds().into_iter().chain(certificate_bounds()).chain(setting_bounds());
    let others = others.chain(backup_period_bounds()).chain(volume_setting_bounds()).chain(protection_bounds());
    general_bounds().into_iter().chain(option_bounds()).chain(service_bounds()).chain(others)
}

fn backup_period_bounds() -> impl Iterator<Item = (&'static str, Value)> {
    let fields = [
        ["BackUpCluster.keep_hourly", "BackUpCluster.keep_daily", "BackUpCluster.keep_weekly"],
        ["BackUpVolume.keep_hourly", "BackUpVolume.keep_daily", "BackUpVolume.keep_weekly"],
        ["ScheduleBackups.keep_hourly", "ScheduleBackups.keep_daily", "ScheduleBackups.keep_weekly"],
        ["SetBackupTarget.keep_hourly", "SetBackupTarget.keep_daily", "SetBackupTarget.keep_weekly"],
        ["UpdateBackupSchedule.keep_hourly", "UpdateBackupSchedule.keep_daily", "UpdateBackupSchedule.keep_weekly"],
    ];
    fields.into_iter().flatten().map(|field| (field, between(0, fabric::model::RETENTION_COUNT_MAX.into())))
}

/// Field bounds that the schema types do not express. They mirror the checks in `fabric::model` and the types.
fn general_bounds() -> Vec<(&'static str, Value)> {
    let items = |max: usize| json!({ "maxItems": max });
    let (cores, memory) = (between(1, 1_024_000), between(4 << 20, 64 << 40));
    let day = json!({ "maximum": 24 * 3_600_000 });
    vec![
        ("Attachment.network", name_schema()),
        ("CopyFiles.path", json!({ "pattern": "^/", "maxLength": PATH_BYTES_MAX })),
        ("CopyVolumeFiles.path", json!({ "pattern": "^/", "maxLength": PATH_BYTES_MAX })),
        ("CreateApiToken.from", items(API_TOKEN_SCOPE_ITEMS_MAX)),
        ("CreateApiToken.member", name_schema()),
        ("CreateApiToken.name", name_schema()),
        ("CreateApiToken.services", items(API_TOKEN_SCOPE_ITEMS_MAX)),
        ("CreateApiToken.tenant", name_schema()),
        ("CreateApiToken.ttl_ms", between(1_000, API_TOKEN_TTL_MAX.as_millis() as u64)),
        ("CreateImage.from_host", json!({ "minItems": 1, "maxItems": IMAGE_PATHS_MAX, "items": { "pattern": "^/" } })),
        ("CreateImage.name", name_schema()),
        ("CreateMachine.desired", json!({ "enum": ["running", "stopped"] })),
        ("CreateMachine.name", name_schema()),
        ("CreateNetwork.firewall", items(FIREWALL_RULES_MAX)),
        ("CreateNetwork.mtu", between(576, NETWORK_MTU_MAX.into())),
        ("CreateNetwork.name", name_schema()),
        ("CreateNetwork.subnets", items(2)),
        ("CreateVpnClient.addresses", items(2)),
        ("CreateVpnClient.name", name_schema()),
        ("CreateVpnClient.network", name_schema()),
        ("CreateTenant.name", name_schema()),
        ("CreateTenant.parent", name_schema()),
        ("CreateToken.ttl_ms", between(1_000, TOKEN_TTL_MAX.as_millis() as u64)),
        ("CreateToken.uses", between(1, TOKEN_USES_MAX.into())),
        ("Exec.argv", json!({ "minItems": 1, "maxItems": COMMAND_ARGS_MAX })),
        ("Exec.env", json!({ "maxProperties": ENV_MAX, "propertyNames": { "pattern": "^[^=]+$" } })),
        ("Exec.workdir", json!({ "pattern": "^(/|$)", "maxLength": PATH_BYTES_MAX })),
        ("Firewall.rules", items(FIREWALL_RULES_MAX)),
        ("HealthCheck.interval_ms", day.clone()),
        ("HealthCheck.retries", json!({ "maximum": 1_000 })),
        ("HealthCheck.start_period_ms", day.clone()),
        ("HealthCheck.test", items(COMMAND_ARGS_MAX)),
        ("HealthCheck.timeout_ms", day),
        ("MachineSpec.burst_cpu_millis", cores.clone()),
        ("MachineSpec.burst_memory_bytes", memory.clone()),
        ("MachineSpec.command", items(COMMAND_ARGS_MAX)),
        ("MachineSpec.cpu_millis", cores),
        ("MachineSpec.env", json!({ "maxProperties": ENV_MAX, "propertyNames": { "pattern": "^[^=]+$" } })),
        ("MachineSpec.firewall", items(FIREWALL_RULES_MAX)),
        ("MachineSpec.image", name_schema()),
        ("MachineSpec.labels", labels_schema()),
        ("MachineSpec.memory_bytes", memory),
        ("MachineSpec.networks", items(NETWORKS_PER_MACHINE_MAX)),
        ("MachineSpec.publish", items(PUBLISHED_PORTS_MAX)),
        ("DrainNode.job_timeout_ms", between(0, crate::types::JOB_TIMEOUT_MS_MAX)),
        ("DrainNode.max_unavailable", between(0, u64::from(fabric::model::REPLICAS_MAX))),
        ("UpdatePolicy.max_unavailable", between(0, u64::from(fabric::model::REPLICAS_MAX))),
        ("MoveMachine.max_outage_ms", between(1, MAX_OUTAGE_MS)),
        ("PrefetchImage.nodes", items(NODES_MAX)),
        ("PromoteStandby.max_outage_ms", between(1, MAX_OUTAGE_MS)),
        ("Publish.host_port", between(1, u16::MAX.into())),
        ("Publish.machine_port", between(1, u16::MAX.into())),
        ("PullImage.reference", json!({ "maxLength": REFERENCE_BYTES_MAX })),
        ("Quota.cpu_millis", json!({ "maximum": u64::MAX })),
        ("Quota.machines", json!({ "maximum": u32::MAX })),
        ("Quota.memory_bytes", json!({ "maximum": u64::MAX })),
        ("Quota.volume_bytes", json!({ "maximum": u64::MAX })),
        ("RestoreDisk.to", name_schema()),
        ("SetRegistryLogin.user", json!({ "minLength": 1, "maxLength": 256 })),
        ("SetRegistryLogin.password", json!({ "minLength": 1, "maxLength": 12 << 10 })),
        ("SetSecret.value", json!({ "minLength": 1, "maxLength": 2 * SECRET_BYTES_MAX })),
        ("StopNode.absence_ms", between(0, ABSENCE_MAX.as_millis() as u64)),
        ("UpdateMachine.labels", labels_schema()),
    ]
}

/// Bounds of machine options that the schema types do not express. The domain model enforces them.
fn option_bounds() -> Vec<(&'static str, Value)> {
    let list = || json!({ "maxItems": 64 });
    let paths = |max: usize| json!({ "maxProperties": max, "propertyNames": { "pattern": "^/" } });
    vec![
        ("MachineSpec.cap_add", list()),
        ("MachineSpec.pids_max", between(1, 1_000_000)),
        ("MachineSpec.cap_drop", list()),
        ("MachineSpec.cloud_init", json!({ "maxLength": 32 << 10 })),
        ("MachineSpec.cpu_model", json!({ "pattern": "^(x86-64-v[23])?$" })),
        ("MachineSpec.devices", list()),
        ("MachineSpec.domains", list()),
        ("MachineSpec.entrypoint", json!({ "maxItems": COMMAND_ARGS_MAX })),
        ("MachineSpec.files", paths(64)),
        ("MachineSpec.hostname", json!({ "maxLength": 64 })),
        ("MachineSpec.hosts", list()),
        ("MachineSpec.kv", json!({ "pattern": "^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$", "maxLength": NAME_BYTES_MAX })),
        ("MachineSpec.kv_links", json!({ "maxProperties": 64 })),
        ("MachineSpec.secrets", paths(48)),
        ("MachineSpec.shm_bytes", json!({ "minimum": 4_096, "maximum": 64_u64 << 40 })),
        ("MachineSpec.ssh_keys", json!({ "maxItems": 32 })),
        ("MachineSpec.stop_timeout_ms", json!({ "maximum": 600_000 })),
        ("MachineSpec.sysctls", json!({ "maxProperties": 64 })),
        ("MachineSpec.folders", list()),
        ("MachineSpec.tmpfs", list()),
        ("MachineSpec.ulimits", list()),
        ("MachineSpec.unset_env", json!({ "maxItems": ENV_MAX })),
        ("MachineSpec.user", json!({ "maxLength": 255 })),
        ("MachineSpec.volumes", list()),
        ("MachineSpec.workdir", json!({ "pattern": "^(/|$)", "maxLength": PATH_BYTES_MAX })),
    ]
}

fn service_bounds() -> Vec<(&'static str, Value)> {
    let at_least_one = json!({ "minimum": 1, "maximum": REPLICAS_MAX });
    vec![
        ("CreateService.name", name_schema()),
        ("Metric.name", json!({ "pattern": "^[a-zA-Z_:][a-zA-Z0-9_:]*$", "maxLength": 128 })),
        ("Metric.path", json!({ "pattern": "^/[!-~]*$", "maxLength": 255 })),
        ("Metric.port", json!({ "minimum": 1, "maximum": u16::MAX })),
        ("Metric.target", json!({ "minimum": 0.001, "maximum": 1e12 })),
        ("RollBackService.to", json!({ "maximum": u64::MAX })),
        ("Scaling.cpu_percent", json!({ "minimum": 1, "maximum": 10_000 })),
        ("Scaling.max", at_least_one.clone()),
        ("Scaling.min", json!({ "maximum": REPLICAS_MAX })),
        ("Scaling.requests_per_second", json!({ "minimum": 1, "maximum": 1_000_000 })),
        ("ServiceSpec.compose_sum", json!({ "maximum": u32::MAX })),
        ("ServiceSpec.replicas", json!({ "maximum": REPLICAS_MAX })),
        ("Share.from", json!({ "maximum": 100 })),
        ("Share.to", json!({ "maximum": 100 })),
        ("UpdatePolicy.parallelism", at_least_one),
    ]
}

fn certificate_bounds() -> [(&'static str, Value); 5] {
    [
        ("AcmeDnsZone.zone", json!({ "minLength": 3, "maxLength": 200 })),
        ("AcmeDnsZone.nameserver", json!({ "minLength": 3, "maxLength": 200 })),
        ("AcmeDnsZone.port", json!({ "minimum": 1, "maximum": u16::MAX })),
        ("GiveCertificate.chain", json!({ "minLength": 1, "maxLength": 32 << 10 })),
        ("GiveCertificate.key", json!({ "minLength": 1, "maxLength": 8 << 10 })),
    ]
}

fn setting_bounds() -> [(&'static str, Value); 3] {
    let after = json!({ "minimum": *BALANCE_AFTER_MS.start(), "maximum": *BALANCE_AFTER_MS.end() });
    let limit = |max: u64| json!({ "type": ["integer", "null"], "minimum": 0, "maximum": max });
    let limits = json!({
        "propertyNames": { "enum": ["cpu_millis", "memory_bytes", "machines", "volume_bytes"] },
        "properties": { "machines": limit(u32::MAX.into()) },
        "additionalProperties": limit(u64::MAX),
    });
    [("BalanceNodes.after_ms", after), ("RecoverLedger.dead", json!({ "minItems": 1 })), ("UpdateTenant.quota", limits)]
}

fn volume_setting_bounds() -> [(&'static str, Value); 7] {
    use fabric::model::{RETENTION_COUNT_MAX, SNAPSHOT_INTERVAL_RANGE_MS as INTERVALS};
    let (count, limit) = (|| between(0, RETENTION_COUNT_MAX.into()), || between(0, 15 << 40));
    [
        ("CreateVolume.grow_to_bytes", limit()),
        ("UpdateSnapshotSchedule.every_ms", between(*INTERVALS.start(), *INTERVALS.end())),
        ("UpdateSnapshotSchedule.keep", count()),
        ("UpdateSnapshotSchedule.keep_daily", count()),
        ("UpdateSnapshotSchedule.keep_hourly", count()),
        ("UpdateSnapshotSchedule.keep_weekly", count()),
        ("UpdateVolume.grow_to_bytes", limit()),
    ]
}

fn protection_bounds() -> [(&'static str, Value); 4] {
    [
        ("SetBackupTarget.every_ms", between(*BACKUP_INTERVAL_RANGE.start(), *BACKUP_INTERVAL_RANGE.end())),
        ("SetBackupTarget.keep", between(1, BACKUPS_RETAINED_MAX.into())),
        ("UpdateProtection.copies", json!({ "maximum": VOLUME_COPIES_MAX })),
        ("UpdateProtection.standby_every_ms", between(1_000, 24 * 3_600_000)),
    ]
}

fn volume_bounds() -> [(&'static str, Value); 28] {
    let max_loss = || json!({ "pattern": "^(default|any|[0-9]+(ms|s|m|h|d))$" });
    let copies = || json!({ "maximum": VOLUME_COPIES_MAX });
    // The minimum size is 16 MiB, but sizes are rounded up to whole MiB first, so anything above 15 MiB is accepted.
    let (size, interval) = (|| between((15 << 20) + 1, 15 << 40), || between(1_000, 24 * 3_600_000));
    let keep_count = || between(1, BACKUPS_RETAINED_MAX.into());
    let command = || json!({ "maxItems": 64, "items": { "type": "string", "maxLength": 4096 } });
    let backup_interval = || between(*BACKUP_INTERVAL_RANGE.start(), *BACKUP_INTERVAL_RANGE.end());
    [
        ("BackUpCluster.every_ms", backup_interval()),
        ("BackUpCluster.keep", keep_count()),
        ("BackUpVolume.after", command()),
        ("BackUpVolume.before", command()),
        ("BackUpVolume.keep", keep_count()),
        ("BackupPlace.to", json!({ "minLength": 1, "maxLength": BACKUP_TARGET_BYTES_MAX })),
        ("CreateVolume.copies", copies()),
        ("CreateVolume.every_ms", interval()),
        ("CreateVolume.host_path", json!({ "pattern": "^/", "maxLength": 1_024 })),
        ("CreateVolume.max_loss", max_loss()),
        ("CreateVolume.name", name_schema()),
        ("CreateVolume.nfs", json!({ "pattern": ":/" })),
        ("CreateVolume.of", name_schema()),
        ("CreateVolume.size_bytes", size()),
        ("RestoreKeptVolume.to", name_schema()),
        ("RestoreVolume.snapshot", name_schema()),
        ("ScheduleBackups.after", command()),
        ("ScheduleBackups.before", command()),
        ("ScheduleBackups.every_ms", backup_interval()),
        ("ScheduleBackups.keep", keep_count()),
        ("UpdateBackupSchedule.after", command()),
        ("UpdateBackupSchedule.before", command()),
        ("UpdateBackupSchedule.every_ms", backup_interval()),
        ("UpdateBackupSchedule.keep", keep_count()),
        ("UpdateVolume.copies", copies()),
        ("UpdateVolume.every_ms", interval()),
        ("UpdateVolume.max_loss", max_loss()),
        ("UpdateVolume.size_bytes", size()),
    ]
}

#[cfg(test)]
mod tests {
    use axum::http::Method;

    use super::*;
    use crate::operations::query_parameters;
    use crate::types::CreateMachine;

    #[test]
    fn every_bound_refers_to_an_existing_field() {
        for (field, _) in all_field_bounds() {
            let (schema, name) = field.split_once('.').unwrap();
            assert!(openapi()["components"]["schemas"][schema]["properties"][name].is_object(), "{field}");
        }
    }

    #[test]
    fn routes_declare_errors_and_have_no_nullable_parameters() {
        for (path, methods) in openapi()["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let responses = operation["responses"].as_object().unwrap();
                assert!(responses.contains_key("default"), "{method} {path}");
                assert_eq!(responses.contains_key("401"), !is_public(path), "{method} {path}");
                for (status, response) in responses.iter().filter(|(status, _)| status.starts_with(['4', '5'])) {
                    let mut kinds = response["content"].as_object().into_iter().flat_map(|content| content.keys());
                    assert!(kinds.all(|kind| kind == PROBLEM_JSON), "{method} {path} {status}");
                }
                let mut parameters = operation["parameters"].as_array().into_iter().flatten();
                assert!(parameters.all(|parameter| parameter["schema"]["type"].is_string()), "{method} {path}");
            }
        }
    }

    #[test]
    fn documented_bounds_match_enforced_bounds() {
        let is_accepted = |field: &str, value: u64| {
            let body = json!({ "name": "web", "spec": { "image": "http", field: value } });
            serde_json::from_value::<CreateMachine>(body).is_ok_and(|machine| machine.into_model(None).is_ok())
        };
        let mut checked = 0;
        for (field, rule) in all_field_bounds() {
            let bounds = (rule["minimum"].as_u64(), rule["maximum"].as_u64());
            // Skip the `burst_*` fields, whose minimum depends on the guaranteed amount.
            let field = field.strip_prefix("MachineSpec.").filter(|field| !field.starts_with("burst"));
            let (Some(field), (Some(min), Some(max))) = (field, bounds) else { continue };
            assert!(is_accepted(field, min) && is_accepted(field, max), "{field}");
            assert!(!is_accepted(field, min - 1) && !is_accepted(field, max + 1), "{field}");
            checked += 1;
        }
        assert_eq!(checked, 4);
    }

    #[test]
    fn route_accepts_its_documented_query_parameters() {
        let names = query_parameters(&Method::HEAD, "/v1/operations/{id}");
        assert_eq!(names, ["wait", "timeout_ms"]);
        assert!(query_parameters(&Method::GET, "/v1/version").is_empty());
    }
}
