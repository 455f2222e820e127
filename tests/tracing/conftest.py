"""Keeps the developer's own tracing settings away from the tests."""

import os

for name in [name for name in os.environ if name.startswith(("OTEL_", "TRACE"))]:
    del os.environ[name]
