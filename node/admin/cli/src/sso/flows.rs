//! `context login --sso`. Runs the OAuth authorization code flow and the device flow concurrently, and uses the first
//! to finish.
//!
//! They cannot simply be tried in turn: a provider reports an unregistered redirect URI only to the browser, so the CLI
//! may never learn that the first flow failed.

use std::future::pending;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::ValueEnum;
use smartnode_api_types::client::Client;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    BeginLogin, FinishLogin, LOOPBACK_ADDRESS, LOOPBACK_REDIRECT, LoginResult, PendingLogin,
};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::loopback::receive_code;
use crate::{output, ui};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Added to the polling interval on `slow_down` (RFC 8628, 3.5).
const SLOW_DOWN_INCREMENT: Duration = Duration::from_secs(5);

/// `--sso-flow`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Flow {
    /// Authorization code flow, in a browser on this host
    Browser,
    /// Device flow, in a browser on any device
    Device,
}

struct BrowserLogin {
    listener: TcpListener,
    login: PendingLogin,
}

fn print_stderr(line: &str) {
    output::print_diagnostic(&line.replace(char::is_control, ""));
}

async fn start_login(client: &mut Client, redirect_uri: Option<String>) -> Result<PendingLogin> {
    Ok(client.call(ops::BeginLogin::at().body(&BeginLogin { redirect_uri })).await?)
}

async fn start_browser_login(client: &mut Client) -> Result<BrowserLogin> {
    let login = start_login(client, Some(LOOPBACK_REDIRECT.to_owned())).await?;
    let listener = TcpListener::bind(LOOPBACK_ADDRESS).await.map_err(|error| {
        CliError::new(Exit::Conflict, format!("failed to listen on {LOOPBACK_ADDRESS}: {error}"))
            .hint("stop the other login or process that uses this port")
    })?;
    Ok(BrowserLogin { listener, login })
}

/// Starts the requested flow, or all available flows if `flow` is `None`. On success, at least one of the two results
/// is `Some`.
async fn start_flows(client: &mut Client, flow: Option<Flow>) -> Result<(Option<BrowserLogin>, Option<PendingLogin>)> {
    match flow {
        Some(Flow::Browser) => Ok((Some(start_browser_login(client).await?), None)),
        Some(Flow::Device) => Ok((None, Some(start_login(client, None).await?))),
        None => match (start_browser_login(client).await, start_login(client, None).await) {
            (browser, Ok(device)) => Ok((browser.ok().filter(|it| !it.login.redirect_rejected), Some(device))),
            (Ok(browser), Err(_)) => Ok((Some(browser), None)),
            // Both flows failed. If the loopback redirect was rejected (`Exit::Failed`), the device flow's error
            // is more useful.
            (Err(browser), Err(device)) => Err(if browser.exit == Exit::Failed { device } else { browser }),
        },
    }
}

fn open_browser(url: &str) -> bool {
    // The URL is untrusted: make sure that the browser cannot interpret it as an option or a file path.
    let is_web = url.starts_with("https://") || url.starts_with("http://");
    ui::browser_command().filter(|_| is_web).is_some_and(|program| {
        Command::new(program).arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().is_ok()
    })
}

/// Prints the login instructions, starting with the preferred flow.
fn print_instructions(browser: Option<&PendingLogin>, device: Option<&PendingLogin>, is_opened: bool) {
    if browser.is_some_and(|login| login.redirect_rejected) {
        print_stderr(&format!(
            "warning: the provider may reject this login; register {LOOPBACK_REDIRECT} as a redirect URI"
        ));
    }
    let verb = if is_opened { "opened" } else { "open" };
    let browser = browser.map(|login| format!("{verb} {} in a browser on this host", login.url));
    let device = device
        .map(|login| format!("open {} and confirm the code {}", login.url, login.user_code.as_deref().unwrap_or("")));
    let lines = if is_opened { [browser, device] } else { [device, browser] };
    for (line, prefix) in lines.into_iter().flatten().zip(["", "alternatively, "]) {
        print_stderr(&format!("{prefix}{line}"));
    }
}

