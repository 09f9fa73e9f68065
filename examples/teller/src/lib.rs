//! The module for tests of calls and settings: `teller.v1.Teller`, which moves money between machines, and records what
//! it sees.
//!
//! Two settings give it a bug that tests must find. With `bug.refund`, it refunds a failed transfer that may have been
//! applied. With `bug.repeat_url`, it follows a failed request with a new one of that URL, which has another key.

#![deny(unsafe_code)]

/// Messages and methods of the service, generated from its .proto file.
#[allow(missing_docs)]
pub mod proto {
    telegraft_guest::include_proto!("teller.v1");
}

use std::time::Duration;

use telegraft_guest::{
    CallError, Command, Encoded, Failure, Handler, HttpRequest, HttpResponse, Method, Migration, Query, Retry, params,
    prost::Message as _,
};

use crate::proto::{
    BounceRequest, CreditReply, CreditRequest, DepositRequest, Done, Ended, Header, HttpCall, MachineCall, Results,
    ResultsRequest, Sender, Setting, SettingRequest, Switches, TellerService, Ticket, Totals, TotalsRequest,
    TransferRequest,
};

/// The module for tests of calls and settings.
pub struct Teller;

telegraft_guest::module!(Teller {
    name: "teller",
    migrations: MIGRATIONS,
    services: [TellerService],
    handlers: [
        CREDITED: Handler<Ticket, CreditReply> = credited,
        RESPONDED: Handler<Ticket, HttpResponse> = responded,
        REPLIED: Handler<Ticket, Encoded> = replied,
    ],
});

const MIGRATIONS: &[Migration] = &[Migration::new(&[
    "CREATE TABLE totals (balance INTEGER NOT NULL, calls INTEGER NOT NULL DEFAULT 0, tickets INTEGER NOT NULL DEFAULT 0,
        results INTEGER NOT NULL DEFAULT 0, repeated INTEGER NOT NULL DEFAULT 0, in_doubt INTEGER NOT NULL DEFAULT 0,
        bounces INTEGER NOT NULL DEFAULT 0, switches BLOB NOT NULL DEFAULT x'') STRICT",
    "CREATE TABLE awaited (call INTEGER PRIMARY KEY, amount INTEGER NOT NULL) STRICT",
    "CREATE TABLE receivers (machine TEXT PRIMARY KEY, number INTEGER NOT NULL) STRICT, WITHOUT ROWID",
    "CREATE TABLE senders (machine TEXT PRIMARY KEY, number INTEGER NOT NULL, credits INTEGER NOT NULL) STRICT, WITHOUT ROWID",
    "CREATE TABLE results (entry INTEGER PRIMARY KEY, ended BLOB NOT NULL) STRICT",
    "CREATE TABLE anomalies (entry INTEGER PRIMARY KEY, what TEXT NOT NULL) STRICT",
])
.then(open)];

fn open(cx: &Command<'_>) -> Result<(), Failure> {
    let opening: i64 = cx.setting("opening").and_then(|text| text.parse().ok()).unwrap_or(0);
    cx.execute("INSERT INTO totals (balance) VALUES (?1)", params![opening])?;
    Ok(())
}

impl proto::Teller for Teller {
    fn deposit(cx: &Command<'_>, request: DepositRequest) -> Result<Done, Failure> {
        add_to_balance(cx, request.amount)?;
        Ok(Done { index: cx.index(), first_call: 0 })
    }

    fn transfer(cx: &Command<'_>, request: TransferRequest) -> Result<Done, Failure> {
        let TransferRequest { to, amount, reject, repeats, fail } = request;
        let done = make_calls(cx, repeats, Some(amount), |ticket| {
            add_to_balance(cx, amount.saturating_neg())?;
            let next =
                "INSERT INTO receivers VALUES (?1, 1) ON CONFLICT DO UPDATE SET number = number + 1 RETURNING number";
            let (number,) = if reject { (0,) } else { cx.query_one(next, params![to])? };
            let credit = CreditRequest { amount, number, reject };
            cx.call_then(&to, &TellerService::CREDIT, &credit, &Teller::CREDITED, &ticket);
            Ok(())
        })?;
        refuse_if(fail).map(|()| done)
    }

    fn credit(cx: &Command<'_>, request: CreditRequest) -> Result<CreditReply, Failure> {
        refuse_if(request.reject)?;
        let machine = cx.caller().machine().unwrap_or_default();
        let number = request.number;
        let last: u64 = cx.query_value("SELECT number FROM senders WHERE machine = ?1", params![machine])?.unwrap_or(0);
        if number != 0 && number != last + 1 {
            let kind = match number.cmp(&last) {
                std::cmp::Ordering::Less => "wrong order",
                std::cmp::Ordering::Equal => "repetition",
                std::cmp::Ordering::Greater => "gap",
            };
            let what = format!("{kind}: {number} after {last} from {machine}");
            cx.execute("INSERT INTO anomalies VALUES (?1, ?2)", params![cx.index(), what])?;
        }
        cx.execute(
            "INSERT INTO senders VALUES (?1, ?2, 1) ON CONFLICT DO UPDATE SET number = ?2, credits = credits + 1",
            params![machine, number.max(last)],
        )?;
        let balance = add_to_balance(cx, request.amount)?;
        let roles = cx.caller().roles.clone();
        Ok(CreditReply { balance, machine: machine.to_owned(), roles, index: cx.index() })
    }

