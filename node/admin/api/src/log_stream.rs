//! Streams log lines as newline-delimited JSON.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};

use crate::backend::{LogQuery, Read, Result};
use crate::extract::Params;
use crate::ops;
use crate::redact::{self, Redaction};
use crate::shared::{ApiState, StreamSlot, access_revoked};
use crate::types::{LogLine, TimeArg};

/// Relative times in the query count back from `now_ms`.
pub fn parse_log_query(params: &Params<impl ops::Accepts<ops::LogsQuery>>, now_ms: u64) -> Result<LogQuery> {
    let time = |key: ops::Key<ops::LogsQuery, &str>| -> Result<Option<u64>> {
        let time = params.get::<TimeArg>(key, "a duration such as 10m, or a time such as 2026-01-31T12:00:00Z")?;
        Ok(time.map(|time| time.to_unix_ms(now_ms)))
    };
    Ok(LogQuery {
        tail: params.get(ops::LogsQuery::TAIL, "a number of lines")?,
        follow: params.flag(ops::LogsQuery::FOLLOW, false)?,
        since_ms: time(ops::LogsQuery::SINCE)?,
        until_ms: time(ops::LogsQuery::UNTIL)?,
    })
}

pub fn log_response(
    api: &ApiState,
    read: &Read,
    lines: BoxStream<'static, Result<LogLine>>,
    slot: StreamSlot,
) -> Response {
    let body = Body::from_stream(json_lines(lines, slot, api.hooks.auth.redaction_for(&read.caller)));
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

fn json_lines(
    lines: BoxStream<'static, Result<LogLine>>,
    StreamSlot { permit, revoked }: StreamSlot,
    redaction: Option<Redaction>,
) -> impl Stream<Item = std::result::Result<Vec<u8>, Infallible>> + Send {
    // The stream ends after the first error.
    let lines = stream::unfold((lines, redaction, Some(revoked)), |(mut lines, redaction, revoked)| async move {
        let mut revoked = revoked?;
        let next = tokio::select! {
            biased;
            () = &mut revoked => Err(access_revoked()),
            next = lines.next() => next?,
        };
        let revoked = next.is_ok().then_some(revoked);
        let mut text = match next {
            Ok(line) => serde_json::to_vec(&line),
            Err(failure) => serde_json::to_vec(&redact::redacted_problem(redaction.as_ref(), &failure)),
        }
        .unwrap_or_default();
        text.push(b'\n');
        Some((Ok(text), (lines, redaction, revoked)))
    });
    lines.inspect(move |_| {
        let _permit = &permit;
    })
}
