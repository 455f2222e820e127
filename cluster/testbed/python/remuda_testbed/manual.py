"""Extracts code from the manual, so that tests can run its commands unchanged."""

import re
import textwrap
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[4]
# Blocks and headings are matched together, because a comment in a block looks like a heading.
BLOCK_OR_HEADING = re.compile(r"^ *```(?P<language>\w*)\n(?P<code>(?s:.*?))^ *```$|^(?P<level>#+) .*", re.MULTILINE)


def read_page(path: str) -> str:
    """Return the text of the page at `path` in the `docs` directory."""
    return (REPOSITORY / "docs" / path).read_text()


def code_blocks(page: str, heading: str, language: str = "sh") -> list[str]:
    """Return the blocks under a heading such as "## Upgrade", including its subsections. Fail if there are none."""
    _, found, rest = page.partition(f"\n{heading}\n")
    assert found, f"there is no section {heading!r}"

    blocks = []
    for match in BLOCK_OR_HEADING.finditer(rest):
        if match["level"] and len(match["level"]) <= heading.index(" "):
            break
        if match["language"] == language:
            blocks.append(textwrap.dedent(match["code"]))
    assert blocks, f"the section {heading!r} has no {language} block"
    return blocks
