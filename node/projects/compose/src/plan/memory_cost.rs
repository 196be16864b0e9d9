//! Counts a plan's memory against the project's budget. A plan can be much larger than its input, since every service
//! gets its own copy of the files and declarations that it uses.

use std::io;

use super::machine::ServiceContext;
use crate::budget::{Budget, VALUE_BYTES};
use crate::error::Result;
use crate::files::{FileKind, Files};
use crate::yaml::Node;

/// A file source that charges every read to the memory budget, and fails once the budget is exhausted.
pub(crate) struct MeteredFiles<'a> {
    pub disk: &'a dyn Files,
    pub budget: &'a Budget,
}

impl Files for MeteredFiles<'_> {
    fn kind_of(&self, path: &str) -> Option<FileKind> {
        self.disk.kind_of(path)
    }

    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
        self.budget.check().map_err(io::Error::other)?;
        let content = self.disk.read(path, bytes_max)?;
        self.budget.charge(content.len()).map_err(io::Error::other)?;
        Ok(content)
    }

    fn is_executable(&self, path: &str) -> bool {
        self.disk.is_executable(path)
    }
}

impl ServiceContext<'_> {
    /// Charges everything that planning this service copies, except for file contents.
    pub(crate) fn charge(&self, budget: &Budget) -> Result<()> {
        let service = self.service;
        self.charge_value(service, budget)?;
        for kind in ["volumes", "configs", "secrets"] {
            self.charge_declarations(service, kind, budget)?;
        }
        if let Some(build) = service.get("build") {
            self.charge_declarations(build, "secrets", budget)?;
        }
        let names = service.items("volumes_from").iter().filter_map(|from| from.text()?.split(':').next());
        for other in names.filter_map(|name| self.project.root.get("services")?.get(name)) {
            other.items("volumes").iter().try_for_each(|mount| self.charge_value(mount, budget))?;
            self.charge_declarations(other, "volumes", budget)?;
        }
        Ok(())
    }

    /// Charges a value and everything nested in it. Adds the service name's length per value, since each may produce a
    /// diagnostic containing that name.
    fn charge_value(&self, node: &Node, budget: &Budget) -> Result<()> {
        let size = node.size();
        budget.charge(size.text_bytes + size.values * (VALUE_BYTES + self.key.len()))
    }

    fn charge_declarations(&self, owner: &Node, kind: &str, budget: &Budget) -> Result<()> {
        let sources = owner.items(kind).iter().filter_map(|item| item.text_of("source"));
        for declared in sources.filter_map(|source| self.project.root.get(kind)?.get(source)) {
            self.charge_value(declared, budget)?;
            let variable = declared.text_of("environment").and_then(|name| self.project.variables.get(name));
            budget.charge(variable.map_or(0, String::len))?;
        }
        Ok(())
    }
}
