//! Prepares the npm polyfills and the CLDR tables for `src/engine/modules.rs`.
#![expect(clippy::disallowed_methods, reason = "a build script works on real files")]

use std::io::{self, Write};
use std::path::PathBuf;
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

fn main() -> io::Result<()> {
    // Cargo does not see which files `embed!` reads.
    println!("cargo::rerun-if-changed=web");
    println!("cargo::rerun-if-changed=cldr/locales.js");
    let output = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));

    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(&fs::read("cldr/locales.js")?)?;
    fs::write(output.join("locales.js.gz"), encoder.finish()?)?;

    // `embed!` accepts only literal paths.
    let packages = smartnode_npm::install();
    let streams = packages.join("web-streams-polyfill/package/dist/ponyfill.mjs");
    let pattern = packages.join("urlpattern-polyfill/package/dist/urlpattern.js");
    let source = format!(
        r#"macro_rules! embed_with_polyfills {{
            ($($rest:tt)*) => {{
                rquickjs::embed! {{ "smartnode:streams": {streams:?}, "smartnode:pattern": {pattern:?}, $($rest)* }}
            }};
        }}"#
    );
    fs::write(output.join("polyfills.rs"), source)
}
