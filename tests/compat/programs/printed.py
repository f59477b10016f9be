"""Records what commands print with `--json`, and how they exit, in a folder with the first release's stored files.

To keep this quick, some commands run with stand-ins or not at all. `HOW` lists them.
"""

import io
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest import mock

from swarm import events
from swarm.charter import files, signing
from swarm.identity.key import Identity
from tests.compat.programs.json_fields import json_fields, json_fields_of_type
from tests.compat.programs.recorder import JsonRecorder, run

_TYPE = "not run: the fields of the type whose value it prints"
HOW = {
    "audit extraction": _TYPE,
    "bench": f"{_TYPE}; --list is run",
    "build cpt, sft, dpo": "run on a released build whose stage counts as done",
    "build evaluate, rebase": "run with the scores on the record of a released build",
    "build new": "run with the record of a released build",
    "charter new": "run with the size and the digests of the released model",
    "demo": _TYPE,
    "peer": "run with the events that a peer of the release had written, without a network",
}
"""Commands whose fields do not come from a whole run, and where the fields come from."""

_CHARTER = ("--charter", "charter.toml")
_LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/0")
_NOBODY = "/ip4/127.0.0.1/tcp/1/p2p/"
_MISTAKES = (
    ("--help",),
    ("charter", "verify", "charter.toml"),
    ("nonsense",),
    ("keys", "show"),
    ("keys", "show", "charter.toml"),
    ("charter", "verify", "charter.toml", "--nonsense"),
    ("charter", "verify", "nowhere.toml"),
    ("charter", "verify", "unsigned.toml"),
    ("passport", "verify", "keys/node1.pass", "--charter", "nowhere.toml"),
    ("audit", "verify", "nowhere"),
    ("audit", "verify", "damaged.jsonl"),
    ("build", "show", "nowhere"),
    ("build", "show", "data1"),
    ("exit", "verify", "bundle.tapestry", "--run-id", "nonsense"),
    ("peer", "--join", "nonsense"),
    ("doctor", "--join", "nonsense"),
)
"""Command lines whose exit codes are pinned. All but the first two are mistakes."""


def record_printed_fields() -> tuple[dict[str, dict[str, str]], dict[str, str]]:
    """Run the commands in the current folder, and return their JSON fields and the errors of those that failed.

    Both are keyed by a title, which is usually the command's name.
    """
    record_json = JsonRecorder()
    keys = {file.stem: Identity.load(file).peer_id for file in Path("keys").glob("*.key")}
    _record_charters(record_json, keys)
    _record_governance(record_json, keys)
    _record_evidence(record_json)
    _record_builds(record_json)
    _record_lineage(record_json)
    _record_exits(record_json)
    _record_machines(record_json, keys)

    fields = {title: json_fields(documents) for title, documents in record_json.documents.items()}
    for title, result_type in _result_types().items():
        fields[title] = json_fields_of_type(result_type)
    return fields, record_json.failed


def exit_codes() -> dict[str, int]:
    """Return the exit codes of valid and invalid command lines, keyed by their arguments."""
    return {" ".join(argv): run(*argv, out=io.StringIO())[0] for argv in _MISTAKES}


def _record_charters(record_json: JsonRecorder, keys: dict[str, str]) -> None:
    record_json("keys new", "keys", "new", "new.key")
    record_json("keys show", "keys", "show", "new.key")
    people = ("--member", f"ada={keys['ada']}", "--founder", keys["ada"], "--genesis", keys["node1"])
    rules = ("--region", "eu=DE", "--min-contributors", 1, "--config", "model.json")
    import_module("rich.table")  # the patch unloads what is first imported under it, and two copies of rich clash
    with mock.patch.dict(sys.modules, {"peers.models.initial_state": _ReleasedModel()}):
        record_json("charter new", "charter", "new", "unsigned.toml", "--name", "new", *people, *rules)
    record_json("charter sign", "charter", "sign", "charter.toml", "--identity", "keys/founder.key")
    record_json("charter show", "charter", "show", "unsigned.toml")
    record_json("charter show", "charter", "show", "charter.toml")
    record_json("charter show --documents", "charter", "show", "charter.toml", "--documents", "state1/governance")
    record_json("charter verify", "charter", "verify", "charter.toml")


def _record_governance(record_json: JsonRecorder, keys: dict[str, str]) -> None:
    change = ("--to", "charter.toml", "--reason", "none")
    member = ("--identity", "keys/bo.key")
    record_json("charter amend new", "charter", "amend", "new", "new-amendment.json", *_CHARTER, *change)
    record_json("charter amend sign", "charter", "amend", "sign", "new-amendment.json", *_CHARTER, *member)
    record_json("charter amend verify", "charter", "amend", "verify", "amendment.json", *_CHARTER)
    voters = ("--peer", keys["node1"], "--witness", keys["boot"])
    record_json(
        "charter restart new", "charter", "restart", "new", "restart.json", *_CHARTER, "--state", "state1", *voters
    )
    for founder in ("keys/ada.key", "keys/bo.key"):
        record_json(
            "charter restart sign", "charter", "restart", "sign", "restart.json", *_CHARTER, "--identity", founder
        )
    record_json("charter restart verify", "charter", "restart", "verify", "restart.json", *_CHARTER)
    admitted = ("--peer", keys["spare"], "--jurisdiction", "JP")
    record_json("passport issue", "passport", "issue", "new.pass", *_CHARTER, *member, *admitted)
    record_json("passport verify", "passport", "verify", "new.pass", *_CHARTER)
    withdrawn = ("--peer", keys["spare"], "--reason", "none")
    record_json("passport revoke", "passport", "revoke", "new-revocation.json", *_CHARTER, *member, *withdrawn)


