"""Rules for all modules together: permitted imports, clock reads, sources of secrets, and public names."""

import json
import re
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

from tests.paths import ROOT
from tests.source_files import SHIPPED, name_of, read

HIVEMIND_ADAPTERS = {"swarm/net/libp2p.py", "swarm/net/dht/node.py"}
HEAVY = ("torch", "hivemind", "transformers", "matplotlib")
WAITS_AND_CLOCKS = {
    "time",
    "monotonic",
    "perf_counter",
    "process_time",
    "sleep",
    "time_ns",
    "monotonic_ns",
    "now",
    "utcnow",
}
PUBLIC = {
    "join",
    "start",
    "Swarm",
    "SwarmOptimizer",
    "set_rate",
    "inner_optimizer",
    "TapestryCallback",
    "lora_config",
    "frozen_folder",
    "DiLoCo",
    "CodecPlugin",
    "OuterPlugin",
    "TapestryError",
    "UsageError",
    "IdentityError",
    "CharterError",
    "PassportError",
    "PolicyError",
    "UnlabelledDataError",
    "DataError",
    "StateError",
    "ModelError",
    "PluginError",
    "NetworkError",
    "ProtocolError",
}


def test_list_of_shipped_modules_is_not_empty() -> None:
    assert len(SHIPPED) > 60
    assert {name_of(path) for path in SHIPPED} >= HIVEMIND_ADAPTERS


def test_hivemind_is_imported_by_the_adapters_and_the_benchmark_alone() -> None:
    for path in SHIPPED:
        name = name_of(path)
        if name not in HIVEMIND_ADAPTERS and not name.startswith("benchmarks/"):
            assert "hivemind" not in read(path).imports, name_of(path)


def test_only_swarm_clock_calls_time() -> None:
    for path in SHIPPED:
        if name_of(path) == "swarm/clock.py":
            continue
        assert "time" not in read(path).imports, name_of(path)
        for owner, name, line in read(path).attributes:
            assert owner not in ("time", "datetime") or name not in WAITS_AND_CLOCKS, f"{name_of(path)}:{line}"


def test_no_test_or_benchmark_reads_the_documentation_of_the_installed_python() -> None:
    """That text differs between patch releases. `benchmarks.python_reference` has a fixed copy."""
    for path in (*SHIPPED, *(ROOT / "tests").rglob("*.py")):
        assert not re.search(rb"(?m)^\s*(from|import) pydoc", path.read_bytes()), name_of(path)


def test_nothing_is_unpickled_or_evaluated() -> None:
    for path in SHIPPED:
        assert not read(path).imports & {"pickle", "marshal", "shelve", "dill"}, name_of(path)
        for name, line in read(path).calls:
            assert name not in ("eval", "exec"), f"{name_of(path)}:{line}"
        for owner, name, line in read(path).attributes:
            assert name != "load" or owner not in ("torch", "np", "numpy"), f"{name_of(path)}:{line}"


PRIVATE_LOOP = ROOT / "peers/training/private_loop.py"
FILES_WITH_SECRETS = [
    *sorted((ROOT / "swarm/identity").rglob("*.py")),
    *sorted((ROOT / "swarm/reduce/secure").rglob("*.py")),
    *sorted((ROOT / "swarm/legacy/ungrouped_sums").rglob("*.py")),
    ROOT / "swarm/vector/masks.py",
    ROOT / "swarm/vector/secure_codes.py",
    ROOT / "peers/privacy/keystream.py",
    ROOT / "peers/privacy/examples.py",
    ROOT / "peers/privacy/account.py",
    PRIVATE_LOOP,
]
"""Files that draw keys, masks, noise or batches, which must be impossible to guess."""


@pytest.mark.parametrize("path", FILES_WITH_SECRETS, ids=name_of)
def test_secrets_are_not_drawn_from_a_seedable_generator(path: Path) -> None:
    if path != PRIVATE_LOOP:  # it trains, so it needs torch
        assert not read(path).imports & {"random", "torch"}
    for _, name, line in read(path).attributes:
        assert name not in ("random", "manual_seed", "default_rng", "randn"), f"{name_of(path)}:{line}"


def heavy_modules_loaded_by(code: str) -> list[str]:
    """Return the slow libraries that a fresh interpreter has loaded after some code."""
    tail = f"\nimport json, sys\nsys.stderr.write(json.dumps([name for name in {HEAVY!r} if name in sys.modules]))"
    done = subprocess.run([sys.executable, "-c", code + tail], capture_output=True, text=True, cwd=ROOT, timeout=60)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stderr.splitlines()[-1])


def test_there_are_no_import_cycles() -> None:
    graph = grimp.build_graph("swarm", "peers", "bootstrap", "benchmarks", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(TopologicalSorter(imports).static_order())) == len(SHIPPED)  # CycleError names the cycle


def test_importing_the_library_loads_no_heavy_module() -> None:
    assert heavy_modules_loaded_by("import swarm") == []


def test_help_loads_no_heavy_module() -> None:
    code = "import sys\nfrom peers.cli import main\nsys.argv = ['tapestry', '--help']\n"
    code += "try:\n    main()\nexcept SystemExit as end:\n    assert not end.code, end.code"
    assert heavy_modules_loaded_by(code) == []


def test_public_names_are_pinned() -> None:
    import swarm

    assert set(swarm.__all__) == PUBLIC
    assert len(swarm.__all__) == len(PUBLIC)
    assert all(hasattr(swarm, name) for name in PUBLIC)
    assert all(issubclass(getattr(swarm, name), swarm.TapestryError) for name in PUBLIC if name.endswith("Error"))


def test_no_frame_or_event_can_be_changed_after_it_was_made() -> None:
    from swarm import events
    from swarm.net import wire

    for module, base in ((wire, wire.Frame), (events, events.Event)):
        kinds = [kind for kind in vars(module).values() if isinstance(kind, type) and issubclass(kind, base)]
        assert len(kinds) > 20
        assert all(kind.__struct_config__.frozen for kind in kinds)


def test_only_compat_asks_which_release_wrote_a_charter_or_a_record() -> None:
    """Old charters run on the same code as new ones: `swarm.compat` supplies values, and nothing else branches."""
    compat_files = [path for path in SHIPPED if name_of(path).startswith("swarm/compat/")]
    for path in set(SHIPPED) - set(compat_files):
        assert not re.search(rb"is_clocked|is_legacy|_is_old\(|_OldFormat", path.read_bytes()), name_of(path)

    # Its only public predicate is about single peers, whose operators must be told to upgrade.
    predicates: set[str] = set()
    for path in compat_files:
        predicates.update(re.findall(r"(?m)^def ([a-z]\w+)\(.*-> bool:", path.read_text()))
    assert predicates == {"is_outdated"}


def test_no_file_imports_a_test_module() -> None:
    """Shared helpers belong in a module of their own, so that a test file can change without breaking others."""
    imports_test_module = re.compile(r"^\s*(from|import) tests[\w.]*\.test_", re.MULTILINE)
    files = sorted((ROOT / "tests").rglob("*.py"))

    assert [path for path in files if imports_test_module.search(path.read_text(encoding="utf-8"))] == []
