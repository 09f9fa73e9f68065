//! Whole-cluster tests of the calls that modules make (docs/modules/calls.md), with the module `teller` and an HTTP
//! server on loopback.

mod outdated;
mod parts;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use anyhow::{Context as _, Result, ensure};
use prost::Message;
use serde_json::Value;
use telegraft_proto::{
    teller::{
        BounceRequest, CreditReply, DepositRequest, Done, Ended, HttpCall, MachineCall, Results, ResultsRequest,
        Switches, Totals, TotalsRequest, TransferRequest,
    },
    v1::{
        CallList, CallState, ChangeCalls, Consistency, ListCalls, ReadCall, ReleaseCalls, WriteCall,
        calls_client::CallsClient,
    },
};
use telegraft_tests::{
    client::{decoded, write},
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
};
use tonic::{Code, transport::Channel};

/// A cluster whose machines run `teller`, and the host through which a test calls it.
struct Tellers {
    cluster: Cluster,
    host: u64,
}

impl Tellers {
    async fn start() -> Result<Self> {
        let mut cluster =
            Cluster::start_with(Plan { tables: "[destinations]\nloopback = true\n".to_owned(), ..Plan::default() })
                .await?;
        cluster.install(telegraft_modules::TELLER).await?;
        Ok(Self { cluster, host: 1 })
    }

    /// Runs a command. Its arguments are separated by spaces.
    async fn json(&self, line: &str) -> Result<Value> {
        let line = line.replace("FOLDER", &self.cluster.folder()?.display().to_string());
        at(self.cluster.client(self.host)?, &line.split(' ').chain(["--json"]).collect::<Vec<_>>()).await?.json()
    }

    /// Repeats a request of `main` until the machine's log has these words. Lines are limited for each second.
    async fn until_logged(&self, request: &HttpCall, words: &str) -> Result<()> {
        until(words, PATIENCE, async || {
            self.write("main", "Request", request).await?;
            let ran = at(self.cluster.client(self.host)?, &["logs"]).await?;
            ensure!(ran.stdout.contains(words), "{ran:?}");
            Ok(())
        })
        .await
    }

    async fn write(&self, machine: &str, method: &str, request: &impl Message) -> Result<Done> {
        let machine = machine.to_owned();
        let method = format!("teller.v1.Teller/{method}");
        let call = WriteCall { machine, method, payload: request.encode_to_vec().into(), ..WriteCall::default() };
        Ok(decoded(write(std::slice::from_ref(self.cluster.client(self.host)?), 0, call, PATIENCE).await?)?.message)
    }

    async fn read<T: Message + Default>(&self, machine: &str, method: &str, request: &impl Message) -> Result<T> {
        let machine = machine.to_owned();
        let method = format!("teller.v1.Teller/{method}");
        let payload = request.encode_to_vec().into();
        let call =
            ReadCall { machine, method, payload, consistency: Consistency::Linearizable.into(), ..ReadCall::default() };
        Ok(decoded(self.cluster.client(self.host)?.query(call, PATIENCE).await?)?.message)
    }

    async fn until_totals(&self, machine: &str, hold: impl Fn(&Totals) -> bool) -> Result<Totals> {
        until(&format!("the totals of {machine}"), PATIENCE, async || {
            let totals = self.read(machine, "GetTotals", &TotalsRequest {}).await?;
            ensure!(hold(&totals), "{totals:?}");
            Ok(totals)
        })
        .await
    }

    /// Waits for the result of a write's first call.
    async fn result(&self, machine: &str, done: Done) -> Result<Ended> {
        until("a result", PATIENCE, async || {
            let all: Results = self.read(machine, "ListResults", &ResultsRequest { after_index: done.index }).await?;
            all.results.into_iter().find(|result| result.call == done.first_call).context("there is none")
        })
        .await
    }

    /// Makes one call from `main`, and waits for its result.
    async fn ask(&self, method: &str, request: &impl Message) -> Result<Ended> {
        self.result("main", self.write("main", method, request).await?).await
    }

    fn calls(&self) -> Result<CallsClient<Channel>> {
        Ok(CallsClient::new(self.cluster.client(self.host)?.channel()))
    }

