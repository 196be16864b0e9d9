//! `backup` and `restore`. The client encrypts and decrypts backups itself, so no node learns the passphrase or the
//! key.
#![expect(clippy::disallowed_methods, reason = "reads and writes files of the user, which no seam covers")]

mod places;

use std::fs::File;
use std::io::{self, BufReader, IsTerminal, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use age::secrecy::SecretString;
use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient, scrypt, x25519};
use clap::Args;
use fabric::human;
use smartnode_api::failure::Failure;
use smartnode_api::types::MakeBackup;
use smartnode_backup as backup;
use smartnode_backup::Passing;
use smartnode_settings::config::{NodeArgs, NodeOptions, text};
use smartnode_settings::error::{CliError, Exit};

use self::places::{FromArgs, ToArgs};
use super::daemon::Restore;
use super::files::{Unfinished, cannot};
use super::flags::{Global, Output};
use super::output;
use super::progress::Progress;
use super::session::Session;
use super::stdin::{line, unseen};

/// Highest scrypt work factor that is accepted, which takes 4 GiB of memory. The encrypting host chooses the factor by
/// its own speed, and slower hosts must be able to decrypt, too.
const WORK_FACTOR_MAX: u8 = 22;

/// `backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// File to write; - is standard output
    #[arg(value_name = "FILE", required_unless_present_any = ["to", "every", "schedule"], conflicts_with_all = ["to", "every"])]
    file: Option<PathBuf>,
    /// Include the files of all images; without them, restored machines cannot start until their images are back
    #[arg(long)]
    images: bool,
    /// Encrypt the file to the owner of this age key instead of a passphrase (repeatable)
    #[arg(long = "recipient", value_name = "AGE1...", requires = "file")]
    recipients: Vec<String>,
    /// File with the passphrase in its first line [default: asks for it]
    #[arg(long, value_name = "PATH", value_parser = text::path(), conflicts_with = "recipients", requires = "file")]
    passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    place: ToArgs,
}

/// A backup of a cluster.
#[derive(Debug, Args)]
pub struct SourceArgs {
    /// File that smartnode backup has written
    #[arg(value_name = "FILE", required_unless_present = "from", conflicts_with = "from")]
    file: Option<PathBuf>,
    /// File with the passphrase in its first line [default: asks for it]
    #[arg(long, value_name = "PATH", value_parser = text::path(), requires = "file")]
    passphrase_file: Option<PathBuf>,
    /// File with the secret age key, for a backup that was encrypted to a recipient
    #[arg(long, value_name = "PATH", value_parser = text::path(), conflicts_with = "passphrase_file", requires = "file")]
    identity: Option<PathBuf>,
    #[command(flatten)]
    place: FromArgs,
}

/// `restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Only verify the backup, and show what it holds
    #[arg(long)]
    check: bool,
    /// Restore although a node answers at an address of the old cluster: there may be two clusters with the same machines
    #[arg(long)]
    even_if_alive: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// `backup`.
pub async fn run(session: &mut Session, args: BackupArgs) -> Result<(), CliError> {
    let asked = MakeBackup { images: args.images };
    let Some(name) = args.file.clone() else { return places::run(session, args.images, args.place).await };
    if name == Path::new("-") {
        if io::stdout().is_terminal() {
            return Err(CliError::new(Exit::Usage, "a backup cannot be shown on a terminal").hint("name a file for it"));
        }
        let (_, passing) = receive(session, &asked, encryptor(&args)?, io::stdout()).await?;
        warn(session, &passing);
        return Ok(());
    }
    let encryptor = encryptor(&args)?;
    let (unfinished, file) = Unfinished::create(&name, 0o600)?;
    let received = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Err(CliError::new(Exit::Interrupted, "interrupted: there is no backup")),
        received = receive(session, &asked, encryptor, file) => received,
    };
    let (file, passing) = received?;
    unfinished.keep(&file)?;
    warn(session, &passing);
    session.say_done(&format!(
        "the backup is in {}; to verify it: smartnode restore --check {}",
        name.display(),
        name.display()
    ))
}

