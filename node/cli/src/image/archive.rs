//! `image import` and `image export`: archives in files of this host, whichever node is asked.
#![expect(clippy::disallowed_methods, reason = "reads files of the user, which no seam covers")]

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes};
use fabric::human;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use smartnode_api::client::segment;
use smartnode_api::types::Image;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_storage::{TOO_LARGE, TOO_LARGE_HINT, is_too_large};
use tokio_util::io::ReaderStream;

use crate::files::{Unfinished, cannot};
use crate::progress::Progress;
use crate::session::Session;

/// Bytes of an archive that are read at a time.
const PIECE_BYTES: usize = 64 * 1024;
/// Interval between two updates of the shown progress.
const TOLD: Duration = Duration::from_millis(200);

/// Streams the content of a file, or of standard input.
fn content(file: &str) -> Result<BoxStream<'static, io::Result<Bytes>>> {
    if file == "-" {
        if io::stdin().is_terminal() {
            return Err(CliError::new(Exit::Usage, "an archive cannot be typed at a terminal")
                .hint("docker save IMAGE | smartnode image import -"));
        }
        return Ok(ReaderStream::with_capacity(tokio::io::stdin(), PIECE_BYTES).boxed());
    }
    let mut opened = File::open(file).map_err(|error| cannot("read", Path::new(file), &error))?;
    let mut head = [0; 512];
    if opened.read_exact_at(&mut head, 0).is_ok() && is_too_large(&head, opened.metadata()?.len()) {
        return Err(CliError::new(Exit::Usage, format!("{file}: {TOO_LARGE}")).hint(TOO_LARGE_HINT));
    }
    let pieces = std::iter::from_fn(move || {
        let mut piece = vec![0; PIECE_BYTES];
        match opened.read(&mut piece) {
            Ok(0) => None,
            Ok(read) => {
                piece.truncate(read);
                Some(Ok(Bytes::from(piece)))
            }
            Err(error) => Some(Err(error)),
        }
    });
    Ok(stream::iter(pieces).boxed())
}

/// `image import`. `queries` describe the image in the archive and its new name.
pub async fn import(session: &mut Session, file: &str, queries: Vec<(&str, String)>) -> Result<Image> {
    let queries: Vec<String> = queries.iter().map(|(key, value)| format!("{key}={}", segment(value))).collect();
    let path = session.tenant_path("archives");
    let path = if queries.is_empty() { path } else { format!("{path}?{}", queries.join("&")) };
    let path = session.with_dry_run(&path);
    let sent = Arc::new(AtomicU64::new(0));
    let counted = sent.clone();
    let body = content(file)?.inspect_ok(move |piece| {
        counted.fetch_add(piece.len() as u64, Ordering::Relaxed);
    });
    let progress = Progress::new(session.global.quiet);
    let mut importing = pin!(session.client.upload::<Image>(&path, Body::from_stream(body)));
    loop {
        progress.say(&format!("importing {file}: {}", human::bytes(sent.load(Ordering::Relaxed))));
        if let Ok(imported) = tokio::time::timeout(TOLD, &mut importing).await {
            return Ok(imported?);
        }
    }
}

/// `image export`. `path` is that of the archive in the API.
pub async fn export(session: &mut Session, path: &str, file: &str) -> Result<()> {
    if session.global.dry_run {
        session.say("dry run: the image is there; nothing was written");
        return Ok(());
    }
    if file == "-" {
        if io::stdout().is_terminal() {
            return Err(CliError::new(Exit::Usage, "an archive cannot be shown on a terminal")
                .hint("name a file for it, or pass it on: smartnode image export NAME - | docker load"));
        }
        return receive(session, path, file, &mut io::stdout().lock()).await;
    }
    let (unfinished, mut opened) = Unfinished::create(Path::new(file), 0o666)?;
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => {
            return Err(CliError::new(Exit::Interrupted, format!("interrupted: there is no {file}")));
        }
        received = receive(session, path, file, &mut opened) => received?,
    }
    unfinished.keep(&opened)?;
    session.say_done(&format!("the image is in {file}"))
}

/// Writes an archive while it arrives.
async fn receive(session: &mut Session, path: &str, file: &str, to: &mut impl Write) -> Result<()> {
    let progress = Progress::new(session.global.quiet);
    let mut answer = session.client.lines(path, None).await?;
    let mut received = 0;
    while let Some(piece) = answer.bytes().await? {
        to.write_all(&piece)?;
        received += piece.len() as u64;
        progress.say(&format!("exporting to {file}: {}", human::bytes(received)));
    }
    to.flush()?;
    Ok(())
}