    async fn until_listed(&self, asked: ListCalls, holds: impl Fn(&CallList) -> bool) -> Result<CallList> {
        until("the list of calls", PATIENCE, async || {
            let list = self.calls()?.list(asked.clone()).await?.into_inner();
            ensure!(holds(&list), "{list:?}");
            Ok(list)
        })
        .await
    }

    /// Kills the leader of `main`, and continues through another host. Returns the killed one.
    async fn kill_leader(&mut self) -> Result<u64> {
        let leader = self.cluster.wait_for_leader().await?.id;
        self.cluster.kill(leader)?;
        self.host = leader % 3 + 1;
        Ok(leader)
    }
}

fn transfer(to: &str, count: u32) -> TransferRequest {
    TransferRequest { to: to.to_owned(), amount: 1, repeats: count - 1, ..TransferRequest::default() }
}

fn failed(ended: &Ended, code: Code, may_have_arrived: bool) -> Result<()> {
    ensure!((ended.code, ended.may_have_arrived) == (code as u32, may_have_arrived), "{ended:?}");
    Ok(())
}

async fn what_cannot_be_called_is_a_result(tellers: &Tellers) -> Result<()> {
    let reply = CreditReply::decode(tellers.ask("Transfer", &transfer("bank", 1)).await?.body)?;
    ensure!((reply.balance, &*reply.machine) == (1, "main"), "{reply:?}");
    let entry = tellers.json(&format!("machine explain {} --machine bank", reply.index)).await?;
    ensure!(entry["method"] == "teller.v1.Teller/Credit" && entry["caller"]["principal"] == "machine:main", "{entry}");
    failed(
        &tellers.ask("Transfer", &TransferRequest { reject: true, ..transfer("bank", 1) }).await?,
        Code::FailedPrecondition,
        false,
    )?;
    let done = tellers.write("main", "Transfer", &transfer("nobody", 1)).await?;
    let ended = tellers.result("main", done).await?;
    failed(&ended, Code::NotFound, false)?;
    let made = tellers.json(&format!("machine explain {}", done.index)).await?;
    ensure!(made["outputs"][0]["payload"]["message"]["amount"] == "1", "{made}");
    let handled = tellers.json(&format!("machine explain {}", ended.index)).await?;
    ensure!(handled["result"]["outcome"] == "it has failed with NOT_FOUND: there is no machine nobody", "{handled}");
    for method in ["teller.v1.Teller/Missing", "teller.v1.Teller/GetTotals"] {
        let call = MachineCall { machine: "bank".to_owned(), method: method.to_owned(), ..MachineCall::default() };
        failed(&tellers.ask("Call", &call).await?, Code::Unimplemented, false)?;
    }
    Ok(())
}

async fn transfers_survive_the_loss_of_a_leader(tellers: &mut Tellers) -> Result<()> {
    // Each host has one of these, so two are not on the sender's leader.
    let singles = ["one", "two", "three"];
    for name in singles {
        tellers.json(&format!("machine create {name} --from main --replicas 1")).await?;
        tellers.write("main", "Transfer", &transfer(name, 50)).await?;
    }
    tellers.write("main", "Transfer", &transfer("bank", 600)).await?;
    let killed = tellers.kill_leader().await?;
    for name in singles.into_iter().chain(["bank"]) {
        tellers.write("main", "Transfer", &transfer(name, 50)).await?;
    }
    tellers.until_totals("bank", |totals| totals.credits >= 651).await?;
    tellers.cluster.start_host(killed).await?;
    let sent = tellers.until_totals("main", |totals| totals.awaited == 0).await?;
    ensure!((sent.balance, sent.in_doubt, sent.repeated_results) == (-951, 0, 0), "{sent:?}");
    for (name, balance) in singles.map(|name| (name, 100)).into_iter().chain([("bank", 651)]) {
        tellers.until_totals(name, |totals| totals.balance == balance && totals.anomalies.is_empty()).await?;
    }
    Ok(())
}

