"""Tests that a copy arrives intact and changes nothing outside its target."""

import io
import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from remuda._files import Receiver, Report, Sender
from remuda.agent.v1 import copy_pb2


def copy(source, target):
    """Copy locally, by passing the sender's stream straight to a receiver."""
    stream, report = io.BytesIO(), Report()
    Sender(stream.write, report).send(str(source))
    stream.seek(0)
    Receiver(str(target), lambda: stream.read(1000), report).receive()
    report.check()


def order_of_times(directory):
    files = [path for path in directory.rglob("*") if path.is_file() and not path.is_symlink()]
    times = {path.relative_to(directory): path.stat().st_mtime_ns for path in files}
    return {path: sorted(set(times.values())).index(time) for path, time in times.items()}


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
    for directory in tmp_path.rglob("deep"):
        directory.chmod(0o755)


@pytest.mark.parametrize("target", ["./tool", "sub/", "sub/.", "a//b", "../x"])
def test_copy_preserves_the_text_of_a_symlink(target, tmp_path):
    (tmp_path / "source").mkdir()
    (tmp_path / "source/link").symlink_to(target)
    copy(tmp_path / "source", tmp_path / "copy")
    assert os.readlink(tmp_path / "copy/link") == target  # noqa: PTH115


def test_directory_copy_preserves_order_holes_and_hard_links(source, tmp_path):
    os.utime(source / "holes", (1, 1))
    (tmp_path / "built").touch()
    copy(source, tmp_path / "new")
    assert order_of_times(tmp_path / "new") == order_of_times(source)
    assert (tmp_path / "new/holes").stat().st_mtime_ns > (tmp_path / "built").stat().st_mtime_ns
    (tmp_path / "there").mkdir()
    copy(source, tmp_path / "there")
    copy(source, tmp_path / "there")
    copy(f"{source}/.", tmp_path / "there")
    there = tmp_path / "there"
    assert order_of_times(there / "source") == order_of_times(source)
    assert (there / "holes").stat().st_blocks < 1000
    with (there / "holes").open("rb") as file:
        file.seek(1 << 30)
        assert (file.read(7), file.seek(0, os.SEEK_END)) == (b"middle\0", 1 << 31)
    assert (there / "deep/a").stat().st_ino == (there / "deep/same").stat().st_ino
    assert not list(tmp_path.rglob(".remuda-*"))


def test_trailing_slash_creates_a_directory(tmp_path):
    for name in ("a.xml", "b.xml"):
        (tmp_path / name).write_text(name)
        copy(tmp_path / name, f"{tmp_path}/reports/")
    assert sorted(path.name for path in (tmp_path / "reports").iterdir()) == ["a.xml", "b.xml"]


