//! Tests of imports and dumps.

use std::io::{self, BufReader, Read};
use std::path::PathBuf;

use rusqlite::Connection;

use super::{ImportError, ImportOptions, dump, import};

const MIGRATED: &str = "CREATE TABLE d1_migrations (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE);
    INSERT INTO d1_migrations (name) VALUES ('0001.sql'), ('0002.sql');
    CREATE TABLE log (id INTEGER PRIMARY KEY AUTOINCREMENT, user REFERENCES users(id));
    CREATE TABLE users (id INTEGER PRIMARY KEY, name);
    CREATE VIEW names AS SELECT name FROM users;
    CREATE TRIGGER audit AFTER INSERT ON users BEGIN INSERT INTO log (user) VALUES (new.id); END;";
/// In the form and order of `wrangler d1 export`.
const EXPORT: &str = r#"PRAGMA defer_foreign_keys=TRUE;
CREATE TABLE d1_migrations(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE);
INSERT INTO "d1_migrations" ("id","name") VALUES(1,'0001.sql');
CREATE TABLE IF NOT EXISTS "log" (id INTEGER PRIMARY KEY AUTOINCREMENT, user REFERENCES users(id));
INSERT INTO "log" ("id","user") VALUES(1,1);
CREATE TABLE users (id INTEGER PRIMARY KEY, name);
INSERT INTO "users" ("id","name") VALUES(1,replace('a;\nb','\n',char(10)));
DELETE FROM sqlite_sequence;
INSERT INTO "sqlite_sequence" ("name","seq") VALUES('d1_migrations',1);
INSERT INTO "sqlite_sequence" ("name","seq") VALUES('log',7);
CREATE TRIGGER audit AFTER INSERT ON users BEGIN INSERT INTO log (user) VALUES (new.id); END;
CREATE VIEW names AS SELECT name FROM users;"#;
const SUMMARY: &str = "SELECT (SELECT group_concat(name) FROM names) || ' ' || (SELECT group_concat(id) FROM log)
    || ' ' || (SELECT count(*) FROM d1_migrations)";

struct Fixture {
    _directory: tempfile::TempDir,
    path: PathBuf,
    /// Stays open, like that of a running app.
    app: Connection,
}

impl Fixture {
    fn new(sql: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("app.sqlite");
        let app = super::connection::connect(&path).unwrap();
        app.execute_batch(sql).unwrap();
        Fixture { _directory: directory, path, app }
    }

    fn import(&self, input: impl Read, should_replace: bool) -> Result<u64, ImportError> {
        let options = ImportOptions { should_replace, is_dry_run: false, migrations_table: "d1_migrations".into() };
        import(&self.path, BufReader::new(input), &options)
    }

    fn dump(&self) -> String {
        let mut output = Vec::new();
        dump(&self.path, &mut output).unwrap();
        String::from_utf8(output).unwrap()
    }

    fn text(&self, sql: &str) -> String {
        self.app.query_row(sql, [], |row| row.get(0)).unwrap()
    }
}

#[test]
fn wrangler_export_replaces_a_migrated_database() {
    let database = Fixture::new(&format!("{MIGRATED} CREATE TABLE old (a); INSERT INTO users VALUES (5, 'old');"));
    assert!(database.import(EXPORT.as_bytes(), false).unwrap_err().to_string().starts_with("line 2: table"));
    assert_eq!(database.import(EXPORT.as_bytes(), true).unwrap(), 12);
    database.app.execute_batch("INSERT INTO users VALUES (2, 'c')").unwrap();
    assert_eq!(database.text(SUMMARY), "a;\nb,c 1,8 1");
    assert!(!database.dump().contains("old"));
}

#[test]
fn export_without_a_schema_keeps_the_history_and_fires_no_triggers() {
    let rows: String = EXPORT.lines().filter(|line| line.starts_with(['P', 'I'])).collect();
    let database = Fixture::new(MIGRATED);
    for should_replace in [false, true] {
        database.import(rows.as_bytes(), should_replace).unwrap();
        database.app.execute_batch("INSERT INTO users VALUES (2, 'c')").unwrap();
        assert_eq!(database.text(SUMMARY), "a;\nb,c 1,8 2");
    }
}

