"""Native tests of the library."""

import datetime
import itertools
import random
import time
import unittest

from google.protobuf import descriptor_pool, message, message_factory
from module import module
from telegraft import Context, StoreError, codec, entry
from telegraft.native import MemoryStore
from telegraft.testing import Machine

SHAPES = message_factory.GetMessageClass(descriptor_pool.Default().FindMessageTypeByName("Odd_Names.V1.Shapes"))
EDGES = [sign * (1 << bits) + step for bits in (0, 7, 14, 28, 31, 32, 56, 63, 64) for sign in (1, -1) for step in (-1, 0)]
WHEN = datetime.datetime(1960, 1, 2, 3, 4, 5, 6, datetime.timezone.utc)
GROUPS = [
    EDGES,
    [number for number in EDGES if 0 <= number < 1 << 31],
    [number for number in EDGES if 0 <= number < 1 << 63],
    [0],
    [True, False],
    [0.0, -0.0, 1.5, 1e-50, 1e39, float("inf"), float("nan")],
    ["", "a\0", "é" * 100, "RED"],
    [b"", b"\0"],
    [{}, {"seconds": 1}, {"int32": 1}, WHEN],
]


def outcome(encode):
    try:
        return encode()
    except (TypeError, ValueError, LookupError, AttributeError, message.EncodeError):
        return "refused"


class Library(unittest.TestCase):
    def test_dicts_are_encoded_or_refused_as_by_protobuf(self):
        def check(fields):
            expected = outcome(lambda: SHAPES(**fields).SerializeToString(deterministic=True))
            self.assertEqual(outcome(lambda: codec.encode(SHAPES, fields)), expected, fields)

        for name in SHAPES.DESCRIPTOR.fields_by_name:
            for group in GROUPS:
                for value in [*group, group, []]:
                    check({name: value})
        check({"name": "a", "nested": {}})

    def test_columns_are_encoded_like_single_messages(self):
        encoder = codec.encoder_of(SHAPES.DESCRIPTOR)
        for name in SHAPES.DESCRIPTOR.fields_by_name:
            for group in GROUPS:
                for values in group * 8, [None, *group] * 8:
                    rows = [{name: value, "uint32": 5} for value in values]
                    expected = outcome(lambda rows=rows: [encoder.encode(row) for row in rows])
                    self.assertEqual(outcome(lambda rows=rows: encoder.encode_all(rows)), expected, rows)

    def test_no_id_or_random_value_follows_from_an_earlier_one(self):
        ids = list(itertools.islice(Context(1, 1, (2, 3)).ids(), 300))
        self.assertEqual(sorted(ids), ids)
        low_bits = [int(one[-8:], 16) for one in ids]
        self.assertEqual(len({after - before for before, after in itertools.pairwise(low_bits)}), 299)

        entry.begin(1, 1, (2, 3), is_read=False)
        self.addCleanup(entry.end)
        for generator in random, random.Random():
            generator.getrandbits(32)
            # The values so far have left no state from which the next ones follow.
            self.assertEqual(generator.getstate()[1][-1], 624)
            state = generator.getstate()
            drawn = generator.random()
            generator.setstate(state)
            self.assertEqual(generator.random(), drawn)

    def test_clocks_and_random_sources_are_the_usual_ones_outside_of_calls(self):
        machine = Machine(module)
        machine.apply("Write", name="clocks")
        self.assertGreater(time.time(), machine.time_us / 1e6 + 1)
        self.assertNotEqual(random.Random().random(), random.Random().random())


class Rows(unittest.TestCase):
    def test_a_dict_that_would_lose_a_column_is_refused(self):
        store = MemoryStore()
        with self.assertRaisesRegex(StoreError, "several columns have the name id"):
            store.dicts("SELECT 1 AS id, 2 AS room, 3 AS id")
        self.assertEqual(store.dicts("SELECT 1 AS id, 2 AS room"), [{"id": 1, "room": 2}])
