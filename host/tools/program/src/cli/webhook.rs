//! `telegraft webhook`: HTTP endpoints that get the events of a machine, or of all machines of a prefix.

use std::{
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};

use clap::{Args, Subcommand, ValueEnum, builder::NonEmptyStringValueParser};
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    files,
    operation::Operation,
    output::{Output, counted, number_cell},
};
use telegraft_config::settings::{format_size, parse_duration, parse_size};
use telegraft_proto::{
    Selector,
    v1::{ListWebhooks, NewWebhook, RemoveWebhook, UpdateWebhook, Webhook, WebhookMachines},
};
use tonic::Status;

use super::many::is_prefix;

/// For how long a secret still signs after its rotation, in seconds, unless `--overlap` is given.
const OVERLAP_SECONDS_DEFAULT: u32 = 24 * 60 * 60;

/// `telegraft webhook`
#[derive(Subcommand, Debug)]
pub enum WebhookCommand {
    /// Have the cluster send the events of a machine, or of all present and future machines of a prefix, to a URL
    #[command(after_help = "\
Examples:
  telegraft webhook create search https://search.example.com/events --prefix changes/
  telegraft webhook create billing https://billing.example.com/in --machine orders --topic paid --secret-file billing.key
  telegraft webhook create mail https://mail.example.com/in --machine 'venue/*' --topic sold

The endpoint gets each event at least once, in order, as JSON in POST requests, and must answer with a status of 2xx \
(docs/clients/webhooks.md).")]
    Create(CreateArgs),
    /// List the webhooks with their positions, lags and errors; those of all machines, unless --machine is given
    List,
    /// Change a webhook's secret or its options; it continues at its position
    #[command(after_help = "\
Examples:
  telegraft webhook update billing --secret-file new.key --overlap 2h
  telegraft webhook update search --request-size 20KiB --oversized omit")]
    Update(UpdateArgs),
    /// Have a webhook try again now, also if the status 410 has stopped it
    Resume {
        /// The webhook's name
        name: String,
        /// Where it has stopped because events have left the window, continue without them
        #[arg(long)]
        skip_missed: bool,
    },
    /// Remove a webhook
    Remove {
        /// The webhook's name
        name: String,
    },
}

/// `telegraft webhook create`
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// A name that no other webhook of the cluster has
    name: String,
    /// The endpoint, with http:// or https://
    url: String,
    /// Send the events with this topic; may be given several times [default: all events]
    #[arg(long = "topic", value_name = "TOPIC")]
    topics: Vec<String>,
    /// Send the events whose topics begin with this; may be given several times
    #[arg(long = "prefix", value_name = "PREFIX", value_parser = NonEmptyStringValueParser::new())]
    prefixes: Vec<String>,
    /// Begin after this position [default: after the newest entry]
    #[arg(long, value_name = "POSITION")]
    after: Option<String>,
    #[command(flatten)]
    options: Options,
}

/// `telegraft webhook update`
#[derive(Args, Debug)]
#[command(mut_group("Options", |group| group.required(true)))]
pub struct UpdateArgs {
    /// The webhook's name
    name: String,
    #[command(flatten)]
    options: Options,
    /// For how long the former secret signs too [default: 24h]
    #[arg(long, value_name = "TIME", value_parser = overlap_seconds, requires = "secret_file")]
    overlap: Option<u32>,
}

