"""A cluster of three replicas that can be cut off from their peers, while clients and Prometheus still reach them."""

import json
import select
import socket
import threading
from contextlib import suppress
from itertools import islice
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Any

from remuda_testbed import Machine, until
from remuda_testbed.machine import Process


class PeerProxy(ThreadingTCPServer):
    """Forwards connections to a replica's peer port. Once `is_cut` is set, it closes them instead."""

    daemon_threads = True
    allow_reuse_address = True

    def __init__(self, port: int, target: int) -> None:
        self.is_cut = False
        self.target = target
        super().__init__(("127.0.0.1", port), BaseRequestHandler)
        threading.Thread(target=self.serve_forever, args=[0.05]).start()

    def finish_request(self, request: Any, _address: Any) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as upstream:
            other_end = {request: upstream, upstream: request}
            for end in other_end:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

            while True:
                for end in select.select(list(other_end), [], [])[0]:
                    data = end.recv(1 << 16)
                    if not data or self.is_cut:
                        return
                    other_end[end].sendall(data)


class PartitionedCluster(Machine):
    """Runs the replicas, and one agent with one worker in the pool `ci`."""

    def start_replicas(self) -> None:
        clients, peers, proxies, admins = (list(islice(self.ports, 3)) for _ in range(4))
        members = [f"{index + 1}=127.0.0.1:{proxies[index]},{clients[index]}" for index in range(3)]
        self.endpoints = [f"127.0.0.1:{port}" for port in clients]
        self.admins = [f"127.0.0.1:{port}" for port in admins]
        self.environment["REMUDA_ENDPOINTS"] = ",".join(self.endpoints)
        self.environment |= {f"XDG_{kind}_HOME": str(self.directory) for kind in ["CONFIG", "STATE", "CACHE"]}

        self.proxies: list[PeerProxy] = []
        for index in range(3):
            self.proxies.append(self.enter_context(PeerProxy(proxies[index], peers[index])))
            self.callback(self.proxies[index].shutdown)
            settings = f"""
                replica_id = {index + 1}
                data_dir = "replica-{index + 1}"
                cluster = {members}
                listen.client = "{self.endpoints[index]}"
                listen.peer = "127.0.0.1:{peers[index]}"
                listen.admin = "{self.admins[index]}"
            """
            self.start("server", "--config", str(self.file(f"replica-{index + 1}.toml", settings)))
        until(lambda: self.try_run("pool", "create", "ci", "--if-missing").returncode == 0, what="a cluster")
        self.agent_admin = f"127.0.0.1:{next(self.ports)}"

    def start_agent(self, on_stop: str = "leave") -> None:
        settings = f"""
            endpoints = {self.endpoints}
            state_dir = "{self.directory}/agent"
            listen = "127.0.0.1:{next(self.ports)}"
            admin = "{self.agent_admin}"
            on_stop = "{on_stop}"
            workers = [{{pool = "ci", name = "w"}}]
        """
        self.agent = self.start("agent", "--drain", "--config", str(self.file("agent.toml", settings)))

    def start(self, *arguments: str) -> Process:
        """Start `remuda` in the background."""
        return self.spawn(f"{arguments[0]}-{len(self.processes)}", self.executable, *arguments)

    def query(self, *arguments: str) -> Any:
        """Run `remuda`, and parse its JSON output whatever its exit status."""
        return json.loads(self.try_run(*arguments, "-o", "json").stdout or "{}")

    def wait_for_worker(self, state: str) -> None:
        until(lambda: self.query("worker", "list", "--state", state).get("workers"), what=f"the worker to be {state}")

    def cut_off_follower(self) -> None:
        """Cut off replica 2 or 3, whichever does not lead."""
        leader = int(until(lambda: self.query("cluster", "status").get("leaderId"), what="a leader"))
        self.proxies[1 if leader == 3 else 2].is_cut = True
