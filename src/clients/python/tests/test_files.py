"""What is read on one side is in its place on the other, and nothing else has changed."""

import io
import os
from pathlib import Path

import pytest

from remuda._files import Receiver, Report, Sender


def copy(source, target):
    """Copy without a worker between the two."""
    stream, report = io.BytesIO(), Report()
    Sender(stream.write, report).send(str(source))
    stream.seek(0)
    Receiver(str(target), lambda: stream.read(1000), report).receive()
    report.check()


def listed(folder):
    return {str(path.relative_to(folder)): path.lstat().st_mtime_ns for path in folder.rglob("*")}


@pytest.fixture
def source(tmp_path):
    source = tmp_path / "source"
    (source / "deep").mkdir(parents=True)
    (source / os.fsdecode(b"caf\xe9")).write_bytes(b"latin")
    (source / "deep/a").write_bytes(b"a" * 3000)
    (source / "deep/same").hardlink_to(source / "deep/a")
    (source / "deep/link").symlink_to("a")
    os.mkfifo(source / "pipe")
    with (source / "holes").open("wb") as file:
        file.truncate(1 << 31)
        file.seek(1 << 30)
        file.write(b"middle")
    (source / "deep").chmod(0o555)
    yield source
    for folder in tmp_path.rglob("deep"):
        folder.chmod(0o755)


def test_a_folder_arrives_as_it_was(source, tmp_path):
    copy(source, tmp_path / "new")
    assert listed(tmp_path / "new") == listed(source)
    (tmp_path / "there").mkdir()
    copy(source, tmp_path / "there")
    copy(source, tmp_path / "there")
    copy(f"{source}/.", tmp_path / "there")
    there = tmp_path / "there"
    assert listed(there / "source") == listed(source)
    assert (there / "holes").stat().st_blocks < 1000
    assert (there / "deep/a").stat().st_ino == (there / "deep/same").stat().st_ino
    assert not list(tmp_path.rglob(".remuda-*"))


def test_a_slash_at_the_end_means_a_folder(tmp_path):
    for name in ("a.xml", "b.xml"):
        (tmp_path / name).write_text(name)
        copy(tmp_path / name, f"{tmp_path}/reports/")
    assert sorted(path.name for path in (tmp_path / "reports").iterdir()) == ["a.xml", "b.xml"]


@pytest.mark.parametrize("file", ["/proc/version", "/sys/devices/system/cpu/possible"])
def test_a_file_of_the_kernel_has_more_or_less_than_its_size_says(file, tmp_path, caplog):
    copy(file, tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == Path(file).read_bytes()
    assert not caplog.records


def test_links_and_pipes_are_written_through(tmp_path):
    (tmp_path / "new").write_text("new")
    (tmp_path / "old").write_text("old")
    (tmp_path / "link").symlink_to("old")
    copy(tmp_path / "new", tmp_path / "link")
    assert ((tmp_path / "link").is_symlink(), (tmp_path / "old").read_text()) == (True, "new")
    reader, writer = os.pipe()
    (tmp_path / "stdout").symlink_to(f"/proc/self/fd/{writer}")
    copy(tmp_path / "new", tmp_path / "stdout")
    assert os.read(reader, 100) == b"new"
    os.close(reader)
    os.close(writer)


def test_no_link_leads_out_of_the_folder_that_was_named(tmp_path):
    for folder in ("out", "outside", "first", "second/x"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "first/x").symlink_to(tmp_path / "outside")
    (tmp_path / "second/x/key").write_text("mine")
    copy(f"{tmp_path}/first/.", tmp_path / "out")
    with pytest.raises(OSError, match="is a link to"):
        copy(f"{tmp_path}/second/.", tmp_path / "out")
    assert list((tmp_path / "outside").iterdir()) == []


def test_a_copy_that_is_cut_changes_nothing(source, tmp_path):
    stream = io.BytesIO()
    Sender(stream.write, Report()).send(str(source))
    whole = stream.getvalue()
    for length in (0, 1, 100, len(whole) - 1):
        cut = io.BytesIO(whole[:length])
        with pytest.raises(EOFError):
            Receiver(str(tmp_path / "new"), lambda cut=cut: cut.read(100), Report()).receive()
    assert [path.name for path in tmp_path.iterdir()] == ["source"]
