"""Gets what a run provides: its model's files for every peer, and its corpora for a peer that brings no data.

Such a peer trains under a policy that is made from the charter.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec
import tomli_w
from multiaddr import Multiaddr

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.charter.manifest import Charter, Corpus
from swarm.clock import monotonic_s
from swarm.corpora import frozen, mailbox, model_files
from swarm.corpora.contents import pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.supply import PATIENCE_S, NodeView, ShardSupply
from swarm.errors import UnlabelledDataError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import all_of, first_of
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.node.spot_checks.trainer_side import SpotCheckFiles
from swarm.sandbox.start import SCRATCH_NAME
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.policy import POLICY_NAME, POLICY_VERSION, read_policy
from swarm.sovereignty.uses import Use
from swarm.storage.disk import disk_errors, replace_file
from swarm.storage.policies import keep_policy
from swarm.storage.tokens import read_claims

_ASK_AGAIN_S = 5.0
_LOOK_EVERY_S = 2.0
_TURN_EVERY_S = 0.2
_MAX_DONORS = 8
_NOBODY = "start a peer that has them, or give `--adopt FOLDER` to this peer or to the bootstrap node"


def with_corpus_policy(config: NodeConfig, charter: Charter) -> NodeConfig:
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
    mailbox.write_mixture(Path(config.state) / SCRATCH_NAME, corpora)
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


def reset_model_offers(config: NodeConfig, charter: Charter) -> None:
    """Takes back an earlier node's word on the model's files, before the trainer starts. Raises StateError."""
    if model_files.digest_of(charter):
        mailbox.offer_model_files(Path(config.state) / SCRATCH_NAME, are_whole=False)
    if charter.model.is_adapter:
        mailbox.offer_frozen(Path(config.state) / SCRATCH_NAME, are_whole=False)
        _end_turn(Path(config.state))


def make_tasks(
    config: NodeConfig,
    engine: Engine,
    seeds: Sequence[PeerId],
    sink: events.Sink,
    relabel: Callable[[NodeConfig], None],
) -> list[Coroutine[None, None, None]]:
    """The node's tasks that fetch what the run provides. They end only with an error.

    Args:
        relabel: gets the new settings when an amendment has added a corpus, before the trainer sees any of it.
    """
    downloads = Downloads(config, engine, seeds, sink)
    engine.checked_trainer = SpotCheckFiles(Path(config.state) / SCRATCH_NAME) if config.corpora_bytes else None

    async def supply(config: NodeConfig) -> None:
        while True:
            supplies = _supplies(config, engine, downloads)
            await first_of(all_of(*(each.run() for each in supplies)), _until_more_text(config, engine))
            charter = engine.head.rules.charter
            config = with_corpus_policy(config, charter)
            relabel(config)
            named = ", ".join(f"{corpus.name} ({' AND '.join(corpus.licences)})" for corpus in charter.data.corpora)
            sink(events.Note(text=f"the run has changed its text: this peer now trains on {named}", is_warning=True))

    return [downloads.run(), *([supply(config)] if config.corpora_bytes else [])]


async def _until_more_text(config: NodeConfig, engine: Engine) -> None:
    """Returns when a record has added a corpus, or changed the shares. The supplies see to withdrawn corpora."""
    known, state = {used.digest for used in config.data}, Path(config.state)
    mixed = mailbox.read_mixture(state / SCRATCH_NAME)
    while True:
        await asyncio.sleep(_LOOK_EVERY_S)
        corpora = engine.head.rules.charter.data.corpora
        shares = {mailbox.folder_of(state / SCRATCH_NAME, each.digest): each.share for each in corpora if each.share}
        is_settled = corpora == engine.run_now.charter.data.corpora  # no later amendment waits for its record
        if is_settled and ({each.digest for each in corpora} - known or not shares.items() <= mixed.items()):
            return


def _supplies(config: NodeConfig, engine: Engine, downloads: "Downloads") -> list[ShardSupply]:
    """Makes the supplies of this peer's trainer, one for each share, and reports that it waits for the first shard.

    Args:
        config: as `with_corpus_policy` returns it.
    """
    digests, state = {used.digest for used in config.data}, Path(config.state)

    def corpora() -> Sequence[Corpus]:
        return [corpus for corpus in engine.run_now.charter.data.corpora if corpus.digest in digests]

    named = ", ".join(f"{corpus.name}, {corpus.bytes / 1e6:,.1f} MB" for corpus in corpora())
    text = f"this peer trains on text that the run provides ({named}): it waits for the first shard"
    downloads.sink(events.Note(text=text))
    node = NodeView(
        corpora=corpora,
        head=lambda: (engine.head.round, engine.head.record_digest),
        claims=partial(read_claims, engine.run_info.charter, engine.load_record),
        donors=downloads.donors,
        downloading=downloads.lock,
    )
    scratch = state / SCRATCH_NAME
    digest_at = {mailbox.folder_of(scratch, digest): digest for digest in digests}
    folders = mailbox.read_mixture(scratch)
    # By the founding charter, so that the held-out loss of all rounds is of one text.
    main = max(engine.run_info.charter.data.corpora, key=lambda corpus: corpus.share, default=None)
    return [
        ShardSupply(
            run_id=engine.run_info.id,
            caller=engine.caller,
            giver=engine.corpus_server,
            node=node,
            folder=state / CORPORA_NAME,
            scratch=folder,
            limit_bytes=config.corpora_bytes // len(folders),
            sink=downloads.sink,
            only=digest_at.get(folder),
            scored=main.digest if main is not None else "",
        )
        for folder in folders
    ]


@dataclass
class Downloads:
    """Fetches the model's files and the frozen weights from other peers, and gives them on."""

    config: NodeConfig
    engine: Engine
    seeds: Sequence[PeerId]
    """Peers that this one joined through."""
    sink: events.Sink
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """See `NodeView.downloading`."""

    def donors(self) -> list[PeerId]:
        """All peers that may be asked, the likeliest first."""
        announced, me = self.engine.announced(), self.engine.caller.peer_id
        hosts = (peer for peer, entry in announced.items() if entry.phase == "auxiliary")  # they have added corpora
        return [peer for peer in dict.fromkeys((*self.seeds, *hosts, *announced)) if peer != me]

    async def run(self) -> None:
        """Lasts as long as the node. Raises as `model_files.fetch` and `frozen_weights`."""
        charter = self.engine.run_now.charter
        if not model_files.digest_of(charter):
            charter = self.engine.run_info.charter  # the trainer knows no amendment, and waits by this charter
        comes_with_shards = self.config.corpora_bytes and not charter.model.files_digest
        if model_files.digest_of(charter) and not comes_with_shards:
            await self._model_files(charter)
        if charter.model.is_adapter:
            await self.frozen_weights()
        await asyncio.Event().wait()  # the end of one of its tasks ends the node

    async def _model_files(self, charter: Charter) -> None:
        state, caller, warn_s = Path(self.config.state), self.engine.caller, monotonic_s() + PATIENCE_S
        faults: dict[PeerId, str] = {}
        while True:
            async with self.lock:
                if folder := await model_files.fetch(caller, self._few_donors(), charter, state, faults.__setitem__):
                    break
            if monotonic_s() >= warn_s:
                warn_s, why = math.inf, next(iter(faults.values()), "no peer has it")
                remedy = "start its bootstrap node, or use `join --adopt`"
                text = f"nobody gives the model's tokenizer so far ({why}): {remedy}"
                self.sink(events.Note(text=text, is_warning=True, holds_up="files" if self.config.has_trainer else ""))
            await asyncio.sleep(_ASK_AGAIN_S)
        if not self.engine.corpus_server.has(folder.digest):  # a tokenizer must not take the place of its whole corpus
            self.engine.corpus_server.offer(folder)
        mailbox.offer_model_files(state / SCRATCH_NAME, are_whole=True)

    async def frozen_weights(self) -> None:
        """Gives each whole file from now on, and returns once the trainer has all. The model's files must be here.

        The node takes turns with the supervisor, which looks on this machine and at the hub (`peers.models.resolver`).

        Raises:
            ModelError: the contents name other files than a model has.
            StateError: the disk refuses, or is too small.
        """
        state = Path(self.config.state)
        folder = frozen.folder_in(state, self.engine.run_info.charter.model.adapter)
        self.engine.corpus_server.offer(folder)
        if not self.config.needs_frozen:
            return
        liars, named, why, warn_s = set[PeerId](), set[PeerId](), "no peer has it", monotonic_s() + PATIENCE_S
        progress = frozen.Progress("come from other peers", folder.contents.bytes, self.sink)

        def tell(done_bytes: int) -> None:
            nonlocal warn_s
            warn_s = monotonic_s() + PATIENCE_S
            progress(done_bytes)

        def report(donor: PeerId, fault: str) -> None:
            nonlocal why
            why = fault
            if donor in liars - named:
                named.add(donor)
                text = f"{donor} gives other frozen weights than the charter's ({fault}): this peer asks the others"
                self.sink(events.Note(text=text, is_warning=True))

        await _own_turn(state)
        while folder.lacking():
            async with self.lock:
                if await frozen.fetch(self.engine.caller, self._few_donors(), folder, liars, report, tell):
                    break
            if monotonic_s() >= warn_s:
                warn_s, name = math.inf, folder.files[folder.lacking()[0]].name
                text = f"nobody gives {name} of the frozen weights so far ({why}): {_NOBODY}"
                self.sink(events.Note(text=text, is_warning=True, holds_up="files"))
            _end_turn(state)
            await asyncio.sleep(_ASK_AGAIN_S)
            await _own_turn(state)
        self.sink(events.Note(text="the frozen weights are here, checked against the charter", holds_up="files"))
        mailbox.offer_frozen(state / SCRATCH_NAME, are_whole=True)

    def _few_donors(self) -> Sequence[PeerId]:
        return sample_peers(self.donors(), _MAX_DONORS, f"{self.engine.caller.peer_id}/{monotonic_s()}")


