use serde_json::Value as Json;

use super::*;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn request(database: &Database, request_json: Json) -> Json {
    serde_json::from_str(&block_on(database.request(request_json.to_string()))).unwrap()
}

fn query(database: &Database, sql: &str, values: Json) -> Json {
    request(database, json!({ "query": [{ "sql": sql, "params": values }] }))
}

#[test]
fn statements_of_a_batch_succeed_or_fail_together() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("app.sqlite");
    let database = Database::open(path.clone()).unwrap();
    let created = request(&database, json!({ "exec": "CREATE TABLE t (a UNIQUE, b);\n CREATE INDEX i ON t (b);" }));
    assert_eq!(created["count"], 2);
    let insert = |a: Json| json!({ "sql": "INSERT INTO t VALUES (?, ?2)", "params": [a, { "base64": "AP8=" }] });
    let response = request(&database, json!({ "query": [insert(json!(1)), insert(json!(1))] }));
    assert_eq!(response["error"], "UNIQUE constraint failed: t.a: SQLITE_CONSTRAINT");
    let response = request(&database, json!({ "query": [insert(json!(1.5)), insert(json!("ü"))] }));
    assert_eq!((&response[1]["meta"]["changes"], &response[1]["meta"]["last_row_id"]), (&json!(1), &json!(2)));
    drop(database);

    let database = Database::open(path).unwrap();
    let response = query(&database, "SELECT a, b, typeof(a) AS kind FROM t", json!([]));
    assert_eq!(response[0]["columns"], json!(["a", "b", "kind"]));
    let bytes = json!([0, 255]);
    assert_eq!(response[0]["rows"], json!([[1.5, bytes, "real"], ["ü", bytes, "text"]]));
}

#[test]
fn newline_can_terminate_a_statement() {
    let folder = tempfile::tempdir().unwrap();
    let database = Database::open(folder.path().join("app.sqlite")).unwrap();
    let exec = |text: &str| request(&database, json!({ "exec": text }));
    assert_eq!(exec("DROP TABLE IF EXISTS t\nCREATE TABLE t (a)")["count"], 2);
    assert_eq!(exec("INSERT INTO t\n  VALUES (1), (2)\n\nINSERT INTO t VALUES (3);\nSELECT 1")["count"], 3);
    assert!(exec("DELETE FROM t\nWERE a = 1")["error"].as_str().unwrap().ends_with(": SQLITE_ERROR"));
    assert_eq!(query(&database, "SELECT count(*) FROM t", json!([]))[0]["rows"], json!([[3]]));
}

#[test]
fn app_is_confined_to_its_file_and_limits() {
    let folder = tempfile::tempdir().unwrap();
    let database =
        Database::with_timeout(folder.path().join("app.sqlite"), fabric::testing::scaled(Duration::from_secs(3)))
            .unwrap();
    let other = folder.path().join("other.sqlite");
    let attach = format!("ATTACH '{}' AS other", other.display());
    let vacuum = format!("VACUUM INTO '{}'", other.display());
    for denied in ["BEGIN", "SAVEPOINT a", "PRAGMA journal_mode = OFF", &attach, &vacuum] {
        let response = query(&database, denied, json!([]));
        assert!(
            response["error"].as_str().is_some_and(|message| message.starts_with("not authorized")),
            "{denied}: {response}"
        );
    }
    assert!(!other.exists());
    for allowed in ["PRAGMA foreign_keys = OFF", "PRAGMA table_info(t)", "CREATE VIRTUAL TABLE s USING fts5(words)"] {
        assert_eq!(query(&database, allowed, json!([]))["error"], Json::Null, "{allowed}");
    }

    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
    let response = query(&database, endless, json!([]));
    assert!(response["error"].as_str().unwrap().contains("timed out"), "{response}");
    let large = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT zeroblob(1000000) FROM n";
    assert!(query(&database, large, json!([]))["error"].as_str().unwrap().contains("LIMIT"));
    assert_eq!(query(&database, "SELECT 1", json!([]))[0]["rows"], json!([[1]]));
    assert!(query(&database, "SELEC 1", json!([]))["error"].as_str().unwrap().contains("offset"));
    assert!(query(&database, "SELECT ?", json!([]))["error"].as_str().unwrap().contains("parameters"));
}

fn empty_database() -> (Database, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    (Database::open(folder.path().join("app.sqlite")).unwrap(), folder)
}

fn miniflare_database() -> (Database, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let mut manifest = crate::worker::Manifest { follows_miniflare: true, ..Default::default() };
    compatibility::select(&mut manifest, &Default::default(), Some(folder.path())).unwrap();
    (Database::open(folder.path().join("app.sqlite")).unwrap(), folder)
}

fn rows(database: &Database, sql: &str) -> Json {
    query(database, sql, json!([]))[0]["rows"].clone()
}

