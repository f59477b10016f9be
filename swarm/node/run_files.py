"""Supplies a trainer that has no data of its own with the run's *corpora*, the open texts that its charter names.

The node downloads the corpora from other peers in *shards*, and tells the trainer about them through files in its
scratch folder (`swarm.corpora.mailbox`). The *mixture* there says how much to train on each corpus. Like any data, the
corpora need a data policy, which is derived here from the charter.

A new corpus is supplied once a record has added it. A removed one is stopped as soon as its amendment is in force.

`make_tasks` also starts the download of the model's own files (`model_downloads.py`), which every peer needs,
and the supply of the replay corpus to a trainer with data of its own (`replay.py`).
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import tomli_w

from swarm import events
from swarm.chain.held_out import recorded_corpus
from swarm.charter.manifest import Charter, Corpus
from swarm.corpora import mailbox
from swarm.corpora.supply import NodeView, ShardSupply
from swarm.errors import StateError, UnlabelledDataError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import all_of, first_of
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.node.model_downloads import Downloads
from swarm.node.replay import keep_replaying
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

_CORPORA_POLL_S = 2.0
_REMOVAL_POLL_S = 0.2


def with_corpus_policy(config: NodeConfig, charter: Charter) -> NodeConfig:
    """Write a policy for the run's corpora if this peer trains on them, and return the config under that policy.

    Raises:
        UnlabelledDataError: The run provides no corpora.
        StateError: The disk failed.
    """
    if not config.corpora_bytes:
        return config
    corpora = charter.data.corpora
    if not charter.data.main_corpora:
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
        if not config.has_trainer:
            return [downloads.run()]
        return [downloads.run(), keep_replaying(config, downloads, relabel)]

    scratch = Path(config.state) / SCRATCH_NAME
    engine.checked_trainer = SpotCheckFiles(scratch)
    in_force = CorporaInForce(lambda: engine.run_now.charter.data.corpora, scratch, sink)
    return [downloads.run(), in_force.watch(), _keep_supplying(config, engine, downloads, in_force, relabel)]


class CorporaInForce:
    """Tells the trainer which corpora are in force, so that it makes no further step on one that the run removes."""

    def __init__(self, corpora: Callable[[], Sequence[Corpus]], scratch: Path, sink: events.Sink) -> None:
        self._corpora = corpora
        self._scratch = scratch
        self._sink = sink
        self._told: dict[str, str] | None = None
        """The name of each corpus that the trainer knows to be in force, by its digest."""

    def current(self) -> Sequence[Corpus]:
        """Return the corpora in force. The trainer is told first, so that a deleted shard does not surprise it."""
        corpora = self._corpora()
        names = {corpus.digest: corpus.name for corpus in corpora}
        if names != self._told:
            with suppress(StateError):  # A full disk has room again once the supply has deleted the corpus.
                self._tell(names)
        return corpora

    def _tell(self, names: dict[str, str]) -> None:
        mailbox.write_named_corpora(self._scratch, names)
        removed = [name for digest, name in (self._told or {}).items() if digest not in names]
        self._told = names
        if removed:
            text = f"the run has removed the text {', '.join(removed)}, so this peer no longer trains on it"
            self._sink(events.Note(text=text, is_warning=True))

    async def watch(self) -> None:
        """Keep the trainer informed until cancelled, because a supply may spend many minutes on one download."""
        while True:
            self.current()
            await asyncio.sleep(_REMOVAL_POLL_S)


async def _keep_supplying(
    config: NodeConfig,
    engine: Engine,
    downloads: Downloads,
    in_force: CorporaInForce,
    relabel: Callable[[NodeConfig], None],
) -> None:
    """Supply the trainer with shards, and start again under a new policy whenever the run changes its corpora."""
    while True:
        supplies = _make_supplies(config, engine, downloads, in_force)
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

    The supplies delete removed corpora themselves.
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


def _make_supplies(
    config: NodeConfig, engine: Engine, downloads: Downloads, in_force: CorporaInForce
) -> list[ShardSupply]:
    """Create one shard supply for each share of the trainer's mixture, and report that it waits for the first shard.

    Args:
        config: The result of `with_corpus_policy`.
    """
    digests = {dataset.digest for dataset in config.data}
    state = Path(config.state)

    def corpora() -> Sequence[Corpus]:
        return [corpus for corpus in in_force.current() if corpus.digest in digests]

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
    recorded = recorded_corpus(engine.run_info.charter)
    recorded_digest = "" if recorded is None else recorded.digest
    scored_digests = sorted(digests, key=lambda digest: (digest != recorded_digest, digest))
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
            only_corpus=digest_by_folder.get(folder),
            scored_corpora=scored_digests,
            recorded_corpus=recorded_digest,
        )
        for folder in folders
    ]
