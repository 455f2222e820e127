"""Runs the same commands on a worker and with `subprocess`, and compares the results."""

import asyncio
import gzip
import io
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT

import pytest

import remuda
from remuda import _command, _execution, aio
from remuda_testbed import until

CAPTURED = {"capture_output": True, "text": True}


@pytest.fixture(scope="module")
def worker():
    """Share one worker among this module's tests, since leasing is tested elsewhere."""
    if "REMUDA_TEST_FOLDER" not in os.environ:
        pytest.skip("REMUDA_TEST_EXECUTABLE is not set")
    with remuda.connect() as client, client.lease(wait=60) as worker:
        yield worker


def outcome(call, *args, **options):
    """Call `call`, and return its result or exception in a form that can be compared."""
    try:
        done = call(*args, **options)
    except subprocess.TimeoutExpired as timed_out:
        return type(timed_out), timed_out.cmd
    except subprocess.CalledProcessError as exc:
        return type(exc), exc.returncode, exc.stdout
    except OSError as exc:
        return type(exc), exc.errno, exc.filename
    except Exception as exc:  # noqa: BLE001
        return type(exc)
    return (done.args, done.returncode, done.stdout, done.stderr) if hasattr(done, "args") else done


@pytest.mark.parametrize(
    ("args", "options"),
    [
        # Text mode
        (["printf", r"a\r\nb\rc\n"], {"text": True}),
        (["printf", r"a\r\nb\rc\n"], {"universal_newlines": True}),
        (["printf", r"a\r\n"], {}),
        (["printf", r"\344"], {"encoding": "latin-1"}),
        (["printf", r"\344"], {"encoding": "utf-8"}),
        (["printf", r"\344"], {"encoding": "utf-8", "errors": "ignore"}),
        (["cat"], {"input": "ä\r\n", "encoding": "utf-16"}),
        (["true"], {"encoding": "none"}),
        (["true"], {"text": True, "universal_newlines": False}),
        # Program, arguments and environment
        (Path("/bin/echo"), {}),
        ([b"echo", Path("a b")], {}),
        (["echo", 1], {}),
        ("echo a", {}),
        (["echo", "a\0b"], {}),
        ("echo $0 a; exit 3", {"shell": True}),
        (["echo $0 $1", "a", "b"], {"shell": True}),
        ("echo ${BASH_VERSION:+bash}", {"shell": True, "executable": "/bin/bash"}),
        (["none", "a"], {"executable": "/bin/echo"}),
        (["sh", "-c", 'echo "$A"'], {"env": {b"A": Path("a\nb")}}),
        (["true"], {"env": {"A": 1}}),
        (["true"], {"env": {"A=B": "1"}}),
        ("exit 127", {"shell": True, "check": True}),
        # Working directory and umask
        (["pwd"], {"cwd": "/usr/./share"}),
        (["pwd"], {"cwd": b"/usr", "shell": True}),
        ("echo $PWD; echo e >&2; exit 127", {"cwd": Path("/usr"), "shell": True}),
        ("kill -9 $$", {"cwd": "/usr", "shell": True}),
        (
            "env | grep -F a.b",
            {"cwd": "/usr", "shell": True, "executable": "/bin/bash", "env": {"a.b": "1 2", "PATH": "/usr/bin:/bin"}},
        ),
        (["none"], {"cwd": "/usr", "env": {"a.b": "1"}}),
        (["./share"], {"cwd": "/usr"}),
        (["none"], {"cwd": "/usr"}),
        (["./none"], {"cwd": "/usr"}),
        (["/etc/passwd"], {"cwd": "/usr"}),
        (["true"], {"cwd": "/none"}),
        (["true"], {"cwd": ""}),
        (["true"], {"cwd": "/etc/passwd"}),
        ("umask", {"umask": 0o27, "shell": True}),
        # Input
        (["cat"], {"stdin": DEVNULL}),
        (["cat"], {"stdin": PIPE}),
        (["cat"], {"stdin": DEVNULL, "input": b""}),
        (["cat"], {"stdin": 999}),
        (["cat"], {"input": bytearray(b"a")}),
        # Arguments that have no effect, and invalid ones
        (["echo", "a"], {"bufsize": 4096, "close_fds": False, "start_new_session": True, "pass_fds": (), "umask": -1}),
        (["echo", "a"], {"bufsize": "a"}),
        (["echo", "a"], {"colour": "red"}),
    ],
)
def test_run_matches_subprocess_run(worker, args, options):
    options = {"capture_output": True, **options}
    assert outcome(worker.run, args, **options) == outcome(subprocess.run, args, **options)


