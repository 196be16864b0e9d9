//! `debug bundle`: collects diagnostics for remote support into one file, without secrets.
//!
//! API responses are collected first, so that the secrets found in them can also be redacted from logs and other text
//! files. Unreadable data is listed as missing instead of causing an error, because the command must work on a broken
//! node.
#![expect(clippy::disallowed_methods, reason = "reads the node's log and writes the user's file, which no seam covers")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use fabric::human;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde_json::{Value, json};
use smartnode_api_types::client::Client;
use smartnode_api_types::ops;
use smartnode_settings::config::{CONFIG_FILE, DATA_DIR, LOG_FILE, LOG_FILE_OLD};
use smartnode_settings::error::{CliError, Exit};

use super::debug_args::DebugCommand;
use super::flags::Global;
use super::output;
use super::session::{Session, local_token};
use crate::doctor::command::{REQUEST_TIMEOUT, collect_findings, fetch_events};
use crate::doctor::facts;
use crate::doctor::redact::Secrets;

/// How much of the end of each log is included.
const LOG_BYTES_MAX: u64 = 10 << 20;
/// Total size of all files, before compression.
const BUNDLE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of tenants whose resources are included.
const TENANTS_MAX: usize = 50;

const HOST_INFO_COMMANDS: [&str; 9] = [
    "uname -a",
    "cat /proc/meminfo /proc/loadavg /proc/pressure/cpu /proc/pressure/io /proc/pressure/memory",
    "cat /etc/os-release /etc/resolv.conf",
    "df -h",
    "ip address",
    "ip route",
    "nft list ruleset",
    "systemctl cat smartnode",
    "systemctl status --no-pager --lines=0 smartnode",
];

#[derive(Debug, Serialize)]
struct BundleFile {
    path: String,
    bytes: usize,
    #[serde(skip)]
    content: Vec<u8>,
}

/// A bundle's contents. Its serialized form is the command's output, and omits the file data.
#[derive(Debug, Default, Serialize)]
struct Bundle {
    file: PathBuf,
    files: Vec<BundleFile>,
    /// The files that are missing, with the reason.
    missing: Vec<String>,
}

impl Bundle {
    fn add(&mut self, path: &str, content: Vec<u8>) {
        let (bytes, used) = (content.len(), self.files.iter().map(|part| part.bytes).sum::<usize>());
        match bytes {
            0 => self.missing.push(format!("{path}: empty or unreadable")),
            _ if used + bytes > BUNDLE_BYTES_MAX => {
                self.missing.push(format!("{path}: too large ({})", human::bytes(bytes as u64)))
            }
            _ => self.files.push(BundleFile { path: path.to_owned(), bytes, content }),
        }
    }

    fn summary_table(&self) -> String {
        let rows: Vec<_> =
            self.files.iter().map(|part| vec![part.path.clone(), human::bytes(part.bytes as u64)]).collect();
        let missing: String = self.missing.iter().map(|why| format!("skipped {why}\n")).collect();
        output::format_table(&["file", "size"], &rows) + &missing
    }
}

pub(crate) async fn run(global: &Global, command: DebugCommand) -> Result<(), CliError> {
    let DebugCommand::Bundle { file } = command;
    let now_s = output::now_ms() / 1000;
    let file = file.unwrap_or_else(|| format!("smartnode-debug-{now_s}.tar.gz").into());
    let bundle = Bundle { file, ..collect_bundle(global).await };
    if !global.dry_run {
        write_bundle(&bundle, now_s)?;
    } else {
        crate::dry_run::check_new_file(&bundle.file).map_err(|error| CliError { exit: Exit::Failed, ..error })?;
    }
    output::print_object(global.output, &bundle, &bundle.file.to_string_lossy(), || bundle.summary_table())?;
    if !global.quiet {
        let file = bundle.file.display();
        let message = match global.dry_run {
            true => format!("dry run: {file} was not written"),
            false => {
                format!(
                    "wrote {file} without tokens, keys or environment variable values; review it with: tar -xzf {file}"
                )
            }
        };
        output::print_diagnostic(&format!("\n{message}"));
    }
    Ok(())
}

