"""Files of a copy: one side reads them, the other puts them in their place.

`src/transfer` does the same on workers and for the command line, and says why it is done so. What goes between the two is
described in `copy.proto`.
"""

import errno
import os
import shutil
import stat
import tempfile
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path, PurePath
from typing import BinaryIO

from google.protobuf.timestamp_pb2 import Timestamp

from remuda._lease import log
from remuda.agent.v1 import copy_pb2

# Bytes that are written at once, which one call takes to a worker; of content in one part; and of a part that is read.
PIECE = 512 << 10
DATA = 250 << 10
PART = (1 << 20) + (64 << 10)
# The largest page of memory: the size that files in `/sys` claim.
PAGE = 64 << 10
# Of a number's bytes all but the last one have this bit.
MORE = 0x80
# Links that are followed one after another, as by the kernel.
LINKS = 40
SECOND = 10**9


class Report:
    """Takes note of files that were not copied."""

    def __init__(self) -> None:
        """Nothing has failed yet."""
        self._failures: list[str] = []

    def fail(self, path: Path, why: OSError | str) -> None:
        """One file is missing."""
        self._failures.append(f"{path}: {_words(why)}")

    def fail_as(self, words: str) -> None:
        """Several are, or the whole copy."""
        self._failures.append(words)

    def check(self) -> None:
        """Raise an error if any file is missing."""
        if self._failures:
            raise OSError("; ".join(self._failures))


def name_of(path: str) -> str:
    """Say what a copy is called in a folder that it comes into; nothing where only the content is meant."""
    name = path.rstrip("/").rpartition("/")[2]
    return "" if name in (".", "..") else name


