"""The contract with Buildkite's Stacks API, against a server that is modeled on its manual and its client library.

The manual is `pages/apis/agent_api/stacks.md` in buildkite/docs, as of January 2027.
"""

import json
import re
import shutil
import threading
from http.server import ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

import pytest

from farm import IS_ROOT, NODE, STAND_INS, UPLOADED, Farm, readiness, require
from remuda_testbed import until
from remuda_testbed.http import QuietHandler, serving

TOKEN = "bkct_cluster"
AGENT = STAND_INS / "buildkite-agent"


class Buildkite(ThreadingHTTPServer):
    def __init__(self, port):
        super().__init__(("127.0.0.1", port), Handler)
        self.url, self.lock = f"http://127.0.0.1:{port}/v3", threading.Lock()
        self.stacks, self.jobs, self.token, self.queue, self.polls = {}, {}, TOKEN, {}, 0
        # The endpoints whose next call exceeds the rate limit, and the job IDs of each call to reserve.
        self.limited, self.batches = set(), []
        self.issues_tokens = True
        # A function that may delay the response to a poll, whose list of jobs has already been made.
        self.before_sending_jobs = lambda: None

    def add(self, name, *rules, status=0, **more):
        listed = {
            "id": f"id-{name}",
            "priority": 0,
            "agent_query_rules": ["queue=linux", *rules],
            "step": {"key": name},
        }
        listed |= {"pipeline": {"slug": "shop"}, "build": {"number": 7, "branch": "fix/ü"}}
        self.jobs[listed["id"]] = {"listed": listed, "state": "scheduled", "status": status, "agents": [], **more}
        return self.jobs[listed["id"]]

    def answer(self, method, path, query, body):  # noqa: C901, PLR0911
        match method, path:
            case "POST", ["stacks", "register"] if body.keys() == {"key", "type", "queue_key", "metadata"}:
                self.stacks[body["key"]] = body
                return body
            case "POST", ["stand-in"]:
                job = self.jobs[body["BUILDKITE_AGENT_ACQUIRE_JOB"]]
                assert job["state"] == "reserved"
                job["agents"].append(body)
                job["state"] = job.get("then", "finished")
                return job["status"]
            case _, ["stacks", stack, *_] if stack not in self.stacks:
                return None
            case "POST", ["stacks", stack, "deregister"]:
                return self.stacks.pop(stack)
            case "GET", ["stacks", _, "scheduled-jobs"] if query["queue_key"] == ["linux"]:
                self.polls += 1
                jobs = [job["listed"] for job in self.jobs.values() if job["state"] == "scheduled"]
                at = int(query.get("after", [0])[0])
                page = {"has_next_page": at + 2 < len(jobs), "end_cursor": str(at + 2)}
                return {"jobs": jobs[at : at + 2], "cluster_queue": self.queue, "page_info": page}
            case "PUT", ["stacks", _, "scheduled-jobs", "batch-reserve"]:
                self.batches.append(body["job_uuids"])
                free = [one for one in body["job_uuids"] if self.jobs[one]["state"] == "scheduled"]
                for one in free:
                    self.jobs[one]["state"] = "running" if "taken" in self.jobs[one] else "reserved"
                reserved = [one for one in free if self.jobs[one]["state"] == "reserved"]
                return {"reserved": reserved, "not_reserved": sorted({*body["job_uuids"]} - {*reserved})}
            case "POST", ["stacks", _, "job-acquisition-tokens"]:
                ids = [one for one in body["job_uuids"] if self.jobs[one]["state"] == "reserved" and self.issues_tokens]
                tokens = [{"job_uuid": one, "job_acquisition_token": f"bkjat_{one}"} for one in ids]
                return {"job_acquisition_tokens": tokens, "not_issued": sorted({*body["job_uuids"]} - {*ids})}
            case "POST", ["stacks", _, "jobs", "get-states"]:
                return {"states": {one: self.jobs[one]["state"] for one in body["job_uuids"]}}
            case "GET", ["stacks", _, "jobs", job]:
                return {"id": job, "env": self.jobs[job].get("env", {})}
            case "POST", ["stacks", _, "jobs", job, "finish"]:
                self.jobs[job] |= {"state": "finished", **body}
                return {}
        return None

    def polled(self):
        """Waits until the engine has received a complete job list that was built after this call."""
        before = self.polls
        until(lambda: self.polls >= before + 2)


