"""The two ways to run GitLab's jobs: the driver for the custom executor, and `gitlab-runner run-single`.

Neither Debian nor conda-forge packages gitlab-runner, so these tests call the driver as that program does, and replace
`run-single` with a script that prints its log lines. `Job` follows `executors/custom/custom.go` of gitlab-runner 19.8.
"""

import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from farm import IS_ROOT, Farm, JsonServer, needs_fresh_root, readiness, require
from remuda_testbed import until
from remuda_testbed.http import serving

DRIVER = Path(__file__).parents[2] / "cluster/gitlab/remuda-driver"
BUILD_FAILURE, SYSTEM_FAILURE = 11, 12
JOB_IDS = itertools.count(1)


class Job:
    """One job, as gitlab-runner presents it to the driver of a custom executor. `variables` are already expanded."""

    def __init__(self, farm, name, *, project=7, settings="", variables=(), **fields):
        require(Path(shutil.which("jq") or "jq"))
        number = next(JOB_IDS)
        self.directory, self.output = farm.directory / f"custom-executor-{number}", ""
        self.directory.mkdir(mode=0o700)
        self.driver = shutil.copy(DRIVER, self.directory)
        (self.directory / "remuda-driver.env").write_text(f"REMUDA_POOL=default\n{settings}")
        variables = dict(variables)
        response = {
            "id": number,
            "token": "glcbt-job",
            "job_info": {"name": name, "project_id": project, "project_full_path": "web/shop", "pipeline_id": 31},
            "git_info": {"repo_url": "https://gitlab-ci-token:glcbt-job@gitlab.example/web/shop.git", "ref": "fix/ü"},
            "variables": [{"key": key, "value": value, "public": key != "SECRET"} for key, value in variables.items()],
            "image": {"name": ""},
            "services": None,
        }
        (self.directory / "response.json").write_text(json.dumps(response | fields))
        self.environment = farm.environment | {f"CUSTOM_ENV_{key}": value for key, value in variables.items()}
        self.environment |= {
            "CUSTOM_ENV_CI_JOB_SERVICES": json.dumps([{"name": it["name"]} for it in fields.get("services", [])]),
            "JOB_RESPONSE_FILE": str(self.directory / "response.json"),
            "BUILD_EXIT_CODE_FILE": str(self.directory / "exit-code"),
            "BUILD_FAILURE_EXIT_CODE": str(BUILD_FAILURE),
            "SYSTEM_FAILURE_EXIT_CODE": str(SYSTEM_FAILURE),
        }

    def start(self, *arguments):
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        how = {"env": self.environment, "cwd": self.directory, "start_new_session": True}
        return subprocess.Popen([self.driver, *arguments], **pipes, **how)

    def finish(self, process):
        self.stdout, stderr = process.communicate(timeout=300)
        self.output = self.stdout + stderr
        print(process.args[1:], self.output)
        return process.returncode

    def prepare(self):
        """Runs the config and prepare stages, and returns the driver's status."""
        if status := self.finish(self.start("config")):
            return status
        self.config = json.loads(self.stdout)
        return self.finish(self.start("prepare"))

    def start_script(self, text, stage="build_script"):
        builds, cache = self.config["builds_dir"], self.config["cache_dir"]
        # As in GitLab's scripts, the commands do not read the script itself as their input.
        script = f"set -e; CACHE={cache}; mkdir -p {builds}/shop; cd {builds}/shop\n: | {{\n{text}\n}}\nexit 0\n"
        (self.directory / "script").write_text(script)
        return self.start("run", self.directory / "script", stage)

    def run(self, text, stage="build_script"):
        return self.finish(self.start_script(text, stage))

    def cleanup(self):
        assert self.finish(self.start("cleanup")) == 0


