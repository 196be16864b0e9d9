//! Requests that stream data to or from an app's volume, and their execution next to the files.
//!
//! In an instance, standard input has the request on one line, and then the data in chunks. Standard output has the
//! data, and standard error the outcome. Versions may differ: add fields with defaults, and never rename one.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use smartnode_js_engine::database::{self, ImportError, ImportOptions};
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::worker::{Binding, Manifest};
use smartnode_settings::error::Result;

use super::chunks::Chunks;
use super::objects::{ObjectRequest, open_buckets};
use super::request::{Location, Outcome, RequestError};
use crate::errors::app_error;
use crate::process::load_variables;

const REQUEST_BYTES_MAX: u64 = 64 << 10;
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transfer {
    Import { database: Option<String>, should_replace: bool, is_dry_run: bool },
    Export { database: Option<String> },
    Objects { bucket: Option<String>, request: ObjectRequest },
}

/// The settings with which the app reaches buckets on S3.
#[derive(Default)]
pub struct Variables {
    pub values: BTreeMap<String, String>,
    pub policy: EgressPolicy,
}

impl Transfer {
    pub async fn execute(
        self,
        location: Location<'_>,
        variables: &Variables,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Outcome {
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        let outcome =
            self.try_execute(location, variables, input, BufWriter::with_capacity(BUFFER_BYTES, output)).await;
        outcome.unwrap_or_else(Outcome::from)
    }

    async fn try_execute(
        self,
        location: Location<'_>,
        variables: &Variables,
        input: impl BufRead,
        output: impl Write,
    ) -> std::result::Result<Outcome, RequestError> {
        let mut manifest = Manifest::read(location.bundle_dir)?.unwrap_or_default();
        match self {
            Transfer::Import { database, should_replace, is_dry_run } => {
                let binding = location.binding(&manifest, database)?;
                let migrations_table = database::migrations_table(&manifest, &binding).to_owned();
                let options = ImportOptions { should_replace, is_dry_run, migrations_table };
                let result = database::import(&location.database_file(&manifest, &binding), input, &options);
                Ok(result.map_or_else(|error| import_failure(&error, should_replace), Outcome::Transferred))
            }
            Transfer::Objects { mut bucket, request } => {
                if let Some(store) = location.store {
                    // No project has a binding with an empty name.
                    manifest.bindings.insert(String::new(), Binding::R2 { bucket: store.to_owned() });
                    bucket = Some(String::new());
                }
                let result = match open_buckets(location.data_dir, &manifest, &variables.values, variables.policy) {
                    Ok(buckets) => request.execute(&buckets, &manifest, bucket.as_deref(), input, output).await,
                    Err(failure) => Err(failure),
                };
                Ok(result.map_or_else(|failure| failure, Outcome::Transferred))
            }
            Transfer::Export { database } => {
                let path = location.database_file(&manifest, &location.binding(&manifest, database)?);
                let failed = |error| Outcome::Failed(format!("failed to export the database: {error}"));
                Ok(database::dump(&path, output).map_or_else(failed, Outcome::Transferred))
            }
        }
    }
}

fn import_failure(error: &ImportError, should_replace: bool) -> Outcome {
    let message = format!("the import failed and was rolled back: {error}");
    let hint = match error {
        ImportError::Full { .. } => "an import needs twice its size in free space; free some, or enlarge the volume",
        ImportError::Statement { error, .. } if error.to_string().starts_with("no such table") => {
            "a dump of only rows needs its tables; create them first, for example with `smartnode app db migrate`"
        }
        ImportError::Statement { error, .. } if !should_replace && error.is_duplicate() => {
            "if the database already has these tables or rows, pass --replace"
        }
        _ => return Outcome::Failed(message),
    };
    Outcome::Rejected { message, hint: hint.to_owned() }
}

/// Serves one transfer on the standard streams. `secrets` is the directory of the app's secrets.
pub async fn serve_transfer(location: Location<'_>, secrets: Option<&Path>) -> Result<()> {
    let (mut input, mut line) = (BufReader::with_capacity(BUFFER_BYTES, io::stdin()), Vec::new());
    input.by_ref().take(REQUEST_BYTES_MAX).read_until(b'\n', &mut line)?;
    let transfer: Transfer = serde_json::from_slice(&line).map_err(app_error)?;
    let mut variables = Variables::default();
    if matches!(transfer, Transfer::Objects { .. }) {
        variables.values = load_variables(secrets)?;
    }
    let mut chunks = Chunks::new(input);
    let outcome = transfer.execute(location, &variables, &mut chunks, &mut io::stdout()).await;
    io::stdout().flush()?;
    io::stderr().write_all(format!("\n{}\n", serde_json::to_string(&outcome).map_err(app_error)?).as_bytes())?;
    // An exit while the client is sending could reset the connection, and lose the outcome.
    let _ = io::copy(&mut chunks, &mut io::sink());
    Ok(())
}
