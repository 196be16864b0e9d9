//! nginx and haproxy as HTTP proxies, and nginx as the origin server.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use smartnode_tests::Cluster;

use super::Process;

pub(crate) const NGINX: &str = "nginx 1.22.1";
pub(crate) const HAPROXY: &str = "haproxy 2.6.12";
/// Port of the origin server.
pub(crate) const ORIGIN_PORT: u16 = 8080;
/// The origin's path for a large response.
pub(crate) const LARGE_PATH: &str = "/large";
pub(crate) const LARGE_BYTES: usize = 100_000;
/// The origin's response at all other paths.
pub(crate) const SMALL_BODY: &str = "hello\n";

/// The ports of a proxy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ports {
    pub http: u16,
    pub https: u16,
}

/// A self-contained nginx configuration that runs as root and keeps all its files in `directory`.
fn nginx_config(name: &str, directory: &Path, http: &str) -> String {
    let at = directory.display();
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary: String = kinds.iter().map(|kind| format!("{kind}_temp_path {at}/{name}-{kind};\n")).collect();
    format!(
        "user root root;\ndaemon off;\nworker_processes auto;\nerror_log stderr crit;\npid {at}/{name}.pid;\n\
         events {{ worker_connections 4096; }}\nhttp {{\naccess_log off;\nkeepalive_requests 1000000000;\n\
         {temporary}{http}\n}}\n"
    )
}

fn write_config(cluster: &Cluster, name: &str, text: &str) -> Result<PathBuf> {
    let path = cluster.path(name);
    std::fs::write(&path, text)?;
    Ok(path)
}

/// Writes the file that the origin serves at [`LARGE_PATH`].
pub(crate) fn write_large_file(cluster: &Cluster) -> Result<PathBuf> {
    write_config(cluster, "large", &"x".repeat(LARGE_BYTES))
}

/// Writes the configuration of the origin server.
pub(crate) fn write_origin_config(cluster: &Cluster) -> Result<PathBuf> {
    let http = format!(
        "sendfile on; tcp_nopush on; open_file_cache max=8;\n\
         server {{ listen {ORIGIN_PORT}; location / {{ return 200 {SMALL_BODY:?}; }} \
         location = {LARGE_PATH} {{ alias {}; }} }}",
        cluster.path("large").display()
    );
    write_config(cluster, "origin.conf", &nginx_config("origin", &cluster.path(""), &http))
}

/// Runs nginx on a host.
pub(crate) fn start_nginx(cluster: &Cluster, at: usize, configuration: &Path) -> Result<Process> {
    Process::start(cluster.command_on(at, "nginx").args(["-e", "stderr", "-c"]).arg(configuration))
}

/// Starts nginx as a proxy in front of the origin on the same host. `pem` contains a certificate and its key.
///
/// Both proxies get buffers as large as those of the ingress.
pub(crate) fn start_nginx_proxy(cluster: &Cluster, Ports { http, https }: Ports, pem: &str) -> Result<Process> {
    let tls = format!("ssl_protocols TLSv1.3; ssl_certificate {pem}; ssl_certificate_key {pem};");
    let log = access_log(cluster);
    start_proxy(cluster, &format!("listen {http}; listen {https} ssl; {tls} {log}"))
}

/// Like [`start_nginx_proxy`], without TLS or an access log.
pub(crate) fn start_nginx_http_proxy(cluster: &Cluster, port: u16) -> Result<Process> {
    start_proxy(cluster, &format!("listen {port};"))
}

/// Starts nginx on the first host, which forwards over TLS to nginx in front of the origin on the second host.
pub(crate) fn start_nginx_chain(cluster: &Cluster, Ports { http, https }: Ports, pem: &str) -> Result<[Process; 2]> {
    let near = format!(
        "listen {http}; {} proxy_ssl_protocols TLSv1.3; proxy_ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;",
        access_log(cluster)
    );
    let far = format!("listen {https} ssl; ssl_protocols TLSv1.3; ssl_certificate {pem}; ssl_certificate_key {pem};");
    Ok([
        start_proxy_on(cluster, 0, &near, "https", (cluster.lab.host(1).address, https).into())?,
        start_proxy_on(cluster, 1, &far, "http", ([127, 0, 0, 1], ORIGIN_PORT).into())?,
    ])
}

/// Buffered, since the ingress also writes its log in batches.
fn access_log(cluster: &Cluster) -> String {
    format!("access_log {} combined buffer=64k flush=1s;", cluster.path("nginx-access.log").display())
}

fn start_proxy(cluster: &Cluster, server: &str) -> Result<Process> {
    start_proxy_on(cluster, 0, server, "http", ([127, 0, 0, 1], ORIGIN_PORT).into())
}

fn start_proxy_on(cluster: &Cluster, at: usize, server: &str, scheme: &str, upstream: SocketAddr) -> Result<Process> {
    let http = format!(
        "upstream origin {{ server {upstream}; keepalive 64; keepalive_requests 1000000000; }}\n\
         proxy_buffer_size 128k; proxy_buffers 4 128k; proxy_max_temp_file_size 0;\n\
         server {{ {server} location / {{ proxy_pass {scheme}://origin; proxy_http_version 1.1; \
         proxy_set_header Connection \"\"; proxy_set_header X-Forwarded-For $remote_addr; }} }}"
    );
    let name = format!("nginx{at}");
    let config = write_config(cluster, &format!("{name}.conf"), &nginx_config(&name, &cluster.path(""), &http))?;
    start_nginx(cluster, at, &config)
}

/// Like [`start_nginx_proxy`], for haproxy.
pub(crate) fn start_haproxy(cluster: &Cluster, Ports { http, https }: Ports, pem: &str) -> Result<Process> {
    let text = format!(
        "global\n  maxconn 4096\n  tune.bufsize 131072\n  log stdout format raw local0\n\
         defaults\n  mode http\n  option forwardfor\n  timeout connect 5s\n  timeout client 60s\n  timeout server 60s\n\
         frontend ingress\n  log global\n  option httplog\n  \
         bind 0.0.0.0:{http}\n  bind 0.0.0.0:{https} ssl crt {pem}\n  default_backend origin\n\
         backend origin\n  http-reuse always\n  server one 127.0.0.1:{ORIGIN_PORT}\n"
    );
    let config = write_config(cluster, "haproxy.cfg", &text)?;
    let log = std::fs::File::create(cluster.path("haproxy-access.log"))?;
    Process::start(cluster.command_on(0, "haproxy").args(["-db", "-f"]).arg(config).stdout(log))
}
