//! Checks before a move to a node. All of them run, so that the user sees every obstacle at once. No IO.

use fabric::model::MachineSpec;
use fabric::{NodeCapacity, Reason, human, reason};

use super::{Candidate, ImageFit, fits, image::too_large_message};

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreflightCheck {
    /// Stable name: `pinned`, `node`, `version`, `disk`, `room`, `image`, `constraints` or `qemu`.
    pub name: &'static str,
    pub passed: bool,
    pub message: String,
}

/// Runs all checks that need only the ledger and gossip. `image_bytes` is the size of the machine's image, if known.
pub fn preflight_checks(spec: &MachineSpec, node: &Candidate, image_bytes: Option<u64>) -> Vec<PreflightCheck> {
    let check = |name, passed, if_passed: String, if_failed: String| PreflightCheck {
        name,
        passed,
        message: if passed { if_passed } else { if_failed },
    };
    let name = &node.name;
    let describe = |cpu: u32, memory: u64| format!("{} and {}", human::cpu(cpu.into()), human::bytes(memory));
    let (free, needed) = (
        NodeCapacity::formatted(describe(node.free.cpu_millis, node.free.memory_bytes)),
        describe(spec.resources.cpu_millis, spec.resources.memory_bytes),
    );
    let image = match (node.has_image, image_bytes) {
        (true, _) => format!("{name} already has the image"),
        (false, Some(bytes)) => {
            format!("{name} will fetch the image ({}) while the machine keeps running", human::bytes(bytes))
        }
        (false, None) => format!("{name} will fetch the image while the machine keeps running"),
    };
    let mut checks = vec![
        check(
            "pinned",
            spec.pinned.is_none_or(|pinned| pinned == node.id),
            "the machine is not pinned to another node".into(),
            "the machine is pinned to another node".into(),
        ),
        check(
            "node",
            node.alive && node.unschedulable.is_none(),
            format!("{name} is schedulable"),
            match node.unschedulable {
                Some(reason) if node.alive => format!("{name} {reason}"),
                _ => format!("{name} is unreachable"),
            },
        ),
        check(
            "version",
            !node.outdated,
            format!("{name} runs a compatible version"),
            reason!(NodeOutdated, name).to_string(),
        ),
        check(
            "disk",
            !node.disk_full,
            format!("{name} has enough disk space"),
            reason!(NodeDiskFull, name).to_string(),
        ),
        check(
            "room",
            fits(node, spec),
            format!("{name} has capacity for the required {needed}"),
            reason!(DestinationFull, name, free, needed).to_string(),
        ),
        match node.image_fit {
            ImageFit::TooLarge { needed } => check("image", false, image, too_large_message(name, needed).to_string()),
            ImageFit::Enough | ImageFit::Scarce => check("image", true, image, String::new()),
        },
    ];
    checks.extend(
        node.mismatch.iter().map(|it| check("constraints", false, String::new(), format!("{name} {}", it.reason()))),
    );
    checks.extend(spec.options.is_vm().then(|| check_hypervisor(spec, node)));
    checks
}

fn check_hypervisor(spec: &MachineSpec, node: &Candidate) -> PreflightCheck {
    let (unmet, name) = (spec.options.unmet_requirement(node.hypervisor.as_ref()), &node.name);
    let message = match (&unmet, &node.hypervisor) {
        (None, Some(it)) => format!("{name} runs virtual machines with {}", it.accelerator()),
        (unmet, _) => format!("{name} {}", unmet.as_ref().map_or_else(String::new, Reason::to_string)),
    };
    PreflightCheck { name: "qemu", passed: unmet.is_none(), message }
}

/// The failed checks in one sentence; none when all have passed.
pub fn preflight_failure(checks: &[PreflightCheck]) -> Option<String> {
    let failed: Vec<&str> = checks.iter().filter(|check| !check.passed).map(|check| check.message.as_str()).collect();
    (!failed.is_empty()).then(|| failed.join("; "))
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;

    use super::*;
    use crate::fixtures;

    #[test]
    fn all_obstacles_are_reported_together() {
        let spec = MachineSpec::new("shell".parse().unwrap());
        let good = fixtures::candidate(2);
        let results = preflight_checks(&spec, &good, Some(80 << 20));
        assert_eq!(preflight_failure(&results), None);
        let image = results.iter().find(|check| check.name == "image").unwrap();
        assert_eq!(image.message, "n2 will fetch the image (80 MiB) while the machine keeps running");
        let image_fit = ImageFit::TooLarge { needed: 80 << 20 };
        let mut bad = Candidate {
            disk_full: true,
            unschedulable: Some(crate::placement::Unschedulable::NoInbound),
            image_fit,
            ..good
        };
        bad.free.memory_bytes = 1 << 20;
        let pinned = MachineSpec { pinned: Some(NodeId([7; 32])), ..spec };
        let message = preflight_failure(&preflight_checks(&pinned, &bad, None)).unwrap();
        for part in [
            "pinned to another",
            "n2 accepts no connections",
            "disk of n2 is nearly full",
            "4 CPU and 1 MiB free of",
            "too little disk space for the image (80 MiB)",
        ] {
            assert!(message.contains(part), "no {part:?} in {message}");
        }
        assert!(!message.contains("outdated"), "{message}");
    }
}