def _record_evidence(record_json: JsonRecorder) -> None:
    lines = Path("state1/ledger.jsonl").read_text().splitlines(keepends=True)
    Path("damaged.jsonl").write_text("".join(lines[:2] + lines[3:]))
    record_json("audit verify", "audit", "verify", "state1", "--witness", "state2")
    record_json("audit verify", "audit", "verify", "damaged.jsonl")
    record_json("audit reconcile", "audit", "reconcile", "state1", "state2")
    record_json("audit export", "audit", "export", "state1", "--out", "export.json", "--artefacts", "artefacts.json")
    record_json("audit verify, of an export", "audit", "verify", "export.json")
    record_json("audit withdraw", "audit", "withdraw", "lines", "--state", "state1")
    record_json("audit canaries", "audit", "canaries", "--out", "canaries.json")


def _record_builds(record_json: JsonRecorder) -> None:
    from peers.tools.build.manifest import read_manifest
    from peers.tools.build.rebase import CheckResult

    record = read_manifest(Path("build"))
    with mock.patch("peers.tools.build.begin.begin_build", lambda *_: record):
        record_json("build new", "build", "new", "new-build", "--base", "state1", "--data", "data1")
    record_json("build run", "build", "run", "build", "--recipe", "recipe.toml", "--identity", "keys/node1.key")
    record_json("build show", "build", "show", "build")
    with mock.patch("peers.tools.build.console.run_stage", lambda *_: SimpleNamespace(manifest=record, was_done=True)):
        for stage in ("cpt", "sft", "dpo"):
            record_json(f"build {stage}", "build", stage, "build", "--data", "lines")
    judged = CheckResult(record, record.stages[-1].evaluation, ("a reason",), "none")
    with mock.patch("peers.tools.build.rebase.evaluate_build", lambda *_: judged):
        record_json("build evaluate", "build", "evaluate", "build")
    with mock.patch("peers.tools.build.rebase.rebase", lambda *_: judged):
        record_json("build rebase", "build", "rebase", "build", "--base", "state2", "--out", "rebased")


def _record_lineage(record_json: JsonRecorder) -> None:
    for model in ("state1", "build"):
        record_json("lineage verify", "lineage", "verify", model, "--state", "state1")
        record_json("lineage show", "lineage", "show", model)
    record_json("lineage export", "lineage", "export", "build", "--out", "new.md", "--format", "eu-summary")
    record_json("lineage sign", "lineage", "sign", "build", "--identity", "keys/node1.key")


def _record_exits(record_json: JsonRecorder) -> None:
    run_id = signing.run_id(files.read(Path("charter.toml")).charter)
    record_json(
        "exit write", "exit", "state1", "--out", "new.tapestry", "--identity", "keys/node1.key", "--build", "build"
    )
    record_json("exit verify", "exit", "verify", "bundle.tapestry", "--run-id", run_id)
    record_json("exit restore", "exit", "restore", "bundle.tapestry", "--run-id", run_id, "--out", "restored")


def _record_machines(record_json: JsonRecorder, keys: dict[str, str]) -> None:
    """Run the commands that listen on ports. They use loopback only, and are stopped once they have printed."""
    record_json("doctor", "doctor", "--state", "state1", *_LISTEN)
    record_json("bench wan --list", "bench", "wan", "--list")
    own = ("--identity", "keys/boot.key", "--state", "boot")
    record_json("bootstrap", "bootstrap", *_CHARTER, *own, *_LISTEN, serves=True)
    record_json("dashboard", "dashboard", "--events", "state1/events.jsonl", "--port", 0, serves=True)
    own = ("--identity", "keys/node1.key", "--passport", "keys/node1.pass", "--state", "state1")
    with mock.patch("peers.running.supervisor.Peer", _RecordedPeer):
        record_json("peer", "peer", "--join", _NOBODY + keys["boot"], "--data", "data1", *own)


class _ReleasedModel(ModuleType):
    """A stand-in for `peers.models.initial_state`, which gives the initial weights of the released charter."""

    def __init__(self) -> None:
        super().__init__("peers.models.initial_state")
        model = files.read(Path("charter.toml")).charter.model
        sizes = {name: getattr(model, name) for name in ("parameters", "schema_digest", "state_digest")}
        self.initial_state = lambda *_: SimpleNamespace(**sizes, base=None)


class _RecordedPeer:
    """A stand-in for a running peer, which replays the events that a peer of the release recorded."""

    exported = Path("state1/shared-base")

    def __init__(
        self, settings: object, training: object, on_event: Callable[[events.Stamped], None], scout: object = None
    ) -> None:
        self._on_event = on_event

    def run(self) -> None:
        for line in Path("state1/events.jsonl").read_bytes().splitlines():
            self._on_event(events.decode_line(line))


def _result_types() -> dict[str, Any]:
    """Return the types of the documents that slow commands print, so that those need not run."""
    from benchmarks.allreduce import run as allreduce
    from benchmarks.curves import report as curves
    from benchmarks.device import measure as device
    from benchmarks.device import speed
    from benchmarks.overlap import measure as overlap
    from benchmarks.quantise import blocks
    from benchmarks.quantise import measure as quantise
    from benchmarks.wan import probe
    from benchmarks.wan import run as wan
    from peers.demo.result import Result
    from peers.privacy.extraction import Verdict

    return {
        "audit extraction": Verdict,
        "bench": speed.Document,
        "bench allreduce": allreduce.Document,
        "bench blocks": blocks.Blocks,
        "bench curves": curves.Document,
        "bench device": device.Document,
        "bench overlap": overlap.Document,
        "bench quantise": quantise.Document,
        "bench wan": wan.Document,
        "bench wan --links": dict[str, tuple[probe.Links, ...]],
        "demo": Result,
    }
