"""Fetches the files that a run provides: the model's files for every peer, and corpora for peers without data.

The node downloads them from other peers, and tells the trainer through its scratch folder (`swarm.corpora.mailbox`)
once they are complete. A peer that trains on the run's corpora does so under a data policy that is derived from the
charter. In an *adapter run*, which trains only a small adapter such as LoRA, the run also provides the *frozen weights*
of the underlying model.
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

_RETRY_S = 5.0
_CORPORA_POLL_S = 2.0
_TURN_POLL_S = 0.2
_MAX_SOURCES = 8
_NO_SOURCE_ERROR = "no peer has it"
_NO_SOURCE_REMEDY = "start a peer that has them, or give `--adopt FOLDER` to this peer or to the bootstrap node"


def with_corpus_policy(config: NodeConfig, charter: Charter) -> NodeConfig:
    """Write a policy for the run's corpora if this peer trains on them, and return the config under that policy.

    Raises:
        UnlabelledDataError: The run provides no corpora.
        StateError: The disk failed.
    """
    if not config.corpora_bytes:
        return config
    corpora = charter.data.corpora
    if not corpora:
        raise UnlabelledDataError(
            f"{charter.run.name} provides no text of its own: give --data, a folder of text with a {POLICY_NAME}"
        )

    state = Path(config.state)
    path = state / CORPORA_NAME / POLICY_NAME
    with disk_errors(path.parent):
        path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, [_format_policy(corpora, charter).encode()])
    policy = read_policy(path)
    keep_policy(state, policy)
    mailbox.write_mixture(state / SCRATCH_NAME, corpora)

    restrictions = join_all(restrictions_of(dataset, policy.isolation) for dataset in policy.datasets)
    data = tuple(
        DataUsed.of(dataset, digest=corpus.digest, bytes=corpus.bytes)
        for dataset, corpus in zip(policy.datasets, corpora, strict=True)
    )
    return msgspec.structs.replace(config, policy=policy.digest, restrictions=restrictions, data=data)


def _format_policy(corpora: Sequence[Corpus], charter: Charter) -> str:
    """Return the text of a policy file that describes the charter's corpora."""
    tables = [
        {
            "name": corpus.name,
            "files": [f"{corpus.digest}/**"],
            "label": Label.OPEN.value,
            # Any jurisdiction will do, because no rule ties open data to one.
            "residency": charter.regions[0].jurisdictions[0],
            "licence": " AND ".join(corpus.licences),
            "language": "mul",  # This is ISO 639's code for multiple languages.
            "uses": [Use.SHARED_BASE.value],
        }
        for corpus in corpora
    ]
    return tomli_w.dumps({"version": POLICY_VERSION, "dataset": tables})


def reset_model_offers(config: NodeConfig, charter: Charter) -> None:
    """Withdraw an earlier node's claim that the model's files are complete. Call this before the trainer starts.

    Raises:
        StateError: The disk failed.
    """
    state = Path(config.state)
    if model_files.digest_of(charter):
        mailbox.offer_model_files(state / SCRATCH_NAME, are_whole=False)
    if charter.model.is_adapter:
        mailbox.offer_frozen(state / SCRATCH_NAME, are_whole=False)
        _end_turn(state)


def make_tasks(
    config: NodeConfig,
    engine: Engine,
    seeds: Sequence[PeerId],
    sink: events.Sink,
    relabel: Callable[[NodeConfig], None],
) -> list[Coroutine[None, None, None]]:
    """Return the coroutines that fetch what the run provides. They end only with an error.

    Args:
        relabel: Called with the new config when an amendment adds a corpus, before the trainer sees any of it.
    """
    downloads = Downloads(config, engine, seeds, sink)
    if not config.corpora_bytes:
        engine.checked_trainer = None
        return [downloads.run()]

    engine.checked_trainer = SpotCheckFiles(Path(config.state) / SCRATCH_NAME)
    return [downloads.run(), _keep_supplying(config, engine, downloads, relabel)]


async def _keep_supplying(
    config: NodeConfig, engine: Engine, downloads: "Downloads", relabel: Callable[[NodeConfig], None]
) -> None:
    """Supply the trainer with shards, and start again under a new policy whenever the run changes its corpora."""
    while True:
        supplies = _make_supplies(config, engine, downloads)
        supplying = all_of(*(supply.run() for supply in supplies))
        await first_of(supplying, _until_corpora_change(config, engine))

        charter = engine.head.rules.charter
        config = with_corpus_policy(config, charter)
        relabel(config)
        names = ", ".join(f"{corpus.name} ({' AND '.join(corpus.licences)})" for corpus in charter.data.corpora)
        text = f"the run has changed its text: this peer now trains on {names}"
        downloads.sink(events.Note(text=text, is_warning=True))


