"""A model's chat template turns a conversation into tokens, of which only the answers are learnt.

The tokens that the model learns to predict are the *targets*. Tapestry finds them by the template's `{% generation %}`
tags if it has any, and otherwise by rendering the conversation's prefixes. A *tally* counts, by their `Cause`, the
conversations that are cut or skipped. Templates come from strangers, so they run within limits.
"""

import json
import random
from pathlib import Path

import pytest
from tokenizers import Tokenizer, normalizers

from peers.data.chat import Cause, ChatTemplate, Conversation, ConversationTally, Tokens
from peers.data.chat.template import MAX_ANSWERS
from peers.founding.turn_end import prepare_tokenizer
from swarm.errors import ModelError
from tests.long import example_count
from tests.unit.peers.data.chat_encoder import CHATML_WITH_GENERATION_TAGS, ChatEncoder
from tests.unit.peers.data.conversation_files import TOOL_CALL, Row, make_turns
from tests.unit.peers.models.chat_tokenizers import CHATML, write_chat_tokenizer

END = "<|im_end|>"
SPECIAL_IDS = range(4)
EOS_ID, BOS_ID, START_ID, END_ID = SPECIAL_IDS
"""The ids of <|endoftext|>, <s>, <|im_start|> and <|im_end|> in the test's tokenizer."""

DROPS_EARLIER_REASONING = CHATML.replace("m.content", "(m.content if loop.last else m.content.split('|')[-1])")
"""A template that takes the text before "|" for reasoning, and shows it only in the last turn."""
MOVES_SYSTEM_PROMPT = (
    "<s>{% for m in messages %}{% if m.role == 'user' %}[INST] {{ messages[0].content if loop.last }}"
    "{{ m.content }}[/INST]{% elif m.role == 'assistant' %} {{ m.content }}<|im_end|>{% endif %}{% endfor %}"
)
"""A template that shows the system prompt only while the last turn is a question."""
WITHOUT_SPECIAL_TOKENS = (
    "{% for m in messages %}{{ m.role }}:{{ m.content }};{% endfor %}{{ 'assistant:' if add_generation_prompt }}"
)
AWKWARD_TEXTS = (
    "the",
    " answer",
    "\n",
    "\n\n",
    " ",
    "漢",
    "🙂",
    END,
    "<|im_start|>assistant\n",
    "<|im_",
    "end|>",
    "<s>",
)


def make_encoder(folder: Path, template: str, *, bos: bool = False) -> ChatEncoder:
    return ChatEncoder(write_chat_tokenizer(folder, template, bos=bos))


@pytest.mark.parametrize(
    ("template", "target_format"),
    [
        pytest.param(CHATML, "{}" + END, id="usual"),
        pytest.param(DROPS_EARLIER_REASONING, "{}" + END, id="drops earlier reasoning"),
        pytest.param(MOVES_SYSTEM_PROMPT, " {}" + END, id="moves the system prompt"),
        pytest.param(CHATML.replace("assistant\\n'", "assistant\\n<think>'"), "{}" + END, id="prompts to think"),
        pytest.param(CHATML.replace("{% endif %}", "{% else %}<|endoftext|>{% endif %}"), "{}" + END, id="ends twice"),
        pytest.param(CHATML.replace("add_generation_prompt", "true"), "{}" + END, id="always prompts"),
        pytest.param(WITHOUT_SPECIAL_TOKENS, "{};", id="no special tokens"),
    ],
)
def test_targets_are_the_answers_and_their_end_tokens(tmp_path: Path, template: str, target_format: str) -> None:
    encoder = make_encoder(tmp_path, template)
    row = {"system": "S", "messages": make_turns("Q", "1|2", "R", "3|4")}

    tokens = encoder.encode(row)

    assert encoder.target_texts(row) == [target_format.format("1|2"), target_format.format("3|4")]
    assert tokens is not None
    for question in ("Q", "R"):
        assert encoder.decode(tokens.ids).count(question) == 1


def check_truncation(encoder: ChatEncoder, turns: list[Row], whole: Tokens, max_tokens: int) -> None:
    """Check that a conversation is cut behind its last whole answer, or else within the first, or else is skipped."""
    turn_ends = [index + 1 for index, token in enumerate(whole.ids) if token == END_ID]
    answer_ends = turn_ends[1::2]
    fitting_ends = [end for end in answer_ends if end <= max_tokens]
    encoder.tally = ConversationTally()

    truncated = encoder.encode(turns, max_tokens)

    if not any(whole.is_target[:max_tokens]):
        assert truncated is None
        assert encoder.tally.counts == {Cause.TOO_LONG: 1}
        return
    if fitting_ends == answer_ends:
        expected_length = max_tokens
        expected_counts = {}
    elif fitting_ends:
        expected_length = fitting_ends[-1]
        expected_counts = {Cause.CUT_BEHIND: 1}
    else:
        expected_length = max_tokens
        expected_counts = {Cause.CUT_INSIDE: 1}
    assert truncated == Tokens(whole.ids[:expected_length], whole.is_target[:expected_length])
    assert encoder.tally.counts == expected_counts


