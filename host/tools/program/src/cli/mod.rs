//! The command line: commands and exit codes. Each command has a file, and related ones share a folder.

mod access;
mod backup;
mod call;
mod cluster;
mod default_machine;
mod dev;
mod events;
mod export;
mod held_machines;
mod help_groups;
mod import;
mod lifecycle;
mod losses;
mod machine;
mod machine_details;
mod manual;
mod many;
mod module;
mod monitor;
mod moves;
mod pending_upgrade;
mod project;
mod rollout;
mod rules;
mod serve;
mod shared_options;
mod sql;
mod sql_write;
mod uploaded_files;
mod webhook;

use std::{ffi::OsString, future::Future, process::ExitCode, time::Duration};

use clap::{
    ArgMatches, Args, CommandFactory, FromArgMatches as _, Parser, Subcommand, builder::NonEmptyStringValueParser,
};
use telegraft_cli_base::{
    cluster_options::{ClusterOptions, CommandCluster},
    connect::{Target, Timeout},
    failure::{Failure, FailureKind},
    output::Output,
    streams::{check_stdout, keep_stderr_for_json, stdout_error},
};
use telegraft_config::settings::parse_duration;
use telegraft_wasm::CompilerProcess;

use self::{
    access::{audit, certs, signer},
    cluster::repair,
    monitor::{debug, logs, status, top},
    rules::{destination, secret, setting},
};

const EXAMPLES: &str = "\
Examples:
  telegraft new my-app                             create an application: a module, a page, and one file for both
  telegraft dev                                    in its folder: run it, and show each edit
  telegraft deploy --host 10.0.0.1:7400            put it on a cluster
  telegraft dev --example chat                     run a cluster of three hosts on this computer
  telegraft status                                 show its hosts and which one leads
  telegraft call chat.v1.Chat/CreateUser '{\"name\": \"alice\"}'
  telegraft sql 'SELECT name FROM users'           read the machine's data; --schema lists its tables
  telegraft module activate kv.wasm                upload another module and switch to it
  telegraft machine limits --set fuel=500000000    change a limit, on every host
  telegraft module rehearse kv.wasm --last 1000    first replay the newest writes with it, on a copy
  telegraft machine create orders --module kv.wasm create another machine, with a module
  telegraft cluster transfer-leader --to 2         make host 2 the leader
  telegraft module new my-poll --language rust     create a folder with your own module
  telegraft serve --create ./admin                 run the first host of a real cluster, with TLS and access control
  telegraft --profile ./admin cluster invite       print a token for further hosts
  telegraft serve --join TOKEN                     run each of these
  telegraft config > host.toml                     print a host's configuration, as a start for your own file

Exit codes:
  0  success
  1  the cluster refused, the outcome is not known, a check failed, or the output is incomplete
  2  the command line, the input or the configuration is wrong
  3  no host can be reached, or the connection broke";

/// Replicated state machines from WebAssembly components
#[derive(Parser, Debug)]
#[command(name = "telegraft", version, about, after_help = EXAMPLES, max_term_width = 120)]
pub struct Cli {
    #[command(flatten)]
    shared: SharedOptions,
    #[command(subcommand)]
    command: Command,
}

