//! Responses that take long, and responses in parts, with the module `scribe` and a server of events on loopback.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use telegraft_client::{Client, Consistency, Options};
use telegraft_fixtures::scribe::{self, Answer, Key, Question};
use telegraft_proto::{
    teller::HttpCall,
    v1::{CallState, ChangeCalls},
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    polling::{PATIENCE, until},
    tellers::Request,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{sleep, timeout},
};
use tonic::Code;

use super::{Tellers, post};

const SECRET: &str = "sk-live-0123456789";
/// Number of events of `/fast`.
const FAST_EVENTS: usize = 1_000;
/// The host's minimum time between two parts of a call.
const PART_INTERVAL: Duration = Duration::from_millis(100);

/// A server of events. The path of a request selects its response.
struct Server {
    url: String,
    requests: AtomicU32,
    open_responses: AtomicU32,
    /// Whether the responses of `/gated` may end.
    may_end: watch::Sender<bool>,
}

impl Server {
    async fn start() -> Result<Arc<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let server = Arc::new(Self {
            url: format!("http://{}", listener.local_addr()?),
            requests: AtomicU32::new(0),
            open_responses: AtomicU32::new(0),
            may_end: watch::Sender::new(false),
        });
        let serving = server.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let server = serving.clone();
                tokio::spawn(async move {
                    server.open_responses.fetch_add(1, SeqCst);
                    // A host that is killed, or that gives a call up, breaks the connection.
                    let _ = server.serve(socket).await;
                    server.open_responses.fetch_sub(1, SeqCst);
                });
            }
        });
        Ok(server)
    }

    async fn serve(&self, socket: TcpStream) -> Result<()> {
        socket.set_nodelay(true)?;
        let mut socket = BufReader::new(socket);
        let request = Request::read(&mut socket).await?;
        for name in ["telegraft-parts", "telegraft-call-name"] {
            ensure!(request.header(name).is_empty(), "the host's own header {name} is sent");
        }
        let number = self.requests.fetch_add(1, SeqCst) + 1;
        if request.path == "/mute" {
            return until_closed(socket).await;
        }
        if request.path.starts_with("/broken") {
            // The connection closes without HTTP's last chunk.
            let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked";
            let events = "data: a\n\ndata: [DONE]\n\n";
            socket.write_all(format!("{head}\r\n\r\n{:x}\r\n{events}\r\n", events.len()).as_bytes()).await?;
            return Ok(());
        }
        socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n").await?;
        let (count, pause_ms) = match request.path.as_str() {
            "/slow" => (50, 100),
            "/fast" => (FAST_EVENTS, 1),
            "/endless" => (usize::MAX, 20),
            "/lingering" => {
                socket.write_all(b"data: a\n\ndata: [DONE]\n\n").await?;
                return until_closed(socket).await;
            }
            _ => {
                // The pauses fall into the character and into the secret, and outlast the time between two parts.
                let secret = request.header("authorization");
                let events = format!("data: {number}é\r\n\r\n: ping\r\n\r\ndata: {secret}\r\n\r\n");
                let in_character = events.find('é').context("no character")? + 1;
                let in_secret = events.len() - 10;
                let bytes = events.as_bytes();
                for piece in [&bytes[..in_character], &bytes[in_character..in_secret], &bytes[in_secret..]] {
                    socket.write_all(piece).await?;
                    sleep(2 * PART_INTERVAL).await;
                }
                let mut may_end = self.may_end.subscribe();
                may_end.wait_for(|may_end| *may_end).await.map(drop)?;
                (1, 0)
            }
        };
        for _ in 0..count {
            socket.write_all(b"data: .\n\n").await?;
            sleep(Duration::from_millis(pause_ms)).await;
        }
        Ok(())
    }
}

/// Sends nothing more, and waits until the host closes the connection.
async fn until_closed(mut socket: BufReader<TcpStream>) -> Result<()> {
    socket.read_to_end(&mut Vec::new()).await?;
    Ok(())
}

