"""The product agrees with the reference model in a few random histories. `make lab NAME=histories` plays 10,000."""

from collections import Counter
from collections.abc import Iterator

import pytest

from swarm.chain import log_heads
from swarm.charter import epochs
from swarm.charter.epochs import Rules
from swarm.charter.key_change import KeyHistory
from swarm.charter.revocation import Retractions
from swarm.errors import CharterError
from swarm.storage import documents, rulebook
from swarm.storage.documents import DocumentStore
from tests.unit.governance.histories.drawing import ACTIONS
from tests.unit.governance.histories.history import play

HISTORIES = 60
MAX_HISTORIES_TO_CATCH = 300
PLANTED_FAULTS = {
    "a rollback forgets the log": (DocumentStore, "entries_after", lambda self, on_record: ()),
    "the saved log is ignored": (DocumentStore, "take_stored", lambda self, stored: None),
    "stored records are ignored": (documents, "stored_documents", lambda load_record: []),
    "one member certifies a log": (log_heads, "signers_needed", lambda rules: 1),
    "no amendment waits": (rulebook, "is_due", lambda data, round_number, min_epoch: True),
    "members that have left count": (Rules, "active_members", property(lambda self: self.charter.members)),
    "former keys sign": (epochs, "keys_for_revocation", lambda charter, history, digest: history.keys),
    "a key change keeps all peers": (KeyHistory, "admits", lambda self, signer, peer: True),
    "a key change undoes an expulsion": (Retractions, "has_expelled", lambda self, history: False),
}


@pytest.fixture
def fresh_verdicts() -> Iterator[None]:
    """Keep the verdicts of the intact product and of a faulty one apart."""
    epochs.apply_document.cache_clear()
    yield
    epochs.apply_document.cache_clear()


def test_all_nodes_agree_with_the_model_whatever_is_decided() -> None:
    happened = sum(map(play, range(HISTORIES)), Counter[str]())

    assert {f"decided: {action}" for action in ACTIONS} <= set(happened)
    assert {"a rollback", "a rollback comes before the last one's first record", "a quorum is lost"} <= set(happened)


@pytest.mark.usefixtures("fresh_verdicts")
@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_caught(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*PLANTED_FAULTS[fault])

    with pytest.raises((AssertionError, CharterError)):
        list(map(play, range(MAX_HISTORIES_TO_CATCH)))
