"""`tapestry bootstrap`: starts the server at a run's well-known address.

The command goes through up to three stages:

1. It obtains a signed charter. An additional (*second*) server fetches it from the run (`admission.py`). For a *draft*,
   a charter that its founding members have yet to sign, it first collects their signatures (`draft.py`).
2. It decides whether the node is an auxiliary peer, which keeps the model and may vote, or only lets peers in
   (`role.py`).
3. It serves until Ctrl+C, and prints the invite as soon as peers can dial it.
"""

import asyncio
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli.invite import encode_invite
from peers.cli.long_work import FinalModel, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.running import options
from peers.running.state_folders import bootstrap_folder
from peers.terminal.wrapping import wrap_for_terminal
from swarm import events
from swarm.charter import files
from swarm.charter.manifest import Corpus
from swarm.charter.signing import verify_charter
from swarm.clock import unix_s
from swarm.errors import StateError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle import paths
from swarm.node.lifecycle.signals import tolerate_closed_output
from swarm.node.lifecycle.state_lock import StateLock
from swarm.storage.disk import replace_file
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from bootstrap.listening import ListeningReport
    from swarm.corpora.folder import CorpusFolder


def bootstrap(
    final_model: FinalModel,
    charter: Annotated[
        Path | None, typer.Option(help="The charter or its draft, with its initial weights beside it.")
    ] = None,
    listen: Annotated[
        str, typer.Option(help="Multiaddr to listen on; port 0 is any free one.")
    ] = paths.BOOTSTRAP_ADDRESS,
    announce: Annotated[list[str] | None, typer.Option(metavar="HOST[:PORT]", help=options.ANNOUNCE_HELP)] = None,
    forward_port: Annotated[bool, typer.Option("--forward-port", help=options.FORWARD_HELP)] = False,
    identity: Annotated[
        Path | None,
        typer.Option(
            help="Key file; keep it, and the address stays the same. If left out, the one that `tapestry found` put "
            "beside the charter, or one made in --state."
        ),
    ] = None,
    state: Annotated[
        Path | None,
        typer.Option(
            help="Folder for the key, the model, votes and the ledger; one per run in ~/.local/state/tapestry if "
            "left out."
        ),
    ] = None,
    corpus: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="DIR",
            help="A corpus of the charter to give to peers, unless it is where `found` saw it. Repeat for more.",
        ),
    ] = None,
    adopt: Annotated[
        Path | None,
        typer.Option(
            metavar="MODEL", help="The frozen weights to give to peers, unless they are where `found` saw them."
        ),
    ] = None,
    join: Annotated[
        list[str] | None,
        typer.Option(metavar="INVITE", help="Be a second server of this run. With --charter: fetch a lost state."),
    ] = None,
    checkpoint_disk: Annotated[float | None, typer.Option(metavar="GB", help=options.CHECKPOINT_DISK_HELP)] = None,
    memory_gb: Annotated[float | None, typer.Option(metavar="GB", help=options.MEMORY_HELP)] = None,
    stay: Annotated[
        bool, typer.Option("--stay", help="Keep running after the run's finish, to give out the model if it is here.")
    ] = False,
    hook: Annotated[
        str | None,
        typer.Option(
            metavar="COMMAND|URL",
            envvar="TAPESTRY_HOOK",
            help="Gets alarms, pauses and the coming decay: a command as text on its input, a URL as a JSON POST.",
        ),
    ] = None,
    plain: Annotated[bool, typer.Option("--plain", help="Only let peers in: keep no model, and do not vote.")] = False,
    anyway: Annotated[
        bool, typer.Option("--anyway", help="Be an auxiliary peer even on a small machine, or with a new state folder.")
    ] = False,
    reinvite: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="For a draft: replace this member's invitation.")
    ] = None,
    without: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="For a draft: continue without this member.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Run a bootstrap node: the way into a run's DHT. It serves the charter, the corpora and the model.

    In a single founder's run it is an auxiliary peer: it averages, votes, and keeps the model while all others are off.
    Prints its multiaddr, and the line with which others join. Then serves until Ctrl+C.

    With `--join INVITE` in place of `--charter` it is a second server, which copies the run's text and checkpoints.

    For a draft of `found --member`, it first prints each member's invitation, and collects their signatures.
    """
    import uvloop

    from bootstrap.node import BootstrapNode
    from peers.cli.bootstrap.admission import await_admission
    from peers.cli.bootstrap.draft import serve_draft
    from peers.cli.bootstrap.hook import Hook, parse_hook
    from peers.cli.bootstrap.notices import Notices
    from peers.cli.bootstrap.role import StartingNode, has_lost_state, is_auxiliary
    from peers.models.lora.frozen_sources import link_frozen
    from peers.running.visiting import run_until_signal
    from swarm.chain.run import Run
    from swarm.corpora.uploading import HOSTED_NAME
    from swarm.governance.draft import Draft, is_draft
    from swarm.net.addresses import parse_listen_address
    from swarm.net.invite import expand_invites
    from swarm.net.offered import parse_announced
    from swarm.node.discovery.charters import apply_documents
    from swarm.node.discovery.network import open_network
    from swarm.node.lifecycle.config import NodeConfig
    from swarm.node.lifecycle.heap import keep_freed_chunks, leave_imports_out_of_collections
    from swarm.node.lifecycle.hosting import Hosting
    from swarm.storage.store import DiskStore

    keep_freed_chunks()
    leave_imports_out_of_collections()

    address = parse_listen_address(listen)
    announced = parse_announced(announce or ())
    founder_hook = Hook(parse_hook(hook), _print_line) if hook else None
    checkpoint_bytes = options.checkpoint_bytes(checkpoint_disk)
    granted_bytes = options.memory_limit_bytes(memory_gb)
    join_target = expand_invites(join or ())
    config = NodeConfig(
        join=join_target.addresses,
        state="",
        listen=(listen,),
        announce=tuple(announce or ()),
        forward_port=forward_port,
        has_trainer=False,
        checkpoint_bytes=checkpoint_bytes,
    )

    # A second server gets the charter and its passport from the run.
    passport = None
    if charter is None:
        if join_target.run_id is None or plain:
            raise UsageError("give --charter FILE, or for a second server --join INVITE without --plain; see --help")
        state = state or paths.default_state().with_name(f"server-{join_target.run_id[: paths.RUN_CHARACTERS]}")
        key_path = None if identity is None else str(identity)
        config = replace(config, state=str(state), identity=key_path, run_id=join_target.run_id)
        with interrupt_on_signals():
            charter, passport = await_admission(config, _print_line, anyway=anyway)

    # A draft becomes a charter once all members have signed it.
    key_beside_charter = charter.with_name(paths.BOOTSTRAP_KEY_NAME)
    was_draft = is_draft(charter)
    if was_draft:
        try:
            with StateLock(charter.parent), tolerate_closed_output(), interrupt_on_signals():
                draft = Draft(charter, unix_s, reinvite or (), without or ())
                network = open_network(
                    identity or key_beside_charter, [address], _print_line, outside=announced, forward_port=forward_port
                )
                run_until_signal(serve_draft(draft, network, listen, as_json=as_json))
        except KeyboardInterrupt:
            caveat = ", without --reinvite" if reinvite else ""
            _print_line(f"keys and signatures are kept: the same command resumes{caveat}")
            return
    elif reinvite or without:
        _print_line("--reinvite and --without have no effect on a signed charter: `tapestry run invite` adds a member")

    signed = files.read(charter)
    folder = state or bootstrap_folder(signed.charter)
    folder.mkdir(parents=True, exist_ok=True)
    key_file, peer_id = _load_key(identity, key_beside_charter, folder)
    run = Run(verify_charter(signed))
    notices = Notices(run.charter.run.name, founder_hook.send) if founder_hook else None
    endings: list[events.RunEnded] = []

    def on_event(event: events.AnyEvent) -> None:
        if isinstance(event, events.RunEnded):
            endings.append(event)
        elif isinstance(event, events.RolledBack):
            endings.clear()
        if notices:
            notices.on_event(event)
        _log_event(peer_id, event)

    # Choose the node's role.
    other_servers = tuple(text for text in expand_invites(join or (), run.id).addresses if not text.endswith(peer_id))
    start = StartingNode(
        path=charter,
        charter=run.charter,
        peer_id=peer_id,
        state=folder,
        plain=plain,
        anyway=anyway,
        has_join_address=bool(join),
        passport=passport,
        granted_bytes=granted_bytes,
    )
    is_peer = is_auxiliary(start, _print_line)
    if not is_peer:
        peer_only = {"--join": join, "--hook": hook, "--checkpoint-disk": checkpoint_bytes is not None}
        for flag, is_given in peer_only.items():
            if is_given:
                raise UsageError(f"{flag} is for an auxiliary peer, and this node only lets peers in: leave it out")

    # Find the files that it serves. A second start must not touch those that a running peer is writing.
    lock_fd = StateLock(folder).descriptor if is_peer else -1
    run_corpora = asyncio.run(apply_documents(run, (), DiskStore(folder))).charter.data.corpora
    corpora: dict[Path, CorpusFolder] = {}
    if corpus or not passport:  # A second server copies the corpora from the run.
        corpora = _open_corpora(run_corpora, charter, corpus or [], folder / HOSTED_NAME)
    has_frozen = link_frozen(charter, run.charter.model, adopt, folder, _print_line)

    announcer = _InviteAnnouncer(
        state=folder,
        listen=listen,
        corpora=list(corpora),
        has_frozen=has_frozen,
        has_own_model=not run.charter.model.config_json,
        is_peer=is_peer,
        is_second_server=passport is not None,
        was_draft=was_draft,
        as_json=as_json,
    )

    if not is_peer:
        node = BootstrapNode(
            charter=charter,
            identity=key_file,
            state=folder,
            listen=address,
            chosen=announced,
            forward_port=forward_port,
            sink=on_event,
        )
        for opened in corpora.values():
            node.serve(opened)
        with tolerate_closed_output():
            uvloop.run(node.run(announcer.announce))
        return

    from bootstrap.auxiliary import serve
    from swarm.node import lost_votes

    if join and has_lost_state(start):
        # The node no longer knows its earlier votes, so it must not vote until the founders have restarted the run.
        asyncio.run(lost_votes.suspend(DiskStore(folder)))
    config = replace(
        config,
        join=other_servers,
        state=str(folder),
        identity=str(key_file),
        passport=str(passport or charter.with_name(paths.BOOTSTRAP_PASSPORT_NAME)),
        charter=str(charter),
        run_id=run.id,
        placement=start.needs.placement,
        lock_fd=lock_fd,
    )
    hosting = Hosting(list(corpora.values()), stays=stay, watch=notices.watch if notices else None)
    with tolerate_closed_output(), founder_hook or nullcontext():
        serve(config, hosting, announcer.announce, on_event)
        if endings:
            _, message = final_model(folder, endings[0])
            _print_line(message)
            _print_line(
                "the same command starts this node again: it then gives the model to `export` and to late peers"
            )


def _load_key(identity: Path | None, key_beside_charter: Path, state: Path) -> tuple[Path, PeerId]:
    """Return the node's key file and peer id. Without `--identity` or a key from `found`, a new key is made."""
    if identity is not None:
        return identity, Identity.load(identity).peer_id
    key_file = key_beside_charter if key_beside_charter.exists() else state / paths.IDENTITY_NAME
    return key_file, Identity.load_or_make(key_file).peer_id


