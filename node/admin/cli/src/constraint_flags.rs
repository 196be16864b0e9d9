//! The `--constraint` and `--prefer` flags of machines, services and volumes.

use clap::Args;
use fabric::model::Constraint;

use crate::arg_error::ArgError;

const NONE: &str = "none";

#[derive(Debug, Default, Args)]
pub struct ConstraintFlags {
    /// Use only nodes that match, such as zone==home or labels.disk!=hdd; "none" removes all (repeatable)
    #[arg(long = "constraint", value_name = "EXPR", value_parser = parse_constraint)]
    constraints: Vec<String>,
    /// Prefer nodes that match, with the syntax of --constraint (repeatable)
    #[arg(long = "prefer", value_name = "EXPR", value_parser = parse_constraint)]
    preferences: Vec<String>,
}

impl ConstraintFlags {
    /// `None` if the flag is absent.
    pub(crate) fn required(&self) -> Option<Vec<String>> {
        replacement(&self.constraints)
    }

    /// `None` if the flag is absent.
    pub(crate) fn preferred(&self) -> Option<Vec<String>> {
        replacement(&self.preferences)
    }
}

fn replacement(values: &[String]) -> Option<Vec<String>> {
    (!values.is_empty()).then(|| values.iter().filter(|value| *value != NONE).cloned().collect())
}

fn parse_constraint(text: &str) -> Result<String, ArgError> {
    match text == NONE || Constraint::parse(text).is_some() || Constraint::architecture(text).is_some() {
        true => Ok(text.to_owned()),
        false => Err(ArgError::Expected(
            "zone==ZONE or labels.KEY==VALUE, or the same with !=; for machines, also arch==amd64 or arch==arm64",
        )),
    }
}
