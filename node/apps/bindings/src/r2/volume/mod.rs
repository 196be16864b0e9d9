//! Buckets on the app's volume: an index in SQLite, and a file for each large object or part.

mod files;
mod index;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use rusqlite::{Connection, TransactionBehavior};

use self::files::{Files, Segment};
use super::call::Call;
use super::error::R2Error;
use super::object::{Download, Object, Page};
use super::upload::Upload;
use crate::http::full;
use crate::local_db::{DiskError, LocalDb, now_ms, random_id};

/// Objects up to this size are stored in the index, which saves an inode and two syncs.
const INLINE_BYTES_MAX: usize = 16 << 10;
const MAINTENANCE_INTERVAL_MS: u64 = 60 * 60 * 1000;
/// Deletions per transaction, so that one fits in the reserve of a full disk.
const DELETE_STEP: usize = 100;

/// The storage of all buckets on the volume.
pub(super) struct Volume {
    index: LocalDb,
    files: Arc<Files>,
    maintained_ms: AtomicI64,
}

fn transact<T, E: From<rusqlite::Error>>(
    index: &mut Connection,
    work: impl FnOnce(&Connection) -> Result<T, E>,
) -> Result<T, E> {
    let transaction = index.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let result = work(&transaction)?;
    transaction.commit()?;
    Ok(result)
}

impl Volume {
    pub(super) fn new(directory: &Path) -> Self {
        let index = LocalDb::new(directory.to_owned(), index::SCHEMA);
        Volume { index, files: Arc::new(Files::new(directory)), maintained_ms: AtomicI64::new(0) }
    }

