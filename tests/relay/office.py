"""Extends the private cluster with an office, whose hosts can only dial out.

the cluster's namespace          router                                 office
198.51.100.1 ────── wan ────── 198.51.100.2  172.16.0.1 ───── lan ───── 172.16.0.2  agents
                               masquerades, drops new inbound connections, and runs tinyproxy
"""

import json
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from private_cluster import (
    BALANCER,
    BALANCER_NAME,
    PASSTHROUGH,
    REPLICA_ENDPOINTS,
    REPLICAS,
    TERMINATING,
    TIMEOUT,
    PrivateCluster,
)
from remuda_testbed import until

OFFICE_HOST = "172.16.0.2"
PROXY = "172.16.0.1:8888"
PROXY_URL = f"http://office:s3cret@{PROXY}"
# The balancer's ports that lead to one replica, or to the next one while that is down.
PREFERRING = {number: f"{BALANCER}:742{number}" for number in REPLICAS}
# The agents' endpoints for each value of `--route`. With the default, `dialed`, there is no office.
ROUTES = {
    "direct": REPLICA_ENDPOINTS,
    "passthrough": [PASSTHROUGH],
    "terminating": [TERMINATING],
    "forwarded": [PREFERRING[2]],
    # Only the proxy can resolve this name, and the router forwards nothing.
    "proxy": [f"{BALANCER_NAME}:7400"],
}
NARROW_LINK = "tbf rate 10mbit burst 16kb latency 1s"


def shell(namespace, script):
    return subprocess.check_output([*namespace, "sh", "-ec", script], text=True)