@pytest.mark.sample
def test_the_driver_lists_each_job_with_its_own_result_and_keeps_a_projects_cache(new_farm):
    farm = new_farm("--secure", workers=1)
    farm.run("pool", "update", "default", "--set", "faults.worker_jobs=1")
    green = Job(farm, "-build: [it's, $(x)]")
    assert green.prepare() == 0
    assert green.run("echo glcbt-job >source", "get_sources") == 0
    assert (green.run("wc -l <source"), green.output) == (0, "1\n")
    assert green.run("exit 4", "after_script") == BUILD_FAILURE
    assert green.run('mkdir -p "$CACHE"; touch "$CACHE/archive"', "archive_cache") == 0
    green.cleanup()

    # A pipeline cannot get another project's cache by setting variables.
    red = Job(farm, "red", project=8, variables={"CI_PROJECT_ID": "7"})
    assert red.prepare() == 0
    assert red.run('test ! -e "$CACHE/archive"; exit 125') == BUILD_FAILURE
    assert (red.directory / "exit-code").read_text() == "125\n"
    assert red.run("true", "upload_artifacts_on_failure") == 0
    red.cleanup()

    warm = Job(farm, "warm")
    assert warm.prepare() == 0
    # Jobs keep caches only where they have users of their own.
    assert warm.run("test ! -e source" + ('; test -e "$CACHE/archive"' if IS_ROOT else "")) == 0
    warm.cleanup()
    farm.settles()
    listed = farm.jobs(repository="web.shop", run="31", branch="fix")
    assert listed == [("-build: [it's, $(x)]", "succeeded"), ("red", "failed"), ("warm", "succeeded")]
    farm.keeps_no("glcbt-job")


def test_the_driver_lists_no_unfinished_job_as_succeeded(farm):
    cancelled = Job(farm, "cancelled")
    assert cancelled.prepare() == 0
    script = cancelled.start_script("trap 'exit 0' TERM; echo begun; sleep 600 & wait")
    assert script.stdout.readline() == "begun\n"
    os.killpg(script.pid, signal.SIGTERM)
    assert cancelled.finish(script) != 0
    assert cancelled.run("true", "after_script") == 0
    cancelled.cleanup()

    between_stages = Job(farm, "between-stages")
    assert (between_stages.prepare(), between_stages.run("true", "get_sources")) == (0, 0)
    between_stages.cleanup()

    stopped = Job(farm, "stopped")
    assert stopped.prepare() == 0
    script = stopped.start_script("echo begun; sleep 600")
    assert script.stdout.readline() == "begun\n"
    farm.run("stop", "stopped")
    assert (stopped.finish(script), "lost its worker" in stopped.output) == (SYSTEM_FAILURE, True)
    stopped.cleanup()

    no_image = Job(farm, "no-image", services=[{"name": "localhost/database"}])
    assert (no_image.prepare(), "also needs `image:`" in no_image.output) == (BUILD_FAILURE, True)
    no_image.cleanup()

    no_pool = Job(farm, "no-pool", settings="REMUDA_POOL=missing")
    assert (no_pool.prepare(), "missing" in no_pool.output) == (SYSTEM_FAILURE, True)
    no_pool.cleanup()
    farm.settles()
    states = {"between-stages": "stopped", "cancelled": "stopped", "no-image": "failed", "stopped": "stopped"}
    assert dict(farm.jobs()) == states


