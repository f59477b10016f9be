"""Does the work of `tapestry bootstrap`, which starts the server at a run's well-known address, in three stages:

1. It obtains a signed charter. An additional (*second*) server fetches it from the run (`admission.py`). For a *draft*,
   a charter that its founding members have yet to sign, it first collects their signatures (`draft.py`).
2. It decides whether the node is an *auxiliary* peer, which keeps the model and may vote, or a *plain* node, which only
   lets peers in (`role.py`).
3. It serves until Ctrl+C, and prints the invite as soon as peers can dial it (`announcer.py`).
"""

import asyncio
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from bootstrap.node import BootstrapNode
from peers.cli.bootstrap.admission import await_admission
from peers.cli.bootstrap.announcer import InviteAnnouncer
from peers.cli.bootstrap.draft import serve_draft
from peers.cli.bootstrap.hook import Hook, parse_hook
from peers.cli.bootstrap.log import ServerLog, print_line
from peers.cli.bootstrap.notices import Notices
from peers.cli.bootstrap.role import StartingNode, has_lost_state, is_auxiliary, remember_plain
from peers.cli.long_work import FinalModel, interrupt_on_signals
from peers.cli.output import is_interactive
from peers.models.lora.frozen_sources import link_frozen
from peers.running import options
from peers.running.state_folders import bootstrap_folder
from peers.running.visiting import run_until_signal
from swarm import events
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Corpus
from swarm.charter.signing import verify_charter
from swarm.clock import unix_s
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.uploading import HOSTED_NAME
from swarm.errors import UsageError
from swarm.governance.draft import Draft, is_draft
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import parse_listen_address
from swarm.net.daemon import require_daemon
from swarm.net.invite import expand_invites
from swarm.net.offered import parse_announced
from swarm.node.discovery.charters import apply_documents
from swarm.node.discovery.network import open_network
from swarm.node.lifecycle import paths
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.heap import keep_freed_chunks, leave_imports_out_of_collections
from swarm.node.lifecycle.hosting import Hosting
from swarm.node.lifecycle.signals import tolerate_closed_output
from swarm.node.lifecycle.state_lock import StateLock
from swarm.platform.loop import run_loop
from swarm.storage.store import DiskStore


@dataclass(frozen=True, kw_only=True)
class BootstrapOptions:
    """The options of `tapestry bootstrap`, as they were typed. `commands.py` explains each."""

    charter: Path | None
    listen: str
    announce: Sequence[str]
    forward_port: bool
    identity: Path | None
    state: Path | None
    corpus: list[Path]
    adopt: Path | None
    join: Sequence[str]
    checkpoint_disk: float | None
    memory_gb: float | None
    stay: bool
    no_stay: bool
    hook: str | None
    plain: bool
    anyway: bool
    reinvite: Sequence[str]
    without: Sequence[str]
    verbose: bool
    as_json: bool


def run_server(given: BootstrapOptions, final_model: FinalModel) -> None:
    """Run a bootstrap node until Ctrl+C or the run's end. `final_model` exports the model after that end."""
    require_daemon("a bootstrap node")
    keep_freed_chunks()
    leave_imports_out_of_collections()
    settings = _Settings(given)

    if given.charter is None:
        node_files = _join_as_second_server(given, settings)
    else:
        node_files = _NodeFiles(charter=given.charter, state=given.state, passport=None)

    was_draft = is_draft(node_files.charter)
    if was_draft:
        _refuse_peer_options(given, settings)  # Only the members' peers vote, so this node will be a plain one.
        try:
            _collect_signatures(node_files.charter, given, settings)
        except KeyboardInterrupt:
            caveat = ", without --reinvite" if given.reinvite else ""
            print_line(f"keys and signatures are kept: the same command resumes{caveat}")
            return
    elif given.reinvite or given.without:
        print_line("--reinvite and --without have no effect on a signed charter: `tapestry run invite` adds a member")

    server = _Server(given, settings, node_files, was_draft=was_draft)
    if is_auxiliary(server.node, print_line):
        server.serve_as_auxiliary_peer(final_model)
    else:
        server.serve_as_plain_node()


class _Settings:
    """The parsed options. Creating this refuses a wrong value before anything else happens."""

    def __init__(self, given: BootstrapOptions) -> None:
        if given.stay and given.no_stay:
            raise UsageError("--stay and --no-stay contradict each other: leave one out")
        # A script may wait for the server's exit, so it has to ask for --stay.
        stays_by_default = is_interactive() and not (given.as_json or given.no_stay)
        self.stays = given.stay or stays_by_default
        self.is_verbose = given.verbose or given.as_json
        """Whether all details are printed. With `--json`, stderr is a log that programs keep."""
        self.address = parse_listen_address(given.listen)
        self.announced = parse_announced(given.announce)
        self.hook = Hook(parse_hook(given.hook), print_line) if given.hook else None
        self.checkpoint_bytes = options.checkpoint_bytes(given.checkpoint_disk)
        self.granted_bytes = options.memory_limit_bytes(given.memory_gb)
        self.join_target = expand_invites(given.join)
        self.config = NodeConfig(
            join=self.join_target.addresses,
            state="",
            listen=(given.listen,),
            announce=tuple(given.announce),
            forward_port=given.forward_port,
            has_trainer=False,
            checkpoint_bytes=self.checkpoint_bytes,
        )
        """The node's configuration, without the files and the run, which are not known yet."""