class Sender:
    """Writes files into a stream."""

    def __init__(self, write: Callable[[bytes], None], report: Report) -> None:
        """Write with this function."""
        self._write = write
        self._report = report
        self._buffer = bytearray()
        self._sent: dict[tuple[int, int], bytes] = {}

    def send(self, source: str) -> None:
        """Send a file or folder, and the end of the copy."""
        path = Path(source)
        name = name_of(source.replace(os.sep, "/"))
        try:
            found = path.stat()
            if stat.S_ISDIR(found.st_mode):
                self._folder(path, name, found, b"")
            elif stat.S_ISREG(found.st_mode):
                self._file(path, name)
            else:
                self._stream(path, name)
        except FileNotFoundError:
            self._report.fail_as(f"no file or folder {source}")
        except OSError as failed:
            self._report.fail(path, failed)
        self._add(copy_pb2.CopyPart(done=copy_pb2.CopyDone()))
        self._flush()

    def _add(self, part: copy_pb2.CopyPart) -> None:
        data = part.SerializeToString()
        length = len(data)
        while length >= MORE:
            self._buffer.append(length % MORE | MORE)
            length >>= 7
        self._buffer.append(length)
        self._buffer += data
        if len(self._buffer) + DATA > PIECE:
            self._flush()

    def _flush(self) -> None:
        self._write(bytes(self._buffer))
        self._buffer.clear()

    def _begin(self, name: str, kind: copy_pb2.FileKind, found: os.stat_result, target: bytes = b"") -> None:
        seconds, nanos = divmod(found.st_mtime_ns, SECOND)
        file = copy_pb2.CopiedFile(
            name=os.fsencode(name),
            kind=kind,
            # With another owner the other bits would mean something else.
            mode=found.st_mode & 0o1777,
            modified=Timestamp(seconds=seconds, nanos=nanos),
            target=target,
        )
        self._add(copy_pb2.CopyPart(begin=file))

    def _end(self, size: int = 0, *, cut: bool = False) -> None:
        self._add(copy_pb2.CopyPart(end=copy_pb2.CopiedEnd(size=size, cut=cut)))

    def _folder(self, path: Path, name: str, found: os.stat_result, way: bytes) -> None:
        with os.scandir(path) as entries:
            self._begin(name, copy_pb2.FILE_KIND_FOLDER, found)
            for entry in entries:
                if _is_part(entry.name):
                    continue
                inner = way + b"/" * bool(way) + os.fsencode(entry.name)
                try:
                    self._entry(Path(entry.path), entry.name, entry.stat(follow_symlinks=False), inner)
                except FileNotFoundError:
                    log.warning("%s was removed during the copy", entry.path)
                except OSError as failed:
                    self._report.fail(Path(entry.path), failed)
        self._end()

    def _entry(self, path: Path, name: str, found: os.stat_result, way: bytes) -> None:
        kind = stat.S_IFMT(found.st_mode)
        if kind == stat.S_IFDIR:
            self._folder(path, name, found, way)
        elif kind == stat.S_IFLNK:
            target = os.fsencode(path.readlink())
            self._begin(name, copy_pb2.FILE_KIND_LINK, found, target)
            self._end()
        elif kind == stat.S_IFIFO:
            self._begin(name, copy_pb2.FILE_KIND_PIPE, found)
            self._end()
        elif kind != stat.S_IFREG:
            log.warning("%s was skipped because it is a socket or a device", path)
        elif found.st_nlink > 1 and (first := self._sent.get((found.st_dev, found.st_ino))):
            self._begin(name, copy_pb2.FILE_KIND_SAME, found, first)
            self._end()
        else:
            self._file(path, name)
            if found.st_nlink > 1:
                self._sent[found.st_dev, found.st_ino] = way

    def _file(self, path: Path, name: str) -> None:
        with path.open("rb", buffering=0) as file:
            found = os.fstat(file.fileno())
            self._begin(name, copy_pb2.FILE_KIND_FILE, found)
            if _is_generated(file.fileno(), found):
                self._all_of(path, file)
                return
            try:
                # One that grows is sent as long as it was.
                size = self._content(file, found)
            except OSError as failed:
                self._report.fail(path, failed)
                self._end(cut=True)
                return
            now = os.fstat(file.fileno())
            if (size, now.st_size, now.st_mtime_ns) != (found.st_size, found.st_size, found.st_mtime_ns):
                log.warning("%s changed while it was copied", path)
            self._end(size)

    def _content(self, file: BinaryIO, found: os.stat_result) -> int:
        for begin, end in _pieces(file.fileno(), found):
            at = begin
            while at < end:
                file.seek(at)
                data = file.read(min(end - at, DATA))
                if not data:
                    return at
                self._data(at, data)
                at += len(data)
        return found.st_size

    def _data(self, offset: int, data: bytes) -> None:
        self._add(copy_pb2.CopyPart(data=copy_pb2.CopiedData(offset=offset, data=data)))

    def _stream(self, path: Path, name: str) -> None:
        """Send what comes from a pipe."""
        with path.open("rb", buffering=0) as file:
            begin = copy_pb2.CopiedFile(name=os.fsencode(name), kind=copy_pb2.FILE_KIND_FILE, mode=0o644)
            self._add(copy_pb2.CopyPart(begin=begin))
            self._all_of(path, file)

    def _all_of(self, path: Path, file: BinaryIO) -> None:
        """Send the content of a file that has no size, and its end."""
        offset = 0
        try:
            while data := file.read(DATA):
                self._data(offset, data)
                offset += len(data)
        except OSError as failed:
            self._report.fail(path, failed)
            self._end(cut=True)
            return
        self._end(offset)


def _is_generated(file: int, found: os.stat_result) -> bool:
    """Whether the kernel makes a file's content as it is read, as in `/proc` and `/sys`, so that its size says nothing."""
    if not hasattr(os, "fstatvfs"):
        return False
    return found.st_blocks == 0 and found.st_size <= PAGE and os.fstatvfs(file).f_blocks == 0


def _pieces(file: int, found: os.stat_result) -> Iterator[tuple[int, int]]:
    """Say where a file has content, and where holes."""
    size, at = found.st_size, 0
    if not hasattr(os, "SEEK_DATA") or found.st_blocks * 512 >= size:
        yield 0, size
        return
    while at < size:
        try:
            begin = os.lseek(file, at, os.SEEK_DATA)
            end = min(os.lseek(file, begin, os.SEEK_HOLE), size)
        except OSError as failed:
            if failed.errno != errno.ENXIO:
                # The file system does not know.
                yield at, size
            return
        yield begin, end
        at = end


