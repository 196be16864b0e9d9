//! Gzips the console's files and npm dependencies so that they can be embedded in the binary.
#![expect(clippy::disallowed_methods, reason = "a build script works on real files")]

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

const NPM_FILES: [&str; 3] = [
    "@xterm/addon-fit/package/lib/addon-fit.mjs",
    "@xterm/xterm/package/css/xterm.css",
    "@xterm/xterm/package/lib/xterm.mjs",
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=page");
    for entry in fs::read_dir("page")? {
        compress(&entry?.path())?;
    }
    let packages = smartnode_npm::install();
    NPM_FILES.iter().try_for_each(|file| compress(&packages.join(file)))
}

fn compress(path: &Path) -> io::Result<()> {
    let output = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    // Source maps are not served.
    for line in fs::read(path)?.split_inclusive(|byte| *byte == b'\n') {
        if !line.starts_with(b"//# sourceMappingURL=") {
            encoder.write_all(line)?;
        }
    }
    fs::write(output.join(path.file_name().unwrap_or_default()).with_added_extension("gz"), encoder.finish()?)
}