def test_output_arguments_are_validated_and_stderr_can_be_merged(worker, tmp_path):
    with (tmp_path / "log").open("w") as log:
        for options in ({"stdout": log}, {"stderr": STDOUT}):
            with pytest.raises(ValueError, match="capture_output"):
                worker.run(["true"], capture_output=True, **options)
    with pytest.raises(ValueError, match="only be used for stderr"):
        worker.run(["true"], stdout=STDOUT)
    with pytest.raises(TypeError, match=r"must be a file object.*not 'log\.txt'"):
        worker.run(["true"], stdout="log.txt")
    merged = worker.run("echo out; echo err >&2", shell=True, stdout=PIPE, stderr=STDOUT, text=True)
    assert (merged.stdout, merged.stderr) == ("out\nerr\n", None)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("preexec_fn", os.setsid),
        ("pass_fds", (3,)),
        ("user", "root"),
        ("extra_groups", [0]),
        ("creationflags", 8),
        ("restore_signals", False),
        ("process_group", 5),
    ],
)
def test_local_only_argument_is_rejected_by_name(worker, name, value):
    for call in (worker.run, worker.start):
        with pytest.raises(ValueError, match=f"^{name} cannot be .* on a worker: "):
            call(["true"], **{name: value})


def test_copy_of_os_environ_does_not_override_host_specific_variables(worker):
    script = "echo $HOME $PATH $USER $A"
    own = worker.run(script, shell=True, **CAPTURED).stdout
    copied = worker.run(script, shell=True, env={**os.environ, "A": "a"}, **CAPTURED).stdout
    assert copied == own.replace("\n", " a\n")
    given = {"HOME": os.environ["HOME"], "PATH": "/none"}
    assert worker.run(script, shell=True, env=given, **CAPTURED).stdout.split()[:2] == [given["HOME"], "/none"]


def test_any_file_object_works_as_stdin_and_stdout(worker, tmp_path):
    path = tmp_path / "file"
    for mode in ("w", "wb", "a", "w+b"):
        with path.open(mode) as file:
            file.write("head\n" if mode in "wa" else b"head\n")
            worker.run(["echo", mode], stdout=file)
            worker.run(["echo", "number"], stdout=file.fileno())
        assert path.read_text().endswith(f"head\n{mode}\nnumber\n")
    with gzip.open(path, "wb") as packed:
        worker.run(["echo", "packed"], stdout=packed)
    assert gzip.decompress(path.read_bytes()) == b"packed\n"
    with tempfile.NamedTemporaryFile("w+") as named:
        worker.run(["echo", "named"], stdout=named)
        named.seek(0)
        assert named.read() == "named\n"
        named.seek(0)
        assert worker.run(["cat"], stdin=named, **CAPTURED).stdout == "named\n"
    with path.open() as file:
        assert worker.run(["wc", "-c"], stdin=file, **CAPTURED).stdout == f"{path.stat().st_size}\n"
    one, other = socket.socketpair()
    with one, other:
        worker.run(["echo", "socket"], stdout=one)
        one.shutdown(socket.SHUT_WR)
        assert worker.run(["cat"], stdin=other, **CAPTURED).stdout == "socket\n"
    for given in (io.StringIO("ä" * 300_000), io.BytesIO("ä".encode() * 300_000)):
        assert worker.run(["wc", "-m"], stdin=given, **CAPTURED).stdout == "300000\n"


def test_async_file_wrapper_works_as_stdin_and_stdout(worker, tmp_path):
    class AsyncFile:
        def __init__(self, wrapped):
            self.wrapped = wrapped

        async def write(self, data):
            return self.wrapped.write(data)

        async def read(self, size=-1):
            return self.wrapped.read(size)

    with (tmp_path / "log").open("w+") as file:
        file.write("head\n")
        worker.run(["echo", "out"], stdout=AsyncFile(file))
        file.seek(0)
        assert worker.run(["cat"], stdin=AsyncFile(file), **CAPTURED).stdout == "head\nout\n"
        with pytest.raises(TypeError, match="must be a file object"):
            worker.run(["true"], stdout=AsyncFile(None))


