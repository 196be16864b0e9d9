//! Engines that were uploaded with a version: Deno, Bun, and workerd as smartnode 0.4 deployed it.
//!
//! Such an engine is selected by the command line, so a switch between versions must change that too.

use smartnode_api_types::backend::Result;
use smartnode_api_types::types::MachineSpec;

use super::version::{limits_of, machine_memory};
use crate::client::DeployJob;

pub(crate) const EXTERNAL_ENGINES: [&str; 3] = ["workerd", "deno", "bun"];
/// Additional memory for an external engine.
pub(crate) const EXTERNAL_ENGINE_BYTES: u64 = 512 << 20;
/// The length of [`flags`].
const FLAG_WORDS: usize = 4;

/// The path of an engine's binary in an image.
pub(crate) fn binary_path(engine: &str) -> String {
    format!("/opt/engine/{engine}")
}

/// The `app-server` flags that select an engine.
pub(crate) fn flags(engine: &str) -> [String; FLAG_WORDS] {
    ["--engine".to_owned(), engine.to_owned(), "--engine-program".to_owned(), binary_path(engine)]
}

/// The engine in the image of a version that has no manifest.
pub(crate) async fn find(job: &DeployJob<'_>, image: &str) -> Result<Option<&'static str>> {
    first_present(|path: String| async move { job.context.has_image_file(image, &path).await }).await
}

async fn first_present<F: Future<Output = Result<bool>>>(
    has_file: impl Fn(String) -> F,
) -> Result<Option<&'static str>> {
    for engine in EXTERNAL_ENGINES {
        if has_file(binary_path(engine)).await? {
            return Ok(Some(engine));
        }
    }
    Ok(None)
}

/// Makes a machine run an uploaded engine, or none.
pub(crate) fn select(machine: &mut MachineSpec, engine: Option<&str>) {
    let command = &mut machine.command;
    if let Some(start) = command.iter().position(|word| word == "--engine") {
        let end = command.len().min(start + FLAG_WORDS);
        command.drain(start..end);
    }
    let Some(engine) = engine else { return };
    command.extend(flags(engine));
    let needed = machine_memory(&limits_of(command), false).saturating_add(EXTERNAL_ENGINE_BYTES);
    machine.burst_memory_bytes = machine.burst_memory_bytes.map(|bytes| bytes.max(needed));
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::time::Duration;

    use fabric::Code;
    use smartnode_api_types::failure::Failure;

    use super::*;

    #[test]
    fn command_and_memory_follow_the_engine() {
        let mut machine = MachineSpec::with_image("app-shop-1");
        machine.command = vec!["app-server".to_owned()];
        machine.burst_memory_bytes = Some(1);
        select(&mut machine, Some("deno"));
        select(&mut machine, Some("workerd"));
        assert_eq!(machine.command.join(" "), "app-server --engine workerd --engine-program /opt/engine/workerd");
        assert!(machine.burst_memory_bytes > Some(EXTERNAL_ENGINE_BYTES));
        select(&mut machine, None);
        assert_eq!(machine.command, ["app-server"]);
    }

    #[tokio::test]
    async fn timeout_does_not_mean_that_the_engine_is_absent() {
        let timed_out = first_present(|_| ready(Err(Failure::timeout("the image", Duration::from_secs(1))))).await;
        assert_eq!(timed_out.unwrap_err().refusal.code, Code::Timeout);
        assert_eq!(first_present(|_| ready(Ok(false))).await.unwrap(), None);
        assert_eq!(first_present(|path| ready(Ok(path == binary_path("bun")))).await.unwrap(), Some("bun"));
    }
}
