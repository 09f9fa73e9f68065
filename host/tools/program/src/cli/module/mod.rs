//! `telegraft module`: uploads, activates, rolls back, removes, lists and inspects modules.

pub mod author;
pub mod client;
pub mod compiler;
pub mod dry_runs;
pub mod examples;
pub mod pending_work;
mod rehearsal_verdict;
pub mod remove;
mod test;
pub mod trial;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use serde_json::{Value, json};
use telegraft_cli_base::{
    advice::machine_flag,
    connect::{Connection, Target},
    error_details::Cause,
    failure::Failure,
    files,
    machines::cluster_facts,
    modules::{info_json, list, read, upload},
    output::{Output, counted, format_count, number_cell, short_digest},
    switch::{activate, roll_back},
};
use telegraft_directory::ClusterFeature;
use telegraft_ports::chain;
use telegraft_proto::v1::{ActivatedModule, ModuleInfo, RolledBack, UploadedModule};

use self::{
    compiler::temporary_compiler,
    remove::{PruneArgs, RemoveArgs},
    trial::RehearseArgs,
};
use crate::cli::{access::signer, losses::LossOptions, many, pending_upgrade::needs_upgrade, rollout};

/// `telegraft module`
#[derive(Subcommand, Debug)]
pub enum ModuleCommand {
    /// Create a folder with your own module, in TypeScript, JavaScript, Rust or Python. Needs no cluster
    New(author::NewArgs),
    /// Build a module's component. Needs no cluster
    Build(author::BuildArgs),
    /// Give a module this program's library, in place of a copied one. Needs no cluster
    #[command(after_help = "\
Writes the library to .telegraft/library, as each build does. If the module has a copy in its folder telegraft/, that folder \
then only forwards, and package.json or requirements-build.txt get what the library needs. Your sources and packages stay. Files \
of the copy that you have changed or added move to .telegraft.old.")]
    Update(author::BuildArgs),
    /// Write one of the example modules that this program carries to a file. Needs no cluster
    Example(examples::ExampleArgs),
    /// Sign a component, for clusters that take only signed modules. Needs no cluster
    Sign(signer::SignArgs),
    /// Upload a component; it is fully checked before anything is replicated
    Upload {
        /// The component
        file: PathBuf,
    },
    /// Switch the machine to a module, on every host at the same log index
    #[command(after_help = "\
The cluster first tries new migrations on a copy, and refuses each loss that no option accepts.

With --machine 'PREFIX*', the cluster carries out a rollout: it tries the module on a few machines first, among them the largest, \
and stops at the first refusal. Ctrl-C leaves it running, and the same command joins or continues it. See `telegraft rollout`.")]
    Activate(ActivateArgs),
    /// Roll back to the previously active module, on every host at the same log index
    #[command(after_help = "\
If both modules have the same schema version, the data is unchanged. If the active module raised it, its own downgrade migrates \
the data back, if it has one; otherwise the rollback is refused, and the error says how many writes would be lost by restoring \
the state kept at the activation. --discard-since-activation restores that state, even if a lossless rollback exists: try \
without it first. A downgrade is tried on a copy, and --allow-data-loss must name what it loses.

With --machine 'PREFIX*', the cluster rolls back each machine that has the module of the newest rollout active, or that of --from.")]
    Rollback(RollbackArgs),
    /// Replay the log's newest writes on two copies, with the original modules and with another
    /// one, and show the differences
    #[command(after_help = "\
The host rebuilds the state before those writes from the log and the oldest snapshot; the machine keeps running, and the copies \
are deleted afterwards. One copy replays the log unchanged, including module changes; on the other, FILE \
is activated before the first write and stays active to the end. If FILE cannot be activated on a state that old, the replay \
starts later, and the report says where and why. Writes from before the machine's first module do not count.

Exit code 1: the activation would be refused, there was no write to replay, or replies, rows, events, alarms, calls or files \
differ and --accept does not name them.")]
    Rehearse(RehearseArgs),
    /// List the uploaded modules, and which one is active
    List,
    /// Remove an uploaded module from every host. Refused while it is active or a rollback returns
    /// to it
    Remove(RemoveArgs),
    /// Remove all uploaded modules that are not active and that no rollback returns to
    #[command(after_help = "\
Up to 31 rollbacks are possible, one after the other, and the modules that they return to stay. --rollbacks N gives up all but the \
N newest. The database's file keeps its size, and new data fills it. The cluster's directory keeps the uploads.")]
    Prune(PruneArgs),
    /// Test a component in a simulated cluster: calls and expectations from a file, while leaders
    /// crash, links break and replies are lost. Runs many seeds. Needs no cluster
    Test(test::TestArgs),
    /// Inspect a component: name, world, imports, service. Needs no cluster
    Inspect {
        /// The component
        file: PathBuf,
    },
    /// Generate typed stubs that call the active module, for a client in Rust, Python or TypeScript
    Client(client::ClientArgs),
    /// Serve a host's store to the build or the native test that has started this process
    #[command(hide = true)]
    Store,
}

