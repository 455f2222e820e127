"""Translates the arguments of `subprocess` into a request for an agent, and the exit status back.

An agent starts every command in the job's working directory, so `cwd` and `umask` are applied by a shell script. If that
script cannot start the program, it writes the reason to standard error after a random marker, which tells it from the
program's output.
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

# The script that applies `cwd` and `umask`, using only shell builtins. `$0` is the marker, `$1` the directory, `$2` the
# umask or an empty string, and `$3` the program to check. The remaining arguments are the command to run.
LAUNCH_SCRIPT = """
cannot() { printf %s "$0$1" >&2; exit 127; }
[ -n "$1" ] && CDPATH= cd -P "$1" 2> /dev/null || {
  if [ -d "$1" ]; then cannot 'EACCES directory: permission denied'; fi
  if [ -e "$1" ]; then cannot 'ENOTDIR directory: not a directory'; fi
  cannot 'ENOENT directory: no such directory'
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

# The arguments of `subprocess.Popen` that cannot work remotely, with their accepted values and the reason to give for others.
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
    """Arguments of `subprocess.Popen` that are accepted for compatibility, but have no effect on the worker."""

    preexec_fn: None
    pass_fds: tuple[()]
    user: None
    group: None
    extra_groups: None
    startupinfo: None
    creationflags: Literal[0]
    restore_signals: Literal[True]
    process_group: Literal[0] | None
    # These accept any value, because each command has its own process group and file descriptors anyway.
    close_fds: bool
    start_new_session: bool
    bufsize: int | None
    pipesize: int


# Variables that describe the local machine. A copy of `os.environ` must not override the worker's values for them.
HOST_SPECIFIC_VARIABLES = re.compile(r"PATH|HOME|PWD|OLDPWD|SHLVL|_|USER|LOGNAME|SHELL|XDG_.*_(HOME|DIR)")
# Variables that only the agent may set. The exceptions configure clients, which a job may use too.
RESERVED_VARIABLES = re.compile(r"TMPDIR|REMUDA_(?!(ENDPOINTS|PROXY|CACERT|HOST_TIMEOUT|OUTPUT|LOG|LOG_FORMAT)$).*")
SHELL_VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# Matches a plain program name or path, as opposed to shell code.
PROGRAM_NAME = re.compile(r"[\w./+-]+")


class Command:
    """Builds the request for one command, and interprets its exit status."""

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
        """Validate the arguments and build the request."""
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
            # `cd` would take a leading `-` for an option or for the previous directory.
            directory = f"./{directory}" if directory.startswith("-") else directory
            mask = f"{umask:o}" if umask >= 0 else ""
            if non_shell_variables := [
                f"{name}={value}" for name, value in variables.items() if not SHELL_VARIABLE_NAME.fullmatch(name)
            ]:
                # Some shells drop variables whose names are not valid shell identifiers.
                argv = ["env", *non_shell_variables, *argv]
            marker = self._launch_error.marker.decode()
            argv = ["/bin/sh", "-c", LAUNCH_SCRIPT, marker, directory, mask, self._program, *argv]
        self._executable = argv[0]
        self.request = ExecuteRequest(command=argv, env=variables)

    def wrap_stderr(self, sink: OutputWriter) -> OutputWriter:
        """Return the writer for standard error: `sink` itself, or a filter that removes the launch script's error."""
        if self._launch_error is None:
            return sink
        self._launch_error.sink = sink
        return self._launch_error

    async def end(self) -> None:
        """Flush any output that the filter has held back. Call this after the command has exited."""
        if self._launch_error and not self._launch_error.has_error:
            await self._launch_error.flush()

    def status(self, exit_status: ExitStatus) -> int:
        """Return the exit status as `subprocess` would, or raise the same `OSError` if the program could not be started."""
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
            file = self._directory if subject == "directory:" else self._program
            raise OSError(getattr(errno, errno_name), f"{message} on the worker", file)
        if exit_status.failure.startswith(f"NOT_FOUND: {self._executable} needs "):
            raise FileNotFoundError(errno.ENOENT, exit_status.failure.removeprefix("NOT_FOUND: "), self._executable)
        if exit_status.failure.startswith("NOT_FOUND"):
            raise FileNotFoundError(errno.ENOENT, "no such program on the worker", self._executable)
        if exit_status.failure.startswith("NOT_EXECUTABLE"):
            raise _execution_error(exit_status.failure, self._executable)
        if exit_status.failure:
            raise OSError(exit_status.failure)
        return -exit_status.signal or exit_status.code


def _execution_error(failure: str, executable: str) -> OSError:
    """Return the error for a program that exists but could not be executed, with the cause that the agent reported."""
    cause = re.search(r": ([^:]+) \(os error (\d+)\)$", failure)
    if cause and int(cause[2]) == errno.E2BIG:
        return OSError(errno.E2BIG, cause[1], executable)

    # Callers catch `PermissionError` for every problem with the file itself.
    detail = f": {cause[1]}" if cause else ""
    return PermissionError(errno.EACCES, f"not executable on the worker{detail}", executable)


class _LaunchErrorFilter:
    """Forwards standard error, unless it starts with the marker of an error from the launch script."""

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
    """Return the program and its arguments, wrapped in a shell if `shell` is set."""
    argv = [_to_str(args)] if isinstance(args, str | bytes | os.PathLike) else [_to_str(argument) for argument in args]
    if not argv:
        raise ValueError("the command is empty")
    # `sh -c` would treat the rest of a list as its own arguments, so a program name with arguments runs without a shell.
    if shell and (len(argv) == 1 or not PROGRAM_NAME.fullmatch(argv[0])):
        return [_to_str(executable or "/bin/sh"), "-c", *argv]
    if executable is not None and not shell:
        # Unlike with `subprocess`, this also becomes the program's `argv[0]`, because an agent cannot set that separately.
        argv[0] = _to_str(executable)
    return argv


def _environment(env: Mapping[Any, Any]) -> dict[str, str]:
    """Return the variables to send, without those from `os.environ` that describe this machine. Refuse reserved ones."""
    variables = {_to_str(name): _to_str(value) for name, value in env.items()}
    if any(not name or "=" in name for name in variables):
        raise ValueError("illegal environment variable name")
    is_copy = os.environ.keys() <= variables.keys()

    for name, value in list(variables.items()):
        is_reserved = RESERVED_VARIABLES.fullmatch(name)
        if value == os.environ.get(name) and (is_reserved or (is_copy and HOST_SPECIFIC_VARIABLES.fullmatch(name))):
            del variables[name]
        elif is_reserved:
            raise ValueError(f"{name} is reserved for the agent: set it in the command, as in `env {name}=.. CMD`")
    return variables


def _to_str(argument: Argument) -> str:
    """Convert an argument or variable to the UTF-8 string that the protocol requires."""
    text = os.fsdecode(argument)
    if "\0" in text:
        raise ValueError("embedded null byte")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{argument!r} is not valid UTF-8, as arguments and environment variables must be") from None
    return text
