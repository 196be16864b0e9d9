//! The command line without a node. Install this binary as `smartnode`, the name that its help and hints use.

fn main() -> std::process::ExitCode {
    smartnode_cli::client_main()
}
