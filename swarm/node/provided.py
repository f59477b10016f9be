"""Gets what a run provides: its model's files for every peer, and its corpora for a peer that brings no data.

Such a peer trains under a policy that is made from the charter.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from functools import lru_cache, partial
from pathlib import Path

import msgspec
import tomli_w

from swarm import events
from swarm.chain.electorate import few_of
from swarm.charter.manifest import Charter, Corpus
from swarm.clock import monotonic_s
from swarm.corpora import mailbox, model_files
from swarm.corpora.supply import PATIENCE_S, NodeView, Supply
from swarm.errors import UnlabelledDataError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import all_of, first_of
from swarm.node import frozen_weights
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.sandbox.start import SCRATCH_NAME
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.policy import POLICY_NAME, POLICY_VERSION, read_policy
from swarm.sovereignty.uses import Use
from swarm.storage.disk import disk_errors, replace_file
from swarm.storage.policies import keep_policy

_ASK_AGAIN_S = 5.0
_LOOK_EVERY_S = 2.0
_MOST_DONORS = 8


def labelled(config: NodeConfig, charter: Charter) -> NodeConfig:
    """The settings, with the restrictions of the run's corpora if this peer trains on them.

    Raises:
        UnlabelledDataError: the run provides no corpora.
        StateError: the disk refuses.
    """
    if not config.corpora_bytes:
        return config
    corpora = charter.data.corpora
    if not corpora:
        raise UnlabelledDataError(
            f"{charter.run.name} provides no text of its own: give --data, a folder of text with a {POLICY_NAME}"
        )
    path = Path(config.state) / CORPORA_NAME / POLICY_NAME
    with disk_errors(path.parent):
        path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, [_policy(corpora, charter).encode()])
    rules = read_policy(path)
    keep_policy(Path(config.state), rules)
    mailbox.mix(Path(config.state) / SCRATCH_NAME, corpora)
    return msgspec.structs.replace(
        config,
        policy=rules.digest,
        restrictions=join_all(restrictions_of(dataset, rules.isolation) for dataset in rules.datasets),
        data=tuple(
            DataUsed.of(dataset, digest=corpus.digest, bytes=corpus.bytes)
            for dataset, corpus in zip(rules.datasets, corpora, strict=True)
        ),
    )


def _policy(corpora: Sequence[Corpus], charter: Charter) -> str:
    """The charter's statements about its corpora, as a policy file. No rule binds open data to a place."""
    tables = [
        {
            "name": corpus.name,
            "files": [f"{corpus.digest}/**"],
            "label": Label.OPEN.value,
            "residency": charter.regions[0].jurisdictions[0],
            "licence": " AND ".join(corpus.licences),
            "language": "mul",
            "uses": [Use.SHARED_BASE.value],
        }
        for corpus in corpora
    ]
    return tomli_w.dumps({"version": POLICY_VERSION, "dataset": tables})


def begin(config: NodeConfig, charter: Charter) -> None:
    """Takes back an earlier node's word on the model's files, before the trainer starts. Raises StateError."""
    if model_files.digest_of(charter):
        mailbox.offer_model_files(Path(config.state) / SCRATCH_NAME, are_whole=False)
    if charter.model.is_adapter:
        frozen_weights.begin(Path(config.state))


def works(
    config: NodeConfig,
    engine: Engine,
    seeds: Sequence[PeerId],
    sink: Callable[[events.AnyEvent], None],
    relabel: Callable[[NodeConfig], None],
) -> list[Coroutine[None, None, None]]:
    """The node's tasks that fetch what the run provides. They end only with an error.

    Args:
        relabel: gets the new settings when an amendment has added a corpus, before the trainer sees any of it.
    """
    downloading = asyncio.Lock()

    async def supply(config: NodeConfig) -> None:
        while True:
            supplies = _supplies(config, engine, seeds, sink, downloading)
            await first_of(all_of(*(each.run() for each in supplies)), _until_more_text(config, engine))
            charter = engine.head.rules.charter
            config = labelled(config, charter)
            relabel(config)
            named = ", ".join(f"{corpus.name} ({' AND '.join(corpus.licences)})" for corpus in charter.data.corpora)
            sink(events.Note(text=f"the run has changed its text: this peer now trains on {named}", is_warning=True))

    return [
        _keep_model_files(config, engine, seeds, sink, downloading),
        *([supply(config)] if config.corpora_bytes else []),
    ]


async def _until_more_text(config: NodeConfig, engine: Engine) -> None:
    """Returns when a record has added a corpus, or changed the shares. The supplies see to withdrawn corpora."""
    known, state = {used.digest for used in config.data}, Path(config.state)
    mixed = mailbox.mixture(state / SCRATCH_NAME)
    while True:
        await asyncio.sleep(_LOOK_EVERY_S)
        corpora = engine.head.rules.charter.data.corpora
        shares = {mailbox.folder_of(state / SCRATCH_NAME, each.digest): each.share for each in corpora if each.share}
        is_settled = corpora == engine.run_now.charter.data.corpora  # no later amendment waits for its record
        if is_settled and ({each.digest for each in corpora} - known or not shares.items() <= mixed.items()):
            return


