"""Every change that members can be asked to sign is described in a sentence, without the charter's keys."""

import msgspec
import pytest
from msgspec.structs import replace

from swarm.charter.amendment import MAY_CHANGE, Change, changes
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Corpus, Mean, NoFloor, QualityVotes, SecureSum
from swarm.charter.revocation import LEAVES, Revocation
from swarm.charter.wording import describe_change, describe_revocation, format_reason
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import MEMBER_KEYS, peer_identity

CHARTER = legacy_charter(3, members=3)
PEER = peer_identity(7).peer_id
LAWS = Corpus(name="laws", digest="a" * 64, bytes=10, tokens=5000, licences=("CC0-1.0",), share=1.0)


def changeable_values() -> list[tuple[str, object]]:
    """Return each key that an amendment may change within a table, with a value of its type."""
    tables = [(name, getattr(CHARTER, name)) for name in MAY_CHANGE]
    tables += [("aggregation", Mean()), ("aggregation", SecureSum()), ("quality", QualityVotes())]
    values: dict[str, object] = {}
    for name, table in tables:
        if isinstance(table, msgspec.Struct):
            fields = [field for field in table.__struct_fields__ if not MAY_CHANGE[name] or field in MAY_CHANGE[name]]
            values |= {f"{name}.{field}": getattr(table, field) for field in fields}
    return list(values.items())


def test_every_key_that_may_change_has_its_own_words() -> None:
    for key, value in changeable_values():
        assert key not in " ".join(describe_change(Change(key, value, value)))


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (Change("run.final_rounds", 0, 2), "the run finishes after 2 more rounds"),
        (Change("run.final_rounds", 9, 8), "the run finishes 1 round earlier than planned"),
        (Change("run.final_rounds", 9, 0), "the run's end is called off"),
        (Change("training.inner_lr", 0.002, 0.001), "the peak learning rate changes from 0.002 to 0.001"),
        (Change("run.expires", 0, 86_400), "from 1970-01-01 00:00 UTC to 1970-01-02 00:00 UTC"),
        (Change("lr_decay.tokens", 0, 30_000), "from none to 30,000"),
        (Change("admission.kind", "mixed", "member"), "all volunteers are shut out"),
        (Change("quality", NoFloor(), QualityVotes()), "members vote on each new model"),
        (Change("data.corpora", (), (LAWS,)), "laws is added, with 5,000 tokens under CC0-1.0"),
        (Change("data.corpora", (LAWS,), (replace(LAWS, share=0.5),)), "laws gets 50.0% of the training"),
        (Change("data.corpora", (LAWS,), (replace(LAWS, licences=("MIT",)),)), "under MIT"),
        (Change("data.corpora", (LAWS,), ()), "laws is removed"),
        (Change("future.key", 1, 2), "the charter's setting future.key changes from 1 to 2"),
    ],
)
def test_a_change_is_a_sentence(change: Change, words: str) -> None:
    assert words in describe_change(change)[0]


def test_an_amendments_reason_has_the_same_words() -> None:
    amended = change_charter(CHARTER, quorum={"faults": 1})

    reason = format_reason(changes(CHARTER, amended))

    assert reason == "the number of dishonest members that the run tolerates changes from 0 to 1"


def test_a_revocation_says_who_is_shut_out_whatever_its_reason_claims() -> None:
    expulsion = Revocation(run_id="", key=MEMBER_KEYS[1].peer_id, reason=LEAVES)
    rules = Rules.genesis(CHARTER)
    open_rules = Rules.genesis(change_charter(CHARTER, admission={"kind": "mixed"}))

    assert describe_revocation(expulsion, rules).startswith("m1 is no longer a member, and all its peers are shut")
    assert describe_revocation(replace(expulsion, peer=PEER), rules).startswith(f"{PEER}, a peer of m1, is banned")
    assert describe_revocation(replace(expulsion, key=PEER), open_rules).startswith(f"the volunteer {PEER} is banned")
