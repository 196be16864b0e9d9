//! The port as clients meet it: a fake node behind a real unix socket and a real TCP port.

mod documents;
mod hostile;
mod images;
mod machine_options;
mod reads;
mod sessions;
mod streams;
mod writes;
