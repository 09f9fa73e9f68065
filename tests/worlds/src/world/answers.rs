//! Responses in parts: a machine asks a server that streams events, and a client reads the answers while they grow.
//!
//! Each event names its request and its place, and one echoes the secret. So an answer shows whether parts were mixed,
//! repeated, lost or reordered.
//!
//! The module cancels some calls: the client stops them, or the server lingers after its last event.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fs,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use telegraft_client::{Client, Code};
use telegraft_fixtures::scribe::{self, Answer, Key, Question};
use telegraft_tests::tellers::Request;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};

use super::{clients::connect, episode::Episode, hosts::ADMIN_TOKEN, operator::Operator};
use crate::plan::Feature;

const MACHINE: &str = "scribe";
const ADDRESS: &str = "127.0.2.24:80";
const SECRET_NAME: &str = "llm";
const SECRET: &str = "key-of-the-scribe";
/// Number of numbered events in a response.
const EVENTS: usize = 20;
/// The server that sends a last event, and then keeps the connection open.
const LINGERING_ADDRESS: &str = "127.0.2.24:81";
/// How often that server may be asked.
const LINGERING_ATTEMPTS_MAX: usize = 4;
/// The time in which a host must close the connection of a canceled call. A request's own timeout is longer.
const CLOSING_TIME_MAX: Duration = Duration::from_secs(15);

pub async fn create(operator: &Operator) -> Result<()> {
    fs::write("scribe.wasm", scribe::MODULE)?;
    operator.run(&format!("machine create {MACHINE} --module scribe.wasm")).await.map(drop)
}

/// Creates the machine, lets it ask questions through the fault, and drops it.
pub async fn play(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    create(operator).await?;
    fs::write("scribe.secret", SECRET)?;
    operator.insist(&format!("destination allow http://{ADDRESS} --machine {MACHINE}")).await?;
    operator.insist(&format!("destination allow http://{LINGERING_ADDRESS} --machine {MACHINE}")).await?;
    let scope = format!("--destination http://{ADDRESS} --machine {MACHINE}");
    operator.insist(&format!("secret set {SECRET_NAME} {scope} --file scribe.secret")).await?;
    let answers = Answers {
        episode,
        client: connect(episode.stage, &episode.hosts.members(), ADMIN_TOKEN)?.machine(MACHINE),
        questions: RefCell::default(),
        stopped: RefCell::default(),
        has_fault_ended: Cell::new(false),
    };
    let listener = TcpListener::bind(ADDRESS).await?;
    tokio::select! {
        biased;
        result = Box::pin(answers.accept(listener)) => result?,
        result = Box::pin(answers.ask_and_read()) => result?,
        result = Box::pin(answers.endure_fault()) => result?,
    }
    Box::pin(answers.leave_lingering_server()).await?;
    operator.until_gone(MACHINE, &format!("machine drop {MACHINE} --yes")).await
}

/// The data of the events with which the server answers its request of this number.
fn events_of(request_number: u32, secret: &str) -> Vec<String> {
    let mut events: Vec<String> = (0..EVENTS).map(|place| format!("{request_number}é{place};")).collect();
    events.insert(EVENTS / 2, format!("{secret};"));
    events
}

/// The whole text of the response with which `text` begins.
fn whole_text(text: &str) -> Result<String> {
    let request_number = text.split('é').next().and_then(|number| number.parse().ok());
    let request_number = request_number.with_context(|| format!("an answer lacks its first part: {text:?}"))?;
    Ok(events_of(request_number, "[secret]").concat())
}

/// What must hold for an answer at any time. `is_stopped` says whether the client has asked to stop it.
fn check_answer(answer: &Answer, is_stopped: bool) -> Result<()> {
    ensure!(answer.results <= 1 && answer.late_parts == 0, "a handler has run after its result: {answer:?}");
    ensure!(!answer.text.contains(SECRET), "a secret has reached a module: {answer:?}");
    if answer.results == 1 && !(is_stopped && answer.code == Code::Cancelled as u32) {
        let is_whole = answer.status == 200 && answer.text == whole_text(&answer.text)?;
        ensure!(is_whole, "a finished answer is not one whole response: {answer:?}");
    } else if !answer.text.is_empty() {
        ensure!(whole_text(&answer.text)?.starts_with(&answer.text), "the parts of an answer are mixed: {answer:?}");
    }
    Ok(())
}

/// Answers one request in chunks that end anywhere, also within a character and within the secret.
async fn respond(socket: TcpStream, request_number: u32, mut rng: fastrand::Rng) -> Result<()> {
    let mut socket = BufReader::new(socket);
    let request = Request::read(&mut socket).await?;
    let line_end = if rng.bool() { "\n" } else { "\r\n" };
    let events = events_of(request_number, request.header("authorization"));
    let lines: Vec<String> = events.iter().map(|data| format!("data: {data}{line_end}{line_end}")).collect();
    let body = lines.concat();
    // The length lets the host notice a response that is broken off.
    let head = format!("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ncontent-length: {}", body.len());
    socket.write_all(format!("{head}\r\nconnection: close\r\n\r\n").as_bytes()).await?;
    let sent_bytes = if rng.u8(..4) == 0 { rng.usize(..body.len()) } else { body.len() };
    for chunk in body.as_bytes()[..sent_bytes].chunks(rng.usize(5..40)) {
        socket.write_all(chunk).await?;
        tokio::time::sleep(Duration::from_millis(rng.u64(..150))).await;
    }
    Ok(())
}

