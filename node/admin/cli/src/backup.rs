//! `backup` and `restore`. The client encrypts and decrypts backups itself, so no node learns the passphrase or the
//! key.
#![expect(clippy::disallowed_methods, reason = "reads and writes files of the user, which no seam covers")]

mod default_schedule;
mod images;
mod rebuild;
mod targets;

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

use age::secrecy::{ExposeSecret, SecretString};
use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient, scrypt, x25519};
use clap::Args;
use fabric::human;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::CreateBackup;
use smartnode_backup_format as backup;
use smartnode_backup_format::rebuild::{Gap, Plan, Standbys};
use smartnode_backup_format::{BackupScanner, OmissionScanner, RestoreScope};
use smartnode_settings::config::{NodeArgs, NodeOptions, text};
use smartnode_settings::error::{CliError, Exit};

pub(crate) use self::default_schedule::{follow_target, schedule_if_absent};
use self::images::{Images, warn_about_omissions};
use self::rebuild::{Catalog, RebuildFlags, Request};
use self::targets::{BackupTargetArgs, RestoreTargetArgs};
use super::daemon::Daemon;
use super::files::{AtomicFile, check_private, file_error};
use super::flags::{Global, Output};
use super::output;
use super::progress::Progress;
use super::session::Session;
use super::stdin::{LINE_BYTES_MAX, prompt_hidden, read_line};

/// Highest accepted scrypt work factor, which needs 4 GiB of memory. The limit is fixed rather than based on this
/// host's speed, so that a slow host can decrypt a backup from a fast one.
const WORK_FACTOR_MAX: u8 = 22;

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// File to write; - writes to standard output
    #[arg(value_name = "FILE", required_unless_present_any = ["to", "every", "schedule", "resume"])]
    #[arg(conflicts_with_all = ["to", "every", "schedule", "resume"])]
    file: Option<PathBuf>,
    /// Images to include; without a value, all [default: local, which are those that no registry has]
    #[arg(long, value_name = "WHICH", num_args = 0..=1, require_equals = true, default_missing_value = "all")]
    images: Option<Images>,
    /// Encrypt to this age public key instead of a passphrase (repeatable)
    #[arg(long = "recipient", value_name = "AGE1...", requires = "file")]
    recipients: Vec<String>,
    /// Read the passphrase from the first line of this file [default: prompt]
    #[arg(long, value_name = "PATH", value_parser = text::path_parser(), conflicts_with = "recipients", requires = "file")]
    passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    place: BackupTargetArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SourceArgs {
    /// Backup file written by smartnode backup
    #[arg(value_name = "FILE", required_unless_present = "from", conflicts_with = "from")]
    file: Option<PathBuf>,
    /// Read the passphrase from the first line of this file [default: prompt]
    #[arg(long, value_name = "PATH", value_parser = text::path_parser(), requires = "file")]
    passphrase_file: Option<PathBuf>,
    /// File with the age private key, for a backup created with --recipient
    #[arg(long, value_name = "PATH", value_parser = text::path_parser(), conflicts_with = "passphrase_file", requires = "file")]
    identity: Option<PathBuf>,
    #[command(flatten)]
    place: RestoreTargetArgs,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Verify the backup and show its contents, without restoring it
    #[arg(long)]
    check: bool,
    /// Restore even if a node of the old cluster still responds; two clusters may then run the same machines
    #[arg(long = "force")]
    even_if_alive: bool,
    #[command(flatten)]
    rebuild: RebuildFlags,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) async fn run(session: &mut Session, args: BackupArgs) -> Result<(), CliError> {
    let Some(name) = args.file.clone() else { return targets::run(session, args.images, args.place).await };
    let request = args.images.unwrap_or_default().to_request();
    if name == Path::new("-") {
        if io::stdout().is_terminal() {
            return Err(CliError::new(Exit::Usage, "refusing to write a backup to a terminal")
                .hint("write it to a file: smartnode backup FILE"));
        }
        output::mark_stdout_used();
        let (_, summary) = download_backup(session, &request, build_encryptor(&args)?, io::stdout()).await?;
        warn_if_stale(session, &summary);
        return check_complete(&summary, "standard output");
    }
    let encryptor = build_encryptor(&args)?;
    let (unfinished, file) = AtomicFile::create(&name, 0o600)?;
    let received = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Err(CliError::new(Exit::Interrupted, "interrupted; no backup was created")),
        received = download_backup(session, &request, encryptor, file) => received,
    };
    let (file, summary) = received?;
    unfinished.commit(&file)?;
    warn_if_stale(session, &summary);
    check_complete(&summary, &name.display().to_string())?;
    session.report_done(&format!(
        "saved the backup to {}; verify it with: smartnode restore --check {}",
        name.display(),
        name.display()
    ))
}