#[test]
fn one_query_may_hold_several_statements() {
    let (database, _folder) = empty_database();
    let response = query(&database, "CREATE TABLE t (a); INSERT INTO t VALUES (?); SELECT a FROM t;", json!([7]));
    assert_eq!(response[0]["rows"], json!([[7]]));
    for (sql, params) in
        [("DELETE FROM t", json!([1])), ("DELETE FROM t; SELECT 1", json!([1])), ("DELETE FROM t; x", json!([]))]
    {
        assert!(query(&database, sql, params)["error"].is_string(), "{sql}");
    }
    assert_eq!(rows(&database, "SELECT a FROM t"), json!([[7]]));
    assert_eq!(query(&database, "-- nothing", json!([]))["error"], "No SQL statements detected.");
}

#[test]
fn whole_numbers_are_bound_by_the_rule_of_the_data_directory() {
    for ((database, _folder), expected) in
        [(empty_database(), json!([[3, "42", 42]])), (miniflare_database(), json!([[3.5, "42.0", 42]]))]
    {
        query(&database, "CREATE TABLE t (a TEXT, b INTEGER); INSERT INTO t VALUES (?1, ?1)", json!([42]));
        let response = query(&database, "SELECT 7 / ?, a, b FROM t WHERE a = ? LIMIT ?", json!([2, 42, 1]));
        assert_eq!(response[0]["rows"], expected);
    }
}

#[test]
fn changes_and_errors_are_reported_by_the_rule_of_the_data_directory() {
    let unique = "UNIQUE constraint failed: t.a: SQLITE_CONSTRAINT";
    for ((database, _folder), no_rows, cascade, suffix) in [
        (empty_database(), json!([0, true]), json!([1, true]), ""),
        (miniflare_database(), json!([0, false]), json!([3, true]), " (extended: SQLITE_CONSTRAINT_UNIQUE)"),
    ] {
        let run = |sql: &str| {
            let response = query(&database, sql, json!([]));
            json!([response[0]["meta"]["changes"], response[0]["meta"]["changed_db"]])
        };
        assert_eq!(run("CREATE TABLE t (a UNIQUE)"), json!([0, true]));
        run("CREATE TABLE c (a REFERENCES t (a) ON DELETE CASCADE)");
        run("INSERT INTO t VALUES (1); INSERT INTO c VALUES (1), (1)");
        assert_eq!(query(&database, "INSERT INTO t VALUES (1)", json!([]))["error"], format!("{unique}{suffix}"));
        let response = request(&database, json!({ "exec": "INSERT INTO t VALUES (1)" }));
        assert_eq!(response["error"], format!("{unique}{suffix}"));
        assert_eq!(run("UPDATE t SET a = 2 WHERE a = 9"), no_rows);
        assert_eq!(run("DELETE FROM t"), cascade);
        assert_eq!(run("DROP TABLE c"), json!([0, true]));
    }
}

#[test]
fn foreign_keys_are_reported_and_stay_enabled() {
    let (database, _folder) = empty_database();
    assert_eq!(rows(&database, "PRAGMA foreign_keys = OFF"), json!([]));
    assert_eq!(rows(&database, "PRAGMA foreign_keys"), json!([[1]]));
}

#[test]
fn result_may_have_a_million_small_values() {
    let (database, _folder) = empty_database();
    let count_rows = |count: u32| {
        let sql = format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count}) \
             SELECT i, 1, 2, 3, 4, 5, 6, 7, 8, 9 FROM n"
        );
        block_on(database.query(vec![Statement { sql, params: vec![] }])).map(|results| results[0].rows.len())
    };
    assert_eq!(count_rows(100_000).unwrap(), 100_000);
    assert!(matches!(count_rows(105_000), Err(DatabaseError::TooLarge)));
}

#[test]
fn floats_are_stored_exactly() {
    let (database, _folder) = empty_database();
    let request = r#"{"query":[{"sql":"SELECT ?, ?, ?","params":[0.9856906946328695,1e21,true]}]}"#;
    let response = block_on(database.request(request.to_owned()));
    assert!(response.contains("[[0.9856906946328695,1e") && response.contains("21,1]]"), "{response}");
}

#[test]
fn lone_surrogates_are_replaced() {
    let (database, _folder) = empty_database();
    let request = r#"{"query":[{"sql":"SELECT ?, ?, 'b\ude00'","params":["a\ud83d","\ud83d\ude00\n"]}]}"#;
    let response: Json = serde_json::from_str(&block_on(database.request(request.to_owned()))).unwrap();
    assert_eq!(response[0]["rows"], json!([["a\u{fffd}\u{fffd}\u{fffd}", "😀\n", "b\u{fffd}\u{fffd}\u{fffd}"]]));
}

#[test]
fn math_and_json_functions_are_available() {
    let (database, _folder) = empty_database();
    assert_eq!(rows(&database, "SELECT sqrt(2.25), '[7]' ->> 0"), json!([[1.5, 7]]));
}

