"""Translates a model's chat template from Jinja to the Go template that Ollama renders.

The Jinja is not parsed. It renders conversations whose messages are markers, which shows the text that it puts between
two messages. If that text depends only on their two roles, a short Go template writes the same prompts. Otherwise the
translation leaves those conversations out and says so, because a prompt that is nearly right makes a model worse
without anybody noticing.

A *shape* spells a conversation's roles by their initials, such as "suau". A *gap* is the text between two roles.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from peers.data.chat.rendering import RefusedError, Renderer

Gaps = dict[tuple[str, str], str]
"""The text between two messages, by their roles."""

_ROLES = {"s": "system", "u": "user", "a": "assistant"}
_START = "start"
_END = "end"
_PLAIN_SHAPES = ("u", "uau", "uauau", "ua" * 8 + "u")
_SYSTEM_SHAPES = {
    "a system message": ("su", "suau", "suauau"),
    "a system message in the middle of a conversation": ("uasu", "suasuau", "usu", "uausau"),
}
_TRUNCATED_SHAPES = (("au", "auau"), ("sau", "sauau"))
"""Conversations that begin with an answer, which Ollama makes when it drops the oldest messages of a long one."""
_MARKER = "Marker{}Text"
_AWKWARD_MARKER = "Marker{} \"a\" 'b' <c> & {{{{ d }}}} \\ \u00e4\u4e2d\n\n  e\tText"
"""A message that shows whether the template quotes, escapes or reflows its content."""
_PADDED_MARKER = " \nMarker{}Text\n "
_REASONING_MARKER = "<think>\nThought\n</think>\n\nMarker{}Text"
_UNSUPPORTED = "the model's chat template has no place for this order of messages"


@dataclass(frozen=True)
class Translation:
    """A chat template for Ollama."""

    template: str
    """The Go template, in printable ASCII and line ends, and without three quotation marks in a row."""
    differences: tuple[str, ...]
    """What the Jinja template does and this one does not, as phrases that follow "In Ollama, "."""


def translate_template(renderer: Renderer, added_bos: str) -> Translation | None:
    """Return the translation, or None if even a plain conversation cannot be translated.

    Args:
        added_bos: the text of the BOS token if Ollama puts it before every prompt by itself, and otherwise "".

    Raises:
        ModelError: the template exceeds a limit.
    """
    gaps = _learn_gaps(renderer, _PLAIN_SHAPES, {})
    if gaps is None:
        return None

    differences: list[str] = []
    for subject, shapes in _SYSTEM_SHAPES.items():
        extended = _learn_gaps(renderer, shapes, gaps)
        if extended is None:
            differences.append(f"{subject} is refused")
            break
        gaps = extended
    for shapes in _TRUNCATED_SHAPES:
        gaps = _learn_gaps(renderer, shapes, gaps) or gaps
    differences += _other_differences(renderer)

    for (previous, role), text in gaps.items():
        if previous == _START:
            gaps[previous, role] = text.removeprefix(added_bos)
    return Translation(_go_template(gaps), tuple(differences))


def _learn_gaps(renderer: Renderer, shapes: Sequence[str], known: Gaps) -> Gaps | None:
    """Return the known gaps with those of these shapes, or None if the template refuses one or they disagree."""
    gaps = dict(known)
    for shape in shapes:
        roles = [_START, *(_ROLES[initial] for initial in shape), _END]
        for marker in (_MARKER, _AWKWARD_MARKER):
            texts = _texts_around_messages(renderer, shape, marker)
            if texts is None:
                return None
            for previous, role, text in zip(roles, roles[1:], texts, strict=False):
                if gaps.setdefault((previous, role), text) != text:
                    return None
    return gaps


def _texts_around_messages(renderer: Renderer, shape: str, marker: str) -> list[str] | None:
    """Return the texts before each message and after the last, or None unless each appears once, in order."""
    contents = [marker.format(number) for number in range(len(shape))]
    turns = [{"role": _ROLES[initial], "content": content} for initial, content in zip(shape, contents, strict=True)]
    try:
        prompt = renderer.render(turns, add_generation_prompt=True).text
    except RefusedError:
        return None

    texts: list[str] = []
    rest = prompt
    for content in contents:
        if prompt.count(content) != 1 or content not in rest:
            return None
        before, _, rest = rest.partition(content)
        texts.append(before)
    return [*texts, rest]


def _other_differences(renderer: Renderer) -> list[str]:
    """Describe what a template does besides putting fixed texts between messages."""
    differences: list[str] = []
    usual_texts = _texts_around_messages(renderer, "uau", _MARKER)
    if _texts_around_messages(renderer, "uau", _PADDED_MARKER) != usual_texts:
        differences.append("white space around a message is not trimmed")
    if _texts_around_messages(renderer, "uau", _REASONING_MARKER) != usual_texts:
        differences.append("the template does not remove the reasoning from earlier answers")
    if "strftime_now" in renderer.source:
        differences.append("a date in the prompt stays that of the export")
    if "tools" in renderer.source:
        differences.append("the template offers no tools")
    return differences


def _go_template(gaps: Mapping[tuple[str, str], str]) -> str:
    """Return a Go template that writes each message after the gap for its role and the previous one."""
    # Go templates cannot raise an error, but calling an undefined template fails with its name.
    refuse = f"{{{{ template {_go_string(_UNSUPPORTED)} . }}}}"
    lines = [
        f'{{{{- $previous := "{_START}" }}}}',
        "{{- range .Messages }}",
        '{{- $roles := print $previous " " .Role }}',
    ]
    keyword = "if"
    for (previous, role), text in gaps.items():
        if role != _END:
            lines.append(f'{{{{- {keyword} eq $roles "{previous} {role}" }}}}{{{{ {_go_string(text)} }}}}')
            keyword = "else if"
    lines += [
        '{{- else if eq .Role "assistant" }}{{ continue }}',  # an answer whose question Ollama has dropped
        f"{{{{- else }}}}{refuse}",
        "{{- end }}",
        "{{- .Content }}",
        "{{- $previous = .Role }}",
        "{{- end }}",
        # If the last message is an answer, the model continues it.
        f'{{{{- if eq $previous "user" }}}}{{{{ {_go_string(gaps["user", _END])} }}}}{{{{ end }}}}',
    ]
    return "\n".join(lines)


def _go_string(text: str) -> str:
    """Return a text as a Go string literal that cannot end an action of the template, or the Modelfile's quotes."""
    pieces: list[str] = []
    for byte in text.encode(errors="surrogatepass"):
        character = chr(byte)
        if character == "\n":
            pieces.append("\\n")
        elif character.isascii() and character.isprintable() and character not in '"\\':
            pieces.append(character)
        else:
            pieces.append(f"\\x{byte:02x}")
    return f'"{"".join(pieces)}"'