class Tee:
    """A minimal replacement for `sys.stdout`, like those that programs use to copy their output to a log."""

    def __init__(self):
        self.text = ""

    def write(self, text):
        self.text += text


def test_output_goes_to_a_replaced_sys_stdout(worker, monkeypatch):
    for replacement in (Tee(), io.StringIO()):
        monkeypatch.setattr(sys, "stdout", replacement)
        worker.run("printf '1%%\\r\\303'; sleep 0.1; printf '\\244\\r\\n'", shell=True)
        assert (replacement.text if isinstance(replacement, Tee) else replacement.getvalue()) == "1%\rä\r\n"
    tee = Tee()
    worker.run(["echo", "given"], stdout=tee)
    assert tee.text == "given\n"
    closed = open(os.devnull, "w")  # noqa: PTH123, SIM115
    closed.close()
    for nowhere in (None, closed):
        monkeypatch.setattr(sys, "stdout", nowhere)
        assert worker.run(["true"]).returncode == 0


def test_error_while_reading_stdin_is_raised(worker):
    class FailsAtEnd(io.BytesIO):
        def read1(self, size=-1):
            data = super().read1(size)
            if not data:
                raise OSError("torn")
            return data

    with pytest.raises(OSError, match="torn"):
        worker.run(["cat"], stdin=FailsAtEnd(b"half"), capture_output=True)
    with worker.start(["cat"], stdin=FailsAtEnd(b"half"), stdout=PIPE) as process, pytest.raises(OSError, match="torn"):
        process.stdout.read()


def test_stdin_is_not_consumed_after_the_command_exits(worker):
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb", 0) as file, os.fdopen(writing, "wb", 0) as other:
        assert worker.run(["true"], stdin=file).returncode == 0
        other.write(b"for others")
        assert file.read(20) == b"for others"


def with_lines(start):
    with start(
        "printf 'a\\r\\nb\\rc'; printf '\\303'; printf '\\244'", shell=True, stdout=PIPE, encoding="utf-8"
    ) as process:
        return list(process.stdout), process.wait()


def without_a_buffer(start):
    with start("printf abc; read go; printf de", shell=True, stdin=PIPE, stdout=PIPE, bufsize=0) as process:
        output = [isinstance(process.stdout, io.RawIOBase), process.stdout.read(2), process.stdout.read(9)]
        process.stdin.write(b"\n")
        return output, process.stdout.read()


def with_a_long_line(start):
    script = """printf '["'; head -c 2999999 /dev/zero | tr '\\0' x; printf 'ä"]\\nrest'"""
    with start(script, shell=True, stdout=PIPE, text=True) as process:
        return len(json.loads(process.stdout.readline())[0]), process.stdout.read(2), process.stdout.read()


def with_both_outputs(start):
    script = "head -c 200000 /dev/zero; head -c 200000 /dev/zero >&2; exit 3"
    process = start(script, shell=True, stdout=PIPE, stderr=PIPE)
    out, err = process.communicate()
    return len(out), len(err), process.poll(), process.returncode, process.communicate() == (out, err)


def with_input(start):
    process = start(["sort"], stdin=PIPE, stdout=PIPE, text=True)
    process.stdin.write("b\n")
    output = process.communicate("ä\na\n")
    return output, process.wait(), process.stdin.closed, process.stderr


def with_a_communicate_timeout(start):
    script = "trap 'echo two; exit 0' USR1; read a; echo $a; for i in $(seq 1200); do sleep 0.05; done"
    process = start(script, shell=True, stdin=PIPE, stdout=PIPE, text=True)
    with pytest.raises(subprocess.TimeoutExpired) as timed_out:
        process.communicate("one\n", timeout=1)
    while not timed_out.value.output:
        with pytest.raises(subprocess.TimeoutExpired) as timed_out:
            process.communicate(timeout=1)
    with pytest.raises(ValueError, match="input"):
        process.communicate("more")
    early_status = process.poll()
    process.send_signal(signal.SIGUSR1)
    return timed_out.value.output, timed_out.value.timeout, early_status, process.communicate(), process.poll()


def with_line_buffered_input(start):
    with start(["cat"], bufsize=1, stdin=PIPE, stdout=PIPE, text=True) as process:
        print("one", file=process.stdin)
        output = process.stdout.readline()
        process.stdin.close()
        return output, process.stdout.read(), process.wait()


