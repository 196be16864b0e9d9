//! The output of `app list`, `app inspect` and `app logs`.

use std::time::Duration;

use clap::Args;
use fabric::human;
use smartnode_api_types::client::Address;
use smartnode_api_types::ops;
use smartnode_api_types::types::{APP_LABEL, App};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::flags::{ListArgs, Tail, parse_tail};
use crate::lists::list_all;
use crate::merged_logs::{LogSelection, print_logs};
use crate::output::{self, Row};
use crate::session::Session;

#[derive(Debug, Args)]
pub struct AppLogsArgs {
    /// Name of the app.
    pub name: String,
    /// Stream new lines
    #[arg(short, long)]
    pub follow: bool,
    /// Number of lines to show from the end of each instance's log
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all", value_parser = parse_tail)]
    pub tail: Tail,
}

/// Stands for any node of another site, whose addresses a link does not reveal.
const UNKNOWN_HOST: &str = "NODE";

impl Row for App {
    const COLUMNS: &'static [&'static str] = &["name", "url", "version", "ready", "created"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let ready = match self.wanted {
            0 => "scaled to zero".to_owned(),
            wanted => format!("{}/{wanted}", self.ready),
        };
        let ready = self.waiting.as_ref().map_or(ready.clone(), |why| format!("{ready} ({why})"));
        let ready = if self.lost_writes.is_empty() { ready } else { format!("{ready} (writes lost)") };
        vec![
            self.name.clone(),
            with_urls(self.clone(), UNKNOWN_HOST).url,
            self.version.to_string(),
            ready,
            human::age(now_ms, self.created_ms),
        ]
    }
}

/// The host part of a node address, as written in URLs.
fn host_part(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns the connected node's host, for use in app URLs. A remote client uses the host name that it connected to,
/// since that name is known to be reachable.
async fn node_host(session: &mut Session) -> Result<String> {
    if session.client.site.is_some() {
        return Ok(UNKNOWN_HOST.to_owned());
    }
    if let address @ Address::Tls(_) = session.client.address() {
        return Ok(address.host().to_owned());
    }
    match session.client.call(ops::GetStatus::at()).await {
        // Tenants may not read the status. A connection without TLS is local, so the node runs on this host.
        Err(failure) if failure.class == smartnode_api_types::failure::Class::Denied => Ok("localhost".to_owned()),
        status => Ok(host_part(&status?.address).to_owned()),
    }
}

/// Fills in the port-based URLs. The server leaves them empty, since only the client has the node's external host name.
fn with_urls(mut app: App, host: &str) -> App {
    let url = |port: Option<u16>| port.map(|port| format!("http://{host}:{port}")).unwrap_or_default();
    if app.url.is_empty() {
        app.url = url(app.port);
    }
    app.previews.iter_mut().for_each(|preview| preview.url = url(preview.port));
    app
}

/// Fetches an app, or fails with `not found`.
pub(crate) async fn get_app(session: &mut Session, name: &str) -> Result<App> {
    Ok(session.client.call(ops::GetApp::at(session.tenant(), name)).await?.item)
}

/// Fetches an app and fills in its URLs.
pub(crate) async fn get_app_with_urls(session: &mut Session, name: &str) -> Result<App> {
    let app = get_app(session, name).await?;
    Ok(with_urls(app, &node_host(session).await?))
}

/// Describes the failovers that may have discarded writes, each by its last safe time.
fn loss_warning(tenant: &str, app: &App) -> Option<String> {
    let describe = |loss: &ops::AppWriteLoss| {
        let span = Duration::from_secs(loss.until_ms.saturating_sub(loss.synced_ms).div_ceil(1000));
        let synced = jiff::Timestamp::from_second((loss.synced_ms / 1000) as i64).unwrap_or_default();
        format!("up to {} after {synced}", human::duration(span))
    };
    let volume = app.volume.as_ref().filter(|_| !app.lost_writes.is_empty())?;
    Some(format!(
        "warning: app {} may have lost acknowledged writes in a failover of volume {volume}: {}; to clear this warning, \
         run `smartnode alert ack volume/{tenant}/{volume}:writes-lost`",
        app.name,
        Vec::from_iter(app.lost_writes.iter().map(describe)).join(", and ")
    ))
}

fn report_lost_writes(session: &Session, app: &App) {
    if let Some(warning) = loss_warning(session.tenant(), app) {
        session.info(&warning);
    }
}

/// Also reports the other apps whose volumes have stores of this one, if the caller can read them.
async fn report_all_lost_writes(session: &mut Session, app: &App) {
    report_lost_writes(session, app);
    let stored = app.bindings.iter().filter(|it| ["d1", "r2", "queue", "queue-consumer"].contains(&it.kind.as_str()));
    for name in std::collections::BTreeSet::from_iter(stored.filter_map(|binding| binding.app.as_deref())) {
        let Ok(home) = get_app(session, name).await else { continue };
        if !home.lost_writes.is_empty() {
            session.info(&format!("warning: app {} has stores in app {name}", app.name));
            report_lost_writes(session, &home);
        }
    }
}

pub(crate) async fn inspect(session: &mut Session, name: &str) -> Result<()> {
    let app = get_app_with_urls(session, name).await?;
    output::print_details(session.global.output, &app, &app.name)?;
    report_all_lost_writes(session, &app).await;
    Ok(())
}

pub(crate) async fn list(session: &mut Session, args: &ListArgs) -> Result<()> {
    let mut apps = list_all(session, ops::ListApps::at(session.tenant()).full_page().labels(&args.labels)).await?;
    let host = node_host(session).await?;
    apps.items = apps.items.into_iter().map(|app| with_urls(app, &host)).collect();
    output::print_list(session.global.output, &apps)?;
    apps.items.iter().for_each(|app| report_lost_writes(session, app));
    Ok(())
}

/// `app logs`: the merged output of all machines of an app, of its schedules and of its previews.
pub(crate) async fn logs(session: &mut Session, AppLogsArgs { name, follow, tail }: AppLogsArgs) -> Result<()> {
    let app = get_app(session, &name).await?;
    report_all_lost_writes(session, &app).await;
    let labels = [format!("{APP_LABEL}={name}")];
    let machines = async |session: &mut Session| -> Result<Vec<String>> {
        let machines =
            list_all(session, ops::ListMachines::at(session.tenant()).full_page().labels(&labels)).await?.items;
        if machines.is_empty() && !follow {
            return Err(CliError::new(Exit::NotFound, format!("app {name} has no running instances"))
                .hint(format!("wait for the next instance: smartnode app logs {name} --follow")));
        }
        Ok(machines.into_iter().map(|machine| machine.name).collect())
    };
    print_logs(session, &LogSelection { follow, tail: tail.0, ..LogSelection::default() }, machines).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_uses_the_node_host_unless_app_has_a_domain() {
        assert_eq!((host_part("10.0.0.1:7420"), host_part("[fd00::1]:7420")), ("10.0.0.1", "[fd00::1]"));
        let url = |url: &str| with_urls(App { url: url.into(), port: Some(8081), ..App::default() }, "10.0.0.1").url;
        assert_eq!(
            (url(""), url("http://shop.example")),
            ("http://10.0.0.1:8081".into(), "http://shop.example".into())
        );
    }
}