class Receiver:
    """Takes a stream apart into a folder of its own, and puts all in place once it is complete."""

    def __init__(self, target: str, read: Callable[[], bytes], report: Report) -> None:
        """Read with this function, which gives nothing at the end."""
        self._to = Path(target)
        self._is_folder = target.endswith(("/", os.sep))
        self._read = read
        self._report = report
        self._buffer = bytearray()
        # What has arrived: its place in the folder, and its name.
        self._arrived: list[tuple[Path, str]] = []
        # What could not be made, of which nothing more is taken.
        self._missing: set[Path] = set()

    def receive(self) -> None:
        """Take the copy. An error means that nothing was changed."""
        if self._to.exists() and not self._to.is_dir() and (not self._to.is_file() or _follow(self._to) is None):
            with self._to.open("wb", buffering=0) as stream:
                self._into(stream)
            return
        beside = self._to if self._to.is_dir() else (_follow(self._to) or self._to).parent
        part = self._make_part(beside)
        try:
            self._take(part)
            self._place()
        finally:
            _remove(part)

    def _make_part(self, beside: Path) -> Path:
        name = f".remuda-{uuid.uuid4().hex}"
        try:
            (beside / name).mkdir(0o700)
        except OSError as failed:
            if not self._to.exists() or failed.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):
                raise
            # What is there may be written to where nothing can be made beside it.
            beside = Path(tempfile.gettempdir())
            (beside / name).mkdir(0o700)
        return beside / name

    def _parts(self) -> Iterator[copy_pb2.CopyPart]:
        """Give the parts up to the last one."""
        while True:
            length = shift = 0
            while True:
                byte = self._bytes(1)[0]
                length |= byte % MORE << shift
                shift += 7
                if byte < MORE or length > PART:
                    break
            if length > PART:
                raise OSError("invalid copy stream: a message is too long")
            part = copy_pb2.CopyPart.FromString(self._bytes(length))
            if part.HasField("done"):
                # Who sends is to see its own end before that of the copy.
                while self._read():
                    pass
                return
            yield part

    def _bytes(self, length: int) -> bytes:
        while len(self._buffer) < length:
            piece = self._read()
            if not piece:
                raise EOFError("the copy was cut short, so nothing was changed")
            self._buffer += piece
        taken = bytes(self._buffer[:length])
        del self._buffer[:length]
        return taken

    def _into(self, stream: BinaryIO) -> None:
        """Write one file into what cannot be replaced, such as a pipe, as it comes."""
        written = 0
        for part in self._parts():
            if part.HasField("begin") and part.begin.kind != copy_pb2.FILE_KIND_FILE:
                raise OSError(f"{self._to}: cannot write a directory to a stream")
            until = part.data.offset if part.HasField("data") else part.end.size
            while written < until:
                written += _write(stream, bytes(min(until - written, DATA)))
            written += _write(stream, part.data.data)

    def _take(self, part: Path) -> None:
        way, opened = part, list[tuple[copy_pb2.CopiedFile, BinaryIO | None]]()
        try:
            for each in self._parts():
                if each.HasField("begin"):
                    way = self._enter(way, os.fsdecode(each.begin.name), opened[-1][0] if opened else None)
                    opened.append((each.begin, self._make(way, each.begin)))
                elif each.HasField("data") and (file := opened[-1][1]):
                    file.seek(each.data.offset)
                    _write(file, each.data.data)
                elif each.HasField("end"):
                    begun, file = opened.pop()
                    if file:
                        file.truncate(each.end.size)
                        file.close()
                    if way not in self._missing and os.path.lexists(way):
                        _finish(way, begun)
                    if each.end.cut:
                        way.unlink(missing_ok=True)
                    way = way.parent
        finally:
            for _, file in opened:
                if file:
                    file.close()

    def _enter(self, way: Path, name: str, parent: copy_pb2.CopiedFile | None) -> Path:
        """Go on to a file. A name is one name, so that nothing is made outside the folder."""
        if parent is not None and parent.kind != copy_pb2.FILE_KIND_FOLDER:
            raise OSError("invalid copy stream: the parent of an entry is not a directory")
        is_first = parent is None
        if not (_is_plain_name(name) or (is_first and not name)):
            raise OSError("invalid copy stream: invalid file name")
        if is_first:
            way /= str(len(self._arrived))
            self._arrived.append((way, name))
            return way
        return way / name

    def _make(self, path: Path, file: copy_pb2.CopiedFile) -> BinaryIO | None:
        if path.parent in self._missing:
            self._missing.add(path)
            return None
        try:
            if file.kind == copy_pb2.FILE_KIND_FILE:
                return path.open("xb", buffering=0)
            if file.kind == copy_pb2.FILE_KIND_FOLDER:
                path.mkdir(0o700)
                return None
        except OSError as failed:
            if failed.errno != errno.ENAMETOOLONG:
                raise
            self._report.fail(path.relative_to(self._arrived[-1][0].parent), failed)
            self._missing.add(path)
            return None
        self._make_special(path, file)
        return None

    def _make_special(self, path: Path, file: copy_pb2.CopiedFile) -> None:
        """Make a link or a pipe, which not all file systems have."""
        try:
            if file.kind == copy_pb2.FILE_KIND_LINK:
                path.symlink_to(os.fsdecode(file.target))
            elif file.kind == copy_pb2.FILE_KIND_PIPE:
                _make_fifo(path)
            elif file.kind == copy_pb2.FILE_KIND_SAME:
                first = self._earlier(os.fsdecode(file.target))
                try:
                    path.hardlink_to(first)
                except OSError:
                    shutil.copy2(first, path)
            else:
                self._report.fail(
                    path.relative_to(self._arrived[-1][0].parent), "has a file type that this release does not support"
                )
                self._missing.add(path)
        except OSError as failed:
            self._report.fail(path.relative_to(self._arrived[-1][0].parent), failed)
            self._missing.add(path)

    def _earlier(self, target: str) -> Path:
        """Find a file of this copy that came before."""
        found = self._arrived[-1][0]
        for name in target.split("/"):
            if not _is_plain_name(name) or not stat.S_ISDIR(found.lstat().st_mode):
                raise OSError("invalid copy stream: a hard link does not point to a file in the copy")
            found /= name
        if not stat.S_ISREG(found.lstat().st_mode):
            raise OSError("invalid copy stream: a hard link does not point to a file in the copy")
        return found

    def _place(self) -> None:
        is_there = self._to.is_dir()
        if len(self._arrived) > 1 and not is_there and not self._is_folder:
            raise OSError(f"{self._to} is not a directory, so several files cannot be copied to it")
        bounds = self._to.resolve()
        for path, name in self._arrived:
            if not os.path.lexists(path):
                # It was cut, and reported.
                continue
            to = self._to
            if is_there:
                # Without a name, the entry must not replace a symlink through which the destination was named.
                to = to / name if name else bounds
            elif self._is_folder and (len(self._arrived) > 1 or not path.is_dir()):
                # One that is asked for by a slash.
                to.mkdir(exist_ok=True)
                to /= name
            elif target := _follow(to):
                to = target
            _Placer(bounds, self._report).put(path, to, is_named=is_there and not name)