async def _own_turn(state: Path) -> None:
    while not (state / frozen.SEARCHED_NAME).exists():  # noqa: ASYNC110 - another process writes it
        await asyncio.sleep(_TURN_EVERY_S)


def _end_turn(state: Path) -> None:
    with disk_errors(state):
        (state / frozen.SEARCHED_NAME).unlink(missing_ok=True)


@dataclass(frozen=True)
class Hosting:
    """A bootstrap node's duties beyond an auxiliary peer's: it gives what a run begins with, and keeps state 0."""

    corpora: Sequence[CorpusFolder]
    opened: Callable[[Engine, Sequence[Multiaddr], Sequence[Multiaddr]], Coroutine[None, None, None]] | None = None
    """Runs once the node has its state and answers. It gets the node's own addresses and `Network.outside`."""
    stays: bool = False
    """Whether the node goes on after the run's last round, to give the model."""
    watch: "Callable[[Engine], Coroutine[None, None, None]] | None" = None
    """Runs beside the rounds."""

    def keep_tokenizer(self, charter: Charter, state: Path) -> bool:
        """Copies the tokenizer to where `tapestry export STATE` looks. False if it is in none of the corpora.

        Raises:
            StateError: the disk refuses.
        """
        corpus = next((each for each in self.corpora if each.digest == model_files.digest_of(charter)), None)
        if corpus is None:
            return False
        kept = CorpusFolder.begin(state / model_files.FOLDER_NAME, corpus.encoded)
        for file in corpus.contents.common:
            replace_file(kept.path / file.name, pieces_of(corpus.path / file.name))
        return True