// The options that many commands have in common. `shared_options` declares which command takes which.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Shared options")]
struct SharedOptions {
    #[command(flatten)]
    cluster: ClusterOptions,
    /// Name of the machine that the command is about; many commands also take 'PREFIX*' or '*' [default: main]
    #[arg(long, global = true, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    machine: Option<String>,
    /// Print JSON, for scripts
    #[arg(long, global = true)]
    json: bool,
    /// How long to wait for a reply [default: 5s; longer for sql, and where modules are uploaded, compiled or removed]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

impl SharedOptions {
    /// Checks the shared options. For a command that calls hosts, loads the files that they name, and returns the
    /// addresses to try. Other commands get none, and so work whatever cluster the shell is set up for.
    fn prepare(&self, program: &clap::Command, matches: &ArgMatches) -> Result<Vec<String>, Failure> {
        let scope = shared_options::check(program, matches)?;
        shared_options::check_single_machine(std::env::args_os())?;
        let (words, arguments) = shared_options::command_of(matches);
        // `deploy` applies the options itself, because the project's file has a say.
        if !scope.calls_cluster() || words == ["deploy"] {
            return Ok(Vec::new());
        }
        let listed = arguments.try_get_many::<String>("hosts").ok().flatten();
        let further_hosts = listed.into_iter().flatten().cloned().collect();
        self.cluster.apply(&CommandCluster { further_hosts, ..CommandCluster::default() })
    }
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run one host of a cluster
    Serve(Box<serve::ServeArgs>),
    /// Create an application: a module in TypeScript, a page in React, and the file that deploys both
    New(project::NewArgs),
    /// Run a whole cluster on this computer, for development
    Dev(dev::DevArgs),
    /// Build a project and have the cluster deploy it, roll it back, or show its revisions
    Deploy(project::DeployArgs),
    /// Show every host of the cluster: role, term, commit, applied, lag, module
    Status(status::StatusArgs),
    /// Show a live table of the hosts and machines: load, lag, sizes
    Top(top::TopArgs),
    /// Show what a machine's module logs, from all hosts
    Logs(logs::LogsArgs),
    /// Collect what is needed to look into a problem
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Create a cluster, invite and change its hosts, set its configuration, or rotate its CAs
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Repair a host whose data is damaged
    #[command(subcommand)]
    Host(repair::HostCommand),
    /// Create, build, test, rehearse, activate, roll back, list and remove modules
    #[command(subcommand)]
    Module(module::ModuleCommand),
    /// Watch, pause, resume and roll back the activation of a module on many machines
    #[command(subcommand, after_help = "`telegraft module activate FILE --machine 'PREFIX*'` starts a rollout.")]
    Rollout(rollout::RolloutCommand),
    /// Give the present and future machines of a prefix a module, limits and settings, and let writes create them
    #[command(subcommand)]
    Template(machine::template::TemplateCommand),
    /// Create, list and drop machines, take their snapshots, set their limits, show their history, and explain entries
    #[command(subcommand)]
    Machine(machine::MachineCommand),
    /// Write a backup of the whole cluster to a file, or of one machine or a prefix with --machine
    #[command(after_help = "\
Examples:
  telegraft backup cluster.tar
  telegraft backup cluster.tar.zst                       compressed, as the name says; also .gz
  telegraft backup --machine orders --compress gzip - | ssh backups 'cat > orders.tar.gz'
  telegraft backup --machine 'venue/*' venues.tar
  telegraft backup --survivor cluster.tar                without a majority; marked as possibly old
  telegraft backup verify cluster.tar
  telegraft backup inspect cluster.tar --machine orders
  telegraft backup list /mnt/backups/telegraft

The machines keep running. A backup has the data, modules, limits, settings, sessions and history of each, as of one index of its \
own log. That of the whole cluster also has its tokens, roles, grants, signers, templates, webhooks, default limits, \
destinations and encrypted secrets, if you have the permission `access`.")]
    Backup(backup::BackupArgs),
    /// Create machines from a backup, in this cluster or another one
    #[command(after_help = "\
Examples:
  telegraft restore orders.tar --into orders-copy
  telegraft restore cluster.tar --machine orders --into orders-copy
  telegraft restore cluster.tar --into main --replace    drops the data that `main` has now
  telegraft restore cluster.tar --all                    each machine that this cluster lacks
  telegraft restore /mnt/backups/telegraft --all --records    the same from scheduled backups, with tokens and webhooks
  ssh backups cat orders.tar.gz | telegraft restore - --into orders-copy
  telegraft restore /mnt/backups/telegraft/main --at 2026-01-31T14:05:00Z --into main-copy

A restored machine sends no calls and no webhooks until `telegraft machine calls release`. With --hold-alarms, its \
alarms wait for that too.")]
    Restore(backup::RestoreArgs),
    /// Write a machine as a SQLite file, or a table or a query as CSV or JSON Lines
    #[command(after_help = export::HELP)]
    Export(export::ExportArgs),
    /// Send a write through the log, with the gRPC method ClientRequest
    #[command(
        after_help = "Example:\n  telegraft request chat.v1.Chat/CreateUser '{\"name\": \"alice\"}' --client-id me --request-id 1"
    )]
    Request(call::RequestArgs),
    /// Run a read on one host, with the gRPC method ClientQuery
    #[command(
        after_help = "Example:\n  telegraft query chat.v1.Chat/GetChatUsers '{\"chatId\": \"…\"}' --consistency at-least:42"
    )]
    Query(call::QueryArgs),
    /// Call a method of the module's own service: a write, a read or a stream
    #[command(after_help = "Example:\n  telegraft call chat.v1.Chat/SendMessage @message.json --host 127.0.0.1:7410")]
    Call(call::CallArgs),
    /// Show a machine's events as they are committed
    Watch(events::WatchArgs),
    /// Read a machine's data with SQL, or repair it
    #[command(after_help = "\
