"""Lists well-known chat templates, each with a pattern that finds the assistant's answers in the text that it renders.

Only the tokens of answers, the *targets*, count in the loss. These patterns give the same targets as TRL, Hugging
Face's library for fine-tuning. `answers.py` finds the targets for all other templates.
"""

import hashlib
import re
from dataclasses import dataclass

Span = tuple[int, int]
"""The start and end of a range of characters."""


@dataclass(frozen=True)
class Convention:
    """The targets that TRL uses with a well-known chat template, so that a peer gets the same ones without TRL.

    TRL replaces each of these templates by a training template with generation tags. The tags enclose a little more
    than the answer, such as the line end after it. Our pattern finds the same characters, which is safe because control
    tokens in user text are escaped. For the other templates that TRL replaces, rendering prefixes gives its targets.

    All releases in a run must train alike, so the conventions stay those of TRL 1.16. See `test_chat_trl.py`.
    """

    pattern: str
    """A regular expression that matches the targets of one of the assistant's turns."""
    keeps_reasoning: bool = False
    """Whether each answer appears as it does when it is the last turn, that is, with its reasoning."""
    reasoning_end: str = ""
    """The string that ends the reasoning, if the template would drop everything before it from every answer."""

    def spans(self, text: str) -> list[Span]:
        """Return the range of each answer in a rendered conversation."""
        return [match.span() for match in re.finditer(self.pattern, text, re.DOTALL)]


_CHATML = Convention(r"(?<=<\|im_start\|>assistant\n).*?<\|im_end\|>\n")
_CHATML_WITH_REASONING = Convention(_CHATML.pattern, keeps_reasoning=True)
_QWEN2 = Convention(r"(?<=<\|im_start\|>assistant).*?<\|im_end\|>\n")
_GEMMA = Convention(r"(?<=<start_of_turn>model\n).*?<end_of_turn>\n")
_DIFFUSION_GEMMA = Convention(r"(?<=<\|turn>model\n).*?(?:<turn\|>\n|(?=<\|tool_response>))")
_PHI = Convention(r"(?<=<\|assistant\|>\n).*?<\|end\|>\n(?:<[^<>]+>\Z)?")
_DEEPSEEK = Convention(
    r"<\uff5c(?:Assistant|tool\u2581outputs\u2581end)\uff5c>.*?"
    r"(?:<\uff5cend\u2581of\u2581sentence\uff5c>|(?=<\uff5ctool\u2581outputs\u2581begin\uff5c>)|\Z)"
)
_DEEPSEEK_R1 = Convention(_DEEPSEEK.pattern, reasoning_end="</think>")
_GLM = Convention(r"(?<=<\|assistant\|>).*?<\|(?:user|observation)\|>")
_GPT_OSS = Convention(
    r"(?:<\|start\|>assistant<\|channel\|>analysis.*?<\|end\|>)?<\|start\|>assistant.*?<\|(?:end|return|call)\|>"
)
_MUSE = Convention(r"<\|start\|>assistant.*?<\|eot\|>")
_BY_DIGEST = {
    "cef187400d62a595": _CHATML,  # lfm2
    "5504d163d879bfb6": _CHATML,  # lfm2_v2
    "a0bc6f6fc7a29a80": _CHATML,  # qwen2_5_vl
    "64f85b198065d0fb": _CHATML,  # qwen3_instruct_2507
    "3636d0f0bd6bef02": _CHATML,  # qwen3_vl
    "ab7813c3abdd9cb6": _CHATML,  # nemotron_3_nano
    "575fb74f54ed264d": _CHATML,  # nemotron_3_super
    "82753bef5cedc493": _CHATML,  # nemotron_3_ultra
    "58933db77d3099b4": _CHATML,  # nemotron_3_5_lightning
    "a55ee1b1660128b7": _CHATML_WITH_REASONING,  # qwen3
    "273d8e0e683b8850": _CHATML_WITH_REASONING,  # qwen3_5_nothink
    "a4aee8afcf2e0711": _CHATML_WITH_REASONING,  # qwen3_5_think
    "e84f32a23fdda276": _CHATML_WITH_REASONING,  # qwen3_6
    "c3cf9e34abf4f9e3": _CHATML_WITH_REASONING,  # qwen3_8
    "cd8e9439f0570856": _QWEN2,  # qwen2_5
    "ecd6ae513fe103f0": _GEMMA,  # gemma
    "7de1c58e208eda46": _GEMMA,  # gemma3
    "9aeb7eac68ad87bb": _DIFFUSION_GEMMA,  # diffusion_gemma
    "dcaee66df77bfbb7": _PHI,  # phi3
    "78d976a442bcde2f": _PHI,  # phi3_5
    "563b1ce7d61d50a9": _DEEPSEEK,  # deepseekv3
    "56a1447ad31926fd": _DEEPSEEK_R1,  # deepseek_r1_distill
    "44f815868bf02fa4": _GLM,  # glm4moe
    "a4c9919cbbd4acdd": _GPT_OSS,  # gptoss
    "cfc67e5f349f3769": _MUSE,  # muse_glimmer
}
"""The conventions by the first digits of the template's SHA-256. TRL, too, recognises only the exact text.

The comments give each template's name in TRL 1.16.
"""


def find_convention(template: str) -> Convention | None:
    """Return the convention for a template's source, or None if it is not a well-known one."""
    digest = hashlib.sha256(template.encode("utf-8", "replace")).hexdigest()
    return _BY_DIGEST.get(digest[:16])