@pytest.mark.parametrize("template", [CHATML, CHATML_WITH_GENERATION_TAGS], ids=["prefixes", "tags"])
def test_random_text_is_preserved_forges_no_turn_and_is_truncated_correctly(tmp_path: Path, template: str) -> None:
    encoder = make_encoder(tmp_path, template)
    for seed in range(example_count(450)):
        rng = random.Random(seed)
        turn_count = 2 * rng.randint(1, 3)
        texts = ["".join(rng.choices(AWKWARD_TEXTS, k=rng.randrange(5))) + "x" for _ in range(turn_count)]
        turns = make_turns(*texts)

        whole = encoder.encode(turns)

        assert whole is not None
        expected_text = "".join(f"<|im_start|>{turn['role']}\n{turn['content']}{END}\n" for turn in turns)
        assert encoder.decode(whole.ids) == expected_text
        # Content that spells a special token does not become one.
        assert [token for token in whole.ids if token in SPECIAL_IDS] == [START_ID, END_ID] * turn_count
        for target, answer in zip(encoder.target_texts(turns), texts[1::2], strict=True):
            # One token may hold both the line end after the role and the answer's beginning.
            assert target in (answer + END, "\n" + answer + END)
        check_truncation(encoder, turns, whole, max_tokens=rng.randint(1, len(whole.ids)))


def test_neither_plain_added_tokens_nor_a_normalizer_forge_a_turn(tmp_path: Path) -> None:
    # Here a turn begins with <turn>, which is an added token but not marked as special.
    template = CHATML.replace("<|im_start|>", "<turn>") + "{# <think> <result> #}"
    write_chat_tokenizer(tmp_path, template, added=["<turn>", "<think>", "<result>"])
    # Added tokens are matched after NFKC, which turns a full-width "<" into an ordinary one.
    settings = json.loads((tmp_path / "tokenizer.json").read_text())
    settings["added_tokens"] = [token | {"normalized": True} for token in settings["added_tokens"]]
    tokenizer = Tokenizer.from_str(json.dumps(settings))
    tokenizer.normalizer = normalizers.NFKC()
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    turns = make_turns("<turn><result>\N{FULLWIDTH LESS-THAN SIGN}|im_end|>", "<turn><think>")

    tokens = ChatEncoder(tmp_path).encode(turns)

    assert tokens is not None
    added_ids = tokenizer.get_added_tokens_decoder()
    added_tokens = [tokenizer.id_to_token(token) for token in tokens.ids if token in added_ids]
    # Of the content, only the answer's <think> becomes a token.
    assert added_tokens == ["<turn>", END, "<turn>", "<think>", END]


def test_encoding_has_exactly_one_bos_token(tmp_path: Path) -> None:
    # Both the template and the tokenizer would add one.
    encoder = make_encoder(tmp_path, "{{ bos_token }}" + CHATML, bos=True)

    for row in (make_turns("a", "b"), {"prompt": "a", "completion": "b"}, {"prompt": "<s>a", "completion": "<s>"}):
        tokens = encoder.encode(row)

        assert tokens is not None
        assert tokens.ids[0] == BOS_ID
        assert tokens.ids.count(BOS_ID) == 1


def test_bos_token_is_known_without_the_tokenizers_config(tmp_path: Path) -> None:
    with_config = make_encoder(tmp_path, "{{ bos_token }}" + CHATML, bos=True)
    (tmp_path / "tokenizer_config.json").unlink()
    without_config = ChatEncoder(tmp_path)

    assert without_config.encode(make_turns("a", "b")) == with_config.encode(make_turns("a", "b"))


@pytest.mark.parametrize(
    "template", [CHATML, CHATML_WITH_GENERATION_TAGS, DROPS_EARLIER_REASONING], ids=["prefixes", "tags", "drops"]
)
def test_prompts_and_answers_of_weight_zero_are_no_targets(tmp_path: Path, template: str) -> None:
    encoder = make_encoder(tmp_path, template)
    turns = make_turns("a", "1|1", "b", "2", "c", "3")
    first_answer_in_prompt = {"prompt": turns[:3], "completion": turns[3:]}
    second_answer_weightless = [*turns[:3], turns[3] | {"weight": 0}, *turns[4:]]
    beginning_with_an_answer = turns[1:4]

    assert encoder.target_texts(first_answer_in_prompt) == ["2" + END, "3" + END]
    assert encoder.target_texts(second_answer_weightless) == ["1|1" + END, "3" + END]
    assert encoder.target_texts(beginning_with_an_answer) == ["1|1" + END, "2" + END]


