//! AppArmor profiles of the host, which attach to binaries by path.

use crate::fixtures::ensure_node;
use crate::host::Host;

const BINARY: &str = "/opt/busybox-confined";
const LABEL: &str = "smartnode-machine (enforce)";
const REMOVE: &str = "/sys/kernel/security/apparmor/.remove";
const DISABLE: &str = "/etc/apparmor.d/disable/smartnode-machine";

pub(super) fn host_profiles_do_not_attach_to_machines(host: &Host) {
    ensure_node(host);
    host.defer(&format!("rm -f {DISABLE} {BINARY}; printf confined > {REMOVE}; sn machine delete confined --wait"));
    host.run(&format!(
        "cp /bin/busybox {BINARY}
        apparmor_parser -rK <<< 'profile confined {BINARY} flags=(attach_disconnected) {{ file, deny /proc/** r, }}'
        sn image from-host confined {BINARY} /bin/sh"
    ));
    // The first run exits, so that a restart by the supervisor is covered too.
    let print_label = format!("{BINARY} cat /proc/self/attr/current");
    host.run(&format!(
        "sn machine create confined --image confined --node n1 --security-opt no-new-privileges \
            --health-cmd '{print_label} >> /health' --health-interval 2s -- /bin/sh -c \
            '{print_label} >> /main; [ -e /ran ] && exec {BINARY} sleep 9999; : > /ran'"
    ));
    let exec = "sn machine exec confined --";
    host.until(
        "the machine has restarted",
        &format!("{exec} /bin/sh -c '{{ read a; read b; }} < /main && [ -s /health ]'"),
    );
    let labels = host.run(&format!("{exec} {print_label} /main /health"));
    assert!(labels.lines().count() >= 4 && labels.lines().all(|label| label == LABEL), "{labels}");

    // Without the profile, the host's applies.
    host.run(&format!("install -D /dev/null {DISABLE}"));
    let denied = host.try_run(&format!("{exec} {print_label}"));
    assert!(denied.stderr.contains("Permission denied"), "{}{}", denied.stdout, denied.stderr);

    // The next start loads a missing profile again.
    host.run(&format!("rm {DISABLE}; printf smartnode-machine > {REMOVE}; sn machine restart confined --wait"));
    assert_eq!(host.run(&format!("{exec} {print_label}")), LABEL);
}
