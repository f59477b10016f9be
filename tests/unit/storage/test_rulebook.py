"""Tests of `Rulebook`: a peer's rules change when a round adopts a document, not when the document arrives."""

from swarm.chain.run import Run
from swarm.charter.epochs import apply_document
from swarm.storage.documents import DocumentStore, Rulebook
from swarm.storage.memory_store import MemoryStore
from tests.governing import make_amendment
from tests.simulation import MEMBER_KEYS
from tests.unit.chain.samples import small_charter

RUN = Run(small_charter())
AMENDMENT = make_amendment(RUN.rules, MEMBER_KEYS[:9], from_round=5, deadlines={"floor_s": 0.5})
AMENDED = RUN.under(apply_document(RUN.rules, AMENDMENT))


def test_documents_take_effect_when_adopted_and_not_before_their_round() -> None:
    document_store = DocumentStore(MemoryStore(), lambda event: None)
    rulebook = Rulebook(RUN, document_store)
    assert not rulebook.adopt(RUN.rules, 4)
    assert document_store.take(RUN.rules, (AMENDMENT,)) == [AMENDMENT]
    assert rulebook.run is RUN, "a group ends under the rules it began with"
    assert not rulebook.adopt(RUN.rules, 4)
    assert rulebook.run is RUN
    assert rulebook.adopt(RUN.rules, 5)
    assert (rulebook.run, rulebook.unrecorded) == (AMENDED, (AMENDMENT,))
    assert not rulebook.adopt(AMENDED.rules, 6)
    assert rulebook.unrecorded == ()


def test_all_known_documents_apply_before_there_is_a_head() -> None:
    document_store = DocumentStore(MemoryStore(), lambda event: None)
    rulebook = Rulebook(RUN, document_store)
    assert rulebook.run is RUN
    document_store.take(RUN.rules, (AMENDMENT,))
    assert rulebook.run is AMENDED
    assert not rulebook.adopt(RUN.rules, 1), "rules that were never in force are not left"
