//! The keys of a service, in the order in which Docker Compose prints them.

use super::Shape::{
    Any, Command, Count, Duration, Either, Environment, Flag, Keys, List, Mode, Named, Number, OneOf, Pairs, Path,
    Short, Size, Text, WithDriver,
};
use super::Support::{Ignored, Rejected, Supported, Warn};
use super::{Key, ListSchema, STRING_LIST, as_is, no_id, short, text_id};
use crate::yaml::{Node, Value};

const RESOURCES_HINT: &str = "use `deploy.resources` to allocate resources";
const NAMESPACE_HINT: &str = "each machine has its own namespaces";
const HOOK_HINT: &str = "run the hook from the service's entrypoint";

pub(crate) const SERVICE: &[Key] = &[
    ("profiles", STRING_LIST, Supported),
    ("annotations", Pairs, Ignored),
    ("attach", Flag, Ignored),
    ("build", Short(short::expand_build, &Keys(BUILD)), Supported),
    ("develop", Any, Ignored),
    ("blkio_config", Any, Warn(RESOURCES_HINT)),
    ("cap_add", STRING_LIST, Supported),
    ("cap_drop", STRING_LIST, Supported),
    ("cgroup_parent", Text, Warn(RESOURCES_HINT)),
    ("cgroup", Text, Supported),
    ("cpu_count", Count, Warn("use `cpus`")),
    ("cpu_percent", Number, Warn("use `cpus`")),
    ("cpu_period", Count, Supported),
    ("cpu_quota", Count, Supported),
    ("cpu_rt_period", Text, Warn(RESOURCES_HINT)),
    ("cpu_rt_runtime", Text, Warn(RESOURCES_HINT)),
    ("cpus", Number, Supported),
    ("cpuset", Text, Warn("machines can use any core of their node, up to the `cpus` limit")),
    ("cpu_shares", Count, Warn("use `deploy.resources.reservations.cpus`")),
    ("command", Command, Supported),
    ("configs", FILES, Supported),
    ("container_name", Text, Supported),
    ("credential_spec", Any, Rejected("this option is Windows-only")),
    ("depends_on", Short(short::expand_depends_on, &Named(&Keys(DEPENDENCY))), Supported),
    ("deploy", Keys(DEPLOY), Supported),
    ("device_cgroup_rules", STRING_LIST, Warn("list device files under `devices`")),
    ("devices", List(&ListSchema { expand: short::expand_device, item: Keys(DEVICE), id: target_id }), Supported),
    ("dns", STRING_LIST, Warn("external names are resolved by the nodes' DNS servers")),
    ("dns_opt", STRING_LIST, Warn("external names are resolved by the nodes' DNS servers")),
    ("dns_search", STRING_LIST, Warn("use fully qualified domain names")),
    ("domainname", Text, Supported),
    ("entrypoint", Command, Supported),
    ("provider", Any, Rejected("services must run an image")),
    ("environment", Environment, Supported),
    ("env_file", Short(short::one_or_more, &List(&ENV_FILES)), Supported),
    ("expose", STRING_LIST, Ignored),
    ("extends", Short(short::expand_extends, &Keys(EXTENDS)), Supported),
    ("external_links", STRING_LIST, Warn("attach both services to the same network")),
    ("extra_hosts", Short(short::expand_hosts, &STRING_LIST), Supported),
    ("group_add", STRING_LIST, Warn("set the group with `user: USER:GROUP`")),
    ("gpus", Any, Rejected("list device files under `devices`")),
    ("hostname", Text, Supported),
    ("healthcheck", Keys(HEALTH), Supported),
    ("image", Text, Supported),
    ("init", Flag, Supported),
    ("ipc", Text, Supported),
    ("isolation", Text, Ignored),
    ("labels", Pairs, Supported),
    ("label_file", PATHS, Supported),
    ("links", STRING_LIST, Supported),
    ("logging", WithDriver(LOGGING), Supported),
    ("mem_limit", Size, Supported),
    ("mem_reservation", Size, Supported),
    ("memswap_limit", Size, Ignored),
    ("mem_swappiness", Text, Ignored),
    ("mac_address", Text, Warn("MAC addresses are assigned automatically")),
    ("models", Any, Rejected("run the model as a service")),
    ("networks", Short(short::expand_names, &Named(&Keys(INTERFACE))), Supported),
    ("network_mode", Text, Supported),
    ("oom_kill_disable", Flag, Warn("raise the service's memory limit instead")),
    (
        "oom_score_adj",
        Count,
        Warn("under memory pressure, the machine furthest above its reservation is targeted first"),
    ),
    ("pid", Text, Supported),
    ("pids_limit", Count, Supported),
    ("platform", Text, Supported),
    ("ports", List(&ListSchema { expand: short::expand_ports, item: Keys(PORT), id: port_id }), Supported),
    ("privileged", Flag, Supported),
    ("pull_policy", Text, Supported),
    ("pull_refresh_after", Text, Ignored),
    ("read_only", Flag, Supported),
    ("restart", Text, Supported),
    ("runtime", Text, Warn("all machines use the built-in runtime")),
    ("scale", Count, Supported),
    ("secrets", FILES, Supported),
    ("security_opt", STRING_LIST, Supported),
    ("shm_size", Size, Supported),
    ("stdin_open", Flag, Supported),
    ("stop_grace_period", Duration, Supported),
    ("stop_signal", Text, Supported),
    ("storage_opt", Any, Warn("nodes reserve disk space automatically")),
    ("sysctls", Pairs, Supported),
    ("tmpfs", STRING_LIST, Supported),
    ("tty", Flag, Supported),
    ("ulimits", Named(&Either(&Keys(LIMITS), &Count)), Supported),
    ("use_api_socket", Flag, Rejected("nodes do not run Docker, so there is no Docker API socket to mount")),
    ("user", Text, Supported),
    ("userns_mode", Text, Warn("root in a machine is always unprivileged on the host")),
    ("uts", Text, Warn(NAMESPACE_HINT)),
    ("volumes", List(&ListSchema { expand: short::expand_mount, item: Keys(MOUNT), id: target_id }), Supported),
    ("volumes_from", STRING_LIST, Supported),
    ("working_dir", Text, Supported),
    ("pre_start", HOOKS, Rejected(HOOK_HINT)),
    ("post_start", HOOKS, Rejected(HOOK_HINT)),
    ("pre_stop", HOOKS, Rejected(HOOK_HINT)),
];