class _Placer:
    """Puts files in their place. No link leads it out of `bounds`: an earlier copy may have brought it."""

    def __init__(self, bounds: Path, report: Report) -> None:
        self._bounds = bounds
        self._report = report

    def put(self, new: Path, to: Path, *, is_named: bool = False) -> None:
        """Put a file or folder in its place. `is_named`: the folder there keeps its own times and rights."""
        try:
            self._put(new, to, is_named=is_named)
        except OSError as failed:
            self._report.fail(to, failed)

    def _put(self, new: Path, to: Path, *, is_named: bool) -> None:
        found = new.lstat()
        kind = stat.S_IFMT(found.st_mode)
        try:
            old = to.lstat()
        except FileNotFoundError:
            _replace(new, to, found, self)
            return
        there = stat.S_IFMT(old.st_mode)
        if there == stat.S_IFLNK != kind:
            # Resolving only the parent is not enough, because the parent of `dest/..` is `dest`.
            real = to.resolve() if _follow(to) else None
            if real is None or not real.is_relative_to(self._bounds):
                raise OSError(f"is a link to {to.readlink()}; copy to that path directly to write there")
            self._put(new, real, is_named=is_named)
        elif kind == there == stat.S_IFDIR:
            self.merge(new, to, None if is_named else found)
        elif kind == stat.S_IFDIR:
            raise OSError("cannot replace a file with a directory")
        elif there == stat.S_IFDIR:
            raise OSError("cannot replace a directory with a file")
        elif there in (stat.S_IFREG, stat.S_IFLNK) or kind == there == stat.S_IFIFO:
            _replace(new, to, found, self)
        else:
            raise OSError("cannot replace a special file")

    def merge(self, new: Path, to: Path, like: os.stat_result | None) -> None:
        """Move what is in a folder into another one."""
        new.chmod(0o700)
        if like:
            # An earlier copy may have made the directory read-only. It gets its final mode below.
            with suppress(OSError):
                to.chmod(stat.S_IMODE(to.stat().st_mode) | 0o700)
        for each in list(new.iterdir()):
            self.put(each, to / each.name)
        if like:
            _make_like(to, like)


