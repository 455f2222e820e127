"""Writes local files to a copy stream, and unpacks such a stream into local files.

This mirrors `src/transfer`, which workers and the command line use, and which explains the design. `copy.proto` describes
the stream's format. The code that runs for each file uses strings and descriptors, because `Path` and file objects cost
more than the system calls.
"""

import errno
import os
import shutil
import stat
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from os.path import basename
from pathlib import Path

from remuda._lease import log
from remuda.agent.v1 import copy_pb2

# The bytes that the sender passes on at a time, the file content in one part, and the largest part that the receiver accepts.
WRITE_SIZE = 512 << 10
MAX_DATA_BYTES = 250 << 10
MAX_PART_BYTES = (1 << 20) + (64 << 10)
# Files in `/sys` report the size of a memory page, which is at most this.
MAX_PAGE_SIZE = 64 << 10
# The bit that is set in every byte of a varint except the last.
VARINT_CONTINUATION = 0x80
# The longest chain of symlinks that is followed, which is the same as in Linux.
MAX_SYMLINK_DEPTH = 40
NANOSECONDS_PER_SECOND = 10**9
# The nanoseconds between the times of two successive files.
TIME_STEP = 1000
# The resolution of the kernel's file timestamps, in seconds.
TIMESTAMP_RESOLUTION = 0.01
# Without this flag, Windows translates line endings.
O_BINARY = getattr(os, "O_BINARY", 0)


class Report:
    """Collects the failures of a copy, so that one bad file does not stop the others."""

    def __init__(self) -> None:
        """Create an empty report."""
        self._failures: list[str] = []

    def add_file_failure(self, path: str | Path, cause: OSError) -> None:
        """Record that one file could not be copied."""
        self._failures.append(f"{Path(path)}: {cause.strerror or cause}")

    def add_failure(self, message: str) -> None:
        """Record a failure that is described by a complete message."""
        self._failures.append(message)

    def check(self) -> None:
        """Raise `OSError` if any failure was recorded."""
        if self._failures:
            raise OSError("; ".join(self._failures))


def destination_name(path: str) -> str:
    """Return the name that `path` gets inside a target directory, or "" if only its contents are copied."""
    name = path.rstrip("/").rpartition("/")[2]
    return "" if name in (".", "..") else name