/// `telegraft module activate`
#[derive(Args, Debug)]
pub struct ActivateArgs {
    /// Digest of an uploaded module (at least 8 digits), or a file, which is uploaded first if
    /// needed
    #[arg(value_name = "DIGEST|FILE")]
    module: String,
    /// Keep one guest instance for many entries; only for modules that keep no state in memory
    /// between calls
    #[arg(long)]
    reuse: bool,
    /// Change nothing: run the activation on a copy of the live state, and show what it would do.
    /// Needs a file
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    losses: LossOptions,
    /// Fail unless all hosts refuse losses, as they do once none of them runs 0.6.0
    #[arg(long, hide = true)]
    refuse_data_loss: bool,
    #[command(flatten)]
    rollout: rollout::Options,
}

/// `telegraft module rollback`
#[derive(Args, Debug)]
pub struct RollbackArgs {
    #[command(flatten)]
    way: rollout::RollbackOptions,
    /// Digest of the module to roll back from (at least 8 digits). Refused if another module is
    /// active, so a rollback with an unknown outcome is safe to repeat
    #[arg(long, value_name = "DIGEST", value_parser = NonEmptyStringValueParser::new())]
    from: Option<String>,
}

/// Runs a `module` command.
pub async fn run(target: &Target, command: &ModuleCommand, output: Output) -> Result<(), Failure> {
    match command {
        ModuleCommand::New(args) => author::new(args, output),
        ModuleCommand::Build(args) => author::build(args, output),
        ModuleCommand::Update(args) => author::update(args, output),
        ModuleCommand::Example(args) => examples::write(args, output),
        ModuleCommand::Sign(args) => signer::sign_module(args, output),
        ModuleCommand::Inspect { file } => inspect(file, output),
        ModuleCommand::Store => telegraft_store::serve_parent().map_err(|error| Failure::refused(format!("{error:#}"))),
        ModuleCommand::Test(args) => test::run(args, output).await,
        ModuleCommand::Client(args) => client::run(target, args, output).await,
        ModuleCommand::Upload { file } => {
            let bytes = read(file)?;
            let connection = target.connect().await?;
            let uploaded = upload(&connection, bytes, !output.json).await?;
            print_uploaded(&uploaded, &target.machine, output)
        }
        ModuleCommand::Activate(args) => {
            if args.rollout != rollout::Options::default() && (args.dry_run || !many::is_prefix(&target.machine)) {
                return Err(Failure::usage(
                    "--max-failures, --at-once, --pause-after-first and --detach are for a rollout: use --machine 'PREFIX*', \
                     without --dry-run",
                ));
            }
            let wanted = ModuleArgument::parse(&args.module)?;
            let allowed = args.losses.names();
            if args.refuse_data_loss {
                let level = cluster_facts(&target.connect().await?).await?.feature_level;
                if !ClusterFeature::RolloutLosses.is_enabled_at(level) {
                    return Err(needs_upgrade("--refuse-data-loss"));
                }
            }
            if args.dry_run {
                let ModuleArgument::File(bytes) = wanted else {
                    return Err(Failure::usage("--dry-run takes a module's file, not a digest"));
                };
                if many::is_prefix(&target.machine) {
                    return dry_runs::run(target, bytes, args.reuse, allowed, output).await;
                }
                let connection = target.connect().await?;
                return trial::dry_run(&connection, bytes, args.reuse, allowed, output).await;
            }
            let connection = target.connect().await?;
            let digest = match wanted {
                ModuleArgument::Digest(digest) => digest,
                ModuleArgument::File(bytes) => upload(&connection, bytes, !output.json).await?.digest,
            };
            if many::is_prefix(&target.machine) {
                return rollout::activate(target, &digest, args.reuse, allowed, &args.rollout, output).await;
            }
            let activated = activate(&connection, &digest, args.reuse, allowed).await?;
            print_activated(&activated, output)
        }
        ModuleCommand::Rollback(args) => {
            args.way.check(output)?;
            if many::is_prefix(&target.machine) {
                return rollout::revert(target, args.from.as_deref(), &args.way, output).await;
            }
            if args.way.detach {
                return Err(Failure::usage("--detach is for many machines: use --machine 'PREFIX*'"));
            }
            let connection = target.connect().await?;
            let before = list(&connection).await?;
            print_rolled_back(&before, &rollback(&connection, &before, args).await?, output)
        }
        ModuleCommand::Rehearse(args) => {
            let bytes = read(&args.file)?;
            let connection = target.connect().await?;
            trial::rehearse(&connection, bytes, args, output).await
        }
        ModuleCommand::Remove(args) => remove::remove(target, args, output).await,
        ModuleCommand::Prune(args) => remove::prune(target, args, output).await,
        ModuleCommand::List => print_list(&list(&target.connect().await?).await?, &target.machine, output),
    }
}