const PATHS: super::Shape = Short(short::one_or_more, &List(&ListSchema { expand: as_is, item: Path, id: text_id }));

const ENV_FILES: ListSchema = ListSchema { expand: short::expand_env_file, item: Keys(ENV_FILE_KEYS), id: path_id };
const ENV_FILE_KEYS: &[Key] =
    &[("path", Path, Supported), ("format", OneOf(&["raw"]), Supported), ("required", Flag, Supported)];

const EXTENDS: &[Key] = &[("file", Text, Supported), ("service", Text, Supported)];

const BUILD: &[Key] = &[
    ("context", Text, Supported),
    ("dockerfile", Text, Supported),
    ("dockerfile_inline", Text, Supported),
    ("entitlements", STRING_LIST, Warn("builds run with the privileges of the invoking user")),
    ("args", Environment, Supported),
    ("ssh", Any, Supported),
    ("labels", Pairs, Supported),
    ("cache_from", STRING_LIST, Supported),
    ("cache_to", STRING_LIST, Ignored),
    ("no_cache", Flag, Supported),
    ("no_cache_filter", STRING_LIST, Ignored),
    ("additional_contexts", Pairs, Supported),
    ("pull", Flag, Supported),
    ("extra_hosts", Short(short::expand_hosts, &STRING_LIST), Supported),
    ("isolation", Text, Ignored),
    ("network", Text, Supported),
    ("provenance", Text, Ignored),
    ("sbom", Text, Ignored),
    ("target", Text, Supported),
    ("secrets", FILES, Supported),
    ("shm_size", Size, Supported),
    ("tags", STRING_LIST, Ignored),
    ("ulimits", Named(&Either(&Keys(LIMITS), &Count)), Ignored),
    ("platforms", STRING_LIST, Ignored),
    ("privileged", Flag, Warn("builds run with the privileges of the invoking user")),
];

