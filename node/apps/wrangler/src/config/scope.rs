//! Looks up keys in the selected environment, with wrangler's inheritance rules.

use crate::document::Field;
use crate::error::Result;

pub(super) struct Scope<'a> {
    pub(super) top: Field<'a>,
    pub(super) environment: Option<Field<'a>>,
}

impl<'a> Scope<'a> {
    /// Selects an environment. As in wrangler, a file that defines no environments accepts any name.
    pub(super) fn new(top: Field<'a>, name: Option<&str>) -> Result<Self> {
        let all = top.get("env")?;
        let names: Vec<&str> = all.entries()?.into_iter().map(|(name, _)| name).collect();
        let environment = match name {
            Some(name) if names.contains(&name) => Some(all.get(name)?),
            Some(name) if !names.is_empty() => {
                return Err(all.error(&format!("has no environment {name:?}: expected one of {}", names.join(", "))));
            }
            _ => None,
        };
        Ok(Scope { top, environment })
    }

    /// A setting of the environment, or else of the top level.
    pub(super) fn inherited(&self, key: &str) -> Result<Field<'a>> {
        let own = self.own(key)?;
        if own.is_present() { Ok(own) } else { self.top.get(key) }
    }

    /// A setting that each environment must repeat, such as variables and bindings.
    pub(super) fn own(&self, key: &str) -> Result<Field<'a>> {
        self.environment.as_ref().unwrap_or(&self.top).get(key)
    }
}
