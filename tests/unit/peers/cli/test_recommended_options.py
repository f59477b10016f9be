"""Every option that a message or a help text recommends exists on the command that prints it.

An option after `tapestry x y` belongs to that command instead, and one in another program's backticks to that program.

A command's messages are found by following names through the source (`strings_from`). That also finds messages which
the command can never print, so `NEVER_PRINTED` excuses those, each with its reason.
"""

import inspect
import re
from collections import defaultdict
from functools import partial
from typing import Any

import pytest

from tests.unit.peers.cli.commands import COMMANDS
from tests.unit.peers.cli.reachable import strings_from

_READERS = ("export", "sample", "eval", "build auto")
_BUILDING = ("build auto", "build run", "build cpt", "build sft", "build dpo", "build evaluate", "build rebase")
_WITHOUT_EXAMS = ("demo", "status", "corpus pack", "data show")
_AMENDING = (
    "run set",
    "run trust",
    "run ban",
    "run finish",
    "run sign",
    "run invite",
    "run leave",
    "run expel",
    "run rekey",
)
_DRAFTING = ("charter show", "charter amend new")
_PEERS = ("join", "peer", "bootstrap")
_PLANNING = ("found", "charter new", "bench home")
NEVER_PRINTED: dict[str, tuple[str, ...]] = {
    "peers.founding.charter._draft_model": ("found", "bench home"),  # they share all the corpora that they are given
    "peers.founding.charter._draft_corpora": ("found", "bench home"),
    # It is caught, or these commands pack only plain text, or nothing, or with the run's tokenizer.
    "peers.data.shards.chat_files.ConversationsError": ("join", "peer", "demo", "service install", *_BUILDING),
    "peers.data.evaluation.find_exams": _WITHOUT_EXAMS,  # they name no exam
    "peers.data.evaluation._require_scorable": _WITHOUT_EXAMS,
    "peers.models.lora.joining._require_joinable": _BUILDING,  # they join only two forms of the run's adapter
    "peers.founding.charter._refuse_contradictions": ("found", "bench home"),  # they offer none of those choices
    "peers.founding.gradients.draft_options": ("start",),  # it has one mode
    # It plans three or more members with the usual faults and no corpus, and prints no summary.
    "peers.founding.members.with_members": ("bench home",),
    "peers.founding.faults.with_faults": ("bench home",),
    "peers.founding.corpora.with_shares": ("bench home",),
    "peers.founding.quality_votes._reason_against": ("bench home",),
    "peers.gateway.tensors.CheckpointTensors": ("bench home",),  # its simulated model is a plain vector
    # They ask for one rank.
    "peers.machine.accelerator.devices_to_use": ("build auto", "build evaluate", "build rebase"),
    "peers.machine.sandbox_level._adapt_to_ranks": ("build auto", "build evaluate", "build rebase"),
    "peers.machine.device.NoMemoryError": ("demo", "bench curves"),  # they compute on the CPU
    "benchmarks.home.charters.charter_of_release_0_8": ("bench scaling",),  # it asks for a billion parameters
    "peers.machine.comparison.compare": (*_PLANNING, "bootstrap"),  # they use the verdicts only
    "peers.machine.comparison._compare_accelerator": (*_PLANNING, "bootstrap"),
    "peers.machine.comparison._compare_memory": _PLANNING,
    "peers.machine.comparison.Comparison": _PLANNING,
    "peers.models.lora.adapter.targets_in": ("join", "peer", "service install"),  # the charter has the layers
    "peers.models.lora.adapter._unknown_layer_error": ("join", "peer", "service install"),
    "peers.tools.page.markup._join_section": (
        "page",
        "watch",
        "dashboard",
    ),  # the page explains its line of `tapestry join`
    "peers.tools.page.folder_source.choose_invite": ("watch", "dashboard"),  # they give no invite, and drop its warning
    "peers.tools.exit.guide.format_guide": ("exit write",),  # the end of a `tapestry peer` line in the bundle's guide
    # `bench device` reports on that option of a peer, and the others never ask for 8 bits.
    "peers.training.inner_optimizer._adamw_8bit": (
        *_BUILDING,
        "demo",
        "bench train",
        "bench device",
        "bench curves",
        "bench scaling",
    ),
    # They listen on no address.
    "swarm.net.tcp.port._remedy": (
        "admit",
        "page",
        "watch",
        "dashboard",
        "run recover",
        "run rollback",
        "run withdraw",
        "lineage verify",
        *_AMENDING,
        *_DRAFTING,
        *_READERS,
    ),
    "swarm.observer.recovery.Recovery": (
        "run rollback",
        "run set",
        "run trust",
        "run finish",
        "run sign",
        "run invite",
        "run leave",
        "run expel",
        "run rekey",
    ),  # they replace voters that answer
    "swarm.observer.rollback.Rollback": ("run sign", "run withdraw"),  # one only delivers, one takes any earlier round
    # It fetches only records, and no model.
    "peers.tools.export.source.BaseFetcher": ("lineage verify",),
    "swarm.observer.model_download.ModelDownload": ("lineage verify",),
    # At a run's end they print these errors as those of a `tapestry export` line, and write no GGUF.
    "peers.tools.export.write.Export": _PEERS,
    "peers.tools.export.gguf_file._read_generation_settings": _PEERS,
    "peers.tools.export.gguf_model.unsupported": _PEERS,
    "swarm.legacy.heavier_chains.HeavierChainSwitch": ("bench home",),  # it prints no notes of its peers
    "peers.running.state_folders.lock": _READERS,  # they lock only a folder that nobody holds
    "swarm.node.lifecycle.paths.default_state": (
        *_READERS,
        *_AMENDING,
        *_DRAFTING,
        "charter amend sign",
        "charter amend verify",
        "admit",
        "invite",
        "watch",
        "dashboard",
        "run rollback",
        "run recover",
        "service remove",
    ),  # caught; a service has a home
    "swarm.node.lifecycle.state_lock.StateLock": (
        "build new",
        "build rebase",
        "exit write",
        "successor",
        "service remove",
        "watch",
        "dashboard",
        *_READERS,
        "run recover",
        "run rollback",
        *_AMENDING,
    ),  # they replace the message, or only ask whether a peer is running
    "swarm.sovereignty.auditing.stored_heads.collect_heads": (
        "demo",
        "exit write",
        "exit verify",
        "exit restore",
    ),  # they name the peer
    # The demo, `status` and `pause` show only a few kinds of events.
    "peers.running.messages.describe_reachability": ("demo", "status", "pause"),
    # A bootstrap node runs a peer's code, with its credentials at hand and without a trainer.
    "peers.running.messages._describe_skipped_steps": ("bootstrap", "demo", "status", "pause"),
    "peers.running.messages._describe_checkpoint_budget": ("demo", "status", "pause"),
    "swarm.corpora.supply.ShardSupply": ("bootstrap",),
    "swarm.node.lifecycle.credentials.Credentials": ("bootstrap",),
    "swarm.node.lifecycle.credentials._only_jurisdiction": ("bootstrap",),
    "swarm.node.run_files.with_corpus_policy": ("bootstrap",),
}
"""Definitions whose advice these commands reach by name, but never print."""
_LEFT_OUT_OF_START = {
    *("--data", "--exam", "--exam-every", "--trainer", "--cluster", "--no-trainer", "--stay", "--checkpoint-disk"),
    *("--join", "--run-id", "--identity", "--passport", "--monthly-gb", "--upload-limit"),
    *("--corpus", "--share", "--quorum", "--weights", "--faults", "--votes", "--no-votes", "--lora", "--lora-targets"),
    *("--sink", "--sequence-length", "--tokenizer", "--field", "--format"),
}
"""`start` runs the code of `join`, `found`, `corpus pack` and `export`, and has their options but for these.

They belong to other roles, runs and sources of text than its own, or it sets them itself. So it never advises them.
"""
_PIP_COMMAND_LINES = (
    "swarm.runtime.install_commands.pip_command",
    "peers.machine.torch_builds.command",
    "peers.tools.page.markup._INSTALL",
)
"""Definitions that assemble a command line of pip or uv, whose options are not ours."""

