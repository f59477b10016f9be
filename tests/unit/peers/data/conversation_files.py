"""Writes files of numbered conversations."""

import json
from pathlib import Path
from typing import Any


def conversation_row(*texts: str) -> dict[str, Any]:
    return {"messages": [{"role": ("user", "assistant")[at % 2], "content": text} for at, text in enumerate(texts)]}


def write_json_lines(path: Path, rows: list[dict[str, Any]]) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path.parent


def numbered_conversations(count: int) -> list[dict[str, Any]]:
    return [
        conversation_row(f"{number}" + "?" * (number % 30), f"{number}" + "!" * (number % 7)) for number in range(count)
    ]
