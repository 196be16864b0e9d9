//! Waits for the release that a request to a source causes, and shows the follower's log meanwhile.

use std::convert::Infallible;
use std::time::Duration;

use smartnode_api_types::ops;
use smartnode_api_types::types::{GitSource, GitState};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::{Instant, sleep, timeout};

use super::view::{self, short_id};
use crate::merged_logs::{LogSelection, print_logs};
use crate::output;
use crate::session::Session;
use crate::streams::format_timestamp;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Allows for a build. `--timeout` replaces it.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Attempts after which a failure is reported, although the follower continues to retry.
const ATTEMPTS_MAX: u32 = 3;

/// The result of the request that returned `requested`. `None` while it is open.
fn outcome(requested: &GitSource, source: &GitSource) -> Option<Result<()>> {
    let name = &source.name;
    let failed = |cause: String| CliError::new(Exit::Failed, cause).hint(format!("smartnode git logs {name}"));
    if let Some(problem) = &source.problem {
        let hint = format!("smartnode up -p {name} --git {}", source.settings.url);
        return Some(Err(CliError::new(Exit::Conflict, problem.clone()).hint(hint)));
    }
    if source.status.polls < requested.polls {
        return None;
    }
    let status = source.followed().filter(|status| status.generation >= requested.generation);
    match (status.map(|status| status.state), &source.status.error) {
        (Some(GitState::Fetching | GitState::Building | GitState::Releasing), _) => None,
        (_, Some(error)) => Some(Err(failed(format!("failed to poll {}: {error}", source.settings.url)))),
        (Some(GitState::Released), None) => Some(Ok(())),
        (None, None) => None,
        (Some(GitState::Failed | GitState::Expired), None) => {
            let status = status.filter(|status| status.retry_ms.is_none() || status.attempts >= ATTEMPTS_MAX)?;
            let (commit, cause) = (short_id(&status.commit), status.message.as_deref().unwrap_or("see the log"));
            let next = if status.retry_ms.is_some() { "; the cluster keeps retrying" } else { "" };
            Some(Err(failed(format!("commit {commit} was not released: {cause}{next}"))))
        }
    }
}

pub(super) async fn machines_of(session: &mut Session, service: &str) -> Result<Vec<String>> {
    let service = session.client.call(ops::GetService::at(session.tenant(), service)).await?;
    Ok(service.item.machines.into_iter().map(|machine| machine.name).collect())
}

/// Copies the follower's log to stderr. The result does not depend on the log, so an error only restarts it.
async fn show_log(mut session: Session, service: &str, mut since_ms: u64) -> Infallible {
    loop {
        let since = Some(format_timestamp(since_ms));
        let selection = LogSelection { follow: true, since, is_progress: true, ..LogSelection::default() };
        if !session.global.quiet {
            let machines = async |session: &mut Session| Ok(machines_of(session, service).await.unwrap_or_default());
            let _ = print_logs(&mut session, &selection, machines).await;
        }
        since_ms = output::now_ms();
        sleep(4 * POLL_INTERVAL).await;
    }
}

/// Polls until the request has a result. Fails if the cluster or the follower is unavailable for the session's timeout.
async fn poll(session: &mut Session, requested: &GitSource) -> Result<GitSource> {
    let (mut available_at, service) = (Instant::now(), &requested.service);
    loop {
        let unavailable = match view::get(session, &requested.name).await {
            Ok(source) => match outcome(requested, &source) {
                Some(result) => {
                    // The last lines of the log may still be in transit.
                    sleep(POLL_INTERVAL).await;
                    return result.map(|()| source);
                }
                None => match session.client.call(ops::GetService::at(session.tenant(), service)).await {
                    Ok(found) if found.item.ready == 0 => Some(
                        CliError::new(Exit::Timeout, format!("timed out waiting for service {service} to start"))
                            .hint(format!("smartnode service inspect {service}")),
                    ),
                    _ => None,
                },
            },
            Err(error) if matches!(error.exit, Exit::Timeout | Exit::Unreachable) => Some(error),
            Err(error) => return Err(error),
        };
        match unavailable {
            Some(error) if available_at.elapsed() >= session.global.timeout => return Err(error),
            Some(_) => {}
            None => available_at = Instant::now(),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits for the request that returned `requested`, and shows the log from `since_ms` on.
pub(super) async fn until_released(session: &mut Session, requested: &GitSource, since_ms: u64) -> Result<GitSource> {
    let limit = if session.global.default_timeout.is_some() { DEFAULT_TIMEOUT } else { session.global.timeout };
    let detached = |exit, cause: &str| {
        CliError::new(exit, format!("{cause}; the release continues in the background"))
            .hint(format!("smartnode git inspect {}", requested.name))
    };
    let log = show_log(session.duplicate(), &requested.service, since_ms);
    let source = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Err(detached(Exit::Interrupted, "stopped waiting")),
        never = log => match never {},
        result = timeout(limit, poll(session, requested)) => {
            result.unwrap_or_else(|_| Err(detached(Exit::Timeout, "timed out waiting")))
        }
    }?;
    if let Some(status) = source.followed() {
        let result = status.message.as_deref().unwrap_or("released");
        session.info(&format!("commit {} of {} was {result}", short_id(&status.commit), source.name));
    }
    Ok(source)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_the_result_of_the_request_ends_the_wait() {
        let requested = GitSource { generation: 2, polls: 5, ..GitSource::default() };
        let exit = |polls: u64, error: Option<&str>, mut branch: Value| {
            branch["branch"] = "main".into();
            let status = serde_json::from_value(json!({ "polls": polls, "error": error, "branches": [branch] }));
            let result = outcome(&requested, &GitSource { status: status.unwrap(), ..requested.clone() });
            result.map(|result| result.map_or_else(|error| error.exit, |()| Exit::Ok))
        };
        let branch = |generation: u64, state: &str| json!({ "generation": generation, "state": state });
        let retrying =
            |attempts: u32| json!({ "generation": 2, "state": "failed", "retry_ms": 1, "attempts": attempts });
        assert_eq!(exit(4, Some("an earlier error"), branch(2, "released")), None);
        assert_eq!(exit(5, None, branch(1, "released")), None);
        assert_eq!(exit(5, Some("a later error"), branch(2, "building")), None);
        assert_eq!(exit(5, None, retrying(1)), None);
        assert_eq!(exit(5, None, retrying(ATTEMPTS_MAX)), Some(Exit::Failed));
        assert_eq!(exit(5, None, branch(2, "failed")), Some(Exit::Failed));
        assert_eq!(exit(5, Some("denied"), branch(1, "released")), Some(Exit::Failed));
        assert_eq!(exit(6, None, branch(3, "released")), Some(Exit::Ok));
        let stopped = GitSource { problem: Some("stopped".to_owned()), ..requested.clone() };
        assert_eq!(outcome(&requested, &stopped).unwrap().unwrap_err().exit, Exit::Conflict);
    }
}
