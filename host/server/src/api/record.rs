//! Converts records of the machine to messages for clients.

use telegraft_machine::ModuleRecord;
use telegraft_proto::v1::ModuleInfo;

/// Describes a module for clients; `active` says whether it is the active one.
pub fn module_info(record: &ModuleRecord, active: bool) -> ModuleInfo {
    ModuleInfo {
        digest: record.digest.to_string(),
        name: record.name.clone(),
        version: record.version.clone(),
        schema: record.schema,
        size: record.size,
        active,
        uploaded_index: record.uploaded_index,
        activated_index: record.activated_index,
        reuse: record.reuse,
        engine: record.engine.clone(),
    }
}