async fn calls_follow_the_name(tellers: &Tellers) -> Result<()> {
    tellers.json("machine create other --from main").await?;
    tellers.write("main", "Transfer", &transfer("bank", 400)).await?;
    tellers.json("machine rename bank old").await?;
    let sent = tellers.until_totals("main", |totals| totals.awaited == 0).await?;
    // Those that came too late were refunded.
    tellers.until_totals("old", |totals| totals.balance + 300 == -sent.balance && sent.in_doubt == 0).await?;
    failed(&tellers.ask("Transfer", &transfer("bank", 1)).await?, Code::NotFound, false)?;
    tellers.json("machine rename other bank").await?;
    ensure!(CreditReply::decode(tellers.ask("Transfer", &transfer("bank", 1)).await?.body)?.balance == 1);
    tellers.json("machine drop bank --yes").await?;
    failed(&tellers.ask("Transfer", &transfer("bank", 1)).await?, Code::NotFound, false)
}

async fn a_restored_machine_is_held_and_repeats_nothing(tellers: &Tellers) -> Result<()> {
    tellers.json("machine create bank --from main").await?;
    tellers.json("backup FOLDER/old.tar --machine old").await?;
    tellers.json("restore FOLDER/old.tar --into first").await?;
    // This call is pending in the next backup, because its machine is held.
    let early = tellers.write("first", "Transfer", &transfer("bank", 1)).await?;
    tellers.json("backup FOLDER/first.tar --machine first").await?;
    tellers.json("restore FOLDER/first.tar --into second").await?;
    let late = tellers.write("second", "Transfer", &transfer("bank", 1)).await?;
    tellers.write("first", "Transfer", &transfer("bank", 1)).await?;
    for (machine, before, after) in [("first", 0, 2), ("second", 2, 3)] {
        let asked = ListCalls { machine: machine.to_owned(), ..ListCalls::default() };
        tellers.until_listed(asked, |list| list.held && list.pending == 2).await?;
        tellers.until_totals("bank", |totals| totals.credits == before).await?;
        ensure!(
            tellers.calls()?.release(ReleaseCalls { machine: machine.to_owned() }).await?.into_inner().changed == 2
        );
        tellers.until_totals(machine, |totals| totals.awaited == 0).await?;
        tellers.until_totals("bank", |totals| totals.credits == after).await?;
    }
    let repeated = tellers.result("second", early).await?;
    let new = tellers.result("second", late).await?;
    ensure!(repeated.code == 0 || repeated.may_have_arrived, "{repeated:?}");
    ensure!(CreditReply::decode(new.body)?.machine == "second");
    Ok(())
}

/// The successor of a dropped sender numbers its calls from 1 again, and the receiver must not take them for
/// repetitions.
async fn a_sender_is_renamed_and_dropped(tellers: &Tellers) -> Result<()> {
    let credit = async |from: &str| {
        let done = tellers.write(from, "Transfer", &transfer("till", 1)).await?;
        let reply = CreditReply::decode(tellers.result(from, done).await?.body)?;
        anyhow::Ok((reply.machine, reply.balance))
    };
    tellers.json("machine create till --from main").await?;
    tellers.json("machine create buyer --from main").await?;
    ensure!(credit("buyer").await? == ("buyer".to_owned(), 1));
    tellers.json("machine rename buyer payer").await?;
    ensure!(credit("payer").await? == ("payer".to_owned(), 2));

    tellers.json("backup FOLDER/payer.tar --machine payer").await?;
    tellers.json("restore FOLDER/payer.tar --into buyer").await?;
    tellers.write("buyer", "Transfer", &transfer("till", 5)).await?;
    tellers.json("machine drop buyer --yes").await?;
    tellers.json("machine create buyer --from main").await?;
    ensure!(credit("buyer").await? == ("buyer".to_owned(), 3), "the dropped machine's pending calls end with it");
    Ok(())
}

