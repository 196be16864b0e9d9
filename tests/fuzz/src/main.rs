//! Runs the target that `SMARTNODE_FUZZ_TARGET` names under libFuzzer. One binary for all targets saves link time.
#![no_main]
#![expect(clippy::disallowed_methods, reason = "`fuzz_target!` can write its input to a file")]

use std::sync::LazyLock;

use smartnode_fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let wanted = std::env::var("SMARTNODE_FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|(name, _)| *name == wanted).expect("SMARTNODE_FUZZ_TARGET must name a target").1
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    TARGET(input);
});
