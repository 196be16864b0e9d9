//! `app kv import`: converts a file while it uploads it. The store applies all of its keys or none.

use std::io::{BufRead, BufReader};
use std::path::Path;

use fabric::human;
use smartnode_kv::import_format::END;
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::io::{AsyncWriteExt, BufWriter, DuplexStream};

use super::bulk_file::BulkFile;
use super::connection::Connection;
use crate::app::data_files;
use crate::flags::Global;
use crate::output;

const PIPE_BYTES: usize = 256 << 10;

/// Returns the number of expired keys, which it skips. After an error the upload lacks its end, so the store discards it.
async fn convert(mut file: BulkFile<impl BufRead>, upload: DuplexStream) -> Result<usize> {
    let (mut upload, mut expired) = (BufWriter::new(upload), 0);
    let invalid = |error| CliError::new(Exit::Usage, format!("{error}; nothing was written"));
    while let Some(write) = file.next_write().map_err(invalid)? {
        if write.has_expired(output::now_ms()) {
            expired += 1;
            continue;
        }
        // The upload reports why it has ended.
        if upload.write_all(write.line().as_bytes()).await.is_err() || upload.write_all(&write.value).await.is_err() {
            return Ok(expired);
        }
    }
    if upload.write_all(END).await.is_ok() {
        let _ = upload.shutdown().await;
    }
    Ok(expired)
}

pub(super) async fn run(global: &Global, path: &Path, connection: &mut Connection<'_>) -> Result<()> {
    let input = BufReader::new(data_files::open_input(global, Some(path))?);
    let file = BulkFile::new(smartnode_text::Reader::new(input));
    let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
    let (expired, keys) = tokio::join!(convert(file, writer), connection.import(reader, global.dry_run));
    let skipped = match expired? {
        0 => String::new(),
        expired => format!("; skipped {}", human::count(expired, "expired key")),
    };
    let summary = format!("{}{skipped}", human::count(keys? as usize, "key"));
    let message = match global.dry_run {
        true => format!("dry run: checked {summary}; nothing was changed"),
        false => format!("imported {summary}"),
    };
    data_files::report_done(global, &message)
}
