"""Native tests of secret tokens."""

import unittest

from telegraft import tokens
from telegraft.native import MemoryStore


class Tokens(unittest.TestCase):
    def test_only_a_write_makes_tokens_and_each_is_another_one(self) -> None:
        store = MemoryStore()
        with store.calling("write", 1, (1, 2)):
            first = tokens.new_secret_token(store)
            second = tokens.new_secret_token(store)
        self.assertRegex(first, "^[0-9a-f]{32}$")
        self.assertNotEqual(first, second)
        with self.assertRaisesRegex(RuntimeError, "a read cannot"), store.calling("read", 1, (1, 2)):
            tokens.new_secret_token(store)