@dataclass(frozen=True, kw_only=True)
class _NodeFiles:
    """The files from which a node starts."""

    charter: Path
    state: Path | None
    """The state folder, or None for the run's default one."""
    passport: Path | None
    """The passport of a second server. The first server finds its own beside the charter."""


def _join_as_second_server(given: BootstrapOptions, settings: _Settings) -> _NodeFiles:
    """Fetch the charter from the run, and wait until a member has issued this server's passport."""
    run_id = settings.join_target.run_id
    if run_id is None or given.plain:
        raise UsageError("give --charter FILE, or for a second server --join INVITE without --plain; see --help")
    state = given.state or paths.default_state().with_name(f"server-{run_id[: paths.RUN_CHARACTERS]}")
    key_path = None if given.identity is None else str(given.identity)
    config = replace(settings.config, state=str(state), identity=key_path, run_id=run_id)
    with interrupt_on_signals():
        charter, passport = await_admission(config, print_line, anyway=given.anyway)
    return _NodeFiles(charter=charter, state=state, passport=passport)


def _refuse_peer_options(given: BootstrapOptions, settings: _Settings) -> None:
    """Raise a UsageError for an option that a plain node cannot follow."""
    peer_only_options = {
        "--join": bool(given.join),
        "--hook": bool(given.hook),
        "--checkpoint-disk": settings.checkpoint_bytes is not None,
    }
    for flag, is_given in peer_only_options.items():
        if is_given:
            raise UsageError(f"{flag} is for an auxiliary peer, and this node only lets peers in: leave it out")


def _collect_signatures(charter: Path, given: BootstrapOptions, settings: _Settings) -> None:
    """Serve a draft until all its members have signed it, which makes it a charter."""
    key_file = given.identity or charter.with_name(paths.BOOTSTRAP_KEY_NAME)
    with StateLock(charter.parent), tolerate_closed_output(), interrupt_on_signals():
        draft = Draft(charter, unix_s, given.reinvite, given.without)
        network = open_network(
            key_file, [settings.address], print_line, outside=settings.announced, forward_port=given.forward_port
        )
        run_until_signal(serve_draft(draft, network, given.listen, as_json=given.as_json))