/// What `create` sets, and `update` changes.
#[derive(Args, Debug)]
struct Options {
    /// File with a secret of 16 to 256 bytes, with which requests are signed; line breaks at its end are ignored.
    /// Libraries for Standard Webhooks expect whsec_ and base64
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Maximum size of a request with several events, up to 1MiB; with 1, each event is sent alone [at first: 256KiB]
    #[arg(long, value_name = "SIZE", value_parser = request_bytes)]
    request_size: Option<u32>,
    /// What to do if the endpoint refuses a single event for its size [at first: retry]
    #[arg(long, value_name = "ACTION")]
    oversized: Option<OversizedAction>,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum OversizedAction {
    /// Send it again until the endpoint accepts it; later events wait
    Retry,
    /// Send it without its payload
    Omit,
}

fn request_bytes(text: &str) -> Result<u32, String> {
    match parse_size(text)? {
        0 => Err("a size is at least 1, with which each event is sent alone".to_owned()),
        // The cluster has the maximum, and names it.
        bytes => Ok(u32::try_from(bytes).unwrap_or(u32::MAX)),
    }
}

fn overlap_seconds(text: &str) -> Result<u32, String> {
    u32::try_from(parse_duration(text)?.as_secs()).map_err(|_| format!("{text} is too long for an overlap"))
}

/// Runs a `webhook` command.
pub async fn run(target: &Target, command: &WebhookCommand, output: Output) -> Result<(), Failure> {
    let (webhook, message) = match command {
        WebhookCommand::List => return list(target, output).await,
        WebhookCommand::Create(args) => {
            let new = args.request(&target.machine)?;
            let connection = connect(target).await?;
            let has_options = new.request_bytes > 0 || new.omit_oversized;
            let operation = Operation::new("creating the webhook", "webhook list");
            let created = operation.wait(connection.webhooks().create(connection.request(new))).await;
            let created = created.map_err(|status| operation.failure(&status))?;
            let Webhook { name, machine, url, position, .. } = created.get_ref();
            let start =
                if position.is_empty() { "from now on".to_owned() } else { format!("after position {position}") };
            let held_note =
                if created.get_ref().held > 0 { ", but those of a held machine only after its release" } else { "" };
            let message = format!("the webhook {name} sends the events of {machine} {start} to {url}{held_note}");
            // A host of an earlier release ignores these options, and reports no request size.
            if has_options && created.get_ref().request_bytes == 0 {
                return Err(Failure::refused(format!(
                    "{message}, but without --request-size and --oversized, which the host's version does not have. Upgrade all \
                     hosts, and set them with `telegraft webhook update`"
                )));
            }
            (created.into_inner(), message)
        }
        WebhookCommand::Update(args) => update(target, args.request()?).await?,
        WebhookCommand::Resume { name, skip_missed } => {
            update(target, UpdateWebhook { name: name.clone(), skip_missed: *skip_missed, ..UpdateWebhook::default() })
                .await?
        }
        WebhookCommand::Remove { name } => {
            let connection = connect(target).await?;
            let operation = Operation::new("removing the webhook", "webhook list");
            let request = connection.request(RemoveWebhook { name: name.clone() });
            let removed = operation.wait(connection.webhooks().remove(request)).await;
            let removed = removed.map_err(|status| operation.failure(&status))?;
            let message = match &*removed.get_ref().position {
                "" => format!("the webhook {name} is removed"),
                position => format!("the webhook {name} is removed; its position was {position}"),
            };
            (removed.into_inner(), message)
        }
    };
    if output.json {
        return output.json(&to_json(&webhook));
    }
    output.line(&message);
    Ok(())
}

/// A connection whose calls name no machine if `--machine` is a prefix.
async fn connect(target: &Target) -> Result<Connection, Failure> {
    if is_prefix(&target.machine) {
        Connection::to_any(&target.hosts, target.timeout).await
    } else {
        target.connect().await
    }
}

/// Updates a webhook. Returns it, and a sentence about it for people.
async fn update(target: &Target, update: UpdateWebhook) -> Result<(Webhook, String), Failure> {
    let connection = connect(target).await?;
    let operation = Operation::new("updating the webhook", "webhook list");
    let webhook = operation.run(connection.webhooks().update(connection.request(update))).await?;
    let overlap = describe_overlap(&webhook).map(|overlap| format!("; {overlap}")).unwrap_or_default();
    let place = match &*webhook.position {
        "" => "at its position in each machine".to_owned(),
        position => format!("after position {position}"),
    };
    let message = format!("the webhook {} continues {place}{overlap}", webhook.name);
    Ok((webhook, message))
}

/// Describes the overlap of two secrets, while it lasts.
fn describe_overlap(webhook: &Webhook) -> Option<String> {
    let until = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_micros(webhook.old_secret_until_us));
    (webhook.old_secret_until_us > 0).then(|| format!("its former secret signs too until {until}"))
}