/// Receives a backup from the node, and writes it to `out` encrypted.
async fn receive<W: Write>(
    session: &mut Session,
    asked: &MakeBackup,
    encryptor: Encryptor,
    out: W,
) -> Result<(W, Passing), CliError> {
    let progress = Progress::new(session.global.quiet);
    progress.say("receiving the backup");
    let mut answer = session.client.download("/v1/backup", asked).await?;
    let (mut encrypted, mut passing) = (encryptor.wrap_output(out)?, Passing::default());
    while let Some(piece) = answer.bytes().await? {
        passing.saw(&piece)?;
        encrypted.write_all(&piece)?;
    }
    if passing.end.is_none() {
        return Err(Failure::unreachable("the node stopped before the backup was whole").into());
    }
    let mut out = encrypted.finish()?;
    out.flush()?;
    Ok((out, passing))
}

/// Warns of data that a complete backup may still lack.
fn warn(session: &Session, passing: &Passing) {
    if passing.header.as_ref().is_some_and(|header| !header.current) {
        session.say("warning: no majority of the voters answers, so the backup may lack the last changes");
    }
    if let Some(problem) = &passing.stores_problem {
        session.say(&format!("warning: the backup lacks what apps keep in env.KV, or some of it: {problem}"));
    }
    let missing = passing.end.as_ref().map_or(0, |end| end.missing.len());
    if missing > 0 {
        session
            .say(&format!("warning: {} could not be included: no node has the files", human::count(missing, "image")));
    }
}

fn encryptor(args: &BackupArgs) -> Result<Encryptor, CliError> {
    if args.recipients.is_empty() {
        return Ok(Encryptor::with_user_passphrase(passphrase(args.passphrase_file.as_deref(), Prompts::Twice)?));
    }
    let parse = |text: &String| text.parse::<x25519::Recipient>();
    let recipients: Result<Vec<_>, _> = args.recipients.iter().map(parse).collect();
    // The error does not repeat the input: it may be the secret key.
    let recipients = recipients.map_err(|why| {
        CliError::new(Exit::Usage, format!("--recipient is no age recipient: {why}"))
            .hint("it begins with age1; age-keygen prints it as the public key")
    })?;
    let each = recipients.iter().map(|recipient| recipient as &dyn Recipient);
    Encryptor::with_recipients(each).map_err(|error| CliError::of(Exit::Usage, &error))
}

/// The number of times that the user must type a passphrase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Prompts {
    Once,
    /// For encryption: a typing error would otherwise be noticed only when the backup is needed.
    Twice,
}

fn passphrase(file: Option<&Path>, typed: Prompts) -> Result<SecretString, CliError> {
    let given = match file {
        Some(path) => first_line(path)?,
        None if io::stdin().is_terminal() => {
            let given = unseen("passphrase of the backup")?;
            if typed == Prompts::Twice && unseen("the same passphrase again")? != given {
                return Err(CliError::new(Exit::Usage, "the two passphrases differ; nothing was done"));
            }
            given
        }
        None => {
            return Err(CliError::new(Exit::Usage, "cannot ask for the passphrase: stdin is not a terminal")
                .hint("name a file that holds it: --passphrase-file PATH"));
        }
    };
    if given.is_empty() {
        return Err(CliError::new(Exit::Usage, "the passphrase is empty"));
    }
    Ok(SecretString::from(given))
}

/// Reads a passphrase from a file. A file that other users can read is refused, as for tokens.
fn first_line(path: &Path) -> Result<String, CliError> {
    let read = File::open(path).and_then(|file| Ok((file.metadata()?, line(BufReader::new(file))?)));
    let (meta, line) = read.map_err(|error| cannot("read the passphrase in", path, &error))?;
    if meta.is_file() && meta.mode() & 0o077 != 0 {
        let words = format!("other users of this host may have access to the passphrase in {}", path.display());
        return Err(CliError::new(Exit::Denied, words).hint(format!("chmod 600 {}", path.display())));
    }
    Ok(line)
}

