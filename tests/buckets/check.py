"""Checks a project's files against a real S3 server. `make files-check` runs this, with benches/ on the module path."""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from http import HTTPStatus
from itertools import islice

from files import HOSTS, PREFIX, SETTINGS, Cabinet, arguments, blocks, digest, started
from healing import until
from launcher import CallError, Json
from seaweed import SECRET_KEY, Seaweed

# Hosts send larger files in several parts.
PART_BYTES = 5 << 20
TIMES = 'keep_deleted = "2s"\nattach_within = "60s"\n'
WRONG_KEY = "a-key-that-the-bucket-refuses"
PATIENCE_SECONDS = 240


def attach(hosts: Cabinet, size: int) -> Json:
    file = hosts.papers("Attach", id=hosts.upload(1, size)["id"])
    assert (int(file.get("size", 0)), file["sha256"]) == (size, digest(blocks(size))), file
    return file


def is_unavailable(attempt: Callable[[], object]) -> bool:
    """Whether an attempt fails, which it may do only with 503 and without a key."""
    try:
        attempt()
    except CallError as error:
        status, message = error.args
    else:
        return False
    print(" ", message)
    assert status == HTTPStatus.SERVICE_UNAVAILABLE, status
    assert not any(key in message for key in (SECRET_KEY, WRONG_KEY))
    return True


def check_attached(hosts: Cabinet) -> bool:
    for file in hosts.papers("List")["papers"]:
        for host in HOSTS:
            assert digest(hosts.download(host, file["link"])) == file["sha256"], file
    return True


def sizes_and_ranges(hosts: Cabinet, _: Seaweed) -> None:
    sizes = (0, 1, PART_BYTES - 1, PART_BYTES, PART_BYTES + 1, 2 * PART_BYTES)
    files = [attach(hosts, size) for size in sizes]
    link, content = hosts.link(files[-1]), b"".join(blocks(sizes[-1]))
    across = (f"{PART_BYTES - 9}-{PART_BYTES + 9}", content[PART_BYTES - 9 : PART_BYTES + 10])
    for asked, expected in (("0-0", content[:1]), ("-7", content[-7:]), ("1000-", content[1000:]), across):
        assert b"".join(hosts.download(1, link, range=f"bytes={asked}")) == expected, asked


def broken_uploads(hosts: Cabinet, bucket: Seaweed) -> None:
    """A client leaves, and a host is killed, each when the bucket has a part."""
    for kills in (False, True):
        before = set(bucket.keys(".uploads"))
        with closing(hosts.begin_upload(3, 4 * PART_BYTES)) as connection:
            connection.send(islice(blocks(4 * PART_BYTES), 8))
            until("a part", lambda known=before: set(bucket.keys(".uploads")) - known, PATIENCE_SECONDS)
            if kills:
                hosts.living[3].kill()
                hosts.living[3].wait()
    hosts.serve(3, SETTINGS)


def wrong_key(hosts: Cabinet, bucket: Seaweed) -> None:
    hosts.set_key(bucket, WRONG_KEY)
    until("a refusal", lambda: is_unavailable(partial(hosts.upload, 1, 100)), PATIENCE_SECONDS)
    hosts.set_key(bucket, SECRET_KEY)


def bucket_down(hosts: Cabinet, bucket: Seaweed) -> None:
    file, waiting = attach(hosts, 100), hosts.upload(1, 200)
    bucket.stop()
    hosts.papers("Attach", id=waiting["id"])
    assert is_unavailable(partial(hosts.upload, 1, 100))
    assert is_unavailable(lambda: digest(hosts.download(1, hosts.link(file))))
    hosts.papers("Delete", id=file["id"])
    bucket.start()


def removal(hosts: Cabinet, bucket: Seaweed) -> None:
    """Only attached files stay, also of the earlier checks."""
    hosts.upload(2, 300)
    hosts.papers("Delete", id=attach(hosts, PART_BYTES + 2)["id"])
    attached = {file["id"] for file in hosts.papers("List")["papers"]}

    def stored() -> set[str]:
        return {key.rsplit("/", 1)[1] for key in bucket.keys(PREFIX) if "/_claims/" not in key}

    until("the removal of all other objects", lambda: stored() == attached, PATIENCE_SECONDS)
    until("the removal of unfinished uploads", lambda: not bucket.keys(".uploads"), PATIENCE_SECONDS)


def main() -> None:
    with started(arguments(__doc__).parse_args(), TIMES) as (hosts, bucket):
        for check in (sizes_and_ranges, broken_uploads, wrong_key, bucket_down, removal):
            print(check.__name__, flush=True)
            check(hosts, bucket)
            until("each host to serve the attached files", partial(check_attached, hosts), PATIENCE_SECONDS)
            assert not any(key in hosts.log(host) for key in (SECRET_KEY, WRONG_KEY) for host in HOSTS)


if __name__ == "__main__":
    main()
