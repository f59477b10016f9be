"""Runs a real Ollama server on loopback, to check Modelfiles. Tests that use it are marked `LAB`."""

import os
import socket
import subprocess
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2

from tests.processes.commands import wait_for
from tests.programs import find_program, run_program

VERSION = "0.24.0"
"""The release of Ollama that is installed if none is on PATH."""
Turns = Sequence[Mapping[str, str]]


@dataclass(frozen=True)
class Ollama:
    """A running server, and the environment in which the program `ollama` finds it."""

    client: httpx2.Client
    env: Mapping[str, str]

    def shell(self, command: str) -> str:
        """Run a command line as a user would paste it, and return its output."""
        return run_program("bash", "-c", command, env=self.env)

    def create(self, name: str, modelfile: Path) -> None:
        run_program("ollama", "create", name, "-f", modelfile, env=self.env)

    def chat(self, name: str, turns: Turns, **fields: object) -> dict[str, Any]:
        """Return the server's reply to a conversation, which has `error` if it refuses."""
        return self.client.post("/api/chat", json={"model": name, "messages": turns, "stream": False, **fields}).json()

    def render(self, name: str, turns: Turns) -> str:
        """Return the prompt that the model would get for a conversation."""
        reply = self.chat(name, turns, truncate=False, _debug_render_only=True)
        assert "error" not in reply, reply
        return reply["_debug_info"]["rendered_template"]


@contextmanager
def serve(home: Path) -> Generator[Ollama]:
    """Start a server that keeps all its files in `home`."""
    program = Path(find_program("ollama", "ollama", VERSION))
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = probe.getsockname()
    host = f"{address[0]}:{address[1]}"
    env = {
        "PATH": f"{program.parent}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(home),
        "OLLAMA_HOST": host,
        "OLLAMA_NO_CLOUD": "1",
        "OLLAMA_MAX_LOADED_MODELS": "1",
    }
    with (
        (home / "server.log").open("wb") as log,
        subprocess.Popen([program, "serve"], env=env, stdout=log, stderr=log) as server,
        httpx2.Client(base_url=f"http://{host}", timeout=120, trust_env=False) as client,
    ):
        try:
            wait_for("Ollama's server", lambda: server.poll() is not None or _is_listening(address))
            yield Ollama(client, env)
        finally:
            server.terminate()  # unlike a kill, this also ends the processes that hold its models


def _is_listening(address: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0