class Handler(QuietHandler):
    def answer(self):
        url, body = urlsplit(self.path), json.loads(self.read_body() or "null")
        path = url.path.split("/")[2:]
        # An agent must present the token of its own job.
        token = f"bkjat_{body['BUILDKITE_AGENT_ACQUIRE_JOB']}" if path == ["stand-in"] else self.server.token
        with self.server.lock:
            if self.headers["authorization"] != f"Token {token}":
                response = (401, {"message": f"not known: {self.headers['authorization']}"})
            elif path and path[-1] in self.server.limited:
                self.server.limited.remove(path[-1])
                response = (429, {"message": "slow down"}, {"RateLimit-Reset": 1})
            else:
                answer = self.server.answer(self.command, path, parse_qs(url.query), body)
                response = (404 if answer is None else 200, answer)
        if path[-1:] == ["scheduled-jobs"]:
            self.server.before_sending_jobs()
        self.respond(*response)

    do_GET = do_POST = do_PUT = answer  # noqa: N815


@pytest.fixture
def buildkite(farm):
    with serving(Buildkite(next(farm.ports))) as server:
        yield server


def engine(farm, buildkite, *more, agent=AGENT):
    words = ["--queue", "linux", "--url", buildkite.url, "--buildkite-token-file", farm.file("token", TOKEN + "\n")]
    return farm.runners("buildkite", *words, "--software", agent, *more)


@pytest.mark.sample
def test_each_job_is_reserved_once_and_listed_with_its_result(farm, buildkite):
    """buildkite/agent-stack-k8s#154 and #263: the queue is among the agent's tags, and a job need not ask for all of them."""
    other = buildkite.add("windows", "os=windows")
    green, red = buildkite.add("green", "os=linux"), buildkite.add("red", "arch=*", status=3)
    cancelled, taken = buildkite.add("cancelled", status=27, then="canceled"), buildkite.add("taken", taken=True)
    started = engine(farm, buildkite, "--tags", "os=linux,arch=x86")
    until(lambda: all(job["agents"] for job in [green, red, cancelled]) and taken["state"] == "running")
    buildkite.polled()
    farm.settles()
    assert [len(job["agents"]) for job in [other, green, red, cancelled, taken]] == [0, 1, 1, 1, 0]
    named = [job for job in farm.jobs(pipeline="shop", run="7") if not job[0].startswith("w-")]
    assert named == [("cancelled", "stopped"), ("green", "succeeded"), ("red", "failed")]
    assert len(farm.jobs()) == 4, "a job that another has taken costs one lease"
    [agent] = green["agents"]
    assert agent["BUILDKITE_AGENT_TAGS"] == "arch=x86,os=linux,queue=linux"
    assert agent["words"][:3] == ["start", "--reflect-exit-status", "--build-path"]
    assert TOKEN not in json.dumps(agent)
    farm.keeps_no(TOKEN, "bkjat_")
    started.stop()
    assert not buildkite.stacks


def test_a_rule_without_a_value_matches_any_agent_with_that_tag(farm: Farm, buildkite: Buildkite) -> None:
    """The section on agent targeting in `pages/agent/cli/reference/start.md`."""
    matching, other = buildkite.add("matching", "postgres="), buildkite.add("other", "redis=")
    engine(farm, buildkite, "--tags", "postgres=17").says("other is left to other agents")
    until(lambda: matching["agents"], 20)
    assert not other["agents"]


def test_a_branch_or_tag_shares_its_caches_with_no_other_and_with_no_pull_request(
    farm: Farm, buildkite: Buildkite
) -> None:
    push, pull_request = {"BUILDKITE_PULL_REQUEST": "false"}, {"BUILDKITE_PULL_REQUEST": "12"}
    builds = {
        "main-1": ("main", push),
        "main-2": ("main", push | {"BUILDKITE_TAG": ""}),
        "feature": ("feature", push),
        "tag": ("main", push | {"BUILDKITE_TAG": "main"}),
        "fork": ("main", pull_request),
        "review": ("feature", pull_request),
        "unknown": ("main", {}),
        "no-branch": ("", push),
    }
    for name, (branch, env) in builds.items():
        buildkite.add(name, env=env)["listed"]["build"]["branch"] = branch
    engine(farm, buildkite)
    until(lambda: farm.jobs() == [(name, "succeeded") for name in sorted(builds)])

    by_key: dict[str | None, set[str]] = {}
    for job in farm.query("jobs")["jobs"]:
        by_key.setdefault(job["jobLabels"].get("job-key"), set()).add(job["jobId"])
    assert by_key.pop(None, None) == {"unknown", "no-branch"}
    assert sorted(map(sorted, by_key.values())) == [["feature"], ["fork", "review"], ["main-1", "main-2"], ["tag"]]


