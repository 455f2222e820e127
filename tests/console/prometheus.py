"""Runs a real Prometheus with the configuration and rules that the packages ship."""

import json
import os
import shutil
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

from remuda_testbed import Machine, until

MONITORING = Path(__file__).resolve().parents[2] / "cluster/monitoring"
TOOLS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "remuda/tools/bin")


class Prometheus:
    """Scrapes the replicas and agents at the given addresses, until `cluster` is closed."""

    def __init__(
        self, cluster: Machine, ca: Path, replicas: list[str], agents: list[str], scheme: str = "https"
    ) -> None:
        files = cluster.directory / "prometheus/remuda"
        files.mkdir(parents=True)
        for path in [MONITORING.parent / "alerts.yml", MONITORING / "rules.yml", ca]:
            shutil.copy(path, files)
        cluster.run("account", "create", "prometheus", "--role", "viewer", "--out", files / "prometheus.token")

        changes = {
            '["10.0.0.1:7402", "10.0.0.2:7402", "10.0.0.3:7402"]': json.dumps(replicas),
            '["host-1:7502"]': json.dumps(agents),
            "scheme: https": f"scheme: {scheme}",
            "15s": "2s",
        }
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
        try:
            until(lambda: self.values("up") == [1] * len(replicas + agents), what="every target to be scraped")
        finally:
            print({target["scrapeUrl"]: target["lastError"] for target in self.get("targets")["activeTargets"]})

    def get(self, path: str, **parameters: str) -> Any:
        """Call the HTTP API, and return the response's data."""
        url = f"http://{self.address}/api/v1/{path}?{urlencode(parameters)}"
        with build_opener(ProxyHandler({})).open(url, timeout=60) as response:
            return json.load(response)["data"]

    def values(self, query: str) -> list[float]:
        """Return the current value of each series that the query selects, leaving out NaN."""
        values = [series["value"][1] for series in self.get("query", query=query)["result"]]
        return [float(value) for value in values if value != "NaN"]
