"""examples/search with a real model. `make test-all ONLY=search` downloads the model, and runs this file."""

import re
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cluster import REPOSITORY, eventually
from tests.system.docs.reader import Reader

DOWNLOADS = REPOSITORY / ".tools/search"


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with closing(Reader(tmp_path, wait_s=180)) as reader:
        reader.enter_checkout()
        shutil.copytree(DOWNLOADS / "model", reader.directory / "examples/search/model", dirs_exist_ok=True)
        reader.env |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(DOWNLOADS / "wheels")}
        yield reader


def test_the_tutorial_works(reader: Reader):
    reader.follow(REPOSITORY / "docs/start/search-index.md")


def test_the_example_has_fewer_than_80_lines():
    assert len((REPOSITORY / "examples/search/search.py").read_text().splitlines()) < 80


def test_no_finished_step_runs_twice(reader: Reader, tmp_path: Path):
    """Each task appends its idempotency key or its texts to a ledger, which does not depend on tiflow."""
    ledger = tmp_path / "ledger"
    ledger.touch()
    program = reader.directory / "examples/search/search.py"
    record = f"    with open({str(ledger)!r}, 'a') as ledger: print('\\2', tiflow.current().key, file=ledger)\n"
    fixed = re.sub(r"(def (fetch|publish)\(.*\n)", rf"\1{record}", program.read_text())
    # The first attempt to embed the install page hangs, so the workflow is certain to be running during the kills.
    gate = tmp_path / "gate"
    hang = f"'# Install' in ''.join(texts) and not os.path.exists({str(gate)!r})"
    texts = f"    with open({str(ledger)!r}, 'a') as file: file.writelines(f'embed {{t!a}}\\n' for t in texts)\n"
    first_line = "    tokenizer, model = load_model()\n"
    fixed = fixed.replace(first_line, f"    while {hang}: os.system('sleep 0.1')\n{texts}{first_line}")
    program.write_text(fixed.replace("np.repeat", "np.repaet"))

    def runs() -> Counter[str]:
        return Counter(ledger.read_text().splitlines())

    def finished_steps() -> int:
        _, table = reader.run("tiflow job get index --steps-from 1 --steps-state succeeded")
        return len(re.findall(r"^ *\d+ +call ", table, re.MULTILINE))

    reader.type("python -m http.server 8000 --bind 127.0.0.1 --directory docs", "Serving HTTP ...")
    reader.type("tiflow dev --masters 3 --executors 2 --slots 2")
    reader.type("cd examples/search && tiflow deploy")
    reader.type("tiflow job run -d --id index search/build_index http://127.0.0.1:8000/index.md $PWD/index.npz")
    eventually(lambda: finished_steps() >= 20, within_s=180, every_s=0.5)
    reader.kill("the leader")
    reader.kill("e0")
    gate.touch()
    reader.type("tiflow job get index", "waiting: ... signal approve ...")
    before_retry = runs()
    reader.type("tiflow job signal index approve")
    reader.type("tiflow job wait index", "... failed ... repaet ...")
    program.write_text(fixed)
    reader.type("tiflow deploy && tiflow job retry index && tiflow job wait index")

    pages = set(re.findall(r"\]\((\S+\.md)\)", (REPOSITORY / "docs/index.md").read_text()))
    sections = [one for page in pages for one in (REPOSITORY / "docs" / page).read_text().split("\n## ")]
    assert len(before_retry) == 1 + len(pages) + len(set(sections))
    repeats = before_retry.total() - (1 + len(pages) + len(sections))
    assert repeats <= 2 * 32, "only the batches in the two slots of e0 were interrupted"
    assert [line.split()[0] for line in (runs() - before_retry).elements()] == ["publish", "publish"]
    reader.type('tiflow job run search/ask $PWD/index.npz "Background tasks in Django"', '".../guides/django.md"')
