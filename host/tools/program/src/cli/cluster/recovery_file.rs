//! `telegraft cluster recovery-file`: writes the file with which a lost cluster is restored from its backups.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::SystemTime,
};

use clap::Args;
use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::{Failure, may_have_been_done},
    files,
    operation::Operation,
    output::{Output, quoted},
};
use telegraft_config::{
    managed::RecoveryFile,
    settings::{self, Sources},
};
use telegraft_ports::input;
use telegraft_proto::v1::{NewRecoveryFile, RecoveryFileActivation};

use super::authorities::{client, explain_older_host};

/// `telegraft cluster recovery-file`
#[derive(Args, Debug)]
pub struct RecoveryFileArgs {
    /// The file to write; it must not exist
    file: PathBuf,
    /// Create the keys of a cluster that does not exist yet, without calling a host
    #[arg(long)]
    pub new: bool,
    /// The name of that cluster [default: telegraft]
    #[arg(long, value_name = "NAME", requires = "new")]
    name: Option<String>,
}

/// Writes a recovery file.
pub async fn run(target: &Target, args: &RecoveryFileArgs, output: Output) -> Result<(), Failure> {
    let file = &args.file;
    if input::is_dash(file) {
        return Err(Failure::usage("a recovery file cannot go to standard output: name a file"));
    }
    if file.symlink_metadata().is_ok() {
        return Err(Failure::usage(format!(
            "{} exists, and may have the only copy of a cluster's keys: name a new file",
            file.display()
        )));
    }
    if args.new {
        let recovery = RecoveryFile::create(&cluster_name(args.name.as_deref())?, SystemTime::now())?;
        write_new(file, &recovery.to_toml()?)?;
    } else {
        write_from_cluster(&target.connect().await?, file).await?;
    }
    print(args, output)
}

/// Checks a name like the setting `cluster`, whose default it has.
fn cluster_name(name: Option<&str>) -> Result<String, Failure> {
    let flags = name.map(|name| ("cluster".to_owned(), name.to_owned())).into_iter().collect();
    Ok(settings::load(&Sources { file: None, variables: Vec::new(), flags })?.settings.cluster)
}

/// Writes the file of a running cluster. The previous file's token ends only once the new file is durable, so that the
/// operator has a working token at all times.
async fn write_from_cluster(connection: &Connection, file: &Path) -> Result<(), Failure> {
    let mut client = client(connection);
    let request = connection.request(NewRecoveryFile {});
    let created = client.create_recovery_file(request).await;
    let created =
        created.map_err(|status| explain_older_host(Failure::from_read_status("getting a recovery file", &status)))?;
    let created = created.into_inner();
    write_new(file, &created.content)?;

    let advice = format!(
        "keep both this recovery file and the previous one. The token of one of them works: try `telegraft whoami \
         --profile {} --host {}`",
        quoted(file),
        connection.address
    );
    let operation = Operation::with_own_advice("activating the recovery file", &advice);
    let request =
        connection.request(RecoveryFileActivation { token_sha256: created.token_sha256, key_ids: created.key_ids });
    let Err(status) = operation.wait(client.activate_recovery_file(request)).await else { return Ok(()) };
    if may_have_been_done(&status) {
        return Err(operation.failure(&status));
    }
    // A file whose token will never work must not be taken for a good one.
    let note = match fs::remove_file(file) {
        Ok(()) => "the previous recovery file is still valid".to_owned(),
        Err(error) => format!("remove {}, whose token does not work ({error})", file.display()),
    };
    Err(operation.failure(&status).with_note(&note))
}

/// Creates a file that only its owner can read, and makes it and its name durable.
fn write_new(file: &Path, content: &str) -> Result<(), Failure> {
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let written = File::open(folder).and_then(|folder| {
        files::create(file, content.as_bytes(), 0o600)?;
        folder.sync_all()
    });
    written.map_err(|error| files::write_failure(file, &error))
}

fn print(args: &RecoveryFileArgs, output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&json!({ "file": args.file.to_string_lossy(), "new": args.new }));
    }
    let file = quoted(&args.file);
    output.line(&format!(
        "wrote {file}. Whoever has it can administer the cluster and read its secrets: keep it safe, apart from the hosts \
         and the backups"
    ));
    if args.new {
        output.line(&format!(
            "To create the cluster, run:\n  telegraft serve --recovery-file {file}\n  \
             telegraft cluster init --profile {file} --host ADDR"
        ));
    } else {
        output.line(
            "The token of the previous recovery file no longer works. Give the new file to the hosts that start with \
             `--recovery-file`, because they cannot join with the previous one. Keep that while you have backups whose \
             secrets need its keys",
        );
    }
    Ok(())
}
