//! Shows the alarms and results of calls that a module takes over from one of another name.

use serde_json::{Value, json};
use telegraft_cli_base::streams::stderr_line;
use telegraft_project::describe_pending_work;
use telegraft_proto::v1::{ModuleInfo, PendingWork};

/// The work for programs; `null` if there is none.
pub fn to_json(work: Option<&PendingWork>) -> Value {
    let Some(PendingWork { module, alarms, alarm_names, results, handlers }) = work else { return Value::Null };
    json!({ "module": module, "alarms": alarms, "alarm_names": alarm_names, "results": results, "handlers": handlers })
}

/// Warns if the `module` that has just become active has taken over `work`.
pub fn warn(module: Option<&ModuleInfo>, work: Option<&PendingWork>) {
    if let Some(work) = work {
        let name = module.map_or("the module", |module| &module.name);
        stderr_line(format_args!("warning: {name} {}", describe_pending_work(work)));
    }
}
