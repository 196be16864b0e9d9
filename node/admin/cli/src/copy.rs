//! `machine cp`: copies files from and to a machine, with the rules of `docker cp`.
//!
//! A blocking thread packs or unpacks the files and exchanges the archive with the async code over a socket pair.
#![expect(clippy::disallowed_methods, reason = "waits for the user's files, which no seam covers")]

use std::collections::BTreeSet;
use std::io::{self, BufWriter, IsTerminal};
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::{Path, PathBuf};

use clap::Args;
use fabric::human;
use smartnode_api_types::backend::Duplex;
use smartnode_api_types::frames::ExecFrame;
use smartnode_api_types::ops;
use smartnode_api_types::types::CopyFiles;
use smartnode_file_copy::{CopyStats, Tree, UnpackOptions, pack_filtered, unpack};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::session::Session;
use super::terminal::{HEARTBEAT_TIMEOUT, connection_lost, heartbeat_lost};

/// Archive bytes per frame.
const CHUNK_BYTES: usize = 64 * 1024;
/// Limit for the machine's error output that is shown.
const STDERR_BYTES_MAX: usize = 4096;

#[derive(Debug, Args)]
pub struct CopyArgs {
    /// Source: MACHINE:PATH, a local path, or - to read a tar archive from standard input
    pub from: String,
    /// Destination: MACHINE:PATH, a local path, or - to write a tar archive to standard output
    pub to: String,
    /// Follow the source if it is a symbolic link
    #[arg(short = 'L', long)]
    pub follow_link: bool,
    /// Preserve file ownership
    #[arg(short, long)]
    pub archive: bool,
}

/// The source or the target of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Location {
    /// Absolute path in a machine.
    Machine {
        name: String,
        path: String,
    },
    Local(String),
    /// An archive on standard input or output.
    Archive,
}

/// Splits `MACHINE:PATH`.
pub(crate) fn split_machine(text: &str) -> Option<(&str, &str)> {
    text.split_once(':').filter(|(name, _)| !name.is_empty() && !name.contains('/'))
}

impl Location {
    /// Parses an argument as `docker cp` does. An argument with a colon is a local path only if a slash comes before
    /// the colon, as in `./a:b`.
    fn parse(text: &str) -> Self {
        match split_machine(text) {
            _ if text == "-" => Location::Archive,
            Some((name, path)) => {
                let slash = if path.starts_with('/') { "" } else { "/" };
                Location::Machine { name: name.to_owned(), path: format!("{slash}{path}") }
            }
            _ => Location::Local(text.to_owned()),
        }
    }
}

pub(crate) async fn run(session: &mut Session, args: CopyArgs) -> Result<()> {
    let CopyArgs { from, to, follow_link: follow, archive: owners } = args;
    match (Location::parse(&from), Location::parse(&to)) {
        (Location::Machine { .. }, Location::Machine { .. }) => {
            let hint = format!("smartnode machine cp {from} - | smartnode machine cp - {to}");
            Err(CliError::new(Exit::Usage, "cannot copy between two machines in one step").hint(hint))
        }
        (Location::Machine { name, path }, _) => {
            let destination = Destination::open(&to, &format!("machine cp {name}:{path}"))?;
            let files = CopyFiles { path, follow, ..CopyFiles::default() };
            let stream = open_copy_stream(session, &name, &files).await?;
            destination.receive(session, ArchiveSource::Frames(stream), owners).await
        }
        (location, Location::Machine { name, path }) => {
            let files = CopyFiles { path, into: true, unpack: location == Location::Archive, owners, follow: false };
            copy_in(session, &name, &files, location, follow).await
        }
        _ => Err(CliError::new(Exit::Usage, "either the source or the destination must be a path inside a machine")
            .hint(format!("use MACHINE:PATH, for example: smartnode machine cp {from} web:/tmp"))),
    }
}

async fn open_copy_stream(session: &mut Session, name: &str, files: &CopyFiles) -> Result<Duplex> {
    let stream = session.client.call_upgrade(ops::CopyFiles::at(session.tenant(), name).body(files)).await?;
    Ok(Box::new(stream))
}

/// A pair of sockets: one end for async code, the other one for a blocking thread.
fn socket_pair() -> io::Result<(UnixStream, BlockingStream)> {
    let (async_end, blocking_end) = BlockingStream::pair()?;
    async_end.set_nonblocking(true)?;
    Ok((UnixStream::from_std(async_end)?, blocking_end))
}