async fn a_loop_does_not_starve_clients(tellers: &Tellers) -> Result<()> {
    let bounce = BounceRequest { machines: vec!["main".to_owned(), "bank".to_owned()], count: 0, endless: true };
    let method = "teller.v1.Teller/Bounce".to_owned();
    let request = bounce.encode_to_vec().into();
    let loops = MachineCall { machine: "bank".to_owned(), method, request, repeats: 999, without_callback: true };
    tellers.write("main", "Call", &loops).await?;
    tellers.until_totals("main", |totals| totals.bounces > 0).await?;
    for _ in 0..10 {
        tellers.write("main", "Deposit", &DepositRequest { amount: 1 }).await?;
    }
    tellers.write("main", "Switch", &Switches { stop_bounces: true, ..Switches::default() }).await?;
    for machine in ["main", "bank"] {
        tellers
            .until_listed(ListCalls { machine: machine.to_owned(), ..ListCalls::default() }, |list| list.pending == 0)
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_call_each_other_once_and_in_order() -> Result<()> {
    let mut tellers = Tellers::start().await?;
    tellers.json("machine create bank --from main").await?;
    what_cannot_be_called_is_a_result(&tellers).await?;
    transfers_survive_the_loss_of_a_leader(&mut tellers).await?;
    calls_follow_the_name(&tellers).await?;
    a_restored_machine_is_held_and_repeats_nothing(&tellers).await?;
    a_sender_is_renamed_and_dropped(&tellers).await?;
    a_loop_does_not_starve_clients(&tellers).await?;
    tellers.cluster.wait_for_agreement().await?;
    tellers.cluster.passed()
}

/// The keys of the requests that a server has had, by their paths.
type Seen = BTreeMap<String, Vec<String>>;

/// Whether `/busy` has the status 503. Each new leader sends a waiting request at once, so counting them would not do.
static IS_BUSY: AtomicBool = AtomicBool::new(true);

/// Answers one request without a body. The first one of `/hang` gets no answer.
async fn serve(stream: TcpStream, seen: Arc<watch::Sender<Seen>>) -> Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let mut key = String::new();
    let path =
        lines.next_line().await?.and_then(|line| line.split(' ').nth(1).map(str::to_owned)).context("no request")?;
    while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
        key.extend(line.strip_prefix("idempotency-key: "));
    }
    let is_first = !seen.borrow().contains_key(&path);
    seen.send_modify(|seen| seen.entry(path.clone()).or_default().push(key));
    let status = match &*path {
        "/hang" if is_first => return Ok(lines.next_line().await.map(drop)?),
        "/busy" if IS_BUSY.load(Relaxed) => "503 Busy\r\nRetry-After: 3600",
        "/closed" => "503 Closed\r\nRetry-After: 7200",
        "/moved" => "302 Found\r\nLocation: /elsewhere",
        _ => "200 OK",
    };
    let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 4\r\n\r\npaid");
    Ok(lines.get_mut().write_all(response.as_bytes()).await?)
}

/// Starts a server. Returns its URL without a path, and what it sees.
async fn server() -> Result<(String, watch::Receiver<Seen>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let seen = Arc::new(watch::Sender::default());
    let served = (format!("http://{}", listener.local_addr()?), seen.subscribe());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, seen.clone()));
        }
    });
    Ok(served)
}

fn post(url: String) -> HttpCall {
    HttpCall { url, timeout_ms: 300_000, ..HttpCall::default() }
}

