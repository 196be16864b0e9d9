//! D1: translates workerd's requests for [`smartnode_js_engine::database`].
//!
//! ```text
//! POST /query     {sql, params}, or an array of them for a batch: all(), first(), raw() and batch()
//! POST /execute   {sql, params} for run(); an array with one entry per line for exec()
//! ```
//!
//! The response is an array of results. workerd reads errors from the body, and ignores the status.
#![expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use http_body_util::{BodyExt, Limited};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response, StatusCode};
use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use serde_json::json;
use smartnode_js_engine::database::{self, Database, DatabaseError, Meta, SqlValue, Statement, StatementResult};
pub use smartnode_js_engine::database::{MigrationError, MigrationReport, Migrations};
use smartnode_js_engine::worker::{Blobs, Manifest};
use thiserror::Error;

use crate::http::{Body, full};

/// Each byte of a blob takes up to four in a request.
const REQUEST_BYTES_MAX: usize = 32 << 20;
/// Carries a session's bookmark in both directions.
const BOOKMARK_HEADER: &str = "x-cf-d1-session-commit-token";
/// Each open database has a thread.
const OPEN_DATABASES_MAX: usize = 2000;

#[derive(Debug, Error)]
enum RequestError {
    #[error("the app has no database {0}")]
    UnknownBinding(String),
    #[error("failed to open the database: {0}")]
    Open(#[from] io::Error),
    #[error("{0} is not supported")]
    Unsupported(String),
    #[error("failed to read the query (the limit is {} MiB): {}", REQUEST_BYTES_MAX >> 20, .0)]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("invalid query: {0}")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Database(#[from] DatabaseError),
}

/// The databases of an app.
#[derive(Debug)]
pub struct Databases {
    bound: database::Databases,
    data_dir: PathBuf,
    /// Includes the databases that only other apps bind.
    by_name: Mutex<BTreeMap<String, Database>>,
}

impl Databases {
    /// Opens the app's databases. Each file is created on first use.
    pub fn open(data_dir: &Path, manifest: &Manifest) -> io::Result<Self> {
        let bound = database::Databases::open(data_dir, manifest)?;
        let named =
            |binding: &str| Some((manifest.placement.database_name(binding).into(), bound.get(binding)?.clone()));
        let by_name = Mutex::new(bound.bindings().filter_map(named).collect());
        Ok(Databases { bound, data_dir: data_dir.to_owned(), by_name })
    }

    /// The database with this name on the volume, whether or not the app binds it.
    pub fn named(&self, name: &str) -> io::Result<Database> {
        let mut open = self.by_name.lock();
        if let Some(database) = open.get(name) {
            return Ok(database.clone());
        }
        if open.len() >= OPEN_DATABASES_MAX {
            return Err(io::Error::other(format!("the limit is {OPEN_DATABASES_MAX} databases")));
        }
        let database = Database::open(self.data_dir.join(database::file_name(name)))?;
        open.insert(name.to_owned(), database.clone());
        Ok(database)
    }

    /// Applies the pending migrations. Log the report's [`MigrationReport::messages`], which may include warnings.
    pub async fn migrate(&self, manifest: &Manifest, blobs: &Blobs) -> Result<MigrationReport, MigrationError> {
        self.bound.migrate(manifest, blobs).await
    }

    pub async fn handle(&self, binding: &str, request: Request<Body>) -> Response<Body> {
        let database = self.bound.get(binding).cloned();
        Databases::respond(database.ok_or_else(|| RequestError::UnknownBinding(binding.to_owned())), request).await
    }

    /// Serves another process, which knows the database by its name on the volume.
    pub async fn handle_named(&self, name: &str, request: Request<Body>) -> Response<Body> {
        Databases::respond(self.named(name).map_err(RequestError::from), request).await
    }

    async fn respond(database: Result<Database, RequestError>, request: Request<Body>) -> Response<Body> {
        let is_session = request.headers().contains_key(BOOKMARK_HEADER);
        let mut response = match async { Databases::run(&database?, request).await }.await {
            Ok(body) => json_response(StatusCode::OK, body),
            Err(error) => error_response(&error),
        };
        if is_session && let Ok(bookmark) = HeaderValue::try_from(bookmark()) {
            response.headers_mut().insert(BOOKMARK_HEADER, bookmark);
        }
        response
    }