/// Receives a backup from the node, and writes it to `out` encrypted.
async fn download_backup<W: Write>(
    session: &mut Session,
    request: &CreateBackup,
    encryptor: Encryptor,
    out: W,
) -> Result<(W, BackupScanner), CliError> {
    let progress = Progress::new(session.global.quiet);
    progress.update("downloading the backup");
    let mut response = session.client.call_stream(ops::BackUpCluster::at().body(request)).await?;
    let (mut encrypted, mut summary) = (encryptor.wrap_output(out)?, BackupScanner::default());
    let mut omissions = OmissionScanner::default();
    while let Some(chunk) = response.next_chunk().await? {
        summary.push(&chunk)?;
        omissions.push(&chunk);
        encrypted.write_all(&chunk)?;
    }
    if summary.end.is_none() {
        return Err(Failure::unreachable("the node closed the connection before the backup was complete").into());
    }
    let mut out = encrypted.finish()?;
    out.flush()?;
    drop(progress);
    warn_about_omissions(session, &omissions);
    Ok((out, summary))
}

fn warn_if_stale(session: &Session, summary: &BackupScanner) {
    if summary.header.as_ref().is_some_and(|header| !header.is_current) {
        session.info("warning: the cluster has no quorum, so the backup may lack recent changes");
    }
}

/// Fails if the backup that was written to `destination` lacks requested data.
fn check_complete(summary: &BackupScanner, destination: &str) -> Result<(), CliError> {
    let Some(missing) = backup::targets::missing_content(summary) else { return Ok(()) };
    Err(CliError::new(Exit::Failed, format!("wrote an incomplete backup to {destination}: {missing}"))
        .hint("the rest of this backup can be restored; check smartnode status, then back up again"))
}

#[expect(deprecated, reason = "`--recipient` takes the X25519 keys that users already have")]
fn build_encryptor(args: &BackupArgs) -> Result<Encryptor, CliError> {
    if args.recipients.is_empty() {
        return Ok(Encryptor::with_user_passphrase(read_passphrase(args.passphrase_file.as_deref(), Prompts::Twice)?));
    }
    let parse = |text: &String| text.parse::<x25519::Recipient>();
    let recipients: Result<Vec<_>, _> = args.recipients.iter().map(parse).collect();
    // Do not include the input in the error, since the user may have passed the secret key by mistake.
    let recipients = recipients.map_err(|why| {
        CliError::new(Exit::Usage, format!("invalid --recipient: {why}"))
            .hint("pass the public key that age-keygen prints (age1...)")
    })?;
    let each = recipients.iter().map(|recipient| recipient as &dyn Recipient);
    Encryptor::with_recipients(each).map_err(|error| CliError::from_error(Exit::Usage, &error))
}

/// The number of times that the user must type a passphrase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Prompts {
    Once,
    /// For encryption: a typing error would otherwise be noticed only when the backup is needed.
    Twice,
}

fn read_passphrase(file: Option<&Path>, prompts: Prompts) -> Result<SecretString, CliError> {
    let input = match file {
        Some(path) => read_passphrase_file(path, prompts)?,
        None if io::stdin().is_terminal() => {
            let input = prompt_hidden("Backup passphrase")?;
            if prompts == Prompts::Twice && prompt_hidden("Confirm passphrase")? != input {
                return Err(CliError::new(Exit::Usage, "the passphrases do not match; no backup was created"));
            }
            input
        }
        None => {
            return Err(CliError::new(Exit::Usage, "cannot prompt for the passphrase: stdin is not a terminal")
                .hint("pass --passphrase-file PATH"));
        }
    };
    if input.is_empty() {
        return Err(CliError::new(Exit::Usage, "the passphrase is empty"));
    }
    Ok(SecretString::from(input))
}

