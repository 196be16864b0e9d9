//! `image import` and `image export`. The archive files are on the client's host, whichever node serves the request.
#![expect(clippy::disallowed_methods, reason = "reads files of the user, which no seam covers")]

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fabric::human;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use smartnode_api_types::client::Body;
use smartnode_api_types::ops::content::Binary;
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::Image;
use smartnode_image_store::{TOO_LARGE, TOO_LARGE_HINT, is_too_large};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio_util::io::ReaderStream;

use crate::files::{AtomicFile, file_error};
use crate::progress::Progress;
use crate::session::Session;

const CHUNK_BYTES: usize = 64 * 1024;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Streams the content of a file, or of standard input.
fn open_archive(file: &str) -> Result<BoxStream<'static, io::Result<Bytes>>> {
    if file == "-" {
        if io::stdin().is_terminal() {
            return Err(CliError::new(Exit::Usage, "refusing to read an archive from a terminal")
                .hint("docker save IMAGE | smartnode image import -"));
        }
        return Ok(ReaderStream::with_capacity(tokio::io::stdin(), CHUNK_BYTES).boxed());
    }
    let mut handle = File::open(file).map_err(|error| file_error("read", Path::new(file), &error))?;
    let mut head = [0; 512];
    if handle.read_exact_at(&mut head, 0).is_ok() && is_too_large(&head, handle.metadata()?.len()) {
        return Err(CliError::new(Exit::Usage, format!("{file}: {TOO_LARGE}")).hint(TOO_LARGE_HINT));
    }
    let chunks = std::iter::from_fn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        match handle.read(&mut chunk) {
            Ok(0) => None,
            Ok(read) => {
                chunk.truncate(read);
                Some(Ok(Bytes::from(chunk)))
            }
            Err(error) => Some(Err(error)),
        }
    });
    Ok(stream::iter(chunks).boxed())
}

/// Runs `image import`. The query of `call` selects the image in the archive and sets its new name.
pub(crate) async fn import(session: &mut Session, file: &str, call: Call<ops::ImportImage, Binary>) -> Result<Image> {
    let call = call.dry_run(session.global.dry_run);
    let sent = Arc::new(AtomicU64::new(0));
    let sent_counter = sent.clone();
    let body = open_archive(file)?.inspect_ok(move |chunk| {
        sent_counter.fetch_add(chunk.len() as u64, Ordering::Relaxed);
    });
    let progress = Progress::new(session.global.quiet);
    let mut upload = pin!(session.client.call_upload(call, Body::from_stream(body)));
    loop {
        progress.update(&format!("importing {file}: {}", human::bytes(sent.load(Ordering::Relaxed))));
        if let Ok(imported) = tokio::time::timeout(PROGRESS_INTERVAL, &mut upload).await {
            return Ok(imported?);
        }
    }
}

/// `image export`. Downloads the image's archive into `file`.
pub(crate) async fn export(session: &mut Session, name: &str, file: &str) -> Result<()> {
    if session.global.dry_run {
        if file != "-" {
            AtomicFile::create(Path::new(file), 0o600)?;
        }
        session.info("dry run: the image exists; nothing was written");
        return Ok(());
    }
    if file == "-" {
        if io::stdout().is_terminal() {
            return Err(CliError::new(Exit::Usage, "refusing to write an archive to a terminal")
                .hint("specify a file, or use a pipe: smartnode image export NAME - | docker load"));
        }
        crate::output::mark_stdout_used();
        return download(session, name, file, &mut io::stdout().lock()).await;
    }
    let (atomic, mut handle) = AtomicFile::create(Path::new(file), 0o666)?;
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => {
            return Err(CliError::new(Exit::Interrupted, format!("interrupted; {file} was not written")));
        }
        received = download(session, name, file, &mut handle) => received?,
    }
    atomic.commit(&handle)?;
    session.report_done(&format!("exported the image to {file}"))
}

/// Streams an archive into `to`.
async fn download(session: &mut Session, name: &str, file: &str, to: &mut impl Write) -> Result<()> {
    let progress = Progress::new(session.global.quiet);
    let mut response = session.client.call_stream(ops::ExportImage::at(session.tenant(), name)).await?;
    let mut received = 0;
    while let Some(chunk) = response.next_chunk().await? {
        to.write_all(&chunk)?;
        received += chunk.len() as u64;
        progress.update(&format!("exporting to {file}: {}", human::bytes(received)));
    }
    to.flush()?;
    Ok(())
}