class Sender:
    """Writes files to a copy stream."""

    def __init__(self, write: Callable[[bytes], None], report: Report) -> None:
        """Pass the stream to `write` in chunks, and record failures in `report`."""
        self._write = write
        self._report = report
        self._buffer = bytearray()
        self._hard_links: dict[tuple[int, int], bytes] = {}

    def send(self, source: str) -> None:
        """Send a file or directory, followed by the end marker of the stream."""
        path = Path(source)
        name = destination_name(source.replace(os.sep, "/"))
        try:
            info = path.stat()
            if stat.S_ISDIR(info.st_mode):
                self._send_directory(path, name, info, "")
            else:
                self._send_file(path, name, is_stream=not stat.S_ISREG(info.st_mode))
        except FileNotFoundError:
            self._report.add_failure(f"no file or folder {source}")
        except OSError as exc:
            self._report.add_file_failure(path, exc)
        self._add(copy_pb2.CopyPart(done=copy_pb2.CopyDone()))
        self._flush()

    def _add(self, part: copy_pb2.CopyPart) -> None:
        data = part.SerializeToString()
        length = len(data)
        while length >= VARINT_CONTINUATION:
            self._buffer.append(length % VARINT_CONTINUATION | VARINT_CONTINUATION)
            length >>= 7
        self._buffer.append(length)
        self._buffer += data
        if len(self._buffer) + MAX_DATA_BYTES > WRITE_SIZE:
            self._flush()

    def _flush(self) -> None:
        self._write(bytes(self._buffer))
        self._buffer.clear()

    def _begin(self, name: str, kind: copy_pb2.FileKind, info: os.stat_result, target: bytes = b"") -> None:
        # Setting fields takes half as long as passing nested messages to a constructor.
        part = copy_pb2.CopyPart()
        file = part.begin
        file.name, file.kind, file.target = os.fsencode(name), kind, target
        # Drop the setuid and setgid bits, because the copy has a different owner.
        file.mode = info.st_mode & 0o1777
        file.modified.seconds, file.modified.nanos = divmod(info.st_mtime_ns, NANOSECONDS_PER_SECOND)
        self._add(part)

    def _end(self, size: int = 0, *, cut: bool = False) -> None:
        part = copy_pb2.CopyPart()
        part.end.size, part.end.cut = size, cut
        self._add(part)

    def _send_directory(self, path: str | Path, name: str, info: os.stat_result, prefix: str) -> None:
        with os.scandir(path) as entries:
            self._begin(name, copy_pb2.FILE_KIND_FOLDER, info)
            for entry in entries:
                if _is_staging_name(entry.name):
                    continue
                try:
                    self._send_entry(entry.path, entry.name, entry.stat(follow_symlinks=False), prefix + entry.name)
                except FileNotFoundError:
                    log.warning("%s was removed during the copy", entry.path)
                except OSError as exc:
                    self._report.add_file_failure(entry.path, exc)
        self._end()

    def _send_entry(self, path: str, name: str, info: os.stat_result, relative_path: str) -> None:
        kind = stat.S_IFMT(info.st_mode)
        if kind == stat.S_IFDIR:
            self._send_directory(path, name, info, f"{relative_path}/")
        elif kind == stat.S_IFLNK:
            # `Path` would normalize the target, such as `./tool` or `directory/`.
            target = os.fsencode(os.readlink(path))  # noqa: PTH115
            self._begin(name, copy_pb2.FILE_KIND_LINK, info, target)
            self._end()
        elif kind == stat.S_IFIFO:
            self._begin(name, copy_pb2.FILE_KIND_PIPE, info)
            self._end()
        elif kind != stat.S_IFREG:
            log.warning("%s was skipped because it is a socket or a device", path)
        elif info.st_nlink > 1 and (first := self._hard_links.get((info.st_dev, info.st_ino))):
            self._begin(name, copy_pb2.FILE_KIND_SAME, info, first)
            self._end()
        else:
            self._send_file(path, name)
            if info.st_nlink > 1:
                self._hard_links[info.st_dev, info.st_ino] = os.fsencode(relative_path)

    def _send_file(self, path: str | Path, name: str, *, is_stream: bool = False) -> None:
        """Send a regular file. With `is_stream`, send everything that can be read from a pipe or device as one."""
        file = os.open(path, os.O_RDONLY | O_BINARY)
        try:
            info = os.fstat(file)
            if is_stream:
                begin = copy_pb2.CopiedFile(name=os.fsencode(name), kind=copy_pb2.FILE_KIND_FILE, mode=0o644)
                self._add(copy_pb2.CopyPart(begin=begin))
            else:
                self._begin(name, copy_pb2.FILE_KIND_FILE, info)

            try:
                has_size = not (is_stream or _is_generated(file, info))
                size = self._send_content(path, file, info) if has_size else self._send_range(file, 0, sys.maxsize)
            except OSError as exc:
                self._report.add_file_failure(path, exc)
                self._end(cut=True)
            else:
                self._end(size)
        finally:
            os.close(file)

    def _send_content(self, path: str | Path, file: int, info: os.stat_result) -> int:
        """Send a file's data, and return its size. If the file grows meanwhile, only its original length is sent."""
        size = info.st_size
        for begin, end in _data_ranges(file, info):
            os.lseek(file, begin, os.SEEK_SET)
            if (offset := self._send_range(file, begin, end)) < end:
                size = offset
                break

        now = os.fstat(file)
        if (size, now.st_size, now.st_mtime_ns) != (info.st_size, info.st_size, info.st_mtime_ns):
            log.warning("%s changed while it was copied", path)
        return size

    def _send_range(self, file: int, offset: int, end: int) -> int:
        """Send data from the file's position, which is `offset`, up to `end` or the file's end. Return the new offset."""
        while offset < end and (data := os.read(file, min(end - offset, MAX_DATA_BYTES))):
            part = copy_pb2.CopyPart()
            part.data.offset, part.data.data = offset, data
            self._add(part)
            offset += len(data)
        return offset


