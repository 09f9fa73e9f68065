//! Txn: chooses the branches of a transaction and of those inside it, and runs their operations.
//!
//! Transactions can be nested 128 deep, and a module's stack has 16 KiB. So no function here calls itself.

mod comparisons;
mod conflicts;
mod tree;

use telegraft_guest::{Command, Failure, Query, prost::Message as _};

use self::tree::{Operation, Transaction};
use crate::{
    errors,
    proto::{ResponseOp, TxnRequest, TxnResponse, response_op::Response},
    ranges,
    writes::Writer,
};

/// A transaction that has begun to run.
struct Frame<'a> {
    remaining_operations: std::slice::Iter<'a, Operation>,
    response: TxnResponse,
}

pub(crate) fn run(command: &Command<'_>, request: TxnRequest) -> Result<TxnResponse, Failure> {
    let transactions = tree::decode(request)?;
    conflicts::check(&transactions)?;
    let outcomes = decide(command, &transactions)?;
    let begin = |index: usize| Frame {
        remaining_operations: transactions[index].branch(outcomes[index]).iter(),
        response: TxnResponse { succeeded: outcomes[index], ..TxnResponse::default() },
    };

    let mut writer = Writer::begin(command)?;
    let revision_before = writer.revisions().newest;
    let mut outer_frames = Vec::new();
    let mut frame = begin(0);
    loop {
        let response = match frame.remaining_operations.next() {
            // The transaction's own revision does not exist until it has ended.
            Some(Operation::Range(range)) if range.revision > revision_before => return Err(errors::future_revision()),
            Some(Operation::Range(range)) => Response::ResponseRange(ranges::read(command, writer.revisions(), range)?),
            Some(Operation::Put(put)) => Response::ResponsePut(writer.put(put)?),
            Some(Operation::Delete(deletion)) => Response::ResponseDeleteRange(writer.delete_range(deletion)?),
            Some(Operation::Nested(index)) => {
                outer_frames.push(std::mem::replace(&mut frame, begin(*index)));
                continue;
            }
            None => {
                frame.response.header = writer.revisions().header();
                let Some(outer_frame) = outer_frames.pop() else {
                    return Ok(frame.response);
                };
                Response::ResponseTxn(std::mem::replace(&mut frame, outer_frame).response.encode_to_vec())
            }
        };
        frame.response.responses.push(ResponseOp { response: Some(response) });
    }
}

/// For each transaction that will run, whether its comparisons hold. Even a nested one compares the state from before
/// the outermost began.
fn decide(query: &Query<'_>, transactions: &[Transaction]) -> Result<Vec<bool>, Failure> {
    let mut outcomes = vec![false; transactions.len()];
    let mut undecided = vec![0];
    while let Some(index) = undecided.pop() {
        outcomes[index] = comparisons::all_hold(query, &transactions[index].comparisons)?;
        for operation in transactions[index].branch(outcomes[index]) {
            if let Operation::Nested(nested) = operation {
                undecided.push(*nested);
            }
        }
    }
    Ok(outcomes)
}
