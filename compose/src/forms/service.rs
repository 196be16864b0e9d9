//! The keys of a service, in the order in which Docker Compose prints them.

use super::Shape::{
    Any, Command, Count, Driven, Either, Environment, Flag, Keys, List, Mode, Named, Number, Pairs, Path, Short, Size,
    Span, Text, Word,
};
use super::Support::{Done, Moot, Refused, Without};
use super::{Items, Key, WORDS, as_is, nothing, short, whole};
use crate::yaml::{Node, Value};

const RANGE: &str = "the cluster shares what a node has by deploy.resources";
const OWN_SPACE: &str = "machines have spaces of their own, since they run on any node";
const HOOK: &str = "put it into the program that the service starts";

/// The keys of a service.
pub const SERVICE: &[Key] = &[
    ("profiles", WORDS, Done),
    ("annotations", Pairs, Moot),
    ("attach", Flag, Moot),
    ("build", Short(short::build, &Keys(BUILD)), Done),
    ("develop", Any, Moot),
    ("blkio_config", Any, Without(RANGE)),
    ("cap_add", WORDS, Done),
    ("cap_drop", WORDS, Done),
    ("cgroup_parent", Text, Without(RANGE)),
    ("cgroup", Text, Done),
    ("cpu_count", Count, Without("say it as cpus")),
    ("cpu_percent", Number, Without("say it as cpus")),
    ("cpu_period", Count, Done),
    ("cpu_quota", Count, Done),
    ("cpu_rt_period", Text, Without(RANGE)),
    ("cpu_rt_runtime", Text, Without(RANGE)),
    ("cpus", Number, Done),
    ("cpuset", Text, Without("machines use all cores of their node, as much as cpus allows")),
    ("cpu_shares", Count, Without("say it as deploy.resources.reservations.cpus")),
    ("command", Command, Done),
    ("configs", FILES, Done),
    ("container_name", Text, Done),
    ("credential_spec", Any, Refused("it is for Windows")),
    ("depends_on", Short(short::dependencies, &Named(&Keys(DEPENDENCY))), Done),
    ("deploy", Keys(DEPLOY), Done),
    ("device_cgroup_rules", WORDS, Without("name the devices themselves: devices")),
    ("devices", List(&Items { long: short::device, item: Keys(DEVICE), id: target }), Done),
    ("dns", WORDS, Without("other names are asked of the resolvers of the nodes")),
    ("dns_opt", WORDS, Without("other names are asked of the resolvers of the nodes")),
    ("dns_search", WORDS, Without("write names in full")),
    ("domainname", Text, Done),
    ("entrypoint", Command, Done),
    ("provider", Any, Refused("only images are run")),
    ("environment", Environment, Done),
    ("env_file", Short(short::one_or_more, &List(&VARIABLES)), Done),
    ("expose", WORDS, Moot),
    ("extends", Short(short::extends, &Keys(EXTENDS)), Done),
    ("external_links", WORDS, Without("put both into one network")),
    ("extra_hosts", Short(short::hosts, &WORDS), Done),
    ("group_add", WORDS, Without("name the group in user: USER:GROUP")),
    ("gpus", Any, Refused("name the device files: devices")),
    ("hostname", Text, Done),
    ("healthcheck", Keys(HEALTH), Done),
    ("image", Text, Done),
    ("init", Flag, Done),
    ("ipc", Text, Done),
    ("isolation", Text, Moot),
    ("labels", Pairs, Done),
    ("label_file", PATHS, Done),
    ("links", WORDS, Done),
    ("logging", Driven(LOGGING), Done),
    ("mem_limit", Size, Done),
    ("mem_reservation", Size, Done),
    ("memswap_limit", Size, Moot),
    ("mem_swappiness", Text, Moot),
    ("mac_address", Text, Without("the network gives each machine one")),
    ("models", Any, Refused("run the model as a service")),
    ("networks", Short(short::names, &Named(&Keys(INTERFACE))), Done),
    ("network_mode", Text, Done),
    ("oom_kill_disable", Flag, Without("give the service more memory")),
    ("oom_score_adj", Count, Without("under pressure, whoever is furthest above its guarantee pays first")),
    ("pid", Text, Done),
    ("pids_limit", Count, Done),
    ("platform", Text, Done),
    ("ports", List(&Items { long: short::ports, item: Keys(PORT), id: published }), Done),
    ("privileged", Flag, Done),
    ("pull_policy", Text, Done),
    ("pull_refresh_after", Text, Moot),
    ("read_only", Flag, Done),
    ("restart", Text, Done),
    ("runtime", Text, Without("machines have one runtime")),
    ("scale", Count, Done),
    ("secrets", FILES, Done),
    ("security_opt", WORDS, Done),
    ("shm_size", Size, Done),
    ("stdin_open", Flag, Done),
    ("stop_grace_period", Span, Done),
    ("stop_signal", Text, Done),
    ("storage_opt", Any, Without("nodes keep disk space in reserve by themselves")),
    ("sysctls", Pairs, Done),
    ("tmpfs", WORDS, Done),
    ("tty", Flag, Done),
    ("ulimits", Named(&Either(&Keys(LIMITS), &Count)), Done),
    ("use_api_socket", Flag, Refused("there is no Docker on the nodes")),
    ("user", Text, Done),
    ("userns_mode", Text, Without("root in a machine is nobody outside of it")),
    ("uts", Text, Without(OWN_SPACE)),
    ("volumes", List(&Items { long: short::mount, item: Keys(MOUNT), id: target }), Done),
    ("volumes_from", WORDS, Done),
    ("working_dir", Text, Done),
    ("pre_start", HOOKS, Refused(HOOK)),
    ("post_start", HOOKS, Refused(HOOK)),
    ("pre_stop", HOOKS, Refused(HOOK)),
];

