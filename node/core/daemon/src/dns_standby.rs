//! The entry point of the DNS standby process.

use std::ffi::OsString;

use smartnode_port_proxy::dns::{ARGV0, serve};
use tokio::runtime::Builder;

/// Runs the standby if `argv[0]` selects it, and returns its exit code.
pub fn dispatch(args: &[OsString]) -> Option<i32> {
    let [name, data_dir] = args else { return None };
    let run = || {
        smartnode_runtime::supervisor::detach()?;
        nix::sys::prctl::set_name(c"smartnode-dns")?;
        Builder::new_current_thread().enable_all().build()?.block_on(serve(data_dir.into()))
    };
    (name == ARGV0).then(|| run().is_err().into())
}