fn print_summary(session: &Session, CopyStats { files, bytes, skipped: skipped_count }: CopyStats) {
    let plural = if files == 1 { "" } else { "s" };
    session.info(&format!("copied {files} file{plural}, {}", human::bytes(bytes)));
    if skipped_count > 0 {
        session.info(&format!("skipped {skipped_count} devices and sockets"));
    }
}

/// The producer of an archive that is copied to this host.
pub(crate) enum ArchiveSource {
    /// The output of a node.
    Frames(Duplex),
    /// Writes the archive on a blocking thread.
    Local(Box<dyn FnOnce(BlockingStream) -> io::Result<()> + Send>),
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}

impl ArchiveSource {
    /// Forwards the archive until it ends or `to` is closed.
    async fn forward(self, to: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
        let pack = match self {
            ArchiveSource::Frames(stream) => return receive_output(stream, to).await,
            ArchiveSource::Local(pack) => pack,
        };
        let (mut async_end, blocking_end) = socket_pair()?;
        let packing = spawn_blocking(move || pack(blocking_end));
        let forwarded = tokio::io::copy(&mut async_end, to).await;
        drop(async_end);
        let packed = packing.await.map_err(io::Error::from)?;
        match forwarded {
            Err(error) if is_closed(&error) => Ok(()),
            Err(error) => Err(error.into()),
            Ok(_) => packed.map_err(|error| CliError::new(Exit::Failed, error.to_string())),
        }
    }
}

/// Where on this host an archive goes.
pub(crate) enum Destination {
    Stdout,
    Local { to: String, tree: Tree, target: String },
}

impl Destination {
    /// `command` is the command line up to the destination, for hints.
    pub(crate) fn open(to: &str, command: &str) -> Result<Self> {
        if to != "-" {
            let (tree, target) = resolve_destination(to).map_err(|error| copy_error(to, &error))?;
            return Ok(Destination::Local { to: to.to_owned(), tree, target });
        }
        if io::stdout().is_terminal() {
            return Err(CliError::new(Exit::Usage, "refusing to write a tar archive to a terminal")
                .hint(format!("smartnode {command} - > files.tar")));
        }
        Ok(Destination::Stdout)
    }

    pub(crate) async fn receive(self, session: &mut Session, source: ArchiveSource, owners: bool) -> Result<()> {
        let Destination::Local { to, tree, target } = self else {
            crate::output::mark_stdout_used();
            return source.forward(&mut tokio::io::stdout()).await;
        };
        let (mut async_end, blocking_end) = socket_pair()?;
        let options = UnpackOptions { keep_names: false, keep_owners: owners, keep_set_ids: owners };
        let unpacked = spawn_blocking(move || unpack(&tree, &target, options, blocking_end));
        source.forward(&mut async_end).await?;
        drop(async_end);
        let copied = unpacked.await.map_err(io::Error::from)?.map_err(|error| copy_error(&to, &error))?;
        print_summary(session, copied);
        Ok(())
    }
}

fn copy_error(path: &str, error: &io::Error) -> CliError {
    CliError::new(Exit::Failed, format!("failed to copy to {path}: {error}"))
}

/// Returns the destination directory and the target name in it. Follows symbolic links in the user's own path, but not
/// those in the archive.
fn resolve_destination(to: &str) -> io::Result<(Tree, String)> {
    let path = std::fs::canonicalize(to).unwrap_or_else(|_| to.into());
    if path.is_dir() {
        return Ok((Tree::no_symlinks(&path)?, String::new()));
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
        return Err(io::Error::other("no such directory"));
    };
    // Keep a trailing slash, which means that the destination must be a directory.
    let slash = if to.ends_with('/') { "/" } else { "" };
    Ok((Tree::no_symlinks(parent)?, format!("{name}{slash}")))
}

/// Forwards a machine's output to `to` until the copy finishes or `to` is closed. Fails if the machine reports an
/// error.
async fn receive_output(mut from: impl AsyncRead + Unpin, to: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
    let mut stderr = Vec::new();
    loop {
        match timeout(HEARTBEAT_TIMEOUT, ExecFrame::read(&mut from))
            .await
            .map_err(|_| heartbeat_lost())?
            .map_err(connection_lost)?
        {
            Some(ExecFrame::Stdout(bytes)) => match to.write_all(&bytes).await {
                Err(error) if is_closed(&error) => return Ok(()),
                written => written?,
            },
            Some(ExecFrame::Stderr(bytes)) if stderr.len() < STDERR_BYTES_MAX => stderr.extend(bytes),
            Some(ExecFrame::Exit(0)) => return Ok(to.flush().await?),
            Some(ExecFrame::Exit(_)) => {
                return Err(CliError::new(Exit::Failed, String::from_utf8_lossy(&stderr).trim().to_owned()));
            }
            Some(ExecFrame::Failed(why)) => return Err(CliError::new(Exit::Failed, why)),
            Some(_) => {}
            None => return Err(connection_lost(io::ErrorKind::UnexpectedEof.into())),
        }
    }
}

