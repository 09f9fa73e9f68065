"""The breaks in a machine's service: `from telegraft import continuity`.

No other file of the library imports this one: the component of a module that does needs hosts with feature level 13.
"""

from . import Store


def serving_since_us(store: Store) -> int:
    """When the machine last resumed taking writes, after an election, a restart, a migration or a restore. In microseconds since
    the Unix epoch. Count a lease from this time at the earliest, because its holder could not renew it during the break."""
    return store.use_continuity("serving_since_us")


def generation(store: Store) -> int:
    """A number that grows whenever the machine's history may have gone back, as with a restore. The pair of it and
    `context.index` orders all writes, so it serves as a fencing token."""
    return store.use_continuity("generation")
