//! Integration tests for reading, resolving and planning compose files.

mod compatibility;
mod corpus;
mod limits;
mod planning;
mod previews;
mod resolving;
