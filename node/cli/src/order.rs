//! Asks the cluster to change a project or an app, and follows the operation. The cluster does the work: it goes on when this
//! program ends.

use std::collections::BTreeSet;

use axum::http::Method;
use serde::Serialize;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::limits::API_BULK_TIMEOUT;
use smartnode_api::types::{DeploymentPlan, Operation, OperationState};
use smartnode_settings::error::{CliError, Exit};

use super::progress::Progress;
use super::session::Session;

/// Why an operation was not seen to be done.
#[derive(Debug)]
pub enum Unfinished {
    /// It was refused, or has failed.
    Failed(Failure),
    /// This program has stopped following it.
    Left(CliError),
}

impl From<Unfinished> for CliError {
    fn from(unfinished: Unfinished) -> Self {
        match unfinished {
            Unfinished::Failed(failure) => failure.into(),
            Unfinished::Left(error) => error,
        }
    }
}

/// Explains the answer of a node that knows neither projects nor apps.
pub fn explained(failure: Failure) -> Failure {
    match failure.refusal.code.as_str() {
        "no-such-path" => {
            Failure::new(fabric::codes::FEATURE_LEVEL, "the node that was asked runs smartnode 0.3 or earlier")
                .hint("upgrade it, ask a node that is upgraded, or run this command with the program of that node")
        }
        _ => failure,
    }
}

/// The plan of a request.
///
/// # Errors
/// Its refusal.
pub async fn plan(
    session: &Session,
    method: Method,
    path: &str,
    body: &impl Serialize,
) -> Result<DeploymentPlan, Failure> {
    session.client.another().send(method, &format!("{path}?dry_run=true"), body).await.map_err(explained)
}

/// Begins an operation, and shows its notes until it has ended. `look` is the command that shows its result.
///
/// # Errors
/// See [`Unfinished`].
pub async fn carry_out(
    session: &mut Session,
    (method, path): (Method, &str),
    body: &impl Serialize,
    look: &str,
) -> Result<Operation, Unfinished> {
    let path = format!("{path}?timeout_ms={}", session.global.timeout.as_millis());
    let patience = std::mem::replace(&mut session.client.timeout, API_BULK_TIMEOUT);
    let begun = session.client.send::<_, Operation>(method, &path, body).await;
    session.client.timeout = patience;
    let begun = begun.map_err(|failure| Unfinished::Failed(explained(failure)))?;
    let ended = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Err(CliError::new(Exit::Interrupted, "stopped waiting")),
        ended = follow(session, begun) => ended.map_err(CliError::from),
    };
    let left = |error: CliError| CliError { cause: format!("{}; the cluster goes on with it", error.cause), ..error };
    let mut ended = ended.map_err(|error| Unfinished::Left(left(error).hint(look)))?;
    match ended.error.take() {
        Some(problem) => Err(Unfinished::Failed(problem.into())),
        None => Ok(ended),
    }
}

async fn follow(session: &mut Session, mut seen: Operation) -> Result<Operation, Failure> {
    let path = format!("/v1/operations/{}", seen.id);
    // A node that goes on with an operation begins its notes anew.
    let (mut shown, mut progress) = (BTreeSet::new(), None);
    loop {
        for note in seen.notes.iter().filter(|note| shown.insert((*note).clone())) {
            progress = None;
            session.say(note);
        }
        if seen.state != OperationState::Running {
            return Ok(seen);
        }
        if seen.phase != "begun" {
            progress.get_or_insert_with(|| Progress::new(session.global.quiet)).say(&seen.phase);
        }
        seen = match session.client.get(&format!("{path}?wait=done&timeout_ms=200")).await {
            Err(failure) if failure.class == Class::Timeout => session.client.get(&path).await?,
            next => next?,
        };
    }
}