def _supplies(
    config: NodeConfig,
    engine: Engine,
    seeds: Sequence[PeerId],
    sink: Callable[[events.AnyEvent], None],
    downloading: asyncio.Lock,
) -> list[Supply]:
    """Makes the supplies of this peer's trainer, one for each share, and reports that it waits for the first shard.

    Args:
        config: as `labelled` returns it.
        seeds: peers that this one joined through.
    """
    digests, state = {used.digest for used in config.data}, Path(config.state)

    def corpora() -> Sequence[Corpus]:
        return [corpus for corpus in engine.run_now.charter.data.corpora if corpus.digest in digests]

    @lru_cache(1)
    def roster(round_number: int) -> Sequence[PeerId]:
        last = None if engine.ctx is None else engine.ctx.archive.committed(round_number)
        charter = engine.run_info.charter
        if last is None:
            return () if charter.is_clocked else charter.genesis.peers  # only a roster says which peers train
        return [seat.peer for seat in last.roster.seats if not seat.is_auxiliary]

    named = ", ".join(f"{corpus.name}, {corpus.bytes / 1e6:,.1f} MB" for corpus in corpora())
    text = f"this peer trains on text that the run provides ({named}): it waits for the first shard"
    sink(events.Note(text=text))
    around = NodeView(
        corpora=corpora,
        roster=lambda: roster(engine.head.round),
        donors=partial(_donors, engine, seeds),
        downloading=downloading,
    )
    scratch = state / SCRATCH_NAME
    digest_at = {mailbox.folder_of(scratch, digest): digest for digest in digests}
    folders = mailbox.mixture(scratch)
    # By the founding charter, so that the held-out loss of all rounds is of one text.
    main = max(engine.run_info.charter.data.corpora, key=lambda corpus: corpus.share, default=None)
    return [
        Supply(
            run_id=engine.run_info.id,
            caller=engine.caller,
            giver=engine.giver,
            around=around,
            folder=state / CORPORA_NAME,
            scratch=folder,
            limit_bytes=config.corpora_bytes // len(folders),
            sink=sink,
            only=digest_at.get(folder),
            scored=main.digest if main is not None and engine.run_info.charter.is_clocked else "",
        )
        for folder in folders
    ]


async def _keep_model_files(
    config: NodeConfig,
    engine: Engine,
    seeds: Sequence[PeerId],
    sink: Callable[[events.AnyEvent], None],
    downloading: asyncio.Lock,
) -> None:
    """Asks for the model's files and frozen weights until they are here, then gives them to others for ever.

    Raises as `model_files.fetch`.
    """
    charter, warn_s = engine.run_now.charter, monotonic_s() + PATIENCE_S
    if not model_files.digest_of(charter):
        charter = engine.run_info.charter  # the trainer knows no amendment, and waits by this charter
    comes_with_shards = config.corpora_bytes and not charter.model.files_digest
    refusals: dict[PeerId, str] = {}

    def donors() -> Sequence[PeerId]:
        return few_of(_donors(engine, seeds), _MOST_DONORS, f"{engine.caller.peer_id}/{monotonic_s()}")

    while model_files.digest_of(charter) and not comes_with_shards:
        async with downloading:
            folder = await model_files.fetch(engine.caller, donors(), charter, Path(config.state), refusals.__setitem__)
        if folder is not None:
            engine.giver.offer(folder)
            mailbox.offer_model_files(Path(config.state) / SCRATCH_NAME, are_whole=True)
            break
        if monotonic_s() >= warn_s:
            warn_s, why = math.inf, next(iter(refusals.values()), "no peer has it")
            text = f"nobody gives the model's tokenizer so far ({why}): start its bootstrap node, or use `peer --adopt`"
            sink(events.Note(text=text, is_warning=True, holds_up="files" if config.has_trainer else ""))
        await asyncio.sleep(_ASK_AGAIN_S)
    if charter.model.is_adapter:
        await frozen_weights.keep(config, engine, donors, downloading, sink)
    await asyncio.Event().wait()  # the end of one of its tasks ends the node


def _donors(engine: Engine, seeds: Sequence[PeerId]) -> list[PeerId]:
    announced = engine.announced()
    auxiliary = (peer for peer, entry in announced.items() if entry.phase == "auxiliary")  # they host added corpora
    return [peer for peer in dict.fromkeys((*seeds, *auxiliary, *announced)) if peer != engine.caller.peer_id]
