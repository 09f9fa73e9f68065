"""Secret tokens: `from telegraft import tokens`.

No other file of the library imports this one: the component of a module that does needs hosts with feature level 13.
"""

from . import Store


def new_secret_token(store: Store) -> str:
    """32 hexadecimal digits that no caller can guess, for an invitation or a private link. All replicas get the same token. Store
    it in a table, and delete its row to end the link. Only in writes and migrations."""
    token = store.use_tokens()
    if token is None:
        raise RuntimeError("a read cannot make a secret token: make it in a command, and store it")
    return token
