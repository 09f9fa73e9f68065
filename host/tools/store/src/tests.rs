//! Tests of bad input. The libraries under `guest/` test what the requests do.

use anyhow::Result;
use telegraft_sqlite::Value;

use crate::{frame, stores::serve};

fn request(name: &str, texts: &[&str]) -> Vec<u8> {
    let mut values = vec![Value::Text(name.into()), Value::Integer(1)];
    values.extend(texts.iter().map(|text| Value::Text((*text).into())));
    frame::encode(&values)
}

/// The first value of each reply.
fn statuses(input: &[u8]) -> Result<Vec<Value>> {
    let folder = tempfile::tempdir()?;
    let mut output = Vec::new();
    let mut statuses = Vec::new();
    serve(folder.path(), input, &mut output)?;
    let mut output = output.as_slice();
    while let Some(reply) = frame::read(&mut output)? {
        statuses.push(frame::decode(&reply)?.remove(0));
    }
    Ok(statuses)
}

#[test]
fn each_bad_request_gets_a_reply_and_the_store_goes_on() {
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n";
    let requests = [
        (request("query", &["SELECT 1"]), "failed"),
        (request("open", &[]), "ok"),
        (request("open", &[]), "failed"),
        (request("dance", &[]), "failed"),
        (request("query", &[]), "failed"),
        (request("limit", &["speed"]), "failed"),
        (vec![0, 0, 0, 0], "failed"),
        (vec![0, 0, 0, 1, 9], "failed"),
        (vec![0, 0, 0, 5, 3, 255, 255, 255, 255], "failed"),
        (request("inspect", &["ATTACH ':memory:' AS other"]), "invalid"),
        (request("begin", &["write"]), "ok"),
        (request("execute", &["CREATE TABLE t (a)"]), "ok"),
        (request("query", &[endless]), "ended"),
        (request("query", &["SELECT 1"]), "ended"),
        (frame::encode(&[Value::Text("end".into()), Value::Integer(1), Value::Integer(1)]), "ended"),
        (request("begin", &["read"]), "ok"),
        (request("query", &["SELECT a FROM t"]), "invalid"),
        (request("query", &["SELECT 1"]), "ok"),
        (request("close", &[]), "ok"),
    ];
    let input: Vec<u8> = requests.iter().flat_map(|(bytes, _)| bytes.clone()).collect();
    assert_eq!(statuses(&input).unwrap(), requests.map(|(_, status)| Value::Text(status.into())));
}

#[test]
fn input_without_frames_is_an_error() {
    assert!(statuses(b"SELECT 1;\n").unwrap_err().to_string().contains("not a request"));
    let whole = request("open", &[]);
    for length in [2, whole.len() - 1] {
        assert!(statuses(&whole[..length]).unwrap_err().to_string().contains("ends within"));
    }
}
