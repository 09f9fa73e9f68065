//! `telegraft template`: what the machines of a prefix get (docs/operating/templates.md). A change sets the settings
//! and limits before the module, so that a machine which is created meanwhile never runs the new module without them.

use std::time::Duration;

use clap::{Args, Subcommand, value_parser};
use comfy_table::Cell;
use serde_json::{Map, Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    error_details::Reason,
    failure::Failure,
    machines,
    modules::{UPLOAD_TIMEOUT, upload},
    operation::Operation,
    output::{Output, counted, format_count, number_cell, short_digest},
};
use telegraft_directory::check_machines;
use telegraft_proto::{
    Selector,
    v1::{
        self, AwaitSettings, ChangePrefixSettings, ChangedTemplate, DropTemplate, GetPrefixSettings, Limits,
        ListTemplates, ModuleInfo, SetTemplate, StartRollout, Template, Webhook, rollout::State,
    },
};
use tonic::Code;

use super::{LIMITS, Setting as LimitValue};
use crate::cli::{
    lifecycle::replicas,
    losses::LossOptions,
    many::{MachineReport, Selection, is_prefix},
    module::ModuleArgument,
    rollout::{display, watch},
    rules::setting::setting,
    sql::printable,
    webhook,
};

/// Number of machines that are waited for at once.
const AT_ONCE: usize = 32;
/// Default time limit for each of them. It is long, because the machines of a large prefix get a change one after the
/// other.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// `telegraft template`
#[derive(Subcommand, Debug)]
pub enum TemplateCommand {
    /// Create the template of a prefix, or change some of its parts
    #[command(after_help = "\
Examples:
  telegraft template set 'venue/*' --module venue.wasm --limit database_bytes=1GiB --setting currency=EUR
  telegraft template set 'venue/*' --create-on-write --quota 5000
  telegraft webhook create mail https://mail.example.com/in --machine 'venue/*'

The machines that have the prefix now get the change too: limits and settings at once, and a module by a rollout.")]
    Set(Box<SetArgs>),
    /// Show a template, with the settings and the webhooks of its prefix
    Show(Prefix),
    /// List the templates
    List,
    /// Remove a template. Its machines stay as they are, and so do the prefix's settings and webhooks
    Drop(Prefix),
}

/// The machines of a template.
#[derive(Args, Debug)]
pub struct Prefix {
    /// The template's machines, like --machine
    #[arg(value_name = "PREFIX*")]
    prefix: Option<String>,
}

/// `telegraft template set`
#[derive(Args, Debug)]
pub struct SetArgs {
    #[command(flatten)]
    prefix: Prefix,
    /// The module: a file, or the digest of one that the cluster has
    #[arg(long, value_name = "FILE|DIGEST")]
    module: Option<String>,
    /// Keep one guest instance for many entries, as with `module activate --reuse`
    #[arg(long, requires = "module")]
    reuse: bool,
    /// Start the module's rollout, and do not wait for its end
    #[arg(long, requires = "module")]
    detach: bool,
    /// Give the module only to machines that are created from now on, and start no rollout
    #[arg(long, requires = "module", conflicts_with = "detach")]
    only_new: bool,
    #[command(flatten)]
    losses: LossOptions,
    /// Set a limit, as with `machine limits --set`; may be given several times
    #[arg(long = "limit", value_name = "NAME=VALUE")]
    limits: Vec<LimitValue>,
    /// No longer set a limit. Machines keep their values
    #[arg(long = "unset-limit", value_name = "NAME")]
    unset_limits: Vec<String>,
    /// Set a setting of the prefix; may be given several times
    #[arg(long = "setting", value_name = "NAME=VALUE", value_parser = setting)]
    settings: Vec<v1::Setting>,
    /// Remove a setting of the prefix
    #[arg(long = "unset-setting", value_name = "NAME")]
    unset_settings: Vec<String>,
    /// Let a write to a missing name create its machine, if the caller has the permission `create`
    #[arg(long, requires = "quota")]
    create_on_write: bool,
    /// Let writes create no more machines
    #[arg(long, conflicts_with_all = ["create_on_write", "quota"])]
    no_create_on_write: bool,
    /// Writes create machines only while the prefix has fewer than N
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    quota: Option<u32>,
    /// Number of replicas of the machines that writes create: 1, 3 or 5 [at first: 3]
    #[arg(long, value_name = "N", value_parser = replicas)]
    replicas: Option<u32>,
}

