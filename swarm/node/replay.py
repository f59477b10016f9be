"""Supplies the run's *replay* corpus to a built-in trainer that has text of its own, and records that it is used.

The replay corpus is general, open text, which keeps a model from forgetting. The node downloads its shards like those
of any corpus (`swarm.corpora.supply`), and states its share in the trainer's scratch folder. It differs from the text
of a peer without data in two ways:

  - The peer's own policy stays in force. Open text adds no restriction, and lifts none.
  - The peer passes no shard on, so that its ledger can still show that no text at all has left the machine.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from swarm import events
from swarm.charter.manifest import Charter, Corpus
from swarm.corpora import mailbox
from swarm.corpora.shard_cache import ShardCache
from swarm.corpora.supply import NodeView, ShardSupply
from swarm.errors import StateError
from swarm.net.tasks import first_of
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.node.model_downloads import Downloads
from swarm.sandbox.start import SCRATCH_NAME
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.tokens import read_claims
from swarm.telemetry.scores import REPLAY_PREFIX

_POLL_S = 0.2


def with_replay(config: NodeConfig, charter: Charter) -> NodeConfig:
    """Tell the trainer the share of the charter's replay corpus, and return the config with that among its data.

    Raises:
        StateError: The disk failed.
    """
    if not (config.has_trainer and config.replay_bytes):
        return config
    corpus = charter.data.replay
    mailbox.write_mixture(Path(config.state) / SCRATCH_NAME, [] if corpus is None else [corpus])
    if corpus is None:
        return config

    # A corpus that the run has replaced stays on the list, because the next update may still hold steps on it.
    earlier = [data for data in config.replay_data if data.digest != corpus.digest]
    return msgspec.structs.replace(config, replay_data=(*earlier, _describe(corpus, charter)))


def _describe(corpus: Corpus, charter: Charter) -> DataUsed:
    return DataUsed(
        name=REPLAY_PREFIX + corpus.name,
        label=Label.OPEN,
        residency=charter.regions[0].jurisdictions[0],  # No rule ties open data to a jurisdiction.
        licence=" AND ".join(corpus.licences),
        uses=(Use.SHARED_BASE,),
        privacy=Privacy.LICENCE,
        digest=corpus.digest,
        bytes=corpus.bytes,
        replay_share=corpus.share,
    )


async def keep_replaying(config: NodeConfig, downloads: Downloads, relabel: Callable[[NodeConfig], None]) -> None:
    """Supply the replay corpus of the charter in force until cancelled.

    Args:
        config: The result of `with_replay`.
        relabel: Records a changed config as this peer's data.
    """
    engine = downloads.engine
    state = Path(config.state)
    cache = ShardCache(state / CORPORA_NAME, config.replay_bytes)

    async def until_amended(corpus: Corpus | None) -> None:
        while engine.run_now.charter.data.replay == corpus:  # noqa: ASYNC110 - the engine has no signal for this
            await asyncio.sleep(_POLL_S)

    while True:
        charter = engine.run_now.charter
        corpus = charter.data.replay
        if config.replay_bytes:
            config = _follow_charter(config, charter, relabel)
            with suppress(StateError):  # Windows may refuse while a shard is open. The next start tries again.
                await asyncio.to_thread(cache.delete_withdrawn, charter.shared)

        if corpus is None:
            await until_amended(corpus)
        elif config.replay_bytes:
            text = f"{corpus.share:.0%} of this peer's sequences come from the run's replay corpus, {corpus.name}"
            downloads.sink(events.Note(text=text))
            await first_of(_make_supply(config, downloads, corpus).run(), until_amended(corpus))
        else:
            text = (
                f"only the built-in trainer mixes in the run's replay corpus, {corpus.name}: give {corpus.share:.0%} "
                "of your script's or job's sequences to such general text, or the model forgets what it knows"
            )
            downloads.sink(events.Note(text=text, is_warning=True))
            await until_amended(corpus)


def _follow_charter(config: NodeConfig, charter: Charter, relabel: Callable[[NodeConfig], None]) -> NodeConfig:
    """Withdraw the trainer's shards of other corpora, and record this charter's one before any of it is offered."""
    scratch = Path(config.state) / SCRATCH_NAME
    corpus = charter.data.replay
    for earlier in config.replay_data:
        if corpus is None or earlier.digest != corpus.digest:
            mailbox.write_offer(mailbox.folder_of(scratch, earlier.digest), mailbox.ShardOffer(is_withdrawn=True))

    amended = with_replay(config, charter)
    if amended.replay_data != config.replay_data:
        relabel(amended)
    return amended


def _make_supply(config: NodeConfig, downloads: Downloads, corpus: Corpus) -> ShardSupply:
    engine = downloads.engine
    state = Path(config.state)
    node = NodeView(
        corpora=lambda: [corpus],
        head=lambda: (engine.head.round, engine.head.record_digest),
        claims=partial(read_claims, engine.run_info.charter, engine.load_record),
        sources=downloads.all_sources,
        downloading=downloads.lock,
    )
    return ShardSupply(
        run_id=engine.run_info.id,
        caller=engine.caller,
        server=None,
        node=node,
        folder=state / CORPORA_NAME,
        scratch=mailbox.folder_of(state / SCRATCH_NAME, corpus.digest),
        limit_bytes=config.replay_bytes,
        sink=downloads.sink,
        scored_corpora=[corpus.digest],
    )
