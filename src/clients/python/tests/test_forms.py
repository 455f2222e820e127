"""Endpoints as people write them, errors by reason, and the two faces of the client."""

import asyncio
import inspect
import pickle
import re
import shutil
import subprocess
import sys
from argparse import ArgumentTypeError
from pathlib import Path

import pytest

import remuda
from pytest_remuda import seconds
from remuda import _script, aio, errors
from remuda._endpoints import Endpoints
from remuda._token import Token

ROOT = Path(__file__).parents[4]


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("a:1", ["a:1"]),
        ("http://a:1/", ["a:1"]),
        (" [::1]:7400\n", ["[::1]:7400"]),
        ("a:1, http://b:1/, a:1", ["a:1", "b:1"]),
        ("a:1\r\n\tb:1\n", ["a:1", "b:1"]),
        ('"a:1,b:1"', ["a:1", "b:1"]),
    ],
)
def test_endpoints_are_taken_as_people_write_them(written, meant):
    assert Endpoints([written]).all == meant


@pytest.mark.parametrize(
    "bad", ["", ",", "ftp://x:1", "https://", "https://x:0", "http://", "a:1 http://", "::1:7400", "a:x"]
)
def test_what_is_no_endpoint_is_refused(bad):
    with pytest.raises(remuda.Error, match="INVALID_FIELD"):
        Endpoints([bad])


@pytest.mark.parametrize("nothing", ["", ",", " , \n", '""', "'',"])
def test_a_variable_without_an_endpoint_counts_as_unset(nothing, monkeypatch):
    for name in ("REMUDA_CACERT", "REMUDA_TOKEN", "REMUDA_TOKEN_FILE"):
        monkeypatch.setenv(name, "")
    monkeypatch.setenv("REMUDA_ENDPOINTS", nothing)
    assert "127.0.0.1:7400" in aio.connect()._cluster.endpoints.all
    with pytest.raises(remuda.Error, match="0 endpoints"):
        aio.connect(nothing or ",")
    monkeypatch.setenv("REMUDA_ENDPOINTS", "a:1,")
    assert aio.connect()._cluster.endpoints.all == ["a:1"]


def test_the_leader_is_chosen_until_it_fails_and_old_hints_change_nothing():
    endpoints = Endpoints(["a:1", "b:1", "c:1"])
    endpoints.hint("b:1", 5)
    endpoints.hint("c:1", 4)
    assert endpoints.choose(()) == "b:1"
    endpoints.failed("b:1")
    endpoints.hint("b:1", 5)
    assert endpoints.choose(()) != "b:1"
    assert {endpoints.choose(tried) for tried in ((), ("a:1", "c:1"), ("a:1", "b:1", "c:1"))} >= {"b:1", None}
    for number in range(100):
        endpoints.hint(f"h{number}:1", 9)
    assert len(endpoints.all) == 32


def test_a_token_goes_nowhere_where_others_can_read_it():
    for bad in ("10.0.0.1:1", "localhost.example:1", "127.0.0.1.example:1"):
        with pytest.raises(remuda.Error, match="would be sent unencrypted"):
            Endpoints([bad], has_token=True)
    endpoints = Endpoints(["127.0.0.1:1", "[::1]:1", "localhost:1"], has_token=True)
    endpoints.hint("a:1", 5)
    assert len(endpoints.all) == 3


@pytest.mark.parametrize("bad", ["x", "remuda_ci_12", f"remuda_ci_{'g' * 64}"])
def test_what_is_no_token_is_refused_and_not_repeated(bad, tmp_path):
    (tmp_path / "token").write_text(bad)
    for given in ({"text": bad}, {"file": tmp_path / "token"}, {"file": tmp_path / "none"}):
        with pytest.raises(remuda.Error) as failed:
            Token(**given)
        assert bad == "x" or bad not in str(failed.value)


def test_a_token_is_taken_as_people_keep_it_and_not_for_the_name_of_a_file(tmp_path):
    text, file = f"remuda_ci_{'7' * 64}", tmp_path / "token"
    for encoding in ("utf-8-sig", "utf-16"):
        file.write_bytes(f"{text}\r\n".encode(encoding))
        assert Token(file=file).metadata == Token(f'"{text}"').metadata == (("authorization", f"Bearer {text}"),)
    assert Token(f"{text}\n".encode()).metadata == Token(text).metadata
    with pytest.raises(remuda.Error, match="expected the path of a token file") as failed:
        Token(file=text)
    assert text not in str(failed.value)


def test_every_class_has_reasons_that_exist():
    documented = (ROOT / "docs/reference/errors.md").read_text()
    assert [reason for reason in errors.CLASSES if f"| `{reason}` |" not in documented] == []


def test_a_copy_without_the_protocol_says_how_to_install_it(tmp_path):
    for module in ("grpc_tools", "hatchling"):
        pytest.importorskip(module)
    shutil.copy(ROOT / "src/clients/python/hatch_build.py", tmp_path)
    done = subprocess.run([sys.executable, "hatch_build.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "pip install REPOSITORY/src/clients/python\n" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("written", "meant"), [("300", 300), ("0.5", 0.5), ("5m", 300), ("1h 30m", 5400), ("250ms", 0.25), ("5min", 300)]
)
def test_a_wait_is_written_as_for_the_command_line(written, meant):
    assert seconds(written) == meant
    for bad in ("", "m", "5 weeks", "1.5m", "5x 1s"):
        with pytest.raises(ArgumentTypeError, match="`5m`"):
            seconds(bad)


def test_errors_can_be_passed_between_processes():
    error = errors.error("QUEUE_FULL", "full", errors.StatusCode.RESOURCE_EXHAUSTED, facts={"pool": "ci"})
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), copy.facts) == (remuda.NoAvailableWorker, str(error), {"pool": "ci"})


@pytest.mark.parametrize("name", ["Client", "Events", "Process", "Worker"])
def test_both_faces_have_the_same_methods(name):
    def methods(face):
        found = inspect.getmembers(getattr(face, name), inspect.isfunction)
        return {name: list(inspect.signature(each).parameters) for name, each in found if not name.startswith("_")}

    assert methods(remuda) == methods(aio)


@pytest.mark.parametrize("source", ["out", "out/."])
def test_what_arrives_is_kept_in_the_folder_that_it_comes_into(source, tmp_path):
    arrival = _script.Arrival(str(tmp_path), source)
    asyncio.run(arrival.close())
    assert arrival._part.parent == tmp_path


def test_the_package_has_the_version_of_the_cluster():
    versions = [
        re.search(r'^version = "(.*)"', (ROOT / file).read_text(), re.MULTILINE)[1]
        for file in ("Cargo.toml", "src/clients/python/pyproject.toml")
    ]
    assert versions[0] == versions[1] == remuda.__version__
