"""An open run of a tiny model that `tapestry found` has created, with methods that start its server and peers."""

from contextlib import ExitStack
from pathlib import Path

from tests.processes.charters import write_model_config
from tests.processes.commands import STAND_IN_TRAINER, Peer, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_join, start_printed_command


class FoundedRun:
    """An open run named "x". Each of its processes has its state in a subfolder of `folder`."""

    def __init__(self, folder: Path, stack: ExitStack, *found_options: object, is_public: bool = False) -> None:
        """Run `tapestry found`. Closing `stack` kills the processes that are started later."""
        self.folder = folder
        self._stack = stack
        self.invite = ""
        """The invite, once the server has been started."""
        self.charter = folder / "run/charter.toml"
        self.founder_key = folder / "run-founder.key"
        self.server_key = folder / "run/bootstrap.key"

        config = write_model_config(folder, max_position_embeddings=256)
        admission = "--public" if is_public else "--open"
        report = run_json("found", folder / "run", "--name", "x", "--config", config, admission, *found_options)
        self._bootstrap_command = report["next"]
        self.data = write_labelled_text(folder / "data", "ada")

    def bootstrap(self, *options: object) -> Peer:
        """Start or restart the server with the command that `found` has printed, and wait until it is up."""
        server = start_printed_command(self._stack, self.folder / "server", self._bootstrap_command, "--json", *options)
        self.invite = wait_for_bootstrap(server)["invite"]
        return server

    def join(self, name: str, *options: object) -> Peer:
        """Start `tapestry join` with the run's invite."""
        return start_join(self._stack, self.folder / name, self.invite, *options)

    def train(self, name: str, *options: object) -> Peer:
        """Start a volunteer that has text of its own and the stand-in trainer."""
        return self.join(name, "--data", self.data, *STAND_IN_TRAINER, *options)
