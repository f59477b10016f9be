"""A server without records tells its operator when the run has continued without an entry of its log."""

from pathlib import Path

import pytest

from bootstrap.lost_entries import describe_conflict
from swarm.charter.log import Log
from swarm.net import wire
from tests.unit.charter.key_changes import NEW, NEWER, OLD, WITH_LOG, change
from tests.unit.storage.certified_log import LOG, certified_store, sign_head

FIRST_ENTRY = Log(WITH_LOG).extended(LOG.documents[:1])
LONGER_LOG = LOG.extended([change(LOG.rules, NEW, NEWER)])
RIVAL_KEY_CHANGE = change(FIRST_ENTRY.rules, OLD, NEWER)


def warning_after(log: Log, requests: tuple[bytes, ...] = ()) -> str:
    """Push a peer's log and requests to a server that has `LOG`, and return the server's warning."""
    push = wire.PushDocuments((*log.documents, *requests), (sign_head(log, 1),))
    server = certified_store()
    server.take(push.documents, push.heads)
    assert server.log.documents[: len(LOG.documents)] == LOG.documents
    return describe_conflict(server, push, Path("server"))


def test_a_conflicting_log_names_the_entry_and_the_folder() -> None:
    warning = warning_after(FIRST_ENTRY.extended([RIVAL_KEY_CHANGE]))

    assert f"m0 has set its key to {NEW.peer_id}" in warning
    assert f"empty {Path('server', 'governance')}" in warning


@pytest.mark.parametrize("log", [FIRST_ENTRY, LOG, LONGER_LOG], ids=["behind", "same", "ahead"])
def test_a_peer_on_the_same_log_causes_no_warning_even_with_a_void_request(log: Log) -> None:
    assert warning_after(log, (RIVAL_KEY_CHANGE,)) == ""
