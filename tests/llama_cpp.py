"""Runs llama.cpp's own programs on a GGUF file. Tests that use them are marked `LONG`.

The programs come from PATH. Otherwise micromamba installs conda-forge's CPU build once, below the virtual environment.
"""

import fcntl
import json
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import httpx2
import numpy as np
from numpy.typing import NDArray

BUILD = 9222
_EXACT = ("--threads", "1", "--ctx-size", "1024", "--flash-attn", "off", "-ctk", "f32", "-ctv", "f32", "--fit", "off")
_GREEDY = ("--temp", "0", "--repeat-penalty", "1", "--no-conversation", "--no-display-prompt")


def tokenize(gguf: Path, prompt: str) -> list[int]:
    """The prompt's tokens, with BOS if the model asks for it. Special tokens in the text count as such."""
    return json.loads(_run("llama-tokenize", gguf, prompt, "--ids"))


def complete(gguf: Path, prompt: str, count: int) -> str:
    """The greedy text after the prompt: `count` tokens, or those before a stop token. Applies no chat template."""
    printed = _run("llama-completion", gguf, prompt, *_EXACT, *_GREEDY, "--no-warmup", "--predict", str(count))
    return printed.removesuffix("\n\n").removesuffix(" [end of text]\n")


def chat(gguf: Path, message: str, count: int) -> tuple[list[int], str]:
    """The prompt's tokens in the file's chat template, and the answer of at most `count` tokens, from llama-server."""
    program = shutil.which("llama-server") or _installed() / "llama-server"
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/llama.sock"
        words = [program, "--model", gguf, "--host", path, *_EXACT]
        with (
            subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server,
            httpx2.Client(transport=httpx2.HTTPTransport(uds=path), base_url="http://localhost", timeout=60) as client,
        ):
            try:
                while server.poll() is None:
                    with socket.socket(socket.AF_UNIX) as probe:  # httpx leaves its socket open if it cannot connect
                        if probe.connect_ex(path) == 0 and client.get("/health").is_success:
                            break
                    time.sleep(0.05)
                asked = {"messages": [{"role": "user", "content": message}], "max_tokens": count}
                prompt = client.post("/apply-template", json=asked).json()["prompt"]
                ids = client.post("/tokenize", json={"content": prompt, "add_special": True}).json()["tokens"]
                answer = client.post("/v1/chat/completions", json=asked).json()
            finally:
                server.kill()
    assert answer["usage"]["prompt_tokens"] == len(ids)
    return ids, answer["choices"][0]["message"]["content"]


def next_token_logits(gguf: Path, prompt: str) -> NDArray[np.float32]:
    """The logits of the token after the prompt, which must hold no special token."""
    with tempfile.TemporaryDirectory() as folder:
        _run("llama-debug", gguf, prompt, *_EXACT, "--no-warmup", "--save-logits", "--logits-output-dir", folder)
        return np.fromfile(Path(folder) / f"llamacpp-{gguf.stem}.bin", np.float32)


def _run(name: str, gguf: Path, prompt: str, *options: str) -> str:
    program = shutil.which(name) or _installed() / name
    return _output(program, "--model", gguf, "--no-escape", "--prompt", prompt, *options)


def _installed() -> Path:
    """The folder with the programs."""
    prefix = Path(sys.prefix) / f"llama.cpp-{BUILD}"
    whole = prefix / "installed"
    with open(f"{prefix}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests may run in several processes
        if not whole.exists():
            if shutil.which("micromamba") is None:
                raise RuntimeError("this needs llama.cpp: put its programs on PATH, or micromamba to install them")
            shutil.rmtree(prefix, ignore_errors=True)
            package = f"llama.cpp={BUILD}=cpu*"
            _output("micromamba", "create", "-y", "-p", prefix, "--override-channels", "-c", "conda-forge", package)
            whole.touch()
    return prefix / "bin"


def _output(*command: str | Path) -> str:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=600)
    if done.returncode:
        raise RuntimeError(f"{command[0]} ended with {done.returncode}: {done.stderr.decode(errors='replace')[-2000:]}")
    return done.stdout.decode(errors="replace")
