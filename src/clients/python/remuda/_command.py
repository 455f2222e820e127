"""Commands in the words of `subprocess`, as `run` and `start` of a worker take them, and what an agent is asked for.

An agent starts each command in the folder of the lease. A shell takes it elsewhere. Where it cannot, its only output is its
reason, after a word that nobody else knows.
"""

import errno
import os
import re
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict, cast

from remuda._output import OutputWriter
from remuda.agent.v1.execution_pb2 import ExecuteRequest, ExitStatus

Argument = str | bytes | os.PathLike[Any]
Args = Argument | Sequence[Argument]

# Starts what follows the program `$3` in the folder `$1`, with the umask `$2` if there is one. Every shell has this built in.
LAUNCH_SCRIPT = """
cannot() { printf %s "$0$1" >&2; exit 127; }
[ -n "$1" ] && CDPATH= cd -P "$1" 2> /dev/null || {
  if [ -d "$1" ]; then cannot 'EACCES folder: not permitted'; fi
  if [ -e "$1" ]; then cannot 'ENOTDIR folder: not a folder'; fi
  cannot 'ENOENT folder: no such folder'
}
unset OLDPWD
if [ -n "$2" ]; then umask "$2"; fi
case $3 in
  */*)
    if [ ! -e "$3" ]; then cannot 'ENOENT program: no such program'; fi
    if [ -d "$3" ] || [ ! -x "$3" ]; then cannot 'EACCES program: not executable'; fi
    remuda_file=$3 ;;
  *) remuda_file=$(command -v "$3" 2> /dev/null) || cannot 'ENOENT program: no such program' ;;
esac
remuda_line= remuda_blanks=' \t'
case $remuda_file in
  */*) if [ -f "$remuda_file" ] && [ -r "$remuda_file" ]; then read -r remuda_line < "$remuda_file"; fi ;;
esac
case $remuda_line in
  '#!'*)
    remuda_line=${remuda_line#??}
    remuda_line=${remuda_line#"${remuda_line%%[!"$remuda_blanks"]*}"}
    remuda_line=${remuda_line%%["$remuda_blanks"]*}
    if [ -n "$remuda_line" ] && [ ! -e "$remuda_line" ]; then cannot "ENOENT interpreter: $remuda_line"; fi ;;
esac
shift 3
exec "$@"
"""

# The exit status of a shell that cannot find a file that it needs to run a command.
NOT_FOUND_STATUS = 127

# Why arguments of `subprocess.Popen` are refused unless they ask for nothing.
NO_FILES = "open files of this process do not exist on the worker: use `stdin`, or `upload`"
WINDOWS_ONLY = "it is only supported on Windows"
FIXED_USER = "commands run as the worker's user and groups"
UNSUPPORTED_OPTIONS: dict[str, tuple[tuple[object, ...], str]] = {
    "preexec_fn": ((None,), "no function of this process can run on the worker: use a script with `shell=True`"),
    "pass_fds": ((None, (), []), NO_FILES),
    "user": ((None,), FIXED_USER),
    "group": ((None,), FIXED_USER),
    "extra_groups": ((None,), FIXED_USER),
    "startupinfo": ((None,), WINDOWS_ONLY),
    "creationflags": ((None, 0), WINDOWS_ONLY),
    "restore_signals": ((None, True), "commands always start with default signal handlers"),
    "process_group": ((None, 0), "each command has a process group of its own"),
}


class LocalOptions(TypedDict, total=False):
    """Arguments of `subprocess.Popen` that have nothing to change on a worker."""

    preexec_fn: None
    pass_fds: tuple[()]
    user: None
    group: None
    extra_groups: None
    startupinfo: None
    creationflags: Literal[0]
    restore_signals: Literal[True]
    process_group: Literal[0] | None
    # Whatever their value: each command has a group and files of its own, and its output is read as it comes.
    close_fds: bool
    start_new_session: bool
    bufsize: int | None
    pipesize: int


# What a copy of `os.environ` says about this machine, and the worker knows better.
HOST_SPECIFIC_VARIABLES = re.compile(r"PATH|HOME|PWD|OLDPWD|SHLVL|_|USER|LOGNAME|SHELL|XDG_.*_(HOME|DIR)")
SHELL_VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# The name of a program, and not a script.
PROGRAM_NAME = re.compile(r"[\w./+-]+")