/// Reads a passphrase from a file. Fails if other users can access the file.
fn read_passphrase_file(path: &Path, prompts: Prompts) -> Result<String, CliError> {
    let read = File::open(path).and_then(|file| {
        // Versions before 0.6 encrypted with only the beginning of a long line.
        let limit = if prompts == Prompts::Once { LINE_BYTES_MAX } else { 2 * LINE_BYTES_MAX };
        let meta = file.metadata()?;
        let mut reader = smartnode_text::Reader::new(BufReader::new(file.take(limit as u64)));
        let line = read_line(&mut reader, LINE_BYTES_MAX)?;
        if prompts == Prompts::Twice && !reader.fill_buf().is_ok_and(|rest| rest.trim_ascii().is_empty()) {
            output::print_diagnostic(&format!("warning: only the first line of {} is the passphrase", path.display()));
        }
        Ok((meta, line))
    });
    let (meta, line) = read.map_err(|error| file_error("read passphrase file", path, &error))?;
    check_private("passphrase", path, &meta)?;
    Ok(line)
}

pub(crate) async fn restore(global: &Global, args: RestoreArgs, daemon: Daemon) -> Result<(), CliError> {
    if args.rebuild.all {
        let RestoreArgs { source, check, even_if_alive, rebuild: flags, node } = args;
        return rebuild::run(global, Request { place: source.place, check, even_if_alive, flags, node }, daemon).await;
    }
    if global.dry_run && !args.check {
        let (data_dir, _) = global.place.resolve()?;
        if smartnode_settings::config::is_member(&data_dir) {
            return Err(CliError::new(Exit::Conflict, format!("{} already belongs to a cluster", data_dir.display()))
                .hint("choose an empty directory with --data-dir, or only verify the backup with --check"));
        }
    }
    let source = args.source.open(global.quiet).await?;
    let open = || source.open_reader();
    let check_only = args.check || global.dry_run;
    let warn = |backup: &backup::Backup| {
        for warning in backup.restore_warnings(output::now_ms(), RestoreScope::Cluster).iter().filter(|_| !global.quiet)
        {
            output::print_diagnostic(&format!("warning: {warning}"));
        }
    };
    let backup = if check_only {
        backup::read(&mut *open()?, |_| Ok::<_, CliError>(())).inspect(warn)?
    } else {
        let options = NodeOptions::resolve(&global.place, args.node)?;
        (daemon.restore)(&options, &open, args.even_if_alive, &warn).await?
    };
    let contents = backup.summary();
    if check_only || global.output != Output::Table {
        output::print_details(global.output, &contents, &contents.cluster.to_string())?;
    }
    if global.quiet {
        return Ok(());
    }
    let message = if check_only {
        check_verdict(&backup, &args.source.place).await
    } else {
        let data_dir_flag = global.place.data_dir.as_ref().map(|path| format!(" --data-dir {}", path.display()));
        format!(
            "restored the cluster from a backup created {}, with this host as its first node\nstart it: smartnode \
             start --detach{} (or: systemctl start smartnode)\nrejoin the other hosts with a new token: smartnode \
             token create",
            human::age(output::now_ms(), contents.made_ms),
            data_dir_flag.unwrap_or_default()
        )
    };
    output::print_diagnostic(&message);
    Ok(())
}

/// The last message of `restore --check`, which names the data that the backup and its repository cannot bring back.
async fn check_verdict(backup: &backup::Backup, place: &RestoreTargetArgs) -> String {
    let now_ms = output::now_ms();
    let mut message = format!("the backup is intact (created {})", human::age(now_ms, backup.header.created_ms));
    let until_ms = place.at_ms().unwrap_or(u64::MAX);
    let plan = match place.from {
        Some(_) => {
            async { Catalog::read(place, &[], true).await?.plan(backup, until_ms, Standbys::Prefer).await }.await
        }
        None => Ok(Plan::new(backup, &[], until_ms)),
    };
    let gaps = match plan {
        Ok(plan) => plan.gaps,
        Err(error) => return format!("{message}, but its volume backups were not checked: {}", error.cause),
    };
    if !gaps.is_empty() {
        message.push_str(", but cannot bring back:");
    }
    for gap in gaps {
        let cause = match gap {
            Gap::NoBackup { .. } if place.from.is_none() => "a backup file has no volume data".to_owned(),
            _ => gap.describe(now_ms),
        };
        message.push_str(&format!("\n  {} {}: {cause}", gap.kind(), gap.name()));
    }
    message
}

