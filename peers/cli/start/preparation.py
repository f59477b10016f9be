"""Creates the run of `tapestry start`: it packs the text, measures this machine and founds a public run.

All of it happens in a hidden folder, and the run's folder appears complete or not at all. Interrupted packing
continues where it was. A corpus that was complete is packed again, because the text may have changed meanwhile.
"""

import math
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.cli import arguments
from peers.cli.corpus.progress import show_pack_progress
from peers.cli.corpus.source import TextSource
from peers.cli.output import print_message
from peers.cli.start.publishing import obtain_text, require_open
from peers.data.locations import save_locations
from peers.data.shards.chat_files import ConversationsError
from peers.data.shards.manifest import read_manifest
from peers.data.shards.pack import PackOptions, PackReporter, TokenizerNeededError, pack
from peers.founding import throughput
from peers.founding.hyperparameters import epochs
from peers.founding.new_run import NewRun, found_alone
from peers.founding.options import RunOptions
from peers.founding.turn_end import prepare_tokenizer
from peers.hosting.machine import choose_model, measure_tflops
from peers.machine import discovery
from peers.machine.accelerator import DeviceChoice
from peers.machine.scratch import hidden_name, locked
from peers.models import locate
from peers.terminal.figures import format_large_number
from swarm.errors import StateError, UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import CHARTER_NAME, founder_key_path
from swarm.platform.files import remove_tree, rename_path
from swarm.sovereignty.policy import POLICY_NAME, read_policy
from swarm.storage.disk import read_file, replace_file
from swarm.text.durations import format_duration
from swarm.text.escaping import shell_word

_CORPUS_NAME = "corpus"
_SETTINGS_NAME = "start.json"


@dataclass(frozen=True, kw_only=True)
class RunRequest:
    """The run that the user has asked for. `commands.py` explains each field."""

    text: Path
    adopt: Path | None
    config_json: str
    tokens: int | None
    licence: str | None
    policy: Path | None
    chat_template: Path | None
    peers: int
    tflops: float | None
    device: DeviceChoice


class _Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a request that is stored with the run, so that another request is not mistaken for its resumption."""

    text: str
    """The name of the text's folder. It has no path, so that both folders can be moved."""
    adopt: str
    config_json: str
    tokens: int

    @classmethod
    def of(cls, request: RunRequest) -> _Settings:
        return cls(
            text=request.text.resolve().name,
            adopt="" if request.adopt is None else request.adopt.name,
            config_json=request.config_json,
            tokens=request.tokens or 0,
        )


def is_prepared(folder: Path) -> bool:
    """Return whether the folder holds a run of `tapestry start`. Raises UsageError if it holds something else."""
    if (folder / _SETTINGS_NAME).exists():
        return True
    if not folder.name or (folder.exists() and (not folder.is_dir() or any(folder.iterdir()))):
        raise UsageError(f"{folder} exists already, and is no run of `tapestry start`: give a new folder with --out")
    return False


def check_same_request(folder: Path, request: RunRequest) -> None:
    """Raise a `UsageError` unless the request resumes the run in `folder`. Options may be left out."""
    try:
        stored = msgspec.json.decode(read_file(folder / _SETTINGS_NAME) or b"", type=_Settings)
    except msgspec.DecodeError:
        raise StateError(f"{folder / _SETTINGS_NAME} is damaged: restore it, or give another --out") from None

    typed = _Settings.of(request)
    another_run = "or give another --out for a new run"
    if typed.text != stored.text:
        raise UsageError(f"the run in {folder} trains on the text of {stored.text}: name that folder, {another_run}")
    for option, typed_value, stored_value in (
        ("--adopt", typed.adopt, stored.adopt),
        ("--config", typed.config_json, stored.config_json),
    ):
        if typed_value and typed_value != stored_value:
            raise UsageError(f"the run in {folder} began with another model: leave out {option}, {another_run}")
    if typed.tokens and typed.tokens != stored.tokens:
        raise UsageError(
            f"the run in {folder} began with other --tokens: leave that out, and change the plan with "
            f"`tapestry run set --tokens N` once it runs, {another_run}"
        )


def check_text_is_still_open(folder: Path, request: RunRequest) -> None:
    """Raise a `PolicyError` if the text's policy has come to forbid what the run in `folder` would publish again."""
    policy_file = request.policy or request.text / POLICY_NAME
    if not policy_file.is_file():
        return
    policy = read_policy(policy_file)
    packed_names = {source.name for source in read_manifest(folder / _CORPUS_NAME).sources}
    require_open([dataset for dataset in policy.datasets if dataset.name in packed_names], policy)


