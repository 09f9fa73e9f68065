//! `telegraft webhook`: HTTP endpoints that get the events of a machine.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_proto::v1::{ListWebhooks, NewWebhook, RemoveWebhook, Webhook};

use super::{
    connect::Target,
    failure::Failure,
    files,
    operation::Operation,
    output::{Output, number},
};

/// `telegraft webhook`
#[derive(Subcommand, Debug)]
pub enum WebhookCommand {
    /// Have the cluster send a machine's events to a URL
    #[command(after_help = "\
Examples:
  telegraft webhook create search https://search.example.com/events --prefix changes/
  telegraft webhook create billing https://billing.example.com/in --machine orders --topic paid --secret-file billing.key

The endpoint gets each event at least once, in order, as JSON in POST requests, and must answer with a status of 2xx \
(docs/webhooks.md).")]
    Create(CreateArgs),
    /// List the webhooks with their positions, lags and errors; those of all machines, unless --machine is given
    List,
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
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<String>,
    /// Begin after this position [default: after the newest entry]
    #[arg(long, value_name = "POSITION")]
    after: Option<String>,
    /// File with a secret of 16 to 256 bytes, with which requests are signed; line breaks at its end are ignored
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
}

/// Runs a `webhook` command.
pub async fn run(target: &Target, command: &WebhookCommand, output: Output) -> Result<(), Failure> {
    let (webhook, told) = match command {
        WebhookCommand::List => return list(target, output).await,
        WebhookCommand::Create(args) => {
            let (new, connection) = (args.request(&target.machine)?, target.connect().await?);
            let operation = Operation::new("creating the webhook", "webhook list");
            let created = operation.wait(connection.webhooks().create(connection.request(new))).await;
            let created = created.map_err(|status| operation.failure(&status))?;
            let Webhook { name, machine, url, position, .. } = created.get_ref();
            let told = format!("the webhook {name} sends the events of {machine} after position {position} to {url}");
            (created.into_inner(), told)
        }
        WebhookCommand::Remove { name } => {
            let connection = target.connect().await?;
            let operation = Operation::new("removing the webhook", "webhook list");
            let request = connection.request(RemoveWebhook { name: name.clone() });
            let removed = operation.wait(connection.webhooks().remove(request)).await;
            let removed = removed.map_err(|status| operation.failure(&status))?;
            let told = format!("the webhook {name} is removed; its position was {}", removed.get_ref().position);
            (removed.into_inner(), told)
        }
    };
    if output.json {
        return output.json(&to_json(&webhook));
    }
    output.line(&told);
    Ok(())
}

impl CreateArgs {
    fn request(&self, machine: &str) -> Result<NewWebhook, Failure> {
        let mut secret = Vec::new();
        if let Some(file) = &self.secret_file {
            secret = files::bytes(file)?;
            // A secret may be binary. It is a text only if an editor has marked it as one.
            if [&b"\xef\xbb\xbf"[..], b"\xff\xfe", b"\xfe\xff"].iter().any(|mark| secret.starts_with(mark)) {
                let text = telegraft_ports::input::decode(&secret).ok().filter(|text| text.is_ascii());
                secret = text.map_or(secret, String::into_bytes);
            }
            while secret.pop_if(|last| b"\r\n".contains(last)).is_some() {}
            if secret.is_empty() {
                return Err(Failure::usage(format!("{} has no secret: it is empty", file.display())));
            }
        }
        Ok(NewWebhook {
            machine: machine.to_owned(),
            name: self.name.clone(),
            url: self.url.clone(),
            topics: self.topics.clone(),
            prefixes: self.prefixes.clone(),
            after: self.after.clone().unwrap_or_default(),
            secret: secret.into(),
        })
    }
}

async fn list(target: &Target, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let listed = connection.webhooks().list(connection.request(ListWebhooks {})).await;
    let mut webhooks =
        listed.map_err(|status| Failure::of_read("the list was refused", &status))?.into_inner().webhooks;
    webhooks.retain(|webhook| target.machine.is_empty() || webhook.machine == target.machine);
    if output.json {
        return output.json(&json!({ "webhooks": webhooks.iter().map(to_json).collect::<Vec<_>>() }));
    }
    if webhooks.is_empty() {
        output.line("there are no webhooks");
        return Ok(());
    }
    let mut table = output.table(&["webhook", "machine", "url", "topics", "position", "lag", "state"]);
    for webhook in &webhooks {
        let prefixes = webhook.prefixes.iter().map(|prefix| format!("{prefix}*"));
        let topics: Vec<String> = webhook.topics.iter().cloned().chain(prefixes).collect();
        table.add_row([
            Cell::new(&webhook.name),
            Cell::new(&webhook.machine),
            Cell::new(&webhook.url),
            Cell::new(if topics.is_empty() { "*".to_owned() } else { topics.join(", ") }),
            number(&webhook.position),
            number(humantime::format_duration(Duration::from_secs(webhook.lag_us / 1_000_000))),
            match (webhook.stopped, webhook.failure.is_empty()) {
                (true, _) => output.bad("stopped"),
                (false, true) => output.good("ok"),
                (false, false) => output.bad("failing"),
            },
        ]);
    }
    output.print_table(&table);
    for Webhook { name, failure, .. } in webhooks.iter().filter(|webhook| !webhook.failure.is_empty()) {
        output.line(&format!("\n{name}: {failure}"));
    }
    Ok(())
}

fn to_json(webhook: &Webhook) -> Value {
    let Webhook { name, machine, url, topics, prefixes, signed, position, lag_us, failure, stopped } = webhook;
    json!({
        "name": name, "machine": machine, "url": url, "topics": topics, "prefixes": prefixes, "signed": signed,
        "position": position, "lag_us": lag_us, "failure": (!failure.is_empty()).then_some(failure),
        "stopped": stopped,
    })
}