struct Answers<'a> {
    episode: &'a Episode<'a>,
    client: Client,
    /// The ids of the questions that the machine has acknowledged.
    questions: RefCell<Vec<String>>,
    /// The ids of the questions that the client has asked to stop.
    stopped: RefCell<BTreeSet<String>>,
    has_fault_ended: Cell<bool>,
}

impl Answers<'_> {
    /// Runs the server. The failure of a response only means that its host has closed the connection.
    async fn accept(&self, listener: TcpListener) -> Result<()> {
        let mut responses = JoinSet::new();
        let mut request_number = 0;
        loop {
            let (socket, _) = listener.accept().await?;
            request_number += 1;
            responses.spawn(respond(socket, request_number, self.episode.stage.draw(fastrand::Rng::fork)));
        }
    }

    async fn read(&self, id: &str) -> Result<Answer> {
        Ok(self.client.read(scribe::GET, &Key { id: id.to_owned() }).await?)
    }

    fn check(&self, id: &str, answer: &Answer) -> Result<()> {
        check_answer(answer, self.stopped.borrow().contains(id))
    }

    /// Stops an answer. Once the machine has acknowledged that, the text must stay as it is.
    async fn stop(&self, id: &str) -> Result<()> {
        self.stopped.borrow_mut().insert(id.to_owned());
        if self.client.write::<()>(scribe::STOP, &Key { id: id.to_owned() }).await.is_err() {
            return Ok(());
        }
        let Ok(before) = self.read(id).await else { return Ok(()) };
        self.episode.stage.pause(200..600).await;
        if let Ok(after) = self.read(id).await {
            ensure!(after.text == before.text, "a stopped answer has changed from {before:?} to {after:?}");
        }
        Ok(())
    }

    /// Asks a server that keeps its connection open after the last event, on which the handler cancels the call.
    async fn leave_lingering_server(&self) -> Result<()> {
        const ID: &str = "lingering";
        const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\ndata: [DONE]\n\n";
        let stage = self.episode.stage;
        let listener = TcpListener::bind(LINGERING_ADDRESS).await?;
        let linger = async || {
            let mut socket = BufReader::new(listener.accept().await?.0);
            // A failure means that the host has closed the connection.
            if Request::read(&mut socket).await.is_ok() && socket.write_all(RESPONSE).await.is_ok() {
                let closed = timeout(CLOSING_TIME_MAX, socket.read_to_end(&mut Vec::new())).await.is_ok();
                ensure!(closed, "the connection of a canceled call stays open");
            }
            anyhow::Ok(())
        };
        let question =
            Question { id: ID.to_owned(), url: format!("http://{LINGERING_ADDRESS}"), ..Question::default() };
        let ask = async || Ok(self.client.write::<()>(scribe::ASK, &question).await?);
        stage.until("the scribe takes no question", ask).await?;
        // A new leader may send the request again.
        for _ in 0..LINGERING_ATTEMPTS_MAX {
            timeout(2 * CLOSING_TIME_MAX, linger()).await.unwrap_or(Ok(()))?;
            stage.pause(1_000..2_000).await;
            let answer = stage.until("the scribe answers no read", async || self.read(ID).await).await?;
            if answer.results > 0 {
                let is_kept = answer.code == Code::Cancelled as u32 && answer.text == "[DONE]";
                ensure!(is_kept, "a handler has not kept its finished answer: {answer:?}");
                return Ok(());
            }
        }
        bail!("a call that its handler cancels does not end")
    }

    /// Asks until the fault has ended, and reads the newest answers. Runs until a check fails.
    async fn ask_and_read(&self) -> Result<()> {
        let stage = self.episode.stage;
        let mut question_number = 0_u32;
        loop {
            question_number += 1;
            let id = question_number.to_string();
            let question = Question { id, url: format!("http://{ADDRESS}/chat"), secret: SECRET_NAME.to_owned() };
            if !self.has_fault_ended.get() && self.client.write::<()>(scribe::ASK, &question).await.is_ok() {
                self.questions.borrow_mut().push(question.id.clone());
                if stage.one_in(3) {
                    stage.pause(0..1_000).await;
                    self.stop(&question.id).await?;
                }
            }
            for number in question_number.saturating_sub(3)..=question_number {
                stage.pause(100..500).await;
                let id = number.to_string();
                if let Ok(answer) = self.read(&id).await {
                    self.check(&id, &answer)?;
                }
            }
        }
    }

    /// Lets the fault begin and end, and waits until each acknowledged question has its whole answer.
    async fn endure_fault(&self) -> Result<()> {
        let stage = self.episode.stage;
        stage.pause(500..2_000).await;
        self.episode.during_fault(stage.pause(1_000..6_000)).await?;
        self.has_fault_ended.set(true);
        let questions = self.questions.take();
        for id in &questions {
            let has_ended = async || {
                let answer = self.read(id).await?;
                ensure!(answer.results > 0, "question {id} has {answer:?}");
                Ok(answer)
            };
            let answer = stage.until("an answer does not end", has_ended).await?;
            self.check(id, &answer)?;
            if answer.code == Code::Cancelled as u32 {
                stage.occurs(Feature::StoppedAnswer);
            }
            if answer.interruptions > 0 {
                stage.occurs(Feature::InterruptedAnswer);
            }
        }
        Ok(())
    }
}
