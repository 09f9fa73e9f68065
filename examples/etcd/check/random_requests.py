"""Seeded random requests, on few keys so that they meet often. Some of them are wrong on purpose.

They avoid the cases that README.md lists under "Differences from etcd".
"""

import random
from collections.abc import Callable

from etcd_client import Message, messages

KEYS = [b"a", b"a\x00", b"a/1", b"a/2", b"a/3", b"a0", b"b", b"b/1", b"c", b"\x00", b"\x80", b"\xff", b"\xff\xff"]
VALUES = [b"", b"1", b"2", b"10", b"\x00", b"\xff", b"long" * 1000]
LEASES = [1, 2, 3, -4, 2**63 - 1]
# No lease may end by itself, because it would do so at different times in the two stores.
TTL_SECONDS = 3600
NO_UPPER_BOUND = b"\x00"
NESTING_MAX = 3


class RandomRequests:
    """Draws requests. The caller keeps `revision` and `compacted` current, so that drawn revisions are near them."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.revision = 1
        self.compacted = 0

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def key(self) -> bytes:
        return b"" if self.chance(0.005) else self.random.choice(KEYS)

    def range_end(self, probability: float) -> bytes:
        return self.random.choice([*KEYS, NO_UPPER_BOUND, NO_UPPER_BOUND]) if self.chance(probability) else b""

    def nearby_revision(self) -> int:
        return self.random.randint(max(1, self.compacted - 3), self.revision + 2)

    def revision_or_zero(self, probability: float) -> int:
        return self.nearby_revision() if self.chance(probability) else 0

    def unary(self) -> Message:
        """A request for KV or Lease, except for a compaction."""
        lease = self.random.choice(LEASES)
        weights: dict[Callable[[], Message], int] = {
            self.put: 30,
            self.sorted_range: 25,
            self.deletion: 6,
            self.transaction: 25,
            lambda: messages.LeaseGrantRequest(id=lease, ttl=10**10 if self.chance(0.05) else TTL_SECONDS): 6,
            lambda: messages.LeaseRevokeRequest(id=lease): 2,
            lambda: messages.LeaseKeepAliveRequest(id=lease): 2,
            lambda: messages.LeaseTimeToLiveRequest(id=lease, keys=self.chance(0.8)): 3,
            messages.LeaseLeasesRequest: 1,
        }
        return self.random.choices(list(weights), list(weights.values()))[0]()

    def put(self, may_fail: bool = True) -> Message:
        request = messages.PutRequest(key=self.key(), value=self.random.choice(VALUES), prev_kv=self.chance(0.5))
        if may_fail and self.chance(0.3):
            request.lease = self.random.choice(LEASES)
            request.ignore_lease = self.chance(0.03)
        elif may_fail and self.chance(0.15):
            request.ignore_lease = self.chance(0.5)
            request.ignore_value = self.chance(0.5)
            if request.ignore_value and self.chance(0.9):
                request.value = b""
        return request

    def deletion(self) -> Message:
        return messages.DeleteRangeRequest(key=self.key(), range_end=self.range_end(0.3), prev_kv=self.chance(0.5))

    def range(self, may_fail: bool = True) -> Message:
        return messages.RangeRequest(
            key=self.key(),
            range_end=self.range_end(0.8),
            limit=self.random.choice([0, 0, 0, 1, 2, 5]),
            revision=self.revision_or_zero(0.4) if may_fail else 0,
            sort_order=self.random.randrange(3),
            serializable=self.chance(0.1),
            keys_only=self.chance(0.2),
            count_only=self.chance(0.1),
            min_mod_revision=self.revision_or_zero(0.1),
            max_mod_revision=self.revision_or_zero(0.1),
            min_create_revision=self.revision_or_zero(0.1),
            max_create_revision=self.revision_or_zero(0.1),
        )

    def sorted_range(self) -> Message:
        request = self.range()
        if request.sort_order != messages.RangeRequest.NONE or request.limit == 0:
            request.sort_target = self.random.randrange(5)
        return request

    def comparison(self) -> Message:
        operands = {
            "version": self.random.randrange(3),
            "create_revision": self.revision_or_zero(0.6),
            "mod_revision": self.revision_or_zero(0.6),
            "value": self.random.choice(VALUES),
            "lease": self.random.choice([0, *LEASES]),
        }
        target = self.random.randrange(len(operands))
        field = self.random.choice(list(operands)) if self.chance(0.05) else list(operands)[target]
        return messages.Compare(
            key=self.key(),
            range_end=self.range_end(0.2),
            result=self.random.randrange(4),
            target=target,
            **{field: operands[field]},
        )

    def transaction(self) -> Message:
        # If both a put and a range are wrong, the releases of etcd differ in which error they report.
        return self.nested_transaction(NESTING_MAX, puts_may_fail=self.chance(0.5))

    def nested_transaction(self, levels: int, puts_may_fail: bool) -> Message:
        return messages.TxnRequest(
            compare=[self.comparison() for _ in range(self.random.randrange(3))],
            success=self.branch(levels, puts_may_fail),
            failure=self.branch(levels, puts_may_fail),
        )

    def branch(self, levels: int, puts_may_fail: bool) -> list[Message]:
        operations = [self.operation(puts_may_fail) for _ in range(self.random.randrange(4))]
        if levels > 1 and self.chance(0.25):
            nested = messages.RequestOp(request_txn=self.nested_transaction(levels - 1, puts_may_fail))
            operations.insert(self.random.randint(0, len(operations)), nested)
        return operations

    def operation(self, puts_may_fail: bool) -> Message:
        if self.chance(0.45):
            return messages.RequestOp(request_put=self.put(puts_may_fail))
        if self.chance(0.7):
            return messages.RequestOp(request_range=self.range(not puts_may_fail))
        deletion = self.deletion()
        if deletion.range_end == NO_UPPER_BOUND:
            deletion.range_end = b"\xff\xff\xff"
        return messages.RequestOp(request_delete_range=deletion)

    def watch(self) -> Message:
        start_revision = self.revision_or_zero(0.5)
        return messages.WatchCreateRequest(
            key=self.key(),
            range_end=self.range_end(0.7),
            start_revision=0 if start_revision == self.compacted else start_revision,
            filters=[kind for kind in range(2) if self.chance(0.15)],
            prev_kv=self.chance(0.5),
        )