const PATHS: super::Shape = Short(short::one_or_more, &List(&Items { long: as_is, item: Path, id: whole }));

const VARIABLES: Items = Items { long: short::variables, item: Keys(VARIABLES_KEYS), id: path };
const VARIABLES_KEYS: &[Key] = &[("path", Path, Done), ("format", Word(&["raw"]), Done), ("required", Flag, Done)];

const EXTENDS: &[Key] = &[("file", Text, Done), ("service", Text, Done)];

const BUILD: &[Key] = &[
    ("context", Text, Done),
    ("dockerfile", Text, Done),
    ("dockerfile_inline", Text, Done),
    ("entitlements", WORDS, Without("builds run with the rights of whoever starts them")),
    ("args", Environment, Done),
    ("ssh", Any, Done),
    ("labels", Pairs, Done),
    ("cache_from", WORDS, Done),
    ("cache_to", WORDS, Moot),
    ("no_cache", Flag, Done),
    ("no_cache_filter", WORDS, Moot),
    ("additional_contexts", Pairs, Done),
    ("pull", Flag, Done),
    ("extra_hosts", Short(short::hosts, &WORDS), Done),
    ("isolation", Text, Moot),
    ("network", Text, Done),
    ("provenance", Text, Moot),
    ("sbom", Text, Moot),
    ("target", Text, Done),
    ("secrets", FILES, Done),
    ("shm_size", Size, Done),
    ("tags", WORDS, Moot),
    ("ulimits", Named(&Either(&Keys(LIMITS), &Count)), Moot),
    ("platforms", WORDS, Moot),
    ("privileged", Flag, Without("builds run with the rights of whoever starts them")),
];

const DEPENDENCY: &[Key] = &[
    ("condition", Word(&["service_started", "service_healthy", "service_completed_successfully"]), Done),
    ("restart", Flag, Moot),
    ("required", Flag, Done),
];

const DEPLOY: &[Key] = &[
    ("mode", Word(&["replicated", "global", "replicated-job", "global-job"]), Done),
    ("replicas", Count, Done),
    ("labels", Pairs, Done),
    ("update_config", Keys(UPDATE), Done),
    ("rollback_config", Keys(UPDATE), Moot),
    ("resources", Keys(RESOURCES), Done),
    ("restart_policy", Keys(RESTART), Done),
    ("placement", Keys(PLACEMENT), Done),
    ("endpoint_mode", Text, Moot),
];

const UPDATE: &[Key] = &[
    ("parallelism", Count, Done),
    ("delay", Span, Done),
    ("failure_action", Word(&["continue", "pause", "rollback"]), Done),
    ("monitor", Span, Done),
    ("max_failure_ratio", Number, Without("an update ends at its first failure")),
    ("order", Word(&["start-first", "stop-first"]), Done),
];

const RESOURCES: &[Key] = &[
    ("limits", Keys(&[("cpus", Number, Done), ("memory", Size, Done), ("pids", Count, Done)]), Done),
    ("reservations", Keys(RESERVATIONS), Done),
];

const RESERVATIONS: &[Key] = &[
    ("cpus", Number, Done),
    ("memory", Size, Done),
    ("generic_resources", Any, Refused("label the nodes that have it, and use placement.constraints")),
    ("devices", Any, Refused("name the device files: devices")),
];

const RESTART: &[Key] = &[
    ("condition", Word(&["none", "on-failure", "any"]), Done),
    ("delay", Span, Moot),
    ("max_attempts", Count, Without("a program that fails is started again after ever longer pauses")),
    ("window", Span, Moot),
];

const PLACEMENT: &[Key] = &[
    ("constraints", WORDS, Done),
    ("preferences", Any, Moot),
    ("max_replicas_per_node", Count, Without("machines of a service are spread over nodes by themselves")),
];

