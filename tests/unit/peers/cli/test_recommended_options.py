"""Every option that a message or a help text recommends exists on the command that prints it.

An option after `tapestry x y` belongs to that command instead, and one in another program's backticks to that program.
"""

import inspect
import re
from functools import partial

import pytest

from tests.unit.peers.cli.commands import COMMANDS
from tests.unit.peers.cli.reachable import strings_from

_READERS = ("export", "sample", "eval")
_AMENDING = ("run set", "run ban", "run finish", "run sign", "run invite", "run leave")
_PEERS = ("join", "peer", "bootstrap")
NEVER_PRINTED: dict[str, tuple[str, ...]] = {
    "peers.founding.charter._draft_model": ("found",),  # `found` shares exactly the corpora that it is given
    "peers.founding.charter._draft_corpora": ("found",),
    # It is caught, or these commands pack only plain text, or nothing.
    "peers.data.shards.chat_files.ConversationsError": ("join", "peer", "demo", "service install"),
    "peers.data.shards.own.packed_text": ("demo",),  # it leaves the remedy out
    "peers.founding.charter._refuse_contradictions": ("found",),  # it has no secure sums
    "peers.machine.accelerator.devices_to_use": ("build evaluate", "build rebase"),  # they ask for one rank
    "peers.machine.sandbox_level._adapt_to_ranks": ("build evaluate", "build rebase"),
    "peers.machine.device.NoMemoryError": ("demo", "bench curves"),  # they compute on the CPU
    "benchmarks.home.charters.charter_of_release_0_8": ("bench scaling",),  # it asks for a billion parameters
    "peers.machine.comparison.compare": ("found", "charter new", "bootstrap"),  # they use the verdicts only
    "peers.machine.comparison._compare_accelerator": ("found", "charter new", "bootstrap"),
    "peers.machine.comparison._compare_memory": ("found", "charter new"),
    "peers.machine.comparison.Comparison": ("found", "charter new"),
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
        *_AMENDING,
        *_READERS,
    ),
    "swarm.observer.recovery.Recovery": (
        "run rollback",
        "run set",
        "run finish",
        "run sign",
        "run invite",
        "run leave",
    ),  # they replace voters that answer
    "peers.cli.run.set_.amend_charter": ("run rollback",),  # it changes only the rate
    "peers.cli.run.set_.with_corpus": ("run rollback",),
    "peers.cli.run.set_._mix_in": ("run rollback",),
    "swarm.observer.rollback.Rollback": ("run sign",),  # it only delivers
    # At a run's end they print these errors as those of a `tapestry export` line, and write no GGUF.
    "peers.tools.export.write.Export": _PEERS,
    "peers.tools.export.gguf_file._read_generation_settings": _PEERS,
    "peers.tools.export.gguf_model.unsupported": _PEERS,
    "swarm.node.chain_switch.ChainSwitch": ("bench home",),  # it prints no notes of its peers
    "peers.running.state_folders.lock": _READERS,  # they lock only a folder that nobody holds
    "swarm.node.lifecycle.paths.default_state": (*_READERS, "service remove"),  # caught; a service has a home
    "swarm.node.lifecycle.state_lock.StateLock": (
        "service remove",
        "watch",
        "dashboard",
        *_READERS,
        "run recover",
        "run rollback",
        *_AMENDING,
    ),  # they replace the message
    "swarm.sovereignty.auditing.audit.audit": (
        "demo",
        "exit write",
        "exit verify",
        "exit restore",
    ),  # they name the peer
    # The demo and `status` show only a few kinds of events.
    "peers.running.messages.describe_reachability": ("demo", "status"),
    # A bootstrap node runs a peer's code, with its credentials at hand and without a trainer.
    "peers.running.messages._describe_skipped_steps": ("bootstrap", "demo", "status"),
    "peers.running.messages._describe_checkpoint_budget": ("demo", "status"),
    "peers.running.messages.describe_event": ("bootstrap", "demo", "status"),
    "swarm.corpora.supply.ShardSupply": ("bootstrap",),
    "swarm.node.lifecycle.credentials.Credentials": ("bootstrap",),
    "swarm.node.lifecycle.credentials._only_jurisdiction": ("bootstrap",),
    "swarm.node.run_files.with_corpus_policy": ("bootstrap",),
}
"""Definitions whose advice these commands reach by name, but never print."""
_OF_PIP = (
    "swarm.runtime.install_commands.pip_command",
    "peers.machine.torch_builds.command",
    "peers.tools.page.markup._INSTALL",
)
"""They put a command line of pip or uv together."""

_OPTION = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*")
_COMMAND_LINE = re.compile(r"`([a-z][^`]*)`|(tapestry [a-z][^`;\n]*)")


OPTIONS = {
    name: {"--help", *(word for each in command.params for word in (*each.opts, *each.secondary_opts))}
    for name, command in COMMANDS.items()
}
del COMMANDS["service run"]  # it is `join`, with the same options
OPTIONS["exit"] = OPTIONS["exit write"]


def missing(text: str, own: set[str]) -> set[str]:
    """The options in a text that its reader cannot type."""
    found = set(_OPTION.findall(_COMMAND_LINE.sub("", text))) - own
    for line in map("".join, _COMMAND_LINE.findall(text)):
        named = [name for name in OPTIONS if re.match(f"(tapestry )?{name}[ X]", line)]
        if named or line.startswith("tapestry "):
            found |= set(_OPTION.findall(line)) - OPTIONS.get(max(named, key=len, default=""), {"--help"})
    return found


def messages(name: str) -> list[tuple[str, str]]:
    command = COMMANDS[name]
    bound = inspect.unwrap(command.callback, stop=lambda each: isinstance(each, partial))  # to a tool, by app.py
    functions = (inspect.unwrap(command.callback), *getattr(bound, "args", ()))
    starts = [f"{each.__module__}.{each.__qualname__.partition('.')[0]}" for each in functions]
    helps = [("help", each.help or "") for each in (command, *command.params)]
    # A string of one word is an argument for some program, and one with `var(--` is CSS.
    found = (*helps, *(each for start in starts for each in strings_from(start) if each[0] not in _OF_PIP))
    return [(place, text) for place, text in found if "--" in text and " " in text and "var(--" not in text]


def test_recommended_options_exist() -> None:
    wrong: dict[tuple[str, str], list[str]] = {}
    for name in COMMANDS:
        for place, text in messages(name):
            if missing(text, OPTIONS[name]):
                wrong.setdefault((place, text), []).append(name)
    excused = {(place, name) for place, names in NEVER_PRINTED.items() for name in names}
    left = [
        f"{place}: {text!r} in {unexcused}"
        for (place, text), names in sorted(wrong.items())
        if (unexcused := [name for name in names if (place, name) not in excused])
    ]
    assert not left, "\n".join(left)
    assert not excused - {(place, name) for (place, _), names in wrong.items() for name in names}, "stale exceptions"


def test_check_detects_the_missing_options_of_an_earlier_join_command() -> None:
    released = {"--data", "--state", "--max-rounds", "--yes", "--jurisdiction", "--upload-limit", "--hours", "--json"}
    found = {(place.rpartition(".")[0], each) for place, text in messages("join") for each in missing(text, released)}
    assert ("peers.machine.fit", "--anyway") in found
    assert {("peers.machine.comparison", option) for option in ("--device", "--checkpoints")} <= found
    assert ("swarm.node.lifecycle.credentials", "--passport") in found, "the node process"
    assert ("peers.training.set_up", "--inner-state") in found, "the trainer process"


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
    assert missing(text, {"--own"}) == options