_OPTION = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*")
_COMMAND_LINE = re.compile(r"`([a-z][^`]*)`|(tapestry [a-z][^`;\n]*)")


def options_of(command: Any) -> set[str]:
    """Return every spelling of a command's options."""
    options = {"--help"}
    for parameter in command.params:
        options.update(parameter.opts, parameter.secondary_opts)
    return options


OPTIONS = {name: options_of(command) for name, command in COMMANDS.items()}
OPTIONS["exit"] = OPTIONS["exit write"]  # the group runs this command if none is named
CHECKED_COMMANDS = [name for name in COMMANDS if name != "service run"]  # that one is `join`, with the same options


def unknown_options(text: str, own_options: set[str]) -> set[str]:
    """Return the options in a text that do not exist, given the options of the command that prints the text."""
    outside_command_lines = _COMMAND_LINE.sub("", text)
    unknown = set(_OPTION.findall(outside_command_lines)) - own_options

    for in_backticks, bare in _COMMAND_LINE.findall(text):
        line = in_backticks or bare
        # `strings_from` writes X in place of each expression in an f-string.
        words = line.removeprefix("tapestry ")
        commands = [name for name in OPTIONS if words.startswith((f"{name} ", f"{name}X"))]
        if commands:
            unknown |= set(_OPTION.findall(line)) - OPTIONS[max(commands, key=len)]
        elif line.startswith("tapestry "):
            unknown |= set(_OPTION.findall(line)) - {"--help"}
    return unknown


