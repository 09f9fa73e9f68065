//! Converts `[visitors]` to the rules that hosts serve.

use telegraft_directory::check_machines;
use telegraft_proto::{
    Selector,
    v1::{OpenMethods, VisitorRules},
};
use telegraft_site::visitors;

use super::project::{FileError, ProjectFile};

impl ProjectFile {
    /// The rules for visitors. `method` is as for [`Self::routes`].
    ///
    /// A table without methods matters only to `telegraft dev`, which then checks the page's calls. Other clusters do
    /// not get such a table, so that it needs no feature level.
    ///
    /// # Errors
    ///
    /// A method does not fit, or its machines are not the project's.
    pub fn visitor_rules(
        &self,
        mut method: impl FnMut(&str, &str) -> Result<String, String>,
    ) -> Result<Option<VisitorRules>, FileError> {
        let Some(table) = &self.visitors else { return Ok(None) };
        let mut open = Vec::new();
        for (key, names) in &table.get_ref().methods {
            let machines = key.get_ref();
            let mistake = |why: String| self.error(key.span(), format!("the visitors of {machines}: {why}"));
            check_machines(machines).map_err(mistake)?;
            let mut with_modules = self.machines.iter().filter(|(_, entry)| entry.module.is_some());
            let Some((owner, _)) = with_modules.find(|(owner, _)| Selector(owner.get_ref()).covers(machines)) else {
                return Err(mistake("it is not among the project's machines".to_owned()));
            };
            let methods: Result<Vec<_>, _> = names.iter().map(|name| method(owner.get_ref(), name)).collect();
            open.push(OpenMethods { machines: machines.clone(), methods: methods.map_err(mistake)? });
        }
        open.retain(|entry| !entry.methods.is_empty());
        let rules = VisitorRules { open, calls_per_minute: table.get_ref().calls_per_minute.map_or(0, u32::from) };
        visitors::check(&rules, &self.machine_names()).map_err(|why| self.error(table.span(), why))?;
        Ok((self.is_for_dev || !rules.open.is_empty()).then_some(rules))
    }
}