@needs_fresh_root
@pytest.mark.slow
def test_the_driver_runs_a_job_in_its_image_with_its_services_or_fails_it(new_farm):
    farm = new_farm("--root", "host", workers=1)
    no_docker = Job(farm, "no-docker", image={"name": "localhost/base"})
    assert (no_docker.prepare(), "no running Docker daemon" in no_docker.output) == (SYSTEM_FAILURE, True)
    assert no_docker.run("touch file; setpriv --reuid=65534 cat $PWD/file", "get_sources") == 0
    no_docker.cleanup()

    # The images are made here, so that no registry is needed.
    prepare = """apt-get update -qq && apt-get install -qq --no-install-recommends docker.io iptables busybox-static &&
        mkdir -p /opt/image/bin /opt/image/etc && cp /bin/busybox /opt/image/bin && echo ID=tiny >/opt/image/etc/os-release &&
        chroot /opt/image /bin/busybox --install -s /bin"""
    start = """dockerd >/var/log/dockerd.log 2>&1 & until docker info >/dev/null 2>&1; do sleep .1; done
        tar -C /opt/image -c . | docker import --change 'USER 1000' - localhost/base
        tar -C /opt/image -c . | docker import --change 'EXPOSE 80' - localhost/team/web:1"""
    prepare, start = (json.dumps(["sh", "-c", text]) for text in [prepare, start])
    farm.run("pool", "update", "default", f"--set=root.prepare={prepare}", f"--set=root.start={start}")
    until(lambda: re.search("^root.*prepared", farm.run("worker", "get", "w-1"), re.MULTILINE), seconds=600)

    serve = 'sleep 2; echo "$GREETING$SECRET" >/index.html; ln -s /root/builds/shop/file /file; exec httpd -f -h /'
    service = {"name": "localhost/team/web:1", "alias": "web", "entrypoint": ["sh", "-c"], "command": [serve]}
    variables = {"GREETING": "it's $me", "SECRET": "hidden"}
    image, local = {"name": "localhost/base"}, "CONTAINER_OPTIONS=(-e A=1 --pull=missing)"
    job = Job(farm, "job", image=image, services=[service], variables=variables, settings=local)
    assert job.prepare() == 0
    assert job.run("echo source >file", "get_sources") == 0
    script = "cat /etc/os-release file; id -u; echo $A | tee built; wget -qO- web; wget -qO- localhost-team-web/file"
    assert (job.run(script), job.output) == (0, "ID=tiny\nsource\n1000\n1\nit's $me\nsource\n")
    assert (job.run("exit 3", "after_script"), (job.directory / "exit-code").read_text()) == (BUILD_FAILURE, "3\n")
    assert job.run("test -e built", "upload_artifacts_on_success") == 0
    job.cleanup()

    cancelled = Job(farm, "cancelled", settings=f"DEFAULT_IMAGE=localhost/base; {local}")
    assert cancelled.prepare() == 0
    script = cancelled.start_script("echo begun; sleep 600")
    assert script.stdout.readline() == "begun\n"
    os.killpg(script.pid, signal.SIGKILL)
    cancelled.finish(script)
    assert (cancelled.run("cat /etc/os-release", "after_script"), cancelled.output) == (0, "ID=tiny\n")
    cancelled.cleanup()

    for name, more, wanted in [
        ("bad-image", {"image": {"name": "localhost/Invalid"}}, "invalid reference format"),
        ("not-pulled", {"image": image}, "localhost/v2/"),
        ("bad-login", {"image": image, "variables": {"DOCKER_AUTH_CONFIG": "{hunter2"}}, "not a JSON object"),
    ]:
        bad = Job(farm, name, **more)
        assert (bad.prepare(), wanted in bad.output, "hunter2" in bad.output) == (SYSTEM_FAILURE, True, False)
        bad.cleanup()
    farm.settles()
    assert [name for name, state in farm.jobs() if state == "succeeded"] == ["job"]


def containers(job: Job) -> list[list[str]]:
    """Runs the prepare stage on this machine, and returns the arguments of each `docker run` and `docker create`.

    The lines of an `--env-file` follow as `secret LINE`.
    """
    programs, record = job.directory / "bin", job.directory / "containers"
    programs.mkdir()
    (job.directory / "remuda/stages").mkdir(parents=True)
    (programs / "remuda").write_text('#!/bin/sh\nwhile [ "$1" != -- ]; do shift; done; shift; exec "$@"\n')
    (programs / "docker").write_text(f"""#!{sys.executable}
import json, sys
words = sys.argv[3:]
if "--env-file" in words:
    words += [f"secret {{line}}" for line in open(words[words.index("--env-file") + 1]).read().splitlines()]
if sys.argv[1] == "--config":
    print(json.dumps(words), file=open("{record}", "a"))
""")
    for program in programs.iterdir():
        program.chmod(0o755)

    job.environment |= {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(job.directory)}
    status = job.finish(job.start("prepare"))
    return [json.loads(line) for line in record.read_text().splitlines()] if status == 0 else []


