"""A peer without data of its own: the labels of the charter's corpora act as its data policy."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm.charter.manifest import Charter, Corpus, Data
from swarm.errors import UnlabelledDataError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.run_files import with_corpus_policy
from swarm.sovereignty.dispatch import WorkRequest, check_dispatch
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.labels import Label
from swarm.sovereignty.uses import Use
from swarm.storage.policies import kept_policies
from swarm.versioning import serialization
from tests.unit.charter import samples

LAWS = Corpus(name="laws", digest="c" * 64, bytes=10, tokens=5, licences=("CC0-1.0", "MIT"))


def providing(*corpora: Corpus) -> Charter:
    charter = samples.charter()
    tokens = replace(charter.model, tokenizer_digest="e" * 64)
    return replace(charter, model=tokens, data=Data(corpora=corpora), needs=serialization.CURRENT_RELEASE)


def test_the_charter_labels_the_runs_text_and_the_policy_is_kept(tmp_path: Path) -> None:
    charter = providing(LAWS, replace(LAWS, name="more", digest="d" * 64, licences=("GPL-2.0",)))
    config = with_corpus_policy(NodeConfig(join=(), state=str(tmp_path), corpora_bytes=10**9), charter)
    bound = config.restrictions
    assert (bound.label, bound.uses, bound.residency) == (Label.OPEN, {Use.SHARED_BASE}, None)
    assert [(used.name, used.digest, used.licence) for used in config.data] == [
        ("laws", "c" * 64, "CC0-1.0 AND MIT"),
        ("more", "d" * 64, "GPL-2.0"),
    ]
    assert [*kept_policies(tmp_path)] == [config.policy]
    in_force = ActivePolicy(config.policy, bound)
    assert check_dispatch(in_force, WorkRequest(Use.SHARED_BASE, "DE", charter)) is None
    stricter = replace(charter, data=replace(charter.data, licences=("CC0-1.0", "MIT")))
    denied = check_dispatch(in_force, WorkRequest(Use.SHARED_BASE, "DE", stricter))
    assert denied is not None
    assert "GPL-2.0" in denied.reason


def test_run_without_a_corpus_asks_for_data(tmp_path: Path) -> None:
    with pytest.raises(UnlabelledDataError, match=r"provides no text of its own: give --data"):
        with_corpus_policy(NodeConfig(join=(), state=str(tmp_path), corpora_bytes=1), providing())
    own = NodeConfig(join=(), state=str(tmp_path), policy="p")
    assert with_corpus_policy(own, providing(LAWS)) is own  # a peer with data of its own keeps its own label
