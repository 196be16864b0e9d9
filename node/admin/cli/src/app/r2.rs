//! `app r2`: moves objects in and out of an app's buckets.

mod folder;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use fabric::human;
use smartnode_app_server::data::{DOWNLOAD_KEYS_MAX, ListedObject, NewObject, ObjectRequest, Transfer};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use self::folder::{DownloadStream, FileUpload, UploadStream};
use super::data_files::{self, Metered};
use super::db::{Instance, Target};
use super::errors::app_error;
use super::local_data::LocalData;
use crate::flags::Global;
use crate::output::{self, Row};
use crate::session::Session;

const KEYS_SHOWN: usize = 10;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum R2Command {
    /// List the objects of a bucket
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        bucket: BucketArgs,
        /// List only keys with this prefix
        #[arg(long)]
        prefix: Option<String>,
    },
    /// Download an object
    Get {
        #[command(flatten)]
        bucket: BucketArgs,
        /// Key of the object
        #[arg(required_unless_present = "local")]
        key: Option<String>,
        /// File to write [default: standard output]
        #[arg(long, value_name = "FILE", value_parser = text::path_parser())]
        to: Option<PathBuf>,
    },
    /// Upload a file as an object
    Put {
        #[command(flatten)]
        bucket: BucketArgs,
        /// Key of the object
        #[arg(required_unless_present = "local")]
        key: Option<String>,
        /// File to upload, of at most 5 GiB
        #[arg(short, long, value_name = "FILE", value_parser = text::path_parser())]
        file: PathBuf,
        /// Content type of the object [default: by the key's extension]
        #[arg(long, value_name = "TYPE")]
        content_type: Option<String>,
    },
    /// Copy new and changed files to or from a bucket
    ///
    /// Compares sizes and MD5 digests, and deletes nothing.
    Sync {
        #[command(flatten)]
        bucket: BucketArgs,
        /// Upload the files of this directory
        #[arg(long, value_name = "DIR", value_parser = text::path_parser(), required_unless_present = "to")]
        from: Option<PathBuf>,
        /// Download the objects to this directory
        #[arg(long, value_name = "DIR", value_parser = text::path_parser(), conflicts_with = "from")]
        to: Option<PathBuf>,
        /// Start of the keys that correspond to the directory, such as images/
        #[arg(long)]
        prefix: Option<String>,
    },
}

#[derive(Debug, Args)]
pub struct BucketArgs {
    /// Name of the app.
    #[arg(required_unless_present = "local")]
    app: Option<String>,
    /// Binding name of the bucket [default: the app's only bucket]
    #[arg(long = "bucket", value_name = "BINDING")]
    binding: Option<String>,
    /// Use the data that app dev keeps in this directory, and omit APP
    #[arg(long, value_name = "DIR", value_parser = text::path_parser())]
    local: Option<PathBuf>,
}

impl Row for ListedObject {
    const COLUMNS: &'static [&'static str] = &["key", "size", "age", "etag"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![self.key.clone(), human::bytes(self.bytes), human::age(now_ms, self.uploaded_ms), self.etag.clone()]
    }
}

impl BucketArgs {
    /// With --local there is no app name, so the first argument is the key.
    fn key(&self, second: Option<&String>) -> Result<String> {
        let key = if self.local.is_some() { self.app.as_ref().filter(|_| second.is_none()) } else { second };
        key.cloned().ok_or_else(|| CliError::new(Exit::Usage, "expected one key, and no app name with --local"))
    }
}

impl R2Command {
    fn bucket(&self) -> &BucketArgs {
        match self {
            R2Command::List { bucket, .. }
            | R2Command::Get { bucket, .. }
            | R2Command::Put { bucket, .. }
            | R2Command::Sync { bucket, .. } => bucket,
        }
    }

    /// The command's name, if it needs no cluster.
    pub(super) fn local_name(&self) -> Option<&'static str> {
        self.bucket().local.as_ref().map(|_| match self {
            R2Command::List { .. } => "app r2 list --local",
            R2Command::Get { .. } => "app r2 get --local",
            R2Command::Put { .. } => "app r2 put --local",
            R2Command::Sync { .. } => "app r2 sync --local",
        })
    }

    pub(super) async fn run_in_cluster(&self, session: &mut Session) -> Result<()> {
        let BucketArgs { app, binding, .. } = self.bucket();
        let instance =
            Instance::find_with_bucket(session, app.as_deref().unwrap_or_default(), binding.as_deref()).await?;
        self.run(&session.global.clone(), Target::Cluster(session, instance)).await
    }

    pub(super) async fn run_local(
        &self,
        global: &Global,
        load_variables: impl FnOnce(PathBuf) -> Result<Vec<(String, String)>>,
    ) -> Result<()> {
        if self.bucket().app.is_some() && matches!(self, R2Command::List { .. } | R2Command::Sync { .. }) {
            return Err(CliError::new(Exit::Usage, "expected no app name with --local"));
        }
        let directory = self.bucket().local.clone().unwrap_or_default();
        let mut data = LocalData::open(&directory)?;
        data.variables.extend(load_variables(directory)?);
        self.run(global, Target::Local(&data)).await
    }

    async fn run(&self, global: &Global, target: Target<'_>) -> Result<()> {
        let mut bucket = Bucket { global, target, binding: self.bucket().binding.clone() };
        let summary = match self {
            R2Command::List { prefix, .. } => {
                return output::print_items(global.output, bucket.list(prefix.as_deref().unwrap_or_default()).await?);
            }
            R2Command::Get { bucket: args, key, to } => {
                let key = args.key(key.as_ref())?;
                return data_files::export(global, to.as_deref(), async |output| {
                    bucket.download(&key, output).await.map(|()| format!("downloaded {key}"))
                })
                .await;
            }
            R2Command::Put { bucket: args, key, file, content_type } => {
                let (_, Some(bytes)) = data_files::open_file(file)? else {
                    return Err(CliError::new(Exit::Usage, format!("{} is not a regular file", file.display())));
                };
                let object = NewObject { key: args.key(key.as_ref())?, bytes, content_type: content_type.clone() };
                bucket.upload(vec![FileUpload::new(file.clone(), object)?]).await?
            }
            R2Command::Sync { from: Some(from), prefix, .. } => {
                bucket.sync_from(from, prefix.as_deref().unwrap_or_default()).await?
            }
            R2Command::Sync { to, prefix, .. } => {
                bucket.sync_to(&to.clone().unwrap_or_default(), prefix.as_deref().unwrap_or_default()).await?
            }
        };
        data_files::report_done(global, &summary)
    }
}