/// Polls until the user has confirmed the device code. Stores the latest retryable error in `last_error`, so that the
/// caller can report it on timeout.
async fn poll_device(
    client: &mut Client,
    login: PendingLogin,
    tenant: Option<String>,
    last_error: &mut Option<CliError>,
) -> Result<String> {
    let request = FinishLogin { verifier: login.verifier, tenant, ..FinishLogin::default() };
    let mut interval = Duration::from_millis(login.interval_ms.unwrap_or(5_000));
    loop {
        sleep(interval).await;
        *last_error = None;
        match client.call(ops::FinishLogin::at().body(&request)).await {
            Ok(LoginResult { token: Some(token), .. }) => return Ok(token),
            Ok(LoginResult { slow_down, .. }) => interval += SLOW_DOWN_INCREMENT * u32::from(slow_down),
            Err(failure) if matches!(failure.class, Class::Unreachable | Class::Busy) => {
                *last_error = Some(failure.into())
            }
            Err(failure) => return Err(failure.into()),
        }
    }
}

/// If the other flow is still running, prints the error and never returns, so that the other flow determines the
/// result. Otherwise returns the error.
async fn fall_back(flow: &str, error: CliError, has_fallback: &AtomicBool) -> Result<String> {
    if !has_fallback.swap(false, Ordering::Relaxed) {
        return Err(error);
    }
    print_stderr(&format!("the {flow} login failed ({}); use the other URL to log in", error.cause));
    pending().await
}

async fn finish_in_browser(
    mut client: Client,
    browser: Option<BrowserLogin>,
    tenant: Option<String>,
    has_fallback: &AtomicBool,
) -> Result<String> {
    let Some(BrowserLogin { listener, login }) = browser else { return pending().await };
    let code = match receive_code(&listener, &login.state.unwrap_or_default()).await {
        // Fall back, since the OAuth client may be registered only for the device flow.
        Err(error) if error.exit != Exit::Denied => return fall_back("browser", error, has_fallback).await,
        code => Some(code?),
    };
    let request =
        FinishLogin { verifier: login.verifier, code, redirect_uri: Some(LOOPBACK_REDIRECT.to_owned()), tenant };
    let LoginResult { token, .. } = client.call(ops::FinishLogin::at().body(&request)).await?;
    token.ok_or_else(|| CliError::new(Exit::Denied, "the provider did not complete the login"))
}

/// Logs the user in through the cluster's identity provider, and returns an API token.
pub(crate) async fn log_in(client: &mut Client, tenant: Option<String>, flow: Option<Flow>) -> Result<String> {
    let (browser, device) = start_flows(client, flow).await?;
    let is_opened = browser.as_ref().is_some_and(|browser| open_browser(&browser.login.url));
    print_instructions(browser.as_ref().map(|browser| &browser.login), device.as_ref(), is_opened);
    let has_fallback = AtomicBool::new(browser.is_some() && device.is_some());
    let (in_browser, mut last_error) =
        (finish_in_browser(client.duplicate(), browser, tenant.clone(), &has_fallback), None);
    let on_device = async {
        let Some(login) = device else { return pending().await };
        match poll_device(client, login, tenant, &mut last_error).await {
            // Fall back to the browser: a provider may issue a device code and then reject the OAuth client during
            // polling.
            Err(error) if is_opened => fall_back("device", error, &has_fallback).await,
            outcome => outcome,
        }
    };
    tokio::select! {
        outcome = in_browser => return outcome,
        outcome = on_device => return outcome,
        () = sleep(LOGIN_TIMEOUT) => {}
    }
    Err(last_error.unwrap_or_else(|| CliError::new(Exit::Timeout, "the login was not completed within 10 minutes")))
}
