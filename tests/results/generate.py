"""Generates projects, local edits and shell jobs from a seeded random generator.

Every write has unique contents, so that a test can tell who wrote a file.
"""

import shutil

PACKAGES = ["app", "lib", "legacy"]
NAMES = ["a", "b", "read me"]
IGNORE_RULES = "/out/\ncache/\n.env\n"
IGNORED_FILES = ["out/a.xml", "out/b.xml", ".env"]

# The ways in which a script sends its output through another process. The slow filter always outlives the script.
OUTPUT_FILTERS = [
    "exec > >(tee /dev/null) 2>&1",
    "exec > >(sleep 0.1; cat)",
    'exec 2> >(while read -r line; do echo "log: $line"; done >&2)',
]


def is_ignored(path):
    return path in IGNORED_FILES or path.startswith("out/") or "/cache/" in path


def unique_text(random, author):
    return f"{author}-{random.getrandbits(48):x}"


def write(random, file):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(unique_text(random, "user") + "\n")


def project_path(random):
    return random.choice(["", *(f"{package}/" for package in PACKAGES)]) + random.choice(NAMES)


def create_project(random, top):
    for path in ["sub/keep", *(project_path(random) for _ in range(8))]:
        write(random, top / path)
    (top / ".gitignore").write_text(IGNORE_RULES)


def edit(random, top):
    """Make a few changes, as a user does before or during a job."""
    for _ in range(random.randrange(4)):
        file = top / project_path(random)
        match random.choice(["write", "write ignored", "delete", "rename", "chmod", "delete package"]):
            case "write ignored":
                write(random, top / random.choice(IGNORED_FILES))
            case "delete":
                file.unlink(missing_ok=True)
            case "rename" if file.exists():
                file.rename(file.with_name(random.choice(NAMES)))
            case "chmod" if file.exists():
                file.chmod(random.choice([0o600, 0o644, 0o755]))
            case "delete package":
                shutil.rmtree(top / random.choice(PACKAGES), ignore_errors=True)
            case _:
                write(random, file)


def action(random):
    """Return one line of a job. Jobs never read ignored files, because those differ on a worker by design."""
    file = f"'{project_path(random)}'"
    package = random.choice(PACKAGES)
    text = unique_text(random, "job")
    return random.choice(
        [
            f"echo {text} > {file}",
            f"echo {text} >> {file}",
            f"echo {text} > sub/{random.choice('ab')}",
            f"mkdir -p out; echo {text} > {random.choice(IGNORED_FILES)}",
            f"mkdir -p out; echo {text} | tee out/a.xml out/b.xml",
            f"[ -e {file} ] && mv {file} {text}",
            f"[ -d {package} ] && mv {package} {text}",
            f"rm -f {file}",
            f"[ -f {file} -a ! -x {file} ] && chmod +x {file}",
            f"cat {file} | tr a-z A-Z",
            f"seq {random.choice([3, 30000])}",
            f"echo {text} >&2",
            "sleep 0.5 &> /dev/null &",
        ]
    )


def cache_package(random, package):
    """Return a line that leaves an ignored file in a package, as Python does when it imports one."""
    return f"[ -d {package} ] && mkdir -p {package}/cache && echo {unique_text(random, 'job')} > {package}/cache/code"


def job(random):
    """Return a Bash script. It prints one line and reads one, so that a test can edit files while it runs."""
    output_filter = random.choice(OUTPUT_FILTERS) if random.randrange(4) == 0 else ""
    last_line = "(sleep 0.05; echo LAST) &" if random.randrange(8) == 0 else "echo LAST"

    lines = ["echo started; read -r", output_filter, "[ -e keep ] && echo in sub && cd .."]
    lines += [f"[ -d {package} ] && echo imported {package}" for package in PACKAGES]
    lines += [cache_package(random, package) for package in PACKAGES if random.randrange(2)]
    lines += [action(random) for _ in range(random.randrange(7))]
    lines += [last_line, f"exit {random.choice([0, 0, 3])}"]
    return "\n".join(lines)