def with_output_that_nobody_reads(start):
    with start(["yes"], stdout=PIPE) as process:
        line = process.stdout.readline()
        process.stdout.close()
        return line, process.wait(timeout=20)


def with_input_that_nobody_reads(start):
    process = start(["head", "-c1"], stdin=PIPE, stdout=PIPE)
    return process.communicate(b"x" * 3_000_000), process.returncode


def with_a_pipeline(start):
    with start(["seq", "100000"], stdout=PIPE) as one, start(["tail", "-n1"], stdin=one.stdout, stdout=PIPE) as other:
        return other.communicate(), one.wait()


def with_local_commands(start):
    with start("seq 100000; sleep 1", shell=True, stdout=PIPE) as numbers:
        counted = subprocess.run(["wc", "-l"], stdin=numbers.stdout, stdout=PIPE, check=True).stdout
    with start(["wc", "-l"], stdin=PIPE, stdout=PIPE) as counting:
        subprocess.run(["seq", "200000"], stdout=counting.stdin, check=True)
        counting.stdin.close()
        counted += counting.stdout.read()
    with start("yes", shell=True, stdout=PIPE) as endless:
        with subprocess.Popen(["head", "-n2"], stdin=endless.stdout, stdout=PIPE) as head:
            endless.stdout.close()
            return counted, head.communicate(), endless.wait() in (-13, 128 + 13)


def with_select(start):
    with start("read go; echo a; exec sleep 60", shell=True, stdin=PIPE, stdout=PIPE, stderr=PIPE) as process:
        early = select.select([process.stdout, process.stderr], [], [], 0)[0]
        process.stdin.close()
        readable = select.select([process.stdout, process.stderr], [], [], 20)[0]
        process.kill()
        return early, readable == [process.stdout], process.stdout.readline()


def with_input_that_was_not_flushed(start):
    with tempfile.TemporaryFile() as file:
        with start("cat; echo over", shell=True, stdin=PIPE, stdout=file) as process:
            process.stdin.write(b"kept back\n")
            process.stdin.close()
            process.wait()
        file.seek(0)
        return file.read(), process.returncode


def with_a_wrapped_file(start):
    with start(["printf", r"\344\n"], stdout=PIPE) as process:
        with io.TextIOWrapper(process.stdout, encoding="latin-1") as text:
            return text.read()


def with_an_output_file_that_is_closed_early(start):
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory) / "log"
        with log.open("w") as file:
            file.write("head\n")
            process = start("sleep 0.3; echo out; echo err >&2", shell=True, stdout=file, stderr=STDOUT)
        return process.wait(), sorted(log.read_text().split())


def with_a_signal(start):
    # Not SIGINT: commands ignore it where a shell has started these tests in the background.
    process = start("trap 'exit 7' USR1; echo ready; while :; do sleep 0.05; done", shell=True, stdout=PIPE)
    with process.stdout:
        process.stdout.readline()
        process.send_signal(signal.SIGUSR1)
        process.wait()
    return process.wait(), process.returncode, process.poll(), process.send_signal(signal.SIGUSR1)


@pytest.mark.parametrize(
    "use", [use for name, use in dict(globals()).items() if name.startswith(("with_", "without_"))]
)
def test_start_matches_subprocess_popen(worker, use):
    assert use(worker.start) == use(subprocess.Popen)


def test_unread_pipe_does_not_block_poll_wait_or_the_other_pipe(worker):
    script = "head -c 3000000 /dev/zero; head -c 3000000 /dev/zero >&2; echo over"

    def start():
        return worker.start(script, shell=True, stdout=PIPE, stderr=PIPE)

    with start() as process:
        until(lambda: process.poll() is not None)
        assert (len(process.stdout.read()), len(process.stderr.read())) == (3_000_005, 3_000_000)
    with start() as process:
        assert (process.wait(), len(process.stdout.read())) == (0, 3_000_005)
    with start() as process:
        assert (len(process.stderr.read()), len(process.stdout.read())) == (3_000_000, 3_000_005)


def test_slow_reader_applies_backpressure(worker):
    with worker.start(["cat", "/dev/zero"], stdout=PIPE) as process:
        process.stdout.read(10)
        time.sleep(1)
        assert len(process._inner.running.out.unread) < 8 << 20


