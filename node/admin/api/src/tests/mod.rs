//! Client-level tests of the admin port: a fake node behind a real Unix socket and TCP port.

mod calls;
mod documents;
mod freshness;
mod hostile;
mod images;
mod machine_options;
mod reads;
mod sessions;
mod streams;
mod writes;