impl Prefix {
    /// The prefix, and a connection whose calls name no machine.
    async fn connect(&self, target: &Target) -> Result<(String, Connection), Failure> {
        let machines = self.prefix.as_deref().unwrap_or(&target.machine);
        if !is_prefix(machines) {
            return Err(Failure::usage("a template is for a prefix: write 'PREFIX*' in quotes, such as 'venue/*'"));
        }
        check_machines(machines).map_err(Failure::usage)?;
        Ok((machines.to_owned(), Connection::to_any(&target.hosts, target.timeout).await?))
    }
}

/// Runs a `template` command.
pub async fn run(target: &Target, command: &TemplateCommand, output: Output) -> Result<(), Failure> {
    match command {
        TemplateCommand::Set(args) => set(target, args, output).await,
        TemplateCommand::Show(prefix) => {
            let (machines, connection) = prefix.connect(target).await?;
            show(&connection, &machines, output).await
        }
        TemplateCommand::List => {
            let mut all = list(&Connection::to_any(&target.hosts, target.timeout).await?).await?;
            let wanted = Selector(&target.machine).stem();
            let is_for_prefix = is_prefix(&target.machine);
            // With --machine, this keeps the templates that apply to that machine, or to any machine of that prefix.
            all.retain(|one| {
                let prefix = Selector(&one.machines).stem();
                target.machine.is_empty() || wanted.starts_with(prefix) || (is_for_prefix && prefix.starts_with(wanted))
            });
            print_list(&all, output)
        }
        TemplateCommand::Drop(prefix) => {
            let (machines, connection) = prefix.connect(target).await?;
            let request = connection.request(DropTemplate { machines: machines.clone() });
            let operation = Operation::new("dropping the template", "template list");
            let dropped = operation.run(connection.templates().drop(request)).await?;
            let message = format!(
                "the template of {machines} is dropped. Its {} stay as they are, and so do the prefix's settings and webhooks",
                counted(dropped.machine_count.into(), "machine")
            );
            MachineReport::new(message, to_json(&dropped)).print(output)
        }
    }
}

async fn list(connection: &Connection) -> Result<Vec<Template>, Failure> {
    let listed = connection.templates().list(connection.request(ListTemplates {})).await;
    Ok(listed.map_err(|status| Failure::from_read_status("listing the templates", &status))?.into_inner().templates)
}

impl SetArgs {
    /// The request without its module.
    fn request(&self, machines: &str) -> Result<SetTemplate, Failure> {
        let mut limits = Limits::default();
        for LimitValue { limit, value } in &self.limits {
            if (limit.of)(&limits) != 0 {
                return Err(Failure::usage(format!("{} is set twice", limit.name)));
            }
            (limit.set)(&mut limits, *value);
        }
        Ok(SetTemplate {
            machines: machines.to_owned(),
            limits: Some(limits),
            unset_limits: self.unset_limits.clone(),
            quota: self.quota.or(self.no_create_on_write.then_some(0)),
            replicas: self.replicas.unwrap_or(0),
            reuse: self.reuse,
            module: String::new(),
        })
    }

