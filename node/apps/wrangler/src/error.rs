//! Errors from reading and building a project.

use std::io;
use std::path::{Path, PathBuf};

use smartnode_js_engine::program::{ProgramError, SyntaxError};

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to read {}", .path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("failed to write {}", .path.display())]
    Write { path: PathBuf, source: io::Error },
    /// A syntax error or an invalid value in a configuration file.
    #[error("{file}:{line}: {message}")]
    Config { file: String, line: usize, message: String },
    /// A path that the configuration names does not exist.
    #[error("{what} {} does not exist; check the wrangler file, or build the project first", .path.display())]
    Missing { what: &'static str, path: PathBuf },
    #[error("{what} exceeds the limit of {} MiB", .bytes_max >> 20)]
    TooLarge { what: String, bytes_max: u64 },
    #[error(
        "the app's scripts exceed the limit of {} MiB; set minify in the wrangler file, or move data to static assets",
        smartnode_js_engine::limits::PROGRAM_BYTES_MAX >> 20
    )]
    ScriptsTooLarge,
    #[error("the app exceeds the limit of {max} {what}")]
    TooMany { what: &'static str, max: usize },
    #[error("failed to read {}: {error}", .path.display())]
    NotText { path: PathBuf, error: smartnode_text::DecodeError },
    #[error("{0} has no module type; add its extension to \"rules\" in the wrangler file")]
    NoModuleRule(String),
    #[error("the build output is for environment {built:?}, not {selected:?}; build with CLOUDFLARE_ENV={selected}")]
    OtherEnvironment { built: String, selected: String },
    #[error("the build output is for environment {0:?}; pass --wrangler-env {0}, or build without CLOUDFLARE_ENV")]
    UnselectedEnvironment(String),
    #[error("the build output lacks the settings of environment {0:?}; build with CLOUDFLARE_ENV={0}")]
    IgnoredEnvironment(String),
    #[error(
        "the wrangler file has no environment {0:?}, so the app would share the top-level stores; add env.{0}, or \
         deploy a separate app with --wrangler-env '' --name NAME"
    )]
    UndefinedEnvironment(String),
    #[error(".assetsignore has no effect beside the wrangler file; move it to the assets directory {0}")]
    MisplacedIgnoreFile(String),
    #[error("the secrets file {0} would be published as a static asset; move it out of the assets directory")]
    PublicSecretsFile(String),
    #[error("the project's packages are not installed; run: npm install")]
    NotInstalled,
    #[error("esbuild or wrangler is required to bundle {0}; run: npm install --save-dev esbuild")]
    NoBundler(String),
    #[error("wrangler is required to bundle {0} as a data module; run: npm install --save-dev wrangler")]
    NoWrangler(String),
    /// The errors that esbuild or wrangler reported.
    #[error("{0}")]
    Bundler(String),
    #[error("failed to run the build command `{command}`")]
    CommandNotStarted { command: String, source: io::Error },
    #[error("the build command `{command}` cannot run in a deployment from git; commit its output instead")]
    CommandForbidden { command: String },
    #[error("the build command `{command}` failed with {status}")]
    CommandFailed { command: String, status: std::process::ExitStatus },
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    #[error(transparent)]
    Program(#[from] ProgramError),
}

pub(crate) fn read_error(path: &Path) -> impl FnOnce(io::Error) -> Error + '_ {
    move |source| Error::Read { path: path.to_owned(), source }
}

pub(crate) fn write_error(path: &Path) -> impl FnOnce(io::Error) -> Error + '_ {
    move |source| Error::Write { path: path.to_owned(), source }
}
