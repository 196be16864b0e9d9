//! Names of objects in the cluster, and the aliases by which services find each other.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{Diagnostic, Level};
use crate::load::Project;

/// Maximum length of a service name. Leaves space for the machine number suffix.
const NAME_BYTES_MAX: usize = 56;
/// Maximum length of a per-machine volume name. Leaves space for the machine number or node id.
const PER_MACHINE_BYTES_MAX: usize = 52;
/// Limit for all aliases of a service together, in bytes.
const ALIASES_BYTES_MAX: usize = 255;

/// Converts text to a valid name (`a-z`, `0-9` and `-`). If the result would be too long or empty, it is truncated and
/// a hash of the original text is appended.
pub fn sanitize(text: &str) -> String {
    sanitize_to(text, NAME_BYTES_MAX)
}

/// The name pattern of a service's per-machine volumes at `path`. The cluster replaces `#` with the machine number.
pub fn per_machine_volume(service: &str, path: &str) -> String {
    format!("{}-#", sanitize_to(&format!("{service}-at-{}", path.trim_matches('/')), PER_MACHINE_BYTES_MAX))
}

fn sanitize_to(text: &str, len_max: usize) -> String {
    let letter = |letter: char| if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { '-' };
    let name: String = text.chars().map(letter).collect();
    let name = name.trim_matches('-');
    if !name.is_empty() && name.len() <= len_max {
        return name.to_owned();
    }
    let sum = format!("{:08x}", fnv1a(text) as u32);
    let prefix_len = len_max - sum.len() - 1;
    format!("{}-{sum}", name[..name.len().min(prefix_len)].trim_matches('-')).trim_start_matches('-').to_owned()
}

/// The FNV-1a hash. It is not secure, but stable across versions, which is all that names need.
pub fn fnv1a(text: &str) -> u64 {
    let step = |sum: u64, byte: u8| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    text.bytes().fold(0xcbf2_9ce4_8422_2325, step)
}

/// The name of a service in the cluster.
pub fn service_name(project: &Project, key: &str) -> String {
    sanitize(&format!("{}-{key}", project.name))
}

/// The cluster names of all services in the files, including those of inactive profiles.
pub fn service_names(project: &Project) -> BTreeSet<String> {
    let keys = project.services().map(|(key, _)| key).chain(project.disabled_services.keys());
    keys.map(|key| service_name(project, key)).collect()
}

/// The aliases of each service: its key, its container and host name, its aliases in networks, and the names by which
/// other services link to it.
pub fn aliases(project: &Project, diagnostics: &mut Vec<Diagnostic>) -> BTreeMap<String, BTreeSet<String>> {
    let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (key, service) in project.services() {
        let own = all.entry(key.clone()).or_default();
        own.insert(key.clone());
        own.extend(["container_name", "hostname"].iter().filter_map(|name| service.text_of(name)).map(str::to_owned));
        own.extend(service.entries("networks").flat_map(|(_, network)| network.texts_of("aliases")));
        for link in service.texts_of("links") {
            if let Some((other, alias)) = link.split_once(':') {
                all.entry(other.to_owned()).or_default().insert(alias.to_owned());
            }
        }
    }
    for (key, names) in &mut all {
        // The service's own name comes first, so that the size limit never drops it.
        let (own, others): (BTreeSet<String>, BTreeSet<String>) =
            std::mem::take(names).into_iter().partition(|name| name == key);
        let mut bytes = 0;
        let (accepted, dropped): (Vec<String>, Vec<String>) = own.into_iter().chain(others).partition(|name| {
            let fits = is_valid_alias(name) && bytes + name.len() < ALIASES_BYTES_MAX;
            bytes += if fits { name.len() + 1 } else { 0 };
            fits
        });
        *names = accepted.into_iter().map(|name| name.to_ascii_lowercase()).collect();
        let location = project.services().find(|(name, _)| *name == key).map(|(_, service)| &service.location);
        if let (Some(location), false) = (location, dropped.is_empty()) {
            let message = format!(
                "ignored DNS aliases {}: expected a-z, 0-9, -, _ and dots, and at most {ALIASES_BYTES_MAX} \
                 characters in total per service",
                dropped.join(", ")
            );
            diagnostics.push(Diagnostic::at(Level::Warning, location, format!("services.{key}"), message));
        }
    }
    all
}

/// Whether a name is a valid alias. It may have several labels: `xmpp.meet.jitsi`.
fn is_valid_alias(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    name.split('.').all(|part| (1..=63).contains(&part.len()) && part.bytes().all(is_allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitized_names_are_valid_cluster_names() {
        assert_eq!(["shop-web", "My_App-db_1", "_x_"].map(sanitize), ["shop-web", "my-app-db-1", "x"]);
        let long = sanitize(&"very-long-".repeat(9));
        assert!(long.len() <= NAME_BYTES_MAX && long != sanitize(&"very-long-".repeat(8)), "{long}");
        assert_eq!(sanitize("ä").len(), 8, "{}", sanitize("ä"));
        assert_eq!(per_machine_volume("shop-web", "/app/node_modules/"), "shop-web-at-app-node-modules-#");
        assert_eq!(per_machine_volume(&long, "/data").len(), PER_MACHINE_BYTES_MAX + 2);
    }
}