def _is_generated(file: int, info: os.stat_result) -> bool:
    """Return whether the kernel generates the file's content, as in `/proc` and `/sys`, so that its size is meaningless."""
    if not hasattr(os, "fstatvfs"):
        return False
    return info.st_blocks == 0 and info.st_size <= MAX_PAGE_SIZE and os.fstatvfs(file).f_blocks == 0


def _data_ranges(file: int, info: os.stat_result) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each range of a file that contains data, skipping holes."""
    size, offset = info.st_size, 0
    if not hasattr(os, "SEEK_DATA") or info.st_blocks * 512 >= size:
        yield 0, size
        return
    while offset < size:
        try:
            begin = os.lseek(file, offset, os.SEEK_DATA)
            end = min(os.lseek(file, begin, os.SEEK_HOLE), size)
        except OSError as exc:
            if exc.errno != errno.ENXIO:
                # The file system cannot report holes, so treat the rest as data.
                yield offset, size
            return
        yield begin, end
        offset = end


class Receiver:
    """Unpacks a copy stream into a staging directory, and moves the files into place once the stream is complete."""

    def __init__(self, target: str, read: Callable[[], bytes], report: Report) -> None:
        """Get the stream from `read`, which returns empty bytes at the end, and record failures in `report`."""
        self._target = Path(target)
        self._has_trailing_slash = target.endswith(("/", os.sep))
        self._read = read
        self._report = report
        # The path in the staging directory and the name of each top-level entry.
        self._top_level_entries: list[tuple[Path, str]] = []
        # The regular files in the staging directory, by their modification times on the worker.
        self._files_by_time: dict[tuple[int, int], list[str]] = {}

    def receive(self) -> None:
        """Receive the copy. If the stream is invalid or truncated, the target is unchanged, unless it is a pipe or device."""
        if (
            self._target.exists()
            and not self._target.is_dir()
            and (not self._target.is_file() or _follow_symlinks(self._target) is None)
        ):
            with self._target.open("wb", buffering=0) as stream:
                self._write_to_stream(stream.fileno())
            return
        parent = self._target if self._target.is_dir() else (_follow_symlinks(self._target) or self._target).parent
        staging = self._make_staging_directory(parent)
        try:
            self._unpack(staging)
            self._date_files(staging)
            self._move_into_place()
        finally:
            _remove_staging_directory(staging)

    def _make_staging_directory(self, parent: Path) -> Path:
        name = f".remuda-{uuid.uuid4().hex}"
        try:
            (parent / name).mkdir(0o700)
        except OSError as exc:
            if not self._target.exists() or exc.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):
                raise
            # The target may be writable even though its directory is not.
            parent = Path(tempfile.gettempdir())
            (parent / name).mkdir(0o700)
        return parent / name

    def _parts(self) -> Iterator[copy_pb2.CopyPart]:
        """Yield the stream's parts up to its end marker."""
        buffer, position = b"", 0
        while True:
            length = shift = 0
            byte = VARINT_CONTINUATION
            while byte >= VARINT_CONTINUATION:
                if position == len(buffer):
                    buffer, position = self._extend(b"", 1), 0
                byte = buffer[position]
                length |= byte % VARINT_CONTINUATION << shift
                position, shift = position + 1, shift + 7
                if length > MAX_PART_BYTES:
                    raise OSError("invalid copy stream: a message is too long")

            if position + length > len(buffer):
                buffer, position = self._extend(buffer[position:], length), 0
            part = copy_pb2.CopyPart.FromString(buffer[position : position + length])
            position += length
            if part.HasField("done"):
                # Drain the stream, so that the sender finishes before the copy is reported as complete.
                while self._read():
                    pass
                return
            yield part

    def _extend(self, buffer: bytes, length: int) -> bytes:
        """Return `buffer` followed by enough chunks of the stream to reach at least `length` bytes."""
        while len(buffer) < length:
            if not (chunk := self._read()):
                raise EOFError("the copy was cut short, so nothing was changed")
            buffer += chunk
        return buffer

    def _write_to_stream(self, stream: int) -> None:
        """Write a single file directly to a target that cannot be replaced, such as a pipe."""
        written = 0
        for part in self._parts():
            if part.HasField("begin") and part.begin.kind != copy_pb2.FILE_KIND_FILE:
                raise OSError(f"{self._target}: cannot write a directory to a stream")
            offset = part.data.offset if part.HasField("data") else part.end.size
            while written < offset:
                written += _write(stream, bytes(min(offset - written, MAX_DATA_BYTES)))
            written += _write(stream, part.data.data)

    def _unpack(self, staging: Path) -> None:
        # The entries that have begun and not ended. The path is None if the entry or its parent could not be created.
        opened: list[tuple[str | None, copy_pb2.CopiedFile]] = []
        file, written = None, 0
        try:
            for part in self._parts():
                if part.HasField("begin"):
                    entry = part.begin
                    path = self._enter(staging, os.fsdecode(entry.name), opened)
                    path, file = self._create(path, entry) if path else (None, None)
                    opened.append((path, entry))
                    written = 0
                elif part.HasField("data") and file is not None:
                    chunk = part.data
                    if chunk.offset != written:
                        written = os.lseek(file, chunk.offset, os.SEEK_SET)
                    written += _write(file, chunk.data)
                elif part.HasField("end"):
                    end = part.end
                    if file is not None:
                        if end.size != written:
                            os.ftruncate(file, end.size)
                        # Even a failed `close` releases the descriptor, so it must not be closed again.
                        finished, file = file, None
                        os.close(finished)
                    self._finish(*opened.pop(), cut=end.cut)
        finally:
            if file is not None:
                os.close(file)

    def _finish(self, path: str | None, entry: copy_pb2.CopiedFile, *, cut: bool) -> None:
        """Remove an entry that was cut short. Give any other its permissions, if the file system supports them."""
        if path and cut:
            Path(path).unlink()
        elif path and entry.kind not in (copy_pb2.FILE_KIND_SAME, copy_pb2.FILE_KIND_LINK):
            with suppress(OSError):
                os.chmod(path, entry.mode & 0o1777)  # noqa: PTH101
            if entry.kind == copy_pb2.FILE_KIND_FILE:
                modified = entry.modified
                self._files_by_time.setdefault((modified.seconds, modified.nanos), []).append(path)

    def _date_files(self, staging: Path) -> None:
        """Give the files the present time in the worker's order, so that they are newer than earlier products."""
        with suppress(OSError):
            os.utime(staging)
        now = staging.stat().st_mtime_ns
        for rank, (_, paths) in enumerate(sorted(self._files_by_time.items()), start=1):
            for path in paths:
                # If the file system cannot set times, a file keeps that of its arrival.
                with suppress(OSError):
                    os.utime(path, ns=(now, now + rank * TIME_STEP))
        # Wait for the file system's clock to advance, so that later writes are newer than these files.
        time.sleep(TIMESTAMP_RESOLUTION)

    def _enter(self, staging: Path, name: str, opened: list[tuple[str | None, copy_pb2.CopiedFile]]) -> str | None:
        """Return a new entry's staging path, or None to skip it. Reject names that could lead outside `staging`."""
        if opened and opened[-1][1].kind != copy_pb2.FILE_KIND_FOLDER:
            raise OSError("invalid copy stream: the parent of an entry is not a directory")
        if (opened or name) and not _is_plain_name(name):
            raise OSError("invalid copy stream: invalid file name")
        if opened:
            parent = opened[-1][0]
            return parent and parent + os.sep + name
        path = staging / str(len(self._top_level_entries))
        self._top_level_entries.append((path, name))
        return str(path)

    def _create(self, path: str, file: copy_pb2.CopiedFile) -> tuple[str | None, int | None]:
        """Create an entry, and return its path and a regular file's descriptor. The path is None if it was skipped."""
        try:
            if file.kind == copy_pb2.FILE_KIND_FILE:
                return path, os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | O_BINARY, 0o666)
            self._create_other(Path(path), file)
        except OSError as exc:
            # Not every file system supports links and named pipes, so their failures are only recorded.
            if file.kind in (copy_pb2.FILE_KIND_FILE, copy_pb2.FILE_KIND_FOLDER) and exc.errno != errno.ENAMETOOLONG:
                raise
            self._report.add_file_failure(Path(path).relative_to(self._top_level_entries[-1][0].parent), exc)
            return None, None
        return path, None

    def _create_other(self, path: Path, file: copy_pb2.CopiedFile) -> None:
        """Create a directory, symlink, named pipe or hard link."""
        if file.kind == copy_pb2.FILE_KIND_FOLDER:
            path.mkdir(0o700)
        elif file.kind == copy_pb2.FILE_KIND_LINK:
            path.symlink_to(os.fsdecode(file.target))
        elif file.kind == copy_pb2.FILE_KIND_PIPE:
            _make_fifo(path)
        elif file.kind == copy_pb2.FILE_KIND_SAME:
            first = self._resolve_hard_link(os.fsdecode(file.target))
            try:
                path.hardlink_to(first)
            except OSError:
                # The name must be new, because copying would follow a symlink that an earlier entry has put there.
                path.touch(exist_ok=False)
                shutil.copy2(first, path)
        else:
            raise OSError("has a file type that this release does not support")

    def _resolve_hard_link(self, target: str) -> Path:
        """Return the staging path of the earlier file that a hard link refers to."""
        info = self._top_level_entries[-1][0]
        for name in target.split("/"):
            if not _is_plain_name(name) or not stat.S_ISDIR(info.lstat().st_mode):
                raise OSError("invalid copy stream: a hard link does not point to a file in the copy")
            info /= name
        if not stat.S_ISREG(info.lstat().st_mode):
            raise OSError("invalid copy stream: a hard link does not point to a file in the copy")
        return info

    def _move_into_place(self) -> None:
        target_is_directory = self._target.is_dir()
        if len(self._top_level_entries) > 1 and not target_is_directory and not self._has_trailing_slash:
            raise OSError(f"{self._target} is not a directory, so several files cannot be copied to it")
        root = self._target.resolve()
        for path, name in self._top_level_entries:
            if not os.path.lexists(path):
                # The entry could not be read or created, which has already been reported.
                continue
            target = self._target
            if target_is_directory:
                # Without a name, the entry must not replace a symlink through which the destination was named.
                target = target / name if name else root
            elif self._has_trailing_slash and (len(self._top_level_entries) > 1 or not path.is_dir()):
                # A trailing slash asks for a directory, so create it.
                target.mkdir(exist_ok=True)
                target /= name
            elif resolved := _follow_symlinks(target):
                target = resolved
            _Installer(root, self._report).put(path, target, keep_metadata=target_is_directory and not name)


