//! Live reads, subscriptions that a module has checked again, and writes that name a check.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use serde_json::{Value, json};
use telegraft_client::{Client, LiveReads, Options};
use telegraft_proto::{
    beacon::{Done, Script, beacon_client::BeaconClient, step::Action},
    chat::*,
    v1::{self, LiveRead, LiveResults, events_client::EventsClient, live_result::Outcome},
};
use telegraft_tests::{
    chat::{self, Member},
    client::HostClient,
    cluster::{Cluster, Plan},
    command::shell,
    polling::{PATIENCE, until},
};
use tokio::time::timeout;
use tonic::{Code, Request, Status, Streaming};

use super::beacon::*;
use crate::access::closed::{ADMIN, Closed, with_token};

const ADMIT: &str = "beacon.v1.Beacon/Admit";

fn client_of(cluster: &Cluster) -> Result<Client> {
    Ok(Client::new(cluster.clients().iter().map(|host| host.address().to_string()), Options::default())?)
}

async fn say(client: &Client, member: &Member, content: &str) -> Result<()> {
    client.write::<SendMessageReply>(chat::SEND_MESSAGE, &chat::message(member, content)).await?;
    Ok(())
}

async fn changed(page: &mut LiveReads) -> Result<u64> {
    Ok(timeout(PATIENCE, page.next()).await.context("no result has changed")??)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_reads_advance_together_across_a_failover_and_end_for_a_removed_member() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let ada = chat::user_in_chat(cluster.clients(), "ada").await?;
    let stranger = chat::user_in_chat(cluster.clients(), "zed").await?;
    let bob =
        Member { user: chat::create_user(cluster.clients(), 0, "bob").await?.message.user_id, chat: ada.chat.clone() };
    chat::join(cluster.clients(), 0, &bob).await?;
    let writer = client_of(&cluster)?;
    let reader = client_of(&cluster)?;
    let leader = cluster.wait_for_leader().await?.id;
    reader.prefer(&cluster.client(leader)?.address().to_string());
    let mut page = reader.live();
    let user_id = bob.user.clone();
    let chat_id = bob.chat.clone();
    let asked = GetChatMessagesRequest { user_id: user_id.clone(), chat_id: chat_id.clone(), ..Default::default() };
    let messages = page.add::<GetMessagesReply>("chat.v1.Chat/GetChatMessages", &asked);
    let mut index = changed(&mut page).await?;

    let runs = metric(&cluster, leader, "telegraft_live_runs_total").await?;
    say(&writer, &stranger, "elsewhere").await?;
    say(&writer, &ada, "first").await?;
    changed(&mut page).await?;
    ensure!(page.get(&messages).context("no result")??.messages[0].content == "first");
    until_metric(&cluster, leader, "telegraft_live_runs_total", runs + 1).await?;
    ensure!(metric(&cluster, leader, "telegraft_live_delay_seconds_count").await? >= 2);

    let chats = page
        .add::<ChatList>("chat.v1.Chat/GetChats", &GetChatsRequest { user_id: user_id.clone(), ..Default::default() });
    let writing = async {
        for _ in 1..20 {
            say(&writer, &ada, "more").await?;
        }
        anyhow::Ok(())
    };
    let reading = async {
        loop {
            let before = std::mem::replace(&mut index, changed(&mut page).await?);
            let count = page.get(&messages).context("no result")??.messages.len();
            let unread = page.get(&chats).context("no result")??.chats[0].unread as usize;
            ensure!(
                index >= before && unread == count,
                "{count} messages, of which {unread} are unread, at {index} after {before}"
            );
            if cluster.live().len() == 3 {
                cluster.kill(leader)?;
            } else if count == 20 {
                return Ok(());
            }
        }
    };
    tokio::try_join!(writing, reading)?;

    say(&reader, &stranger, "changes no result").await?;
    let written = reader.index();
    ensure!(page.catch_up().await? >= written);
    let removal = RemoveMemberRequest { user_id: ada.user.clone(), chat_id, member_id: user_id, ..Default::default() };
    writer.write::<telegraft_proto::chat::Done>("chat.v1.Chat/RemoveMember", &removal).await?;
    changed(&mut page).await?;
    ensure!(page.get(&messages).context("no result")?.is_err_and(|error| error.code == Code::PermissionDenied));
    chat::join(cluster.clients(), 0, &bob).await?;
    changed(&mut page).await?;
    ensure!(page.get(&messages).context("no result")??.messages.len() == 20);
    drop(page);
    for id in cluster.live() {
        until_metric(&cluster, id, "telegraft_live_reads", 0).await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_is_live_and_finds_older_messages_but_not_those_of_other_chats() -> Result<()> {
    let mut cluster = Cluster::start_with(one_host("")).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let ada = chat::user_in_chat(cluster.clients(), "ada").await?;
    let zed = chat::user_in_chat(cluster.clients(), "zed").await?;
    let client = client_of(&cluster)?;
    say(&client, &ada, "Meet me at the Café").await?;
    say(&client, &zed, "a secret cafe").await?;
    let mut page = client.live();
    let asked = FindMessagesRequest { user_id: ada.user.clone(), text: "CAF".into(), ..Default::default() };
    let found = page.add::<FindMessagesReply>("chat.v1.Chat/FindMessages", &asked);
    page.catch_up().await?;
    ensure!(page.get(&found).context("no result")?.is_err_and(|error| error.code == Code::FailedPrecondition));
    client.write::<telegraft_proto::chat::Done>("chat.v1.Chat/SetSearch", &SetSearchRequest { indexed: true }).await?;
    say(&client, &ada, "cafeteria").await?;
    let snippets = loop {
        changed(&mut page).await?;
        let snippets: Vec<String> =
            page.get(&found).context("no result")??.messages.iter().map(|one| one.snippet.join("|")).collect();
        if snippets.len() > 1 {
            break snippets;
        }
    };
    ensure!(snippets == ["|cafeteria|", "Meet me at the |Café|"], "{snippets:?}");

    // The command ends at the first result that it cannot print.
    let request = json!({"userId": ada.user, "text": "tea"});
    let send =
        format!("telegraft call SendMessage '{}'", json!({"userId": ada.user, "chatId": ada.chat, "content": "tea"}));
    let line = format!(
        "telegraft call --live --json FindMessages '{request}' | {{ head -n 1; {send} >&2; head -n 1; exec <&-; {send} >&2; }}"
    );
    let ran = shell(cluster.client(1)?, &cluster.folder()?, &line).await?;
    let count =
        |line: &str| Ok(serde_json::from_str::<Value>(line)?["reply"]["messages"].as_array().map_or(0, Vec::len));
    ensure!(ran.stdout.lines().map(count).collect::<Result<Vec<_>>>()? == [0, 1], "{ran:?}");

    let found = "SELECT entry FROM text_search(messages_text, 'tea')";
    let line = format!(
        "telegraft sql --write \"DELETE FROM messages WHERE entry = ({found})\" >&2 && telegraft export - --query \"{found}\""
    );
    let ran = shell(cluster.client(1)?, &cluster.folder()?, &line).await?;
    ensure!(ran.code == 0 && ran.stdout.lines().filter(|line| line.contains(char::is_numeric)).count() == 1, "{ran:?}");
    cluster.passed()
}

fn admitting(key: &str) -> LiveRead {
    LiveRead { method: ADMIT.into(), payload: script([send(key, "")]).encode_to_vec().into(), ..LiveRead::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_reads_need_a_permission_pass_through_other_hosts_and_end_with_their_token() -> Result<()> {
    let closed = Closed::start(3, "", &[]).await?;
    fs::write(closed.file("beacon.wasm"), telegraft_modules::BEACON)?;
    closed.json(1, ADMIN, "machine create far --replicas 1 --module FOLDER/beacon.wasm").await?;
    let reader = closed.token("reader --role read@far").await?;
    let other = closed.token("other --role read@main").await?;
    let asked = |reads: Vec<LiveRead>| v1::LiveReads { machine: "far".into(), reads, ..Default::default() };
    let open = async |id: u64, token: &str, asked: v1::LiveReads| -> Result<Result<Streaming<LiveResults>, Status>> {
        Ok(EventsClient::new(closed.cluster.client(id)?.channel())
            .live(with_token(token, asked)?)
            .await
            .map(|reply| reply.into_inner()))
    };
    let mut streams = Vec::new();
    for id in 1..=3 {
        let both = asked(vec![admitting("a"), admitting("b")]);
        let mut stream = until("the token", PATIENCE, async || Ok(open(id, &reader, both.clone()).await??)).await?;
        let first = next(&mut stream).await?;
        ensure!(first.results.len() == 2 && !first.origin.is_empty(), "{first:?}");
        let known = LiveRead { digest: first.results[0].digest.clone(), ..admitting("a") };
        let again = v1::LiveReads { min_index: first.index, origin: first.origin, ..asked(vec![known]) };
        ensure!(next(&mut open(id, &reader, again.clone()).await??).await?.results.is_empty());
        refused(
            open(id, &reader, v1::LiveReads { min_index: 1 << 40, ..again.clone() }).await?,
            Code::OutOfRange,
            "POSITION_AHEAD",
        )?;
        refused(
            open(id, &reader, v1::LiveReads { origin: "other".into(), ..again }).await?,
            Code::OutOfRange,
            "OTHER_ORIGIN",
        )?;
        refused(open(id, &other, both.clone()).await?, Code::PermissionDenied, "DENIED")?;
        refused(open(id, "", both).await?, Code::Unauthenticated, "UNAUTHENTICATED")?;
        streams.push(stream);
    }
    let named = |method: &str| vec![LiveRead { method: method.into(), ..LiveRead::default() }];
    for wrong in [Vec::new(), vec![admitting("a"); 257], named(RUN), named(LISTEN), named("nothing")] {
        refused(open(1, &reader, asked(wrong)).await?, Code::InvalidArgument, "BAD_CALL")?;
    }
    closed.json(1, ADMIN, r#"call Run {"steps":[{"follow":{"key":"b","other":"forbidden"}}]} --machine far"#).await?;
    for stream in &mut streams {
        let results = loop {
            let results = next(stream).await?.results;
            if !results.is_empty() {
                break results;
            }
        };
        let is_denied = matches!(&results[0].outcome, Some(Outcome::Failure(failure)) if failure.code == Code::PermissionDenied as i32);
        ensure!(results.len() == 1 && results[0].read == 1 && is_denied, "{results:?}");
    }
    closed.json(1, ADMIN, "token revoke reader").await?;
    for stream in streams {
        because(&rest(stream).await?.1, Code::Unauthenticated, "UNAUTHENTICATED")?;
    }
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_loses_its_subscription_and_its_writes_stay_out_of_the_log() -> Result<()> {
    let mut cluster = start(Plan::default()).await?;
    let (_, removed) = listen(cluster.client(1)?, "", listening("bob", "")).await?;
    let (begins, mut staying) = listen(cluster.client(2)?, "", listening("ada", "")).await?;
    write(&cluster, ["ada", "bob"].map(|key| Action::Follow(link(key, "team")))).await?;
    let checked = async |id: u64, script: Script| -> Result<Result<Done, Status>> {
        Ok(BeaconClient::new(cluster.client(id)?.channel()).run_checked(script).await.map(|reply| reply.into_inner()))
    };
    checked(3, script([send("bob", "allowed")])).await??;
    let ban = Action::Follow(link("bob", "forbidden"));
    write(&cluster, [send("team", "before"), ban, Action::Recheck("team".into()), send("team", "after")]).await?;
    let (signals, end) = rest(removed).await?;
    ensure!(signals.iter().map(|signal| &signal.text).eq(["allowed", "before"]), "{signals:?}");
    because(&end, Code::PermissionDenied, "REJECTED")?;
    ensure!([next(&mut staying).await?.text, next(&mut staying).await?.text] == ["before", "after"]);
    let across = watch(cluster.client(2)?, of_method("ada", begins)).await;
    let told = refused(across, Code::OutOfRange, "POSITION_TOO_OLD")?;
    let (_, mut resumed) = listen(cluster.client(3)?, "", listening("ada", &told["oldest"])).await?;
    ensure!(next(&mut resumed).await?.text == "after");

    let mut refusals = Vec::new();
    for id in 1..=3 {
        // A replica that is behind lets the write pass, which then decides.
        let read = v1::ReadCall {
            method: ADMIT.into(),
            consistency: v1::Consistency::Linearizable.into(),
            ..Default::default()
        };
        cluster.client(id)?.query(read, PATIENCE).await?;
        refusals.push(checked(id, script([send("ada", "not applied"), send("bob", "")])).await?);
    }
    refusals.into_iter().try_for_each(|refusal| refused(refusal, Code::PermissionDenied, "CHECK_FAILED").map(drop))?;
    write(&cluster, [Action::Unfollow(link("bob", "forbidden"))]).await?;
    checked(2, script([send("ada", "applied"), send("bob", "")])).await??;
    ensure!(next(&mut staying).await?.text == "applied");
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_gets_the_first_reply_although_its_write_has_made_the_check_fail() -> Result<()> {
    let cluster = start(one_host("")).await?;
    let attempt = async |request_id: &str, text: &str| -> Result<Result<Done, Status>> {
        let mut request = Request::new(script([send("bob", text), Action::Follow(link("bob", "forbidden"))]));
        request.metadata_mut().insert("telegraft-client-id", "app".parse()?);
        request.metadata_mut().insert("telegraft-request-id", request_id.parse()?);
        Ok(BeaconClient::new(cluster.client(1)?.channel()).run_checked(request).await.map(|reply| reply.into_inner()))
    };
    let first = attempt("1", "leaving").await??;
    // After this read, each check sees the write.
    let read =
        v1::ReadCall { method: ADMIT.into(), consistency: v1::Consistency::Linearizable.into(), ..Default::default() };
    cluster.client(1)?.query(read, PATIENCE).await?;
    let retried = attempt("1", "leaving").await??;
    ensure!(retried == first, "{retried:?} is not {first:?}");
    for (request_id, text) in [("2", "leaving"), ("1", "another write")] {
        let told = refused(attempt(request_id, text).await?, Code::PermissionDenied, "CHECK_FAILED")?;
        ensure!(told["applied"] == "no", "{told:?}");
    }
    cluster.passed()
}

/// A live read and a subscription at a host.
async fn streams_at(cluster: &Cluster, id: u64) -> Result<(Streaming<LiveResults>, Streaming<v1::Event>)> {
    let host = cluster.client(id)?;
    let asked = v1::LiveReads { reads: vec![admitting("a")], ..Default::default() };
    let mut live = EventsClient::new(host.channel()).live(asked).await?.into_inner();
    next(&mut live).await?;
    Ok((live, watch(host, topics(&["t"], "")).await?))
}

/// Changes the result of those streams through a host, and waits until each has the change, or has ended.
async fn fresh_or_ended(host: &HostClient, streams: (Streaming<LiveResults>, Streaming<v1::Event>)) -> Result<()> {
    async fn until_new<T>(mut stream: Streaming<T>, is_new: impl Fn(T) -> bool) -> Result<()> {
        loop {
            match stream.message().await.map(|message| message.map(&is_new)) {
                Ok(Some(false)) => {}
                Ok(Some(true)) => return Ok(()),
                Err(end) if end.code() == Code::Unavailable => return Ok(()),
                other => bail!("{other:?}"),
            }
        }
    }
    write_to("", std::slice::from_ref(host), [Action::Follow(link("a", "forbidden")), emit("t", "new")]).await?;
    let live = until_new(streams.0, |message| !message.results.is_empty());
    let both = async { tokio::try_join!(live, until_new(streams.1, |event| !event.topic.is_empty())) };
    timeout(PATIENCE, both).await.context("a stream stays stale")?.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_of_an_idle_machine_are_fresh_or_end_behind_one_failed_link() -> Result<()> {
    let mut cluster = start(Plan { network: true, ..Plan::default() }).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let behind = leader % 3 + 1;
    let next_leader = (leader + 1) % 3 + 1;
    let streams = streams_at(&cluster, behind).await?;
    cluster.cut([(behind, next_leader), (next_leader, behind)])?;
    // Open streams keep no group awake.
    until_metric(&cluster, behind, "telegraft_machines_quiescent", 1).await?;
    let host = cluster.client(leader)?;
    let transfer = format!("telegraft cluster transfer-leader --to {next_leader} --json");
    until("the transfer", PATIENCE, async || shell(host, &cluster.folder()?, &transfer).await?.json()).await?;
    fresh_or_ended(host, streams).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_whose_streams_have_ended_as_stale_resumes_no_live_read_until_it_is_current() -> Result<()> {
    let cluster = start(Plan { network: true, ..Plan::default() }).await?;
    let streams = streams_at(&cluster, 3).await?;
    cluster.cut([(1, 3), (2, 3)])?;
    fresh_or_ended(cluster.client(1)?, streams).await?;
    let host = cluster.client(3)?;
    let asked = v1::LiveReads { reads: vec![admitting("a")], min_index: 1, ..Default::default() };
    let resume = async || anyhow::Ok(EventsClient::new(host.channel()).live(asked.clone()).await?);
    ensure!(resume().await.is_err(), "a stale host has resumed a live read");
    cluster.heal()?;
    until("the live read to resume", PATIENCE, resume).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_are_fresh_or_end_on_a_host_whose_database_has_stalled() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan::default()).await?;
    cluster.host_mut(3)?.simulate_disk()?;
    cluster.start_all().await?;
    cluster.install(telegraft_modules::BEACON).await?;
    let streams = streams_at(&cluster, 3).await?;
    let disk = cluster.host(3)?.disk()?;
    disk.stall(telegraft_disk::Call::Write, "machine.db")?;
    fresh_or_ended(cluster.client(1)?, streams).await?;
    disk.resume()?;
    cluster.passed()
}
