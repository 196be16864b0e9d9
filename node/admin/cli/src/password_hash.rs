//! `ingress hash-password`: creates the value of a route's `basic-auth` option, without contacting a cluster.

use clap::Args;
use fabric::model::BasicUser;
use smartnode_settings::error::{CliError, Exit};

use crate::flags::Global;
use crate::{output, stdin};

/// bcrypt ignores further bytes.
const PASSWORD_BYTES_MAX: usize = 72;

#[derive(Debug, Args)]
pub struct HashPasswordArgs {
    /// User name
    user: String,
    /// Cost of the bcrypt hash, from 4 to 12; each step doubles the time to check a password
    #[arg(long, value_name = "N", default_value_t = 10,
        value_parser = clap::value_parser!(u32).range(i64::from(BasicUser::COST_MIN)..=i64::from(BasicUser::COST_MAX)))]
    cost: u32,
    /// Double each dollar sign, as compose files require
    #[arg(long)]
    compose: bool,
}

pub(crate) fn run(global: &Global, args: &HashPasswordArgs) -> Result<(), CliError> {
    if !BasicUser::is_name(&args.user) {
        let message = "invalid user name: expected 1 to 64 letters, digits and -_.@+";
        return Err(
            CliError::new(Exit::Usage, message).hint("pass only the name; the password is read from standard input")
        );
    }
    let value = option_value(args, &stdin::read_secret("Password")?)?;
    let line_end = if output::is_structured(global.output) { "" } else { "\n" };
    output::print_text(global.output, "basic_auth", &format!("{value}{line_end}"))
}

fn option_value(args: &HashPasswordArgs, password: &str) -> Result<String, CliError> {
    if password.len() > PASSWORD_BYTES_MAX || password.contains(char::is_control) {
        let message = format!("invalid password: expected one line of at most {PASSWORD_BYTES_MAX} bytes");
        return Err(CliError::new(Exit::Usage, message));
    }
    let hash = bcrypt::hash(password, args.cost)
        .map_err(|error| CliError::new(Exit::Failed, format!("failed to hash the password: {error}")))?;
    Ok(format!("{}:{}", args.user, if args.compose { hash.replace('$', "$$") } else { hash }))
}

#[cfg(test)]
mod tests {
    use fabric::model::RouteOptions;

    use super::*;

    #[test]
    fn hash_is_a_valid_route_option() {
        let args = HashPasswordArgs { user: "anna".into(), cost: 4, compose: false };
        let options = RouteOptions::parse(&format!("basic-auth={}", option_value(&args, "a b:ü").unwrap())).unwrap();
        assert!(bcrypt::verify("a b:ü", &options.basic_auth[0].hash).unwrap());
        assert!(option_value(&args, &"x".repeat(73)).is_err() && option_value(&args, "a\nb").is_err());
        let escaped = option_value(&HashPasswordArgs { compose: true, ..args }, "a").unwrap();
        assert!(escaped.starts_with("anna:$$2b$$04$$"), "{escaped}");
    }
}
