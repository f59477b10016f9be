"""Recognises a build's stage that was begun before, so that its training resumes instead of starting again.

A stage's *plan* is everything that determines its weights. It is saved in the stage's work folder, beside the
checkpoints. It includes the *canaries*, which are random secrets planted in the data to test for memorisation, because
a resumed stage must plant the same ones.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from peers.privacy.extraction import Canary, new_canaries
from peers.tools.build.folder import (
    remove_folder,
    work_folder,
)
from peers.tools.build.manifest import Stage
from peers.tools.build.recipe import StageRequest
from peers.tools.build.settings import Canaries, Method, Settings, StageName
from swarm.clock import unix_s
from swarm.sovereignty.artefacts import DataUsed
from swarm.storage.disk import read_file, replace_file

_PLAN_NAME = "plan.json"
_OWNER_ONLY = 0o600


class Plan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Everything that determines a stage's weights. It is stored beside the checkpoints to recognise a repetition."""

    name: StageName
    method: Method
    settings: Settings
    canaries: Canaries
    data: tuple[tuple[str, str], ...]
    """The name and digest of each data set."""
    parent: str
    """The digest of the model that the stage starts from."""
    held_out: str = ""
    """The digest of the peer's held-out text that the stage leaves out of its data, if any."""
    extraction: int = 0
    """The version of the extraction, if the data has documents. Checkpoints from their earlier text are discarded."""
    planted: tuple[Canary, ...] = ()
    """The secrets that were drawn according to the settings in `canaries`."""
    started: float = 0.0

    def is_like(self, other: Plan) -> bool:
        """Return whether the plans differ at most in their random canaries and their start time."""
        return msgspec.structs.replace(self, planted=other.planted, started=other.started) == other


def plan_of(stage: StageRequest | Stage, datasets: Sequence[DataUsed], parent: str) -> Plan:
    """Return the plan of a requested or finished stage on these data sets, without any canaries drawn."""
    return Plan(
        name=stage.name,
        method=stage.method,
        settings=stage.settings,
        canaries=stage.canaries,
        data=tuple((dataset.name, dataset.digest) for dataset in datasets),
        parent=parent,
    )


def begin_or_resume(work: Path, wanted: Plan) -> Plan:
    """Return the plan saved in `work` if it is like `wanted`. Otherwise, empty `work` and save one with new canaries.

    Raises:
        StateError: the disk refuses.
    """
    with suppress(msgspec.DecodeError):  # the plan is missing or damaged
        saved = msgspec.json.decode(read_file(work / _PLAN_NAME) or b"", type=Plan)
        if wanted.is_like(saved):
            return saved

    remove_folder(work)
    plan = msgspec.structs.replace(wanted, planted=new_canaries(wanted.canaries.count), started=unix_s())
    work_folder(work)  # creates `work` again
    replace_file(work / _PLAN_NAME, [msgspec.json.encode(plan)], mode=_OWNER_ONLY)
    return plan