def test_a_slow_poll_does_not_bring_back_a_job_that_has_ended(new_farm):
    farm = new_farm(workers=1)
    farm.run("acquire", "--ttl", "5m", "--wait", "30s", "--job", "blocker")
    with serving(Buildkite(next(farm.ports))) as buildkite:
        job = buildkite.add("once")
        engine(farm, buildkite)
        buildkite.polled()
        is_listed, has_ended = threading.Event(), threading.Event()

        def delay():
            is_listed.set()
            has_ended.wait(60)

        buildkite.before_sending_jobs = delay
        try:
            assert is_listed.wait(60)
            farm.run("return")
            until(lambda: job["agents"])
            farm.settles()
        finally:
            has_ended.set()
        buildkite.polled()
        farm.settles()
    assert farm.jobs() == [("blocker", "succeeded"), ("once", "succeeded")]


def test_a_rate_limit_costs_a_job_neither_its_worker_nor_its_turn(new_farm):
    farm = new_farm(workers=6)
    with serving(Buildkite(next(farm.ports))) as buildkite:
        buildkite.limited = {"batch-reserve", "job-acquisition-tokens", "get-states"}
        jobs = [buildkite.add(f"part-{number}") for number in range(6)]
        started = engine(farm, buildkite)
        until(lambda: all(job["agents"] for job in jobs), seconds=50)
        farm.settles()
    assert farm.jobs() == [(f"part-{number}", "succeeded") for number in range(6)]
    assert (buildkite.limited, "Too Many Requests" in started.log.read_text()) == (set(), False)
    assert len(buildkite.batches) < len(jobs), "the jobs that arrive during the limit are reserved together"


def test_a_job_without_a_token_of_its_own_waits_instead_of_getting_the_clusters(farm, buildkite):
    admin, buildkite.issues_tokens = f"127.0.0.1:{next(farm.ports)}", False
    job = buildkite.add("build")
    engine(farm, buildkite, "--admin", admin).says("Buildkite issued no acquisition token for job id-build")
    assert (job["agents"], "[-]runners fail to start" in readiness(admin)) == ([], True)
    buildkite.issues_tokens = True
    until(lambda: ("build", "succeeded") in farm.jobs())
    assert readiness(admin) == "[+]ci-server ok\n"


def test_the_log_says_why_jobs_wait(farm, buildkite):
    buildkite.queue["dispatch_paused"] = True
    job = buildkite.add("build")
    buildkite.add("windows", "os=windows")
    started = engine(farm, buildkite).says("ready")
    buildkite.polled()
    assert (job["state"], farm.jobs()) == ("scheduled", [])
    started.says("queue linux is paused")
    buildkite.queue["dispatch_paused"] = False
    started.says("windows is left to other agents: it needs os=windows")
    until(lambda: job["agents"])


@pytest.mark.slow
def test_an_agent_that_exits_with_0_in_mid_job_is_not_a_success(farm, buildkite):
    buildkite.add("build", then="running")
    engine(farm, buildkite).says("build of shop on default/w-", seconds=90).says("its result is not known")
    farm.settles()
    assert farm.jobs(**{"job-result": "unknown"}) == [("build", "stopped")]


@pytest.mark.slow
def test_a_paused_queue_a_cancelled_build_a_new_token_and_a_forgotten_stack(farm, buildkite):
    """buildkite/agent-stack-k8s#382 and #302."""
    farm.run("worker", "cordon", "w-1", "w-2")
    buildkite.queue["paused"], jobs = True, [buildkite.add(f"step-{number}") for number in range(10)]
    started = engine(farm, buildkite, "--max", "2").says("ready")
    buildkite.polled()
    assert not farm.live()
    buildkite.queue["paused"], jobs[7]["listed"]["priority"] = False, 5
    until(lambda: farm.live() == [("step-0", "waiting"), ("step-7", "waiting")])
    for job in jobs:
        job["state"] = "canceled"
    until(lambda: not farm.live())
    farm.run("worker", "uncordon", "w-1", "w-2")
    buildkite.token, buildkite.stacks = "bkct_new", {}
    started.says("401 Unauthorized: not known: Token ..")
    farm.file("token", "bkct_new")
    last = buildkite.add("last")
    until(lambda: last["agents"])
    farm.settles()
    assert farm.jobs() == [("last", "succeeded")]


@pytest.mark.slow
def test_a_job_whose_pipeline_is_blocked_is_told_why(farm, buildkite):
    farm.run("pool", "update", "default", "--set", "faults.job_key_workers=1")
    farm.fails("run", "--job-label", "job-key=dirty", "--wait-clean", "--", "sh", "-c", "echo broken > $REMUDA_OUTCOME")
    job = buildkite.add("build")
    engine(farm, buildkite, "--job-label", "job-key=dirty")
    until(lambda: job["state"] == "finished")
    assert (job["exit_status"], job["agents"], "dirty" in job["detail"]) == (-1, [], True)