@pytest.mark.parametrize("cwd", [None, "."])
@pytest.mark.parametrize(
    ("line", "message"), [("#! /missing/perl -w", "interpreter /missing/perl,"), ("#!/bin/sh\r", "/bin/sh.r,.*CRLF")]
)
def test_a_missing_interpreter_is_named(worker, cwd, line, message):
    worker.run("cat > tool; chmod +x tool", shell=True, input=f"{line}\n".encode(), check=True)
    with pytest.raises(FileNotFoundError, match=message):
        worker.run(["./tool"], cwd=cwd)


@pytest.mark.parametrize(("cwd", "message"), [(None, "dynamic loader /lib.*/no-"), (".", "dynamic loader")])
def test_a_missing_dynamic_loader_is_reported(worker, cwd, message):
    program = Path("/bin/true").read_bytes().replace(b"/ld-", b"/no-", 1)
    worker.run("cat > tool; chmod +x tool", shell=True, input=program, check=True)
    with pytest.raises(FileNotFoundError, match=message):
        worker.run(["./tool"], cwd=cwd)


def test_start_failure_is_raised_by_wait_and_read(worker):
    process = worker.start(["no-such-program"], stdout=PIPE)
    for call in (process.stdout.read, process.wait, process.poll, process.communicate, process.readline):
        with pytest.raises(FileNotFoundError, match="no-such-program"):
            call()
    assert process.returncode is None
    with pytest.raises(AttributeError, match="send_signal"):
        assert process.pid


@pytest.mark.usefixtures("cluster")
def test_asyncio_process_matches_asyncio_subprocess():
    async def use(start, cut):
        process = await start("read a; echo $a; printf 'a\\r\\nb' >&2", stdin=PIPE, stdout=PIPE, stderr=PIPE)
        output = await process.communicate(b"one\n")
        lines = await start("seq 3; head -c 30000 /dev/zero; echo; printf end", stdout=PIPE)
        numbers = [await lines.stdout.readline(), await lines.stdout.read(1)]
        async for line in lines.stdout:
            numbers.append(line)
            if len(numbers) == cut:
                break
        talking = await start("cat; exit 3", stdin=PIPE, stdout=PIPE)
        talking.stdin.write(b"one\n")
        talked = [await talking.stdout.readline()]
        talking.stdin.writelines([b"two\n", b"three\n"])
        await talking.stdin.drain()
        talking.stdin.close()
        await talking.stdin.wait_closed()
        talked += [await talking.stdout.read(), await talking.wait(), talking.stdin.is_closing()]
        endless = await start("exec sleep 60")
        endless.kill()
        talked.append(await endless.wait())
        return output, process.returncode, numbers, await lines.stdout.read(), await lines.wait(), talked

    async def run():
        async with aio.connect() as client, client.lease(wait=60) as worker:

            def start(script, **options):
                return worker.start(script, shell=True, **options)

            for cut in (4, 99):
                assert await use(start, cut) == await use(asyncio.create_subprocess_shell, cut)
            for begin in (asyncio.create_subprocess_shell, start):
                numbers = await begin("seq 100000", stdout=PIPE)
                counting = await asyncio.create_subprocess_exec("wc", "-l", stdin=PIPE, stdout=PIPE)
                await worker.run(["cat"], stdin=numbers.stdout, stdout=counting.stdin)
                counting.stdin.close()
                assert await counting.stdout.read() == b"100000\n"
                await counting.wait()
                await numbers.wait()
            text = await worker.start(["printf", r"a\r\n\303\244"], stdout=PIPE, text=True)
            assert [line async for line in text] == ["a\n", "ä"]
            assert await text.communicate() == ("", None)

    asyncio.run(run())


