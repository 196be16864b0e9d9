//! Receives the provider's redirect on loopback (RFC 8252, 7.3).

use std::time::Duration;

use smartnode_settings::error::{CliError, Exit, Result};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use url::form_urlencoded;

/// Maximum concurrent connections. More than one is needed, because browsers open speculative connections that never
/// send a request.
const CONNECTIONS_MAX: usize = 32;
const REQUEST_BYTES_MAX: u64 = 64 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const ERROR_CHARS_MAX: usize = 300;

/// The authorization code or the provider's error; `None` if the request does not belong to this login.
fn parse_callback(request: &str, state: &str) -> Option<Result<String>> {
    let query = request.strip_prefix("GET /callback?")?.split(' ').next()?;
    let field = |name: &str| form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|it| it.1);
    if field("state")? != state {
        return None;
    }
    let Some(error) = field("error") else { return Some(Ok(field("code")?.into_owned())) };
    let description = field("error_description").map(|text| format!(": {text}")).unwrap_or_default();
    let reason: String =
        format!("{error}{description}").chars().filter(|c| !c.is_control()).take(ERROR_CHARS_MAX).collect();
    let exit = if error == "access_denied" { Exit::Denied } else { Exit::Failed };
    Some(Err(CliError::new(exit, format!("login refused: the provider returned {reason}"))))
}

async fn handle_connection(mut stream: TcpStream, state: String) -> Option<Result<String>> {
    let (mut reader, mut request) = (BufReader::new((&mut stream).take(REQUEST_BYTES_MAX)), Vec::new());
    while !request.ends_with(b"\r\n\r\n") {
        reader.read_until(b'\n', &mut request).await.ok().filter(|bytes| *bytes > 0)?;
    }
    let outcome = parse_callback(&String::from_utf8_lossy(&request), &state);
    let (status, text) = match outcome {
        Some(_) => ("200 OK", "You can close this tab. The terminal shows the result of the login."),
        None => ("404 Not Found", "This request does not match the login that is in progress in your terminal."),
    };
    // The empty icon keeps the browser from requesting one after the listener has closed.
    let page = format!("<!doctype html><title>smartnode</title><link rel=icon href='data:,'><p>{text}");
    let headers = "Content-Type: text/html\r\nCache-Control: no-store\r\nConnection: close";
    let response = format!("HTTP/1.1 {status}\r\n{headers}\r\nContent-Length: {}\r\n\r\n{page}", page.len());
    // Ignore write errors: the authorization code is valid even if the browser has disconnected.
    let _ = stream.write_all(response.as_bytes()).await;
    outcome
}

/// Waits for the redirect with this `state`, and returns its authorization code. The error is [`Exit::Denied`] only if the user
/// was refused or cancelled.
pub(crate) async fn receive_code(listener: &TcpListener, state: &str) -> Result<String> {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.spawn(tokio::time::timeout(REQUEST_TIMEOUT, handle_connection(accepted?.0, state.to_owned())));
            }
            Some(served) = connections.join_next() => {
                if let Ok(Ok(Some(outcome))) = served {
                    return outcome;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn idle_connections_and_other_requests_do_not_end_the_login() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut streams = Vec::new();
        for path in ["", "/favicon.ico", "/callback?state=other&code=x", "/callback?state=s&code=4%2F0"] {
            let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            if !path.is_empty() {
                stream.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).await.unwrap();
            }
            streams.push(stream);
        }
        assert_eq!(receive_code(&listener, "s").await.unwrap(), "4/0");
    }

    #[test]
    fn a_provider_error_is_reported_without_control_characters() {
        let error =
            parse_callback("GET /callback?state=s&error=access_denied&error_description=not+assigned%1B HTTP/1.1", "s");
        assert!(error.unwrap().unwrap_err().cause.ends_with("access_denied: not assigned"));
    }
}