Examples:
  telegraft sql --schema
  telegraft sql \"SELECT name FROM users ORDER BY name LIMIT 10\"
  telegraft sql --csv \"SELECT * FROM messages\" > messages.csv
  telegraft sql --json - < report.sql | jq '.rows[].name'
  telegraft sql --machine 'venue/*' \"SELECT count(*) FROM orders\"
  telegraft sql --at-index 5000 \"SELECT count(*) FROM messages\"
  telegraft sql --write --dry-run \"DELETE FROM messages WHERE id = 7\"

Without --write, the statement may use the SQL of a module's reads (docs/modules/sql.md), and changes nothing. It has 60 s, unless --timeout sets \
less. If a result has more than 100,000 rows or 16 MiB, the first ones are printed, and the exit code is 1.")]
    Sql(sql_write::SqlCommand),
    /// Create a machine from a SQLite file, or add rows from CSV or JSON Lines to a table
    #[command(after_help = "\
Examples:
  telegraft import app.db --dry-run                        names all that a module's SQL would not allow
  telegraft import app.db --machine shop --module shop.wasm
  telegraft import app.db --machine main --replace --leave-out posts_fts
  telegraft import orders.csv --machine shop             adds rows to the table `orders`; the same command resumes
  telegraft import sheet.csv --table orders --decimal comma --dates day-first
  gunzip -c log.jsonl.gz | telegraft import - --table events

docs/operating/import.md explains it.")]
    Import(Box<import::ImportArgs>),
    /// Send a machine's events to HTTP endpoints
    #[command(subcommand)]
    Webhook(webhook::WebhookCommand),
    /// Set and list the settings that modules read
    #[command(subcommand)]
    Setting(setting::SettingCommand),
    /// Choose the HTTP servers that modules may call
    #[command(subcommand)]
    Destination(destination::DestinationCommand),
    /// Set, list and remove the secrets that hosts add to modules' HTTP calls
    #[command(subcommand)]
    Secret(secret::SecretCommand),
    /// Create, renew and revoke certificates, for clusters that do not manage their own
    #[command(subcommand)]
    Certs(certs::CertsCommand),
    /// Create, list and revoke tokens
    #[command(subcommand)]
    Token(access::TokenCommand),
    /// Give roles to client certificates, and to machines that call others
    #[command(subcommand)]
    Grant(access::GrantCommand),
    /// List the roles, and define custom ones
    #[command(subcommand)]
    Role(access::RoleCommand),
    /// Make keys for signing modules, and choose those that the cluster accepts
    #[command(subcommand)]
    Signer(signer::SignerCommand),
    /// Show who the host takes you for, and your roles
    Whoami,
    /// Show who has changed modules, limits, machines, hosts and tokens
    #[command(after_help = "\
Examples:
  telegraft audit --last 200
  telegraft audit --after 0 --json > audit.jsonl       exports all records that are kept, one per line
  telegraft audit --after 4711 --json >> audit.jsonl   and later the new ones")]
    Audit(audit::AuditArgs),
    /// Print a host's effective configuration, in the format of its file
    Config(Box<serve::SettingArgs>),
    /// Put load on a cluster and report its throughput and latency
    Bench(Box<telegraft_bench::BenchArgs>),
    /// Print the script with which a shell completes commands and options
    Completions(manual::CompletionsArgs),
    /// Write this help as man pages
    ManPages(manual::ManPagesArgs),
    /// Compile a module for the process that has started this one
    #[command(name = CompilerProcess::ARGUMENT, hide = true)]
    CompileModule,
}

