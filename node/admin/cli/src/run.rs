//! `run`: creates a machine, with the syntax of `docker run`.

mod one_off;

use clap::Args;
use fabric::{Digest, KernelEntropy, random_bytes};
use smartnode_api_types::ops;
use smartnode_api_types::types::{AccessRole, one_off_name};
use smartnode_image_store::registry::Reference;
use smartnode_settings::error::{CliError, Exit};

use self::one_off::OneOffArgs;
use super::compose;
use super::machine::create::{self, MachineFlags};
use super::session::Session;

/// Maximum length of the image part of a generated name.
const IMAGE_CHARS_MAX: usize = 40;
/// Number of hexadecimal digits that make a generated name unique.
const SUFFIX_DIGITS: usize = 5;

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Name of the machine [default: derived from the image]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    once: OneOffArgs,
    #[command(flatten)]
    flags: MachineFlags,
    /// Image, such as nginx:1.27, optionally followed by a command and its arguments
    // Everything after the image, including flags, belongs to the command.
    #[arg(required_unless_present = "like", trailing_var_arg = true, value_name = "IMAGE [CMD]", help_heading = None)]
    argv: Vec<String>,
}

impl RunArgs {
    /// Whether the command is a single create request. With `--like`, it sends several requests.
    pub fn is_one_request(&self) -> bool {
        self.once.like.is_none() && !self.once.rm
    }
}

/// Generates a machine name from the image name and a suffix. The suffix is derived from the idempotency key, if any,
/// so that a retry refers to the same machine.
fn generate_name(image: &str, key: Option<&str>) -> String {
    let suffix = key.map_or_else(|| Digest(random_bytes(&KernelEntropy)), |key| Digest::of(key.as_bytes())).to_string();
    let repository = image.parse::<Reference>().map(|reference| reference.repository().to_owned());
    let repository = repository.unwrap_or_else(|_| "machine".to_owned());
    let last = repository.rsplit('/').next().unwrap_or_default();
    let label: String =
        last.chars().take(IMAGE_CHARS_MAX).map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    format!("{}-{}", label.trim_end_matches('-'), &suffix[..SUFFIX_DIGITS])
}

/// A deployer can create and delete only machines with a reserved name. A detached machine would outlive the command,
/// so it requires the member role.
async fn one_off_machine_name(session: &mut Session, service: &str, detach: bool) -> Result<String, CliError> {
    let may_be_deployer = session.has_api_token && !detach && session.global.site.is_none();
    if may_be_deployer && session.client.call(ops::WhoAmI::at()).await?.role == Some(AccessRole::Deployer) {
        return Ok(one_off_name(random_bytes(&KernelEntropy)));
    }
    Ok(generate_name(&format!("{service}-run"), None))
}

/// Returns the exit code. With `--like`, this is the exit code of the one-off command.
pub(crate) async fn run(session: &mut Session, mut args: RunArgs) -> Result<u8, CliError> {
    if args.once.rm && args.once.like.is_none() {
        let is_image = args.argv.first().is_some_and(|word| word.contains([':', '/']));
        if is_image || !compose::is_in_project(&session.global) {
            return Err(CliError::new(Exit::Usage, "--rm requires a service of a compose project, or --like SERVICE")
                .hint("for an image, omit --rm and delete the machine afterwards: smartnode machine delete NAME"));
        }
    }
    // With `--rm` or after a project flag, as in `-f FILE run worker CMD`, the first word can only be a service.
    if (args.once.rm || session.global.project.is_set()) && args.once.like.is_none() {
        let mut words = std::mem::take(&mut args.argv).into_iter().peekable();
        args.once.like = words.next();
        words.next_if(|word| word == "--");
        args.argv = words.collect();
    }
    if let Some(service) = args.once.like {
        let name = match args.name {
            Some(name) => name,
            None => one_off_machine_name(session, &service, args.once.detach).await?,
        };
        return one_off::run(session, &service, &name, (args.flags, args.argv), args.once.detach).await;
    }
    let mut argv = args.argv.into_iter();
    let image = argv.next().unwrap_or_default();
    if !image.contains([':', '/']) && matches!(compose::service_name(&session.global, &image), Ok(Some(_))) {
        compose::confirm_image(session, &image).await?;
    }
    let command: Vec<String> = argv.enumerate().filter(|(at, word)| *at > 0 || word != "--").map(|it| it.1).collect();
    let name = args.name.unwrap_or_else(|| generate_name(&image, session.global.idempotency_key.as_deref()));
    let is_shell = args.flags.inside.tty && args.flags.inside.interactive && !args.once.detach;
    create::create(session, name.clone(), &image, args.flags, command).await?;
    if is_shell && !session.global.dry_run {
        session.info(&format!("machine {name} runs in the background; attach with: smartnode machine console {name}"));
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unnamed_machine_is_named_after_its_image() {
        for (image, name) in [("nginx:1.27", "nginx-"), ("ghcr.io/owner/my_app", "my-app-"), ("No Image", "machine-")] {
            let generated = generate_name(image, None);
            assert!(generated.starts_with(name) && generated.parse::<fabric::model::Name>().is_ok(), "{generated}");
        }
        assert_eq!(generate_name("nginx", Some("k")), generate_name("nginx", Some("k")));
        assert_ne!(generate_name("nginx", None), generate_name("nginx", None));
    }
}