#[test]
fn temporary_pragmas_end_with_their_request() {
    let (database, _folder) = empty_database();
    assert_eq!(rows(&database, "PRAGMA case_sensitive_like = ON; SELECT 'a' LIKE 'A'"), json!([[0]]));
    assert_eq!(rows(&database, "SELECT 'a' LIKE 'A'"), json!([[1]]));
}

#[test]
fn script_is_atomic_and_errors_name_the_line() {
    let (database, _folder) = empty_database();
    let run = |sql: &str, is_dry_run| block_on(database.run_script(sql.to_owned(), is_dry_run));
    run("BEGIN TRANSACTION;\r\nCREATE TABLE t (a UNIQUE);\r\nCOMMIT;\r\n", false).unwrap();
    for (sql, expected) in [
        (
            "INSERT INTO t VALUES (1);;\nCOMMIT;\n-- ü\n/* a\nb */ INSERT INTO t VALUES (1);",
            "line 5: UNIQUE constraint",
        ),
        ("INSERT INTO t VALUES (1);\nSELECT a\nFROM t WHERE WHERE", "line 3: near \"WHERE\""),
        ("INSERT INTO t VALUES (1)\nSELECT 1\nDROP TABLE none", "line"),
        ("INSERT INTO t VALUES (1);\n\nDROP TABLE none", "line 3: no such table"),
        ("INSERT INTO t VALUES (1);\nROLLBACK;\nINSERT INTO t VALUES (2);", "line 2: not authorized"),
    ] {
        let message = run(sql, false).unwrap_err().to_string();
        assert!(message.starts_with(expected), "{message}");
    }
    assert_eq!(run("INSERT INTO t VALUES (1); SELECT * FROM t", true).unwrap()[1].rows, [[SqlValue::Integer(1)]]);
    assert_eq!(rows(&database, "SELECT * FROM t"), json!([]));
}

fn migrations(scripts: &[&str]) -> Migrations {
    let file = |(at, sql): (usize, &&str)| MigrationFile { name: format!("{}.sql", at + 1), sql: (*sql).to_owned() };
    let files = scripts.iter().enumerate().map(file).collect();
    Migrations { binding: "DB".into(), table: "d1_migrations".into(), files, baseline: None, is_requested: false }
}

#[test]
fn migrations_run_once_and_a_failing_one_changes_nothing() {
    let (database, _folder) = empty_database();
    let migrate = |scripts: &[&str]| block_on(database.migrate(migrations(scripts))).map(|report| report.applied);
    let first =
        "\u{feff}CREATE TABLE t (a);\r\nCREATE TRIGGER g AFTER INSERT ON t BEGIN\r\n\tSELECT 1;\r\nEND;\r\n-- end";
    assert_eq!(migrate(&[first, ""]).unwrap(), ["1.sql", "2.sql"]);
    let error = migrate(&[first, "", "INSERT INTO t VALUES (1);\nDROP TABLE none;", "DROP TABLE t"]).unwrap_err();
    let expected =
        "migration 3.sql of database DB failed and was rolled back: line 2: no such table: none: SQLITE_ERROR";
    assert_eq!(error.to_string(), expected);
    assert_eq!(migrate(&[first, "", "INSERT INTO t VALUES (2)"]).unwrap(), ["3.sql"]);
    assert!(migrate(&[first]).unwrap().is_empty(), "a rollback has fewer migrations");
    assert_eq!(rows(&database, "SELECT a FROM t"), json!([[2]]));
    assert_eq!(
        rows(&database, "SELECT id, name FROM d1_migrations"),
        json!([[1, "1.sql"], [2, "2.sql"], [3, "3.sql"]])
    );
}

#[test]
fn database_without_history_is_migrated_only_on_request() {
    let (database, _folder) = empty_database();
    query(&database, "CREATE TABLE t (a); INSERT INTO t VALUES (1)", json!([]));
    let all = migrations(&["DROP TABLE IF EXISTS t; CREATE TABLE t (a)", "ALTER TABLE t ADD b"]);
    assert_eq!(block_on(database.migrate(all.clone())).unwrap().skipped, ["DB"]);
    let adopt = |name: &str| {
        block_on(database.migrate(Migrations { baseline: Some(name.into()), is_requested: true, ..all.clone() }))
    };
    assert!(matches!(adopt("9.sql"), Err(MigrationError::UnknownBaseline { .. })));
    let report = adopt("1.sql").unwrap();
    assert_eq!((report.recorded, report.applied), (vec!["1.sql".to_owned()], vec!["2.sql".to_owned()]));
    assert_eq!(block_on(database.migrate(all)).unwrap(), MigrationReport::default());
    assert_eq!(rows(&database, "SELECT * FROM t"), json!([[1, null]]));
}

#[test]
fn file_names_stay_in_the_data_directory() {
    assert_eq!(["DB", "MY_DB", "../app"].map(file_name), ["app.sqlite", "d1-MY_DB.sqlite", "d1-..%2Fapp.sqlite"]);
}
