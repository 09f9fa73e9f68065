//! A *landlord* drops a *flat*, whose name then gets another machine. That one must stay, however late or often the
//! drop comes.

use anyhow::{Context as _, Result, ensure};
use telegraft_client::{Client, Code, Consistency};
use telegraft_proto::teller::{Done, MachineCall, Results, ResultsRequest};
use tokio::time::sleep;

use super::{
    clients::connect,
    episode::Episode,
    hosts::{ADMIN_TOKEN, SKEW},
    operator::Operator,
};

const LANDLORD: &str = "landlord/first";
const COPY: &str = "landlord/copy";
const SECOND_COPY: &str = "landlord/second-copy";
const FLAT: &str = "flat/1";

struct Eviction<'a> {
    episode: &'a Episode<'a>,
    operator: &'a Operator,
    client: Client,
}

/// Plays the episode, and removes its machines.
pub async fn evict(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let client = connect(episode.stage, &episode.hosts.members(), ADMIN_TOKEN)?;
    let eviction = Eviction { episode, operator, client: client.with_consistency(Consistency::Linearizable) };
    operator.insist("role set evictor --permissions drop").await?;
    operator.insist("grant set --from-machine landlord/* --role evictor@flat/*").await?;
    eviction.create(LANDLORD, &format!("machine create {LANDLORD}")).await?;
    operator.insist(&format!("module activate teller.wasm --machine {LANDLORD}")).await?;
    let flat = eviction.create_flat().await?;
    // A drop spares a machine of which the sender's leader had not heard at the write.
    sleep(SKEW).await;
    if episode.stage.one_in(3) {
        eviction.by_copies(flat).await?;
    } else {
        eviction.by_original(flat).await?;
    }
    for name in [LANDLORD, COPY, SECOND_COPY, FLAT] {
        operator.until_gone(name, &format!("machine drop {name} --yes")).await?;
    }
    Ok(())
}

impl Eviction<'_> {
    /// The fault meets the drop, while the operator keeps trying to create the next flat.
    async fn by_original(&self, flat: u64) -> Result<()> {
        let Self { episode, operator, .. } = self;
        let work = async {
            let is_asked = self.ask(LANDLORD).await.is_ok();
            for _ in 0..4 {
                if operator.at(episode.cast.terminal, &format!("machine create {FLAT}")).await.is_ok() {
                    return (is_asked, true);
                }
                episode.stage.pause(0..300).await;
            }
            (is_asked, false)
        };
        let (is_asked, has_successor) = episode.during_fault(work).await?;
        if is_asked || has_successor {
            let code = self.result(LANDLORD).await?;
            let now = self.flat().await?;
            // Below feature level 14, a wrong clock makes the successor look older, and a repetition is in doubt.
            let is_doubted = code == Code::Aborted as u32 && now.is_some();
            ensure!(
                (code == Code::Ok as u32 || is_doubted) && now != Some(flat),
                "a permitted drop has left {now:?}, with the code {code}"
            );
            ensure!(now.is_some() || !has_successor, "a repeated drop has removed a newer machine");
        }
        Ok(())
    }

    /// A held copy asks for the drop. Its own copy inherits that, and it is itself released when the name has another
    /// machine.
    async fn by_copies(&self, flat: u64) -> Result<()> {
        let Self { episode, operator, .. } = self;
        operator.insist(&format!("backup landlord.tar --machine {LANDLORD}")).await?;
        self.create(COPY, &format!("restore landlord.tar --into {COPY}")).await?;
        episode.stage.until("a copy takes no write", async || self.ask(COPY).await).await?;
        operator.insist(&format!("backup landlord.tar --machine {COPY}")).await?;
        operator.replace(episode, SECOND_COPY, &format!("restore landlord.tar --into {SECOND_COPY}")).await?;
        self.release(SECOND_COPY).await?;
        ensure!(self.flat().await? == Some(flat), "a held or restored machine has dropped another");
        operator.until_gone(FLAT, &format!("machine drop {FLAT} --yes")).await?;
        let successor = self.create_flat().await?;
        self.release(COPY).await?;
        ensure!(self.flat().await? == Some(successor), "a late drop has removed a newer machine");
        Ok(())
    }

    async fn release(&self, copy: &str) -> Result<()> {
        self.operator.insist(&format!("machine calls release --machine {copy} --yes")).await?;
        let code = self.result(copy).await?;
        ensure!(code == Code::Aborted as u32, "an outdated drop of {copy} has ended with the code {code}");
        Ok(())
    }

    async fn ask(&self, sender: &str) -> Result<()> {
        let machine = FLAT.to_owned();
        let method = "telegraft.v1.Machines/Drop".to_owned();
        let call = MachineCall { machine, method, ..MachineCall::default() };
        self.client.machine(sender).write::<Done>("teller.v1.Teller/Call", &call).await?;
        Ok(())
    }

    /// Waits for the code of a machine's first result.
    async fn result(&self, sender: &str) -> Result<u32> {
        let client = self.client.machine(sender);
        let first = async || {
            let all = client.read::<Results>("teller.v1.Teller/ListResults", &ResultsRequest::default()).await?;
            all.results.first().map(|result| result.code).context("there is no result")
        };
        self.episode.stage.until("a drop does not end", first).await
    }

    async fn flat(&self) -> Result<Option<u64>> {
        Ok(self.operator.groups().await?.get(FLAT).copied())
    }

    async fn create_flat(&self) -> Result<u64> {
        self.create(FLAT, &format!("machine create {FLAT}")).await
    }

    /// Repeats a command until the name has a machine. Returns its group.
    async fn create(&self, name: &str, line: &str) -> Result<u64> {
        let created = async || {
            let ran = self.operator.run(line).await;
            self.operator.groups().await?.get(name).copied().with_context(|| format!("{ran:?}"))
        };
        self.episode.stage.until("a machine cannot be created", created).await
    }
}
