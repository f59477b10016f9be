"""Begins the folder of `tapestry build auto`, and copies its inputs there from the peer's state folder.

This runs as a process of its own. Otherwise the command would keep torch's memory for as long as the worker trains.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec

from peers.cli.long_work import interrupt_on_signals
from peers.tools.build.auto.inputs import Inputs
from peers.tools.build.auto.peer import copy_trainer_state, read_peer_facts
from peers.tools.build.auto.vectors import write_vector
from peers.tools.build.begin import create_build, draft_manifest, require_held_out, require_trainable
from peers.tools.build.folder import BuildError, lock_build
from peers.tools.build.manifest import read_manifest
from peers.tools.build.scoring_plan import explicitly_requires_held_out
from peers.tools.lineage.base import VerifiedBase, verify_base
from peers.tools.lineage.history import read_run
from swarm.chain.run import Run
from swarm.errors import StateError, TapestryError
from swarm.node.lifecycle.spawn import describe_exit, read_cause, write_cause
from swarm.platform.processes import start_detached
from swarm.platform.program import Program
from swarm.runtime.hub_code import forbid_hub_kernels
from swarm.storage.disk import disk_errors


class NewBuild(msgspec.Struct, frozen=True, kw_only=True):
    """What it takes to create a build's folder. Paths are bytes, because they need not be valid text."""

    data: bytes
    policy: bytes
    round: int | None
    jurisdiction: str
    """If it is empty, that of the peer applies."""


class Preparation(msgspec.Struct, frozen=True, kw_only=True):
    """The argument of the process."""

    build: bytes
    state: bytes
    new: NewBuild | None
    """None if the folder exists."""
    initial_weights: str | None
    identity: bytes | None = None


def prepare_in_process_of_its_own(preparation: Preparation) -> None:
    """Run `prepare`, and pass its progress on to stderr. Raises BuildError, or KeyboardInterrupt after a clean-up."""
    command = [sys.executable, "-P", "-m", __name__, msgspec.json.encode(preparation).decode()]
    with tempfile.TemporaryFile() as errors:
        # Detached from the terminal, it gets no second signal while it cleans up.
        with start_detached(Program(command, stdout=subprocess.PIPE, stderr=errors)) as process:
            assert process.stdout is not None
            try:
                sys.stderr.writelines(line.decode(errors="replace") for line in process.stdout)
            except KeyboardInterrupt:
                process.terminate()
                process.wait()
                raise
        if process.returncode:
            errors.seek(0)
            cause = read_cause(errors.read(), process.returncode)
            raise BuildError(cause or f"the process that copies the Shared Base {describe_exit(process.returncode)}")


def prepare(preparation: Preparation) -> None:
    """Create the build if it is new, and write those of its inputs that are missing. Raises TapestryError."""
    build = _path(preparation.build)
    state = _path(preparation.state)
    verified = None if preparation.new is None else _create(build, state, preparation.new)
    inputs = Inputs(build)
    with lock_build(build):
        manifest = read_manifest(build)
        run = read_run(state, manifest.base.run_id)
        with disk_errors(inputs.folder):
            inputs.folder.mkdir(parents=True, exist_ok=True)

        # What the trainer has saved suits only the newest Shared Base.
        if preparation.new is not None and preparation.new.round is None:
            try:
                copy_trainer_state(state, inputs.trainer_state)
            except StateError as error:
                _report(f"continuing without the state of your peer's trainer: {error}")
        if not manifest.accepted_stages and not inputs.base.is_file():
            verified = verified or verify_base(state, manifest.base.round)
            if verified.position.state_digest.hex() != manifest.base.state:
                raise BuildError(f"the run has rolled back the Shared Base of {build}: build into another folder")
            write_vector(inputs.base, verified.base_N)
        if not run.charter.model.is_adapter and not inputs.start.is_file():
            _write_start(run, state, inputs, preparation)
        inputs.write_facts(read_peer_facts(run, state, manifest.base.round))


def _create(build: Path, state: Path, new: NewBuild) -> VerifiedBase:
    _report("verifying the Shared Base")
    verified = verify_base(state, new.round)
    peer = read_peer_facts(verified.run, state, verified.position.round)
    jurisdiction = new.jurisdiction or peer.jurisdiction
    data, draft = draft_manifest(state, _path(new.data), _path(new.policy), peer.member, jurisdiction)
    trainable = require_trainable(data, draft)
    if explicitly_requires_held_out(data, trainable, draft):
        require_held_out(data, draft)
    _report(f"copying the Shared Base of round {verified.position.round}")
    create_build(build, data, draft, verified)
    return verified


def _write_start(run: Run, state: Path, inputs: Inputs, preparation: Preparation) -> None:
    from peers.tools.export.round_zero import Unavailable, find_initial_weights
    from peers.tools.export.source import BaseFetcher

    identity = None if preparation.identity is None else _path(preparation.identity)
    with tempfile.TemporaryDirectory(dir=inputs.folder) as scratch:
        fetcher = BaseFetcher(scratch=Path(scratch), report=_report, warn=_report, identity=identity)
        start_N = find_initial_weights(run, state, preparation.initial_weights, fetcher)
        if isinstance(start_N, Unavailable):
            _report(start_N.warning)
        else:
            write_vector(inputs.start, start_N)


def _path(encoded: bytes) -> Path:
    return Path(os.fsdecode(encoded))


def _report(text: str) -> None:
    print(f"build: {text}", flush=True)


def main() -> None:
    """Run the preparation that the command line describes."""
    forbid_hub_kernels()
    try:
        with interrupt_on_signals():
            prepare(msgspec.json.decode(sys.argv[1], type=Preparation))
    except TapestryError as error:
        write_cause(error)
        sys.exit(1)


if __name__ == "__main__":
    main()
