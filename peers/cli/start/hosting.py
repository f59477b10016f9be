"""Serves the run of `tapestry start`, and trains in it as the founder's own peer.

The server and the peer use the default state folders, so `status`, `pause`, `bootstrap` and the other commands find
them as they do in a run that was set up step by step.
"""

import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from peers.cli.long_work import FinalModel, ProgressReporter, interrupt_on_signals
from peers.cli.output import print_message, print_result
from peers.cli.peer import check_and_create_screen, run_peer
from peers.cli.start.founder import Founder
from peers.hosting.server import ServerProcess, direct_addresses, peer_listen_address
from peers.machine.scratch import hidden_beside
from peers.models.card import read_card_position
from peers.models.files import CARD_NAME
from peers.running import state_folders
from peers.running.jurisdiction import guess_jurisdiction
from peers.running.options import PeerOptions, memory_limit_bytes, parse_display_name, parse_sandbox_level
from peers.running.pausing import parse_hours
from swarm.charter import files, passport
from swarm.charter.documents import write_document
from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.charter.signing import run_id
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.governance.invitations import fingerprint
from swarm.identity.key import Identity
from swarm.net.addresses import parse_listen_address, port_of
from swarm.net.invite import decode
from swarm.net.offered import parse_announced
from swarm.net.tcp.port import check_free
from swarm.node.lifecycle.export_log import log_export
from swarm.node.lifecycle.paths import BOOTSTRAP_ADDRESS, CHARTER_NAME, founder_key_path
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.node.lifecycle.signals import tolerate_closed_output
from swarm.platform.files import rename_path
from swarm.storage.disk import read_file
from swarm.text.escaping import shell_word

MODEL_NAME = "model"
"""The folder of the final model, within the run's folder."""
_MAX_WAIT_FOR_PEERS_S = 600.0
"""How long the server stays after the finish for peers that are still connected. Strangers could stay for ever."""


@dataclass(frozen=True, kw_only=True)
class ServerAddress:
    """Where the server listens, and where others dial it, as the user has typed that."""

    listen: str
    announce: Sequence[str]
    forward_port: bool

    @property
    def port(self) -> int:
        return port_of([parse_listen_address(self.listen)])

    @property
    def arguments(self) -> list[str]:
        """The same options for `tapestry bootstrap`."""
        arguments = [f"--announce={address}" for address in self.announce]
        if self.listen != BOOTSTRAP_ADDRESS:
            arguments.append(f"--listen={self.listen}")
        return [*arguments, "--forward-port"] if self.forward_port else arguments

    def for_own_peer(self, peer: PeerOptions, invite: str) -> PeerOptions:
        """Return the peer's options with the way to this server."""
        listen = str(parse_listen_address(self.listen))
        if self.announce or self.forward_port:
            peer = replace(peer, join=direct_addresses(listen, decode(invite)) or None)
        if listen != BOOTSTRAP_ADDRESS:
            peer = replace(peer, listen=[peer_listen_address(listen)])
        return replace(peer, invite=invite)

    def check_free(self) -> None:
        """Refuse a wrong address or a port in use now, before any question or slow work."""
        parse_announced(self.announce)
        check_free([parse_listen_address(self.listen)])


def check_peer_options(peer: PeerOptions) -> None:
    """Refuse a mistyped option of the peer now, before the run is founded and its invite is out."""
    parse_display_name(peer.name)
    memory_limit_bytes(peer.memory_gb)
    parse_sandbox_level(peer.sandbox)
    peer.country()
    if peer.hours is not None:
        parse_hours(peer.hours)


@tolerate_closed_output()
def host_run(folder: Path, address: ServerAddress, peer: PeerOptions, final_model: FinalModel) -> None:
    """Serve and train the run in `folder` until it ends or the user stops it, and print the result."""
    charter = files.read(folder / CHARTER_NAME).charter
    key_file = founder_key_path(folder)
    as_json = peer.as_json

    with ServerProcess(folder, address.arguments, state=state_folders.bootstrap_folder(charter)) as server:
        invite = server.wait_until_listening()
        for warning in server.messages():
            print_message(warning)
        show = print_message if as_json else _print_line
        show(f"The fingerprint is {fingerprint(run_id(charter))}. To join:")
        show(f"tapestry join {invite}")

        options = _as_founders_peer(address.for_own_peer(peer, invite), key_file, charter)
        with Founder(invite, key_file, server) as founder:
            screen, totals = check_and_create_screen(options, is_detailed=False)
            result = run_peer(options, final_model, screen, totals, founder.watch(screen))

        document: dict[str, Any] = {**result.document, "folder": str(folder), "invite": invite, "model": None}
        if result.ending is None or not result.ending.has_final_model:
            text = f"{totals.contribution.sentence}\nThe run pauses until you type the same command again."
            print_result(document, text, as_json=as_json)
            return

        model = _copy_model(Path(result.document["final_model"]), folder / MODEL_NAME)
        with suppress(KeyboardInterrupt), interrupt_on_signals(), ProgressReporter() as progress:
            progress.report("giving the final model to the other peers; Ctrl+C stops that")
            server.wait_until_unused(_MAX_WAIT_FOR_PEERS_S)

    # The peer's lines about its own copy give way to those about the run's, but its warnings stay.
    warnings = [line for line in result.about_model.splitlines() if result.document["final_model"] not in line]
    server_arguments = " ".join(map(shell_word, ["--charter", folder / CHARTER_NAME, *address.arguments]))
    lines = [
        f"The run has finished with round {result.ending.last_round}.",
        *result.held_out.lines,
        *warnings,
        f"Peers that were off get the model from `tapestry bootstrap {server_arguments}`.",
        f'The model is in {model}. Try it: tapestry sample {shell_word(model)} "Once"',
    ]
    print_result(document | {"model": str(model)}, "\n".join(lines), as_json=as_json)


def _print_line(text: str) -> None:
    print_result({}, text, as_json=False)


def _as_founders_peer(options: PeerOptions, key_file: Path, charter: Charter) -> PeerOptions:
    """Return the options with a passport of the founder, so that this peer's updates count without spot checks."""
    passport_file = options.folder / PASSPORT_NAME
    if not passport_file.exists():
        with state_folders.lock(options.folder):
            peer_id = Identity.load_or_make(options.key_file).peer_id
            guess = guess_jurisdiction(charter, ())
            country = options.country() or (UNNAMED_JURISDICTION if guess is None else guess.code)
            issued = passport.issue(Identity.load(key_file), charter, peer_id, country, passport.RUN_END, unix_s())
            write_document(passport_file, passport.encode(issued), PassportError)
    # A passport alone would mean a dedicated machine, but this is somebody's PC like those of the volunteers.
    return replace(options, passport=passport_file, machine="shared" if options.is_shared else "dedicated")


def _copy_model(exported: Path, model: Path) -> Path:
    """Copy the final model out of the peer's state folder, and return a folder that has it. Nothing is overwritten."""
    if model.exists():
        # The card names the round and its digest, which differ if the run has finished anew after a rollback.
        is_same = read_file(model / CARD_NAME) == read_file(exported / CARD_NAME)
        return model if is_same else exported
    with hidden_beside(model, "tapestry start") as staging:
        shutil.copytree(exported, staging / MODEL_NAME)
        rename_path(staging / MODEL_NAME, model)
    position = read_card_position(model)
    if position is not None:
        log_export(position.run_id, model, [(position.round, position.state_digest)])
    return model
