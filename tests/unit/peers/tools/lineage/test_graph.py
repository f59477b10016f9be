"""Tests how `tapestry lineage show` draws a model's origin, as a Graphviz graph and as text.

The model here is a *build*, which a member has fine-tuned privately in two stages and then *rebased*: re-applied to a
newer Shared Base. The drawing must never suggest that anything private has flowed into a shared model.
"""

import re

import pytest

from peers.provenance.statement import Base, Code, Counted, Lineage, Parent, Span, Stage, Statement
from peers.tools.lineage.describe import as_dot, as_text
from swarm.sovereignty.entry import Tier
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY

CURRENT_BASE = "Shared Base of round 6"
EARLIER_BASE = "Shared Base of round 5, on which stages 1 to 2 were trained"
EARLIER_BUILD = "the build on round 5 that was rebased"


def make_stage(parent: str, result: str) -> Stage:
    """Return a stage of continued pretraining (cpt) from the weights `parent` to the weights `result`."""
    return Stage(
        name="cpt",
        method="lora",
        parent=parent,
        result=result,
        data=(),
        evaluation=(),
        isolation="confined",
        started=1.0,
        finished=2.0,
    )


@pytest.fixture
def statement() -> Statement:
    participant = Counted(peer=OWN_IDENTITY.peer_id, member="acme", region="eu", weight=1, rounds=6)
    any_digest = {"x": "ab"}
    lineage = Lineage(
        kind="build",
        made_at=0.0,
        tier=Tier.PUBLIC,
        parents=(
            Parent(relation="adapter", domain="shared", name=CURRENT_BASE, digest=any_digest),
            Parent(relation="rebase", domain="shared", name=EARLIER_BASE, digest=any_digest),
            Parent(relation="rebase", domain="sovereign", name=EARLIER_BUILD, digest=any_digest),
        ),
        base=Base(run_id="11" * 32, run_name="run", round=6, record="22" * 32, state="33" * 32, epoch=0),
        rounds=(Span(first=1, last=6, rejected=0, roster=(participant,)),),
        data=(),
        stages=(make_stage(parent="base", result="one"), make_stage(parent="one", result="two")),
        code=Code(version="0", digest="44" * 32),
    )
    return Statement(subject=(), predicate=lineage)


def test_no_private_node_has_an_edge_into_a_shared_one(statement: Statement) -> None:
    graph = as_dot(statement)

    edges = re.findall(r'"([^"]*)" -> "([^"]*)" \[label="([^"]*)"\]', graph)
    assert edges == [
        # (from, to, label)
        ("acme (eu)", CURRENT_BASE, "rounds 1-6"),
        (EARLIER_BASE, "1-cpt", "rebase"),
        (EARLIER_BUILD, "1-cpt", "rebase"),
        (CURRENT_BASE, "1-cpt", "lora"),
        ("1-cpt", "2-cpt", "lora"),
    ]


def test_text_lists_the_shared_base_before_anything_that_belongs_to_the_build(statement: Statement) -> None:
    text = as_text(statement, OWN_IDENTITY.peer_id)

    before_base, from_base_on = text.split(f"\n{CURRENT_BASE}")
    assert EARLIER_BASE not in before_base
    assert EARLIER_BUILD not in before_base
    lines_after_base = from_base_on.splitlines()[1:]
    assert lines_after_base[0].startswith(f"  | rebase: {EARLIER_BASE}")
    assert lines_after_base[1].startswith(f"  | rebase: {EARLIER_BUILD}")
    assert re.findall(r"^\d+-cpt\S*", text, re.MULTILINE) == ["1-cpt", "2-cpt"]
