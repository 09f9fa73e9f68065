//! Live reads that share statements and change lanes have the results of plain reads by the same callers.

use std::{
    collections::BTreeMap,
    sync::{Arc, mpsc},
    time::Duration,
};

use prost::Message;
use telegraft_machine::{
    LiveLane::{self, Quick, Slow},
    LiveReads, LiveUpdate, LiveWork, Read,
};
use telegraft_modules::CHAT;
use telegraft_ports::{Cancellation, Code, Outcome, Queries as _};
use telegraft_proto::{
    chat,
    internal::{Caller, Command, caller::Kind, command::Body},
};
use telegraft_raft::Index;

use crate::{
    live_reads::{Dice, read},
    probe::{Rig, call, code, command, number},
};

const USERS: [&str; 4] = ["ada", "bob", "cy", "dee"];
/// Count the same rows, in few steps and in many.
const CHEAP: &str = "SELECT count(1) FROM t";
const COSTLY: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) \
                      SELECT (SELECT count(1) FROM t) * min(i) FROM n";

/// A client, and what it shows.
struct Page {
    id: u64,
    updates: mpsc::Receiver<LiveUpdate>,
    index: Index,
    shown: BTreeMap<usize, Outcome>,
}

fn ask(live: &LiveReads, id: u64) -> mpsc::Receiver<LiveUpdate> {
    let (sender, updates) = mpsc::channel();
    live.request_update(id, move |update| sender.send(update.unwrap()).unwrap());
    updates
}

impl Page {
    fn open(live: &LiveReads, reads: &[Read]) -> Self {
        let id = live.add_client(reads.iter().map(|read| (read.clone(), None)).collect(), 0);
        Self { id, updates: ask(live, id), index: 0, shown: BTreeMap::new() }
    }

    /// Shows the next results, if they have come.
    fn refresh(&mut self, live: &LiveReads) -> bool {
        let Ok(LiveUpdate { index, results, .. }) = self.updates.try_recv() else { return false };
        assert!(index >= self.index);
        self.shown.extend(results.into_iter().map(|(place, _, outcome)| (place, outcome)));
        (self.index, self.updates) = (index, ask(live, self.id));
        true
    }
}

/// Takes a turn whose first run takes so many milliseconds, and whose others take no time.
fn turn(live: &LiveReads, lane: LiveLane, first_ms: u64) -> LiveWork {
    let mut before = [Duration::ZERO; 2].into_iter();
    live.run_turn(lane, &Cancellation::default(), || before.next().unwrap_or(Duration::from_millis(first_ms))).unwrap()
}

fn read_as(name: &str, sql: &str) -> [Read; 1] {
    [Read { caller: Some(caller(name)), ..read(sql) }]
}

fn insert() -> Body {
    call("ignore", "INSERT INTO t (v) VALUES (NULL)")
}

/// Moves the next client of the quick lane to the slow one.
fn cancel_quick_turn(live: &LiveReads) {
    let cancellation = Cancellation::default();
    let cancel = || {
        cancellation.cancel();
        Duration::ZERO
    };
    live.run_turn(Quick, &cancellation, cancel).unwrap();
}

