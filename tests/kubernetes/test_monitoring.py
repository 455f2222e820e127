"""The console and the metrics can be reached as the manual says, with verified certificates."""

import json
import os
import re
import shutil
import ssl
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import urlopen

from installation import TIMEOUT, Installation
from remuda_testbed import until
from remuda_testbed.manual import REPOSITORY

PROMETHEUS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "remuda/tools/bin/prometheus")


def test_console(site: Installation) -> None:
    context = ssl.create_default_context(cafile=site.directory / "certs/ca.pem")
    url = site.shell("".join(site.blocks("Open the console")), DISPLAY="", WAYLAND_DISPLAY="").strip()

    port = next(site.ports)
    tunnel = site.spawn("tunnel", "kubectl", "-n", site.namespace, "port-forward", "remuda-0", f"{port}:7402")
    tunnel.says("Forwarding from")
    for address in [url, f"https://localhost:{port}/console/"]:
        with urlopen(address, context=context, timeout=60) as response:
            assert b"<title>" in response.read()
    site.stop([tunnel])


def test_prometheus_serves_the_query_of_keda(site: Installation) -> None:
    site.follow("Monitor the cluster")
    for rules in ["alerts.yml", "monitoring/rules.yml"]:
        shutil.copy(REPOSITORY / "cluster" / rules, site.directory / "remuda")
    address = f"127.0.0.1:{next(site.ports)}"
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    prometheus = site.spawn("prometheus", PROMETHEUS, *flags).says("Server is ready")

    def values(query: str) -> list[str]:
        with urlopen(f"http://{address}/api/v1/query?{urlencode({'query': query})}", timeout=60) as response:
            return [series["value"][1] for series in json.load(response)["data"]["result"]]

    until(lambda: values('up{job="remuda"}') == ["1"] * 3, TIMEOUT, "all replicas to be scraped")
    (query,) = re.findall("query: (.*)", (REPOSITORY / "cluster/keda/workers.yml").read_text())
    until(lambda: values(query) == ["0"], TIMEOUT, "the demand of the idle pool")
    prometheus.stop()