/// A backup that can be read several times, each time from its beginning.
pub(crate) enum Source {
    /// An encrypted file, with the keys that may decrypt it.
    Encrypted(PathBuf, Vec<Box<dyn Identity + Send + Sync>>),
    /// A backup that was extracted from a repository and decrypted into an unlinked temporary file.
    Unpacked(File),
}

impl Source {
    /// Opens the backup at its beginning.
    pub(crate) fn open_reader(&self) -> Result<Box<dyn Read>, CliError> {
        match self {
            Source::Encrypted(file, keys) => decrypt(file, keys),
            Source::Unpacked(file) => Ok(targets::reopen(file)?),
        }
    }
}

impl SourceArgs {
    /// Opens the backup, and asks for a passphrase if necessary.
    pub(crate) async fn open(&self, quiet: bool) -> Result<Source, CliError> {
        match (&self.file, &self.place.from) {
            (Some(file), _) => Ok(Source::Encrypted(file.clone(), decryption_keys(file, self)?)),
            (None, Some(_)) => Ok(Source::Unpacked(self.place.extract(quiet).await?)),
            (None, None) => Err(CliError::new(Exit::Usage, "no backup specified")
                .hint("pass a backup file, or a backup target with --from")),
        }
    }
}

/// The keys that may decrypt the backup. Asks for a passphrase if it was encrypted with one.
fn decryption_keys(file: &Path, args: &SourceArgs) -> Result<Vec<Box<dyn Identity + Send + Sync>>, CliError> {
    let takes_passphrase = open_encrypted(file)?.is_scrypt();
    let Some(path) = &args.identity else {
        if !takes_passphrase {
            return Err(CliError::new(Exit::Usage, "this backup is encrypted with a public key, not a passphrase")
                .hint("pass the secret key with --identity PATH"));
        }
        return passphrase_keys(file, args.passphrase_file.as_deref());
    };
    let read = File::open(path).and_then(|file| IdentityFile::from_buffer(BufReader::new(file)));
    let file = read.map_err(|error| file_error("read secret key file", path, &error))?;
    file.into_identities().map_err(|error| CliError::from_error(Exit::Usage, &error))
}

fn passphrase_keys(
    backup: &Path,
    passphrase_file: Option<&Path>,
) -> Result<Vec<Box<dyn Identity + Send + Sync>>, CliError> {
    let keys_of = |passphrase: SecretString| -> Vec<Box<dyn Identity + Send + Sync>> {
        let mut key = scrypt::Identity::new(passphrase);
        key.set_max_work_factor(WORK_FACTOR_MAX);
        vec![Box::new(key)]
    };
    let passphrase = read_passphrase(passphrase_file, Prompts::Once)?;
    // Before 0.7, a byte order mark in the file became part of the passphrase.
    let marked = SecretString::from(format!("\u{feff}{}", passphrase.expose_secret()));
    let keys = keys_of(passphrase);
    match decrypt(backup, &keys) {
        Err(error) if error.exit == Exit::Denied => Ok(keys_of(marked)),
        _ => Ok(keys),
    }
}

fn open_encrypted(path: &Path) -> Result<Decryptor<BufReader<File>>, CliError> {
    let file = File::open(path).map_err(|error| file_error("read", path, &error))?;
    if !file.metadata()?.is_file() {
        return Err(CliError::new(Exit::Usage, "the backup must be a regular file, since it is read twice"));
    }
    Decryptor::new_buffered(BufReader::new(file)).map_err(|error| {
        let message = format!("{} is damaged or is not a smartnode cluster backup: {error}", path.display());
        CliError::new(Exit::Failed, message)
    })
}

