//! `app test`: runs the functions that modules named `*.test.js` and `*.test.ts` export.
#![expect(clippy::disallowed_methods, reason = "reads a developer's sources")]

use std::fs;
use std::path::Path;
use std::sync::Arc;

use serde::Deserialize;

use crate::engine::{AppRequest, Engine, ResponseBody, Settings};
use crate::limits::MODULES_MAX;
use crate::program::Program;
use crate::server::ServeError;

/// File name and source of the test runner module.
const RUNNER: (&str, &str) = ("smartnode-test.js", include_str!("../template/test.js"));

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub struct TestCounts {
    pub passed: u32,
    pub failed: u32,
}

/// Sorted paths of the test modules in a folder, skipping hidden files and `node_modules`.
pub fn find_test_modules(folder: &Path) -> Vec<String> {
    let (mut pending, mut found) = (vec![String::new()], Vec::new());
    while let Some(parent) = pending.pop() {
        for entry in fs::read_dir(folder.join(&parent)).into_iter().flatten().flatten() {
            let Ok(name) = entry.file_name().into_string() else { continue };
            let path = if parent.is_empty() { name.clone() } else { format!("{parent}/{name}") };
            if name.starts_with('.') || name == "node_modules" || found.len() + pending.len() > MODULES_MAX {
                continue;
            }
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => pending.push(path),
                _ if name.ends_with(".test.js") || name.ends_with(".test.ts") => found.push(path),
                _ => {}
            }
        }
    }
    found.sort();
    found
}

/// Runs the tests of one module and logs each result.
pub async fn run(folder: &Path, module: &str, settings: Settings) -> Result<TestCounts, ServeError> {
    let mut program = Program::load_main(folder, module)?;
    let (name, source) = RUNNER;
    program.modules.insert(name.to_owned(), source.replace("TESTS", &program.main));
    program.main = name.to_owned();
    let engine = Engine::start(Arc::new(program), settings).await?;
    let request = AppRequest { method: "GET".to_owned(), url: "http://test/".to_owned(), ..AppRequest::default() };
    let response = engine.fetch(request).await?;
    engine.close().await;
    let ResponseBody::Full(counts) = response.content else { return Ok(TestCounts::default()) };
    Ok(serde_json::from_slice(&counts).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::egress::policy::EgressPolicy;
    use crate::template;

    #[tokio::test]
    async fn the_template_passes_its_tests() {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in template::files("hello") {
            fs::write(folder.path().join(name), text).unwrap();
        }
        fs::create_dir_all(folder.path().join("node_modules")).unwrap();
        fs::write(folder.path().join("node_modules/x.test.js"), "").unwrap();
        let wrong = "export function fails() { throw new Error('so'); }\nexport const words = 1;";
        fs::write(folder.path().join("wrong.test.js"), wrong).unwrap();
        assert_eq!(find_test_modules(folder.path()), ["main.test.js", "wrong.test.js"]);
        let settings = Settings {
            limits: crate::limits::Limits::default(),
            egress_policy: EgressPolicy::default(),
            variables: Default::default(),
            store: None,
            database: None,
            bindings: Default::default(),
            log: Arc::new(|_, _| {}),
        };
        let counts = run(folder.path(), "main.test.js", settings.clone()).await.unwrap();
        assert_eq!(counts, TestCounts { passed: 2, failed: 0 });
        let counts = run(folder.path(), "wrong.test.js", settings).await.unwrap();
        assert_eq!(counts, TestCounts { passed: 0, failed: 1 });
    }
}
