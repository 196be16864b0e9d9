//! Volumes that each machine of a service has of its own: `data-#:/data`. The number of the machine takes the place of the
//! `#`, so that a machine that replaces another one finds the volume of that one again.

use super::VolumeMount;
use crate::model::{MachineOptions, Name, ServiceMember};

/// Stands for the machine's number in the name of its volume.
const PLACEHOLDER: char = '#';
/// The longest text that takes its place: the short id of a node.
const LONGEST_SUBSTITUTE: &str = "0123456789";

/// Whether this is the name of volumes that machines have of their own.
pub(super) fn is_per_replica(source: &str) -> bool {
    source.matches(PLACEHOLDER).count() == 1 && source.replace(PLACEHOLDER, LONGEST_SUBSTITUTE).parse::<Name>().is_ok()
}

impl VolumeMount {
    /// Whether each machine of a service has this volume of its own.
    pub fn is_per_replica(&self) -> bool {
        is_per_replica(&self.source)
    }
}

impl MachineOptions {
    /// Whether each machine of a service with these options has a volume of its own.
    pub fn has_per_replica_volumes(&self) -> bool {
        self.mounts().any(|mount| mount.is_per_replica())
    }

    /// Whether machines with these options write to a volume that is the same for all of them.
    pub fn writes_shared_volume(&self) -> bool {
        self.mounts().any(|mount| !mount.read_only && !mount.is_per_replica())
    }

    /// Names the own volumes of a machine. If the service has a machine on every node, they are named after the node: a
    /// machine with the same number may run on another one later, where these volumes are not.
    pub fn resolve_replica_volumes(&mut self, member: &ServiceMember) {
        let number = member.node.map_or_else(|| member.number.to_string(), |node| node.short());
        for text in &mut self.volumes {
            if VolumeMount::parse(text).is_some_and(|mount| mount.is_per_replica()) {
                // The name comes first. Its path may have the same character.
                *text = text.replacen(PLACEHOLDER, &number, 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;

    #[test]
    fn placeholder_resolves_to_replica_number_or_node() {
        let texts = ["data-#:/srv/#1", "shared:/shared", "#-log:/log:ro"].map(str::to_owned);
        let options = MachineOptions { volumes: texts.into(), ..MachineOptions::default() };
        assert!(options.has_per_replica_volumes() && options.writes_shared_volume() && options.check_volumes().is_ok());
        let resolved = |number, node| {
            let mut resolved = options.clone();
            resolved.resolve_replica_volumes(&ServiceMember {
                number,
                template: 1,
                node,
                run: 0,
                drain_start_ms: None,
            });
            assert!(!resolved.has_per_replica_volumes());
            resolved.volumes
        };
        assert_eq!(resolved(2, None), ["data-2:/srv/#1", "shared:/shared", "2-log:/log:ro"]);
        assert_eq!(resolved(2, Some(NodeId([0xab; 32])))[0], "data-ababababab:/srv/#1");
    }

    #[test]
    fn name_pattern_must_fit_the_longest_substitution() {
        assert!(is_per_replica("data-#") && is_per_replica(&format!("{}#", "x".repeat(53))));
        for bad in ["data", "data-##", "Data-#", "/dev/#", &format!("{}#", "x".repeat(54))] {
            assert!(!is_per_replica(bad), "{bad}");
        }
        assert!(
            !MachineOptions { volumes: vec!["data-#:/srv".into()], ..MachineOptions::default() }.writes_shared_volume()
        );
    }
}
