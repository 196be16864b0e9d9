//! Checks before a machine moves to a node, each with its reason. All are made, so that a user sees all obstacles at
//! once. Pure.

use fabric::human;
use fabric::model::MachineSpec;

use super::{Candidate, ImageRoom, fits, image::too_large};

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// Its name: `pinned`, `node`, `version`, `disk`, `room`, `image`, `qemu`; stable.
    pub name: &'static str,
    /// Whether it passed.
    pub passed: bool,
    /// The result in words.
    pub words: String,
}

/// Makes all checks that the ledger and gossip allow. `image_bytes` is the size of the machine's image, where it is
/// known.
pub fn checks(spec: &MachineSpec, node: &Candidate, image_bytes: Option<u64>) -> Vec<Check> {
    let check =
        |name, passed, well: String, badly: String| Check { name, passed, words: if passed { well } else { badly } };
    let name = &node.name;
    let room = |cpu: u32, memory: u64| format!("{} and {}", human::cpu(cpu.into()), human::bytes(memory));
    let (free, needed) = (
        room(node.free.cpu_millis, node.free.memory_bytes),
        room(spec.resources.cpu_millis, spec.resources.memory_bytes),
    );
    let image = match (node.has_image, image_bytes) {
        (true, _) => format!("{name} has its image"),
        (false, Some(bytes)) => {
            format!("{name} fetches its image first, {}, while the machine runs", human::bytes(bytes))
        }
        (false, None) => format!("{name} fetches its image first, while the machine runs"),
    };
    let mut checks = vec![
        check(
            "pinned",
            spec.pinned.is_none_or(|pinned| pinned == node.id),
            "it is not bound to another node".into(),
            "it is pinned to another node".into(),
        ),
        check(
            "node",
            node.alive && node.closed.is_none(),
            format!("{name} takes machines"),
            match node.closed {
                Some(reason) if node.alive => format!("{name} {reason}"),
                _ => format!("{name} is not reachable"),
            },
        ),
        check(
            "version",
            !node.outdated,
            format!("{name} runs a version that the cluster needs"),
            format!("{name} runs an earlier version of smartnode than the cluster needs: upgrade it"),
        ),
        check("disk", !node.full, format!("the disk of {name} has room"), format!("the disk of {name} is nearly full")),
        check(
            "room",
            fits(node, spec),
            format!("{name} has {free} free, and {needed} are needed"),
            format!("{name} has {free} free of the {needed} that are needed"),
        ),
        match node.image_room {
            ImageRoom::Lacking { needed } => check("image", false, image, too_large(name, needed)),
            ImageRoom::Enough | ImageRoom::Scarce => check("image", true, image, String::new()),
        },
    ];
    checks.extend(spec.options.is_vm().then(|| hypervisor(spec, node)));
    checks
}

fn hypervisor(spec: &MachineSpec, node: &Candidate) -> Check {
    let (lack, name) = (spec.options.lacks(node.hypervisor.as_ref()), &node.name);
    let words = match (lack, &node.hypervisor) {
        (None, Some(it)) => format!("{name} runs virtual machines by {}", it.means()),
        (lack, _) => format!("{name} {}", lack.unwrap_or_default()),
    };
    Check { name: "qemu", passed: lack.is_none(), words }
}

/// The failed checks in one sentence; none when all have passed.
pub fn obstacles(checks: &[Check]) -> Option<String> {
    let failed: Vec<&str> = checks.iter().filter(|check| !check.passed).map(|check| check.words.as_str()).collect();
    (!failed.is_empty()).then(|| failed.join("; "))
}

#[cfg(test)]
mod tests {
    use fabric::ids::NodeId;

    use super::*;
    use crate::fixtures;

    #[test]
    fn everything_that_stands_in_the_way_is_told_at_once() {
        let spec = MachineSpec::new("shell".parse().unwrap());
        let good = fixtures::candidate(2);
        let found = checks(&spec, &good, Some(80 << 20));
        assert_eq!(obstacles(&found), None);
        let image = found.iter().find(|check| check.name == "image").unwrap();
        assert_eq!(image.words, "n2 fetches its image first, 80 MiB, while the machine runs");
        let image_room = ImageRoom::Lacking { needed: 80 << 20 };
        let mut bad = Candidate { full: true, closed: Some(crate::schedule::Closed::NoInbound), image_room, ..good };
        bad.free.memory_bytes = 1 << 20;
        let pinned = MachineSpec { pinned: Some(NodeId([7; 32])), ..spec };
        let words = obstacles(&checks(&pinned, &bad, None)).unwrap();
        for part in [
            "pinned to another",
            "n2 accepts no connections",
            "disk of n2 is nearly full",
            "4 CPU and 1 MiB free of",
            "no room for its image, which takes 80 MiB",
        ] {
            assert!(words.contains(part), "no {part:?} in {words}");
        }
        assert!(!words.contains("earlier version"), "{words}");
    }
}