class _Installer:
    """Moves staged files into place. Symlinks that lead outside `root`, perhaps from an earlier copy, are not followed."""

    def __init__(self, root: Path, report: Report) -> None:
        self._root = root
        self._report = report

    def put(self, new: Path, target: Path, *, keep_metadata: bool = False) -> None:
        """Move `new` to `target`. With `keep_metadata`, an existing directory there keeps its times and permissions."""
        try:
            self._put(new, target, keep_metadata=keep_metadata)
        except OSError as exc:
            self._report.add_file_failure(target, exc)

    def _put(self, new: Path, target: Path, *, keep_metadata: bool) -> None:
        info = new.lstat()
        kind = stat.S_IFMT(info.st_mode)
        try:
            old = target.lstat()
        except FileNotFoundError:
            _replace(new, target, info, self)
            return
        old_kind = stat.S_IFMT(old.st_mode)
        if old_kind == stat.S_IFLNK != kind:
            # Resolving only the parent is not enough, because the parent of `dest/..` is `dest`.
            real = target.resolve() if _follow_symlinks(target) else None
            if real is None or not real.is_relative_to(self._root):
                raise OSError(f"is a link to {target.readlink()}; copy to that path directly to write there")
            self._put(new, real, keep_metadata=keep_metadata)
        elif kind == old_kind == stat.S_IFDIR:
            self.merge(new, target, None if keep_metadata else info)
        elif kind == stat.S_IFDIR:
            raise OSError("cannot replace a file with a directory")
        elif old_kind == stat.S_IFDIR:
            raise OSError("cannot replace a directory with a file")
        elif old_kind in (stat.S_IFREG, stat.S_IFLNK) or kind == old_kind == stat.S_IFIFO:
            _replace(new, target, info, self)
        else:
            raise OSError("cannot replace a special file")

    def merge(self, new: Path, target: Path, metadata: os.stat_result | None) -> None:
        """Move the entries of the directory `new` into `target`, and then apply `metadata` to `target` if it is given."""
        new.chmod(0o700)
        if metadata:
            # An earlier copy may have made the directory read-only. It gets its final mode below.
            with suppress(OSError):
                target.chmod(stat.S_IMODE(target.stat().st_mode) | 0o700)
        for child in list(new.iterdir()):
            self.put(child, target / child.name)
        if metadata:
            _copy_metadata(target, metadata)


