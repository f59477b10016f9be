"""No process loads code from the Hugging Face Hub, whatever a model's files or the user's environment say.

`transformers` has two ways to do so: a model's own *remote code*, and GPU kernels that the package `kernels` downloads.
"""

import ast
import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from swarm.errors import ModelError
from swarm.runtime.hub_code import NO_HUB_KERNELS, disable_hub_kernels_by_default
from swarm.sandbox.start import Scratch, start_sandboxed
from tests.paths import ROOT
from tests.source_files import SHIPPED, name_of

LOADS_NO_CODE = ("GenerationConfig", "PeftModel")
"""Classes whose `from_pretrained` reads only settings or tensors."""


def users_environment() -> dict[str, str]:
    """Return this environment without the variables with which importing Tapestry has turned kernels off."""
    return {name: value for name, value in os.environ.items() if name not in NO_HUB_KERNELS}


def test_every_loading_call_refuses_remote_code_and_kernels() -> None:
    checked = 0
    for path in SHIPPED:
        source = path.read_text()
        if "from_pretrained" not in source and "from_config" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
                continue
            owner = ast.unparse(node.func.value)
            method = node.func.attr
            if method not in ("from_pretrained", "from_config") or owner in LOADS_NO_CODE:
                continue
            keywords = {keyword.arg: ast.unparse(keyword.value) for keyword in node.keywords}
            place = f"{name_of(path)}:{node.lineno}"
            assert keywords.get("trust_remote_code") == "False", place
            if method == "from_pretrained" and "Config" not in owner and "Tokenizer" not in owner:
                assert keywords.get("use_kernels") == "False", place
            checked += 1
    assert checked >= 5


@pytest.mark.parametrize(
    ("module", "arguments"),
    [("peers", ["--help"]), ("peers.training.trainer", []), ("peers.gateway", []), ("peers.tools.build.worker", [])],
)
def test_programs_turn_kernels_off_even_if_the_user_turned_them_on(module: str, arguments: list[str]) -> None:
    code = f"""
import contextlib, importlib.util, os, runpy
with contextlib.suppress(SystemExit, IndexError):  # a worker without its argument ends at once
    runpy.run_module({module!r}, run_name="__main__")
print(os.environ["USE_HUB_KERNELS"], importlib.util.find_spec("kernels"))
"""
    environment = users_environment() | {"USE_HUB_KERNELS": "YES"}
    command = [sys.executable, "-c", code, *arguments]
    done = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "NO None"


def test_importing_the_library_turns_kernels_off() -> None:
    command = [sys.executable, "-c", "import os, swarm; print(os.environ['USE_HUB_KERNELS'])"]
    assert subprocess.check_output(command, env=users_environment(), cwd=ROOT, text=True) == "NO\n"


def test_child_processes_hide_the_kernels_package_but_not_a_scripts_own_kernels_module(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "import importlib.util, swarm; print(bool(importlib.util.find_spec('kernels')))"]
    environment = os.environ | NO_HUB_KERNELS
    assert subprocess.check_output(command, env=environment, cwd=tmp_path, text=True) == "False\n"
    (tmp_path / "kernels.py").touch()
    assert subprocess.check_output(command, env=environment, cwd=tmp_path, text=True) == "True\n"


def test_users_own_script_may_still_turn_kernels_on(monkeypatch: pytest.MonkeyPatch) -> None:
    integration = SimpleNamespace(_KERNEL_MAPPING_CACHE=None)
    monkeypatch.setitem(sys.modules, "transformers.integrations.hub_kernels", integration)
    monkeypatch.setenv("USE_HUB_KERNELS", "YES")
    disable_hub_kernels_by_default()
    assert os.environ.pop("USE_HUB_KERNELS") == "YES"

    # Now that the variable is unset, the default applies.
    disable_hub_kernels_by_default()
    assert os.environ.pop("USE_HUB_KERNELS") == "NO"

    integration._KERNEL_MAPPING_CACHE = {}  # a model was loaded with kernels before Tapestry was imported
    disable_hub_kernels_by_default()
    assert "USE_HUB_KERNELS" not in os.environ


def edit_config(folder: Path, **fields: object) -> str:
    """Change fields in a model's config.json, and return its new text."""
    config_json = json.dumps(json.loads((folder / "config.json").read_text()) | fields)
    (folder / "config.json").write_text(config_json)
    return config_json


@pytest.mark.parametrize("key", ["attn_implementation", "_attn_implementation"])
@pytest.mark.parametrize("attention", ["kernels-community/flash-attn2", "flash_attention_2"])
def test_kernels_that_a_config_names_are_not_fetched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str, attention: str
) -> None:
    import torch

    from peers.models.lora.frozen import load_frozen
    from peers.models.model import build
    from peers.models.weights import load_model
    from tests.unit.peers.models.architectures import write_tiny_checkpoint

    # Tests cannot import `kernels`, so any request for a kernel would raise.
    folder = write_tiny_checkpoint("mixtral", tmp_path)
    config_json = edit_config(folder, experts_implementation="sonicmoe", **{key: attention})
    monkeypatch.setenv("USE_HUB_KERNELS", "YES")
    for model in (build(config_json), load_model(folder), load_frozen(folder)):
        assert not model.use_kernels
        assert model.train()(input_ids=torch.tensor([[1, 2, 3]])).logits.isfinite().all()


def test_remote_code_is_refused_without_a_prompt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from peers.models.model import build
    from peers.models.weights import load_model, outline_of
    from peers.privacy.extraction import score_of
    from peers.tools.build.worker import load
    from tests.unit.peers.models.architectures import write_tiny_checkpoint

    prompt = Mock(return_value="n")
    monkeypatch.setattr("builtins.input", prompt)
    folder = write_tiny_checkpoint("llama", tmp_path)
    auto_map = {"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"}
    # transformers knows this type, but has no causal LM for it.
    config_json = edit_config(folder, model_type="vit", auto_map=auto_map)
    with pytest.raises(ModelError):
        build(config_json)
    for loader in (load_model, outline_of, load, score_of):
        with pytest.raises(ModelError):
            loader(folder)
    prompt.assert_not_called()


def test_a_script_under_a_peer_gets_no_kernels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("USE_HUB_KERNELS", "YES")
    monkeypatch.setenv("KERNELS_CACHE", str(tmp_path))
    code = "import os; print(os.environ['USE_HUB_KERNELS'], os.environ['KERNELS_CACHE'])"
    ours, theirs = socket.socketpair()
    with ours, theirs, (tmp_path / "shared").open("w+b") as shared:
        script = start_sandboxed(
            [sys.executable, "-c", code],
            control_fd=theirs.fileno(),
            shared_fd=shared.fileno(),
            programs=(),
            data=(),
            scratch=Scratch(tmp_path),
            output=subprocess.PIPE,
            errors=subprocess.STDOUT,
        )
        output, _ = script.communicate(timeout=60)
    assert output.decode().split() == ["NO", os.devnull]
