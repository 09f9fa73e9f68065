//! Whole-cluster tests of the chat's subscription, as any gRPC client uses it: a conversation in which a host is
//! killed, everything else that members do meanwhile, and messages that expire and reminders, which another leader must
//! fire.

use anyhow::{Context, Result, bail, ensure};
use telegraft_proto::chat::{
    ChatEvent, DeleteMessageRequest, Done, EditMessageRequest, LeaveChatRequest, MarkReadRequest, Reminder, Role,
    Rules, SearchMessagesReply, SearchMessagesRequest, SetReminderRequest, SetRoleRequest, SetRulesRequest,
    SubscribeRequest, chat_event::What,
};
use telegraft_tests::{
    chat::{self, Member},
    client::{HostClient, Session},
    cluster::Cluster,
    polling::{INTERVAL, PATIENCE},
};
use tokio::{sync::watch, task::JoinSet, time::timeout};
use tonic::{Code, Streaming};

/// Number of messages that each participant sends before a host is killed, and at least after that.
const MESSAGES: usize = 30;

/// A subscriber that resumes at the next host when its stream ends.
struct Listener {
    hosts: Vec<HostClient>,
    host: usize,
    request: SubscribeRequest,
    stream: Option<Streaming<ChatEvent>>,
    /// Number of streams that ended after they had begun.
    interruptions: usize,
}

impl Listener {
    fn new(cluster: &Cluster, host: usize, member: &Member, after: u64) -> Self {
        let request = SubscribeRequest { user_id: member.user.clone(), after: after.to_string() };
        Self { hosts: cluster.clients().to_vec(), host, request, stream: None, interruptions: 0 }
    }

    async fn next(&mut self) -> Result<ChatEvent> {
        timeout(PATIENCE, self.next_at_any_host()).await.context("no event came")?
    }

    async fn next_at_any_host(&mut self) -> Result<ChatEvent> {
        loop {
            match &mut self.stream {
                Some(stream) => {
                    if let Ok(Some(event)) = stream.message().await {
                        self.request.after.clone_from(&event.position);
                        return Ok(event);
                    }
                    self.stream = None;
                    self.interruptions += 1;
                }
                None => match self.hosts[self.host].chat().subscribe(self.request.clone()).await {
                    Ok(response) => {
                        self.stream = Some(response.into_inner());
                        continue;
                    }
                    Err(status) if status.code() == Code::OutOfRange => bail!("cannot resume: {status}"),
                    Err(_) => tokio::time::sleep(INTERVAL).await,
                },
            }
            self.host = (self.host + 1) % self.hosts.len();
        }
    }

    /// Returns the ids of the messages up to the one with the content "bye", and the number of interruptions. Counts
    /// the messages in `heard`.
    async fn hear_conversation(mut self, heard: watch::Sender<usize>) -> Result<(Vec<String>, usize)> {
        let mut ids = Vec::new();
        loop {
            let Some(What::Sent(message)) = self.next().await?.what else { bail!("an event is not a message") };
            ids.push(message.message_id);
            heard.send_replace(ids.len());
            if message.content == "bye" {
                return Ok((ids, self.interruptions));
            }
        }
    }
}

/// Creates a chat of three users. Also returns the index of the last entry.
async fn three_in_a_chat(cluster: &Cluster) -> Result<(Vec<Member>, u64)> {
    let ada = chat::user_in_chat(cluster.clients(), "ada").await?;
    let mut members = vec![ada.clone()];
    let mut index = 0;
    for name in ["bob", "eve"] {
        let user = chat::create_user(cluster.clients(), 0, name).await?.message.user_id;
        let member = Member { user, chat: ada.chat.clone() };
        index = chat::join(cluster.clients(), 0, &member).await?.index;
        members.push(member);
    }
    Ok((members, index))
}