    /// Refuses `--quota` if writes would not create machines, or if the machines that they create would have no module.
    async fn check_quota(&self, connection: &Connection, machines: &str) -> Result<(), Failure> {
        if self.quota.is_none() || (self.create_on_write && self.module.is_some()) {
            return Ok(());
        }
        let all = list(connection).await?;
        if !self.create_on_write && !all.iter().any(|one| one.machines == machines && one.quota > 0) {
            return Err(Failure::usage("--quota limits the machines that writes create: add --create-on-write"));
        }
        let gives_module =
            |one: &Template| one.module.is_some() && machines.starts_with(Selector(&one.machines).stem());
        if self.module.is_none() && !all.iter().any(gives_module) {
            return Err(Failure::usage("a machine that a write creates needs a module: add --module FILE"));
        }
        Ok(())
    }
}

/// Runs `telegraft template set`: uploads the module if it is a file, changes the prefix's settings, and then the
/// template. If existing machines are to get the module, it starts a rollout; otherwise it waits until they have
/// applied the change. These are separate requests, so a failure may leave the earlier ones done.
async fn set(target: &Target, args: &SetArgs, output: Output) -> Result<(), Failure> {
    let wanted = args.module.as_deref().map(ModuleArgument::parse).transpose()?;
    let allowed_losses = args.losses.names();
    if !allowed_losses.is_empty() && (wanted.is_none() || args.only_new) {
        return Err(Failure::usage("the --allow-… options are for a rollout: use --module, without --only-new"));
    }
    let (machines, connection) = args.prefix.connect(target).await?;
    let mut change = args.request(&machines)?;
    args.check_quota(&connection, &machines).await?;
    let digest = match wanted {
        None => None,
        Some(ModuleArgument::Digest(digest)) => Some(digest),
        Some(ModuleArgument::File(bytes)) => {
            Some(upload(&connection.to_machine(&machines), bytes, !output.json).await?.digest)
        }
    };
    // The template gets the module directly only if no existing machine is to get it. Otherwise a rollout changes the
    // template, once the module has succeeded on the first machines.
    if let Some(digest) = &digest
        && (args.only_new || is_known_to_be_empty(&connection, &machines).await?)
    {
        change.module.clone_from(digest);
    }
    let sets_module = !change.module.is_empty();
    let has_settings = !args.settings.is_empty() || !args.unset_settings.is_empty();
    if has_settings {
        let set = args.settings.clone();
        let unset = args.unset_settings.clone();
        let request = connection.request(ChangePrefixSettings { machines: machines.clone(), set, unset });
        Operation::repeatable("changing the settings").run(connection.settings().change_of_prefix(request)).await?;
    }
    let request = connection.request_within(change, UPLOAD_TIMEOUT);
    let changed = Operation::repeatable("setting the template").run(connection.templates().set(request)).await;
    let ChangedTemplate { template, machines: names, version } = changed.map_err(|failure| {
        if has_settings { failure.with_note("the prefix's settings were changed") } else { failure }
    })?;
    // The reply lists the machines that exist now. If a first one was created since the check above, it needs a rollout
    // too.
    let needs_rollout = !args.only_new && (!sets_module || !names.is_empty());
    match digest {
        Some(digest) if needs_rollout => {
            let start = StartRollout { machines, digest, reuse: args.reuse, allowed_losses, ..StartRollout::default() };
            roll_out(target, &connection, start, args.detach, output).await
        }
        _ => {
            wait_until_applied(
                Selection::from_names(connection, &machines, names),
                &template.unwrap_or_default(),
                version,
                output,
            )
            .await
        }
    }
}

/// Whether a prefix has no machines. False for a caller who may not list them.
async fn is_known_to_be_empty(connection: &Connection, prefix: &str) -> Result<bool, Failure> {
    match machines::freshest_list(connection, Selector(prefix).stem()).await {
        Err(failure) if failure.has_reason(Reason::Denied) => Ok(false),
        listed => Ok(listed?.is_empty()),
    }
}

