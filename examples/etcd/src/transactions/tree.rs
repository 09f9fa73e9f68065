//! Decodes and validates nested transactions, as a flat list.

use telegraft_guest::{Failure, prost::Message as _};

use crate::{
    errors,
    proto::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request},
    ranges, writes,
};

/// Maximum length of a transaction's longest list, together with those of the transactions around it. This is etcd's
/// default, and it also bounds the depth.
const OPERATIONS_MAX: usize = 128;

pub(super) struct Transaction {
    pub comparisons: Vec<Compare>,
    pub success: Vec<Operation>,
    pub failure: Vec<Operation>,
}

pub(super) enum Operation {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    /// The position of a transaction in the list. It is always after the one that contains it.
    Nested(usize),
}

impl Transaction {
    pub fn branch(&self, has_succeeded: bool) -> &[Operation] {
        if has_succeeded { &self.success } else { &self.failure }
    }
}

/// Decodes the operations in the order in which they are written, so that the first wrong one gives the error.
#[derive(Default)]
struct Decoder {
    transactions: Vec<Transaction>,
    /// The next operation is the last one.
    pending: Vec<PendingOperation>,
}

/// An operation that is not in its transaction's branch yet.
struct PendingOperation {
    request: RequestOp,
    /// The position of its transaction in the list.
    owner: usize,
    is_for_success: bool,
    /// What is left of [`OPERATIONS_MAX`], in case the operation is a transaction.
    operations_max: usize,
}

/// Lists a transaction, and after it all those inside it.
pub(super) fn decode(request: TxnRequest) -> Result<Vec<Transaction>, Failure> {
    let mut decoder = Decoder::default();
    decoder.add_transaction(request, OPERATIONS_MAX)?;
    while let Some(pending) = decoder.pending.pop() {
        let operation = decoder.decode_operation(pending.request, pending.operations_max)?;
        let owner = &mut decoder.transactions[pending.owner];
        let branch = if pending.is_for_success { &mut owner.success } else { &mut owner.failure };
        branch.push(operation);
    }
    Ok(decoder.transactions)
}

impl Decoder {
    /// Lists a transaction with empty branches, and makes its operations the next ones. Returns its position.
    fn add_transaction(&mut self, request: TxnRequest, operations_max: usize) -> Result<usize, Failure> {
        let longest_list = request.compare.len().max(request.success.len()).max(request.failure.len());
        let operations_max = operations_max.checked_sub(longest_list).ok_or_else(errors::too_many_operations)?;
        for comparison in &request.compare {
            errors::require_key(&comparison.key)?;
        }
        let owner = self.transactions.len();
        self.transactions.push(Transaction { comparisons: request.compare, success: Vec::new(), failure: Vec::new() });
        for (branch, is_for_success) in [(request.failure, false), (request.success, true)] {
            for request in branch.into_iter().rev() {
                self.pending.push(PendingOperation { request, owner, is_for_success, operations_max });
            }
        }
        Ok(owner)
    }

    fn decode_operation(&mut self, operation: RequestOp, operations_max: usize) -> Result<Operation, Failure> {
        match operation.request {
            Some(Request::RequestRange(range)) => ranges::validate(&range).map(|()| Operation::Range(range)),
            Some(Request::RequestPut(put)) => writes::validate_put(&put).map(|()| Operation::Put(put)),
            Some(Request::RequestDeleteRange(deletion)) => {
                errors::require_key(&deletion.key).map(|()| Operation::Delete(deletion))
            }
            Some(Request::RequestTxn(encoded)) => {
                let request = TxnRequest::decode(encoded.as_slice())
                    .map_err(|error| Failure::invalid_argument(format!("a nested transaction is invalid: {error}")))?;
                self.add_transaction(request, operations_max).map(Operation::Nested)
            }
            // This is etcd's answer to an empty operation.
            None => Err(errors::key_not_found()),
        }
    }
}