/// The parser of the command line, with the help of each command.
fn parser() -> clap::Command {
    shared_options::with_own_options_in_help(Cli::command())
}

/// Parses the command line and runs the command. `--version` prints `version`.
pub fn run(version: &'static str) -> ExitCode {
    let mut program = help_groups::with_grouped_help(parser().version(version));
    let parsed = program
        .try_get_matches_from_mut(std::env::args_os())
        .and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    let (Cli { shared, command }, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return exit_without_command(&error, asks_for_json(std::env::args_os())),
    };
    let output = Output::new(shared.json);
    if output.json {
        keep_stderr_for_json();
        telegraft_object_store::silence_retry_reports();
    }
    let hosts = match shared.prepare(&program, &matches) {
        Ok(hosts) => hosts,
        Err(failure) => return failure.report(output.json),
    };
    let SharedOptions { cluster: cluster_options, timeout, machine, .. } = shared;
    let timeout = Timeout(timeout);
    let machine = machine.unwrap_or_default();
    let target = &default_machine::apply_default(Target { hosts, timeout, machine }, &matches);
    let result = match &command {
        Command::Serve(args) => serve::serve(args),
        Command::Config(args) => serve::config(args, output),
        Command::Certs(command) => certs::run(command, output),
        Command::Dev(args) => block_on(dev::run(args, timeout, output)),
        Command::New(args) => project::new(args, output),
        Command::Deploy(args) => block_on(project::deploy(target, &cluster_options, args, output)),
        Command::Status(args) => block_on(status::run(target, args, output)),
        Command::Top(args) => block_on(top::run(target, args, output)),
        Command::Logs(args) => block_on(logs::run(target, args, output)),
        Command::Debug(command) => block_on(debug::run(target, command, output)),
        Command::Cluster(command) => block_on(cluster::run(target, command, output)),
        Command::Host(command) => block_on(repair::run(target, command, output)),
        Command::Module(command) => block_on(module::run(target, command, output)),
        Command::Rollout(command) => block_on(rollout::run(target, command, output)),
        Command::Template(command) => block_on(machine::template::run(target, command, output)),
        Command::Machine(command) => block_on(machine::run(target, command, output)),
        Command::Backup(args) => block_on(backup::backup(target, args, output)),
        Command::Restore(args) => block_on(backup::restore(target, args, output)),
        Command::Export(args) => block_on(export::run(target, args, output)),
        Command::Request(args) => block_on(call::request(target, args, output)),
        Command::Query(args) => block_on(call::query(target, args, output)),
        Command::Call(args) => block_on(call::call(target, args, output)),
        Command::Watch(args) => block_on(events::run(target, args, output)),
        Command::Sql(args) => block_on(sql_write::run(target, args, output)),
        Command::Import(args) => block_on(import::run(target, args, output)),
        Command::Token(command) => block_on(access::token(target, command, output)),
        Command::Grant(command) => block_on(access::grant(target, command, output)),
        Command::Role(command) => block_on(access::role(target, command, output)),
        Command::Signer(command) => block_on(signer::run(target, command, output)),
        Command::Webhook(command) => block_on(webhook::run(target, command, output)),
        Command::Setting(command) => block_on(setting::run(target, command, output)),
        Command::Destination(command) => block_on(destination::run(target, command, output)),
        Command::Secret(command) => block_on(secret::run(target, command, output)),
        Command::Whoami => block_on(access::whoami(target, output)),
        Command::Audit(args) => block_on(audit::run(target, args, output)),
        Command::Bench(args) => telegraft_bench::run(args, target, output),
        Command::Completions(args) => manual::completions(&parser(), args),
        Command::ManPages(args) => manual::man_pages(parser(), args, output),
        Command::CompileModule => return telegraft_wasm::compile_for_parent(),
    };
    let failed = result
        .err()
        .map(|failure| default_machine::name_machine_in_advice(failure, target, &matches).report(output.json));
    let incomplete = incomplete_output().map(|failure| failure.report(output.json));
    failed.or(incomplete).unwrap_or(ExitCode::SUCCESS)
}

/// The failure for output that could not be written completely, if that happened.
fn incomplete_output() -> Option<Failure> {
    stdout_error().map(|error| Failure::refused(format!("the output could not be written: {error}")))
}