/// A module as the command line names it: by the digest of an uploaded one, or by a file.
#[derive(Debug)]
pub enum ModuleArgument {
    Digest(String),
    File(Bytes),
}

impl ModuleArgument {
    /// Interprets the argument as a file if one with this name exists, otherwise as a digest.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        if Path::new(text).is_file() || files::is_stream(Path::new(text)) {
            return read(Path::new(text)).map(Self::File);
        }
        if (8..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self::Digest(text.to_lowercase()));
        }
        Err(Failure::usage(format!(
            "{text} is neither a file nor a digest of 8 to 64 digits (`telegraft module list` shows the digests)"
        )))
    }
}

/// Rolls back to the previously active module, after a confirmation if that loses data. The request names the module
/// that is active in `modules`, so that it is refused if another one has become active since.
async fn rollback(connection: &Connection, modules: &[ModuleInfo], args: &RollbackArgs) -> Result<RolledBack, Failure> {
    let active = modules.iter().find(|module| module.active);
    let name = active.map_or("the active module".to_owned(), |module| format!("{} {}", module.name, module.version));
    args.way.confirm("the data", &name)?;
    let from_digest = match (&args.from, active) {
        (Some(digest), _) => digest.clone(),
        (None, active) => active.map(|module| module.digest.clone()).unwrap_or_default(),
    };
    let allowed = args.way.losses.allow_data_loss.clone();
    roll_back(connection, &from_digest, args.way.discard_since_activation, allowed).await.map_err(|mut failure| {
        if failure.details.cause == Some(Cause::MigrationFailed) {
            failure.message.push_str(
                "\n  what to do: activate a corrected version. Or add --discard-since-activation, which restores the data \
                 from before the migration, and gives up all writes since then",
            );
        }
        failure
    })
}

