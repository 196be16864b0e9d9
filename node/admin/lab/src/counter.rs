//! An HTTP server that counts requests, used as the workload in the demo and the tests.
//!
//! It responds like `smartnode counter-server`, but is written in Perl, which every Debian host has. Its image is
//! therefore only a few megabytes, far smaller than the `smartnode` binary.

/// The only file that the image needs, besides its shared libraries.
pub const INTERPRETER: &str = "/usr/bin/perl";
/// The server's source. It takes a port and a file as arguments.
pub const SCRIPT: &str = include_str!("counter.pl");

/// The command that serves on `port` and stores the count in `file`.
pub fn command<'a>(port: &'a str, file: &'a str) -> [&'a str; 5] {
    [INTERPRETER, "-e", SCRIPT, port, file]
}
