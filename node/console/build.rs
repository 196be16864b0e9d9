//! Compresses the console's files for the binary.
#![expect(clippy::disallowed_methods, reason = "a build script works on real files")]

use std::io::{self, Write};
use std::path::PathBuf;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

fn main() -> io::Result<()> {
    let output = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    for directory in ["page", "../../third_party/xterm"] {
        println!("cargo::rerun-if-changed={directory}");
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
            encoder.write_all(&fs::read(entry.path())?)?;
            fs::write(output.join(entry.file_name()).with_added_extension("gz"), encoder.finish()?)?;
        }
    }
    Ok(())
}
