//! Tests of whole projects in temporary directories. Shell scripts stand in for the project's tools.

mod assets;
mod bundling;
mod config;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use smartnode_js_engine::worker::{Blob, Blobs};

use crate::{Build, Project, Result};

const MAIN: (&str, &str) = ("main.js", "export default {};");

struct Fixture(tempfile::TempDir);

impl Fixture {
    fn new(files: &[(&str, &str)]) -> Self {
        let fixture = Fixture(tempfile::tempdir().unwrap());
        files.iter().for_each(|(name, text)| fixture.write(name, text.as_bytes()));
        fixture
    }

    /// A project whose wrangler.toml has a name, a main module and a date, followed by `rest`.
    fn with_toml(rest: &str, files: &[(&str, &str)]) -> Self {
        let toml = format!("name = 'shop'\nmain = 'main.js'\ncompatibility_date = '2025-06-01'\n{rest}");
        Fixture::new(&[&[("wrangler.toml", toml.as_str()), MAIN], files].concat())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("project").join(name)
    }

    fn out(&self) -> PathBuf {
        self.0.path().join("out")
    }

    fn write(&self, name: &str, content: &[u8]) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
    }

    /// Creates a file of zeros without writing them.
    fn write_sparse(&self, name: &str, bytes: u64) {
        self.write(name, b"");
        fs::File::create(self.path(name)).unwrap().set_len(bytes).unwrap();
    }

    /// Installs a tool that records its runs.
    fn install(&self, tool: &str, script: &str) {
        let name = format!("node_modules/.bin/{tool}");
        self.write(&name, format!("#!/bin/sh\necho {tool} >> .runs\n{script}").as_bytes());
        fs::set_permissions(self.path(&name), Permissions::from_mode(0o755)).unwrap();
    }

    /// The tools that ran since the last call.
    fn take_runs(&self) -> String {
        let runs = fs::read_to_string(self.path(".runs")).unwrap_or_default();
        self.write(".runs", b"");
        runs.trim().replace('\n', " ")
    }

    fn build_for(&self, environment: Option<&str>) -> Result<Build> {
        Project::find(&self.path(""), environment)?.unwrap().build(&self.out())
    }

    fn build(&self) -> Build {
        self.build_for(None).unwrap()
    }

    fn error(&self) -> String {
        self.build_for(None).unwrap_err().to_string()
    }

    fn text(&self, blob: Blob) -> String {
        String::from_utf8(Blobs::open(&self.out()).unwrap().read(blob).unwrap()).unwrap()
    }
}
