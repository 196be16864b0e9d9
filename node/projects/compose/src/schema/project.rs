//! The schema of a compose file's top-level sections. Keys are in the order in which Docker Compose prints them.

use super::Shape::{Any, Flag, Keys, List, Named, Pairs, Path, Short, Text};
use super::Support::{Ignored, Rejected, Supported, Warn};
use super::{Key, ListSchema, STRING_LIST, Shape, no_id, short};
use crate::schema::service::SERVICE;

/// The top-level keys of a compose file.
pub(crate) const FILE: &[Key] = &[
    ("version", Text, Ignored),
    ("name", Text, Supported),
    ("include", List(&INCLUDES), Supported),
    ("services", SERVICES, Supported),
    ("networks", Named(&Short(short::expand_external, &Keys(NETWORK))), Supported),
    ("volumes", Named(&Short(short::expand_external, &Keys(VOLUME))), Supported),
    ("secrets", Named(&Short(short::expand_external, &Keys(SECRET))), Supported),
    ("configs", Named(&Short(short::expand_external, &Keys(CONFIG))), Supported),
    ("models", Any, Rejected("run the model as a service")),
];

pub(crate) const SERVICES: Shape = Named(&Keys(SERVICE));

const INCLUDES: ListSchema = ListSchema { expand: short::expand_include, item: Keys(INCLUDE), id: no_id };
const INCLUDE: &[Key] =
    &[("path", STRING_LIST, Supported), ("project_directory", Text, Supported), ("env_file", STRING_LIST, Supported)];

const NO_DRIVERS: &str = "the cluster stores configs and secrets itself";

const NETWORK: &[Key] = &[
    ("name", Text, Supported),
    ("driver", Text, Supported),
    ("driver_opts", Named(&Text), Supported),
    ("ipam", Keys(IPAM), Supported),
    ("external", Flag, Supported),
    ("internal", Flag, Supported),
    ("attachable", Flag, Ignored),
    ("labels", Pairs, Ignored),
    ("enable_ipv4", Flag, Ignored),
    ("enable_ipv6", Flag, Supported),
];

const IPAM: &[Key] = &[
    ("driver", Text, Ignored),
    ("config", List(&ListSchema { expand: super::as_is, item: Keys(SUBNET), id: subnet_id }), Supported),
    ("options", Named(&Text), Ignored),
];

const SUBNET: &[Key] = &[
    ("subnet", Text, Supported),
    ("gateway", Text, Warn("the gateway is always the first address of the subnet")),
    ("ip_range", Text, Warn("addresses are allocated from the whole subnet")),
    ("aux_addresses", Named(&Text), Warn("addresses are allocated from the whole subnet")),
];

fn subnet_id(node: &crate::yaml::Node) -> Option<String> {
    node.text_of("subnet").map(str::to_owned)
}

const VOLUME: &[Key] = &[
    ("name", Text, Supported),
    ("driver", Text, Supported),
    ("driver_opts", Named(&Text), Supported),
    ("external", Flag, Supported),
    ("labels", Pairs, Ignored),
];

const SECRET: &[Key] = &[
    ("name", Text, Supported),
    ("file", Path, Supported),
    ("environment", Text, Supported),
    ("external", Flag, Supported),
    ("labels", Pairs, Ignored),
    ("driver", Text, Rejected(NO_DRIVERS)),
    ("driver_opts", Named(&Text), Rejected(NO_DRIVERS)),
    ("template_driver", Text, Rejected(NO_DRIVERS)),
];

const CONFIG: &[Key] = &[
    ("name", Text, Supported),
    ("file", Path, Supported),
    ("environment", Text, Supported),
    ("content", Text, Supported),
    ("external", Flag, Supported),
    ("labels", Pairs, Ignored),
    ("template_driver", Text, Rejected(NO_DRIVERS)),
];