/// Prints an uploaded module. People also get the command that activates it in `machines`.
fn print_uploaded(uploaded: &UploadedModule, machines: &str, output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&json!({
            "digest": uploaded.digest, "size": uploaded.size, "name": uploaded.name, "version": uploaded.version,
            "schema": uploaded.schema, "existed": uploaded.existed, "index": uploaded.index,
        }));
    }
    let what = if uploaded.existed { "was already uploaded" } else { "uploaded" };
    output.line(&format!("{} {} {what} ({} bytes)", uploaded.name, uploaded.version, format_count(uploaded.size)));
    output.line(&format!("digest {}", uploaded.digest));
    let flag = machine_flag(machines);
    output.line(&format!("activate it with: telegraft module activate {}{flag}", short_digest(&uploaded.digest)));
    Ok(())
}

fn print_activated(activated: &ActivatedModule, output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&json!({
            "index": activated.index, "module": activated.module.as_ref().map(info_json),
            "pending_work": pending_work::to_json(activated.pending_work.as_ref()),
        }));
    }
    pending_work::warn(activated.module.as_ref(), activated.pending_work.as_ref());
    let name =
        activated.module.as_ref().map(|module| format!("{} {}", module.name, module.version)).unwrap_or_default();
    output.line(&format!("{name} is active since log index {}", activated.index));
    Ok(())
}

/// Prints between which modules a rollback went, and what happened to the data. `before` lists the machine's modules
/// before the rollback, and supplies the name of the one that was left.
fn print_rolled_back(before: &[ModuleInfo], done: &RolledBack, output: Output) -> Result<(), Failure> {
    let from = before.iter().find(|module| module.digest == done.from_digest);
    if output.json {
        return output.json(&json!({
            "index": done.index, "module": done.module.as_ref().map(info_json), "from_digest": done.from_digest,
            "from": from.map(info_json), "data": done.data, "commands_lost": done.commands_lost,
            "pending_work": pending_work::to_json(done.pending_work.as_ref()),
        }));
    }
    pending_work::warn(done.module.as_ref(), done.pending_work.as_ref());
    let name = |module: Option<&ModuleInfo>| {
        module.map_or_else(
            || "a module".to_owned(),
            |module| format!("{} {} ({})", module.name, module.version, short_digest(&module.digest)),
        )
    };
    output.line(&format!("from {} to {}, at log index {}", name(from), name(done.module.as_ref()), done.index));
    output.line(&match done.data.as_str() {
        "unchanged" => "the data is unchanged".to_owned(),
        "downgraded" => {
            "the data was migrated back to the older schema; what the downgrade has dropped is lost".to_owned()
        }
        "kept-state" => format!(
            "the data was restored to the state kept at the activation; the effects of {} since then are lost",
            counted(done.commands_lost, "write")
        ),
        other => format!("the data: {other}; writes lost: {}", format_count(done.commands_lost)),
    });
    Ok(())
}

/// Prints a machine's modules as a table or as JSON. `machine` serves only the advice for an empty list.
fn print_list(modules: &[ModuleInfo], machine: &str, output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&json!({ "modules": modules.iter().map(info_json).collect::<Vec<_>>() }));
    }
    if modules.is_empty() {
        let flag = machine_flag(machine);
        output.line(&format!("no module has been uploaded; upload one with: telegraft module upload FILE{flag}"));
        return Ok(());
    }
    let mut table =
        output.table(&["digest", "name", "version", "schema", "bytes", "uploaded", "activated", "engine", "state"]);
    for module in modules {
        let state = match (module.active, module.reuse) {
            (true, true) => output.good("active, reuse"),
            (true, false) => output.good("active"),
            (false, _) => "".into(),
        };
        let activated =
            if module.activated_index == 0 { "never".to_owned() } else { module.activated_index.to_string() };
        table.add_row(vec![
            short_digest(&module.digest).into(),
            module.name.as_str().into(),
            module.version.as_str().into(),
            number_cell(module.schema),
            number_cell(format_count(module.size)),
            number_cell(module.uploaded_index),
            number_cell(activated),
            module.engine.as_str().into(),
            state,
        ]);
    }
    output.print_table(&table);
    Ok(())
}

