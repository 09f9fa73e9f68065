"""Cancels HTTP calls: `from telegraft import cancellation`.

No other file of the library imports this one: the component of a module that does needs hosts with feature level 14.
"""

from . import Store


def cancel_call(store: Store, name: str) -> None:
    """Ends the pending HTTP calls that `store.http` has given this `name`, once this write has succeeded. The host closes their
    connections, and makes no further attempt. Each handler gets the error CANCELLED in a later write. Without such a call, nothing
    happens."""
    store.use_cancellation(name)