    fn request(cx: &Command<'_>, call: HttpCall) -> Result<Done, Failure> {
        let ms = |ms: u32| Duration::from_millis(ms.into());
        let retry = Retry {
            attempts: call.attempts,
            first_pause: ms(call.first_pause_ms),
            pause_max: ms(call.pause_max_ms),
            give_up_after: Duration::from_millis(call.give_up_after_ms),
            statuses: call.statuses.iter().filter_map(|status| u16::try_from(*status).ok()).collect(),
        };
        let method = if call.method.is_empty() { "POST" } else { &call.method };
        let mut request =
            HttpRequest::new(method, call.url).with_body(call.body).with_timeout(ms(call.timeout_ms)).with_retry(retry);
        for Header { name, value, secret } in call.headers {
            request = if secret.is_empty() {
                request.with_header(name, value)
            } else {
                request.with_secret_header(name, value, secret)
            };
        }
        let done = make_calls(cx, call.repeats, (!call.without_callback).then_some(0), |ticket| {
            let mut request = request.clone();
            if !call.number_header.is_empty() {
                request = request.with_header(&call.number_header, ticket.call.to_string());
            }
            if call.without_callback {
                cx.http(&request);
            } else {
                cx.http_then(&request, &Teller::RESPONDED, &ticket);
            }
            Ok(())
        })?;
        refuse_if(call.fail).map(|()| done)
    }

    fn call(cx: &Command<'_>, call: MachineCall) -> Result<Done, Failure> {
        let method = Method::new(&call.method);
        let request = Encoded(call.request);
        make_calls(cx, call.repeats, (!call.without_callback).then_some(0), |ticket| {
            if call.without_callback {
                cx.call(&call.machine, &method, &request);
            } else {
                cx.call_then(&call.machine, &method, &request, &Teller::REPLIED, &ticket);
            }
            Ok(())
        })
    }

    fn bounce(cx: &Command<'_>, mut request: BounceRequest) -> Result<Done, Failure> {
        cx.execute("UPDATE totals SET bounces = bounces + 1", params![])?;
        let should_continue = (request.endless || request.count > 0) && !switches(cx)?.stop_bounces;
        let next = if should_continue { request.machines.first().cloned() } else { None };
        let Some(next) = next else {
            return Ok(Done { index: cx.index(), first_call: 0 });
        };
        request.machines.rotate_left(1);
        request.count = request.count.saturating_sub(1);
        make_calls(cx, 0, None, |_| {
            cx.call(&next, &TellerService::BOUNCE, &request);
            Ok(())
        })
    }

    fn switch(cx: &Command<'_>, switches: Switches) -> Result<Done, Failure> {
        cx.execute("UPDATE totals SET switches = ?1", params![switches.encode_to_vec()])?;
        Ok(Done { index: cx.index(), first_call: 0 })
    }

    fn get_totals(cx: &Query<'_>, _: TotalsRequest) -> Result<Totals, Failure> {
        let (balance, calls, results, repeated_results, in_doubt, bounces) =
            cx.query_one("SELECT balance, calls, results, repeated, in_doubt, bounces FROM totals", params![])?;
        let (awaited, in_transit) =
            cx.query_one("SELECT count(*), coalesce(sum(amount), 0) FROM awaited", params![])?;
        let anomalies = cx.query_as::<(String,)>("SELECT what FROM anomalies ORDER BY entry LIMIT 100", params![])?;
        let senders = cx.query_as("SELECT machine, number, credits FROM senders ORDER BY machine", params![])?;
        let senders: Vec<_> =
            senders.into_iter().map(|(machine, number, credits)| Sender { machine, number, credits }).collect();
        let credits = senders.iter().map(|sender| sender.credits).sum();
        let anomalies = anomalies.into_iter().map(|(what,)| what).collect();
        Ok(Totals {
            balance,
            calls,
            awaited,
            results,
            repeated_results,
            in_transit,
            in_doubt,
            credits,
            bounces,
            anomalies,
            senders,
        })
    }

    fn list_results(cx: &Query<'_>, request: ResultsRequest) -> Result<Results, Failure> {
        let sql = "SELECT ended FROM results WHERE entry > ?1 ORDER BY entry LIMIT 10000";
        let rows = cx.query_as::<(Vec<u8>,)>(sql, params![request.after_index])?;
        Ok(Results { results: rows.iter().map(|(ended,)| decode(ended)).collect::<Result<_, _>>()? })
    }

    fn get_setting(cx: &Query<'_>, request: SettingRequest) -> Result<Setting, Failure> {
        Ok(Setting { value: cx.setting(&request.name) })
    }
}

