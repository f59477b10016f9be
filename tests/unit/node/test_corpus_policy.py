"""A peer without data of its own trains on the run's open text, its *corpora*. The charter then sets its policy."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarm import events
from swarm.chain.held_out import recorded_corpus
from swarm.charter.manifest import Charter, Corpus, Data
from swarm.corpora import mailbox
from swarm.errors import UnlabelledDataError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.replay import keep_replaying, with_replay
from swarm.node.run_files import CorporaInForce, with_corpus_policy
from swarm.sandbox.start import SCRATCH_NAME
from swarm.sovereignty.dispatch import WorkRequest, check_dispatch
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.labels import Label
from swarm.sovereignty.uses import Use
from swarm.storage.policies import kept_policies
from swarm.versioning import serialization
from tests.simulated.swarm_helpers import in_virtual_time
from tests.unit.charter import samples

LAWS = Corpus(name="laws", digest="c" * 64, bytes=10, tokens=5, licences=("CC0-1.0", "MIT"))
CODE = Corpus(name="code", digest="d" * 64, bytes=10, tokens=5, licences=("GPL-2.0",))


def make_charter_with(*corpora: Corpus) -> Charter:
    charter = samples.charter()
    model = replace(charter.model, tokenizer_digest="e" * 64)
    return replace(charter, model=model, data=Data(corpora=corpora), needs=serialization.CURRENT_RELEASE)


@pytest.fixture
def config_without_data(tmp_path: Path) -> NodeConfig:
    return NodeConfig(join=(), state=str(tmp_path), corpora_bytes=10**9)


def test_the_charter_labels_the_runs_text_and_the_policy_is_kept(config_without_data: NodeConfig) -> None:
    config = with_corpus_policy(config_without_data, make_charter_with(LAWS, CODE))

    assert config.restrictions.label == Label.OPEN
    assert config.restrictions.uses == {Use.SHARED_BASE}
    assert config.restrictions.residency is None
    assert {data.name: data.digest for data in config.data} == {"laws": LAWS.digest, "code": CODE.digest}
    assert [data.licence for data in config.data] == ["CC0-1.0 AND MIT", "GPL-2.0"]
    assert list(kept_policies(Path(config.state))) == [config.policy]


def test_policy_allows_training_only_while_the_charter_accepts_all_licences(config_without_data: NodeConfig) -> None:
    charter = make_charter_with(LAWS, CODE)
    config = with_corpus_policy(config_without_data, charter)
    policy = ActivePolicy(config.policy, config.restrictions)
    charter_without_gpl = replace(charter, data=replace(charter.data, licences=("CC0-1.0", "MIT")))

    assert check_dispatch(policy, WorkRequest(Use.SHARED_BASE, "DE", charter)) is None

    denial = check_dispatch(policy, WorkRequest(Use.SHARED_BASE, "DE", charter_without_gpl))
    assert denial is not None
    assert "GPL-2.0" in denial.reason


@in_virtual_time
async def test_trainer_and_user_learn_of_a_removed_corpus_without_any_supply(tmp_path: Path) -> None:
    corpora = [LAWS, CODE]
    notes: list[events.AnyEvent] = []
    watching = asyncio.create_task(CorporaInForce(lambda: corpora, tmp_path, notes.append).watch())
    await asyncio.sleep(1.0)

    corpora.remove(CODE)
    await asyncio.sleep(0.25)
    watching.cancel()

    assert mailbox.read_named_corpora(tmp_path).digests == {LAWS.digest}
    text = "the run has removed the text code, so this peer no longer trains on it"
    assert notes == [events.Note(text=text, is_warning=True)]


def test_run_without_a_corpus_asks_for_data(config_without_data: NodeConfig) -> None:
    with pytest.raises(UnlabelledDataError, match=r"provides no text of its own: give --data"):
        with_corpus_policy(config_without_data, make_charter_with())


def test_peer_with_data_of_its_own_keeps_its_policy(tmp_path: Path) -> None:
    config = NodeConfig(join=(), state=str(tmp_path), policy="its own")

    assert with_corpus_policy(config, make_charter_with(LAWS)) is config


@in_virtual_time
async def test_a_peer_with_its_own_text_records_each_replay_corpus_and_deletes_a_removed_one(tmp_path: Path) -> None:
    laws = replace(LAWS, share=0.25, replay=True)
    code = replace(CODE, share=0.1, replay=True)
    scratch = tmp_path / SCRATCH_NAME
    downloads = Mock(all_sources=list, lock=asyncio.Lock())
    downloads.engine.caller.peer_id = "peer"
    downloads.engine.run_now.charter = make_charter_with(laws)
    own = NodeConfig(join=(), state=str(tmp_path), policy="own", replay_bytes=10**9)
    recorded = [with_replay(own, make_charter_with(laws))]
    replaying = asyncio.create_task(keep_replaying(recorded[0], downloads, recorded.append))

    await asyncio.sleep(70)
    assert mailbox.read_shares(scratch) == {laws.digest: 0.25}
    assert "nobody gives corpus laws" in downloads.sink.call_args.args[0].text

    (tmp_path / "corpora" / laws.digest).mkdir(exist_ok=True)
    downloads.engine.run_now.charter = make_charter_with(code)
    await asyncio.sleep(1)
    assert mailbox.read_shares(scratch) == {code.digest: 0.1}
    assert mailbox.read_offer(mailbox.folder_of(scratch, laws.digest)).is_withdrawn
    assert not (tmp_path / "corpora" / laws.digest).exists()

    downloads.engine.run_now.charter = make_charter_with()
    await asyncio.sleep(1)
    assert not mailbox.read_shares(scratch)
    assert not replaying.done()
    replaying.cancel()
    names = [[data.name for data in config.replay_data] for config in recorded]
    assert names == [["replay:laws"], ["replay:laws", "replay:code"]]
    assert replace(recorded[-1], replay_data=()) == own


def test_records_state_the_loss_on_the_largest_corpus_that_is_not_replay() -> None:
    replay = replace(CODE, share=0.6, replay=True)
    laws = replace(LAWS, share=0.3)
    poems = replace(LAWS, name="poems", digest="f" * 64, share=0.1)

    assert recorded_corpus(make_charter_with(replay, poems, laws)) == laws
    assert recorded_corpus(make_charter_with(replay)) == replay, "an amendment may add text for the peers later"
    assert recorded_corpus(make_charter_with()) is None
