"""Keeps the module names of earlier releases working, for imports, `python -m` and the keys of `releases.json`.

An old name gives the very module that has the code now. Our own code uses only today's names.
"""

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any, cast


def went(old: str, new: str, modules: str) -> dict[str, str]:
    """Modules that went from one package to another. `a:b` was renamed on the way."""
    return {f"{old}.{each.split(':')[0]}": f"{new}.{each.split(':')[-1]}" for each in modules.split()}


MOVED = {
    **went("swarm", "swarm", "isolation:sandbox node.walls:node.lifecycle.sandbox"),
    **went("swarm.net", "swarm.net.dht", "kademlia keeper:node nearest:kademlia room:listing"),
    **went(
        "swarm.node", "swarm.diloco", "given:handle inner_steps interrupts:handle library optimizer ranked_end ranks"
    ),
    **went("swarm.node", "swarm.observer", "observed_chain observer watcher"),
    **went("swarm.node", "swarm.node.discovery", "address_book"),
    **went("swarm.node", "swarm.node.lifecycle", "heap process"),
    **went("swarm.node", "swarm.node.training", "link spending work:updates"),
    **went("swarm.net", "swarm.net.nat", "circuit dialback punch relay relayed"),
    **went("swarm.net", "swarm.net.tcp", "lane lanes pipe port"),
    **went("swarm.sovereignty", "swarm.sovereignty.auditing", "audit export reconcile withdrawal"),
    **went("swarm.sovereignty", "swarm.sovereignty.files", "formats labelling"),
    **went("swarm.round", "swarm.round", "contributing:aggregation settle:aggregation successors:replica"),
    **went("swarm", "swarm", "corpora.desk:corpora.mailbox state:chain"),
    **went("swarm.state", "swarm.node.training", "stated:spending"),
    **went("swarm.state", "swarm.storage", "head name_book placement tensors"),
    **went("swarm.state", "swarm.sync", "forks"),
    **went("peers", "peers", "corpus:demo.text joining:running usual_recipe:founding.recipe"),
    **went("peers", "peers", "cli.charter_options:founding.options running.waits:running.screen"),
    **went("peers", "peers.data", "batches ecosystem:formats fingerprint shards"),
    **went("peers", "peers.tools", "build dashboard doctor export harness:eval_tasks leaving:exit lineage page watch"),
    **went("peers.lineage", "peers.provenance", "dsse mark statement subjects"),
    **went("peers.doctor", "peers.tools.doctor", "confinement:sandbox"),
    **went("peers", "peers.machine", "accelerator device fit inside:sandboxed needs room:resources scratch"),
    **went("peers", "peers.models", "loss model scoring shards.training:packing"),
    **went("peers", "peers.privacy", "checkpoint_score:extraction extraction"),
    **went("peers", "peers.running", "live:messages sinks:configs supervisor taking_part:configs"),
    **went("peers.joining", "peers.running", "arrival:by_invite control:pausing given:totals outlook:by_invite"),
    **went("peers.joining", "peers.running", "place:state_folders shift:run"),
    **went("peers", "peers.training", "accumulation compiling feed foreman:launcher held_out joint:parallel trainer"),
    **went("peers", "peers.training", "inner_loop inner_optimizer learning_rate skipped_steps:inner_loop"),
    **went("peers", "peers.training.state", "inner_state"),
}
MOVED_TYPES = went("swarm.charter.manifest", "swarm.charter.model", "Adapter Model")
"""Stored types that went to another module, while theirs stayed."""


def today(name: str, moved: Mapping[str, str] = MOVED | MOVED_TYPES) -> str:
    """Today's dotted name of a module, or of something in it."""
    module = name
    while module and module not in moved:
        module = module.rpartition(".")[0]
    return moved[module] + name[len(module) :] if module else name


def keep_working(moved: Mapping[str, str]) -> None:
    """Lets this process import modules by their old names."""
    # First in line: Python's own finder would load the files of a renamed package a second time.
    sys.meta_path.insert(0, _Aliases(moved))


class _Aliases:
    """Finder and loader of old names."""

    def __init__(self, moved: Mapping[str, str]) -> None:
        self._moved = moved

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        new = today(name, self._moved)
        real = None if new == name else find_spec(new)
        if real is None:
            return None
        return ModuleSpec(name, cast(Any, self), origin=real.origin, is_package=bool(real.submodule_search_locations))

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(today(module.__name__, self._moved))

    def get_code(self, name: str) -> CodeType:
        real = cast(Any, find_spec(today(name, self._moved)))
        return real.loader.get_code(real.name)