#[test]
fn slow_reads_leave_the_quick_lane_until_they_are_quick_again() {
    let mut rig = Rig::probe();
    let live = LiveReads::new(rig.reader.clone(), |_| ());
    let count_as = |name: &str| read_as(name, COSTLY);
    let mut ada = Page::open(&live, &count_as("ada"));
    turn(&live, Quick, 50);
    assert!(ada.refresh(&live));
    rig.batch([insert()]);
    assert_eq!(turn(&live, Quick, 0).runs, 0);

    let mut bob = Page::open(&live, &count_as("bob"));
    cancel_quick_turn(&live);
    assert!(!bob.refresh(&live) && live.index_for_next_turn(Quick).is_none());

    for (count, first_ms) in [(1, 50), (2, 50), (3, 0)] {
        let work = turn(&live, Slow, first_ms);
        assert_eq!((work.runs, work.shared_statements), (2, 1), "sharing a slow statement makes no read quick");
        assert!(ada.refresh(&live) && bob.refresh(&live));
        assert_eq!([number(&ada.shown[&0]), number(&bob.shown[&0])], [count; 2]);
        let again = Page::open(&live, &count_as("ada"));
        assert_eq!(live.index_for_next_turn(Quick).is_none(), first_ms > 0, "a page that comes back is known");
        live.remove_client(again.id);
        // Otherwise its place in the queue would use up a reading of the next turn's clock.
        assert_eq!(turn(&live, Slow, 0).runs, 0);
        rig.batch([insert()]);
    }
    assert_eq!((turn(&live, Slow, 0).runs, turn(&live, Quick, 0).runs), (0, 2));
    [ada.id, bob.id].into_iter().for_each(|id| live.remove_client(id));
    (0..3).for_each(|_| live.tidy());
    assert_eq!(live.count(), 0);
}

#[test]
fn a_result_is_kept_only_for_a_read_with_several_clients() {
    let rig = Rig::probe();
    let live = LiveReads::new(rig.reader.clone(), |_| ());
    for runs in [1, 1, 0] {
        let mut page = Page::open(&live, &read_as("ada", CHEAP));
        assert_eq!(turn(&live, Quick, 0).runs, runs);
        assert!(page.refresh(&live));
        assert_eq!(number(&page.shown[&0]), 0);
    }
}

/// Opens pages of two callers, which are due in this lane.
fn two_pages(live: &LiveReads, lane: LiveLane, sql: &str) -> [Page; 2] {
    ["ada", "bob"].map(|name| {
        let page = Page::open(live, &read_as(name, sql));
        if lane == Slow {
            cancel_quick_turn(live);
        }
        page
    })
}

#[test]
fn a_read_that_shares_with_a_slow_one_is_slow_only_if_the_statement_is_costly() {
    let mut rig = Rig::probe();
    for (lane, sql, quick_runs) in [(Quick, CHEAP, 1), (Slow, CHEAP, 1), (Quick, COSTLY, 0), (Slow, COSTLY, 0)] {
        let live = LiveReads::new(rig.reader.clone(), |_| ());
        let [mut ada, mut bob] = two_pages(&live, lane, sql);
        assert_eq!(turn(&live, lane, 50).shared_statements, 1);
        assert!(ada.refresh(&live) && bob.refresh(&live));
        rig.batch([insert()]);
        turn(&live, Slow, 0);
        assert_eq!(turn(&live, Quick, 0).runs, quick_runs, "{lane:?}: {sql}");
    }
}

#[test]
fn a_client_keeps_its_stream_and_its_lane_if_another_has_used_up_the_turn() {
    let rig = Rig::probe();
    for lane in [Quick, Slow] {
        let live = LiveReads::new(rig.reader.clone(), |_| ());
        let cancellation = Cancellation::default();
        let [mut ada, mut bob] = two_pages(&live, lane, CHEAP);
        // The times until the second run begins.
        let mut times_ms = [0, 0, 90, 90].into_iter();
        let clock = || {
            Duration::from_millis(times_ms.next().unwrap_or_else(|| {
                cancellation.cancel();
                100
            }))
        };
        live.run_turn(lane, &cancellation, clock).unwrap();
        assert!(cancellation.is_canceled() && ada.refresh(&live) && !bob.refresh(&live));
        turn(&live, lane, 0);
        assert!(bob.refresh(&live), "{lane:?}");
    }
}

/// Live reads, and the lanes that they wake.
fn with_wakes(rig: &Rig) -> (Arc<LiveReads>, mpsc::Receiver<LiveLane>) {
    let (sender, wakes) = mpsc::channel();
    (LiveReads::new(rig.reader.clone(), move |lane| sender.send(lane).unwrap()), wakes)
}

