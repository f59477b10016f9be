"""Sample evaluation tasks."""

from pathlib import Path

SECRET = "the ministry's secret"
WORDS = ("river", "stone", "old thread", "loom", "the river holds", "weaves")
EXAM_ROWS = [
    {"question": f"{SECRET} {n}", "choices": [WORDS[n], WORDS[n - 1], WORDS[n - 2]], "answer": n % 3} for n in range(6)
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


def write_quiz_task(exam: Path, more: str = "") -> Path:
    path = exam.with_name("quiz.yaml")
    path.write_text(QUIZ_YAML + more)
    return path