def advice_of(name: str) -> list[tuple[str, str]]:
    """Return a command's help texts and messages that mention an option, each after the name of its definition."""
    command = COMMANDS[name]
    texts = [("help", part.help or "") for part in (command, *command.params)]

    # app.py wraps each command, and binds the commands of tools to their function with `partial`.
    binding = inspect.unwrap(command.callback, stop=lambda function: isinstance(function, partial))
    for function in (inspect.unwrap(command.callback), *getattr(binding, "args", ())):
        outermost_name = function.__qualname__.partition(".")[0]
        texts += strings_from(f"{function.__module__}.{outermost_name}")

    # A string of one word is an argument for some program, and one with `var(--` is CSS.
    return [
        (definition, text)
        for definition, text in texts
        if "--" in text and " " in text and "var(--" not in text and definition not in _PIP_COMMAND_LINES
    ]


def test_recommended_options_exist() -> None:
    wrong_advice: list[str] = []
    unused_excuses = {(definition, name) for definition, names in NEVER_PRINTED.items() for name in names}

    for name in CHECKED_COMMANDS:
        for definition, text in advice_of(name):
            unknown = unknown_options(text, OPTIONS[name])
            if not unknown or (name == "start" and unknown <= _LEFT_OUT_OF_START):
                continue
            if name in NEVER_PRINTED.get(definition, ()):
                unused_excuses.discard((definition, name))
            else:
                wrong_advice.append(f"{definition}: {text!r} in `{name}`")

    assert wrong_advice == []
    assert unused_excuses == set()


def test_check_detects_the_missing_options_of_an_earlier_join_command() -> None:
    earlier = {"--data", "--state", "--max-rounds", "--yes", "--jurisdiction", "--upload-limit", "--hours", "--json"}

    unknown_by_module: dict[str, set[str]] = defaultdict(set)
    for definition, text in advice_of("join"):
        module = definition.rpartition(".")[0]
        unknown_by_module[module] |= unknown_options(text, earlier)

    assert "--anyway" in unknown_by_module["peers.machine.fit"]
    assert {"--device", "--checkpoints"} <= unknown_by_module["peers.machine.comparison"]
    # The messages of child processes count too: those of the node, and those of the trainer.
    assert "--passport" in unknown_by_module["swarm.node.lifecycle.credentials"]
    assert "--inner-state" in unknown_by_module["peers.training.set_up"]


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("give --own or `--other 3`", {"--other"}),
        ("run `tapestry charter sign F --identity K`, then give --identity", {"--identity"}),
        ("tapestry charter sign F --identity K --own", {"--own"}),
        ("`tapestry nothing --own`", {"--own"}),
        ("`wsl --update`", set()),
    ],
)
def test_an_option_belongs_to_the_command_before_it(text: str, options: set[str]) -> None:
    assert unknown_options(text, {"--own"}) == options