#[test]
fn shell_dump_restores_a_full_text_index() {
    let source = Fixture::new("CREATE VIRTUAL TABLE search USING fts5(body); INSERT INTO search VALUES ('hello')");
    let mut sql = "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nPRAGMA writable_schema=ON;
        INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table','search','search',0,
            'CREATE VIRTUAL TABLE search USING fts5(body)');
        CREATE TABLE _cf_METADATA (key); ANALYZE sqlite_schema; INSERT INTO sqlite_stat1 VALUES('search_data',NULL,'3');"
        .to_owned();
    for (table, columns) in [
        ("data", "id||','||quote(block)"),
        ("idx", "segid||','||quote(term)||','||pgno"),
        ("content", "id||','||quote(c0)"),
        ("docsize", "id||','||quote(sz)"),
        ("config", "quote(k)||','||v"),
    ] {
        sql += &source.text(&format!("SELECT sql || ';' FROM sqlite_schema WHERE name = 'search_{table}'"));
        let insert = format!("'INSERT INTO search_{table} VALUES('||{columns}||');'");
        sql += &source.text(&format!("SELECT group_concat({insert}, '') FROM search_{table}"));
    }
    sql += "PRAGMA writable_schema=OFF;\nCOMMIT;";
    let target = Fixture::new("CREATE VIRTUAL TABLE search USING fts5(other); SELECT * FROM search");
    let before = target.dump();
    for (from, to) in [("USING fts5", "USING missing"), ("VIRTUAL TABLE search USING fts5", "TABLE search")] {
        assert!(target.import(sql.replace(from, to).as_bytes(), true).is_err(), "{to}");
        assert_eq!(target.dump(), before, "{to}");
    }
    target.import(sql.as_bytes(), true).unwrap();
    assert_eq!(target.dump(), source.dump());
    target.app.execute_batch("INSERT INTO search VALUES ('hello again')").unwrap();
    assert_eq!(target.text("SELECT group_concat(body) FROM search('hello')"), "hello,hello again");
}

#[test]
fn string_keeps_its_nul_characters() {
    let database = Fixture::new("");
    database
        .import("CREATE TABLE t (a); INSERT INTO t VALUES(replace('a\0\\nb','\\n',char(10)));".as_bytes(), false)
        .unwrap();
    assert_eq!(database.text("SELECT a FROM t"), "a\0\nb");
}

#[test]
fn earlier_writes_leave_the_log_before_an_import_can_fill_the_volume() {
    struct Input(PathBuf);
    impl Read for Input {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            assert!(self.0.metadata()?.len() > 100_000);
            Ok(0)
        }
    }
    let database = Fixture::new("CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob(100000))");
    assert!(database.path.metadata().unwrap().len() < 100_000);
    assert!(matches!(database.import(Input(database.path.clone()), true), Err(ImportError::Empty)));
}

struct Broken;

impl Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::ConnectionReset.into())
    }
}

#[test]
fn failed_import_leaves_the_old_data() {
    let database = Fixture::new(&format!("{MIGRATED} INSERT INTO users VALUES (5, 'old');"));
    let before = database.dump();
    for (sql, expected) in [
        ("CREATE TABLE t (a);\n\nINSERT INTO t VALUS (1);", "line 3: near \"VALUS\""),
        ("CREATE TABLE t (a);\nINSERT INTO t VALUES ('a", "line 2: the input ends inside"),
        ("BEGIN;\nCREATE TABLE t (a);", "line 1: the input ends before the COMMIT"),
        ("BEGIN; CREATE TABLE t (a); COMMIT;\nROLLBACK;", "line 2: not authorized"),
        ("INSERT INTO users VALUES (1, randomblob(3000000));", "line 1: the row exceeds the limit of 2 MiB"),
        ("INSERT INTO log VALUES (1, 9);", "a row of table log refers to a missing row of table users"),
        ("PRAGMA defer_foreign_keys=TRUE; -- empty", "the input contains no tables or rows"),
    ] {
        let error = database.import(sql.as_bytes(), true).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{sql}: {error}");
        assert_eq!(database.dump(), before, "{sql}");
    }
    assert!(matches!(database.import(EXPORT.as_bytes().chain(Broken), true), Err(ImportError::Input(_))));
    assert_eq!(database.dump(), before);
}

#[test]
fn dump_preserves_values_and_full_text_indexes() {
    let source = Fixture::new(
        r#"CREATE TABLE "a ""b" (v, kind AS (typeof(v)));
        INSERT INTO "a ""b" (v) VALUES (NULL), (1.0), (-9e999), (9007199254740993), (x''), ('it''s' || char(10)),
            (char(97, 0, 13)), ('BEGIN TRANSACTION;'), (randomblob(150000)), (hex(randomblob(60000)) || 'ü');
        CREATE TABLE posts (body);
        INSERT INTO posts (rowid, body) VALUES (7, 'hello');
        CREATE VIRTUAL TABLE external USING fts5(body, content=posts);
        CREATE VIRTUAL TABLE own USING fts5(body);
        INSERT INTO own (rowid, body) VALUES (9, 'hello');"#,
    );
    let (sql, target) = (source.dump(), Fixture::new("CREATE VIRTUAL TABLE own USING fts5(other)"));
    assert!(sql.lines().all(|line| line.len() < 100_000) && !sql.contains("BEGIN TRANSACTION"));
    target.import(sql.as_bytes(), true).unwrap();
    let values = r#"SELECT group_concat(kind || hex(v)) FROM "a ""b""#;
    assert!(target.text(values) == source.text(values) && target.dump() == sql);
    let matches = "SELECT (SELECT rowid FROM external('hello')) || ' ' || (SELECT rowid FROM own('hello'))";
    assert_eq!(target.text(matches), "7 9");
}