def script(farm, text):
    """Returns an agent that consists of these lines of shell."""
    return farm.script("buildkite-agent", text)


@pytest.mark.parametrize("status", [1, pytest.param(0, marks=pytest.mark.slow)])
def test_an_agent_that_cannot_start_fails_its_job_and_no_worker(farm, buildkite, status):
    """buildkite/agent-stack-k8s#856."""
    farm.run("pool", "update", "default", "--set", "faults.worker_jobs=1")
    job = buildkite.add("build")
    agent = script(farm, f'echo "unknown flag, token $BUILDKITE_AGENT_TOKEN"; sleep 0.3; exit {status}')
    started = engine(farm, buildkite, agent=agent)
    until(lambda: job["state"] == "finished")
    assert job["exit_status"] == -1
    assert job["detail"].endswith(f"it ended with status {status}. Its last output: unknown flag, token ..")
    farm.settles()
    assert started.log.read_text().count("did not start on") == 3


@pytest.mark.slow
def test_one_bad_worker_fails_no_job_while_agents_work_elsewhere(farm, buildkite):
    farm.run("worker", "cordon", "w-1")
    first = buildkite.add("first")
    agent = script(
        farm, f'[ "${{REMUDA_WORKER##*/}}" = w-2 ] || exit 1\nexec python3 - <<"END"\n{AGENT.read_text()}END'
    )
    started = engine(farm, buildkite, agent=agent)
    until(lambda: first["agents"] and not farm.live())
    farm.run("worker", "cordon", "w-2")
    farm.run("worker", "uncordon", "w-1")
    second = buildkite.add("second")
    until(lambda: started.log.read_text().count("did not start on default/w-1") >= 4)
    farm.run("worker", "cordon", "w-1")
    farm.run("worker", "uncordon", "w-2")
    until(lambda: second["agents"])
    assert "detail" not in second


def test_check_rejects_an_agent_that_is_too_old(farm, buildkite):
    agent = script(farm, "echo buildkite-agent version 3.99.0+1.abc")
    words = ["--queue", "linux", "--url", buildkite.url, "--software", agent]
    status, said = farm.check("buildkite", *words, BUILDKITE_AGENT_TOKEN=TOKEN)
    assert (status, "upgrade to 3.103.0 or later" in said) == (10, True), said


@pytest.mark.slow
@pytest.mark.parametrize("state", ["scheduled", "canceled"])
def test_an_agent_that_hangs_gives_up_its_worker(farm, buildkite, state):
    """The agent's job is either listed again when its reservation expires, or cancelled."""
    job = buildkite.add("build")
    engine(farm, buildkite, agent=script(farm, "exec sleep 600")).says("build of shop runs on")
    script(farm, f'exec python3 - <<"END"\n{AGENT.read_text()}END')
    job["state"] = state
    until(lambda: job["state"] in {"finished", "canceled"} and not farm.live(), seconds=120)
    farm.settles()
    assert len(job["agents"]) == (state == "scheduled")


def test_a_server_with_a_ca_of_its_own(farm):
    """cloudbase/garm#381."""
    server = Buildkite(next(farm.ports))
    ca = farm.use_tls(server)
    with serving(server):
        words = ["buildkite", "--queue", "linux", "--url", f"localhost:{server.server_port}/v3"]
        farm.runners(*words, BUILDKITE_AGENT_TOKEN=TOKEN).says("add the server's CA to the system trust store").kill()
        farm.runners(*words, BUILDKITE_AGENT_TOKEN=TOKEN, SSL_CERT_FILE=str(ca)).says("ready").stop()


@pytest.mark.skipif(not IS_ROOT, reason="the path of the uploaded CA is not known in advance")
def test_check_says_whether_node_trusts_the_server(farm):
    require(NODE)
    server = Buildkite(next(farm.ports))
    ca, uploaded_ca = farm.use_tls(server), UPLOADED / "ca.pem"
    (software := farm.directory / "software").mkdir()
    farm.script("software/buildkite-agent", "echo 3.103.0")
    shutil.copy(ca, software)
    words = ["buildkite", "--queue", "linux", "--url", f"localhost:{server.server_port}/v3", "--software", software]
    words.append(f"--env=CURL_CA_BUNDLE={uploaded_ca}")
    with serving(server):
        for variable, verdict in [("NODE_EXTRA_CA_CERTS=", "missing"), (f"SSL_CERT_FILE={uploaded_ca}", "ok")]:
            _, said = farm.check(*words, f"--env={variable}", BUILDKITE_AGENT_TOKEN=TOKEN, SSL_CERT_FILE=str(ca))
            assert re.search(f"^ok +network .*\n{verdict} +node-tls ", said, re.MULTILINE), said