/// Runs `call` once, and `repeats` more times. With an `amount`, each call gets a numbered ticket, and is recorded in
/// the table `awaited` until its result arrives. Without one, the calls get empty tickets.
fn make_calls(
    cx: &Command<'_>,
    repeats: u32,
    amount: Option<i64>,
    call: impl Fn(Ticket) -> Result<(), Failure>,
) -> Result<Done, Failure> {
    let count = u64::from(repeats) + 1;
    let sql = "UPDATE totals SET calls = calls + ?1, tickets = tickets + ?2 RETURNING tickets - ?2 + 1";
    let (first,): (u64,) = cx.query_one(sql, params![count, if amount.is_some() { count } else { 0 }])?;
    for number in first..first + count {
        let ticket = amount.map(|amount| Ticket { call: number, amount });
        if let Some(Ticket { call, amount }) = ticket {
            cx.execute("INSERT INTO awaited VALUES (?1, ?2)", params![call, amount])?;
        }
        call(ticket.unwrap_or_default())?;
    }
    Ok(Done { index: cx.index(), first_call: amount.map_or(0, |_| first) })
}

/// Handles the result of a transfer. The amount is refunded only if the credit has certainly not been applied.
fn credited(cx: &Command<'_>, ticket: Ticket, result: Result<CreditReply, CallError>) -> Result<(), Failure> {
    match &result {
        Ok(_) => {}
        Err(error) if error.may_have_arrived => record_in_doubt(cx, ticket.amount)?,
        Err(_) => drop(add_to_balance(cx, ticket.amount)?),
    }
    record_result(cx, ticket, result.map(|reply| Ended { body: reply.encode_to_vec(), ..Ended::default() }))
}

fn responded(cx: &Command<'_>, ticket: Ticket, result: Result<HttpResponse, CallError>) -> Result<(), Failure> {
    if let Some(url) = result.as_ref().err().and_then(|_| cx.setting("bug.repeat_url")) {
        cx.http(&HttpRequest::new("POST", url));
    }
    let ended = |HttpResponse { status, headers, body }| {
        let headers = headers.into_iter().map(|(name, value)| Header { name, value, secret: String::new() }).collect();
        Ended { status: status.into(), headers, body, ..Ended::default() }
    };
    record_result(cx, ticket, result.map(ended))
}

fn replied(cx: &Command<'_>, ticket: Ticket, result: Result<Encoded, CallError>) -> Result<(), Failure> {
    record_result(cx, ticket, result.map(|Encoded(body)| Ended { body, ..Ended::default() }))
}

/// Counts a result and keeps it, unless a switch says otherwise.
fn record_result(cx: &Command<'_>, ticket: Ticket, result: Result<Ended, CallError>) -> Result<(), Failure> {
    let switches = switches(cx)?;
    if switches.trap_handlers {
        std::process::abort();
    }
    refuse_if(switches.fail_handlers)?;
    let awaited = cx.execute("DELETE FROM awaited WHERE call = ?1", params![ticket.call])?;
    cx.execute("UPDATE totals SET results = results + 1, repeated = repeated + 1 - ?1", params![awaited])?;
    if !switches.forget_results {
        let ended = result.unwrap_or_else(|CallError { code, message, may_have_arrived }| Ended {
            code: code as u32,
            message,
            may_have_arrived,
            ..Ended::default()
        });
        let ended = Ended { call: ticket.call, index: cx.index(), time_us: cx.now_us(), ..ended };
        cx.execute("INSERT INTO results VALUES (?1, ?2)", params![cx.index(), ended.encode_to_vec()])?;
    }
    Ok(())
}

/// Adds to the balance, and returns it.
fn add_to_balance(cx: &Command<'_>, amount: i64) -> Result<i64, Failure> {
    let (balance,) = cx.query_one("UPDATE totals SET balance = balance + ?1 RETURNING balance", params![amount])?;
    Ok(balance)
}

/// Records an amount whose transfer may or may not have been applied. The injected bug `bug.refund` refunds it instead.
fn record_in_doubt(cx: &Command<'_>, amount: i64) -> Result<(), Failure> {
    if cx.setting("bug.refund").is_some() {
        return add_to_balance(cx, amount).map(drop);
    }
    cx.execute("UPDATE totals SET in_doubt = in_doubt + ?1", params![amount])?;
    Ok(())
}

fn switches(cx: &Query<'_>) -> Result<Switches, Failure> {
    decode(&cx.query_one::<(Vec<u8>,)>("SELECT switches FROM totals", params![])?.0)
}

fn decode<M: telegraft_guest::prost::Message + Default>(bytes: &[u8]) -> Result<M, Failure> {
    M::decode(bytes).map_err(|error| Failure::internal(error.to_string()))
}

fn refuse_if(is_asked: bool) -> Result<(), Failure> {
    if is_asked { Err(Failure::failed_precondition("the teller was asked to refuse this")) } else { Ok(()) }
}