/// Describes the options for the size of requests. A host of an earlier release reports none.
fn describe_size_options(webhook: &Webhook) -> String {
    match (webhook.request_bytes, webhook.omit_oversized) {
        (0, _) => String::new(),
        (bytes, false) => format_size(bytes.into()),
        (bytes, true) => format!("{}, omit", format_size(bytes.into())),
    }
}

impl Options {
    /// The secret; empty if none is given.
    fn secret(&self) -> Result<Vec<u8>, Failure> {
        let Some(file) = &self.secret_file else { return Ok(Vec::new()) };
        let mut secret = files::read_bytes(file)?;
        // A secret may be binary. It is a text only if an editor has marked it as one.
        if [&b"\xef\xbb\xbf"[..], b"\xff\xfe", b"\xfe\xff"].iter().any(|mark| secret.starts_with(mark)) {
            let text = telegraft_ports::input::decode(&secret).ok().filter(|text| text.is_ascii());
            secret = text.map_or(secret, String::into_bytes);
        }
        while secret.pop_if(|last| b"\r\n".contains(last)).is_some() {}
        if secret.is_empty() {
            return Err(Failure::usage(format!("{} has no secret: it is empty", file.display())));
        }
        Ok(secret)
    }
}

impl CreateArgs {
    /// Builds the request that creates the webhook for `machine`. Fails if its secret cannot be read. A request size
    /// that is not given is sent as 0.
    fn request(&self, machine: &str) -> Result<NewWebhook, Failure> {
        Ok(NewWebhook {
            machine: machine.to_owned(),
            name: self.name.clone(),
            url: self.url.clone(),
            topics: self.topics.clone(),
            prefixes: self.prefixes.clone(),
            after: self.after.clone().unwrap_or_default(),
            secret: self.options.secret()?.into(),
            request_bytes: self.options.request_size.unwrap_or(0),
            omit_oversized: self.options.oversized == Some(OversizedAction::Omit),
        })
    }
}

impl UpdateArgs {
    /// Builds the request that changes the webhook. Fails if its new secret cannot be read. A request size that is not
    /// given is sent as 0.
    fn request(&self) -> Result<UpdateWebhook, Failure> {
        Ok(UpdateWebhook {
            name: self.name.clone(),
            secret: self.options.secret()?.into(),
            overlap_seconds: self.overlap.unwrap_or(OVERLAP_SECONDS_DEFAULT),
            request_bytes: self.options.request_size.unwrap_or(0),
            omit_oversized: self.options.oversized.map(|action| action == OversizedAction::Omit),
            skip_missed: false,
        })
    }
}

/// The webhooks of a machine, or those that get events of any machine of a prefix; all if `selector` is empty.
pub async fn list_for_selector(connection: &Connection, selector: &str) -> Result<Vec<Webhook>, Status> {
    let of_machine = if is_prefix(selector) { String::new() } else { selector.to_owned() };
    let mut webhooks =
        connection.webhooks().list(connection.request(ListWebhooks { of_machine })).await?.into_inner().webhooks;
    webhooks.retain(|Webhook { machine, .. }| selector.is_empty() || Selector(selector).overlaps(machine));
    Ok(webhooks)
}