fn decrypt(path: &Path, keys: &[Box<dyn Identity + Send + Sync>]) -> Result<Box<dyn Read>, CliError> {
    let decrypted = open_encrypted(path)?.decrypt(keys.iter().map(|key| &**key as &dyn Identity));
    match decrypted {
        Ok(reader) => Ok(Box::new(reader)),
        Err(DecryptError::DecryptionFailed | DecryptError::KeyDecryptionFailed | DecryptError::NoMatchingKeys) => {
            Err(CliError::new(Exit::Denied, format!("failed to decrypt {}: wrong passphrase or key", path.display()))
                .hint("use the passphrase or secret key that matches this backup"))
        }
        Err(error) => Err(CliError::from_error(Exit::Failed, &error)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, OpenOptions};
    use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};

    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        source: SourceArgs,
    }

    /// A file that only its owner can read.
    fn write_private_file(directory: &Path, name: &str, content: &[u8]) -> PathBuf {
        let path = directory.join(name);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).unwrap();
        file.write_all(content).unwrap();
        path
    }

    fn decrypt_backup(directory: &Path, passphrase: &str) -> Result<String, CliError> {
        let backup = directory.join("backup").display().to_string();
        let line = TestCli::parse_from(["restore", &backup, "--passphrase-file", passphrase]);
        let mut text = String::new();
        let source = line.source;
        let file = source.file.clone().unwrap();
        decrypt(&file, &decryption_keys(&file, &source)?)?.read_to_string(&mut text)?;
        Ok(text)
    }

    #[test]
    fn incomplete_backup_fails() {
        let mut summary = BackupScanner::default();
        assert_eq!(check_complete(&summary, "file"), Ok(()));
        summary.stores_problem = Some("no quorum".into());
        assert_eq!(check_complete(&summary, "file").unwrap_err().exit, Exit::Failed);
    }

    /// Writes the file `backup`, and returns its bytes.
    fn write_backup(directory: &Path, passphrase: &str) -> Vec<u8> {
        let mut recipient = scrypt::Recipient::new(SecretString::from(passphrase.to_owned()));
        recipient.set_work_factor(2);
        let encryptor = Encryptor::with_recipients([&recipient as &dyn Recipient].into_iter()).unwrap();
        let mut encrypted = encryptor.wrap_output(Vec::new()).unwrap();
        encrypted.write_all(b"content").unwrap();
        let encrypted = encrypted.finish().unwrap();
        write_private_file(directory, "backup", &encrypted);
        encrypted
    }

    #[test]
    fn passphrase_does_not_depend_on_the_encoding_of_its_file() {
        let utf16: Vec<u8> = "\u{feff}größe\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        // The second passphrase is what 0.6 read from a file with a byte order mark.
        for passphrase in ["größe", "\u{feff}größe"] {
            for content in ["größe\n".as_bytes(), "\u{feff}größe\r\n".as_bytes(), &utf16] {
                let directory = tempfile::tempdir().unwrap();
                write_backup(directory.path(), passphrase);
                let file = write_private_file(directory.path(), "passphrase", content);
                assert_eq!(read_passphrase_file(&file, Prompts::Twice).as_deref(), Ok("größe"));
                assert_eq!(decrypt_backup(directory.path(), file.to_str().unwrap()).as_deref(), Ok("content"));
            }
        }
    }

    #[test]
    fn wrong_passphrase_and_truncated_backup_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let encrypted = write_backup(directory, " two words ");

        let right = write_private_file(directory, "right", b" two words \nmore").display().to_string();
        let wrong = write_private_file(directory, "wrong", b"two words\n").display().to_string();
        assert_eq!(decrypt_backup(directory, &right).as_deref(), Ok("content"));
        assert_eq!(decrypt_backup(directory, &wrong).unwrap_err().exit, Exit::Denied);
        assert_eq!(decrypt_backup(directory, "/nonexistent/file").unwrap_err().exit, Exit::NotFound);
        fs::set_permissions(&right, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(decrypt_backup(directory, &right).unwrap_err().hint.unwrap().starts_with("chmod 600"));
        fs::set_permissions(&right, fs::Permissions::from_mode(0o600)).unwrap();

        fs::write(directory.join("backup"), &encrypted[..encrypted.len() - 1]).unwrap();
        assert_eq!(decrypt_backup(directory, &right).unwrap_err().exit, Exit::Failed);
        fs::write(directory.join("backup"), "a text").unwrap();
        assert!(decrypt_backup(directory, &right).unwrap_err().cause.contains("not a smartnode cluster backup"));
    }
}
