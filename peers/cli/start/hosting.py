"""Serves the run of `tapestry start`, and trains in it as the founder's own peer.

The server and the peer use the default state folders, so `status`, `pause`, `bootstrap` and the other commands find
them as they do in a run that was set up step by step.
"""

import shutil
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from peers.cli.long_work import FinalModel, ProgressReporter
from peers.cli.output import print_message, print_result
from peers.cli.peer import check_and_create_screen, run_peer
from peers.cli.start.founder import Founder
from peers.hosting.server import ServerProcess
from peers.machine.scratch import hidden_beside
from peers.running import state_folders
from peers.running.jurisdiction import guess_jurisdiction
from peers.running.options import PeerOptions
from swarm.charter import files, passport
from swarm.charter.documents import write_document
from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.identity.key import Identity
from swarm.net.addresses import parse_listen_address, port_of
from swarm.net.offered import parse_announced
from swarm.net.tcp.port import check_free
from swarm.node.lifecycle.paths import CHARTER_NAME, founder_key_path
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.node.lifecycle.signals import tolerate_closed_output
from swarm.platform.files import rename_path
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
        arguments = [f"--listen={self.listen}", *(f"--announce={address}" for address in self.announce)]
        return [*arguments, "--forward-port"] if self.forward_port else arguments

    def check_free(self) -> None:
        """Refuse a wrong address or a port in use now, before any question or slow work."""
        parse_announced(self.announce)
        check_free([parse_listen_address(self.listen)])


@tolerate_closed_output()
def host_run(folder: Path, address: ServerAddress, final_model: FinalModel, *, verbose: bool, as_json: bool) -> None:
    """Serve and train the run in `folder` until it ends or the user stops it, and print the result."""
    charter = files.read(folder / CHARTER_NAME).charter
    key_file = founder_key_path(folder)

    with ServerProcess(folder, address.arguments, state=state_folders.bootstrap_folder(charter)) as server:
        invite = server.wait_until_listening()
        for warning in server.messages():
            print_message(warning)
        show = print_message if as_json else _print_line
        show("Others take part with this line:")
        show(f"tapestry join {invite}")

        options = _as_founders_peer(
            PeerOptions(invite=invite, yes=True, verbose=verbose, as_json=as_json), key_file, charter
        )
        with Founder(invite, key_file, server) as founder:
            screen, totals = check_and_create_screen(options, is_detailed=False)
            result = run_peer(options, final_model, screen, totals, founder.watch(screen))

        document: dict[str, Any] = {**result.document, "folder": str(folder), "invite": invite, "model": None}
        if result.ending is None or not result.ending.has_final_model:
            text = f"{totals.contribution.sentence}\nThe run pauses until you type the same command again."
            print_result(document, text, as_json=as_json)
            return

        model = _copy_model(Path(result.document["final_model"]), folder / MODEL_NAME)
        with ProgressReporter() as progress:
            progress.report("giving the final model to the other peers; Ctrl+C stops that")
            server.wait_until_unused(_MAX_WAIT_FOR_PEERS_S)

    lines = [
        f"The run has finished with round {result.ending.last_round}.",
        *result.held_out.lines,
        f"Peers that were off get the model from `tapestry bootstrap --charter {shell_word(folder / CHARTER_NAME)}`.",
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
            country = UNNAMED_JURISDICTION if guess is None else guess.code
            issued = passport.issue(Identity.load(key_file), charter, peer_id, country, passport.RUN_END, unix_s())
            write_document(passport_file, passport.encode(issued), PassportError)
    # A passport alone would mean a dedicated machine, but this is somebody's PC like those of the volunteers.
    return replace(options, passport=passport_file, machine="shared" if options.is_shared else "dedicated")


def _copy_model(exported: Path, model: Path) -> Path:
    """Copy the final model out of the peer's state folder, unless an earlier start has, and return its folder."""
    if not model.exists():
        with hidden_beside(model, "tapestry start") as staging:
            shutil.copytree(exported, staging / MODEL_NAME)
            rename_path(staging / MODEL_NAME, model)
    return model
