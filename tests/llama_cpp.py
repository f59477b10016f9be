"""Runs llama.cpp's own programs on a GGUF file, to check exported models. Tests that use them are marked `LONG`.

The programs come from PATH. Otherwise micromamba installs conda-forge's CPU build once, below the virtual environment.
"""

import json
import socket
import subprocess
import tempfile
import time
from pathlib import Path

import httpx2
import numpy as np
from numpy.typing import NDArray

from tests.programs import find_program, run_program

BUILD = 9222
"""The release of llama.cpp that is installed if none is on PATH."""
_EXACT = ("--threads", "1", "--ctx-size", "1024", "--flash-attn", "off", "-ctk", "f32", "-ctv", "f32", "--fit", "off")
"""Options for repeatable results, with the cache of keys and values in float32."""
_GREEDY = ("--temp", "0", "--repeat-penalty", "1", "--no-conversation", "--no-display-prompt")
"""Options that print only the likeliest continuation of the prompt."""


def tokenize(gguf: Path, prompt: str) -> list[int]:
    """Return the prompt's tokens, with BOS if the model asks for it. Special tokens in the text count as such."""
    return json.loads(_run_on_prompt("llama-tokenize", gguf, prompt, "--ids"))


def complete(gguf: Path, prompt: str, count: int) -> str:
    """Return the greedy text after the prompt: `count` tokens, or those before a stop token. Uses no chat template."""
    output = _run_on_prompt("llama-completion", gguf, prompt, *_EXACT, *_GREEDY, "--no-warmup", "--predict", str(count))
    return output.removesuffix("\n\n").removesuffix(" [end of text]\n")


def chat(gguf: Path, message: str, count: int) -> tuple[list[int], str]:
    """Send one message to llama-server, which applies the file's chat template.

    Returns:
        The tokens of the whole prompt, and the answer of at most `count` tokens.
    """
    request = {"messages": [{"role": "user", "content": message}], "max_tokens": count}
    with tempfile.TemporaryDirectory() as folder:
        socket_path = f"{folder}/llama.sock"
        command = [_find_program("llama-server"), "--model", gguf, "--host", socket_path, *_EXACT]
        transport = httpx2.HTTPTransport(uds=socket_path)
        with (
            subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server,
            httpx2.Client(transport=transport, base_url="http://localhost", timeout=60) as client,
        ):
            try:
                while server.poll() is None and not _is_ready(client, socket_path):
                    time.sleep(0.05)
                prompt = client.post("/apply-template", json=request).json()["prompt"]
                tokens = client.post("/tokenize", json={"content": prompt, "add_special": True}).json()["tokens"]
                answer = client.post("/v1/chat/completions", json=request).json()
            finally:
                server.kill()

    assert answer["usage"]["prompt_tokens"] == len(tokens)
    return tokens, answer["choices"][0]["message"]["content"]


def next_token_logits(gguf: Path, prompt: str) -> NDArray[np.float32]:
    """Return the logits of the token after the prompt, which must hold no special token."""
    with tempfile.TemporaryDirectory() as folder:
        options = (*_EXACT, "--no-warmup", "--save-logits", "--logits-output-dir", folder)
        _run_on_prompt("llama-debug", gguf, prompt, *options)
        return np.fromfile(Path(folder) / f"llamacpp-{gguf.stem}.bin", np.float32)


def _is_ready(client: httpx2.Client, socket_path: str) -> bool:
    # A plain socket tries first, because httpx leaves its socket open if it cannot connect.
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(socket_path) == 0 and client.get("/health").is_success


def _run_on_prompt(program: str, gguf: Path, prompt: str, *options: str) -> str:
    return run_program(_find_program(program), "--model", gguf, "--no-escape", "--prompt", prompt, *options)


def _find_program(name: str) -> str | Path:
    return find_program(name, "llama.cpp", str(BUILD))
