"""The examples of the manual run, as one program."""

import pathlib
import re

PAGE = pathlib.Path(__file__).parents[2] / "docs/connect/python.md"


def test_the_examples_run(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    blocks = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), flags=re.MULTILINE | re.DOTALL)
    assert len(blocks) >= 4
    variables: dict[str, object] = {}
    for number, block in enumerate(blocks, 1):
        exec(compile(block, f"example {number} of {PAGE.name}", "exec"), variables)  # noqa: S102