#[test]
fn a_change_during_a_canceled_turn_wakes_the_lane_after_it() {
    let mut rig = Rig::probe();
    let (live, wakes) = with_wakes(&rig);
    let cancellation = Cancellation::default();
    let mut ada = Page::open(&live, &read_as("ada", CHEAP));
    turn(&live, Quick, 0);
    assert!(ada.refresh(&live));
    let clock = || {
        cancellation.cancel();
        rig.batch([insert()]);
        assert!(wakes.try_iter().count() > 0 && live.index_for_next_turn(Quick).is_none());
        Duration::ZERO
    };
    live.run_turn(Quick, &cancellation, clock).unwrap();
    assert_eq!(wakes.try_recv(), Ok(Quick));
    assert!(live.index_for_next_turn(Quick).is_some());
}

#[test]
fn the_slow_lane_hears_of_changes_only_while_it_has_reads() {
    let mut rig = Rig::probe();
    let (live, wakes) = with_wakes(&rig);
    let mut is_heard = || {
        (0..3).for_each(|_| live.tidy());
        wakes.try_iter().for_each(drop);
        rig.batch([insert()]);
        wakes.try_iter().any(|lane| lane == Slow)
    };
    for _ in 0..2 {
        let pages = two_pages(&live, Slow, CHEAP);
        assert_eq!(turn(&live, Slow, 0).runs, 2);
        assert!(is_heard());
        pages.iter().for_each(|page| live.remove_client(page.id));
        assert!(!is_heard());
    }
}

fn caller(name: &str) -> Caller {
    let roles = match name {
        "root" => vec!["admin".to_owned()],
        "eve" => vec!["impersonator".to_owned()],
        _ => Vec::new(),
    };
    Caller { principal: name.to_owned(), kind: Kind::Token.into(), roles, ..Caller::default() }
}

fn write(rig: &mut Rig, name: &str, method: &str, request: &impl Message) -> Outcome {
    let body = call(&format!("chat.v1.Chat/{method}"), request.encode_to_vec());
    rig.command(Command { caller: Some(caller(name)), ..command(rig.next(), body) })
}

/// Two chats, and the pages of their users.
struct Chats {
    seed: u64,
    dice: Dice,
    rig: Rig,
    live: Arc<LiveReads>,
    users: [String; 4],
    chats: [String; 2],
    pages: Vec<(Vec<Read>, Page)>,
    /// The results of plain reads at each index, for each page.
    plain: BTreeMap<Index, Vec<Vec<Outcome>>>,
    /// Number of the shared statements in each lane.
    shared: [u64; 2],
}

impl Chats {
    fn new(seed: u64) -> Self {
        let mut rig = Rig::empty();
        rig.install(CHAT, seed.is_multiple_of(2));
        let users = USERS.map(|name| {
            let reply = write(&mut rig, name, "CreateUser", &chat::CreateUserRequest { name: name.to_owned() });
            chat::CreateUserReply::decode(reply.unwrap()).unwrap().user_id
        });
        let chats = ["one", "two"].map(|title| {
            let request = chat::CreateChatRequest { creator_id: users[0].clone(), title: title.to_owned() };
            chat::CreateChatReply::decode(write(&mut rig, "ada", "CreateChat", &request).unwrap()).unwrap().chat_id
        });
        let live = LiveReads::new(rig.reader.clone(), |_| ());
        // Eve sends the requests of others, which the chat's mode permits or not. Ada has two pages.
        let visitors =
            USERS.into_iter().zip(&users).chain([("eve", &users[0]), ("eve", &users[1]), ("ada", &users[0])]);
        let open = |(name, user_id): (&str, &String)| {
            let reads = chats.clone().map(|chat_id| {
                let request = chat::GetChatMessagesRequest { user_id: user_id.clone(), chat_id, ..Default::default() };
                let method = "chat.v1.Chat/GetChatMessages".to_owned();
                Read { method, payload: request.encode_to_vec().into(), caller: Some(caller(name)) }
            });
            (reads.to_vec(), Page::open(&live, &reads))
        };
        let pages = visitors.map(open).collect();
        Self { seed, dice: Dice(seed), rig, live, users, chats, pages, plain: BTreeMap::new(), shared: [0; 2] }
    }