def environment(words: list[str]) -> dict[str, str]:
    return dict(word.removeprefix("--env=").split("=", 1) for word in words if word.startswith("--env="))


def test_containers_get_the_values_that_gitlab_runner_has_computed(farm: Farm) -> None:
    """`Build.GetServiceVariables` and `createContainerConfig` of gitlab-runner 19.8."""
    computed = {"PASSWORD": "pa$word", "HASH": "$2b$12$abc", "TEXT": "a\nb", "CI_PROJECT_DIR": "/builds/shop"}
    secrets = {"SECRET": "hid$den", "KEY": "two\nlines", "FILE": "content", "VAULT": "from vault"}
    listed = [
        {"key": "PASSWORD", "value": "pa$$word", "public": True},
        {"key": "HASH", "value": "$2b$12$abc", "public": True, "raw": True},
        {"key": "TEXT", "value": "a\nb", "public": True},
        {"key": "SECRET", "value": "a default in the pipeline", "public": True},
        {"key": "SECRET", "value": "hid$$den"},
        {"key": "KEY", "value": "two\nlines"},
        {"key": "FILE", "value": "content", "public": True, "file": True},
        {"key": "VAULT", "value": "a default in the pipeline", "public": True},
    ]
    own = [{"key": "A", "value": "one"}, {"key": "B", "value": "${A}-two"}]
    fields = {"image": {"name": "base"}, "services": [{"name": "db", "variables": own}], "secrets": {"VAULT": {}}}
    job = Job(farm, "job", variables=computed | secrets, **fields)
    response = job.directory / "response.json"
    response.write_text(json.dumps(json.loads(response.read_text()) | {"variables": listed}))
    job.environment["CUSTOM_ENV_CI_JOB_SERVICES"] = json.dumps([{"variables": {"A": "one", "B": "one-two"}}])

    service, container = containers(job)
    assert environment(service) == computed | {"A": "one", "B": "one-two"}
    assert environment(container) == computed
    assert [word for word in service + container if word.startswith("secret ")] == ["secret SECRET=hid$den"]


@pytest.mark.parametrize(("value", "is_raw", "works"), [("one", False, True), ("$a", True, True), ("$a", False, False)])
def test_a_service_variable_that_an_old_runner_has_not_expanded_fails_the_job(
    farm: Farm, value: str, *, is_raw: bool, works: bool
) -> None:
    service = {"name": "db", "variables": [{"key": "A", "value": value, "raw": is_raw}]}
    job = Job(farm, "job", image={"name": "base"}, services=[service])
    assert [environment(words) for words in containers(job)] == ([{"A": value}, {}] if works else [])
    assert ("needs gitlab-runner 19.0" in job.output) != works


@pytest.mark.parametrize(("options", "policy"), [("", "--pull=always"), ("--pull=never", "--pull=never")])
def test_a_job_and_its_services_have_the_same_mounts_and_pull_policy(farm: Farm, options: str, policy: str) -> None:
    """`createHostConfigForService` and `GetPullPolicies` of gitlab-runner 19.8."""
    job = Job(farm, "job", image={"name": "base"}, services=[{"name": "db"}], settings=f"CONTAINER_OPTIONS=({options})")
    service, container = containers(job)
    for words in [service, container]:
        assert f"{job.directory}/builds:{job.directory}/builds" in words
        assert [word for word in words if word.startswith("--pull")][-1:] == [policy]


