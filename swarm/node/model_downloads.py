"""Downloads the model's files, such as its tokenizer, from other peers, and serves them in turn.

In an *adapter run*, which trains only a small adapter such as LoRA, these include the *frozen weights* of the
underlying model. The trainer has no network, so the node tells it through a file in its scratch folder
(`swarm.corpora.mailbox`) once they are complete.

The supervisor also searches for the frozen weights, on this machine and on the Hugging Face Hub. The two processes take
*turns*: the supervisor creates a marker file after each search, and the node removes it after each try of its own.
"""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.charter.manifest import Charter
from swarm.clock import monotonic_s
from swarm.corpora import frozen, mailbox, model_files
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.supply import PATIENCE_S
from swarm.identity.peer_id import PeerId
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import NodeConfig
from swarm.platform.files import remove_file
from swarm.sandbox.start import SCRATCH_NAME
from swarm.storage.disk import disk_errors

_RETRY_S = 5.0
_TURN_POLL_S = 0.2
_MAX_SOURCES = 8
_NO_SOURCE_ERROR = "no peer has it"
_NO_SOURCE_REMEDY = "start a peer that has them, or give `--adopt FOLDER` to this peer or to the bootstrap node"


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


class _FrozenDownloadStatus:
    """Keeps the user informed about the download of the frozen weights."""

    def __init__(self, total_bytes: int, sink: events.Sink) -> None:
        self._sink = sink
        self.bad_sources: set[PeerId] = set()
        """The peers that have sent wrong data, which `frozen.fetch` adds here."""
        self._reported_sources: set[PeerId] = set()
        self._last_error = _NO_SOURCE_ERROR
        self._warn_at_s = monotonic_s() + PATIENCE_S
        self._progress = frozen.Progress("come from other peers", total_bytes, sink)

    def on_progress(self, done_bytes: int) -> None:
        self._warn_at_s = monotonic_s() + PATIENCE_S
        self._progress(done_bytes)

    def on_error(self, source: PeerId, error: str) -> None:
        self._last_error = error
        if source in self.bad_sources and source not in self._reported_sources:
            self._reported_sources.add(source)
            text = f"{source} gives other frozen weights than the charter's ({error}): this peer asks the others"
            self._sink(events.Note(text=text, is_warning=True))

    def warn_if_stalled(self, folder: CorpusFolder) -> None:
        """Warn, once for each stall, if nothing has arrived for a while."""
        if monotonic_s() >= self._warn_at_s:
            self._warn_at_s = math.inf
            name = folder.files[folder.lacking()[0]].name
            text = f"nobody gives {name} of the frozen weights so far ({self._last_error}): {_NO_SOURCE_REMEDY}"
            self._sink(events.Note(text=text, is_warning=True, holds_up="files"))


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

        The model's files must already be here.

        Raises:
            ModelError: The list of contents names files that do not belong to a model.
            StateError: The disk failed, or is too small.
        """
        state = Path(self.config.state)
        folder = frozen.folder_in(state, self.engine.run_info.charter.model.adapter)
        self.engine.corpus_server.offer(folder)
        if not self.config.needs_frozen:
            return

        caller = self.engine.caller
        status = _FrozenDownloadStatus(folder.contents.bytes, self.sink)
        await _wait_for_turn(state)
        while folder.lacking():
            async with self.lock:
                sources = self._sample_sources()
                if await frozen.fetch(caller, sources, folder, status.bad_sources, status.on_error, status.on_progress):
                    break

            status.warn_if_stalled(folder)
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
        remove_file(state / frozen.SEARCHED_NAME, missing_ok=True)