const DEPENDENCY: &[Key] = &[
    ("condition", OneOf(&["service_started", "service_healthy", "service_completed_successfully"]), Supported),
    ("restart", Flag, Ignored),
    ("required", Flag, Supported),
];

const DEPLOY: &[Key] = &[
    ("mode", OneOf(&["replicated", "global", "replicated-job", "global-job"]), Supported),
    ("replicas", Count, Supported),
    ("labels", Pairs, Supported),
    ("update_config", Keys(UPDATE), Supported),
    ("rollback_config", Keys(UPDATE), Ignored),
    ("resources", Keys(RESOURCES), Supported),
    ("restart_policy", Keys(RESTART), Supported),
    ("placement", Keys(PLACEMENT), Supported),
    ("endpoint_mode", Text, Ignored),
];

const UPDATE: &[Key] = &[
    ("parallelism", Count, Supported),
    ("delay", Duration, Supported),
    ("failure_action", OneOf(&["continue", "pause", "rollback"]), Supported),
    ("monitor", Duration, Supported),
    ("max_failure_ratio", Number, Warn("updates stop at the first failure")),
    ("order", OneOf(&["start-first", "stop-first"]), Supported),
];

const RESOURCES: &[Key] = &[
    (
        "limits",
        Keys(&[("cpus", Number, Supported), ("memory", Size, Supported), ("pids", Count, Supported)]),
        Supported,
    ),
    ("reservations", Keys(RESERVATIONS), Supported),
];

const RESERVATIONS: &[Key] = &[
    ("cpus", Number, Supported),
    ("memory", Size, Supported),
    ("generic_resources", Any, Rejected("select a node that has the resource with `placement.constraints`")),
    ("devices", Any, Rejected("list device files under the service's `devices` key")),
];

const RESTART: &[Key] = &[
    ("condition", OneOf(&["none", "on-failure", "any"]), Supported),
    ("delay", Duration, Ignored),
    ("max_attempts", Count, Warn("failed processes are restarted with increasing delays")),
    ("window", Duration, Ignored),
];

const PLACEMENT: &[Key] = &[
    ("constraints", STRING_LIST, Supported),
    ("preferences", Any, Warn("replicas are spread across zones automatically; to prefer nodes, use `x-prefer`")),
    ("max_replicas_per_node", Count, Warn("replicas are spread across nodes automatically")),
];

const DEVICE: &[Key] = &[("source", Text, Supported), ("target", Text, Supported), ("permissions", Text, Supported)];

const HEALTH: &[Key] = &[
    ("test", Short(short::expand_health_test, &Command), Supported),
    ("timeout", Duration, Supported),
    ("interval", Duration, Supported),
    ("retries", Count, Supported),
    ("start_period", Duration, Supported),
    ("start_interval", Duration, Ignored),
    ("disable", Flag, Supported),
];

const LOGGING: &[Key] = &[("driver", Text, Supported), ("options", Named(&Text), Ignored)];

const INTERFACE: &[Key] = &[
    ("aliases", STRING_LIST, Supported),
    ("interface_name", Text, Warn("interfaces are named eth0, eth1, ... in order of network name")),
    ("driver_opts", Named(&Text), Ignored),
    ("gw_priority", Count, Supported),
    ("ipv4_address", Text, Supported),
    ("ipv6_address", Text, Supported),
    ("link_local_ips", STRING_LIST, Warn("use `ipv4_address` or `ipv6_address`")),
    ("mac_address", Text, Warn("MAC addresses are assigned automatically")),
    ("priority", Count, Supported),
];

const PORT: &[Key] = &[
    ("name", Text, Ignored),
    ("mode", Text, Ignored),
    ("host_ip", Text, Supported),
    ("target", Count, Supported),
    ("published", Text, Supported),
    ("protocol", Text, Supported),
    ("app_protocol", Text, Ignored),
    ("x-dnat", Flag, Supported),
];