async fn copy_in(session: &mut Session, name: &str, files: &CopyFiles, from: Location, follow: bool) -> Result<()> {
    let Location::Local(from) = from else {
        let stream = open_copy_stream(session, name, files).await?;
        return send_archive(stream, tokio::io::stdin(), async { Ok(()) }).await;
    };
    // Join the path as a string, since `Path` would drop a trailing `/.`, which means to copy only the directory's
    // contents.
    let path = if from.starts_with('/') { from } else { format!("{}/{from}", current_dir()?) };
    std::fs::symlink_metadata(&path).map_err(|error| {
        let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        CliError::new(exit, format!("failed to copy {path}: {error}"))
    })?;
    let copied = upload_path(session, name, files, (path, follow), None).await?;
    print_summary(session, copied);
    Ok(())
}

/// Sends the local file or directory at the absolute `path` to a machine. `follow` dereferences a link at `path`.
/// `wanted` limits the copy to these archive entry names.
pub(crate) async fn upload_path(
    session: &mut Session,
    name: &str,
    files: &CopyFiles,
    (path, follow): (String, bool),
    wanted: Option<BTreeSet<PathBuf>>,
) -> Result<CopyStats> {
    let stream = open_copy_stream(session, name, files).await?;
    let (async_end, blocking_end) = socket_pair()?;
    let packed = spawn_blocking(move || {
        let is_wanted = |name: &Path| wanted.as_ref().is_none_or(|wanted| wanted.contains(name));
        pack_filtered(&Tree::process_root()?, &path, follow, &is_wanted, BufWriter::new(blocking_end))
    });
    let mut copied = CopyStats::default();
    let packing = async {
        copied = packed.await.map_err(io::Error::from)??;
        Ok::<_, CliError>(())
    };
    send_archive(stream, async_end, packing).await?;
    Ok(copied)
}

fn current_dir() -> io::Result<String> {
    let path = std::env::current_dir()?.into_os_string().into_string();
    path.map_err(|_| io::Error::other("the current directory's path is not valid UTF-8; use an absolute path"))
}

/// Sends an archive while the machine unpacks it. The end marker is sent only after `packing` has succeeded.
async fn send_archive(
    stream: impl AsyncRead + AsyncWrite,
    mut archive: impl AsyncRead + Unpin,
    packing: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (from, mut to) = tokio::io::split(stream);
    let mut sink = tokio::io::sink();
    let response = receive_output(from, &mut sink);
    tokio::pin!(response);
    let sending = async {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let count = archive.read(&mut chunk).await?;
            if count == 0 {
                break;
            }
            if ExecFrame::Stdin(chunk[..count].to_vec()).write(&mut to).await.is_err() {
                // The machine stopped reading. Wait for `response` to report the reason.
                return std::future::pending().await;
            }
        }
        packing.await?;
        // An empty frame ends the archive. Ignore a write error, since `response` reports the cause.
        let _ = ExecFrame::Stdin(vec![]).write(&mut to).await;
        Ok::<_, CliError>(())
    };
    tokio::select! {
        biased;
        result = &mut response => return result,
        sent = sending => sent?,
    }
    response.await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_parsed_like_docker() {
        let machine = |name: &str, path: &str| Location::Machine { name: name.into(), path: path.into() };
        for (text, location) in [
            ("web:/srv/a:b", machine("web", "/srv/a:b")),
            ("web:etc", machine("web", "/etc")),
            ("web:", machine("web", "/")),
            ("-", Location::Archive),
            ("file", Location::Local("file".into())),
            ("./a:b", Location::Local("./a:b".into())),
            ("/a:b", Location::Local("/a:b".into())),
        ] {
            assert_eq!(Location::parse(text), location, "{text}");
        }
    }

    #[test]
    fn destination_splits_into_directory_and_name() {
        let directory = tempfile::tempdir().unwrap();
        let at = |rest: &str| format!("{}{rest}", directory.path().display());
        assert_eq!(resolve_destination(&at("")).unwrap().1, "");
        assert_eq!(resolve_destination(&at("/new")).unwrap().1, "new");
        assert_eq!(resolve_destination(&at("/new/")).unwrap().1, "new/");
        assert_eq!(resolve_destination(&at("/none/new")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
