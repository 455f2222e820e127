"""A real Gitea in a directory of its own, on loopback."""

import base64
import json
import os
import shutil
import signal
import subprocess

from farm import STAND_INS, TOOLS, answers, fetch, require
from remuda_testbed import until

SETTINGS = """
WORK_PATH = {directory}
[server]
HTTP_ADDR = {host}
HTTP_PORT = {port}
ROOT_URL = {url}/
USE_SUB_URL_PATH = true
LOCAL_ROOT_URL = {url}/
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
PATH = {directory}/gitea.db
SQLITE_JOURNAL_MODE = WAL
SQLITE_TIMEOUT = 10000
[api]
MAX_RESPONSE_ITEMS = 4
[security]
INSTALL_LOCK = true
[service]
DISABLE_REGISTRATION = true
[actions]
DEFAULT_ACTIONS_URL = self
ZOMBIE_TASK_TIMEOUT = {zombies}
[repository.release]
FILE_MAX_SIZE = 512
[attachment]
MAX_SIZE = 512
[cron.stop_zombie_tasks]
SCHEDULE = @every 2s
[cron.update_checker]
ENABLED = false
"""


class Gitea:
    def __init__(self, farm, below="", zombies="10m", host="127.0.0.1"):
        require(TOOLS / "gitea")
        directory, port = farm.directory / "gitea", next(farm.ports)
        self.farm, self.url = farm, f"http://{host}:{port}{below}"
        self.software = directory / "software"
        self.software.mkdir(parents=True)
        for program in [STAND_INS / "gitea-runner", TOOLS / "gitea/bin/act"]:
            shutil.copy(program, self.software)
        (directory / "app.ini").write_text(
            SETTINGS.format(directory=directory, host=host, port=port, url=self.url, zombies=zombies)
        )
        # Gitea refuses to run as root.
        other = ["unshare", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []
        self.command = [
            *other,
            "env",
            f"HOME={directory}",
            TOOLS / "gitea/bin/gitea",
            "--config",
            directory / "app.ini",
        ]
        self.admin("migrate")
        self.admin("admin user create --admin --username boss --password not-in-use --email boss@example.com")
        self.token = self.new_token("all")
        self.start()

    def admin(self, line):
        return subprocess.run([*self.command, *line.split()], capture_output=True, text=True, check=True).stdout.strip()

    def new_token(self, scopes):
        name = os.urandom(4).hex()
        return self.admin(
            f"admin user generate-access-token --username boss --token-name {name} --scopes {scopes} --raw"
        )

    def start(self):
        self.process = self.farm.spawn("gitea", *self.command, "web", stop_signal=signal.SIGKILL)
        until(lambda: answers(f"{self.url}/api/v1/version"))

    def api(self, path, body=None, method=None):
        return json.loads(
            fetch(f"{self.url}/api/v1/{path}", body, method, authorization=f"token {self.token}") or "null"
        )

    def repository(self, name):
        """Creates a repository and its organization, and returns the repository's address."""
        owner, _, own = name.partition("/")
        if owner != "boss" and not answers(f"{self.url}/api/v1/orgs/{owner}"):
            self.api("orgs", {"username": owner})
        self.api("user/repos" if owner == "boss" else f"orgs/{owner}/repos", {"name": own, "auto_init": True})
        return f"{self.url}/{name}"

    def push(self, repository, **jobs):
        """Commits a workflow, which cancels the previous one's jobs. Each job is one command or a full definition."""
        plain = {name: {"run": job} if isinstance(job, str) else job for name, job in jobs.items()}
        jobs = {name: {"runs-on": "remuda", "steps": [{"run": job.pop("run")}], **job} for name, job in plain.items()}
        text = json.dumps({"name": os.urandom(4).hex(), "on": "push", "jobs": jobs}, indent=2, ensure_ascii=False)
        path, body = (
            f"repos/{repository}/contents/.gitea/workflows/ci.yml",
            {"content": base64.b64encode(text.encode()).decode()},
        )
        before, known = len(self.listed(repository)), answers(f"{self.url}/api/v1/{path}")
        self.api(path, body | ({"sha": json.loads(known)["sha"]} if known else {}), "PUT" if known else "POST")
        # latency.py starts its clock when this returns.
        until(lambda: len(self.listed(repository)) > before, max_pause=0.1)

    def listed(self, repository):
        pages = (self.api(f"repos/{repository}/actions/jobs?limit=4&page={page}")["jobs"] for page in range(1, 99))
        return [job for page in iter(pages.__next__, []) for job in page]

    def jobs(self, repository):
        """Returns each job's name with its result, or with its status if it has not finished."""
        return [(job["name"], job.get("conclusion", job["status"])) for job in self.listed(repository)]

    def ends(self, repository, *wanted, seconds=90):
        until(lambda: not {state for _, state in self.jobs(repository)} & {"queued", "waiting", "in_progress"}, seconds)
        jobs = self.jobs(repository)
        assert sorted(jobs) == sorted(wanted), "\n".join(self.output(repository, at)[-4000:] for at in range(len(jobs)))

    def output(self, repository, at=-1):
        url = f"{self.url}/api/v1/repos/{repository}/actions/jobs/{self.listed(repository)[at]['id']}/logs"
        try:
            return fetch(url, authorization=f"token {self.token}")
        except OSError:
            return ""

    def runners(self):
        return self.api("admin/actions/runners")["runners"]

    def engine(self, farm, url, *more, token=None):
        # Add a byte order mark and CRLF, as Windows editors do.
        file = farm.file("gitea-token", f"\ufeff{token or self.token}\r\n")
        return farm.runners("gitea", url, "--gitea-token-file", file, "--software", self.software, *more)
