//! Decodes and validates nested transactions, as a flat list.

use std::collections::VecDeque;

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

/// The transactions that have a position in the list, but whose operations have not been decoded.
struct Backlog {
    requests: VecDeque<NestedRequest>,
    next_position: usize,
}

struct NestedRequest {
    request: TxnRequest,
    operations_max: usize,
}

/// Lists a transaction, and after it all those inside it.
pub(super) fn decode(request: TxnRequest) -> Result<Vec<Transaction>, Failure> {
    let outermost = NestedRequest { request, operations_max: OPERATIONS_MAX };
    let mut backlog = Backlog { requests: VecDeque::from([outermost]), next_position: 1 };
    let mut transactions = Vec::new();
    while let Some(NestedRequest { request, operations_max }) = backlog.requests.pop_front() {
        let longest_list = request.compare.len().max(request.success.len()).max(request.failure.len());
        let operations_left = operations_max.checked_sub(longest_list).ok_or_else(errors::too_many_operations)?;
        for comparison in &request.compare {
            errors::require_key(&comparison.key)?;
        }
        let success = backlog.decode_branch(request.success, operations_left)?;
        let failure = backlog.decode_branch(request.failure, operations_left)?;
        transactions.push(Transaction { comparisons: request.compare, success, failure });
    }
    Ok(transactions)
}

impl Backlog {
    fn decode_branch(&mut self, branch: Vec<RequestOp>, operations_max: usize) -> Result<Vec<Operation>, Failure> {
        branch.into_iter().map(|operation| self.decode_operation(operation, operations_max)).collect()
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
                self.requests.push_back(NestedRequest { request, operations_max });
                let position = self.next_position;
                self.next_position += 1;
                Ok(Operation::Nested(position))
            }
            // This is etcd's answer to an empty operation.
            None => Err(errors::key_not_found()),
        }
    }
}
