//! Imports of rows, which the operator repeats after a fault. The machine's mark must let no batch be applied twice, or
//! skipped.

use std::{fmt::Write as _, fs};

use anyhow::{Result, ensure};
use telegraft_client::Client;

use super::{clients::versions, operator::Operator, stage::Stage};

/// Number of rows in a file. They fill more than one batch.
const ROWS: usize = 2_100;

/// A file with new keys for a machine of the key-value module.
pub struct Import {
    machine: &'static str,
    /// The beginning of the file's name and of its keys.
    prefix: String,
}

impl Import {
    /// Writes the file.
    pub fn new(stage: &Stage, machine: &'static str) -> Result<Self> {
        let prefix = format!("i{}-", stage.now().as_secs());
        let mut rows = "key,version,value\n".to_owned();
        for row in 0..ROWS {
            let key: Vec<String> = format!("{prefix}{row}").bytes().map(|byte| format!("{byte:02x}")).collect();
            writeln!(rows, "x'{}',1,x'00'", key.concat())?;
        }
        fs::write(format!("{prefix}rows.csv"), rows)?;
        Ok(Self { machine, prefix })
    }

    /// The command that begins or continues the import.
    pub fn line(&self) -> String {
        format!("import {}rows.csv --table pairs --machine {}", self.prefix, self.machine)
    }

    /// Completes the import, and counts its rows. A batch that is applied again violates the table's key, so the
    /// command fails.
    pub async fn end(&self, stage: &Stage, operator: &Operator, client: &Client) -> Result<()> {
        operator.insist(&self.line()).await?;
        let client = client.machine(self.machine);
        let keys = stage.until("imported rows cannot be read", async || versions(&client, &self.prefix).await).await?;
        ensure!(keys.len() == ROWS, "an import has left {} of its {ROWS} rows", keys.len());
        Ok(())
    }
}