def _replace(new: Path, target: Path, info: os.stat_result, installer: _Installer) -> None:
    """Move `new` to `target`, which does not exist or may be replaced."""
    is_directory = stat.S_ISDIR(info.st_mode)
    if is_directory:
        # Moving a directory requires write permission on it.
        new.chmod(info.st_mode & 0o1777 | 0o700)
    try:
        new.replace(target)
        if is_directory:
            target.chmod(info.st_mode & 0o1777)
    except OSError:
        # Renaming fails across file systems, in a read-only directory and onto a mount point, so copy instead.
        if is_directory:
            target.mkdir()
            installer.merge(new, target, info)
        elif stat.S_ISREG(info.st_mode):
            _overwrite(new, target, info)
        else:
            shutil.copy2(new, target, follow_symlinks=False)


def _overwrite(new: Path, target: Path, info: os.stat_result) -> None:
    """Copy the content of `new` into `target`, which is created if it does not exist."""
    is_new = not target.exists()
    try:
        with new.open("rb") as source, target.open("wb") as destination:
            for begin, end in _data_ranges(source.fileno(), info):
                source.seek(begin)
                destination.seek(begin)
                while chunk := source.read(min(MAX_DATA_BYTES, end - source.tell())):
                    destination.write(chunk)
            destination.truncate(info.st_size)
    except OSError:
        if is_new:
            target.unlink(missing_ok=True)
        raise
    _copy_metadata(target, info)


