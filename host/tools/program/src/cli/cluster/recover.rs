//! `telegraft cluster recover`: continues a cluster that has lost its majority, with one host that is left.

use clap::Args;
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    failure::Failure,
    output::{Output, number_cell},
};
use telegraft_ports::chain;
use telegraft_server::recovery::{SurvivingGroup, Survivor};

use crate::cli::{held_machines::HeldMachines, lifecycle::ask_to_confirm, serve::SettingArgs};

/// `telegraft cluster recover`
#[derive(Args, Debug)]
pub struct RecoverArgs {
    #[command(flatten)]
    settings: SettingArgs,
    /// Continue with the data of this host. This is the default, and the only source: for a backup, see
    /// `cluster init --from`
    #[arg(long)]
    from_survivors: bool,
    /// The data folder is a copy, and the original cluster continues: make a separate cluster that cannot disturb it
    #[arg(long, conflicts_with = "from_survivors")]
    copy: bool,
    /// Only show what this host has, and what would be done
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, conflicts_with = "dry_run")]
    yes: bool,
}

/// Shows what the stopped host has, and makes it the only member of its cluster after a confirmation.
///
/// # Errors
///
/// Fails without a confirmation, or if the data cannot be read or written.
pub fn recover(args: &RecoverArgs, output: Output) -> Result<(), Failure> {
    let failed = |error: anyhow::Error| Failure::refused(chain(&*error));
    let mut survivor = Survivor::inspect(args.settings.load()?.settings).map_err(failed)?;
    if !output.json {
        print(&survivor, output);
    }
    if !args.dry_run {
        let cluster = &survivor.cluster;
        let question = format!("This cannot be undone.\nType the cluster's name ({cluster})");
        if !args.yes && !ask_to_confirm(&question, cluster) {
            return Err(Failure::refused("nothing was changed: type the cluster's name, or give --yes".to_owned()));
        }
        survivor.recover(args.copy).map_err(failed)?;
    }
    if output.json {
        let result = as_json(&survivor, !args.dry_run);
        return output.json(&if args.dry_run { result } else { HeldMachines::All.add_to_json(result) });
    }
    if args.dry_run {
        return Ok(());
    }
    if args.copy {
        output.line("Done. Start this host with addresses of its own, and without `join` and `hosts`. Start no other copied folder.");
        output.line("note: all machines are held, also new ones: they send no calls and no webhooks. Leave them so while the original runs.");
    } else {
        output.line("Done. Start this host. On each other host, move the data folder away and keep it, and start the host with an \
                     empty one and --join: it joins as a new host. With managed certificates, `telegraft cluster invite` prints \
                     the token for that.");
        HeldMachines::All.print(output);
    }
    Ok(())
}

/// Prints what the surviving host has of each machine, and what a recovery from this host alone would lose.
fn print(survivor: &Survivor, output: Output) {
    let mut table = output.table(&["machine", "last term", "last entry", "state"]);
    for machine in &survivor.machines {
        let (term, index) =
            machine.last.map_or_else(Default::default, |(term, index)| (term.to_string(), index.to_string()));
        let state = match (&machine.trouble, machine.last) {
            (Some(why), _) => output.bad(why),
            (None, None) => output.bad("no data on this host"),
            (None, Some(_)) => output.good("ok"),
        };
        table.add_row(vec![Cell::new(&machine.name), number_cell(term), number_cell(index), state]);
    }
    output.print_table(&table);
    let ids: Vec<String> = survivor.lost_hosts.iter().map(u64::to_string).collect();
    output.line("");
    if let Some(why) = &survivor.directory.trouble {
        output.line(&format!("The cluster's directory, with its hosts, machines and tokens: {why}."));
        output.line(
            "Machines that were created since would be missing, and tokens that were revoked since would be valid.",
        );
        output.line("");
    }
    let removed = if ids.is_empty() { String::new() } else { format!(" These would be removed: {}.", ids.join(", ")) };
    output.line(&format!("Host {} would continue alone.{removed}", survivor.host_id));
    output.line(
        "Writes that only they have would be lost. If another host is left, compare: the higher last term is newer, and with \
         equal terms the higher last entry.",
    );
}

/// The surviving host's data for `--json`. `recovered` is false if the recovery was only described, not carried out.
fn as_json(survivor: &Survivor, recovered: bool) -> Value {
    let machine = |machine: &SurvivingGroup| {
        let (term, index) = machine.last.unzip();
        json!({ "machine": machine.name, "last_term": term, "last_index": index, "trouble": machine.trouble })
    };
    json!({
        "host_id": survivor.host_id, "cluster": survivor.cluster, "lost_hosts": survivor.lost_hosts,
        "machines": survivor.machines.iter().map(machine).collect::<Vec<_>>(), "recovered": recovered,
        "directory_trouble": survivor.directory.trouble,
    })
}
