//! `smartnode ui`: opens the web console in a browser, logged in with a one-time code.
//!
//! Browsers do not accept certificates issued by the cluster CA. If the admin port uses such a certificate, this
//! command listens on loopback and tunnels the browser's connections to the node. The tunnel does not add an API token.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use smartnode_api_types::client::{Address, Client, encode_segment};
use smartnode_api_types::ops;
use smartnode_api_types::types::SessionCode;
use smartnode_settings::config::CA_FILE;
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::output;
use super::session::{Session, read_ca_file};
use super::terminal::termination_signal;
use crate::arg_error::ArgError;

/// Preferred local port of the tunnel. Any free port is used if this one is taken.
const TUNNEL_PORT: u16 = 7422;
/// Concurrent tunnelled connections.
const CONNECTIONS_MAX: usize = 256;

#[derive(Debug, Args)]
pub struct UiArgs {
    /// Print the login link instead of opening a browser
    #[arg(long)]
    print: bool,
    /// URL at which your browser reaches this node, such as through a proxy [default: the API address]
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    url: Option<String>,
}

fn parse_url(text: &str) -> std::result::Result<String, ArgError> {
    let is_url = text.starts_with("https://") || text.starts_with("http://");
    is_url.then(|| text.trim_end_matches('/').to_owned()).ok_or(ArgError::Url)
}

/// A client for the node's TCP admin port. `advertised` is the address that the node reported.
fn tcp_client(session: &Session, advertised: Option<&str>) -> Result<Client> {
    if !matches!(session.client.address(), Address::Unix(_)) {
        return Ok(session.client.duplicate());
    }
    let no_port =
        || CliError::new(Exit::Conflict, "this node has no TCP admin port").hint("start the node with --admin-listen");
    let advertised =
        advertised.ok_or_else(no_port)?.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:");
    match advertised.parse().map_err(|_| no_port())? {
        address @ Address::Tls(_) => {
            let data_dir = session.global.place.resolve()?.0;
            let ca = session.global.ca.clone().unwrap_or_else(|| data_dir.join(CA_FILE));
            Ok(Client::new(address, None).with_cas(read_ca_file(&ca)?))
        }
        address => Ok(Client::new(address, None)),
    }
}

/// Writes an HTML file, readable only by this user, that redirects to the login link. Passing the link to the browser
/// as an argument would expose it to all users of the host.
#[expect(clippy::disallowed_methods, reason = "writes a file for the user's browser")]
fn write_redirect_page(link: &str) -> std::io::Result<PathBuf> {
    let directory = std::env::var_os("XDG_RUNTIME_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let path = directory.join(format!("smartnode-ui-{}.html", output::now_ms()));
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    let link = link.replace('&', "&amp;").replace('"', "&quot;");
    writeln!(file, "<!doctype html><title>smartnode</title><meta http-equiv=\"refresh\" content=\"0;url={link}\">")?;
    Ok(path)
}

/// The command that opens the user's browser, if any.
pub(crate) fn browser_command() -> Option<std::ffi::OsString> {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let desktop_default = match std::env::consts::OS {
        "macos" => (!is_set(&"SSH_CONNECTION")).then(|| "open".into()),
        _ => ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(is_set).then(|| "xdg-open".into()),
    };
    std::env::var_os("BROWSER").or(desktop_default)
}

/// Opens the link in the user's browser. Returns false if no browser could be started.
fn open_in_browser(link: &str) -> bool {
    let Some(program) = browser_command() else { return false };
    let Ok(page) = write_redirect_page(link) else { return false };
    Command::new(program).arg(page).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().is_ok()
}

/// Tunnels each connection to the node.
async fn serve_tunnel(listener: TcpListener, node: Client) -> Result<()> {
    let (node, mut tunnels) = (Arc::new(node), JoinSet::new());
    loop {
        let ((mut browser, _), node) = (listener.accept().await?, node.clone());
        while tunnels.try_join_next().is_some() {}
        if tunnels.len() < CONNECTIONS_MAX {
            // Errors are ignored: the web page reports failed connections.
            tunnels.spawn(async move {
                browser.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut browser, &mut node.open_tunnel().await?).await
            });
        }
    }
}

pub(crate) async fn run(session: &mut Session, args: UiArgs) -> Result<()> {
    let issued: SessionCode = session.client.call(ops::CreateSessionCode::at()).await?;
    let (base, tunnel) = match args.url {
        Some(url) => (url, None),
        None => match tcp_client(session, issued.address.as_deref())? {
            node if node.uses_cluster_ca() => {
                let bind = |port| TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
                let listener = if let Ok(listener) = bind(TUNNEL_PORT).await { listener } else { bind(0).await? };
                (format!("http://{}", listener.local_addr()?), Some((listener, node)))
            }
            node => (node.address().to_string(), None),
        },
    };
    let tenant = session.global.tenant.as_deref().map(|tenant| format!("&tenant={}", encode_segment(tenant)));
    let link = format!("{base}/#/?code={}{}", issued.code, tenant.unwrap_or_default());
    let fields = serde_json::json!({ "url": link, "ttl_ms": issued.ttl_ms });
    output::print_name(session.global.output, &fields, &link)?;
    let ttl = fabric::human::duration(Duration::from_millis(issued.ttl_ms));
    session.info(&format!("this single-use link logs in with your permissions and expires in {ttl}"));
    if (args.print || !open_in_browser(&link))
        && let Some(port) = base.strip_prefix("http://127.0.0.1:")
    {
        session.info(&format!(
            "to use a browser on another host, first run on that host: ssh -N -L {port}:127.0.0.1:{port} THIS-HOST"
        ));
    }
    let Some((listener, node)) = tunnel else { return Ok(()) };
    session.info(&format!("proxying the console to {}; press Ctrl-C to stop", node.address()));
    tokio::select! {
        biased;
        () = termination_signal() => Ok(()),
        failed = serve_tunnel(listener, node) => failed,
    }
}