@pytest.mark.parametrize(
    ("field", "values", "is_protected"),
    [
        (True, [], True),
        (False, ["true"], False),
        (None, ["true", "false"], True),
        (None, ["false", "true"], False),
        (None, [], False),
    ],
)
def test_only_the_server_gives_a_job_the_caches_of_protected_branches(
    farm: Farm, *, field: bool | None, values: list[str], is_protected: bool
) -> None:
    """`Build.IsProtected` of gitlab-runner 19.8."""
    job = Job(farm, "job")
    response = json.loads((job.directory / "response.json").read_text())
    response["git_info"]["protected"] = field
    response["variables"] = [{"key": "CI_COMMIT_REF_PROTECTED", "value": value} for value in values]
    (job.directory / "response.json").write_text(json.dumps(response))
    assert job.prepare() == 0
    key = f"gitlab-7{'-protected' * is_protected}.gitlab.example"
    assert farm.jobs(**{"job-key": key}) == [("job", "running")]
    job.cleanup()


def run_single(farm, text, *options):
    """Returns the arguments of `remuda runners command` for a script that stands in for gitlab-runner."""
    script = farm.script("gitlab-runner", f'[ "$1" != --version ] || exec echo 18.0.0\n{text}')
    return [
        *options,
        "--software",
        script,
        "--",
        "./gitlab-runner",
        "run-single",
        "--executor",
        "shell",
        "--max-builds",
        "1",
    ]


@pytest.mark.parametrize(
    ("line", "state", "result"),
    [
        ("Job succeeded", "succeeded", "succeeded"),
        ("WARNING: Job failed: exit status 1", "failed", "failed"),
        pytest.param("WARNING: Job failed: canceled", "stopped", "cancelled", marks=pytest.mark.slow),
        ("a message of a later release", "stopped", "unknown"),
    ],
)
def test_a_job_of_run_single_has_the_result_that_the_runner_logs(farm, line, state, result):
    engine = farm.runners("command", *run_single(farm, rf"printf '\033[32;1m{line}\033[0;m job=1\n'"))
    ended = until(lambda: [job for job in farm.jobs() if job[1] not in {"waiting", "running"}])
    assert (ended[0][1], ended[0] in farm.jobs(**{"job-result": result})) == (state, True)
    assert "job=1" not in engine.log.read_text(), "the output is not quoted after a normal end"


def test_run_single_keeps_its_cache_and_fails_a_job_with_an_image(farm):
    text = """echo "cache in ${RUNNER_CACHE_DIR#"$HOME"}"
        bash -c "$RUNNER_PRE_BUILD_SCRIPT" && CI_JOB_IMAGE=alpine bash -c "$RUNNER_PRE_BUILD_SCRIPT" || exit 1"""
    engine = farm.runners("command", *run_single(farm, text))
    engine.says("cache in /.cache/gitlab This runner uses the shell executor, which cannot run the image alpine")
    engine.says("use the driver for GitLab's custom executor")


def test_a_token_that_gitlab_rejects_is_not_healthy(farm):
    gitlab = JsonServer(farm, lambda _, body: (200, {}) if body and body["token"] == "glrt-good" else (403, {}))
    admin = f"127.0.0.1:{next(farm.ports)}"
    # After a 403, the real runner sleeps for minutes and ignores its stop signal.
    text = r"trap '' QUIT; printf '\033[31;1mERROR: Checking for jobs... forbidden\033[0;m runner=x\n'; sleep 600"
    words = run_single(farm, text, f"--env=CI_SERVER_URL={gitlab.url}", "--env=CI_SERVER_TOKEN", "--admin", admin)
    with serving(gitlab):
        status, said = farm.check("command", *words, CI_SERVER_TOKEN="glrt-wrong")
        assert (status, "FAILED   server" in said, "glrt-wrong" in said) == (10, True, False), said
        status, said = farm.fails("runners", "command", *words, CI_SERVER_TOKEN="glrt-wrong")
        assert (status, "403" in said) == (2, True), said
        status, said = farm.check("command", *words, CI_SERVER_TOKEN="glrt-good")
        assert (status, "missing  images" in said) == (0, True), said
        # The token is revoked after the start.
        engine = farm.runners("command", *words, CI_SERVER_TOKEN="glrt-good")
        engine.says("rejected its token. Its last output: ERROR: Checking for jobs... forbidden runner=x")
    assert "[-]runners fail to start" in readiness(admin)
    engine.stop()
    farm.settles()