const DEVICE: &[Key] = &[("source", Text, Done), ("target", Text, Done), ("permissions", Text, Done)];

const HEALTH: &[Key] = &[
    ("test", Short(short::test, &Command), Done),
    ("timeout", Span, Done),
    ("interval", Span, Done),
    ("retries", Count, Done),
    ("start_period", Span, Done),
    ("start_interval", Span, Moot),
    ("disable", Flag, Done),
];

const LOGGING: &[Key] = &[("driver", Text, Done), ("options", Named(&Text), Moot)];

const INTERFACE: &[Key] = &[
    ("aliases", WORDS, Done),
    ("interface_name", Text, Without("interfaces are eth0, eth1, ... in the order of the networks' names")),
    ("driver_opts", Named(&Text), Moot),
    ("gw_priority", Count, Done),
    ("ipv4_address", Text, Done),
    ("ipv6_address", Text, Done),
    ("link_local_ips", WORDS, Without("use ipv4_address or ipv6_address")),
    ("mac_address", Text, Without("the network gives each machine one")),
    ("priority", Count, Done),
];

const PORT: &[Key] = &[
    ("name", Text, Moot),
    ("mode", Text, Moot),
    ("host_ip", Text, Done),
    ("target", Count, Done),
    ("published", Text, Done),
    ("protocol", Text, Done),
    ("app_protocol", Text, Moot),
];

const LIMITS: &[Key] = &[("soft", Count, Done), ("hard", Count, Done)];

const MOUNT: &[Key] = &[
    ("type", Word(&["bind", "volume", "tmpfs", "cluster", "npipe", "image"]), Done),
    ("source", Text, Done),
    ("target", Text, Done),
    ("read_only", Flag, Done),
    ("consistency", Text, Moot),
    ("bind", Any, Moot),
    (
        "volume",
        Keys(&[
            ("labels", Pairs, Moot),
            ("nocopy", Flag, Without("an empty volume begins with what the image has there")),
            ("subpath", Text, Done),
        ]),
        Done,
    ),
    ("tmpfs", Keys(&[("size", Size, Done), ("mode", Mode, Done)]), Done),
    ("image", Any, Done),
];

/// Configs and secrets in a service.
const FILES: super::Shape = List(&Items { long: short::source, item: Keys(FILE), id: file });
const FILE: &[Key] =
    &[("source", Text, Done), ("target", Text, Done), ("uid", Text, Done), ("gid", Text, Done), ("mode", Mode, Done)];

const HOOKS: super::Shape = List(&Items { long: as_is, item: Keys(HOOK_KEYS), id: nothing });
const HOOK_KEYS: &[Key] = &[
    ("command", Command, Done),
    ("image", Text, Done),
    ("user", Text, Done),
    ("privileged", Flag, Done),
    ("working_dir", Text, Done),
    ("environment", Environment, Done),
    ("per_replica", Flag, Done),
];

fn target(node: &Node) -> Option<String> {
    node.text_of("target").map(str::to_owned)
}

fn path(node: &Node) -> Option<String> {
    node.text_of("path").map(str::to_owned)
}

fn file(node: &Node) -> Option<String> {
    node.text_of("target").or(node.text_of("source")).map(str::to_owned)
}

/// Id of a published port: host address, host port, port of the machine and protocol.
fn published(node: &Node) -> Option<String> {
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

    /// The keys of a part of the specification's schema, which lies beside the repository.
    #[expect(clippy::disallowed_methods, reason = "this test reads the schema")]
    fn specified(part: &str) -> BTreeSet<String> {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/compose/spec/compose-spec.schema.json");
        let schema: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        schema.pointer(part).unwrap().as_object().unwrap().keys().cloned().collect()
    }

    #[test]
    fn the_keys_are_those_of_the_specification() {
        for (part, keys) in [
            ("/properties", FILE),
            ("/$defs/service/properties", SERVICE),
            ("/$defs/service/properties/build/oneOf/1/properties", BUILD),
            ("/$defs/healthcheck/properties", HEALTH),
            ("/$defs/deployment/properties", DEPLOY),
            ("/$defs/deployment/properties/resources/properties/reservations/properties", RESERVATIONS),
        ] {
            let known: BTreeSet<String> = keys.iter().map(|key| key.0.to_owned()).collect();
            assert_eq!(known, specified(part), "{part}");
        }
    }

    #[test]
    fn the_manual_names_every_key_of_a_service() {
        let manual = include_str!("../../../docs/compose.md");
        let missing: Vec<&str> =
            SERVICE.iter().map(|key| key.0).filter(|key| !manual.contains(&format!("`{key}`"))).collect();
        assert!(missing.is_empty(), "docs/compose.md lacks {missing:?}");
    }
}
