//! Maps legacy event kinds to their current names. For compatibility, an event keeps the legacy value in `kind` and has
//! the current name in `name`.

/// The kind of the warning in an event stream that lacks the local events of some nodes.
pub const INCOMPLETE: &str = "events-incomplete";

/// Pairs of (legacy kind, current name).
const RENAMED: &[(&str, &str)] = &[
    ("unwell", "alert-firing"),
    ("well-again", "alert-resolved"),
    ("mute-alarm", "mute-alert"),
    ("unmute-alarm", "unmute-alert"),
    ("machine-placed", "machine-scheduled"),
    ("machine-ended", "machine-exited"),
    ("machine-taken-over", "machine-rescheduled"),
    ("move-begun", "move-started"),
    ("job-begun", "job-started"),
    ("deployment-begun", "deployment-started"),
    ("service-rolls-back", "service-rolling-back"),
    ("volume-settled", "volume-available"),
    ("volume-from-copy", "volume-failed-over"),
    ("back-up", "cluster-backed-up"),
    ("node-admitted", "node-joined"),
    ("node-answers", "node-responding"),
    ("disk-room", "disk-space-recovered"),
    ("front-door-closed", "ingress-port-failed"),
    ("kept-volume-removed", "retained-volume-removed"),
    ("restore-kept-volume", "restore-retained-volume"),
    ("carry-vpn-client", "move-vpn-client"),
    ("give-up-certificate", "certificate-failed"),
    ("lose-proof", "domain-unverified"),
    ("begin-balancing", "enable-balancing"),
    ("end-balancing", "disable-balancing"),
    ("end-backups", "disable-backups"),
    ("exec-in", "exec-machine"),
];

pub fn standard_name(kind: &str) -> &str {
    RENAMED.iter().find(|(released, _)| *released == kind).map_or(kind, |(_, name)| name)
}
