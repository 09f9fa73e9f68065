//! Who may change rows without the module, and who may export them.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_that_writes_needs_repair_and_the_rows_of_its_dry_run_need_sql() -> Result<()> {
    let closed = Closed::start(1, "", &[]).await?;
    closed.json(1, ADMIN, "module activate FOLDER/kv.wasm").await?;
    closed.json(1, ADMIN, PUT).await?;
    closed.json(1, ADMIN, "role set fixer --permissions repair").await?;
    let author = closed.token("author --role author").await?;
    let fixer = closed.token("fixer --role fixer@main").await?;
    let delete = "sql --write DELETE/**/FROM/**/pairs";
    let dry_run = format!("{delete} --dry-run");
    for line in [delete, &dry_run] {
        refused(&closed.run(1, &author, line).await?, &["PERMISSION_DENIED", "`repair`"])?;
    }
    for (token, shown) in [(ADMIN, 1), (&fixer, 0)] {
        let table = closed.json(1, token, &dry_run).await?["tables"][0].take();
        ensure!(table["deleted"] == 1 && table["rows"].as_array().map(Vec::len) == Some(shown), "{table}");
    }
    an_export_needs_sql_and_an_import_needs_repair(&closed, &author, &fixer).await?;
    ensure!(closed.json(1, &fixer, delete).await?["changed"] == 1);
    let audit = closed.run(1, ADMIN, "audit").await?.stdout;
    let records: Vec<&str> = audit.lines().filter(|line| line.contains("sql.write")).collect();
    ensure!(matches!(records[..], [only] if only.contains("fixer") && only.contains("FROM/**/pairs")), "{audit}");
    ensure!(!closed.cluster.host(1)?.output()?.contains("FROM/**/pairs"), "a statement may have data");
    closed.cluster.passed()
}

/// `author` has only `sql` of the two, and `fixer` only `repair`. The table `pairs` has one row, before and after.
async fn an_export_needs_sql_and_an_import_needs_repair(closed: &Closed, author: &str, fixer: &str) -> Result<()> {
    let export = "export FOLDER/pairs.csv --table pairs";
    let import = "import FOLDER/pairs.csv --on-conflict skip";
    for line in [export, "export FOLDER/main.db"] {
        refused(&closed.run(1, fixer, line).await?, &["PERMISSION_DENIED", "`sql`"])?;
    }
    ensure!(!closed.file("pairs.csv").exists() && !closed.file("main.db").exists());
    ensure!(closed.json(1, author, export).await?["rows"] == 1);
    refused(&closed.run(1, author, import).await?, &["PERMISSION_DENIED", "`repair`"])?;
    // The command has ended before its first batch.
    ensure!(code_of(closed, author, "/telegraft.v1.Data/Import").await? == Code::PermissionDenied);
    ensure!(closed.json(1, fixer, import).await?["skipped"] == 1);
    Ok(())
}