async fn collect_bundle(global: &Global) -> Bundle {
    let data_dir = global.place.resolve().map_or_else(|_| DATA_DIR.into(), |(data_dir, _)| data_dir);
    let (mut bundle, mut secrets) = (Bundle::default(), Secrets::default());
    let mut responses = vec![("doctor.json".to_owned(), json!(collect_findings(global).await))];
    match Session::new(global.clone()) {
        Ok(mut session) => {
            session.client.timeout = REQUEST_TIMEOUT;
            responses.extend(query_daemon(&mut session.client, &mut bundle.missing).await);
        }
        Err(error) => bundle.missing.push(format!("daemon state: {}", error.cause)),
    }
    if let Some(token) = local_token(&data_dir) {
        secrets.add(&token);
    }
    responses.iter().for_each(|(_, response)| secrets.add_environments(response));
    for (path, mut response) in responses {
        secrets.redact_json(&mut response);
        bundle.add(&path, serde_json::to_vec_pretty(&response).unwrap_or_default());
    }
    let config = global.place.config.as_deref().unwrap_or(Path::new(CONFIG_FILE));
    let texts = [
        ("smartnode.toml", fs::read(config).unwrap_or_default()),
        ("host.txt", host_info()),
        ("smartnode.log", read_log_tail(&data_dir)),
        ("journal.log", read_journal_tail()),
    ];
    for (path, text) in texts {
        bundle.add(path, secrets.redact(&String::from_utf8_lossy(&text)).into_bytes());
    }
    bundle
}

/// Queries the daemon and returns the responses by file name.
async fn query_daemon(client: &mut Client, missing: &mut Vec<String>) -> Vec<(String, Value)> {
    let mut requests = vec![
        ("version.json".to_owned(), ops::GetVersion::at().erase()),
        ("status.json".to_owned(), ops::GetStatus::at().erase()),
        ("nodes.json".to_owned(), ops::ListNodes::at().full_page().erase()),
        ("operations.json".to_owned(), ops::ListOperations::at().full_page().erase()),
        ("tenants.json".to_owned(), ops::ListTenants::at().full_page().erase()),
    ];
    let tenants = client.call_as::<Value>(ops::ListTenants::at().full_page()).await.unwrap_or_default();
    let tenants = tenants["items"].as_array().into_iter().flatten().filter_map(|tenant| tenant["name"].as_str());
    for tenant in tenants.take(TENANTS_MAX) {
        let file = |resource: &str| format!("tenants/{tenant}/{resource}.json");
        requests.extend([
            (file("machines"), ops::ListMachines::at(tenant).full_page().erase()),
            (file("networks"), ops::ListNetworks::at(tenant).full_page().erase()),
            (file("images"), ops::ListImages::at(tenant).full_page().erase()),
        ]);
    }
    let mut responses = vec![];
    for (file, call) in requests {
        match client.call_as::<Value>(call).await {
            Ok(response) => responses.push((file, response)),
            Err(failure) => missing.push(format!("{file}: {}", failure.refusal.message)),
        }
    }
    responses.push(("events.json".to_owned(), fetch_events::<Value>(client).await.into()));
    responses
}

/// Returns the output of all [`HOST_INFO_COMMANDS`]. Exit codes are ignored, since some commands print useful output
/// even when they fail.
fn host_info() -> Vec<u8> {
    let outputs = HOST_INFO_COMMANDS.into_iter().filter_map(|command| {
        let (program, arguments) = command.split_once(' ')?;
        let output =
            Command::new(fabric::find_binary(program)).args(arguments.split(' ')).stdin(Stdio::null()).output();
        Some([format!("$ {command}\n").into_bytes(), output.ok()?.stdout, b"\n".to_vec()].concat())
    });
    outputs.flatten().collect()
}