def _make_fifo(path: Path) -> None:
    if not hasattr(os, "mkfifo"):
        raise OSError("is a named pipe, which this system does not support")
    os.mkfifo(path)


def _is_plain_name(name: str) -> bool:
    """Return whether a name stays inside its directory. On Windows, a backslash or a drive would lead elsewhere."""
    return name not in ("", ".", "..") and "\0" not in name and basename(name) == name  # noqa: PTH119


def _copy_metadata(path: Path, info: os.stat_result) -> None:
    with suppress(OSError):
        os.utime(path, ns=(info.st_mtime_ns, info.st_mtime_ns))
        path.chmod(info.st_mode & 0o1777)


def _follow_symlinks(path: Path) -> Path | None:
    """Follow a chain of symlinks. Return None if it leads to a file descriptor, as `/dev/stdout` does."""
    for _ in range(MAX_SYMLINK_DEPTH):
        if not path.is_symlink():
            return path
        directory = path.parent.resolve()
        if directory.is_relative_to("/proc") or directory.is_relative_to("/dev/fd"):
            return None
        path = directory / path.readlink()
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))


def _write(file: int, data: bytes) -> int:
    """Write all of `data`, since a file may accept only part of it at a time. Return its length."""
    written = 0
    while written < len(data):
        written += os.write(file, data[written:])
    return written


def _is_staging_name(name: str) -> bool:
    """Return whether `name` is the staging directory of another copy."""
    suffix = name.removeprefix(".remuda-")
    return suffix != name and len(suffix) == 32 and all(character in "0123456789abcdef" for character in suffix)  # noqa: PLR2004


def _remove_staging_directory(staging: Path) -> None:
    """Remove the staging directory, including any read-only directories in it."""
    for directory, _, _ in os.walk(staging):
        Path(directory).chmod(0o700)
    shutil.rmtree(staging, ignore_errors=True)
