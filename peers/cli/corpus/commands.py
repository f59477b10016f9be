"""`tapestry corpus`: packs text into token shards, checks them and shows them."""

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from msgspec import structs

from peers.cli import arguments
from peers.cli.long_work import interrupt_on_signals
from peers.cli.output import JsonFlag, print_message, print_result
from peers.terminal.figures import format_count
from swarm.charter.rules import MAX_RUN_TOKENS
from swarm.errors import UsageError
from swarm.text.escaping import printable, shell_word

if TYPE_CHECKING:
    from peers.cli.corpus.source import TextSource
    from peers.data.shards.manifest import Corpus

app = typer.Typer(description="Pack text into token shards, and check and show them.")

_Folder = Annotated[Path, typer.Argument(metavar="DIR", description="A corpus, as `corpus pack` writes it.")]


@app.command("pack")
def pack_corpus(
    context: typer.Context,
    folder: Annotated[
        Path,
        typer.Argument(
            description="Data folder, as for `tapestry join --data`; or a Hugging Face data set, as "
            "hf://datasets/OWNER/NAME, with an optional @REVISION and /CONFIG, /FOLDER or /PATTERN."
        ),
    ],
    out: Annotated[Path, typer.Option(metavar="DIR", description="Where to write the corpus; must not exist yet.")],
    tokenizer: Annotated[
        Path | None,
        typer.Option(
            metavar="MODEL",
            description="Folder or Hugging Face id with a tokenizer; without it a new one is trained on the text.",
        ),
    ] = None,
    chat_template: Annotated[
        Path | None,
        typer.Option(metavar="FILE_OR_MODEL", description="For --tokenizer: a Jinja file, a model's, or plain."),
    ] = None,
    vocabulary: Annotated[
        int | None,
        typer.Option(metavar="N", description="Tokens of a new tokenizer, 257 to 32,768; the most if left out."),
    ] = None,
    tokens: Annotated[
        str | None,
        typer.Option(metavar="N", description="Stop after this many tokens, such as 2B; all text if left out."),
    ] = None,
    field: Annotated[
        str | None,
        typer.Option(metavar="NAME", description="The field with the text in rows, instead of the policy's."),
    ] = None,
    drop_duplicates: Annotated[
        bool,
        typer.Option(
            "--drop-duplicates", description="Leave out documents and conversations that equal an earlier one."
        ),
    ] = False,
    policy: Annotated[
        Path | None,
        typer.Option(metavar="FILE", description="Policy file that labels the data, instead of the folder's."),
    ] = None,
    licence: Annotated[
        str | None,
        typer.Option(
            "--licence",
            "--license",
            metavar="ID",
            description="Label text without a policy as open under this licence, such as CC0-1.0.",
        ),
    ] = None,
    name: Annotated[
        str | None, typer.Option(metavar="TEXT", description="Name of the corpus; its folder's if left out.")
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", description="Also print all that `corpus show` does.")] = False,
    json: JsonFlag = False,
) -> None:
    """Turn a data folder's text into token shards, which trainers read at full speed.

    Takes what `tapestry data show` lists as trained on. Every shard keeps the label of its text.

    Conversations need --tokenizer, whose chat template they are written in.

    Megatron's shards (.bin with .idx) are imported. They need the --tokenizer that made them.

    If the folder has no policy, a few questions in the terminal make one.

    After an interruption, the same command resumes.
    """
    from peers.cli.corpus.progress import show_pack_progress
    from peers.cli.corpus.source import find_text_source
    from peers.data.shards.manifest import MANIFEST_NAME
    from peers.data.shards.pack import PackOptions, pack
    from peers.data.shards.vocabulary import require_size
    from peers.founding.turn_end import prepare_tokenizer

    if (out / MANIFEST_NAME).exists():
        raise UsageError(f"{out} exists already and is not overwritten: remove it to pack again, or give another --out")
    arguments.require_new_file(out)
    require_size(vocabulary, tokenizer)  # options fail before any question is asked
    max_tokens = None if tokens is None else arguments.parse_count(tokens, "--tokens", MAX_RUN_TOKENS)
    if chat_template and not tokenizer:
        raise UsageError("--chat-template is for a model's tokens: give --tokenizer too")

    tokenizer_folder = None
    if tokenizer is not None:
        tokenizer_folder = context.with_resource(prepare_tokenizer(tokenizer, chat_template))
    source = find_text_source(folder, policy, licence, field)
    obstacles = _obstacles_to_sharing(source)
    if obstacles:
        _warn_not_open(source, obstacles)

    options = PackOptions(
        name=name or source.name,
        tokenizer=tokenizer_folder,
        vocabulary=vocabulary,
        max_tokens=max_tokens,
        held_out=source.held_out,
    )
    files = source.files
    if drop_duplicates:
        files = [replace(text, file=structs.replace(text.file, drop_duplicates=True)) for text in files]
    with interrupt_on_signals(), show_pack_progress() as reporter:
        packed = pack(files, source.rules, out, options, reporter)

    for line in (*packed.remarks.lines, *packed.notes):
        print_message(line)
    extra_fields = replace(source.accounting, remarks=packed.remarks).json_fields
    extra_fields["warnings"] += packed.notes
    extra_fields |= {
        "origin": source.origin,
        "resumed_tokens": packed.resumed_tokens,
        "separators": packed.tally.separators,
        "skipped_or_cut": packed.tally.conversations,
        "lost_share": packed.tally.lost_share,
        "unknown_tokens": packed.tally.unknown_tokens,
    }
    lines = _format_contents(out, packed.corpus) if verbose else [_format_headline(out, packed.corpus)]
    if obstacles:
        lines += ["next, to train on it at home:", f"tapestry join INVITE --data {shell_word(out)}"]
    else:
        command = _found_command(out, tokenizer, chat_template)
        if "--adopt" in command.split():
            lines.append("`tapestry found --adopt` continues the tokenizer's model: omit that option for a new one")
        lines += ["next, to found a run that passes it on to anybody:", command]
    print_result(_corpus_json(out, packed.corpus) | extra_fields, "\n".join(map(printable, lines)), as_json=json)


def _found_command(corpus: Path, tokenizer: Path | None, chat_template: Path | None) -> str:
    """Return the command that founds a run on a corpus, and continues the model whose tokenizer packed it."""
    from peers.models.hub import CONFIG_NAME

    command = f"tapestry found my-run --name my-run --corpus {shell_word(corpus)} --public"
    if tokenizer is None:
        return command
    is_only_a_tokenizer = tokenizer.is_dir() and not (tokenizer / CONFIG_NAME).exists()
    if is_only_a_tokenizer:
        return command
    words = [command, "--adopt", shell_word(tokenizer)]
    if chat_template is not None:
        words += ["--chat-template", shell_word(chat_template)]
    return " ".join(words)


def _obstacles_to_sharing(source: "TextSource") -> list[str]:
    """Return the reasons why a run could not pass this text on."""
    from peers.data.shards.sharing import sharing_obstacles

    return list(sharing_obstacles(source.datasets, source.rules.isolation))


def _warn_not_open(source: "TextSource", obstacles: list[str]) -> None:
    """Warn that no run can share this text. That is no error, because a member may pack text for its own peers."""
    remedy = f"correct {source.rules.origin}" if source.rules.origin else "give --licence ID"
    print_message(
        f"warning: `tapestry found --corpus` will refuse this text: {'; '.join(obstacles)}. You can still use it "
        f"at home, with `tapestry join --data`. If anybody may have the text, {remedy} and pack it again."
    )


@app.command("verify")
def verify(folder: _Folder, json: JsonFlag = False) -> None:
    """Check every shard against the manifest's digests. Exit 1 with the first one that differs."""
    from peers.data.shards.manifest import verify_corpus

    _print_corpus(folder, verify_corpus(folder), as_json=json)


@app.command("show")
def show_corpus(folder: _Folder, json: JsonFlag = False) -> None:
    """Show what a corpus holds, by its manifest."""
    from peers.data.shards.manifest import read_manifest

    _print_corpus(folder, read_manifest(folder), as_json=json)


def _print_corpus(folder: Path, corpus: "Corpus", *, as_json: bool) -> None:
    """Print what a corpus holds, as the result of a command."""
    text = "\n".join(map(printable, _format_contents(folder, corpus)))
    print_result(_corpus_json(folder, corpus), text, as_json=as_json)


def _corpus_json(folder: Path, corpus: "Corpus") -> dict[str, Any]:
    """Return what a corpus holds, as fields for `--json`."""
    sources = [
        {
            "name": source.name,
            "label": source.label.value,
            "licence": source.licence,
            "language": source.language,
            "residency": source.residency,
            "tokens": sum(shard.tokens for shard in corpus.shards if shard.source == index),
            "documents": sum(shard.documents for shard in corpus.shards if shard.source == index),
        }
        for index, source in enumerate(corpus.sources)
    ]
    return {
        "folder": str(folder),
        "name": corpus.name,
        "digest": corpus.digest,
        "tokenizer": corpus.tokenizer,
        "vocabulary": corpus.vocabulary,
        "tokens": corpus.tokens,
        "documents": corpus.documents,
        "conversations": corpus.conversations,
        "targets": sum(shard.targets for shard in corpus.shards),
        "shards": len(corpus.shards),
        "sources": sources,
    }


def _format_headline(folder: Path, corpus: "Corpus") -> str:
    """Return a corpus's size and labels in one line."""
    labels = " and ".join(dict.fromkeys(source.label.value for source in corpus.sources))
    size = f"{corpus.tokens:,} tokens in {format_count(corpus.documents, 'document')}"
    return f"corpus {corpus.name} is in {folder}: {size}, labelled {labels}"


def _format_contents(folder: Path, corpus: "Corpus") -> list[str]:
    """Return all that the manifest says about a corpus, as lines for people."""
    document = _corpus_json(folder, corpus)
    targets = document["targets"]
    lines = [
        f"corpus {corpus.name} in {folder}",
        f"{corpus.tokens:,} tokens of {corpus.vocabulary:,} kinds",
        f"{format_count(corpus.documents, 'document')} in {format_count(len(corpus.shards), 'shard')}",
    ]
    if targets:
        conversations = format_count(corpus.conversations, "conversation")
        lines.append(f"{conversations} among them, with {format_count(targets, 'token')} of answers")
    for row in document["sources"]:
        lines.append(f"  {row['name']}: {row['label']}, {row['licence']}, {row['language']}, {row['tokens']:,} tokens")
    lines.append(f"digest {corpus.digest}")
    return lines