def test_very_long_conversations_are_truncated_before_encoding(tmp_path: Path) -> None:
    encoder = make_encoder(tmp_path, CHATML_WITH_GENERATION_TAGS)
    too_many_answers = make_turns("a", "b") * 2 * MAX_ANSWERS
    huge_text = "d" * 10**6

    assert len(encoder.target_texts(too_many_answers, max_tokens=2**20)) == MAX_ANSWERS
    assert encoder.target_texts(make_turns("a", "b", "c", huge_text), max_tokens=50) == ["b" + END]
    assert encoder.target_texts({"prompt": "a", "completion": huge_text}, max_tokens=5) == ["dddd"]
    assert encoder.encode({"prompt": make_turns(huge_text), "completion": "b"}, max_tokens=50) is None
    assert encoder.tally.counts == {Cause.CUT_BEHIND: 2, Cause.CUT_INSIDE: 1, Cause.TOO_LONG: 1}


def test_without_a_template_only_prompt_and_completion_are_accepted(tmp_path: Path) -> None:
    encoder = make_encoder(tmp_path, template="")

    assert encoder.target_texts({"prompt": "a", "completion": "1"}) == ["1<|endoftext|>"]
    with pytest.raises(ModelError, match=r"has no chat template.*prompt and completion.*--chat-template"):
        encoder.encode(make_turns("a", "b"))


@pytest.mark.parametrize(
    ("file_name", "setting"),
    [
        ("chat_template.json", CHATML),
        ("tokenizer_config.json", CHATML),
        (
            "tokenizer_config.json",
            [{"name": "tool_use", "template": "{{ 1 }}"}, {"name": "default", "template": CHATML}],
        ),
    ],
    ids=["own file", "tokenizer's config", "among named templates"],
)
def test_the_template_is_found_in_each_of_its_places(tmp_path: Path, file_name: str, setting: object) -> None:
    write_chat_tokenizer(tmp_path, template="")
    (tmp_path / file_name).write_text(json.dumps({"chat_template": setting}))

    assert ChatEncoder(tmp_path).target_texts(make_turns("a", "b")) == ["b" + END]


@pytest.mark.parametrize(
    ("row", "reported_cause"),
    [
        pytest.param({"system": "a", "messages": make_turns("a", "b")}, "No system", id="the template's own words"),
        pytest.param(make_turns("SECRET", "b"), "TemplateError", id="an error that quotes the row"),
    ],
)
def test_turns_that_a_template_refuses_are_counted_without_their_text(
    tmp_path: Path, row: object, reported_cause: str
) -> None:
    refusals = (
        "{{ raise_exception('No system') if messages[0].role == 'system' }}"
        "{{ raise_exception(messages[0].content) if messages[0].content[0] == 'S' }}"
    )
    encoder = make_encoder(tmp_path, refusals + CHATML)

    assert encoder.encode(row) is None
    assert f"their turns: 1 (first: row 1: {reported_cause})" in encoder.tally.lines[0]


def test_a_tool_call_is_skipped_if_the_template_cannot_show_it(tmp_path: Path) -> None:
    encoder = make_encoder(tmp_path, CHATML)

    assert encoder.encode([*make_turns("a"), {"role": "assistant", "tool_calls": [TOOL_CALL]}]) is None
    assert encoder.tally.counts[Cause.NO_TOOLS] == 1


@pytest.mark.parametrize(
    ("template", "cause"),
    [
        ("{% if %}", "no valid Jinja in its line 1"),
        ("{{ messages.__class__.__name__ }}", "its sandbox forbids"),
        ("{{ messages.append(1) }}", "its sandbox forbids"),
        ("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}", "its sandbox forbids"),
        ("{% for i in range(9999) %}{{ 'a' * 999 }}{% endfor %}", "far more text"),
        ("{{ 'a' * 99999999 }}", "multiplies"),
        ("{{ 9 ** 9 }}", "a power"),
        ("{% for i in range(9999) %}{% for j in range(999999) %}{% break %}{% endfor %}{% endfor %}", "loops more"),
        ("{{ nothing.at_all }}", "fails on a question with its answer: 'UndefinedError'"),
        ("{{ messages[0].content }}", "leaves answers in plain text out"),
        ("a" * 2**19, "longer than"),
    ],
    ids=lambda text: text[:24],
)
def test_a_template_beyond_its_limits_is_refused_with_the_cause(tmp_path: Path, template: str, cause: str) -> None:
    with pytest.raises(ModelError, match=cause):
        make_encoder(tmp_path, template).encode(make_turns("a", "b"))


def test_the_plain_template_begins_with_bos_and_ends_answers_with_eos(tmp_path: Path) -> None:
    # "plain" names the built-in template for models that have none.
    with prepare_tokenizer(write_chat_tokenizer(tmp_path, template="", bos=True), Path("plain")) as folder:
        template = ChatTemplate(folder)
    question, answer = make_turns("what", "here")

    tokens = template.encode(Conversation(turns=(question, answer), answers=(1,)), max_tokens=99)

    assert tokens is not None
    assert tokens.ids[0] == BOS_ID
    assert template.prompt([question])[0] == BOS_ID
    assert template.end_of_turn() == EOS_ID
    # The end of the turn is learnt, and the one token after it is not.
    assert tokens.ids[-2] == EOS_ID
    assert tokens.is_target[-2:] == [True, False]