def prepare_run(folder: Path, request: RunRequest, *, port: int, is_confirmed: bool) -> None:
    """Ask whether the text may be published, create the run's folder, and describe the run."""
    if not folder.exists():
        arguments.require_new_file(folder)  # its parent must exist
    if request.tflops is not None and math.isnan(request.tflops):
        raise UsageError("--tflops takes a number, such as 20")
    source = obtain_text(request.text, request.policy, request.licence, port=port, is_confirmed=is_confirmed)

    staging = hidden_name(folder)
    corpus = staging / _CORPUS_NAME
    new_folder = staging / "run"
    with locked(staging, f"another `tapestry start` is writing {folder}"), show_pack_progress() as reporter:
        for leftover in (corpus, new_folder):
            remove_tree(leftover, ignore_errors=True)

        adopt = request.adopt
        if adopt is None and not request.config_json:
            adopt = Path(choose_model(discovery.find(request.device)))
        # The download comes first, because a wrong name is the likeliest failure.
        model = None if adopt is None else locate.resolve(adopt).folder
        with nullcontext() if model is None else prepare_tokenizer(model, request.chat_template) as tokenizer:
            _pack_text(source, tokenizer, corpus, reporter)

        reporter.show_activity("measuring how fast this machine trains", None)
        tflops = request.tflops or measure_tflops(model or _write_config(request.config_json, staging), request.device)

        options = RunOptions(
            name=source.name,
            is_open=True,
            is_public=True,
            config_json=request.config_json,
            adopt=adopt,
            chat_template=request.chat_template,
            corpus=[corpus],
            share=True,
            shares=[None],
            tokens=request.tokens,
            peers=request.peers,
            tflops=tflops,
            server_mbit=RunOptions.link_mbit,  # the server is this PC
        )
        run = _found(new_folder, options, founder_key_path(folder), reporter)

        rename_path(corpus, new_folder / _CORPUS_NAME)
        (entry,) = run.charter.data.corpora
        save_locations(new_folder / CHARTER_NAME, {entry.digest: new_folder / _CORPUS_NAME})
        replace_file(new_folder / _SETTINGS_NAME, [msgspec.json.encode(_Settings.of(request))])
        rename_path(new_folder, folder)
        remove_tree(staging, ignore_errors=True)

    for line in (*_describe_plan(run, adopt), *(f"warning: {text}" for text in run.warnings)):
        print_message(line)
    print_message(f"Whoever has {shell_word(founder_key_path(folder))} controls the run, so keep it to yourself.")


def _pack_text(source: TextSource, tokenizer: Path | None, corpus: Path, reporter: PackReporter) -> None:
    options = PackOptions(name=source.name, tokenizer=tokenizer, held_out=source.held_out)
    try:
        packed = pack(source.files, source.rules, corpus, options, reporter)
    except ConversationsError:
        raise UsageError(
            "the text has conversations, which need a chat model: give --adopt instead of --config"
        ) from None
    except TokenizerNeededError:
        raise UsageError(
            "the folder has Megatron's tokens, which need the model whose tokenizer made them: give --adopt instead of "
            "--config"
        ) from None
    for line in (*packed.remarks.lines, *packed.notes):
        reporter.notify(line)


def _write_config(config_json: str, folder: Path) -> Path:
    path = folder / "config.json"
    replace_file(path, [config_json.encode()])
    return path


def _found(folder: Path, options: RunOptions, key_file: Path, reporter: PackReporter) -> NewRun:
    """Found the run. A key that an earlier attempt or run has left is used again, because no key is overwritten."""
    has_key = key_file.exists()
    founder = Identity.load(key_file) if has_key else Identity.generate()

    def report(activity: str) -> None:
        reporter.show_activity(activity, None)

    report("founding the run")
    return found_alone(folder, options, founder, report, save_key_as=None if has_key else key_file)


def _describe_plan(run: NewRun, adopt: Path | None) -> list[str]:
    """Return the lines on the model, the length of the run, and what the model may lose."""
    charter = run.charter
    tokens = charter.lr_decay.tokens
    (text_epochs,) = epochs(charter.data.corpora, tokens)
    duration = format_duration(tokens / throughput.tokens_per_s(charter, run.options))
    machines = "this machine" if run.options.peers == 1 else f"{run.options.peers} such machines"

    lines = [
        f"Model: {adopt or 'a new one'}, {format_large_number(charter.model.parameters)} parameters (--adopt).",
        f"Plan: {tokens:,} tokens or {text_epochs:,.1f} epochs, about {duration} on {machines} (--tokens).",
    ]
    if adopt is not None:
        lines.insert(1, "It will forget some of what it knew, unless the folder has general text too.")
    return lines