    /// Applies a write, which the module may reject, and notes what each page may show then.
    fn change(&mut self) {
        let rig = &mut self.rig;
        let dice = &mut self.dice;
        let user = dice.below(USERS.len());
        let name = USERS[user];
        let user_id = self.users[user].clone();
        let chat_id = self.chats[dice.below(2)].clone();
        let _ = match dice.below(8) {
            0 => write(rig, "root", "SetMode", &chat::SetModeRequest { self_only: dice.below(2) == 0 }),
            1 => {
                let owner = self.users[0].clone();
                let request = chat::RemoveMemberRequest { user_id: owner, chat_id, member_id: user_id, ban: false };
                write(rig, "ada", "RemoveMember", &request)
            }
            2..=4 => write(rig, name, "JoinChat", &chat::JoinChatRequest { user_id, chat_id }),
            _ => write(rig, name, "SendMessage", &chat::SendMessageRequest { user_id, chat_id, content: "hi".into() }),
        };
        let plain = |read: &Read| rig.reader.query_as(&read.method, &read.payload, read.caller.as_ref()).unwrap().1;
        let all = self.pages.iter().map(|(reads, _)| reads.iter().map(plain).collect()).collect();
        self.plain.insert(rig.next() - 1, all);
    }

    /// Takes a turn, within which time jumps, entries are applied, and the quick lane takes turns or is canceled.
    fn disturbed_turn(&mut self, lane: LiveLane) {
        let live = self.live.clone();
        let cancellation = Cancellation::default();
        let mut now = Duration::ZERO;
        let clock = || {
            match (self.dice.below(24), lane) {
                (0..=2, _) => now += Duration::from_millis(30),
                (3, _) => self.change(),
                (4, Quick) => cancellation.cancel(),
                (4..=6, Slow) => self.disturbed_turn(Quick),
                _ => {}
            }
            now
        };
        let work = live.run_turn(lane, &cancellation, clock).unwrap();
        self.shared[lane as usize] += work.shared_statements;
        self.check_news();
    }

    fn check_news(&mut self) {
        for (place, (_, page)) in self.pages.iter_mut().enumerate() {
            if page.refresh(&self.live) {
                let seed = self.seed;
                let index = page.index;
                assert!(page.shown.values().eq(&self.plain[&index][place]), "seed {seed}: page {place} at {index}");
            }
        }
    }

    /// Checks that all pages come to show the newest state.
    fn settle(&mut self) {
        for lane in [Quick, Slow, Quick] {
            if self.live.index_for_next_turn(lane).is_some() {
                self.shared[lane as usize] += turn(&self.live, lane, 0).shared_statements;
                self.check_news();
            }
        }
        for ((_, page), plain) in self.pages.iter().zip(&self.plain[&(self.rig.next() - 1)]) {
            assert!(page.shown.values().eq(plain), "seed {}: a page stays at {}", self.seed, page.index);
        }
    }
}

#[test]
fn shared_results_equal_plain_reads_across_users_and_changing_permissions() {
    let seeds: u64 = std::env::var("LIVE_SEEDS").map_or(4, |seeds| seeds.parse().unwrap());
    let mut has_shared = false;
    let mut has_refused_eve = false;
    for seed in 0..seeds {
        let mut chats = Chats::new(seed);
        for round in 1..=30_u32 {
            chats.change();
            chats.disturbed_turn(Quick);
            chats.disturbed_turn(Slow);
            let (reads, page) = &mut chats.pages[chats.dice.below(USERS.len())];
            if round.is_multiple_of(4) {
                chats.live.remove_client(page.id);
                chats.live.tidy();
                *page = Page::open(&chats.live, reads);
            }
            if round.is_multiple_of(5) {
                chats.settle();
            }
        }
        has_shared |= chats.shared.iter().all(|count| *count > 0);
        has_refused_eve |=
            chats.plain.values().any(|all| all[0][0].is_ok() && code(&all[4][0]) == Some(Code::PermissionDenied));
    }
    assert!(has_shared && has_refused_eve, "{has_shared}, {has_refused_eve}");
}