class OfficeCluster(PrivateCluster):
    def __init__(self, route):
        super().__init__()
        self.route = route
        self.router = []
        self.office = []
        self.proxy = None

    def create_network(self):
        super().create_network()
        router, self.router = self.create_namespace()
        office, self.office = self.create_namespace()
        # Unlike BBR, this algorithm fills a router's queue.
        common = "ip link set lo up; echo reno >/proc/sys/net/ipv4/tcp_congestion_control"
        outbound = "drop" if self.route == "proxy" else "accept"

        site = f"""{common}
            ip link add wan type veth peer name wan netns {router.pid}
            ip address add 198.51.100.1/24 dev wan; ip link set wan up
            ip route add 172.16.0.0/24 via 198.51.100.2"""
        nat = f"""{common}
            ip link add lan type veth peer name lan netns {office.pid}
            ip address add 198.51.100.2/24 dev wan; ip link set wan up
            ip address add 172.16.0.1/24 dev lan; ip link set lan up
            ip route add default via 198.51.100.1
            echo 1 >/proc/sys/net/ipv4/ip_forward
            nft add table ip office
            nft 'add chain ip office outbound {{ type nat hook postrouting priority srcnat; }}'
            nft add rule ip office outbound iifname lan masquerade random
            nft 'add chain ip office transit {{ type filter hook forward priority filter; policy drop; }}'
            nft add rule ip office transit ct state established,related accept
            nft add rule ip office transit iifname lan {outbound}
            nft 'add chain ip office inbound {{ type filter hook input priority filter; }}'
            nft add rule ip office inbound iifname wan ct state new,invalid drop"""
        host = f"""{common}
            ip address add {OFFICE_HOST}/24 dev lan; ip link set lan up
            ip route add default via 172.16.0.1"""
        for namespace, script in ((self.inside, site), (self.router, nat), (self.office, host)):
            shell(namespace, script)

        if self.route == "proxy":
            self.start_proxy()

    def start_proxy(self):
        self.file("hosts", f"{BALANCER} {BALANCER_NAME}\n")
        self.file(
            "proxy.conf", "Port 8888\nMaxClients 200\nConnectPort 7400\nBasicAuth office s3cret\nLogLevel Error\n"
        )
        script = "mount --bind hosts /etc/hosts && exec tinyproxy -d -c proxy.conf"
        self.proxy = self.spawn("proxy", *self.router, "unshare", "--mount", "sh", "-c", script)
        until(lambda: ":8888" in shell(self.router, "ss -tln"), TIMEOUT, "the proxy")

    def start_haproxy(self, more=()):
        lines = [*more]
        for number, address in PREFERRING.items():
            lines += [f"listen prefer-{number}", "mode tcp", f"bind {address}"]
            check = f"check check-ssl ca-file {self.ca} inter 1s rise 1" if self.route == "forwarded" else ""
            lines += [f"server own {REPLICAS[number]}:7400 {check}"]
            lines += [f"server next {REPLICAS[number % 3 + 1]}:7400 backup"]
        super().start_haproxy(lines)

    def network_settings(self):
        # One route keeps the agent's port open, so that the tests also cover an address that nobody can reach.
        listen = f"0.0.0.0:{7500 + len(self.agents)}" if self.route == "passthrough" else "none"
        proxy = f'proxy = "{PROXY_URL}"' if self.route == "proxy" else ""
        return f'endpoints = {json.dumps(ROUTES[self.route])}\nlisten = "{listen}"\ncallbacks = true\n{proxy}'

    def spawn_on_host(self, name, *command):
        return self.spawn(name, *self.office, *command, env=self.server_environment)

    def in_office(self, *arguments, executable=None):
        """Runs `remuda` on the office's host, without a login."""
        command = [*self.office, executable or self.executable, *arguments]
        options = {"cwd": self.directory, "env": self.server_environment, "timeout": TIMEOUT}
        return subprocess.run(command, capture_output=True, text=True, check=False, **options)

    def can_connect_to_office(self, namespace):
        connect = f"import socket; socket.create_connection(('{OFFICE_HOST}', 7500), 0.5)"
        return subprocess.run([*namespace, sys.executable, "-c", connect], check=False).returncode == 0

    def relaying_replicas(self):
        """Returns the numbers of the replicas that relay or forward a connection."""
        header = f"authorization: Bearer {self.token('admin').read_text().strip()}"

        def is_relaying(number):
            curl = ["curl", "--silent", "--noproxy", "*", "--header", header, f"http://127.0.0.1:741{number}/metrics"]
            metrics = subprocess.check_output([*self.inside, *curl], text=True)
            return float(re.search(r"^remuda_relayed_connections (.*)", metrics, re.MULTILINE)[1]) > 0

        return [number for number, process in self.replicas.items() if process.poll() is None and is_relaying(number)]

    @contextmanager
    def narrow_office_link(self):
        """Limits the office to 10 Mbit/s in each direction, with a queue of one second."""
        with ExitStack() as cleanup:
            for device in ("wan", "lan"):
                shell(self.router, f"tc qdisc add dev {device} root {NARROW_LINK}")
                cleanup.callback(shell, self.router, f"tc qdisc delete dev {device} root")
            yield

    @contextmanager
    def narrow_peer_link(self):
        """Sends all traffic between replicas through one link of 10 Mbit/s, with a queue of one second."""
        script = f"""ip link set lo mtu 1500
            tc qdisc add dev lo root handle 1: htb
            tc class add dev lo parent 1: classid 1:2 htb rate 1gbit quantum 1500
            tc qdisc add dev lo parent 1:2 {NARROW_LINK}
            for port in sport dport; do
                tc filter add dev lo parent 1: protocol ip u32 match ip $port 7401 0xffff flowid 1:2
            done"""
        shell(self.inside, script)
        try:
            yield
        finally:
            shell(self.inside, "tc qdisc delete dev lo root")

    def raft_bytes_written(self):
        """Returns the number of bytes that the replicas' Raft threads have written to their sockets."""
        threads = [task for process in self.replicas.values() for task in Path(f"/proc/{process.pid}/task").iterdir()]
        counters = [(task / "io").read_text() for task in threads if (task / "comm").read_text().strip() == "raft"]
        assert len(counters) >= len(self.replicas)
        return sum(int(re.search(r"wchar: (\d+)", text)[1]) for text in counters)