class _Server:
    """A bootstrap node with a signed charter, a state folder and a key, which can serve in either role."""

    def __init__(
        self, given: BootstrapOptions, settings: _Settings, node_files: _NodeFiles, *, was_draft: bool
    ) -> None:
        self._given = given
        self._settings = settings
        self._was_draft = was_draft
        self._charter_file = node_files.charter
        self._is_second_server = node_files.passport is not None

        signed = files.read(self._charter_file)
        self._state = node_files.state or bootstrap_folder(signed.charter)
        self._state.mkdir(parents=True, exist_ok=True)
        key_beside_charter = self._charter_file.with_name(paths.BOOTSTRAP_KEY_NAME)
        self._key_file, self._peer_id = _load_key(given.identity, key_beside_charter, self._state)
        self._run = Run(verify_charter(signed))

        self._notices = Notices(self._run.charter.run.name, settings.hook.send) if settings.hook else None
        self._log = ServerLog(self._peer_id, is_verbose=settings.is_verbose)
        self._ending: events.RunEnded | None = None
        """The event that has ended the run, unless a rollback has since taken that back."""
        join_addresses = expand_invites(given.join, self._run.id).addresses
        self._other_servers = tuple(address for address in join_addresses if not address.endswith(self._peer_id))
        self.node = StartingNode(
            path=self._charter_file,
            charter=self._run.charter,
            peer_id=self._peer_id,
            state=self._state,
            plain=given.plain,
            anyway=given.anyway,
            has_join_address=bool(given.join),
            passport=node_files.passport,
            granted_bytes=settings.granted_bytes,
        )

    def serve_as_plain_node(self) -> None:
        """Let peers in and serve the run's files, without taking part in its rounds."""
        _refuse_peer_options(self._given, self._settings)
        if self._given.plain:
            remember_plain(self._state)
        corpora, announcer = self._prepare_served_files(is_peer=False)
        node = BootstrapNode(
            charter=self._charter_file,
            identity=self._key_file,
            state=self._state,
            listen=self._settings.address,
            chosen=self._settings.announced,
            forward_port=self._given.forward_port,
            sink=self._on_event,
        )
        for corpus in corpora:
            node.serve(corpus)
        with tolerate_closed_output():
            run_loop(node.run(announcer.announce))

    def serve_as_auxiliary_peer(self, final_model: FinalModel) -> None:
        """Also take part in the rounds and keep the model. After the run's end, export the model."""
        # Lock first, so that a second start does not touch the files that a running peer is writing.
        lock_fd = StateLock(self._state).descriptor
        corpora, announcer = self._prepare_served_files(is_peer=True)

        from bootstrap.auxiliary import serve
        from swarm.node import lost_votes

        if self._given.join and has_lost_state(self.node):
            # The node no longer knows its earlier votes, so it must not vote until the founders have restarted the run.
            asyncio.run(lost_votes.suspend(DiskStore(self._state)))
        config = replace(
            self._settings.config,
            join=self._other_servers,
            state=str(self._state),
            identity=str(self._key_file),
            passport=str(self.node.passport or self._charter_file.with_name(paths.BOOTSTRAP_PASSPORT_NAME)),
            charter=str(self._charter_file),
            run_id=self._run.id,
            placement=self.node.needs.placement,
            spare_bytes=self.node.spare_bytes,
            stays=self._settings.stays,
            lock_fd=lock_fd,
        )
        hosting = Hosting(corpora, watch=self._notices.watch if self._notices else None)
        with tolerate_closed_output(), self._settings.hook or nullcontext():
            serve(config, hosting, announcer.announce, self._on_event)
            if self._ending is not None and not self._ending.missed_round:
                _, message = final_model(self._state, self._ending)
                print_line(message)
                print_line(
                    "the same command starts this node again: it then gives the model to `export` and to late peers"
                )

    def _prepare_served_files(self, *, is_peer: bool) -> tuple[list[CorpusFolder], InviteAnnouncer]:
        """Find the corpora and any frozen weights. Return the corpora, and the announcer that lists what was found."""
        model = self._run.charter.model
        amended = asyncio.run(apply_documents(self._run, (), DiskStore(self._state)))  # amendments may add corpora
        corpora: dict[Path, CorpusFolder] = {}
        if self._given.corpus or not self._is_second_server:  # A second server copies the corpora from the run.
            corpora = _open_corpora(
                amended.charter.data.corpora, self._charter_file, self._given.corpus, self._state / HOSTED_NAME
            )
        has_frozen = link_frozen(self._charter_file, model, self._given.adopt, self._state, print_line)

        announcer = InviteAnnouncer(
            run_name=self._run.charter.run.name,
            state=self._state,
            listen=self._given.listen,
            corpora=list(corpora),
            has_frozen=has_frozen,
            has_own_model=not model.config_json,
            is_peer=is_peer,
            is_second_server=self._is_second_server,
            was_draft=self._was_draft,
            stays=self._settings.stays,
            is_verbose=self._settings.is_verbose,
            as_json=self._given.as_json,
            sink=self._on_event,
        )
        return list(corpora.values()), announcer

    def _on_event(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.RunEnded) and self._ending is None:
            self._ending = event
        elif isinstance(event, events.RolledBack):
            self._ending = None
        if self._notices:
            self._notices.on_event(event)
        self._log.see(event)
        is_staying = self._settings.stays and isinstance(event, events.RunEnded) and event.is_final
        if is_staying:
            print_line(f"Ctrl+C stops this server, which then writes the final model into {self._state}")


def _load_key(identity: Path | None, key_beside_charter: Path, state: Path) -> tuple[Path, PeerId]:
    """Return the node's key file and peer id. Without `--identity` or a key from `found`, a new key is made."""
    if identity is not None:
        return identity, Identity.load(identity).peer_id
    key_file = key_beside_charter if key_beside_charter.exists() else state / paths.IDENTITY_NAME
    return key_file, Identity.load_or_make(key_file).peer_id


def _open_corpora(
    run_corpora: Sequence[Corpus], charter: Path, given_folders: list[Path], hosted: Path
) -> dict[Path, CorpusFolder]:
    """Open the corpora of `--corpus`, and the run's others where `found` saw them. Return them by their folders.

    Corpora that members have uploaded to `hosted` are served by the node itself. A warning names all that are missing.
    """
    from peers.data.locations import find_location
    from peers.data.progress import show_reading
    from peers.data.shards.sharing import open_for_serving

    opened_by_digest: dict[str, tuple[Path, CorpusFolder]] = {}

    def open_corpus(folder: Path) -> None:
        with show_reading(folder) as progress:
            opened = open_for_serving(folder, run_corpora, progress)
        opened_by_digest[opened.digest] = (folder, opened)

    for folder in given_folders:
        open_corpus(folder)
    for corpus in run_corpora:
        if corpus.digest in opened_by_digest:
            continue
        location = find_location(charter, corpus.digest)
        if location is not None:
            open_corpus(location)
        if corpus.digest not in opened_by_digest and not (hosted / corpus.digest).is_dir():
            print(f"corpus {corpus.name} is not here, and peers may wait for it: give --corpus DIR", file=sys.stderr)
    return dict(opened_by_digest.values())