def _replace(new: Path, to: Path, found: os.stat_result, placer: _Placer) -> None:
    """Give a file its place, in which there is nothing, or what may go."""
    is_folder = stat.S_ISDIR(found.st_mode)
    if is_folder:
        # Only then can it be moved.
        new.chmod(found.st_mode & 0o1777 | 0o700)
    try:
        new.replace(to)
        if is_folder:
            to.chmod(found.st_mode & 0o1777)
    except OSError:
        # In another file system, in a folder that is closed, or itself the place of a mount.
        if is_folder:
            to.mkdir()
            placer.merge(new, to, found)
        elif stat.S_ISREG(found.st_mode):
            _write_over(new, to, found)
        else:
            shutil.copy2(new, to, follow_symlinks=False)


def _write_over(new: Path, to: Path, found: os.stat_result) -> None:
    """Write a file's content into the one that is there, or into a new one."""
    is_new = not to.exists()
    try:
        with new.open("rb") as source, to.open("wb") as target:
            for begin, end in _pieces(source.fileno(), found):
                source.seek(begin)
                target.seek(begin)
                while piece := source.read(min(DATA, end - source.tell())):
                    target.write(piece)
            target.truncate(found.st_size)
    except OSError:
        if is_new:
            to.unlink(missing_ok=True)
        raise
    _make_like(to, found)


def _make_fifo(path: Path) -> None:
    if not hasattr(os, "mkfifo"):
        raise OSError("is a named pipe, which this system does not support")
    os.mkfifo(path)


def _is_plain_name(name: str) -> bool:
    """Return whether a name stays inside its directory. On Windows, a backslash or a drive would lead elsewhere."""
    return name not in ("", ".", "..") and "\0" not in name and PurePath(name).name == name


def _finish(path: Path, file: copy_pb2.CopiedFile) -> None:
    """Give a file its times and rights, as far as the file system has such."""
    if file.kind == copy_pb2.FILE_KIND_SAME:
        return
    with suppress(OSError, NotImplementedError):
        if file.HasField("modified"):
            time = file.modified.seconds * SECOND + file.modified.nanos
            # Windows can only set the times of a link's target, and refuses `follow_symlinks=False` even for other files.
            os.utime(path, ns=(time, time), follow_symlinks=file.kind != copy_pb2.FILE_KIND_LINK)
    with suppress(OSError):
        if file.kind != copy_pb2.FILE_KIND_LINK:
            path.chmod(file.mode & 0o1777)


def _make_like(path: Path, found: os.stat_result) -> None:
    with suppress(OSError):
        os.utime(path, ns=(found.st_mtime_ns, found.st_mtime_ns))
        path.chmod(found.st_mode & 0o1777)


def _follow(path: Path) -> Path | None:
    """Say where a path leads; None where it is an open file, as behind `/dev/stdout`."""
    for _ in range(LINKS):
        if not path.is_symlink():
            return path
        folder = path.parent.resolve()
        if folder.is_relative_to("/proc") or folder.is_relative_to("/dev/fd"):
            return None
        path = folder / path.readlink()
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))


def _write(file: BinaryIO, data: bytes) -> int:
    """Write all. Without a buffer a file may take a part."""
    left = memoryview(data)
    while left:
        left = left[file.write(left) :]
    return len(data)


def _is_part(name: str) -> bool:
    """Whether this is the folder of another copy that is on its way."""
    drawn = name.removeprefix(".remuda-")
    return drawn != name and len(drawn) == 32 and all(letter in "0123456789abcdef" for letter in drawn)  # noqa: PLR2004


def _remove(part: Path) -> None:
    """Remove what has not come to its place, also from folders that are closed."""
    for folder, _, _ in os.walk(part):
        Path(folder).chmod(0o700)
    shutil.rmtree(part, ignore_errors=True)


def _words(failed: OSError | str) -> str:
    return failed if isinstance(failed, str) else failed.strerror or str(failed)
