//! Error messages for services that need access to their host. Machines cannot access the host, but most such services
//! have a built-in replacement.

use crate::files::basename;

/// Sockets of Docker and similar engines.
const SOCKETS: [&str; 4] = ["docker.sock", "podman.sock", "containerd.sock", "crio.sock"];
/// Paths that are meaningful only on their own host.
const HOST_ONLY_PATHS: [&str; 9] =
    ["/boot", "/dev", "/lib/modules", "/proc", "/run", "/sys", "/tmp/.X11-unix", "/var/lib/docker", "/var/run"];

/// Alternatives to tools that access the host or its container engine, keyed by substrings of the image name.
const ADVICE: [(&[&str], &str); 8] = [
    (
        &["autoheal"],
        "remove this service, and set `x-autoheal: true` on services that should restart when their health check fails",
    ),
    (
        &["socket-proxy"],
        "this service cannot work without the socket, and neither can services that use it as a Docker API proxy",
    ),
    (
        &["traefik", "nginx-proxy", "docker-proxy", "acme-companion", "letsencrypt"],
        "remove this service, and set `x-domains` on its backend services to use the built-in ingress",
    ),
    (
        &["portainer", "dockge", "yacht", "dozzle", "lazydocker"],
        "remove this service, and use `smartnode ps`, `smartnode logs` and `smartnode top`",
    ),
    (
        &["watchtower", "ouroboros", "diun"],
        "remove this service, and set `pull_policy: always` to pull images on every `smartnode up`",
    ),
    (
        &["exporter", "cadvisor", "netdata", "telegraf", "datadog", "beszel", "glances", "scrutiny"],
        "remove this service, and scrape host and machine metrics from /metrics on each node",
    ),
    (
        &["promtail", "alloy", "fluent", "filebeat", "vector", "logspout"],
        "remove this service, and read machine logs with `smartnode logs`",
    ),
    (
        &["ofelia", "volume-backup"],
        "remove this service, and use `smartnode volume backup` or `smartnode service create --schedule`",
    ),
];

fn alternative_for(image: &str) -> Option<&'static str> {
    // Ignore the registry and the owner.
    let name = basename(image).split(['@', ':']).next().unwrap_or_default().to_ascii_lowercase();
    ADVICE.iter().find(|(keywords, _)| keywords.iter().any(|word| name.contains(word))).map(|(_, advice)| *advice)
}

/// Why a service with this image cannot mount a host path, and what to do instead. `None` if the mount is allowed.
pub(crate) fn mount_error(source: &str, image: &str) -> Option<String> {
    if SOCKETS.contains(&basename(source)) {
        let fallback = "remove this mount (the service may not work without it)";
        return Some(format!("the Docker socket is not available; {}", alternative_for(image).unwrap_or(fallback)));
    }
    let is_below = |path: &str| source.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    // Desktops mount removable disks in /run/media.
    if is_below("/run/media") || (source != "/" && !HOST_ONLY_PATHS.iter().any(|path| is_below(path))) {
        return None;
    }
    let advice = match alternative_for(image) {
        Some(advice) => advice,
        None if is_below("/lib/modules") => "remove this mount, and load kernel modules on the nodes with modprobe",
        None if is_below("/dev") => "list device files under `devices`",
        None => "remove this mount, or use a volume to share files between services",
    };
    Some(format!("host path {source} is not accessible to machines; {advice}"))
}

/// The error message and advice for a `network_mode` that shares the network of the host or of another container.
pub(crate) fn network_mode_error(mode: &str) -> String {
    let advice = match mode.split_once(':') {
        Some((_, other)) => format!(
            "traffic would bypass {other}, even if both services share a network. If {other} is a VPN, \
             run the VPN and this service in one image"
        ),
        None => "remove this line, and publish ports instead, for example `ports: ['8080:80']`".to_owned(),
    };
    format!("{mode} is not supported because each machine has its own IP address; {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_error_suggests_an_alternative() {
        let error_for = |source, image| mount_error(source, image).unwrap();
        let socket = "/var/run/docker.sock";
        for (image, advice) in [
            ("traefik:v3", "x-domains"),
            ("ghcr.io/nginx-proxy/nginx-proxy", "x-domains"),
            ("containrrr/watchtower", "pull_policy"),
            ("ghcr.io/goauthentik/server:2024.2", "may not work"),
            ("", "may not work"),
            ("tecnativa/docker-socket-proxy", "cannot work"),
            ("willfarrell/autoheal", "x-autoheal"),
        ] {
            let message = error_for(socket, image);
            assert!(message.starts_with("the Docker socket") && message.contains(advice), "{image}: {message}");
        }
        assert_eq!(mount_error("/run/media/me/disk", "jellyfin"), None);
        assert!(error_for("/proc", "prom/node-exporter:latest").contains("/metrics"));
        assert!(error_for("/", "quay.io/prometheus/node-exporter").contains("/metrics"));
        assert!(error_for("/lib/modules", "ghcr.io/wg-easy/wg-easy").contains("modprobe"));
        assert!(error_for("/dev/dri", "jellyfin/jellyfin").contains("`devices`"));
        assert_eq!([mount_error("/srv/media", "traefik"), mount_error("/device", "a")], [None, None]);
        assert!(network_mode_error("host").contains("ports:") && network_mode_error("service:vpn").contains("bypass"));
    }
}
