//! Checks the help pages, the command reference, and commands quoted in the docs and in hints against the parser.
#![expect(clippy::disallowed_methods, reason = "reads and updates files of the project")]

mod pages;
mod project;
mod quoted;
mod reference;
