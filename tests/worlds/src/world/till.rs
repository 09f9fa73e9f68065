//! The *till*: a machine that the operator hands from one customer to another, by renaming it. Each customer's prefix
//! has its own secret and its own settings.

use std::cell::Cell;

use anyhow::{Result, ensure};
use telegraft_client::Consistency;
use telegraft_proto::teller::{Done, Results, ResultsRequest, Setting, SettingRequest};

use super::{
    clients::connect,
    episode::Episode,
    hosts::ADMIN_TOKEN,
    operator::Operator,
    outside::{Outside, owner},
    shops::{CHARGE, totals},
};

const NAMES: [&str; 2] = ["alice/till", "bob/till"];

#[derive(Default)]
pub struct Till {
    /// The place of its name in [`NAMES`]; `None` until an episode needs it.
    name: Cell<Option<usize>>,
}

impl Till {
    /// Renames the machine while clients call both names.
    pub async fn hand_over(&self, episode: &Episode<'_>, operator: &Operator, outside: &Outside) -> Result<()> {
        let Episode { stage, hosts, cast, .. } = episode;
        let place = match self.name.get() {
            Some(place) => place,
            None => create(operator).await.map(|()| 0)?,
        };
        let from = NAMES[place];
        let to = NAMES[1 - place];
        outside.handover.set(Some((owner(from), owner(to))));
        let line = format!("machine rename {from} {to}");
        let renamed = async {
            call(episode, outside, from).await?;
            let _ = operator.at(cast.terminal, &line).await;
            for _ in 0..6 {
                call(episode, outside, if stage.one_in(4) { from } else { to }).await?;
                stage.pause(0..300).await;
            }
            anyhow::Ok(())
        };
        episode.during_fault(renamed).await??;
        let is_renamed = async || {
            if operator.groups().await?.contains_key(to) { Ok(()) } else { operator.run(&line).await.map(drop) }
        };
        stage.until("a machine cannot be renamed", is_renamed).await?;
        self.name.set(Some(1 - place));

        let client = connect(stage, &hosts.members(), ADMIN_TOKEN)?.machine(to);
        let has_ended = async || {
            let totals = totals(&client).await?;
            ensure!(totals.awaited == 0, "{totals:?}");
            Ok(client.read::<Results>("teller.v1.Teller/ListResults", &ResultsRequest::default()).await?.results)
        };
        let failed = stage.until("the till's calls do not end", has_ended).await?.into_iter().find(|one| one.code != 0);
        ensure!(failed.is_none(), "a call that both names may make has failed: {failed:?}");
        outside.handover.set(None);
        Ok(())
    }
}

async fn create(operator: &Operator) -> Result<()> {
    for owner in NAMES.map(owner) {
        operator.let_charge(owner).await?;
        operator.run(&format!("setting set owner={owner} --machine {owner}/*")).await?;
    }
    operator.run(&format!("machine create {} --module teller.wasm", NAMES[0])).await.map(drop)
}

/// Charges a card and reads the setting through some host, if the name has the machine there.
async fn call(episode: &Episode<'_>, outside: &Outside, name: &str) -> Result<()> {
    let host = episode.stage.pick(&episode.hosts.members());
    let client =
        connect(episode.stage, &[host], ADMIN_TOKEN)?.machine(name).with_consistency(Consistency::Linearizable);
    let charged = client.write::<Done>(CHARGE, &outside.charge(name)).await.map_err(|error| error.to_string());
    episode.stage.note(format_args!("a write to {name} at host {host}: {charged:?}"));
    let request = SettingRequest { name: "owner".to_owned() };
    if charged.is_ok()
        && let Ok(Setting { value }) = client.read("teller.v1.Teller/GetSetting", &request).await
    {
        ensure!(value.as_deref() == Some(owner(name)), "{name} has another name's setting: {value:?}");
    }
    Ok(())
}