@pytest.mark.parametrize("file", ["/proc/version", "/sys/devices/system/cpu/possible"])
def test_proc_and_sys_files_are_copied_despite_their_wrong_size(file, tmp_path, caplog):
    copy(file, tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == Path(file).read_bytes()
    assert not caplog.records


def test_copy_writes_through_a_symlink_or_pipe_at_the_target(tmp_path):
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


def test_copy_does_not_follow_a_symlink_out_of_the_target(tmp_path):
    for directory in ("out", "outside", "first", "second/x"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "first/x").symlink_to(tmp_path / "outside")
    (tmp_path / "second/x/key").write_text("mine")
    copy(f"{tmp_path}/first/.", tmp_path / "out")
    with pytest.raises(OSError, match="is a link to"):
        copy(f"{tmp_path}/second/.", tmp_path / "out")
    assert list((tmp_path / "outside").iterdir()) == []


@pytest.mark.parametrize("target", ["..", "../", "inner/../..", "exit/.", "exit/out/.."])
def test_the_whole_target_of_a_symlink_is_resolved(target, tmp_path):
    for directory in ("first/inner", "second/up", "out"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "first/exit").symlink_to(tmp_path)
    (tmp_path / "first/up").symlink_to(target)
    (tmp_path / "second/up/notes").write_text("theirs")
    (tmp_path / "notes").write_text("mine")
    copy(f"{tmp_path}/first/.", tmp_path / "out")
    with pytest.raises(OSError, match="is a link to"):
        copy(f"{tmp_path}/second/.", tmp_path / "out")
    assert (tmp_path / "notes").read_text() == "mine"


def receive_entries(entries, target):
    """Receive a hand-made stream. Each entry is (name, kind, link target). None or "cut" ends the last open entry."""
    stream, report = io.BytesIO(), Report()
    sender = Sender(stream.write, report)
    for entry in entries:
        if entry in (None, "cut"):
            sender._end(cut=entry == "cut")
        else:
            name, kind, link = entry
            file = copy_pb2.CopiedFile(name=name, kind=kind, mode=0o777, target=os.fsencode(link))
            sender._add(copy_pb2.CopyPart(begin=file))
    sender._add(copy_pb2.CopyPart(done=copy_pb2.CopyDone()))
    sender._flush()
    stream.seek(0)
    Receiver(str(target), stream.read, report).receive()
    report.check()


@pytest.mark.parametrize("case", ["file inside a link", "name used twice", "unnamed link"])
def test_a_malformed_stream_changes_nothing_outside_the_destination(case, tmp_path):
    outside = tmp_path / "outside"
    outside.mkdir(0o700)
    (tmp_path / "real").mkdir()
    (tmp_path / "out").symlink_to("real")
    directory = (b"d", copy_pb2.FILE_KIND_FOLDER, "")
    link = (b"x", copy_pb2.FILE_KIND_LINK, outside)
    file = (b"new", copy_pb2.FILE_KIND_FILE, "")
    entries = {
        "file inside a link": [link, file, None, None],
        "name used twice": [directory, link, None, (b"x", copy_pb2.FILE_KIND_PIPE, ""), None, None],
        "unnamed link": [(b"", copy_pb2.FILE_KIND_LINK, outside), None, file, None],
    }
    with pytest.raises(OSError, match=r"not a directory|File exists|cannot replace a directory with a file"):
        receive_entries(entries[case], tmp_path / "out")
    assert (list(outside.iterdir()), outside.stat().st_mode & 0o777) == ([], 0o700)


@pytest.mark.parametrize("case", ["hard link over a symlink", "symlink after a cut file", "symlink after a cut pipe"])
def test_a_name_that_is_used_twice_does_not_change_the_target_of_a_symlink(case, tmp_path):
    outside = tmp_path / "outside"
    outside.write_text("mine")
    os.utime(outside, (1, 1))
    link = (b"x", copy_pb2.FILE_KIND_LINK, outside)
    file = (b"x", copy_pb2.FILE_KIND_FILE, "")
    first, same = (b"first", copy_pb2.FILE_KIND_FILE, ""), (b"x", copy_pb2.FILE_KIND_SAME, "first")
    entries = {
        "hard link over a symlink": [first, None, link, None, same, None],
        "symlink after a cut file": [file, "cut", link, None],
        "symlink after a cut pipe": [file, None, (b"x", copy_pb2.FILE_KIND_PIPE, ""), "cut", link, None],
    }
    with nullcontext() if case == "symlink after a cut file" else pytest.raises(OSError, match="File exists"):
        receive_entries([(b"d", copy_pb2.FILE_KIND_FOLDER, ""), *entries[case], None], tmp_path / "out")
    assert (outside.read_text(), outside.stat().st_mtime) == ("mine", 1)


def test_truncated_stream_changes_nothing(source, tmp_path):
    stream = io.BytesIO()
    Sender(stream.write, Report()).send(str(source))
    whole = stream.getvalue()
    for length in (0, 1, 100, len(whole) - 1):
        cut = io.BytesIO(whole[:length])
        with pytest.raises(EOFError):
            Receiver(str(tmp_path / "new"), lambda cut=cut: cut.read(100), Report()).receive()
    assert [path.name for path in tmp_path.iterdir()] == ["source"]
