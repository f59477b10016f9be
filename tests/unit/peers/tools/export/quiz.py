"""A multiple-choice exam of six questions, and a task for lm-evaluation-harness, named "quiz", that asks them."""

from pathlib import Path

SECRET = "the ministry's secret"
"""Every question contains this, so that tests can check that no message quotes one."""
_CHOICES = ("river", "stone", "old thread", "loom", "the river holds", "weaves")
EXAM_ROWS = [
    {"question": f"{SECRET} {n}", "choices": [_CHOICES[n], _CHOICES[n - 1], _CHOICES[n - 2]], "answer": n % 3}
    for n in range(len(_CHOICES))
]
QUIZ_YAML = """task: quiz
dataset_path: json
dataset_kwargs: {data_files: {test: "exam.*l"}}
test_split: test
output_type: multiple_choice
doc_to_text: "{{question}}"
doc_to_choice: choices
doc_to_target: answer
"""


def write_quiz_task(exam: Path, overrides: str = "") -> Path:
    """Write `quiz.yaml` beside the file `exam.jsonl`, and return it. `overrides` is YAML that adds or replaces keys."""
    path = exam.with_name("quiz.yaml")
    path.write_text(QUIZ_YAML + overrides)
    return path