async def _until_corpora_change(config: NodeConfig, engine: Engine) -> None:
    """Wait until a commit record has added a corpus, or changed the corpora's shares (mixing weights).

    The supplies handle withdrawn corpora themselves.
    """
    known_digests = {dataset.digest for dataset in config.data}
    scratch = Path(config.state) / SCRATCH_NAME
    known_shares = mailbox.read_mixture(scratch)
    while True:
        await asyncio.sleep(_CORPORA_POLL_S)
        corpora = engine.head.rules.charter.data.corpora
        if corpora != engine.run_now.charter.data.corpora:
            continue  # A later amendment is still waiting for its record.

        shares = {mailbox.folder_of(scratch, corpus.digest): corpus.share for corpus in corpora if corpus.share}
        has_new_corpus = any(corpus.digest not in known_digests for corpus in corpora)
        has_new_share = any(known_shares.get(folder) != share for folder, share in shares.items())
        if has_new_corpus or has_new_share:
            return


def _make_supplies(config: NodeConfig, engine: Engine, downloads: "Downloads") -> list[ShardSupply]:
    """Create one shard supply for each share of the trainer's mixture, and report that it waits for the first shard.

    Args:
        config: The result of `with_corpus_policy`.
    """
    digests = {dataset.digest for dataset in config.data}
    state = Path(config.state)

    def corpora() -> Sequence[Corpus]:
        return [corpus for corpus in engine.run_now.charter.data.corpora if corpus.digest in digests]

    names = ", ".join(f"{corpus.name}, {corpus.bytes / 1e6:,.1f} MB" for corpus in corpora())
    text = f"this peer trains on text that the run provides ({names}): it waits for the first shard"
    downloads.sink(events.Note(text=text))

    node = NodeView(
        corpora=corpora,
        head=lambda: (engine.head.round, engine.head.record_digest),
        claims=partial(read_claims, engine.run_info.charter, engine.load_record),
        sources=downloads.all_sources,
        downloading=downloads.lock,
    )
    scratch = state / SCRATCH_NAME
    digest_by_folder = {mailbox.folder_of(scratch, digest): digest for digest in digests}
    folders = mailbox.read_mixture(scratch)
    # The scored corpus comes from the founding charter, so that all rounds measure their held-out loss on one text.
    main_corpus = max(engine.run_info.charter.data.corpora, key=lambda corpus: corpus.share, default=None)
    return [
        ShardSupply(
            run_id=engine.run_info.id,
            caller=engine.caller,
            server=engine.corpus_server,
            node=node,
            folder=state / CORPORA_NAME,
            scratch=folder,
            limit_bytes=config.corpora_bytes // len(folders),
            sink=downloads.sink,
            only=digest_by_folder.get(folder),
            scored="" if main_corpus is None else main_corpus.digest,
        )
        for folder in folders
    ]