@pytest.mark.parametrize("shell", ["sh", "bash", "dash", "busybox sh"])
@pytest.mark.parametrize(
    ("directory", "program", "output"),
    [
        ("/usr", "pwd", "/usr\n"),
        ("./-", "pwd", "M ENOENT directory: no such directory"),
        ("/etc/passwd", "pwd", "M ENOTDIR directory: not a directory"),
        ("/", "none", "M ENOENT program: no such program"),
        ("/", "usr/none", "M ENOENT program: no such program"),
        ("/", "etc/passwd", "M EACCES program: not executable"),
        ("/", "/usr", "M EACCES program: not executable"),
    ],
)
def test_launch_script_changes_directory_in_any_shell(shell, directory, program, output):
    command = [*shell.split(), "-c", _command.LAUNCH_SCRIPT, "M ", directory, "", program, program]
    try:
        done = subprocess.run(
            command, stdout=PIPE, stderr=STDOUT, text=True, check=False, env={**os.environ, "CDPATH": "/"}
        )
    except FileNotFoundError:
        pytest.skip(f"{shell} is not installed")
    assert (done.stdout, done.returncode) == (output, 127 if output.startswith("M") else 0)


@pytest.mark.parametrize("shell", ["sh", "bash", "dash", "busybox sh"])
@pytest.mark.parametrize("program", ["./tool", "tool"])
@pytest.mark.parametrize(
    ("line", "output"), [("#!\t /missing/perl\t-w", "M ENOENT interpreter: /missing/perl"), ("#! /bin/sh -e", "ran\n")]
)
def test_launch_script_names_a_missing_interpreter_in_any_shell(shell, program, line, output, tmp_path):
    if not shutil.which(shell.split()[0]):
        pytest.skip(f"{shell} is not installed")
    (tmp_path / "tool").write_text(f"{line}\necho ran\n")
    (tmp_path / "tool").chmod(0o755)
    command = [*shell.split(), "-c", _command.LAUNCH_SCRIPT, "M ", tmp_path, "", program, program]
    env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    assert subprocess.run(command, stdout=PIPE, stderr=STDOUT, text=True, check=False, env=env).stdout == output


def test_invalid_text_raises_unless_errors_are_replaced(worker):
    invalid = ["printf", "a\\377"]
    assert (
        outcome(worker.run, invalid, **CAPTURED) is outcome(subprocess.run, invalid, **CAPTURED) is UnicodeDecodeError
    )
    assert worker.run(invalid, errors="replace", **CAPTURED).stdout == "a\ufffd"
    with worker.start(invalid, stdout=PIPE, text=True) as process, pytest.raises(UnicodeDecodeError):
        process.stdout.read()
    # A timeout can cut a character in two.
    with pytest.raises(subprocess.TimeoutExpired):
        worker.run("printf '\\303'; exec sleep 600", shell=True, timeout=0.5, **CAPTURED)


def test_reserved_variables_are_refused_unless_they_are_inherited(worker, monkeypatch):
    monkeypatch.setenv("TMPDIR", "/local")
    for env in ({"TMPDIR": "/x"}, {**os.environ, "REMUDA_JOB": "x"}):
        with pytest.raises(ValueError, match="reserved for the agent"):
            worker.run(["true"], env=env)
    env = {**os.environ, "REMUDA_LOG": "debug"}
    assert worker.run("test $TMPDIR != /local && echo $REMUDA_LOG", shell=True, env=env, **CAPTURED).stdout == "debug\n"


def test_lines_are_batched_in_order_and_a_single_one_arrives_at_once(worker, monkeypatch):
    calls = []
    write = _execution.Execution.write
    monkeypatch.setattr(_execution.Execution, "write", lambda *args, **more: calls.append(1) or write(*args, **more))
    lines = [f"{number}\n" for number in range(5_000)]

    with worker.start(["cat"], stdin=PIPE, stdout=PIPE, text=True, bufsize=1) as process:
        process.stdin.write("first\n")
        assert process.readline() == "first\n"
        process.stdin.writelines(lines)
        large = "x" * 300_000 + "\n"
        process.stdin.writelines([large, *lines])
        assert process.communicate("last")[0] == "".join([*lines, large, *lines, "last"])
    assert len(calls) < 1_000


def test_flushed_input_arrives_although_the_program_exits(worker):
    program = """
import remuda, subprocess, sys
worker = remuda.connect().resume(sys.argv[1])
process = worker.start("cat > flushed", shell=True, stdin=subprocess.PIPE, bufsize=0)
for _ in range(100):
    process.stdin.write(b"x")
"""
    with tempfile.TemporaryDirectory() as directory:
        worker.save(f"{directory}/lease")
        subprocess.run([sys.executable, "-c", program, f"{directory}/lease"], check=True)
    until(lambda: worker.run(["cat", "flushed"], **CAPTURED).stdout == "x" * 100)
