"""Times the `tokenizers` library alone, on rows that are in memory: `python -m ... TOKENIZER ROWS METHOD`."""

import json
import sys
import time
from pathlib import Path

from tokenizers import Tokenizer

_ROWS_A_BATCH = 1000
"""The default of `datasets.map`."""

if __name__ == "__main__":
    encode = getattr(Tokenizer.from_file(sys.argv[1]), sys.argv[3])
    rows = [json.loads(line)["text"] for line in Path(sys.argv[2]).read_bytes().splitlines()]
    began_s = time.perf_counter()
    began_cpu_s = time.process_time()
    for start in range(0, len(rows), _ROWS_A_BATCH):
        encode(rows[start : start + _ROWS_A_BATCH], add_special_tokens=False)
    print(json.dumps({"wall_s": time.perf_counter() - began_s, "cpu_s": time.process_time() - began_cpu_s}))
