"""An OTLP/HTTP receiver that decodes requests with OpenTelemetry's own Python package."""

import time
from collections.abc import Iterable
from dataclasses import dataclass
from email.message import Message
from http.server import ThreadingHTTPServer
from typing import Any

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from opentelemetry.proto.common.v1.common_pb2 import KeyValue
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from remuda_testbed.http import QuietHandler

# In place of a status: keep the connection open without responding.
SILENCE = 0


def values(attributes: Iterable[KeyValue]) -> dict[str, Any]:
    return {pair.key: pair.value.ListFields()[0][1] for pair in attributes}


@dataclass
class Reply:
    """A response to a request whose spans are not stored."""

    status: int
    body: bytes
    headers: dict[str, object]


@dataclass
class Export:
    path: str
    headers: Message
    body: bytes
    resource: dict[str, Any]
    spans: list[Span]


class Receiver(ThreadingHTTPServer):
    """Responds with each status or reply in `failures`, and then accepts requests."""

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.failures: list[int | Reply] = []
        self.max_bytes = 1 << 30
        self.request_times: list[float] = []
        self.response = ExportTraceServiceResponse()
        self.exports: list[Export] = []

    def spans(self) -> list[Span]:
        return [span for export in self.exports for span in export.spans]

    def jobs(self) -> list[str]:
        return [values(span.attributes)["remuda.job"] for span in self.spans() if span.name == "job"]

    def trace(self, job: str) -> dict[str, Span]:
        """Return a job's root span and its descendants by name."""
        spans = self.spans()
        found = [span for span in spans if values(span.attributes).get("remuda.job") == job]
        for parent in found:
            key = (parent.trace_id, parent.span_id)
            found.extend(span for span in spans if (span.trace_id, span.parent_span_id) == key)
        by_name = {span.name: span for span in found}
        assert len(by_name) == len(found), "a span was sent twice"
        return by_name


class Handler(QuietHandler):
    server: Receiver

    def do_POST(self) -> None:  # noqa: N802
        body = self.read_body()
        self.server.request_times.append(time.monotonic())
        status = self.server.failures.pop(0) if self.server.failures else 200
        if status == SILENCE:
            self.rfile.read()
            return

        if isinstance(status, Reply):
            self.respond(status.status, status.body, status.headers)
            return

        if len(body) > self.server.max_bytes:
            status = 413
        if status == 200:
            (resource,) = ExportTraceServiceRequest.FromString(body).resource_spans
            spans = [span for scope in resource.scope_spans for span in scope.spans]
            self.server.exports.append(
                Export(self.path, self.headers, body, values(resource.resource.attributes), spans)
            )
        self.respond(status, self.server.response.SerializeToString(), {"content-type": "application/x-protobuf"})