struct Bucket<'a, 'b> {
    global: &'a Global,
    target: Target<'b>,
    binding: Option<String>,
}

impl Bucket<'_, '_> {
    fn request(&self, request: ObjectRequest) -> Transfer {
        Transfer::Objects { bucket: self.binding.clone(), request }
    }

    fn summarize(&self, verb: &str, count: usize, bytes: u64) -> String {
        let amount = format!("{} ({})", human::count(count, "object"), human::bytes(bytes));
        if self.global.dry_run { format!("dry run: would {verb} {amount}") } else { format!("{verb}ed {amount}") }
    }

    async fn list(&mut self, prefix: &str) -> Result<Vec<ListedObject>> {
        let (request, mut lines) = (self.request(ObjectRequest::List { prefix: prefix.to_owned() }), Vec::<u8>::new());
        self.target.transfer(request, &mut io::empty(), &mut lines).await?;
        serde_json::Deserializer::from_slice(&lines).into_iter().map(|object| object.map_err(app_error)).collect()
    }

    async fn download(&mut self, key: &str, output: &mut dyn Write) -> Result<()> {
        let request = self.request(ObjectRequest::Get { key: key.to_owned() });
        self.target.transfer(request, &mut io::empty(), output).await.map(drop)
    }

    async fn upload(&mut self, mut files: Vec<FileUpload>) -> Result<String> {
        let bytes = files.iter().map(|file| file.object.bytes).sum();
        let (summary, request) = (self.summarize("upload", files.len(), bytes), self.request(ObjectRequest::Put));
        if self.global.dry_run {
            files.clear();
        }
        let mut input = Metered::new(self.global, "uploading", Some(bytes), UploadStream::new(files));
        self.target.transfer(request, &mut input, &mut io::sink()).await.map(|_| summary)
    }

    async fn sync_from(&mut self, directory: &Path, prefix: &str) -> Result<String> {
        let mut files = folder::scan(directory, prefix)?;
        let (objects, total) = (self.list(prefix).await?, files.len());
        let objects: BTreeMap<&str, &ListedObject> = objects.iter().map(|it| (it.key.as_str(), it)).collect();
        files
            .retain(|file| objects.get(file.object.key.as_str()).is_none_or(|it| !folder::has_content(&file.path, it)));
        let unchanged = total - files.len();
        Ok(format!("{}; {unchanged} unchanged", self.upload(files).await?))
    }

    async fn sync_to(&mut self, directory: &Path, prefix: &str) -> Result<String> {
        let (mut changed, unnamed) = folder::assign_files(directory, prefix, self.list(prefix).await?);
        let total = changed.len();
        changed.retain(|(path, object)| !folder::has_content(path, object));
        let bytes = changed.iter().map(|(_, object)| object.bytes).sum();
        let summary =
            format!("{}; {} unchanged", self.summarize("download", changed.len(), bytes), total - changed.len());
        for batch in changed.chunks(DOWNLOAD_KEYS_MAX).filter(|_| !self.global.dry_run) {
            let keys: Vec<&String> = batch.iter().map(|(_, object)| &object.key).collect();
            let (keys, request) = (serde_json::to_vec(&keys).map_err(app_error)?, self.request(ObjectRequest::GetMany));
            let files = DownloadStream::new(batch.iter().map(|(path, _)| path.clone()).collect());
            let bytes = batch.iter().map(|(_, object)| object.bytes).sum();
            let mut output = Metered::new(self.global, "downloading", Some(bytes), files);
            self.target.transfer(request, &mut keys.as_slice(), &mut output).await?;
        }
        if unnamed.is_empty() {
            return Ok(summary);
        }
        let shown: Vec<String> = unnamed.iter().take(KEYS_SHOWN).map(|key| format!("{key:?}")).collect();
        let count = human::count(unnamed.len(), "object");
        let message =
            format!("{summary}; skipped {count} without a valid or unique file name, such as {}", shown.join(", "));
        let is_partial_name = !prefix.is_empty() && !prefix.ends_with('/');
        let hint = if is_partial_name { "end --prefix with a slash" } else { "download those with app r2 get" };
        Err(CliError::new(Exit::Failed, message).hint(hint))
    }
}