/// Fetches and prints the webhooks of the machine or prefix that `target` names, as a table or as JSON.
async fn list(target: &Target, output: Output) -> Result<(), Failure> {
    let listed = list_for_selector(&connect(target).await?, &target.machine).await;
    let webhooks = listed.map_err(|status| Failure::from_read_status("the list was refused", &status))?;
    if output.json {
        return output.json(&json!({ "webhooks": webhooks.iter().map(to_json).collect::<Vec<_>>() }));
    }
    if webhooks.is_empty() {
        output.line("there are no webhooks");
        return Ok(());
    }
    print(&webhooks, output);
    Ok(())
}

/// Prints a table of webhooks, and what is wrong with them.
pub fn print(webhooks: &[Webhook], output: Output) {
    let mut table = output.table(&["webhook", "machine", "url", "topics", "size", "position", "lag", "state"]);
    for webhook in webhooks {
        let prefixes = webhook.prefixes.iter().map(|prefix| format!("{prefix}*"));
        let topics: Vec<String> = webhook.topics.iter().cloned().chain(prefixes).collect();
        table.add_row([
            Cell::new(&webhook.name),
            Cell::new(&webhook.machine),
            Cell::new(&webhook.url),
            Cell::new(if topics.is_empty() { "*".to_owned() } else { topics.join(", ") }),
            number_cell(describe_size_options(webhook)),
            number_cell(&webhook.position),
            number_cell(humantime::format_duration(Duration::from_secs(webhook.lag_us / 1_000_000))),
            match (webhook.stopped, webhook.failure.is_empty()) {
                (true, _) => output.bad("stopped"),
                (false, true) if webhook.held > 0 => output.bad("held"),
                (false, true) => output.good("ok"),
                (false, false) => output.bad("failing"),
            },
        ]);
    }
    output.print_table(&table);
    for webhook in webhooks {
        if let Some(overlap) = describe_overlap(webhook) {
            output.line(&format!("\n{}: {overlap}", webhook.name));
        }
    }
    for Webhook { name, held, .. } in webhooks.iter().filter(|webhook| webhook.held > 0) {
        let count = counted((*held).into(), "held machine");
        output.line(&format!("\n{name}: it sends nothing of {count} until a release: `telegraft status` says which"));
    }
    for Webhook { name, failure, machines, .. } in webhooks.iter().filter(|webhook| !webhook.failure.is_empty()) {
        output.line(&format!(
            "\n{name}: {}{failure}",
            machines.as_ref().map(describe_troubled_machines).unwrap_or_default()
        ));
    }
}

/// Says for which machines a prefix's webhook does not work, and introduces the failure of the first.
fn describe_troubled_machines(WebhookMachines { count, failing, stopped, troubled }: &WebhookMachines) -> String {
    let all = counted((*count).into(), "machine");
    let first = troubled.first().map_or("", String::as_str);
    let more = if troubled.len() as u64 == u64::from(*failing) + u64::from(*stopped) { "" } else { " and others" };
    format!(
        "of {all}, it fails for {failing} and has stopped for {stopped}: {}{more}\n  {first}: ",
        troubled.join(", ")
    )
}

/// A webhook for `--json`.
pub fn to_json(webhook: &Webhook) -> Value {
    let Webhook {
        name,
        machine,
        url,
        topics,
        prefixes,
        signed,
        position,
        lag_us,
        failure,
        stopped,
        request_bytes,
        omit_oversized,
        old_secret_until_us,
        machines,
        held,
    } = webhook;
    let machines = machines.as_ref().map(|WebhookMachines { count, failing, stopped, troubled }| {
        json!({ "count": count, "failing": failing, "stopped": stopped, "troubled": troubled })
    });
    json!({
        "name": name, "machine": machine, "url": url, "topics": topics, "prefixes": prefixes, "signed": signed,
        "position": position, "lag_us": lag_us, "failure": (!failure.is_empty()).then_some(failure),
        "stopped": stopped, "request_bytes": (*request_bytes > 0).then_some(request_bytes),
        "omit_oversized": omit_oversized, "old_secret_until_us": (*old_secret_until_us > 0).then_some(old_secret_until_us),
        "machines": machines, "held": held,
    })
}