/// Sends messages until the host is killed, and [`MESSAGES`] more. Returns their ids.
async fn talk(
    hosts: Vec<HostClient>,
    first: usize,
    member: Member,
    killed: watch::Receiver<bool>,
) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    let mut left = MESSAGES;
    while left > 0 {
        left -= usize::from(*killed.borrow());
        ids.push(chat::send(&hosts, first, &member, &format!("message {}", ids.len())).await?.message.message_id);
    }
    Ok(ids)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everyone_sees_every_message_once_and_in_the_same_order_although_the_leader_is_killed() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let (members, start) = three_in_a_chat(&cluster).await?;
    let (killed, _) = watch::channel(false);
    let mut talkers = JoinSet::new();
    let mut listeners = JoinSet::new();
    let mut counts = Vec::new();
    for (host, member) in members.iter().enumerate() {
        let (heard, count) = watch::channel(0);
        counts.push(count);
        listeners.spawn(Listener::new(&cluster, host, member, start).hear_conversation(heard));
        talkers.spawn(talk(cluster.clients().to_vec(), host, member.clone(), killed.subscribe()));
    }
    for count in &mut counts {
        count.wait_for(|heard| *heard >= 3 * MESSAGES).await.context("a listener has failed")?;
    }
    let leader = cluster.wait_for_leader().await?.id;
    cluster.kill(leader)?;
    killed.send_replace(true);
    let sent = talkers.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
    let bye = chat::send(cluster.clients(), 0, &members[0], "bye").await?;

    let stored = chat::read_all(cluster.client(leader % 3 + 1)?, &members[0].user, bye.index).await?;
    let stored: Vec<String> = stored.into_iter().map(|message| message.message_id).collect();
    ensure!(stored.len() == sent.iter().map(Vec::len).sum::<usize>() + 1, "{} messages are stored", stored.len());
    for own in &sent {
        ensure!(stored.iter().filter(|id| own.contains(id)).eq(own), "a sender's messages are lost or out of order");
    }
    let mut interrupted = 0;
    for listener in listeners.join_all().await {
        let (heard, interruptions) = listener?;
        ensure!(heard == stored, "heard {heard:?}\nstored {stored:?}");
        interrupted += interruptions;
    }
    ensure!(interrupted > 0, "no listener was connected to the killed host");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_expires_and_a_reminder_comes_once_although_the_leader_is_killed() -> Result<()> {
    const IN_US: u64 = 1_000_000;
    let mut cluster = Cluster::start_with_chat().await?;
    let (members, _) = three_in_a_chat(&cluster).await?;
    let ada = &members[0];
    let hosts = cluster.clients().to_vec();
    let mut session = Session::new("ada");
    let set_rules = async |session: &mut Session, expire_after_us| {
        let rules = Some(Rules { expire_after_us, ..Rules::default() });
        let request = SetRulesRequest { user_id: ada.user.clone(), chat_id: ada.chat.clone(), rules };
        session.write::<Done>(&hosts, 0, "chat.v1.Chat/SetRules", &request, PATIENCE).await
    };
    set_rules(&mut session, IN_US).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let sent = chat::send(&hosts, 0, ada, "secret").await?;
    let request = SetReminderRequest { user_id: ada.user.clone(), content: "tea".into(), in_us: IN_US, at_us: 0 };
    let reminder: Reminder = session.write(&hosts, 0, "chat.v1.Chat/SetReminder", &request, PATIENCE).await?.message;
    cluster.kill(leader)?;

    let mut listener = Listener::new(&cluster, 0, ada, sent.index);
    let expired = listener.next().await?.what;
    let id = &sent.message.message_id;
    ensure!(matches!(&expired, Some(What::Deleted(gone)) if gone.expired && gone.message_id == *id), "{expired:?}");
    let due = listener.next().await?.what;
    ensure!(due == Some(What::Reminder(Reminder { is_due: true, ..reminder.clone() })), "{due:?}");
    // Nothing fires again: the next event is that of the next write.
    let index = set_rules(&mut session, 0).await?.index;
    let next = listener.next().await?;
    ensure!(next.position == format!("{index}.0"), "{next:?}");
    let left = chat::read_all(cluster.client(leader % 3 + 1)?, &ada.user, index).await?;
    ensure!(left.is_empty(), "{left:?}");
    cluster.passed()
}

