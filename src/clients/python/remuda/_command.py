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

from remuda._output import Taker
from remuda.agent.v1.execution_pb2 import ExecuteRequest, ExitStatus

Word = str | bytes | os.PathLike[Any]
Args = Word | Sequence[Word]

# Starts what follows the program `$3` in the folder `$1`, with the umask `$2` if there is one. Every shell has this built in.
ELSEWHERE = """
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
NO_WINDOWS = "it is only supported on Windows"
OWN_USER = "commands run as the worker's user and groups"
REFUSED: dict[str, tuple[tuple[object, ...], str]] = {
    "preexec_fn": ((None,), "no function of this process can run on the worker: use a script with `shell=True`"),
    "pass_fds": ((None, (), []), NO_FILES),
    "user": ((None,), OWN_USER),
    "group": ((None,), OWN_USER),
    "extra_groups": ((None,), OWN_USER),
    "startupinfo": ((None,), NO_WINDOWS),
    "creationflags": ((None, 0), NO_WINDOWS),
    "restore_signals": ((None, True), "commands always start with default signal handlers"),
    "process_group": ((None, 0), "each command has a process group of its own"),
}


class Local(TypedDict, total=False):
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
OF_THIS_MACHINE = re.compile(r"PATH|HOME|PWD|OLDPWD|SHLVL|_|USER|LOGNAME|SHELL|XDG_.*_(HOME|DIR)")
VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# The name of a program, and not a script.
NAME = re.compile(r"[\w./+-]+")


class Command:
    """A command as it was asked for, and how it ended."""

    def __init__(  # noqa: PLR0913
        self,
        args: Args,
        *,
        shell: bool,
        executable: Word | None,
        cwd: Word | None,
        env: Mapping[Any, Any] | None,
        umask: int,
        local: Local,
    ) -> None:
        """Refuse what cannot be meant on a worker."""
        _check_local(cast("Mapping[str, object]", local))
        words = _words(args, shell=shell, executable=executable)
        self.args = args
        self._program = words[0]
        variables = _variables(env or {})
        self._folder = None if cwd is None else _text(cwd)
        self._complaint: _Complaint | None = None
        if self._folder is not None or umask >= 0:
            self._complaint = _Complaint()
            folder = "." if self._folder is None else self._folder
            # `-` alone would be the folder before.
            folder = f"./{folder}" if folder.startswith("-") else folder
            mask = f"{umask:o}" if umask >= 0 else ""
            if odd := [f"{name}={value}" for name, value in variables.items() if not VARIABLE.fullmatch(name)]:
                # Some shells pass on only what can be a variable of theirs.
                words = ["env", *odd, *words]
            mark = self._complaint.mark.decode()
            words = ["/bin/sh", "-c", ELSEWHERE, mark, folder, mask, self._program, *words]
        self._started = words[0]
        self.request = ExecuteRequest(command=words, env=variables)

    def hear(self, sink: Taker) -> Taker:
        """Give what takes standard error in place of `sink`."""
        if self._complaint is None:
            return sink
        self._complaint.sink = sink
        return self._complaint

    async def end(self) -> None:
        """Pass on all output: the command has ended."""
        if self._complaint and not self._complaint.is_made:
            await self._complaint.pass_on()

    def status(self, ended: ExitStatus) -> int:
        """Give the status as `subprocess` has it, or raise what that raises where a program cannot be started."""
        if self._complaint and self._complaint.is_made:
            said = self._complaint.said.decode(errors="replace").partition(" ")[2]
            if said.startswith(":"):
                # The checks passed but `exec` failed, so this is the shell's own message.
                if ended.code == NOT_FOUND_STATUS:
                    words = f"{self._program} needs a dynamic loader or interpreter that does not exist on the worker"
                    raise FileNotFoundError(errno.ENOENT, words, self._program)
                raise PermissionError(errno.EACCES, f"not executable on the worker{said.rstrip()}", self._program)
            number, subject, words = said.split(" ", 2)
            if subject == "interpreter:":
                raise FileNotFoundError(errno.ENOENT, _missing_interpreter(self._program, words), self._program)
            file = self._folder if subject == "folder:" else self._program
            raise OSError(getattr(errno, number), f"{words} on the worker", file)
        if ended.failure.startswith(f"NOT_FOUND: {self._started} needs "):
            raise FileNotFoundError(errno.ENOENT, ended.failure.removeprefix("NOT_FOUND: "), self._started)
        if ended.failure.startswith("NOT_FOUND"):
            raise FileNotFoundError(errno.ENOENT, "no such program on the worker", self._started)
        if ended.failure.startswith("NOT_EXECUTABLE"):
            raise PermissionError(errno.EACCES, "not executable on the worker", self._started)
        if ended.failure:
            raise OSError(ended.failure)
        return -ended.signal or ended.code


class _Complaint:
    """Passes output on, except for the complaint of a shell that cannot start the command."""

    def __init__(self) -> None:
        self.mark = f"remuda:{uuid.uuid4().hex} ".encode()
        self.said = b""
        self.sink: Taker | None = None
        self._is_over = False

    @property
    def is_made(self) -> bool:
        return self.said.startswith(self.mark)

    async def write(self, data: bytes) -> None:
        self.said += data
        if self._is_over or not (self.is_made or self.mark.startswith(self.said)):
            await self.pass_on()

    async def pass_on(self) -> None:
        self._is_over = True
        said, self.said = self.said, b""
        if said and self.sink:
            await self.sink.write(said)


def _missing_interpreter(program: str, interpreter: str) -> str:
    """Describe a missing interpreter in the same words as the agent."""
    advice = "; convert the script's Windows (CRLF) line endings to LF" if interpreter.endswith("\r") else ""
    shown = interpreter.replace("\r", "\\r")
    return f"{program} needs the interpreter {shown}, which does not exist on the worker{advice}"


def _check_local(given: Mapping[str, object]) -> None:
    for name, value in given.items():
        if name not in Local.__annotations__:
            raise TypeError(f"unexpected keyword argument {name!r}")
        if name == "bufsize" and not isinstance(value, int | None):
            raise TypeError("bufsize must be an integer")
        permitted, why = REFUSED.get(name, ((value,), ""))
        if value not in permitted:
            raise ValueError(f"{name} cannot be {value!r} for a command on a worker: {why}")


def _words(args: Args, *, shell: bool, executable: Word | None) -> list[str]:
    """Give the program and its arguments."""
    words = [_text(args)] if isinstance(args, str | bytes | os.PathLike) else [_text(each) for each in args]
    if not words:
        raise ValueError("the command is empty")
    # `sh -c` takes the further items of a list for arguments of its own. Nobody means that who names a program.
    if shell and (len(words) == 1 or not NAME.fullmatch(words[0])):
        return [_text(executable or "/bin/sh"), "-c", *words]
    if executable is not None and not shell:
        # The program sees this as its own name, too: an agent starts what it calls.
        words[0] = _text(executable)
    return words


def _variables(env: Mapping[Any, Any]) -> dict[str, str]:
    """Give the variables for a command: with `subprocess` one copies `os.environ` to add to them."""
    variables = {_text(name): _text(value) for name, value in env.items()}
    if any(not name or "=" in name for name in variables):
        raise ValueError("illegal environment variable name")
    if os.environ.keys() <= variables.keys():
        return {
            name: value
            for name, value in variables.items()
            if not OF_THIS_MACHINE.fullmatch(name) or value != os.environ.get(name)
        }
    return variables


def _text(word: Word) -> str:
    """Give a word as the protocol has it."""
    text = os.fsdecode(word)
    if "\0" in text:
        raise ValueError("embedded null byte")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{word!r} is not valid UTF-8, as arguments and environment variables must be") from None
    return text
