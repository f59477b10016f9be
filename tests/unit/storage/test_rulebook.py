"""Tests of `Rulebook`: a peer's rules change when a round adopts a document, not when the document arrives.

Here the document is an amendment of the charter. Before each round, a peer calls `adopt` with the rules of its last
record, and learns whether the rules that it follows have changed.
"""

from swarm.chain.run import Run
from swarm.charter.epochs import apply_document
from swarm.storage.documents import DocumentStore, Rulebook
from swarm.storage.memory_store import MemoryStore
from tests.governing import make_amendment
from tests.simulation import MEMBER_KEYS
from tests.unit.chain.samples import small_charter

RUN = Run(small_charter())
AMENDMENT = make_amendment(RUN.rules, MEMBER_KEYS[:9], from_round=5, deadlines={"floor_s": 0.5})
AMENDED_RUN = RUN.under(apply_document(RUN.rules, AMENDMENT))


def test_documents_take_effect_when_adopted_and_not_before_their_round() -> None:
    document_store = DocumentStore(MemoryStore(), sink=lambda event: None)
    rulebook = Rulebook(RUN, document_store)
    assert not rulebook.adopt(on_record=RUN.rules, round_number=4)

    # The amendment arrives during round 4, but applies only from round 5 on.
    assert document_store.take(RUN.rules, (AMENDMENT,)) == [AMENDMENT]
    assert rulebook.run is RUN
    assert not rulebook.adopt(on_record=RUN.rules, round_number=4)
    assert rulebook.run is RUN

    assert rulebook.adopt(on_record=RUN.rules, round_number=5)
    assert rulebook.run == AMENDED_RUN
    assert rulebook.unrecorded == (AMENDMENT,)

    # The record of round 5 has carried the amendment.
    assert not rulebook.adopt(on_record=AMENDED_RUN.rules, round_number=6)
    assert rulebook.unrecorded == ()


def test_all_known_documents_apply_before_the_first_round_is_adopted() -> None:
    document_store = DocumentStore(MemoryStore(), sink=lambda event: None)
    rulebook = Rulebook(RUN, document_store)
    assert rulebook.run is RUN

    document_store.take(RUN.rules, (AMENDMENT,))

    assert rulebook.run is AMENDED_RUN
    # No round has run under the amended rules, so returning to the original ones is no change.
    assert not rulebook.adopt(on_record=RUN.rules, round_number=1)