/// Ends a process that has no command to run: prints the help, the version, or what is wrong with the command line.
fn exit_without_command(error: &clap::Error, as_json: bool) -> ExitCode {
    if !error.use_stderr() {
        // Help and version are not errors, and are printed as text even with `--json`.
        check_stdout(error.print());
        return incomplete_output().map_or(ExitCode::SUCCESS, |failure| failure.report(as_json));
    }
    if as_json {
        return usage_failure(error).report(true);
    }
    // If stderr is closed, only the exit code can report the error.
    let _ = error.print();
    ExitCode::from(FailureKind::Usage.exit_code())
}

/// Whether a command line has `--json`, even if it is invalid.
fn asks_for_json(mut arguments: impl Iterator<Item = OsString>) -> bool {
    arguments.by_ref().skip(1).take_while(|argument| argument != "--").any(|argument| argument == "--json")
}

/// Converts clap's error to a failure. clap offers its message only as rendered text, whose label is removed here,
/// because the messages of failures have none.
fn usage_failure(error: &clap::Error) -> Failure {
    let text = error.render().to_string();
    Failure::usage(text.strip_prefix("error: ").unwrap_or(&text).trim_end())
}

/// Runs a command on this thread. A client needs no more threads, and a child process is killed when the thread that
/// started it ends (see `PR_SET_PDEATHSIG`).
fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::refused(format!("cannot start the async runtime: {error}")))?;
    let result = runtime.block_on(command);
    // A read of standard input or a name lookup may still block. Abandon it.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::from_arg_matches(&parser().try_get_matches_from(line.split_whitespace())?)
    }

    #[test]
    fn the_command_line_is_consistent() {
        parser().debug_assert();
    }

    #[test]
    fn each_declaration_of_shared_options_names_a_command_once() {
        let program = parser();
        for declared in shared_options::declared_commands() {
            let command = declared.split(' ').try_fold(&program, |outer, word| outer.find_subcommand(word));
            assert!(command.is_some(), "{declared}");
            assert_eq!(shared_options::declared_commands().filter(|other| *other == declared).count(), 1, "{declared}");
        }
    }

    #[test]
    fn the_help_lists_each_command_that_people_type_once() {
        let help = help_groups::with_grouped_help(Cli::command()).render_help().to_string();
        let times = |name: &str| help.lines().filter(|line| line.starts_with(&format!("  {name} "))).count();
        let all = Cli::command();
        let others: Vec<_> =
            all.get_subcommands().map(clap::Command::get_name).filter(|name| times(name) != 1).collect();
        assert_eq!(others, ["completions", "man-pages", CompilerProcess::ARGUMENT], "{help}");
    }

    #[test]
    fn every_setting_is_a_flag_of_serve() {
        let command = Cli::command();
        let serve = command.find_subcommand("serve").unwrap();
        for key in telegraft_config::settings::KEYS {
            let flag = key.flag();
            let argument = serve.get_arguments().find(|argument| argument.get_long() == Some(flag.as_str()));
            let help = argument.unwrap_or_else(|| panic!("serve has no --{flag}")).get_help().unwrap().to_string();
            assert!(help.contains(&key.variable()), "{help}");
        }
    }

    #[test]
    fn a_wrong_command_line_is_reported_like_other_failures() {
        let failure = usage_failure(&parse("telegraft module rehearse m.wasm --last 0 --json").unwrap_err());
        assert_eq!(failure.kind.exit_code(), 2);
        let message = &failure.details.message;
        assert!(
            message.starts_with("invalid value '0' for '--last <N>'") && !message.contains('\u{1b}'),
            "{message:?}"
        );

        let asks = |line: &str| asks_for_json(line.split_whitespace().map(OsString::from));
        assert!(asks("telegraft --json no-such-command") && asks("telegraft call --color --json"));
        assert!(!asks("telegraft call m -- --json") && !asks("telegraft status"));
    }

    #[test]
    fn shared_options_may_be_anywhere() {
        let cli = parse("telegraft status --host a:1 --host b:2 --timeout 150ms --json").unwrap();
        assert_eq!(cli.shared.cluster.hosts_to_try, ["a:1", "b:2"]);
        assert_eq!(cli.shared.timeout, Some(Duration::from_millis(150)));
        assert!(cli.shared.json);
    }

    #[test]
    fn every_command_parses_with_shared_options() {
        // This also detects a command's argument with the name of a shared option.
        for line in [
            "serve --config h.toml --raft-tick 5ms",
            "dev --hosts 5 --module m.wasm --activate-reuse",
            "dev --module my-poll --watch",
            "module new my-poll --language rust",
            "module new my-poll --language javascript folder",
            "module build",
            "module build my-poll",
            "status --hosts a:1,b:2 --digest",
            "cluster transfer-leader",
            "cluster transfer-leader --to 2",
            "module upload m.wasm",
            "module activate 0123456789 --reuse",
            "module activate m.wasm --dry-run --reuse",
            "module rehearse m.wasm --last 100 --reuse",
            "module list",
            "module inspect m.wasm",
            "module rollback --discard-since-activation --yes",
            "module remove chat@1.0.0",
            "module prune",
            "module prune chat --keep 0 --rollbacks 2 --dry-run",
            "machine limits",
            "machine limits --set fuel=5 --set value_bytes=2MiB",
            "machine history --limit 3",
            "module test m.wasm --scenario s.toml --seeds 5 --first 7 --jobs 2",
            "module test m.wasm --scenario s.toml --seed 3",
            "request M {} --client-id me --request-id 3",
            "request M --raw 00ff",
            "query M {} --consistency at-least:3",
            "call M @- --consistency local",
            "config --hosts 1=a:1/a:2",
            "bench --own-cluster --module m.wasm --kill-leader",
            "bench --own-cluster --module m.wasm --stop-leader",
            "bench --own-cluster --module m.wasm --idle 5",
            "bench --hosts a:1,b:2 --clients 1",
            "bench ramp --own-cluster --module m.wasm --cluster-size 1,5 --rate 0,50",
            "bench etcd --module m.wasm --kv-module kv.wasm --rows 64,failover",
            CompilerProcess::ARGUMENT,
            "cluster init",
            "cluster init --name prod",
            "cluster init --from main.tar",
            "restore main.tar --into main --replace --yes",
            "cluster hosts",
            "cluster invite --expires 10m --out join.token",
            "cluster profile new.toml",
            "cluster recovery-file recovery.toml --new --name shop",
            "cluster rotate-ca --peers",
            "cluster drain 2",
            "cluster resume 2",
            "cluster remove 2",
            "cluster replace 2",
            "cluster balance",
            "machine create orders --replicas 5 --module m.wasm",
            "machine list ord",
            "machine rename orders invoices",
            "machine rename orders main --replace --yes",
            "machine rebuild orders",
            "machine resume orders --skip 7",
            "machine drop orders --yes",
            "machine snapshot",
            "machine snapshot orders",
            "call M {} --machine orders",
            "sql SELECT --consistency at-least:3",
            "sql --schema --csv",
            "sql -",
            "sql SELECT --at-index 7",
        ] {
            let cli = parse(&format!("telegraft {line} --json --timeout 1s --host a:1 --profile p.toml"))
                .unwrap_or_else(|e| panic!("{line}: {e}"));
            assert!(cli.shared.json, "{line}");
        }
    }

    #[test]
    fn bad_usage_is_exit_code_2_and_help_is_0() {
        for line in [
            "telegraft",
            "telegraft fly",
            "telegraft status --timeout soon",
            "telegraft request M {} --raw 00",
            "telegraft cluster transfer-leader --to 0",
            "telegraft machine limits --set fuel",
            "telegraft machine limits --set fule=5",
            "telegraft machine limits --set fuel=5MiB",
            "telegraft machine limits --set value_bytes=0",
            "telegraft dev --watch",
            "telegraft watch --after soon",
            "telegraft watch topic --method M",
            "telegraft module new my-poll",
            "telegraft module new my-poll --language cobol",
            "telegraft sql SELECT --schema",
            "telegraft sql SELECT --at-index 0",
            "telegraft sql SELECT --at-index 7 --consistency local",
        ] {
            let error = parse(line).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{line}: {error}");
        }
        assert_eq!(parse("telegraft --help").unwrap_err().exit_code(), 0);
    }
}
