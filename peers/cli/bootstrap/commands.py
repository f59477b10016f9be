"""`tapestry bootstrap`: the well-known address of a run."""

import asyncio
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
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
from swarm.node.lifecycle import paths
from swarm.node.lifecycle.signals import tolerate_closed_output
from swarm.node.lifecycle.state_lock import StateLock
from swarm.storage.disk import replace_file
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from swarm.corpora.folder import CorpusFolder


def bootstrap(
    final_model: FinalModel,
    charter: Annotated[Path | None, typer.Option(help="The charter or its draft, with its state 0 beside it.")] = None,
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
        bool, typer.Option("--stay", help="Go on after the run's finish, and give its model if this node keeps it.")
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
        list[str] | None, typer.Option(metavar="NAME", help="For a draft: go on without this member.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Run a bootstrap node: the way into a run's DHT. It serves the charter, the corpora and the model.

    In a single founder's run it is an auxiliary peer: it averages, votes, and keeps the model while all others rest.
    Prints its multiaddr, and the line with which others join. Then serves until Ctrl+C.

    With `--join INVITE` in place of `--charter` it is a second server, which copies the run's text and checkpoints.

    For a draft of `found --member`, it first prints each member's invitation, and collects their signatures.
    """

    import uvloop

    from bootstrap.node import BootstrapNode, Entrance
    from peers.cli.bootstrap.admission import await_admission
    from peers.cli.bootstrap.draft import serve_draft
    from peers.cli.bootstrap.hook import Hook, parse_hook
    from peers.cli.bootstrap.notices import Notices
    from peers.cli.bootstrap.role import StartingNode, explain_unreachable, has_lost_state, is_auxiliary
    from peers.models.lora.frozen_sources import point_to_frozen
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
    from swarm.node.run_files import Hosting
    from swarm.storage.store import DiskStore

    keep_freed_chunks()
    leave_imports_out_of_collections()
    address = parse_listen_address(listen)
    chosen = parse_announced(announce or ())
    founder = Hook(parse_hook(hook), _say) if hook else None
    budget_bytes, granted_bytes = options.checkpoint_bytes(checkpoint_disk), options.memory_limit_bytes(memory_gb)
    ways, passport = expand_invites(join or ()), None
    config = NodeConfig(
        join=ways.addresses,
        state="",
        listen=(listen,),
        announce=tuple(announce or ()),
        forward_port=forward_port,
        has_trainer=False,
        checkpoint_bytes=budget_bytes,
    )
    if charter is None:
        if ways.run_id is None or plain:
            raise UsageError("give --charter FILE, or for a second server --join INVITE without --plain; see --help")
        state = state or paths.default_state().with_name(f"server-{ways.run_id[: paths.RUN_CHARACTERS]}")
        config = replace(config, state=str(state), identity=identity and str(identity), run_id=ways.run_id)
        with interrupt_on_signals():
            charter, passport = await_admission(config, _say, anyway=anyway)
    founded, was_draft = charter.with_name(paths.BOOTSTRAP_KEY_NAME), is_draft(charter)
    if was_draft:
        try:
            with StateLock(charter.parent), tolerate_closed_output(), interrupt_on_signals():
                draft = Draft(charter, unix_s, reinvite or (), without or ())
                opening = open_network(identity or founded, [address], _say, outside=chosen, forward_port=forward_port)
                run_until_signal(serve_draft(draft, opening, listen, as_json=as_json))
        except KeyboardInterrupt:
            _say("keys and signatures are kept: the same command goes on" + ", without --reinvite" * bool(reinvite))
            return
    elif reinvite or without:
        _say("--reinvite and --without have no effect on a signed charter: `tapestry run invite` adds a member")
    signed = files.read(charter)
    folder = state or bootstrap_folder(signed.charter)
    folder.mkdir(parents=True, exist_ok=True)
    key = identity or (founded if founded.exists() else folder / paths.IDENTITY_NAME)
    me = (Identity.load_or_make(key) if identity is None else Identity.load(key)).peer_id
    run, ended = Run(verify_charter(signed)), list[events.RunEnded]()
    notices = founder and Notices(run.charter.run.name, founder.send)

    def log(event: events.AnyEvent) -> None:
        if isinstance(event, events.RunEnded):
            ended.append(event)
        elif isinstance(event, events.RolledBack):
            ended.clear()
        if notices:
            notices.see(event)
        _log(me, event)

    joins = tuple(each for each in expand_invites(join or (), run.id).addresses if not each.endswith(me))
    start = StartingNode(
        path=charter,
        charter=run.charter,
        me=me,
        state=folder,
        plain=plain,
        anyway=anyway,
        joins=bool(join),
        passport=passport,
        granted_bytes=granted_bytes,
    )
    is_peer = is_auxiliary(start, _say)
    if (join or hook or budget_bytes is not None) and not is_peer:
        option = "--join" if join else "--hook" if hook else "--checkpoint-disk"
        raise UsageError(f"{option} is for an auxiliary peer, and this node only lets peers in: leave it out")
    # A second start must not touch the files that a running peer is writing.
    lock_fd = StateLock(folder).descriptor if is_peer else -1
    named = asyncio.run(apply_documents(run, (), DiskStore(folder))).charter.data.corpora
    served = _read_corpora(named, charter, corpus or [], folder / HOSTED_NAME) if corpus or not passport else {}
    has_frozen = point_to_frozen(charter, run.charter.model, adopt, folder, _say)

    printed: list[str] = []

    def open_door(entrance: Entrance) -> None:
        offered = entrance.offered
        join, invite = offered.addresses[0], encode_invite(entrance.run_id, offered)
        with suppress(StateError):  # only `tapestry page` reads it, and the run must start on a full disk too
            replace_file(folder / paths.INVITE_NAME, [invite.encode()])
        printed.append(invite)
        if len(printed) > 1:  # `--json` prints one document
            _say(f"the run's servers have changed. This invite names those that are online:\ntapestry join {invite}")
            return
        document = {"join": join, "run_id": entrance.run_id, "invite": invite, "corpora": list(map(str, served))}
        roles = {"serves_state_0": entrance.serves_state_0, "auxiliary": is_peer, "witness": entrance.is_witness}
        state0 = " and state 0" if entrance.serves_state_0 else "" if passport else "; no state 0 file lies beside it"
        notes = [f"serves the charter{state0}"]
        notes += [f"gives the shards of {each.name}" for each in served]
        if has_frozen:
            notes.append("gives the frozen weights")
        if is_peer:
            notes.append("keeps the model as an auxiliary peer")
        if entrance.is_witness:
            notes.append("votes as a witness")
        if offered.limits:
            _say(explain_unreachable(offered, listen))
        shown = folder if is_peer else invite  # a plain node may have no records
        way_in = f"tapestry join {invite}" if run.charter.model.config_json else f'swarm.join("{invite}")'
        second = f"a second server joins with: tapestry bootstrap --stay --join {invite}\n" if is_peer else ""
        text = (
            f"{join}\nrun {entrance.run_id}: {', '.join(notes)}. Ctrl+C to stop.\n"
            f"the run's public page: tapestry page {shell_word(shown)} --serve 8471\n"
            f"{second}others take part with this line:\n{way_in}"
        )
        if was_draft:  # the invitations were this command's result
            _say(f"{', '.join(notes)}. Ctrl+C to stop.\nthe run's invite: {invite}")
        else:
            print_result(document | roles, text, as_json=as_json)

    if is_peer:
        from bootstrap.auxiliary import serve
        from swarm.node import lost_votes

        if join and has_lost_state(start):
            asyncio.run(lost_votes.suspend(DiskStore(folder)))

        config = replace(
            config,
            join=joins,
            state=str(folder),
            identity=str(key),
            passport=str(passport or charter.with_name(paths.BOOTSTRAP_PASSPORT_NAME)),
            charter=str(charter),
            run_id=run.id,
            placement=start.needs.placement,
            lock_fd=lock_fd,
        )
        with tolerate_closed_output(), founder or nullcontext():
            serve(config, Hosting(list(served.values()), stays=stay, watch=notices and notices.watch), open_door, log)
            if ended:
                _say(final_model(folder, ended[0])[1])
                _say("the same command starts this node again: it then gives the model to `export` and to late peers")
    else:
        node = BootstrapNode(
            charter=charter,
            identity=key,
            state=folder,
            listen=address,
            chosen=chosen,
            forward_port=forward_port,
            sink=log,
        )
        for each in served.values():
            node.serve(each)
        with tolerate_closed_output():
            uvloop.run(node.run(open_door))


def _say(text: str) -> None:
    print(wrap_for_terminal(text, sys.stderr), file=sys.stderr, flush=True)


def _log(me: str, event: events.AnyEvent) -> None:
    from peers.running.messages import describe_event, replace_own_id

    match event:
        case events.NodeStarted() | events.CharterReady():
            pass  # the invite follows
        case events.FrameRefused():  # with the whole id, which a ban needs
            _say(f"refused a frame of {event.peer}: {event.reason}")
        case events.LedgerForked():
            _say(f"the ledger of {event.peer} is not the one it had signed: {event.reason}")
        case _:
            for text, _ in describe_event(event):
                _say(replace_own_id(me, text))


def _read_corpora(
    named: Sequence[Corpus], charter: Path, typed: list[Path], hosted: Path
) -> "dict[Path, CorpusFolder]":
    """The typed corpora, and the others that `found` has noted, by their folders. The node gives `hosted` itself."""
    from peers.data.locations import find_location
    from peers.data.progress import show_reading
    from peers.data.shards.sharing import open_for_serving

    served: dict[str, tuple[Path, CorpusFolder]] = {}

    def serve(folder: Path) -> None:
        with show_reading(folder) as progress:
            corpus = open_for_serving(folder, named, progress)
        served[corpus.digest] = folder, corpus

    for folder in typed:
        serve(folder)
    for corpus in named:
        if corpus.digest not in served and (folder := find_location(charter, corpus.digest)) is not None:
            serve(folder)
        if corpus.digest not in served and not (hosted / corpus.digest).is_dir():
            print(f"corpus {corpus.name} is not here, and peers may wait for it: give --corpus DIR", file=sys.stderr)
    return dict(served.values())
