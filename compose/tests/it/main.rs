//! Integration tests for reading, resolving and planning compose files.

mod habits;
mod limits;
mod outside;
mod planning;
mod resolving;
