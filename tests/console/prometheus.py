"""Runs a real Prometheus with the configuration and rules that the packages ship."""

import json
import os
import shutil
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

from remuda_testbed import Dev

MONITORING = Path(__file__).parents[2] / "cluster/monitoring"
TOOLS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "remuda/tools/bin")


class Prometheus:
    """Scrapes the replicas of a secure cluster and the agent at `agent_address`. It stops with the cluster."""

    def __init__(self, cluster: Dev, agent_address: str) -> None:
        files = cluster.directory / "prometheus/remuda"
        files.mkdir(parents=True)
        for path in [MONITORING.parent / "alerts.yml", MONITORING / "rules.yml", cluster.data / "certs/ca.pem"]:
            shutil.copy(path, files)
        cluster.run("account", "create", "prometheus", "--role", "viewer", "--out", files / "prometheus.token")

        # Only the targets and the intervals differ from the shipped file.
        changes = {f"10.0.0.{child['id']}:7402": child["endpoints"]["admin"] for child in cluster.children("replica")}
        changes |= {"host-1:7502": agent_address, "15s": "2s"}
        text = (MONITORING / "prometheus.yml").read_text()
        for old, new in changes.items():
            assert old in text
            text = text.replace(old, new)

        self.address = f"127.0.0.1:{next(cluster.ports)}"
        flags = [
            f"--config.file={cluster.file('prometheus/prometheus.yml', text)}",
            f"--storage.tsdb.path={files.parent / 'data'}",
            f"--web.listen-address={self.address}",
        ]
        cluster.spawn("prometheus", TOOLS / "prometheus", *flags).says("Server is ready")

    def get(self, path: str, **parameters: str) -> Any:
        """Call the HTTP API, and return the response's data."""
        url = f"http://{self.address}/api/v1/{path}?{urlencode(parameters)}"
        with build_opener(ProxyHandler({})).open(url, timeout=60) as response:
            return json.load(response)["data"]

    def values(self, query: str) -> list[float]:
        """Return the current value of each series that the query selects, leaving out NaN."""
        values = [series["value"][1] for series in self.get("query", query=query)["result"]]
        return [float(value) for value in values if value != "NaN"]