async fn change(hosts: &[HostClient], method: &str, request: &impl prost::Message) -> Result<()> {
    let method = format!("chat.v1.Chat/{method}");
    ensure!(Session::new("change").write::<Done>(hosts, 0, &method, request, PATIENCE).await?.message.changed);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_rules_edits_markers_and_leaving_continue_after_the_leader_is_killed() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let (members, start) = three_in_a_chat(&cluster).await?;
    let hosts = cluster.clients().to_vec();
    let [ada, bob, eve] = [0, 1, 2].map(|number| &members[number]);
    let ids = |member: &Member| (member.user.clone(), member.chat.clone());
    let (user_id, chat_id) = ids(ada);
    let role = Role::Moderator.into();
    change(&hosts, "SetRole", &SetRoleRequest { user_id, chat_id, member_id: bob.user.clone(), role }).await?;
    let (user_id, chat_id) = ids(ada);
    let rules = Some(Rules { rate_messages: 1, rate_window_us: 3_600_000_000, ..Rules::default() });
    change(&hosts, "SetRules", &SetRulesRequest { user_id, chat_id, rules }).await?;
    let message_id = chat::send(&hosts, 2, eve, "tea for sale").await?.message.message_id;
    let mut listeners = [0, 1, 2].map(|host| Listener::new(&cluster, host, &members[host], start));
    let mut heard = Vec::new();
    for listener in &mut listeners {
        heard.push(vec![listener.next().await?]);
    }
    let leader = cluster.wait_for_leader().await?.id;
    cluster.kill(leader)?;

    let again = chat::send(&hosts, 2, eve, "more tea").await;
    ensure!(again.is_err_and(|status| status.code() == Code::ResourceExhausted), "the rate limit was forgotten");
    let (user_id, chat_id) = ids(bob);
    change(&hosts, "DeleteMessage", &DeleteMessageRequest { user_id, chat_id, message_id }).await?;
    let (user_id, chat_id) = ids(ada);
    change(&hosts, "SetRules", &SetRulesRequest { user_id, chat_id, rules: Some(Rules::default()) }).await?;
    let message_id = chat::send(&hosts, 0, ada, "coffee?").await?.message.message_id;
    let (user_id, chat_id) = ids(ada);
    let edit = EditMessageRequest { user_id, chat_id, message_id: message_id.clone(), content: "tea?".into() };
    change(&hosts, "EditMessage", &edit).await?;
    let (user_id, chat_id) = ids(bob);
    change(&hosts, "MarkRead", &MarkReadRequest { user_id, chat_id, message_id: message_id.clone() }).await?;
    let (user_id, chat_id) = ids(eve);
    change(&hosts, "LeaveChat", &LeaveChatRequest { user_id, chat_id }).await?;
    let last = chat::send(&hosts, 0, ada, "bye").await?.index;

    for (listener, heard) in listeners.iter_mut().zip(&mut heard) {
        while !matches!(heard.last().and_then(|event| event.what.as_ref()), Some(What::Left(_))) {
            heard.push(listener.next().await?);
        }
    }
    let whats: Vec<&What> = heard[0].iter().filter_map(|event| event.what.as_ref()).collect();
    use What::{Deleted, Edited, Left, Read, RoleChanged, RulesChanged, Sent};
    let is_complete = matches!(
        whats[..],
        [RoleChanged(_), RulesChanged(_), Sent(_), Deleted(_), RulesChanged(_), Sent(_), Edited(_), Read(_), Left(_)]
    );
    ensure!(is_complete && heard.iter().all(|events| *events == heard[0]), "{heard:#?}");
    let search = SearchMessagesRequest { user_id: bob.user.clone(), words: "tea".into(), ..Default::default() };
    let survivor = cluster.client(leader % 3 + 1)?;
    let found: SearchMessagesReply = survivor.read("chat.v1.Chat/SearchMessages", &search, last).await?.message;
    ensure!(found.messages.iter().map(|message| &message.message_id).eq([&message_id]), "{found:?}");
    cluster.passed()
}