/// Gives the template and its machines a module, and reports that.
async fn roll_out(
    target: &Target,
    connection: &Connection,
    start: StartRollout,
    detaches: bool,
    output: Output,
) -> Result<(), Failure> {
    let request = connection.request_within(start, UPLOAD_TIMEOUT);
    let started = Operation::repeatable("starting the rollout").run(connection.rollouts().start(request)).await;
    let started =
        started.map_err(|failure| failure.with_note("the template has the other changes, but not the module"))?;
    let rollout = if detaches { started } else { watch::wait_until_ended(target, started).await? };
    // This connects again, because the first host may have gone during the rollout. A failure is ignored, so that the
    // rollout is reported in any case, also to a caller who may not inspect templates.
    let all = async { list(&Connection::to_any(&target.hosts, target.timeout).await?).await }.await.unwrap_or_default();
    let template = all.iter().find(|one| one.machines == rollout.machines);
    if output.json {
        output.json(&json!({ "template": template.map(to_json), "rollout": display::summary_json(&rollout) }))?;
    } else {
        if let Some(template) = template {
            print(template, &all, output);
            output.line("");
        }
        display::print(&rollout, output)?;
    }
    if detaches || rollout.state() == State::Done { Ok(()) } else { Err(display::rollout_failure(&rollout)) }
}

/// Waits until machines have taken a change of their template, and reports that.
async fn wait_until_applied(
    selection: Selection,
    template: &Template,
    version: u64,
    output: Output,
) -> Result<(), Failure> {
    let wait = async |connection: Connection| {
        let request =
            connection.request_within(AwaitSettings { machine: connection.machine.clone(), version }, WAIT_TIMEOUT);
        match connection.settings().wait(request).await {
            Ok(_) => Ok(MachineReport::new("has the change", json!({ "gone": false }))),
            Err(status) if status.code() == Code::NotFound => {
                Ok(MachineReport::new("was dropped or renamed", json!({ "gone": true })))
            }
            Err(status) => Err(Failure::from_read_status("waiting for the change", &status)),
        }
    };
    let outcomes = selection.at_once(AT_ONCE).run_each("changing the machines", wait).await;
    if !output.json {
        print(template, &[], output);
    }
    outcomes.report_with(json!({ "template": to_json(template) }), output).map_err(|failure| {
        failure.with_note("the template has the change, and these machines take it as soon as they can")
    })
}

/// Prints the template of the prefix `machines`, with the prefix's settings and webhooks. Fails if exactly this prefix
/// has no template.
async fn show(connection: &Connection, machines: &str, output: Output) -> Result<(), Failure> {
    let request = connection.request(GetPrefixSettings { machines: machines.to_owned() });
    let settings = connection.settings().get_of_prefix(request).await;
    let settings =
        settings.map_err(|status| Failure::from_read_status("getting the template", &status))?.into_inner().settings;
    let all = list(connection).await?;
    let Some(template) = all.iter().find(|one| one.machines == machines) else {
        return Err(Failure::refused(format!("there is no template for {machines}: see `telegraft template list`")));
    };
    // Only a caller who may inspect the whole cluster sees webhooks.
    let webhooks: Option<Vec<Webhook>> = match webhook::list_for_selector(connection, machines).await {
        Ok(all) => Some(all.into_iter().filter(|one| is_prefix(&one.machine)).collect()),
        Err(status) if status.code() == Code::PermissionDenied => None,
        Err(status) => return Err(Failure::from_read_status("listing the webhooks", &status)),
    };
    if output.json {
        let mut shown = to_json(template);
        shown["creating_template"] = creating_template(machines, &all).map(|one| one.machines.as_str()).into();
        let object = |v1::Setting { name, value, source }| json!({ "name": name, "value": value, "source": source });
        shown["settings"] = settings.into_iter().map(object).collect();
        shown["webhooks"] = webhooks.map(|all| all.iter().map(webhook::to_json).collect::<Vec<_>>()).into();
        return output.json(&shown);
    }
    print(template, &all, output);
    for v1::Setting { name, value, source } in &settings {
        let source = if source == machines { String::new() } else { format!(" (from {source})") };
        output.line(&format!("setting    {name}={}{source}", printable(value)));
    }
    match webhooks.as_deref() {
        None => output.line("webhooks   not shown: that needs the permission `inspect` for the whole cluster"),
        Some([]) => {}
        Some(webhooks) => {
            output.line("");
            webhook::print(webhooks, output);
        }
    }
    Ok(())
}

