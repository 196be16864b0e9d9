//! `audit`: who has asked the cluster for what, and the check that nothing of it was changed.
#![expect(clippy::disallowed_methods, reason = "reads the user's file, which no seam covers")]

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use fabric::ids::Digest;
use smartnode_backup::audit::Chain;
use smartnode_settings::error::{CliError, Exit, Result};

use super::files::cannot;
use super::flags::Global;
use super::output;
use super::session::Session;

/// Bytes of a line: no entry has nearly as many.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// `audit`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum AuditCommand {
    /// Print the whole audit as lines of JSON: smartnode audit export > audit.jsonl
    Export,
    /// Check the chain of hashes in an export; needs no cluster
    Verify {
        /// The export; - reads it from stdin.
        file: PathBuf,
        /// The head that an earlier check has printed: the export must have that entry, and so all before it as they were
        #[arg(long, value_name = "HASH")]
        has: Option<Digest>,
    },
}

fn verify(file: &Path, has: Option<Digest>) -> Result<Chain> {
    let unread = |error: io::Error| cannot("read", file, &error);
    let source: Box<dyn Read> =
        if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(file).map_err(unread)?) };
    let (mut source, mut chain, mut missing) = (BufReader::new(source), Chain::default(), has);
    let broken = |words: String| CliError::new(Exit::Failed, words).hint("compare it with the export of another voter");
    for number in 1.. {
        let mut line = Vec::new();
        if source.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).map_err(unread)? == 0 {
            break;
        }
        let Some(line) = str::from_utf8(&line).ok().filter(|line| !line.contains('\0')) else {
            let words = format!("{}:{number}: this line is not UTF-8", file.display());
            return Err(CliError::new(Exit::Usage, words).hint("save the file as UTF-8; PowerShell's > writes UTF-16"));
        };
        let line = line.trim_start_matches('\u{feff}').trim();
        if !line.is_empty() {
            chain.add(line).map_err(|why| broken(format!("{}:{number}: {why}", file.display())))?;
            missing = missing.filter(|hash| *hash != chain.head);
        }
    }
    match missing {
        _ if chain.entries == 0 => Err(broken(format!("{} has no entries", file.display()))),
        Some(hash) => Err(broken(format!("{} lacks the entry {hash}", file.display()))),
        None => Ok(chain),
    }
}

/// `audit`.
pub async fn run(global: &Global, command: AuditCommand) -> Result<()> {
    let AuditCommand::Verify { file, has } = command else {
        let mut lines = Session::new(global.clone())?.client.lines("/v1/audit", None).await?;
        while let Some(bytes) = lines.bytes().await? {
            if !output::is_taken(io::stdout(), bytes)? {
                break;
            }
        }
        return Ok(());
    };
    let chain = verify(&file, has)?;
    let begin = if chain.from_start { "from the founding of the cluster on" } else { "without the oldest ones" };
    let words = || format!("{} entries are whole, {begin}\nhead: {}\n", chain.entries, chain.head);
    output::one(global.output, &chain, &chain.head.to_string(), words)
}