@dataclass
class Downloads:
    """Fetches the model's files and an adapter run's frozen weights from other peers, and serves them in turn."""

    config: NodeConfig
    engine: Engine
    seeds: Sequence[PeerId]
    """The peers that this one joined through."""
    sink: events.Sink
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held during a download, and shared with the shard supplies as `NodeView.downloading`."""

    def all_sources(self) -> list[PeerId]:
        """Return all peers that can be asked for a file, the most promising first."""
        announced = self.engine.announced()
        # Corpora that were added later are uploaded to auxiliary peers.
        auxiliary = [peer for peer, entry in announced.items() if entry.phase == "auxiliary"]
        candidates = dict.fromkeys((*self.seeds, *auxiliary, *announced))
        return [peer for peer in candidates if peer != self.engine.caller.peer_id]

    async def run(self) -> None:
        """Fetch the files, and then wait until cancelled.

        Errors are those of `model_files.fetch` and `frozen_weights`.
        """
        charter = self.engine.run_now.charter
        if not model_files.digest_of(charter):
            charter = self.engine.run_info.charter  # The trainer knows no amendment, and waits for this one's files.

        # Without files of its own, the model uses a corpus's tokenizer, which the shard supply fetches anyway.
        comes_with_shards = self.config.corpora_bytes and not charter.model.files_digest
        if model_files.digest_of(charter) and not comes_with_shards:
            await self._fetch_model_files(charter)
        if charter.model.is_adapter:
            await self.frozen_weights()
        await asyncio.Event().wait()  # Returning would stop the node, which ends when any of its tasks does.

    async def _fetch_model_files(self, charter: Charter) -> None:
        """Keep asking other peers until the model's files are complete, and warn once if that takes long."""
        state = Path(self.config.state)
        caller = self.engine.caller
        warn_at_s = monotonic_s() + PATIENCE_S
        errors: dict[PeerId, str] = {}
        while True:
            async with self.lock:
                folder = await model_files.fetch(caller, self._sample_sources(), charter, state, errors.__setitem__)
            if folder:
                break

            if monotonic_s() >= warn_at_s:
                warn_at_s = math.inf
                first_error = next(iter(errors.values()), _NO_SOURCE_ERROR)
                remedy = "start its bootstrap node, or use `join --adopt`"
                text = f"nobody gives the model's tokenizer so far ({first_error}): {remedy}"
                self.sink(events.Note(text=text, is_warning=True, holds_up="files" if self.config.has_trainer else ""))
            await asyncio.sleep(_RETRY_S)

        # A tokenizer shares its corpus's digest, and must not replace the whole corpus if this peer serves that.
        if not self.engine.corpus_server.has(folder.digest):
            self.engine.corpus_server.offer(folder)
        mailbox.offer_model_files(state / SCRATCH_NAME, are_whole=True)

    async def frozen_weights(self) -> None:
        """Serve each complete file of the frozen weights from now on, and return once the trainer has them all.

        The model's files must already be here. The node takes turns with the supervisor, which searches this machine
        and the Hugging Face Hub for the same files (`peers.models.resolver`).

        Raises:
            ModelError: The list of contents names files that do not belong to a model.
            StateError: The disk failed, or is too small.
        """
        state = Path(self.config.state)
        folder = frozen.folder_in(state, self.engine.run_info.charter.model.adapter)
        self.engine.corpus_server.offer(folder)
        if not self.config.needs_frozen:
            return

        bad_sources: set[PeerId] = set()
        reported: set[PeerId] = set()
        last_error = _NO_SOURCE_ERROR
        warn_at_s = monotonic_s() + PATIENCE_S
        progress = frozen.Progress("come from other peers", folder.contents.bytes, self.sink)

        def on_progress(done_bytes: int) -> None:
            nonlocal warn_at_s
            warn_at_s = monotonic_s() + PATIENCE_S
            progress(done_bytes)

        def on_error(source: PeerId, error: str) -> None:
            nonlocal last_error
            last_error = error
            if source in bad_sources and source not in reported:
                reported.add(source)
                text = f"{source} gives other frozen weights than the charter's ({error}): this peer asks the others"
                self.sink(events.Note(text=text, is_warning=True))

        await _wait_for_turn(state)
        while folder.lacking():
            async with self.lock:
                sources = self._sample_sources()
                if await frozen.fetch(self.engine.caller, sources, folder, bad_sources, on_error, on_progress):
                    break

            if monotonic_s() >= warn_at_s:
                warn_at_s = math.inf
                name = folder.files[folder.lacking()[0]].name
                text = f"nobody gives {name} of the frozen weights so far ({last_error}): {_NO_SOURCE_REMEDY}"
                self.sink(events.Note(text=text, is_warning=True, holds_up="files"))
            _end_turn(state)
            await asyncio.sleep(_RETRY_S)
            await _wait_for_turn(state)

        self.sink(events.Note(text="the frozen weights are here, checked against the charter", holds_up="files"))
        mailbox.offer_frozen(state / SCRATCH_NAME, are_whole=True)

    def _sample_sources(self) -> Sequence[PeerId]:
        return sample_peers(self.all_sources(), _MAX_SOURCES, f"{self.engine.caller.peer_id}/{monotonic_s()}")


async def _wait_for_turn(state: Path) -> None:
    """Wait until the supervisor has finished its search for the frozen weights, which it signals with a file."""
    while not (state / frozen.SEARCHED_NAME).exists():  # noqa: ASYNC110 - another process writes it
        await asyncio.sleep(_TURN_POLL_S)


def _end_turn(state: Path) -> None:
    """Let the supervisor search for the frozen weights again."""
    with disk_errors(state):
        (state / frozen.SEARCHED_NAME).unlink(missing_ok=True)


@dataclass(frozen=True)
class Hosting:
    """What a bootstrap node does beyond an auxiliary peer: it serves a run's first corpora and its initial weights."""

    corpora: Sequence[CorpusFolder]
    opened: Callable[[Engine, Sequence[Multiaddr], Sequence[Multiaddr]], Coroutine[None, None, None]] | None = None
    """Called once the node has its state and answers requests, with its own addresses and `Network.outside`."""
    stays: bool = False
    """Whether the node keeps running after the run's last round, to serve the model."""
    watch: "Callable[[Engine], Coroutine[None, None, None]] | None" = None
    """A task that runs beside the rounds."""

    def keep_tokenizer(self, charter: Charter, state: Path) -> bool:
        """Copy the tokenizer to where `tapestry export STATE` looks for it, or return False if no corpus has it.

        Raises:
            StateError: The disk failed.
        """
        for corpus in self.corpora:
            if corpus.digest != model_files.digest_of(charter):
                continue
            destination = CorpusFolder.begin(state / model_files.FOLDER_NAME, corpus.encoded)
            for file in corpus.contents.common:
                replace_file(destination.path / file.name, pieces_of(corpus.path / file.name))
            return True
        return False
