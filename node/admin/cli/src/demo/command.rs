//! The `demo` command.

use std::io::Write;

use smartnode_settings::error::CliError;

use crate::demo::{self, Options};
use crate::flags::Global;
use crate::output;

const DEBUG_BUILD_NOTE: &str =
    "These timings come from an unoptimized build. For the optimized one, run: make demo-release";

pub async fn run(global: &Global, app: bool, sites: bool) -> Result<(), CliError> {
    let options = Options { timeout: global.timeout, quiet: global.quiet };
    let measured = |rows: &[Vec<String>]| output::format_table(&["step", "measured"], rows);
    if app {
        let report = demo::run_shop(options).await?;
        output::print_object(global.output, &report, "demo", || measured(&report.rows()))?;
    } else if sites {
        let report = demo::run_sites(options).await?;
        output::print_object(global.output, &report, "demo", || measured(&report.rows()))?;
    } else {
        let report = demo::run(options).await?;
        output::print_object(global.output, &report, "demo", || {
            let left_out: String = report.left_out.iter().map(|reason| format!("\n{reason}\n")).collect();
            output::format_table(&["step", "time"], &report.rows()) + &left_out
        })?;
    }
    if cfg!(debug_assertions) && !global.quiet {
        writeln!(anstream::stderr(), "\n{DEBUG_BUILD_NOTE}")?;
    }
    Ok(())
}