/// `restore`.
pub async fn restore(global: &Global, args: RestoreArgs, restore: Restore) -> Result<(), CliError> {
    let source = args.source.open(global.quiet).await?;
    let open = || source.read();
    let only_looks = args.check || global.dry_run;
    let warn = |backup: &backup::Backup| {
        for warning in backup.restore_warnings(output::now_ms()).iter().filter(|_| !global.quiet) {
            let _ = writeln!(anstream::stderr(), "warning: {warning}");
        }
    };
    let backup = if only_looks {
        backup::read(&mut *open()?, |_| Ok::<_, CliError>(())).inspect(warn)?
    } else {
        let options = NodeOptions::resolve(&global.place, args.node)?;
        restore(&options, &open, args.even_if_alive, &warn).await?
    };
    let contents = backup.contents();
    if only_looks || global.output != Output::Table {
        output::inspect(global.output, &contents, &contents.cluster.to_string())?;
    }
    if global.quiet {
        return Ok(());
    }
    let mut words = format!("the backup is whole; it was made {}", human::age(output::now_ms(), contents.made_ms));
    if !only_looks {
        let place = global.place.data_dir.as_ref().map(|path| format!(" --data-dir {}", path.display()));
        words = format!(
            "this host is the first node of the cluster again, as of {}. To start it: smartnode start --detach{} (or, with its \
             service: systemctl start smartnode)\nother hosts join by a new token: smartnode token create",
            human::age(output::now_ms(), contents.made_ms),
            place.unwrap_or_default()
        );
    }
    let _ = writeln!(anstream::stderr(), "{words}");
    Ok(())
}

/// A backup that can be read several times, each time from its beginning.
pub enum Source {
    /// An encrypted file, with the keys that may decrypt it.
    Encrypted(PathBuf, Vec<Box<dyn Identity>>),
    /// A backup from a backup store, already decrypted, in an unnamed file.
    Unpacked(File),
}

impl Source {
    /// Opens the backup at its beginning.
    ///
    /// # Errors
    /// When the backup cannot be read, or the keys do not decrypt it.
    pub fn read(&self) -> Result<Box<dyn Read>, CliError> {
        match self {
            Source::Encrypted(file, keys) => opened(file, keys),
            Source::Unpacked(file) => Ok(places::reopened(file)?),
        }
    }
}

impl SourceArgs {
    /// Opens the backup, and asks for a passphrase if necessary.
    ///
    /// # Errors
    /// When there is no backup, or no key for it.
    pub async fn open(&self, quiet: bool) -> Result<Source, CliError> {
        match (&self.file, &self.place.from) {
            (Some(file), _) => Ok(Source::Encrypted(file.clone(), keys(file, self)?)),
            (None, Some(from)) => Ok(Source::Unpacked(self.place.unpacked(from, quiet).await?)),
            (None, None) => {
                Err(CliError::new(Exit::Usage, "no backup is named").hint("name its file, or --from PLACE"))
            }
        }
    }
}

/// The keys that may decrypt the backup. Asks for a passphrase if it was encrypted with one.
fn keys(file: &Path, args: &SourceArgs) -> Result<Vec<Box<dyn Identity>>, CliError> {
    let takes_passphrase = locked(file)?.is_scrypt();
    let Some(path) = &args.identity else {
        if !takes_passphrase {
            return Err(CliError::new(Exit::Usage, "this backup was encrypted to a recipient, not with a passphrase")
                .hint("name the file of the secret key: --identity PATH"));
        }
        let mut key = scrypt::Identity::new(passphrase(args.passphrase_file.as_deref(), Prompts::Once)?);
        key.set_max_work_factor(WORK_FACTOR_MAX);
        return Ok(vec![Box::new(key)]);
    };
    let read = File::open(path).and_then(|file| IdentityFile::from_buffer(BufReader::new(file)));
    let file = read.map_err(|error| cannot("read the secret key in", path, &error))?;
    file.into_identities().map_err(|error| CliError::of(Exit::Usage, &error))
}