const LIMITS: &[Key] = &[("soft", Count, Supported), ("hard", Count, Supported)];

const MOUNT: &[Key] = &[
    ("type", OneOf(&["bind", "volume", "tmpfs", "cluster", "npipe", "image"]), Supported),
    ("source", Text, Supported),
    ("target", Text, Supported),
    ("read_only", Flag, Supported),
    ("consistency", Text, Ignored),
    ("bind", Any, Ignored),
    (
        "volume",
        Keys(&[
            ("labels", Pairs, Ignored),
            ("nocopy", Flag, Warn("empty volumes are always populated from the image")),
            ("subpath", Text, Supported),
        ]),
        Supported,
    ),
    ("tmpfs", Keys(&[("size", Size, Supported), ("mode", Mode, Supported)]), Supported),
    ("image", Any, Supported),
];

/// The schema of a service's `configs` and `secrets` lists.
const FILES: super::Shape = List(&ListSchema { expand: short::expand_source, item: Keys(FILE), id: file_id });
const FILE: &[Key] = &[
    ("source", Text, Supported),
    ("target", Text, Supported),
    ("uid", Text, Supported),
    ("gid", Text, Supported),
    ("mode", Mode, Supported),
];

const HOOKS: super::Shape = List(&ListSchema { expand: as_is, item: Keys(HOOK_KEYS), id: no_id });
const HOOK_KEYS: &[Key] = &[
    ("command", Command, Supported),
    ("image", Text, Supported),
    ("user", Text, Supported),
    ("privileged", Flag, Supported),
    ("working_dir", Text, Supported),
    ("environment", Environment, Supported),
    ("per_replica", Flag, Supported),
];

fn target_id(node: &Node) -> Option<String> {
    node.text_of("target").map(str::to_owned)
}

fn path_id(node: &Node) -> Option<String> {
    node.text_of("path").map(str::to_owned)
}

fn file_id(node: &Node) -> Option<String> {
    node.text_of("target").or(node.text_of("source")).map(str::to_owned)
}

/// The key by which published ports are merged: host address, host port, machine port and protocol.
fn port_id(node: &Node) -> Option<String> {
    let target = match &node.get("target")?.value {
        Value::Count(target) => *target,
        _ => return None,
    };
    let all = ["host_ip", "published", "protocol"].map(|key| node.text_of(key).unwrap_or_default());
    Some(format!("{}:{}:{target}/{}", all[0], all[1], all[2]))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use serde_json::Value;

    use super::super::project::FILE;
    use super::*;

    /// Reads the keys at the JSON pointer `part` from the compose-spec schema, which is stored outside the repository.
    #[expect(clippy::disallowed_methods, reason = "this test reads the schema")]
    fn schema_keys(part: &str) -> BTreeSet<String> {
        let path =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../../shared/compose/spec/compose-spec.schema.json");
        let schema: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        schema.pointer(part).unwrap().as_object().unwrap().keys().cloned().collect()
    }

    #[test]
    #[ignore = "needs ../shared/compose"]
    fn keys_match_the_compose_specification() {
        for (part, keys) in [
            ("/properties", FILE),
            ("/$defs/service/properties", SERVICE),
            ("/$defs/service/properties/build/oneOf/1/properties", BUILD),
            ("/$defs/healthcheck/properties", HEALTH),
            ("/$defs/deployment/properties", DEPLOY),
            ("/$defs/deployment/properties/resources/properties/reservations/properties", RESERVATIONS),
        ] {
            let defined: BTreeSet<String> = keys.iter().map(|key| key.0.to_owned()).collect();
            assert_eq!(defined, schema_keys(part), "{part}");
        }
    }

    #[test]
    fn the_manual_names_every_key_of_a_service() {
        let manual = include_str!("../../../../../docs/guides/compose.md");
        let missing: Vec<&str> =
            SERVICE.iter().map(|key| key.0).filter(|key| !manual.contains(&format!("`{key}`"))).collect();
        assert!(missing.is_empty(), "docs/guides/compose.md lacks {missing:?}");
    }
}