/// A limit that a template sets.
struct TemplateLimit {
    name: &'static str,
    value: u64,
    /// The value for people.
    text: String,
}

fn limits_of(template: &Template) -> impl Iterator<Item = TemplateLimit> {
    let limits = template.limits.unwrap_or_default();
    let all = LIMITS.iter().map(move |limit| {
        let value = (limit.of)(&limits);
        TemplateLimit { name: limit.name, value, text: limit.format_value(value) }
    });
    all.filter(|limit| limit.value > 0)
}

fn module_label(template: &Template) -> String {
    let label =
        |ModuleInfo { name, version, digest, .. }: &ModuleInfo| format!("{name} {version} {}", short_digest(digest));
    template.module.as_ref().map_or_else(|| "none".to_owned(), label)
}

/// The template under whose quota writes create the machines of a prefix: the one with the longest prefix that covers
/// `machines` and has a quota.
fn creating_template<'t>(machines: &str, all: &'t [Template]) -> Option<&'t Template> {
    let creates = |one: &&Template| one.quota > 0 && machines.starts_with(Selector(&one.machines).stem());
    all.iter().filter(creates).max_by_key(|one| one.machines.len())
}

/// Prints a template. `known` may lack templates of shorter prefixes, which the caller may not inspect.
fn print(template: &Template, known: &[Template], output: Output) {
    let Template { machines, quota, replicas, machine_count, .. } = template;
    output.line(&format!("template   {machines}, with {}", counted((*machine_count).into(), "machine")));
    output.line(&format!("module     {}", module_label(template)));
    output.line(&match (quota, creating_template(machines, known)) {
        (0, Some(wider)) => format!("creation   by the first write, as the template of {} says", wider.machines),
        (0, None) => "creation   not by writes, unless the template of a shorter prefix says so".to_owned(),
        _ => {
            let quota = counted((*quota).into(), "machine");
            let replicas = counted((*replicas).into(), "replica");
            format!("creation   by the first write, up to {quota} with {replicas} each")
        }
    });
    limits_of(template).for_each(|limit| output.line(&format!("limit      {}={}", limit.name, limit.text)));
}

/// Prints templates as a table or as JSON. The cell of the quota is empty if writes create no machines.
fn print_list(all: &[Template], output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&json!({ "templates": all.iter().map(to_json).collect::<Vec<_>>() }));
    }
    if all.is_empty() {
        output.line("there are no templates");
        return Ok(());
    }
    let mut table = output.table(&["template", "module", "machines", "quota", "limits"]);
    for template in all {
        let limits: Vec<String> = limits_of(template).map(|limit| format!("{}={}", limit.name, limit.text)).collect();
        table.add_row([
            Cell::new(&template.machines),
            Cell::new(module_label(template)),
            number_cell(format_count(template.machine_count.into())),
            number_cell(if template.quota == 0 { String::new() } else { format_count(template.quota.into()) }),
            Cell::new(limits.join(" ")),
        ]);
    }
    output.print_table(&table);
    Ok(())
}

/// A template for `--json`. A quota of 0 means that writes create no machines, and becomes null.
fn to_json(template: &Template) -> Value {
    let Template { machines, module, quota, replicas, machine_count, .. } = template;
    let module = module.as_ref().map(|ModuleInfo { digest, name, version, schema, size, reuse, .. }| {
        json!({ "digest": digest, "name": name, "version": version, "schema": schema, "size": size, "reuse": reuse })
    });
    let limits: Map<_, _> = limits_of(template).map(|limit| (limit.name.to_owned(), json!(limit.value))).collect();
    json!({
        "machines": machines, "module": module, "limits": limits, "create_on_write": *quota > 0,
        "quota": (*quota > 0).then_some(quota), "replicas": replicas, "machine_count": machine_count,
    })
}