class Command:
    """A command as it was asked for, and how it ended."""

    def __init__(  # noqa: PLR0913
        self,
        args: Args,
        *,
        shell: bool,
        executable: Argument | None,
        cwd: Argument | None,
        env: Mapping[Any, Any] | None,
        umask: int,
        local: LocalOptions,
    ) -> None:
        """Refuse what cannot be meant on a worker."""
        _check_local_options(cast("Mapping[str, object]", local))
        argv = _argv(args, shell=shell, executable=executable)
        self.args = args
        self._program = argv[0]
        variables = _environment(env or {})
        self._directory = None if cwd is None else _to_str(cwd)
        self._launch_error: _LaunchErrorFilter | None = None
        if self._directory is not None or umask >= 0:
            self._launch_error = _LaunchErrorFilter()
            directory = "." if self._directory is None else self._directory
            # `-` alone would be the folder before.
            directory = f"./{directory}" if directory.startswith("-") else directory
            mask = f"{umask:o}" if umask >= 0 else ""
            if non_shell_variables := [
                f"{name}={value}" for name, value in variables.items() if not SHELL_VARIABLE_NAME.fullmatch(name)
            ]:
                # Some shells pass on only what can be a variable of theirs.
                argv = ["env", *non_shell_variables, *argv]
            marker = self._launch_error.marker.decode()
            argv = ["/bin/sh", "-c", LAUNCH_SCRIPT, marker, directory, mask, self._program, *argv]
        self._executable = argv[0]
        self.request = ExecuteRequest(command=argv, env=variables)

    def wrap_stderr(self, sink: OutputWriter) -> OutputWriter:
        """Give what takes standard error in place of `sink`."""
        if self._launch_error is None:
            return sink
        self._launch_error.sink = sink
        return self._launch_error

    async def end(self) -> None:
        """Pass on all output: the command has ended."""
        if self._launch_error and not self._launch_error.has_error:
            await self._launch_error.flush()

    def status(self, exit_status: ExitStatus) -> int:
        """Give the status as `subprocess` has it, or raise what that raises where a program cannot be started."""
        if self._launch_error and self._launch_error.has_error:
            report = self._launch_error.buffered.decode(errors="replace").partition(" ")[2]
            if report.startswith(":"):
                # The checks passed but `exec` failed, so this is the shell's own message.
                if exit_status.code == NOT_FOUND_STATUS:
                    message = f"{self._program} needs a dynamic loader or interpreter that does not exist on the worker"
                    raise FileNotFoundError(errno.ENOENT, message, self._program)
                raise PermissionError(errno.EACCES, f"not executable on the worker{report.rstrip()}", self._program)
            errno_name, subject, message = report.split(" ", 2)
            if subject == "interpreter:":
                raise FileNotFoundError(errno.ENOENT, _missing_interpreter(self._program, message), self._program)
            file = self._directory if subject == "folder:" else self._program
            raise OSError(getattr(errno, errno_name), f"{message} on the worker", file)
        if exit_status.failure.startswith(f"NOT_FOUND: {self._executable} needs "):
            raise FileNotFoundError(errno.ENOENT, exit_status.failure.removeprefix("NOT_FOUND: "), self._executable)
        if exit_status.failure.startswith("NOT_FOUND"):
            raise FileNotFoundError(errno.ENOENT, "no such program on the worker", self._executable)
        if exit_status.failure.startswith("NOT_EXECUTABLE"):
            raise PermissionError(errno.EACCES, "not executable on the worker", self._executable)
        if exit_status.failure:
            raise OSError(exit_status.failure)
        return -exit_status.signal or exit_status.code


class _LaunchErrorFilter:
    """Passes output on, except for the complaint of a shell that cannot start the command."""

    def __init__(self) -> None:
        self.marker = f"remuda:{uuid.uuid4().hex} ".encode()
        self.buffered = b""
        self.sink: OutputWriter | None = None
        self._is_passing_through = False

    @property
    def has_error(self) -> bool:
        return self.buffered.startswith(self.marker)

    async def write(self, data: bytes) -> None:
        self.buffered += data
        if self._is_passing_through or not (self.has_error or self.marker.startswith(self.buffered)):
            await self.flush()

    async def flush(self) -> None:
        self._is_passing_through = True
        buffered, self.buffered = self.buffered, b""
        if buffered and self.sink:
            await self.sink.write(buffered)


def _missing_interpreter(program: str, interpreter: str) -> str:
    """Describe a missing interpreter in the same words as the agent."""
    advice = "; convert the script's Windows (CRLF) line endings to LF" if interpreter.endswith("\r") else ""
    shown = interpreter.replace("\r", "\\r")
    return f"{program} needs the interpreter {shown}, which does not exist on the worker{advice}"


def _check_local_options(options: Mapping[str, object]) -> None:
    for name, value in options.items():
        if name not in LocalOptions.__annotations__:
            raise TypeError(f"unexpected keyword argument {name!r}")
        if name == "bufsize" and not isinstance(value, int | None):
            raise TypeError("bufsize must be an integer")
        permitted, explanation = UNSUPPORTED_OPTIONS.get(name, ((value,), ""))
        if value not in permitted:
            raise ValueError(f"{name} cannot be {value!r} for a command on a worker: {explanation}")


def _argv(args: Args, *, shell: bool, executable: Argument | None) -> list[str]:
    """Give the program and its arguments."""
    argv = [_to_str(args)] if isinstance(args, str | bytes | os.PathLike) else [_to_str(each) for each in args]
    if not argv:
        raise ValueError("the command is empty")
    # `sh -c` takes the further items of a list for arguments of its own. Nobody means that who names a program.
    if shell and (len(argv) == 1 or not PROGRAM_NAME.fullmatch(argv[0])):
        return [_to_str(executable or "/bin/sh"), "-c", *argv]
    if executable is not None and not shell:
        # The program sees this as its own name, too: an agent starts what it calls.
        argv[0] = _to_str(executable)
    return argv


def _environment(env: Mapping[Any, Any]) -> dict[str, str]:
    """Give the variables for a command: with `subprocess` one copies `os.environ` to add to them."""
    variables = {_to_str(name): _to_str(value) for name, value in env.items()}
    if any(not name or "=" in name for name in variables):
        raise ValueError("illegal environment variable name")
    if os.environ.keys() <= variables.keys():
        return {
            name: value
            for name, value in variables.items()
            if not HOST_SPECIFIC_VARIABLES.fullmatch(name) or value != os.environ.get(name)
        }
    return variables


def _to_str(argument: Argument) -> str:
    """Give a word as the protocol has it."""
    text = os.fsdecode(argument)
    if "\0" in text:
        raise ValueError("embedded null byte")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{argument!r} is not valid UTF-8, as arguments and environment variables must be") from None
    return text