async fn operators_see_and_change_calls_that_wait(tellers: &mut Tellers, url: &str) -> Result<()> {
    // This host asks the leader for its attempts.
    tellers.host = tellers.cluster.wait_for_leader().await?.id % 3 + 1;
    let busy = tellers.write("main", "Request", &post(format!("{url}/busy"))).await?;
    // The port is taken, and nothing listens there.
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.bind("127.0.0.1:0".parse()?)?;
    let dead = format!("http://{}", socket.local_addr()?);
    failed(
        &tellers.ask("Request", &HttpCall { attempts: 2, first_pause_ms: 1, ..post(dead.clone()) }).await?,
        Code::Unavailable,
        false,
    )?;
    tellers.write("main", "Request", &HttpCall { repeats: 999, without_callback: true, ..post(dead.clone()) }).await?;
    let first = tellers.until_listed(ListCalls { limit: 2, ..ListCalls::default() }, |list| {
        list.pending == 1_001 && list.calls.iter().all(|listed| listed.failures > 0)
    });
    let first = first.await?;
    ensure!(
        first.calls[0].failure.contains("503, and a Retry-After of 3600 s") && first.calls[1].destination == dead,
        "{first:?}"
    );
    let rest = ListCalls {
        page_token: first.next_page_token,
        limit: 1_000,
        destination: dead.clone(),
        ..ListCalls::default()
    };
    tellers.until_listed(rest, |list| list.calls.len() == 999 && list.next_page_token.is_empty()).await?;
    let pending = |destination: &str| ChangeCalls {
        state: CallState::Pending.into(),
        destination: destination.to_owned(),
        ..ChangeCalls::default()
    };
    ensure!(tellers.calls()?.cancel(pending(&dead)).await?.into_inner().changed == 1_000);
    ensure!(
        tellers
            .calls()?
            .cancel(ChangeCalls::default())
            .await
            .is_err_and(|status| status.code() == Code::InvalidArgument)
    );

    tellers.write("main", "Switch", &Switches { fail_handlers: true, ..Switches::default() }).await?;
    ensure!(tellers.calls()?.retry(pending(url)).await?.into_inner().changed == 1);
    IS_BUSY.store(false, Relaxed);
    // A retry does not concern an attempt that is under way.
    until("the end of the pause", PATIENCE, async || {
        ensure!(tellers.calls()?.retry(pending(url)).await?.into_inner().changed == 0, "it is pending");
        Ok(())
    })
    .await?;
    let handling = ListCalls { state: CallState::Handling.into(), ..ListCalls::default() };
    tellers
        .until_listed(handling, |list| list.calls.iter().any(|listed| listed.failure.contains("asked to refuse")))
        .await?;
    tellers.write("main", "Switch", &Switches::default()).await?;
    ensure!(tellers.result("main", busy).await?.status == 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_is_sent_with_one_key_and_its_result_is_applied_once() -> Result<()> {
    let mut tellers = Tellers::start().await?;
    let (url, mut seen) = server().await?;
    let hanging = tellers.write("main", "Request", &post(format!("{url}/hang"))).await?;
    tokio::time::timeout(PATIENCE, seen.wait_for(|seen| seen.contains_key("/hang"))).await??;
    let retried = at(tellers.cluster.client(1)?, &["machine", "calls", "retry", "1"]).await?;
    ensure!(retried.stdout.contains("call 1 is in flight"), "{retried:?}");
    ensure!(tellers.write("main", "Request", &HttpCall { fail: true, ..post(format!("{url}/undone")) }).await.is_err());
    let done = tellers.write("main", "Request", &post(format!("{url}/pay"))).await?;
    let paid = tellers.result("main", done).await?;
    ensure!((paid.status, &*paid.body) == (200, b"paid"), "{paid:?}");
    ensure!(tellers.ask("Request", &post(format!("{url}/moved"))).await?.status == 302);

    let made = tellers.json(&format!("machine explain {}", done.index)).await?;
    ensure!(made["outputs"][0]["target"] == format!("POST {url}/pay"), "{made}");
    let handled = tellers.json(&format!("machine explain {}", paid.index)).await?;
    ensure!(handled["result"]["outcome"] == "the status 200" && handled["statement_count"] != 0, "{handled}");

    let killed = tellers.kill_leader().await?;
    ensure!(tellers.result("main", hanging).await?.status == 200);
    tellers.cluster.start_host(killed).await?;
    operators_see_and_change_calls_that_wait(&mut tellers, &url).await?;

    tellers
        .until_totals("main", |totals| (totals.awaited, totals.results, totals.repeated_results) == (0, 5, 0))
        .await?;
    let seen = seen.borrow().clone();
    ensure!(seen.keys().eq(["/busy", "/hang", "/moved", "/pay"]) && seen["/hang"].len() > 1, "{seen:?}");
    let has_one_key = |keys: &Vec<String>| keys.iter().all(|key| key.len() == 36 && *key == keys[0]);
    ensure!(seen.values().all(has_one_key) && seen.values().flatten().collect::<BTreeSet<_>>().len() == 4, "{seen:?}");

    let closed = HttpCall { give_up_after_ms: 3_600_000, ..post(format!("{url}/closed")) };
    tellers.until_logged(&closed, "Retry-After of 7200 s, which outlasts the time for attempts").await?;
    tellers.write("main", "Switch", &Switches { fail_handlers: true, ..Switches::default() }).await?;
    tellers.until_logged(&post(format!("{url}/pay")), " has failed for call ").await?;
    tellers.cluster.wait_for_agreement().await?;
    tellers.cluster.passed()
}