/// Asks the server, with the path as the id of the answer.
async fn ask(client: &Client, server: &Server, path: &str) -> Result<()> {
    let question = Question { id: path.to_owned(), url: format!("{}{path}", server.url), secret: "key".to_owned() };
    Ok(client.write::<()>(scribe::ASK, &question).await?)
}

/// Follows an answer with a live read, until `holds` accepts it.
async fn watch_until(client: &Client, path: &str, holds: impl Fn(&Answer) -> bool) -> Result<Answer> {
    let mut page = client.live();
    let read = page.add::<Answer>(scribe::GET, &Key { id: path.to_owned() });
    let mut answer = Answer::default();
    while !holds(&answer) {
        timeout(PATIENCE, page.next()).await.with_context(|| format!("{path} stays at {answer:?}"))??;
        answer = page.get(&read).context("no result")??;
    }
    Ok(answer)
}

async fn a_new_leader_begins_the_answer_again(tellers: &mut Tellers, client: &Client, server: &Server) -> Result<()> {
    ask(client, server, "/gated").await?;
    let has_secret = |answer: &Answer| answer.text.ends_with("é[secret]");
    let before = watch_until(client, "/gated", has_secret).await?;
    ensure!(before.results == 0, "{before:?}");

    let killed = tellers.kill_leader().await?;
    watch_until(client, "/gated", |answer| has_secret(answer) && answer.text != before.text).await?;
    server.may_end.send_replace(true);
    let after = watch_until(client, "/gated", |answer| answer.results > 0).await?;
    let request_number = after.text.strip_suffix("é[secret].").and_then(|number| number.parse::<u32>().ok());
    ensure!(request_number > Some(1) && after.interruptions > 0 && after.status == 200, "{after:?}");
    tellers.cluster.start_host(killed).await
}

async fn many_events_make_few_entries(client: &Client, server: &Server) -> Result<()> {
    let started_at = Instant::now();
    ask(client, server, "/fast").await?;
    let answer = watch_until(client, "/fast", |answer| answer.results > 0).await?;
    ensure!(answer.text == ".".repeat(FAST_EVENTS), "{answer:?}");
    // Each attempt also has a first part, and an interruption or the result.
    let paced_parts = answer.parts.saturating_sub(2 * (answer.interruptions + 1));
    ensure!(PART_INTERVAL * paced_parts <= started_at.elapsed(), "{} parts", answer.parts);
    Ok(())
}