/// Opens the encrypted backup.
fn locked(path: &Path) -> Result<Decryptor<BufReader<File>>, CliError> {
    let file = File::open(path).map_err(|error| cannot("read", path, &error))?;
    if !file.metadata()?.is_file() {
        return Err(CliError::new(Exit::Usage, "a backup is read twice, so it has to be a file"));
    }
    Decryptor::new_buffered(BufReader::new(file)).map_err(|error| {
        let words = format!("{} is no backup of a smartnode cluster, or damaged: {error}", path.display());
        CliError::new(Exit::Failed, words)
    })
}

fn opened(path: &Path, keys: &[Box<dyn Identity>]) -> Result<Box<dyn Read>, CliError> {
    let decrypted = locked(path)?.decrypt(keys.iter().map(|key| &**key as &dyn Identity));
    match decrypted {
        Ok(reader) => Ok(Box::new(reader)),
        Err(DecryptError::DecryptionFailed | DecryptError::KeyDecryptionFailed | DecryptError::NoMatchingKeys) => {
            Err(CliError::new(Exit::Denied, format!("this is not what opens {}", path.display()))
                .hint("give the passphrase or the secret key that it was made for"))
        }
        Err(error) => Err(CliError::of(Exit::Failed, &error)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, OpenOptions};
    use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};

    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        source: SourceArgs,
    }

    /// A file that only its owner can read.
    fn file(directory: &Path, name: &str, content: &[u8]) -> PathBuf {
        let path = directory.join(name);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).unwrap();
        file.write_all(content).unwrap();
        path
    }

    fn read(directory: &Path, passphrase: &str) -> Result<String, CliError> {
        let backup = directory.join("backup").display().to_string();
        let line = Line::parse_from(["restore", &backup, "--passphrase-file", passphrase]);
        let mut text = String::new();
        let source = line.source;
        let file = source.file.clone().unwrap();
        opened(&file, &keys(&file, &source)?)?.read_to_string(&mut text)?;
        Ok(text)
    }

    #[test]
    fn only_its_passphrase_opens_a_backup_and_a_cut_one_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let mut recipient = scrypt::Recipient::new(SecretString::from(" two words ".to_owned()));
        recipient.set_work_factor(2);
        let encryptor = Encryptor::with_recipients([&recipient as &dyn Recipient].into_iter()).unwrap();
        let mut encrypted = encryptor.wrap_output(Vec::new()).unwrap();
        encrypted.write_all(b"content").unwrap();
        let encrypted = encrypted.finish().unwrap();
        file(directory, "backup", &encrypted);

        let right = file(directory, "right", b" two words \nmore").display().to_string();
        let wrong = file(directory, "wrong", b"two words\n").display().to_string();
        assert_eq!(read(directory, &right).as_deref(), Ok("content"));
        assert_eq!(read(directory, &wrong).unwrap_err().exit, Exit::Denied);
        assert_eq!(read(directory, "/nonexistent/file").unwrap_err().exit, Exit::NotFound);
        fs::set_permissions(&right, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(read(directory, &right).unwrap_err().hint.unwrap().starts_with("chmod 600"));
        fs::set_permissions(&right, fs::Permissions::from_mode(0o600)).unwrap();

        fs::write(directory.join("backup"), &encrypted[..encrypted.len() - 1]).unwrap();
        assert_eq!(read(directory, &right).unwrap_err().exit, Exit::Failed);
        fs::write(directory.join("backup"), "a text").unwrap();
        assert!(read(directory, &right).unwrap_err().cause.contains("is no backup"));
    }
}
