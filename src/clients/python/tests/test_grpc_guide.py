"""Runs the gRPC guide as a reader would type it."""

import json

import pytest
from guide import GRPCURL, ROOT, Guide, require

from remuda_testbed import Dev


@pytest.mark.usefixtures("executable")
def test_a_worker_is_returned_with_either_call() -> None:
    require(str(GRPCURL / "grpcurl"), "jq", "openssl")

    with Dev(replicas=3, workers=1) as cluster:
        cluster.environment["PATH"] = f"{GRPCURL}:{cluster.environment['PATH']}"
        guide = Guide(ROOT / "docs/guides/grpc.md", cluster)
        guide.run("call() {")
        # Only the port differs from the reader's cluster.
        guide.shell(f"endpoint={cluster.endpoints[0]}")
        available = guide.block("STATE_AVAILABLE")

        assert guide.run('echo "$worker"') == "pools/default/workers/w-1\n"
        assert "renewAfter" in json.loads(guide.run("RenewJob"))["result"]
        guide.run("ReturnWorkerToPool")
        assert guide.run("GetReturn") == available

        guide.run("ReturnWorkerToPool")
        assert json.loads(guide.shell('echo "$returned"'))["alreadyReturned"]

        (renewal,) = json.loads(guide.run("RenewLeases"))["results"]
        assert "refused" not in renewal
        assert guide.run("GetReturn") == available
