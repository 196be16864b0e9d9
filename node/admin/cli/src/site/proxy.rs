//! The process of a service that represents another site's export. It hands each connection to its node.

use std::net::Ipv6Addr;
use std::path::Path;
use std::time::Duration;

use smartnode_api_types::client::{Address, Client};
use smartnode_api_types::ops::ServiceUrl;
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::output::print_diagnostic;
use crate::session::read_token_file;

const TOKEN_FILE: &str = "/run/secrets/smartnode-token";
/// The pause after `accept` fails, as when there are too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) async fn serve(ports: Vec<u16>) -> Result<()> {
    let url = std::env::var("SMARTNODE_SERVICE").unwrap_or_default();
    let parsed = ServiceUrl::parse(&url).and_then(|service| Some((service.node.parse::<Address>().ok()?, service)));
    let (address, service) = parsed.ok_or_else(|| CliError::new(Exit::Usage, "site-proxy runs only as a service"))?;
    let client = Client::new(address, Some(read_token_file(Path::new(TOKEN_FILE))?));
    for port in ports {
        let listener = match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
            Ok(listener) => listener,
            Err(_) => TcpListener::bind(("0.0.0.0", port)).await?,
        };
        tokio::spawn(accept(listener, client.duplicate(), service.clone(), port));
    }
    // The first process of a container ignores signals that it does not handle.
    signal(SignalKind::terminate())?.recv().await;
    Ok(())
}

async fn accept(listener: TcpListener, client: Client, service: ServiceUrl, port: u16) {
    loop {
        match listener.accept().await {
            Ok((local, _)) => drop(tokio::spawn(relay(local, client.duplicate(), service.clone(), port))),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

async fn relay(mut local: TcpStream, mut client: Client, service: ServiceUrl, port: u16) {
    let _ = local.set_nodelay(true);
    match client.connect_import(&service, port).await {
        // Either end may close the connection at any time.
        Ok(mut remote) => drop(tokio::io::copy_bidirectional(&mut local, &mut remote).await),
        Err(failure) => print_diagnostic(&format!("failed to connect to the export: {}", failure.refusal.message)),
    }
}
