"""Tests what differs in Gitea's later versions, or happens only at midnight, against a mock.

The mock follows `ToActionWorkflowJob` in `services/convert/convert.go` and `CreateTaskForRunner` in
`models/actions/task.go` of Gitea 1.27.2.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from farm import Farm, JsonServer
from remuda_testbed import until
from remuda_testbed.http import serving

RUNNER_ID = 5


class MockGitea:
    def __init__(self, farm: Farm) -> None:
        self.farm = farm
        self.server = JsonServer(farm, self.respond)
        self.version = "1.27.2"
        self.jobs: list[dict[str, Any]] = []
        self.runners: list[str] = []
        self.polls = 0

    def add(self, name: str, labels: list[str] | None) -> dict[str, Any]:
        number = len(self.jobs) + 1
        url = f"{self.server.url}/api/v1/repos/o/app/actions/jobs/{number}"
        self.jobs.append({"id": number, "url": url, "run_id": 1, "name": name, "labels": labels, "status": "queued"})
        return self.jobs[-1]

    def respond(self, path: str, body: dict[str, Any]) -> tuple[int, object]:
        if path == "/api/v1/version":
            return 200, {"version": self.version}
        if path.endswith("Register"):
            self.runners.append(body["name"])
            return 200, {"runner": {"id": str(RUNNER_ID), "uuid": "u", "token": "one-job"}}
        if "/actions/jobs/" in path:
            return 200, self.jobs[int(path.rpartition("/")[2]) - 1]

        self.polls += "status=queued" in path
        jobs = [job for job in self.jobs if f"status={job['status']}" in path]
        return 404 if "forgejo" in path else 200, {"token": "registration", "jobs": jobs, "total_count": len(jobs)}

    def start_engine(self) -> None:
        runner = self.farm.script("gitea-runner", 'echo ready; until [ -e "$HOME/go" ]; do sleep 0.1; done')
        self.farm.runners("gitea", self.server.url, "--software", runner, GITEA_TOKEN="secret").says("ready")

    def wait_for_poll(self) -> None:
        """Waits until the engine has acted on a list of jobs that was made after this call."""
        before = self.polls
        until(lambda: self.polls >= before + 2)


@pytest.fixture
def mock(farm: Farm) -> Iterator[MockGitea]:
    gitea = MockGitea(farm)
    with serving(gitea.server):
        yield gitea


@pytest.mark.parametrize(("version", "labels"), [("1.27.2", None), ("1.28.0+dev-7-gabc", []), ("28.0.0", None)])
def test_the_caller_of_a_reusable_workflow_gets_no_worker(
    farm: Farm, mock: MockGitea, version: str, labels: list[str] | None
) -> None:
    mock.version = version
    mock.add("caller", labels)
    mock.add("child", ["macos"])
    mock.start_engine()
    mock.wait_for_poll()
    assert farm.jobs() == []


def test_a_caller_gets_a_runner_until_the_server_is_upgraded(farm: Farm, mock: MockGitea) -> None:
    mock.version = "1.26.4"
    mock.add("caller", None)
    mock.start_engine()
    until(lambda: mock.runners)

    mock.version = "1.27.0"
    mock.add("second caller", None)
    mock.wait_for_poll()
    assert farm.jobs() == [("caller", "running")]


@pytest.mark.parametrize(
    ("is_seen_running", "runner_id", "result"),
    [(True, RUNNER_ID, "succeeded"), (False, RUNNER_ID, "succeeded"), (True, RUNNER_ID + 1, "cancelled")],
)
def test_a_job_keeps_its_result_when_its_runner_is_erased(
    farm: Farm, mock: MockGitea, *, is_seen_running: bool, runner_id: int, result: str
) -> None:
    """`CleanupEphemeralRunners` empties a job's `runner_name`. Another `runner_id` means that the job was rerun."""
    job = mock.add("build", ["remuda"])
    mock.start_engine()
    until(lambda: "ready" in farm.fails("logs", "build")[1])
    if is_seen_running:
        job |= {"runner_name": mock.runners[0], "runner_id": RUNNER_ID, "status": "in_progress"}
        mock.wait_for_poll()

    job |= {"runner_name": "", "runner_id": runner_id, "conclusion": "success", "status": "completed"}
    farm.let_job_finish("build")
    farm.settles()
    assert [name for name, _ in farm.jobs(**{"job-result": result})] == ["build"]