    async fn run(database: &Database, request: Request<Body>) -> Result<String, RequestError> {
        let is_execute = match request.uri().path() {
            "/query" => false,
            "/execute" => true,
            path => return Err(RequestError::Unsupported(path.trim_start_matches('/').to_owned())),
        };
        let body = Limited::new(request.into_body(), REQUEST_BYTES_MAX).collect().await;
        let body = body.map_err(RequestError::Body)?.to_bytes();
        let is_list = body.starts_with(b"[");
        let statements: Vec<Statement> =
            if is_list { serde_json::from_slice(&body)? } else { vec![serde_json::from_slice(&body)?] };
        drop(body);
        if statements.is_empty() {
            return Err(DatabaseError::Empty.into());
        }
        if is_execute && is_list {
            return Ok(exec(database, &statements).await);
        }
        let results = database.query(statements).await?;
        let results: Vec<_> = results.iter().map(|result| Success::new(result, is_execute)).collect();
        Ok(serde_json::to_string(&results)?)
    }
}

fn json_response(status: StatusCode, body: String) -> Response<Body> {
    let mut response = Response::new(full(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// The response that makes a query throw this error.
pub fn error_response(error: &dyn std::error::Error) -> Response<Body> {
    json_response(StatusCode::BAD_REQUEST, failure(error).to_string())
}

/// Every query sees all writes, so bookmarks are never checked. workerd only requires that they sort in time order.
fn bookmark() -> String {
    format!("{:016x}", SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros())
}

fn failure(error: &dyn std::error::Error) -> serde_json::Value {
    json!({ "success": false, "error": error.to_string() })
}

/// Joins the lines again, so that statements may span lines, as on the embedded engine. workerd takes the number of
/// results as the statement count, and the position of an error as its line.
async fn exec(database: &Database, lines: &[Statement]) -> String {
    let sql: Vec<&str> = lines.iter().map(|line| line.sql.as_str()).collect();
    let start = Instant::now();
    let (successes, error) = match database.exec(sql.join("\n")).await {
        Ok(count) => (count, None),
        Err(DatabaseError::AtLine { line, error }) => (line.min(lines.len()) - 1, Some(*error)),
        Err(error) => (0, Some(error)),
    };
    let duration = start.elapsed().as_secs_f64() * 1000.0 / successes.max(1) as f64;
    let success = json!({ "success": true, "meta": { "duration": duration } }).to_string();
    let failure = error.map(|error| failure(&error).to_string());
    let results: Vec<&str> = std::iter::repeat_n(success.as_str(), successes).chain(failure.as_deref()).collect();
    format!("[{}]", results.join(","))
}

#[derive(Serialize)]
struct Success<'a> {
    success: bool,
    results: Rows<'a>,
    meta: Meta,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Rows<'a> {
    Table {
        columns: &'a [String],
        rows: &'a [Vec<SqlValue>],
    },
    /// workerd returns the result of `run()` to the app unchanged.
    Objects(Vec<RowObject<'a>>),
}

struct RowObject<'a> {
    columns: &'a [String],
    values: &'a [SqlValue],
}

impl Serialize for RowObject<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.columns.iter().zip(self.values))
    }
}

impl<'a> Success<'a> {
    fn new(StatementResult { columns, rows, meta }: &'a StatementResult, as_objects: bool) -> Self {
        let results = match as_objects {
            true => Rows::Objects(rows.iter().map(|values| RowObject { columns, values }).collect()),
            false => Rows::Table { columns, rows },
        };
        Success { success: true, results, meta: *meta }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use smartnode_js_engine::worker::Binding;

    use super::*;

    async fn call(databases: &Databases, binding: &str, path: &str, body: Value) -> Value {
        let request = Request::post(format!("http://d1{path}")).body(full(body.to_string())).unwrap();
        let body = databases.handle(binding, request).await.into_body().collect().await.unwrap();
        serde_json::from_slice(&body.to_bytes()).unwrap()
    }

    fn open(folder: &Path) -> Databases {
        let binding = Binding::D1 { migrations: vec![], migrations_table: String::new() };
        Databases::open(folder, &Manifest { bindings: [("LOGS".into(), binding)].into(), ..Manifest::default() })
            .unwrap()
    }

    #[tokio::test]
    async fn each_binding_has_its_own_database() {
        let folder = tempfile::tempdir().unwrap();
        let databases = open(folder.path());
        call(&databases, "LOGS", "/execute", json!({ "sql": "CREATE TABLE t (a)", "params": [] })).await;
        let insert = json!({ "sql": "INSERT INTO t VALUES (?) RETURNING a", "params": [[0, 255, -1]] });
        let inserted = call(&databases, "LOGS", "/execute", insert).await;
        assert_eq!(
            (&inserted[0]["results"], &inserted[0]["meta"]["changes"]),
            (&json!([{ "a": [0, 255, 255] }]), &json!(1))
        );
        let select = || json!([{ "sql": "SELECT length(a) AS n FROM t" }]);
        let selected = call(&databases, "LOGS", "/query", select()).await;
        assert_eq!(selected[0]["results"], json!({ "columns": ["n"], "rows": [[3]] }));
        assert_eq!(call(&databases, "DB", "/query", select()).await["error"], "no such table: t: SQLITE_ERROR");
        assert_eq!(call(&databases, "NONE", "/query", select()).await["error"], "the app has no database NONE");
    }

    #[tokio::test]
    async fn exec_error_is_at_the_position_of_its_line() {
        let folder = tempfile::tempdir().unwrap();
        let lines = ["CREATE TABLE t (", "a);", "", "DROP TABLE none"].map(|sql| json!({ "sql": sql }));
        let results = call(&open(folder.path()), "DB", "/execute", json!(lines)).await;
        assert_eq!((&results[2]["success"], &results[3]["success"]), (&json!(true), &json!(false)));
    }

    #[tokio::test]
    async fn invalid_requests_are_errors() {
        let folder = tempfile::tempdir().unwrap();
        let databases = open(folder.path());
        let wide = json!({ "sql": "SELECT ?", "params": [[256]] });
        for (path, body) in [("/dump", json!(null)), ("/query", json!([])), ("/query", json!(1)), ("/query", wide)] {
            assert_eq!(call(&databases, "DB", path, body).await["success"], false, "{path}");
        }
    }
}