@dataclass(kw_only=True)
class _InviteAnnouncer:
    """Prints the invite and what the node serves once peers can dial it, and a new invite when the servers change."""

    state: Path
    listen: str
    corpora: list[Path]
    has_frozen: bool
    """Whether the node serves the frozen weights of a LoRA run."""
    has_own_model: bool
    """Whether peers bring their own training loop, and so join with `swarm.join`."""
    is_peer: bool
    """Whether the node is an auxiliary peer, and not a plain node that only lets peers in."""
    is_second_server: bool
    was_draft: bool
    as_json: bool
    _has_announced: bool = field(default=False, init=False)

    def announce(self, entrance: "ListeningReport") -> None:
        """Save and print the invite."""
        from peers.cli.bootstrap.role import explain_unreachable

        offered = entrance.offered
        address = offered.addresses[0]
        invite = encode_invite(entrance.run_id, offered)
        with suppress(StateError):  # only `tapestry page` reads it, and the run must start on a full disk too
            replace_file(self.state / paths.INVITE_NAME, [invite.encode()])

        if self._has_announced:  # Later invites go to stderr, because `--json` prints only one document.
            _print_line(
                f"the run's servers have changed. This invite names those that are online:\ntapestry join {invite}"
            )
            return
        self._has_announced = True

        if offered.limits:
            _print_line(explain_unreachable(offered, self.listen))
        services = self._describe_services(entrance)
        if self.was_draft:  # The invitations were this command's result.
            _print_line(f"{services}. Ctrl+C to stop.\nthe run's invite: {invite}")
            return

        page_source = self.state if self.is_peer else invite  # A plain node may have no records.
        lines = [
            address,
            f"run {entrance.run_id}: {services}. Ctrl+C to stop.",
            f"the run's public page: tapestry page {shell_word(page_source)} --serve 8471",
        ]
        if self.is_peer:
            lines.append(f"a second server joins with: tapestry bootstrap --stay --join {invite}")
        lines.append("others take part with this line:")
        lines.append(f'swarm.join("{invite}")' if self.has_own_model else f"tapestry join {invite}")
        document = {
            "join": address,
            "run_id": entrance.run_id,
            "invite": invite,
            "corpora": list(map(str, self.corpora)),
            "serves_state_0": entrance.serves_state_0,
            "auxiliary": self.is_peer,
            "witness": entrance.is_witness,
        }
        print_result(document, "\n".join(lines), as_json=self.as_json)

    def _describe_services(self, entrance: "ListeningReport") -> str:
        if entrance.serves_state_0:
            services = ["serves the charter and the initial weights"]
        elif self.is_second_server:
            services = ["serves the charter"]
        else:
            services = ["serves the charter; the file of initial weights is not beside it"]

        services += [f"gives the shards of {folder.name}" for folder in self.corpora]
        if self.has_frozen:
            services.append("gives the frozen weights")
        if self.is_peer:
            services.append("keeps the model as an auxiliary peer")
        if entrance.is_witness:
            services.append("votes as a witness")
        return ", ".join(services)


def _print_line(text: str) -> None:
    print(wrap_for_terminal(text, sys.stderr), file=sys.stderr, flush=True)


def _log_event(own_id: str, event: events.AnyEvent) -> None:
    from peers.running.messages import describe_event, replace_own_id

    match event:
        case events.NodeStarted() | events.CharterReady():
            pass  # the invite follows
        case events.FrameRefused():  # with the whole id, which a ban needs
            _print_line(f"refused a frame of {event.peer}: {event.reason}")
        case events.LedgerForked():
            _print_line(f"the ledger of {event.peer} is not the one it had signed: {event.reason}")
        case _:
            for text, _ in describe_event(event):
                _print_line(replace_own_id(own_id, text))


def _open_corpora(
    run_corpora: Sequence[Corpus], charter: Path, typed: list[Path], hosted: Path
) -> "dict[Path, CorpusFolder]":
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

    for folder in typed:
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
