# gradkv launch -n 1 --max-workers 8 --host 127.0.0.1 --checkpoint-dir saved -- python train.py
from pathlib import Path

from tests.scripts.test_examples import write_language_model

Path("book.txt").write_text(" ".join(f"{number} is followed by {number + 1}." for number in range(1200)))
Path("EleutherAI").mkdir()
write_language_model(Path("EleutherAI/pythia-14m"))  # a folder takes precedence over the Hub