    /// Removes the remains of crashes and abandoned uploads, at the first call and then at most once an hour.
    pub(super) async fn maintain(&self, now_ms: i64) {
        let is_due = |last_ms: i64| (last_ms.abs_diff(now_ms) >= MAINTENANCE_INTERVAL_MS).then_some(now_ms);
        if self.maintained_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, is_due).is_err() {
            return;
        }
        let files = self.files.clone();
        let recovered = self.index.run(move |index| {
            files.recover(|name| index::has_file(index, name))?;
            Ok(transact(index, |index| index::expire_uploads(index, now_ms))?)
        });
        if let Err(error) = recovered.await {
            eprintln!("warning: failed to remove incomplete R2 uploads: {error}");
        }
        self.collect().await;
    }

    /// Frees the space of deleted content. A failure is only logged, since the next call tries again.
    async fn collect(&self) {
        if let Err(error) = self.remove_unused().await {
            eprintln!("warning: failed to remove unused R2 data: {error}");
        }
    }

    async fn remove_unused(&self) -> Result<(), DiskError> {
        let files = self.files.clone();
        let step = move |index: &mut Connection| {
            let names = index::unused_files(index, DELETE_STEP, |version| files.is_being_read(version))?;
            if !names.is_empty() {
                files.remove(&names)?;
                transact(index, |index| names.iter().try_for_each(|name| index::forget_file(index, name)))?;
            }
            Ok(names.len())
        };
        while self.index.run(step.clone()).await? == DELETE_STEP {}
        self.index.shrink().await
    }

    /// Runs a query of the index.
    async fn query<T: Send + 'static>(
        &self,
        bucket: &str,
        call: &Arc<Call>,
        work: impl Fn(&Connection, &str, &Call) -> Result<T, R2Error> + Send + 'static,
    ) -> Result<T, R2Error> {
        let (bucket, call) = (bucket.to_owned(), call.clone());
        self.index.run(move |index| Ok(work(index, &bucket, &call))).await?
    }

    pub(super) async fn head(&self, bucket: &str, call: &Arc<Call>) -> Result<Object, R2Error> {
        self.query(bucket, call, |index, bucket, call| index::find(index, bucket, &call.key)?.ok_or(R2Error::NoObject))
            .await
    }

    pub(super) async fn list(&self, bucket: &str, call: &Arc<Call>) -> Result<Page, R2Error> {
        self.query(bucket, call, index::list).await
    }

    pub(super) async fn get(&self, bucket: &str, call: &Arc<Call>) -> Result<Download, R2Error> {
        let files = self.files.clone();
        let open = move |index: &Connection, bucket: &str, call: &Call| {
            let object = index::find(index, bucket, &call.key)?.ok_or(R2Error::NoObject)?;
            if !call.only_if.is_met(Some(&object)) {
                return Ok(Download { object, content: None });
            }
            let range = call.range().resolve(object.size)?;
            let content = match index::inline_content(index, bucket, &call.key)? {
                Some(content) => {
                    let selected = content.get(range.offset as usize..(range.offset + range.length) as usize);
                    full(Bytes::copy_from_slice(selected.ok_or(R2Error::Range)?))
                }
                None => files.clone().read(&object.version, index::segments(index, &object.version)?, range)?,
            };
            Ok(Download { object: Object { range: Some(range), ..object }, content: Some(content) })
        };
        self.query(bucket, call, open).await
    }

    pub(super) async fn put(&self, bucket: &str, call: &Arc<Call>, mut upload: Upload<'_>) -> Result<Object, R2Error> {
        let object = call.new_object()?;
        let (mut inline, mut file) = (None, None);
        if upload.size <= INLINE_BYTES_MAX as u64 {
            inline = Some(upload.read(INLINE_BYTES_MAX).await?);
        } else {
            // Frees the files of downloads that have ended since their object was deleted.
            self.collect().await;
            file = Some(self.files.receive(&mut upload).await?);
        }
        let (version, checksums) = (random_id()?, upload.checksums());
        let object = Object { version, size: upload.size, etag: upload.md5(), checksums, ..object };
        let (bucket, call) = (bucket.to_owned(), call.clone());
        let record = move |index: &Connection, name: Option<&str>| {
            if !call.only_if.is_met(index::find(index, &bucket, &call.key)?.as_ref()) {
                return Err(R2Error::Precondition);
            }
            let object = Object { uploaded_ms: now_ms() as u64, ..object };
            index::replace(index, &bucket, &object, inline.as_deref())?;
            if let Some(name) = name {
                let file = Segment { name: name.to_owned(), bytes: object.size };
                index::add_file(index, &object.version, 1, &file, &object.etag)?;
            }
            Ok(object)
        };
        let stored = self.index.store(move |index| match file {
            Some(file) => file.commit(|name| transact(index, |index| record(index, Some(name)))),
            None => transact(index, |index| record(index, None)),
        });
        let object = stored.await?;
        self.collect().await;
        Ok(object)
    }

    pub(super) async fn delete(&self, bucket: &str, call: &Arc<Call>) -> Result<(), R2Error> {
        for keys in call.keys().chunks(DELETE_STEP) {
            let (bucket, keys) = (bucket.to_owned(), keys.to_vec());
            let delete = move |index: &Connection| keys.iter().try_for_each(|key| index::delete(index, &bucket, key));
            self.index.run(move |index| Ok(transact(index, &delete)?)).await?;
            self.collect().await;
        }
        Ok(())
    }

    pub(super) async fn create_upload(&self, bucket: &str, call: &Arc<Call>) -> Result<String, R2Error> {
        let (bucket, object) = (bucket.to_owned(), Object { version: random_id()?, ..call.new_object()? });
        self.index
            .store(move |index| {
                index::create_upload(index, &bucket, &object, now_ms())?;
                Ok(object.version)
            })
            .await
    }

    /// Returns the part's etag.
    pub(super) async fn put_part(
        &self,
        bucket: &str,
        call: &Arc<Call>,
        mut upload: Upload<'_>,
    ) -> Result<String, R2Error> {
        let find = |index: &Connection, bucket: &str, call: &Call| {
            index::find_upload(index, bucket, call)?.ok_or(R2Error::NoUpload)
        };
        self.query(bucket, call, find).await?;
        self.collect().await;
        let file = self.files.receive(&mut upload).await?;
        let (bucket, call, bytes, etag) = (bucket.to_owned(), call.clone(), upload.size, upload.md5());
        let record = move |index: &Connection, name: &str| {
            // The upload may have ended meanwhile.
            let version = find(index, &bucket, &call)?.version;
            index::add_file(index, &version, call.part_number, &Segment { name: name.to_owned(), bytes }, &etag)?;
            Ok(etag)
        };
        self.index.store(move |index| file.commit(|name| transact(index, |index| record(index, name)))).await
    }

    pub(super) async fn complete_upload(&self, bucket: &str, call: &Arc<Call>) -> Result<Object, R2Error> {
        let (bucket, call) = (bucket.to_owned(), call.clone());
        let complete = move |index: &Connection| index::complete_upload(index, &bucket, &call, now_ms());
        let object = self.index.store(move |index| transact(index, complete)).await?;
        self.collect().await;
        Ok(object)
    }

    /// Succeeds if the upload has already ended.
    pub(super) async fn abort_upload(&self, bucket: &str, call: &Arc<Call>) -> Result<(), R2Error> {
        let (bucket, call) = (bucket.to_owned(), call.clone());
        let abort = move |index: &Connection| match index::find_upload(index, &bucket, &call)? {
            Some(object) => index::abort_upload(index, &object.version),
            None => Ok(()),
        };
        self.index.run(move |index| Ok(transact(index, &abort)?)).await?;
        self.collect().await;
        Ok(())
    }
}
