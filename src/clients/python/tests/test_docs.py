"""The Python examples of the documentation."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
EXAMPLES = [
    pytest.param(example, id=f"{page}-{number}")
    for page in ("README.md", "docs/guides/python.md")
    for number, example in enumerate(
        re.findall(r"^```python\n(.*?)^```", (ROOT / page).read_text(), re.DOTALL | re.MULTILINE)
    )
]


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("example", EXAMPLES)
def test_example(example, pytester):
    if "def test_" in example:
        pytester.makepyfile(example)
        pytester.runpytest_subprocess().assert_outcomes(passed=1)
    else:
        done = subprocess.run([sys.executable, "-c", example], capture_output=True, text=True, timeout=60, check=True)
        assert (bool(done.stdout), done.stderr) == (True, "")