/// The end of the log file of a daemon that runs in the background.
fn read_log_tail(data_dir: &Path) -> Vec<u8> {
    let read = |name: &str| -> io::Result<Vec<u8>> {
        let mut file = File::open(data_dir.join(name))?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_BYTES_MAX)))?;
        let mut bytes = vec![];
        file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    keep_tail([LOG_FILE_OLD, LOG_FILE].map(|name| read(name).unwrap_or_default()).concat())
}

/// The end of the journal of a daemon that systemd runs.
fn read_journal_tail() -> Vec<u8> {
    let arguments = ["--unit=smartnode", "--no-pager", "--quiet", "--output=short-iso", "--lines=100000"];
    keep_tail(facts::command_output("journalctl", &arguments).unwrap_or_default())
}

/// Truncates a log to its last [`LOG_BYTES_MAX`] bytes. Drops the partial first line, since redaction would not
/// recognize a token that was cut in half.
fn keep_tail(mut log: Vec<u8>) -> Vec<u8> {
    let cut = log.len().saturating_sub(LOG_BYTES_MAX as usize);
    if cut > 0 {
        let line = log[cut..].iter().position(|byte| *byte == b'\n').map_or(log.len(), |at| cut + at + 1);
        log.drain(..line);
    }
    log
}

/// Writes the archive. Only this user can read it.
fn write_bundle(bundle: &Bundle, now_s: u64) -> Result<(), CliError> {
    let file = &bundle.file;
    let write_error = |error: io::Error| {
        let message = format!("failed to write {}: {error}", file.display());
        CliError::new(Exit::Failed, message).hint("choose another file: smartnode debug bundle FILE")
    };
    let out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file).map_err(write_error)?;
    pack(&bundle.files, now_s, out).map_err(|error| {
        // Do not leave a partial archive behind.
        let _ = fs::remove_file(file);
        write_error(error)
    })
}

fn pack(files: &[BundleFile], now_s: u64, out: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(out, Compression::default()));
    for part in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(part.content.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now_s);
        archive.append_data(&mut header, format!("smartnode-debug/{}", part.path), &part.content[..])?;
    }
    archive.into_inner()?.finish()?.flush()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn truncated_log_starts_at_a_line_boundary() {
        assert_eq!(keep_tail(b"one\ntwo\n".to_vec()), b"one\ntwo\n");
        let long = [vec![b'x'; LOG_BYTES_MAX as usize], b"\nlast\n".to_vec()].concat();
        assert_eq!(keep_tail(long), b"last\n");
    }

    #[tokio::test]
    async fn a_bundle_is_private_has_no_token_and_replaces_no_file() {
        let data = tempfile::tempdir().unwrap();
        let token = "0123456789abcdef0123456789abcdef";
        fs::write(data.path().join("admin.token"), token).unwrap();
        fs::write(data.path().join(LOG_FILE), format!("INFO asked with {token}\nINFO next\n")).unwrap();
        let args = ["--quiet", "-o", "name", "--data-dir", data.path().to_str().unwrap()];
        let global = Global::from_flags(&args);
        let file = data.path().join("bundle.tar.gz");
        run(&global, DebugCommand::Bundle { file: Some(file.clone()) }).await.unwrap();
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(File::open(&file).unwrap()));
        let mut found = vec![];
        for entry in archive.entries().unwrap() {
            let (mut entry, mut text) = (entry.unwrap(), String::new());
            entry.read_to_string(&mut text).unwrap();
            assert!(!text.contains(token), "{text}");
            found.push((entry.path().unwrap().display().to_string(), text));
        }
        assert!(found.contains(&("smartnode-debug/smartnode.log".into(), "INFO asked with ...\nINFO next\n".into())));
        assert!(found.iter().any(|(path, _)| path == "smartnode-debug/doctor.json"));
        let again = run(&global, DebugCommand::Bundle { file: Some(file) }).await.unwrap_err();
        assert!(again.cause.contains("bundle.tar.gz"), "{again}");
    }
}