/// Inspects a component's file, with the same checks as an upload.
fn inspect(file: &Path, output: Output) -> Result<(), Failure> {
    let bytes = read(file)?;
    // The compiled module is not needed afterwards.
    let (_cache, compiler) = temporary_compiler()?;
    // Compiling takes most of the time: minutes for an interpreter on a slow computer.
    let bar = author::spinner("compiling", output);
    let inspection = compiler.inspect(&bytes);
    bar.finish_and_clear();
    let inspection = inspection.map_err(|error| Failure::refused(format!("{}: {}", file.display(), chain(&error))))?;
    if output.json {
        let methods: Vec<Value> = inspection
            .methods
            .iter()
            .map(|method| {
                json!({
                    "name": method.name, "input": method.input, "output": method.output, "query": method.query,
                    "streams": method.stream.is_some(), "streams_requests": method.streams_requests,
                    "streams_replies": method.streams_replies, "linearizable": method.is_linearizable,
                })
            })
            .collect();
        return output.json(&json!({
            "digest": inspection.digest.to_string(), "size": inspection.size, "name": inspection.name, "version": inspection.version, "schema": inspection.schema,
            "world": inspection.contract.world(), "imports": inspection.imports, "exports": inspection.exports, "methods": methods,
        }));
    }
    let names = |list: &[String]| if list.is_empty() { "none".to_owned() } else { list.join(", ") };
    for (label, value) in [
        ("name", format!("{} {}", inspection.name, inspection.version)),
        ("schema", inspection.schema.to_string()),
        ("digest", inspection.digest.to_string()),
        ("size", format!("{} bytes", format_count(inspection.size))),
        ("world", inspection.contract.world()),
        ("imports", names(&inspection.imports)),
        ("exports", names(&inspection.exports)),
    ] {
        output.line(&format!("{label:<8} {value}"));
    }
    if inspection.methods.is_empty() {
        output.line("methods  none declared; call the module with --raw");
        return Ok(());
    }
    output.line("");
    let mut table = output.table(&["method", "request", "reply", "kind"]);
    for method in &inspection.methods {
        let kind = method_kind(method);
        table.add_row(vec![method.name.as_str(), method.input.as_str(), method.output.as_str(), kind.as_str()]);
    }
    output.print_table(&table);
    Ok(())
}

/// What a method does and what it streams, in a few words.
fn method_kind(method: &telegraft_wasm::Method) -> String {
    if method.stream.is_some() {
        return "subscription".to_owned();
    }
    let effect = match (method.query, method.is_linearizable) {
        (true, true) => "linearizable read",
        (true, false) => "read",
        (false, _) => "write",
    };
    let streams = match (method.streams_requests, method.streams_replies) {
        (true, true) => ", streams both ways",
        (true, false) => ", streams requests",
        (false, true) => ", streams replies",
        (false, false) => "",
    };
    format!("{effect}{streams}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activate_takes_a_file_or_a_digest() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), b"bytes").unwrap();
        assert!(
            matches!(ModuleArgument::parse(file.path().to_str().unwrap()), Ok(ModuleArgument::File(bytes)) if bytes == "bytes")
        );
        assert!(
            matches!(ModuleArgument::parse("BA7816BF"), Ok(ModuleArgument::Digest(digest)) if digest == "ba7816bf")
        );
        for text in ["ba7816b", "nowhere.wasm", "", "ba7816bx"] {
            assert_eq!(ModuleArgument::parse(text).unwrap_err().kind.exit_code(), 2, "{text}");
        }
    }
}
