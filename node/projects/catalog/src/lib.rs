//! The catalog of ready-to-run applications.
//!
//! An [`Entry`] is a directory with an ordinary compose file, whose key `x-catalog` describes it and names the
//! passwords to generate. [`builtin`] returns those in `entries/`, and [`Listing`] reads those of a repository.
//!
//! The package does no I/O, so both the CLI and the daemon can use it. Callers run git and write the files.

mod entry;
mod error;
mod paths;
mod repository;
#[cfg(test)]
mod tests;

pub use entry::{Entry, EntryFile, SECRETS_DIR};
pub use error::{EntryError, RepositoryError};
pub use repository::{LIST_ARGUMENTS, Listing, READ_ARGUMENTS};

macro_rules! builtin {
    ($name:literal $(, $path:literal)*) => {
        builtin!(@files $name, "compose.yaml" $(, $path)*)
    };
    (@files $name:literal $(, $path:literal)+) => {
        ($name, &[$(($path, include_str!(concat!("../entries/", $name, "/", $path)))),+])
    };
}

/// The name of each entry, and the path and content of its files.
const BUILTIN: [(&str, &[(&str, &str)]); 5] = [
    builtin!("gitea"),
    builtin!("mariadb"),
    builtin!("postgres"),
    builtin!("static-site", "site/index.html"),
    builtin!("valkey"),
];

/// The built-in entries, sorted by name.
pub fn builtin() -> Vec<Entry> {
    let parse = |(name, files): (&str, &[(&str, &str)])| {
        let files = files.iter().map(|(path, text)| EntryFile::new(path, text.as_bytes())).collect();
        Entry::parse(name, files).expect("the built-in entries are valid")
    };
    BUILTIN.into_iter().map(parse).collect()
}