async fn a_cancellation_closes_the_connection(tellers: &Tellers, client: &Client, server: &Server) -> Result<()> {
    ask(client, server, "/endless").await?;
    watch_until(client, "/endless", |answer| !answer.text.is_empty()).await?;
    tellers.calls()?.cancel(ChangeCalls { state: CallState::Pending.into(), ..ChangeCalls::default() }).await?;
    let answer = watch_until(client, "/endless", |answer| answer.results > 0).await?;
    ensure!(answer.code == Code::Cancelled as u32, "{answer:?}");
    until("the end of the response", PATIENCE, async || {
        ensure!(server.open_responses.load(SeqCst) == 0, "the server is still sending");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_read_shows_the_parts_of_one_attempt_without_secrets() -> Result<()> {
    let files = tempfile::tempdir()?;
    let key_file = files.path().join("secrets.key");
    let secret_file = files.path().join("secret");
    fs::write(&key_file, "a1".repeat(32))?;
    fs::write(&secret_file, SECRET)?;
    let tables = format!("[destinations]\nloopback = true\n[secrets]\nkey_file = {key_file:?}\n");
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    cluster.install(scribe::MODULE).await?;
    let client = Client::new(cluster.clients().iter().map(|host| host.address().to_string()), Options::default())?;
    let mut tellers = Tellers { cluster, host: 1 };
    let server = Server::start().await?;
    let set_secret =
        format!("secret set key --machine main --file {} --destination {}", secret_file.display(), server.url);
    tellers.json(&set_secret).await?;

    a_new_leader_begins_the_answer_again(&mut tellers, &client, &server).await?;
    many_events_make_few_entries(&client, &server).await?;
    a_cancellation_closes_the_connection(&tellers, &client, &server).await?;
    let client = client.with_consistency(Consistency::Linearizable);
    for path in ["/gated", "/fast", "/endless"] {
        let answer: Answer = client.read(scribe::GET, &Key { id: path.to_owned() }).await?;
        ensure!(answer.results == 1 && answer.late_parts == 0, "{answer:?}");
    }
    tellers.cluster.wait_for_agreement().await?;
    tellers.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_module_that_cancels_its_call_frees_a_silent_connection() -> Result<()> {
    // Less than the request's timeout, after which the host would close the connection anyway.
    const CLOSING_TIME_MAX: Duration = Duration::from_secs(20);
    let tables = "[destinations]\nloopback = true\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.install(scribe::MODULE).await?;
    let client = Client::new(cluster.clients().iter().map(|host| host.address().to_string()), Options::default())?;
    let server = Server::start().await?;
    for (number, path, text) in [(1, "/lingering", "a[DONE]"), (2, "/mute", "")] {
        let question = Question { id: path.to_owned(), url: format!("{}{path}", server.url), ..Question::default() };
        client.write::<()>(scribe::ASK, &question).await?;
        until("the request", PATIENCE, async || {
            ensure!(server.requests.load(SeqCst) == number);
            Ok(())
        })
        .await?;
        if path == "/mute" {
            client.write::<()>(scribe::STOP, &Key { id: path.to_owned() }).await?;
        }
        let answer = watch_until(&client, path, |answer| answer.results > 0).await?;
        ensure!(answer.code == Code::Cancelled as u32 && answer.text == text, "{answer:?}");
        until("the end of the connection", CLOSING_TIME_MAX, async || {
            ensure!(server.open_responses.load(SeqCst) == 0, "it is still open");
            Ok(())
        })
        .await?;
    }
    ensure!(server.requests.load(SeqCst) == 2, "a canceled call was sent again");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_that_keeps_arriving_after_the_timeout_is_not_requested_again() -> Result<()> {
    let tables = "[destinations]\nloopback = true\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::TELLER).await?;
    let tellers = Tellers { cluster, host: 1 };
    let server = Server::start().await?;
    // The server sends for 5 s.
    let slow = HttpCall { timeout_ms: 4_000, ..post(format!("{}/slow", server.url)) };
    let ended = tellers.ask("Request", &slow).await?;
    ensure!(ended.status == 200 && ended.body == "data: .\n\n".repeat(50), "{ended:?}");
    ensure!(server.requests.load(SeqCst) == 1);
    tellers.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_finished_answer_whose_connection_breaks_is_not_requested_again() -> Result<()> {
    // So many calls have to wait for their turns when their connections break.
    const CALLS: u32 = 20;
    let tables = "[destinations]\nloopback = true\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.install(scribe::MODULE).await?;
    let client = Client::new(cluster.clients().iter().map(|host| host.address().to_string()), Options::default())?;
    let server = Server::start().await?;
    let paths: Vec<String> = (0..CALLS).map(|number| format!("/broken/{number}")).collect();
    for path in &paths {
        let question = Question { id: path.clone(), url: format!("{}{path}", server.url), ..Question::default() };
        client.write::<()>(scribe::ASK, &question).await?;
    }
    for path in &paths {
        let answer = watch_until(&client, path, |answer| answer.results > 0).await?;
        ensure!(answer.code == Code::Cancelled as u32 && answer.text == "a[DONE]", "{answer:?}");
    }
    let requests = server.requests.load(SeqCst);
    ensure!(requests == CALLS, "{CALLS} calls have made {requests} requests");
    cluster.passed()
}
