//! `audit`: exports the audit log, verifies its hash chain, and lists denied requests.
#![expect(clippy::disallowed_methods, reason = "reads the user's file, which no seam covers")]

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use fabric::{Digest, human};
use smartnode_api_types::limits::DENIALS_DEFAULT;
use smartnode_api_types::ops;
use smartnode_api_types::types::{DeniedRequest, List};
use smartnode_backup_format::audit::VerifiedChain;
use smartnode_settings::error::{CliError, Exit, Result};

use super::files::file_error;
use super::flags::{Global, Output};
use super::output;
use super::session::Session;

/// Maximum line length in an exported log. Far larger than any real entry.
const LINE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum AuditCommand {
    /// Print the audit log as JSON lines
    Export,
    /// List denied requests, newest first
    Denied {
        /// Query only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// Show only callers or addresses that contain this text
        #[arg(long, value_name = "TEXT")]
        caller: Option<String>,
        /// Show at most this many entries, up to 2000
        #[arg(long, value_name = "N", default_value_t = DENIALS_DEFAULT)]
        last: usize,
    },
    /// Verify the hash chain of an exported audit log (offline)
    Verify {
        /// Exported audit log; - reads standard input
        file: PathBuf,
        /// Head hash printed by an earlier verification; proves that the entries up to it are unchanged
        #[arg(long = "contains", value_name = "HASH")]
        has: Option<Digest>,
    },
}

fn verify(file: &Path, required_hash: Option<Digest>) -> Result<VerifiedChain> {
    let read_error = |error: io::Error| file_error("read", file, &error);
    let source: Box<dyn Read> =
        if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(file).map_err(read_error)?) };
    let mut source = smartnode_text::Reader::new(BufReader::new(source));
    let mut chain = VerifiedChain::default();
    let mut missing = required_hash;
    let broken = |message: String| {
        CliError::new(Exit::Failed, message).hint("compare the file with an export from another voter")
    };
    for number in 1.. {
        let not_text = |cause: String| {
            CliError::new(Exit::Usage, format!("{}:{number}: {cause}", file.display())).hint("save the file as UTF-8")
        };
        let mut line = String::new();
        match source.by_ref().take(LINE_BYTES_MAX).read_line(&mut line) {
            Ok(0) => break,
            Ok(_) if line.contains('\0') => return Err(not_text(smartnode_text::Cause::Nul.to_string())),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(not_text(error.to_string())),
            Err(error) => return Err(read_error(error)),
        }
        let line = smartnode_text::trim(&line);
        if !line.is_empty() {
            chain.verify_line(line).map_err(|why| broken(format!("{}:{number}: {why}", file.display())))?;
            missing = missing.filter(|hash| *hash != chain.head);
        }
    }
    match missing {
        _ if chain.entries == 0 => Err(broken(format!("{} has no entries", file.display()))),
        Some(hash) => Err(broken(format!("{} does not contain an audit log entry with hash {hash}", file.display()))),
        None => Ok(chain),
    }
}

fn denied_row(entry: &DeniedRequest) -> Vec<String> {
    vec![
        human::age(output::now_ms(), entry.last_ms),
        entry.node.clone(),
        if entry.caller.is_empty() { "-".to_owned() } else { entry.caller.clone() },
        entry.from.clone(),
        format!("{} {}", entry.status, entry.code),
        match entry.evicted {
            0 => entry.count.to_string(),
            evicted => format!("{} (+{evicted} evicted)", entry.count),
        },
        format!("{} {}{}", entry.method, entry.path, if entry.dry_run { " (dry run)" } else { "" }),
    ]
}

async fn list_denied(global: &Global, node: Option<String>, caller: Option<String>, last: usize) -> Result<()> {
    let call = ops::ListDeniedRequests::at()
        .with(ops::ListDeniedRequestsQuery::LAST, u32::try_from(last).unwrap_or(u32::MAX))
        .with_each(ops::ListDeniedRequestsQuery::NODE, node.as_deref())
        .with_each(ops::ListDeniedRequestsQuery::CALLER, caller.as_deref());
    let mut session = Session::new(global.clone())?;
    let list: List<DeniedRequest> = session.client.call(call).await?;
    let callers: Vec<String> = list.items.iter().map(|entry| entry.caller.escape_default().to_string()).collect();
    output::print_object(global.output, &list, &callers.join("\n"), || {
        let rows: Vec<_> = list.items.iter().map(denied_row).collect();
        output::format_table(&["last", "node", "caller", "from", "result", "count", "request"], &rows)
    })?;
    if !list.unreachable.is_empty() {
        session.info(&format!("warning: the list is incomplete: no response from {}", list.unreachable.join(", ")));
    }
    if list.partial {
        session.info(output::WORKER_NOTE);
    }
    if list.items.len() == last {
        session.info("older entries may exist; show more with --last, or filter with --node or --caller");
    }
    Ok(())
}

pub(crate) async fn run(global: &Global, command: AuditCommand) -> Result<()> {
    if let AuditCommand::Denied { node, caller, last } = command {
        return list_denied(global, node, caller, last).await;
    }
    let AuditCommand::Verify { file, has } = command else {
        let mut lines = Session::new(global.clone())?.client.call_stream(ops::ExportAudit::at()).await?;
        output::mark_stdout_used();
        while let Some(line) = lines.next().await? {
            let line = String::from_utf8_lossy(&line) + "\n";
            let is_open = if global.output == Output::Yaml {
                let entry: serde_json::Value =
                    serde_json::from_str(&line).map_err(|error| CliError::from_error(Exit::Failed, &error))?;
                output::try_print(&output::yaml_document(&entry))?
            } else {
                output::write_log(io::stdout(), &line)?
            };
            if !is_open {
                break;
            }
        }
        return Ok(());
    };
    let chain = verify(&file, has)?;
    let coverage = if chain.from_start { "starting at cluster creation" } else { "oldest entries not included" };
    let text = || format!("verified {} entries ({coverage})\nhead: {}\n", chain.entries, chain.head);
    output::print_object(global.output, &chain, &chain.head.to_string(), text)
}
