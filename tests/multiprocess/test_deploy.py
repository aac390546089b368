"""Tests for the files in examples/deploy.

The fast tests check the properties that make each file safe to copy. The slow tests run real processes with the
commands and variables from the files. Each member gets its own port on 127.0.0.1, which its host names resolve to; only
the directories, the backup location and the listen addresses are replaced.
"""

import configparser
import contextlib
import functools
import http.client
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable
from pathlib import Path, PurePosixPath
from typing import Any

import pytest
import trio
from harness import PROGRAMS_DIR
from programs.machine import addresses

from replikv import Cluster
from replikv.demo.ports import HOST, free_ports

yaml = pytest.importorskip("yaml")

EXAMPLES = Path(__file__).parents[2] / "examples"
DEPLOY = EXAMPLES / "deploy"
MACHINE = PROGRAMS_DIR / "machine.py"
TIME_MAX_S = 90.0
"""Generous enough for a busy host; a test normally takes a few seconds."""
QUORUM_LOSS_S = 15.0
"""Long enough for a member to notice that it has no leader, and for the lease on its registration to expire."""
SECRET = "a secret used only by this test"
ALL_INTERFACES = "[::]:7001"
MANIFESTS = {"deployment.yaml": "Deployment", "statefulset.yaml": "StatefulSet"}

Started = tuple[list[str], dict[str, str]]
"""A command and its environment variables."""


# -- reading the files -------------------------------------------------------------------------------------------------


def spec_of(file: str, kind: str) -> dict[str, Any]:
    """The spec of the only object of this kind in a manifest."""
    [spec] = [part["spec"] for part in yaml.safe_load_all((DEPLOY / file).read_text("utf-8")) if part["kind"] == kind]
    return spec


def pod_of(file: str) -> dict[str, Any]:
    return spec_of(file, MANIFESTS[file])["template"]["spec"]


def labels_of(file: str) -> dict[str, str]:
    return spec_of(file, MANIFESTS[file])["template"]["metadata"]["labels"]


def container_of(file: str) -> dict[str, Any]:
    [container] = pod_of(file)["containers"]
    return container


def variables_of(file: str) -> dict[str, Any]:
    """Each variable's unexpanded value or its ``valueFrom``, in the order of the manifest."""
    return {each["name"]: each.get("value", each.get("valueFrom")) for each in container_of(file)["env"]}


def volume_at(file: str, path: str) -> dict[str, Any]:
    """The writable volume that contains this path."""
    [mount] = [
        each for each in container_of(file)["volumeMounts"] if PurePosixPath(path).is_relative_to(each["mountPath"])
    ]
    assert not mount.get("readOnly")
    [volume] = [each for each in pod_of(file)["volumes"] if each["name"] == mount["name"]]
    return volume


def kubernetes(text: str, node: str) -> Started:
    """A pod of the StatefulSet, as the kubelet starts it from the image that the Dockerfile builds."""
    stateful_set = next(part for part in yaml.safe_load_all(text) if part["kind"] == "StatefulSet")
    container = stateful_set["spec"]["template"]["spec"]["containers"][0]
    dockerfile = (DEPLOY / "Dockerfile").read_text("utf-8")
    variables = dict(re.findall(r"^ENV (\w+)=(.*)", dockerfile, re.MULTILINE))
    assert {"name": "http", "containerPort": int(variables["PROBE_ADDRESS"].removeprefix(":"))} in container["ports"]
    for variable in container["env"]:
        match variable:
            case {"value": value}:
                value = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], value)
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name" | "spec.nodeName"}}}:
                value = node
            case {"valueFrom": {"secretKeyRef": _}}:
                value = SECRET
        variables[variable["name"]] = value
    [command] = re.findall(r"^CMD (.*)", dockerfile, re.MULTILINE)
    return json.loads(command), variables


def systemd(text: str, node: str) -> Started:
    """An instance of the template unit."""
    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string(text)
    service = unit["Service"]
    assert "notify" == service["Type"]
    given = service["Environment"].replace("\\\n", " ").replace("%i", node).replace("%S", "/var/lib")
    variables = dict(assignment.split("=", 1) for assignment in shlex.split(given))
    return shlex.split(service["ExecStart"]), {**variables, "REPLIKV_SECRET": SECRET}


def compose(text: str, node: str) -> Started:
    """A service of the compose file."""
    service = yaml.safe_load(text)["services"][node]
    assert service["healthcheck"]["test"] == ["CMD", "test", "-f", "/tmp/ready"]
    return service["command"], {**service["environment"], "REPLIKV_SECRET": SECRET}


FILES: dict[str, tuple[Callable[[str, str], Started], list[str], str]] = {
    "statefulset.yaml": (kubernetes, ["shop-0", "shop-1", "shop-2"], "{}.shop-peers"),
    "replikv@.service": (systemd, ["a", "b", "c"], "{}.example.org"),
    "compose.yaml": (compose, ["a", "b", "c"], "{}"),
}
"""File -> its parser, the initial members, and the template for their host names."""


# -- machines ----------------------------------------------------------------------------------------------------------


def status_of(address: str, probe: str) -> int | None:
    """Make the request of one of the StatefulSet's probes. Returns None if the port is not open yet."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIME_MAX_S)) as connection:
        try:
            connection.request("GET", container_of("statefulset.yaml")[probe]["httpGet"]["path"])
        except ConnectionRefusedError:
            return None
        with connection.getresponse() as response:
            return response.status


class Process:
    """A running member and its output."""

    def __init__(self, process: trio.Process, told_ready: Callable[[], bool], probe_address: str | None) -> None:
        self._process = process
        self._probe_address = probe_address
        self._told_ready = told_ready
        self._printed = ""

    async def prints(self, wanted: str) -> None:
        """Wait until the process prints this text."""
        assert self._process.stdout is not None
        while wanted not in self._printed:
            received = await self._process.stdout.receive_some()
            assert received, f"the process exited without printing {wanted!r}; its output was {self._printed!r}"
            self._printed += received.decode()

    async def ready(self, greeting: str = "good day") -> None:
        """Wait until the process reports readiness to its supervisor, and check the greeting that it read."""
        await self.prints("is ready")
        if self._probe_address:
            await self.answers(200, 200)
        else:
            assert self._told_ready()
        assert f"is serving and says {greeting}" in self._printed

    async def removed(self) -> None:
        """Wait until the process notices its removal, and check that it no longer reports readiness."""
        await self.prints("was removed")
        assert not self._told_ready()
        if self._probe_address:
            assert (503, 200) == self.probes()  # a restart would make it rejoin

    def probes(self) -> tuple[int | None, int | None]:
        """The HTTP statuses of the startup probe and the liveness probe."""
        return status_of(self._probe_address, "startupProbe"), status_of(self._probe_address, "livenessProbe")

    async def answers(self, startup: int, liveness: int) -> None:
        """Wait until the probes get these statuses."""
        while (startup, liveness) != self.probes():
            assert self._process.poll() is None
            await trio.sleep(0.1)

    async def kill(self) -> None:
        self._process.kill()
        await self._process.wait()

    async def stop(self) -> None:
        """Stop the process with SIGTERM, as a supervisor does."""
        self._process.send_signal(signal.SIGTERM)
        await self.prints("has stopped")
        assert 0 == await self._process.wait()


class Machines(trio.abc.HostnameResolver):
    """The members, each with its own port, and the host names that the file uses for them."""

    def __init__(self, file: str, directory: Path, nursery: trio.Nursery, stack: contextlib.ExitStack) -> None:
        self.text = (DEPLOY / file).read_text("utf-8")
        self.read, self.nodes, self._name = FILES[file]
        self._directory = directory
        self._hosts = directory / "hosts"
        self._nursery = nursery
        self._stack = stack
        self._ports: dict[str, int] = {}
        self.place(self.nodes)

    def place(self, nodes: list[str]) -> None:
        """Assign a port to each of these members."""
        self._ports.update(zip(nodes, free_ports(len(nodes)), strict=True))
        lines = [f"{port} {self._name.format(node)} shop-peers" for node, port in self._ports.items()]
        self._hosts.write_text("\n".join(lines), "utf-8")

    def empty(self, node: str) -> None:
        """Delete this member's data."""
        shutil.rmtree(self._directory / node)

    async def start(self, node: str) -> Process:
        """Start this member with the command and variables from the file."""
        command, variables = self.read(self.text, node)
        assert ["python", "service.py"] == [Path(word).name for word in command]
        directory = self._directory / node
        directory.mkdir(exist_ok=True)
        variables["REPLIKV_LISTEN"] = f"{HOST}:{self._ports[node]}"
        for name, value in variables.items():
            if value.startswith("/"):
                variables[name] = str(directory / value[1:])
        if "REPLIKV_BACKUP" in variables:
            variables["REPLIKV_BACKUP"] = str(self._directory / "backups")
        if "PROBE_ADDRESS" in variables:
            variables["PROBE_ADDRESS"] = f"{HOST}:{free_ports(1)[0]}"

            def told_ready() -> bool:
                return 200 == status_of(variables["PROBE_ADDRESS"], "startupProbe")

        elif "READY_FILE" in variables:
            ready_file = Path(variables["READY_FILE"])
            ready_file.parent.mkdir(exist_ok=True)
            told_ready = ready_file.exists
        else:
            supervisor = self._stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            supervisor.setblocking(False)
            supervisor.bind("")  # Linux picks a name in the abstract namespace
            variables["NOTIFY_SOCKET"] = "@" + supervisor.getsockname()[1:].decode()

            def told_ready() -> bool:
                return b"READY=1" == supervisor.recv(100)

        run = functools.partial(
            trio.run_process,
            [sys.executable, "-W", "error", MACHINE, self._hosts, EXAMPLES / "service.py"],
            env={**os.environ, **variables},
            stdout=subprocess.PIPE,
            check=False,
        )
        return Process(await self._nursery.start(run), told_ready, variables.get("PROBE_ADDRESS"))

    async def start_all(self) -> dict[str, Process]:
        return {node: await self.start(node) for node in self.nodes}

    @contextlib.asynccontextmanager
    async def operator(self) -> AsyncGenerator[Cluster]:
        """A learner that the test uses to write values and remove members."""
        address = f"{HOST}:{free_ports(1)[0]}"
        members = [f"{HOST}:{self._ports[node]}" for node in self.nodes]
        trio.socket.set_custom_hostname_resolver(self)
        async with Cluster("operator", address=address, join=members, learner=True, secret=SECRET) as cluster:
            yield cluster

    async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        found = addresses(self._hosts, host.decode() if isinstance(host, bytes) else host, port)
        return [one for address in found for one in socket.getaddrinfo(*address, family, type, proto, flags)]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


@contextlib.asynccontextmanager
async def machines_of(file: str, directory: Path) -> AsyncGenerator[Machines]:
    """The members that a file describes. Their processes are killed on exit."""
    with trio.fail_after(TIME_MAX_S), contextlib.ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            yield Machines(file, directory, nursery, stack)
            nursery.cancel_scope.cancel()


# -- the files are safe to copy ----------------------------------------------------------------------------------------


def test_the_deployment_keeps_ephemeral_state_on_an_empty_dir() -> None:
    variables = variables_of("deployment.yaml")
    assert "emptyDir" in volume_at("deployment.yaml", variables["REPLIKV_DATA_DIR"])
    assert "true" == variables["REPLIKV_EPHEMERAL"]


@pytest.mark.parametrize("file", MANIFESTS)
def test_backups_are_kept_outside_the_pods(file: str) -> None:
    assert variables_of(file)["REPLIKV_BACKUP"].startswith("s3://")
    assert any("secretRef" in source for source in container_of(file)["envFrom"])


def test_the_deployment_has_enough_pods_to_bootstrap() -> None:
    assert (
        int(variables_of("deployment.yaml")["REPLIKV_EXPECT"]) <= spec_of("deployment.yaml", "Deployment")["replicas"]
    )


def test_the_deployment_can_write_to_tmp_with_a_read_only_root() -> None:
    assert container_of("deployment.yaml")["securityContext"]["readOnlyRootFilesystem"]
    assert "emptyDir" in volume_at("deployment.yaml", "/tmp")
    assert "fsGroup" in pod_of("deployment.yaml")["securityContext"]


def test_the_deployment_advertises_an_address_that_is_valid_with_ipv6() -> None:
    variables = variables_of("deployment.yaml")
    assert {"fieldRef": {"fieldPath": "status.podIP"}} == variables["POD_IP"]
    assert "[$(POD_IP)]:7001" == variables["REPLIKV_ADDRESS"]
    names = list(variables)
    assert names.index("POD_IP") < names.index("REPLIKV_ADDRESS")  # Kubernetes expands only earlier variables


def test_the_network_policy_opens_the_ports_of_32_workers_during_a_reload() -> None:
    policy = spec_of("deployment.yaml", "NetworkPolicy")
    pods = {"matchLabels": labels_of("deployment.yaml")}
    peers, everybody = policy["ingress"]
    assert pods == policy["podSelector"]
    assert [{"podSelector": pods}] == peers["from"]
    [opened] = peers["ports"]
    port = int(variables_of("deployment.yaml")["REPLIKV_ADDRESS"].rpartition(":")[2])
    assert opened["port"] == port
    assert opened["endPort"] >= port + 2 * 32

    [http] = [each["containerPort"] for each in container_of("deployment.yaml")["ports"] if each["name"] == "http"]
    assert {"ports": [{"protocol": "TCP", "port": http}]} == everybody


@pytest.mark.parametrize("file", MANIFESTS)
def test_quorum_gates_rollouts_but_not_traffic_or_restarts(file: str) -> None:
    container = container_of(file)
    probe = container["startupProbe"]
    assert "/ready" == probe["httpGet"]["path"]
    assert probe["periodSeconds"] * probe["failureThreshold"] >= 300
    assert "/healthy" == container["livenessProbe"]["httpGet"]["path"]
    assert "readinessProbe" not in container


def test_the_deployment_stops_a_pod_only_when_its_replacement_is_ready() -> None:
    assert 0 == spec_of("deployment.yaml", "Deployment")["strategy"]["rollingUpdate"]["maxUnavailable"]


def test_the_stateful_set_starts_its_pods_together() -> None:
    """With OrderedReady, the first pod would wait for a quorum, and the others for its startup probe."""
    assert "Parallel" == spec_of("statefulset.yaml", "StatefulSet")["podManagementPolicy"]


def test_the_manual_describes_the_same_manifests() -> None:
    """It links to both, names what to change in them, and shows the variables in which deployment.yaml differs."""
    page = (EXAMPLES.parent / "docs" / "kubernetes.md").read_text("utf-8")
    files = {file: list(yaml.safe_load_all((DEPLOY / file).read_text("utf-8"))) for file in MANIFESTS}
    assert set(MANIFESTS) == set(re.findall(r"\]\(\.\./examples/deploy/(.+?)\)", page))
    assert "```yaml" not in page, "link to the manifests, because a copy would go out of date"
    for name in ("registry.example.org/shop:1", "BUCKET", "minDomains", "REPLIKV_MEMBERS"):
        assert f"`{name}`" in page
        assert name in yaml.safe_dump(files["statefulset.yaml"])
    differing = [part["kind"] for part in files["deployment.yaml"] if part not in files["statefulset.yaml"]]
    assert ["Deployment"] == differing
    variables = re.findall(r"^\| `(REPLIKV_\w+)` \| `(.+)` \|$", page, re.MULTILINE)
    assert variables
    assert variables == [(name, variables_of("deployment.yaml")[name]) for name, _ in variables]


@pytest.mark.parametrize("file", MANIFESTS)
def test_pods_are_spread_over_nodes_and_evicted_one_at_a_time(file: str) -> None:
    pods = {"matchLabels": labels_of(file)}
    [spread] = pod_of(file)["topologySpreadConstraints"]
    assert ("kubernetes.io/hostname", 1, pods) == (spread["topologyKey"], spread["maxSkew"], spread["labelSelector"])
    assert {"maxUnavailable": 1, "selector": pods} == spec_of(file, "PodDisruptionBudget")


@pytest.mark.parametrize("file", MANIFESTS)
def test_votes_are_spread_over_nodes(file: str) -> None:
    assert {"fieldRef": {"fieldPath": "spec.nodeName"}} == variables_of(file)["REPLIKV_ZONE"]


def test_the_deployment_spreads_each_revision_over_the_usable_nodes() -> None:
    """Counting old pods would skew the placement of new ones, and counting tainted nodes would block a drain."""
    [spread] = pod_of("deployment.yaml")["topologySpreadConstraints"]
    assert ["pod-template-hash"] == spread["matchLabelKeys"]
    assert "Honor" == spread["nodeTaintsPolicy"]


@pytest.mark.parametrize("file", MANIFESTS)
def test_the_headless_service_lists_pods_that_are_not_ready(file: str) -> None:
    service = spec_of(file, "Service")
    assert "None" == service["clusterIP"]
    assert service["publishNotReadyAddresses"] is True
    assert labels_of(file) == service["selector"]


@pytest.mark.parametrize("file", FILES)
def test_members_listen_on_ipv4_and_ipv6(file: str) -> None:
    read, nodes, _ = FILES[file]
    for node in nodes:
        _, variables = read((DEPLOY / file).read_text("utf-8"), node)
        assert ALL_INTERFACES == variables["REPLIKV_LISTEN"]


def test_the_compose_volumes_do_not_depend_on_the_directory_name() -> None:
    assert "name" in yaml.safe_load((DEPLOY / "compose.yaml").read_text("utf-8"))


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("docker-compose") is None, reason="docker-compose is not installed")
def test_compose_accepts_the_file() -> None:
    command = ["docker-compose", "--file", DEPLOY / "compose.yaml", "config", "--quiet"]
    subprocess.run(command, env={**os.environ, "REPLIKV_SECRET": SECRET}, check=True)


# -- real processes ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("file", FILES)
async def test_each_deployment_file_bootstraps_a_cluster(file: str, tmp_path: Path) -> None:
    """Each member reports readiness to its supervisor."""
    async with machines_of(file, tmp_path) as machines:
        processes = await machines.start_all()
        for process in processes.values():
            await process.ready("hello")


@pytest.mark.slow
async def test_a_stateful_set_pod_stays_alive_without_a_quorum(tmp_path: Path) -> None:
    async with machines_of("statefulset.yaml", tmp_path) as machines:
        survivor, *others = (await machines.start_all()).values()
        for process in (survivor, *others):
            await process.ready("hello")
        for process in others:
            await process.kill()
        await trio.sleep(QUORUM_LOSS_S)
        assert (503, 200) == survivor.probes()  # the kubelet no longer runs the startup probe


@pytest.mark.slow
async def test_a_stateful_set_passes_its_startup_probes_after_a_full_restart(tmp_path: Path) -> None:
    """A pod waits for the others on the first start, and for a majority on later ones. It is healthy meanwhile."""
    async with machines_of("statefulset.yaml", tmp_path) as machines:
        first, *others = machines.nodes
        for needed in (others, others[:1]):
            processes = [await machines.start(first)]
            await processes[0].answers(503, 200)
            await trio.sleep(3)
            assert (503, 200) == processes[0].probes()
            processes += [await machines.start(node) for node in needed]
            for process in processes:
                await process.answers(200, 200)
            for process in processes:
                await process.kill()


@pytest.mark.slow
async def test_members_can_join_and_rejoin_with_the_same_manifest(tmp_path: Path) -> None:
    """Members join after the list grows, after losing their disk, and after being removed. The cluster also scales down
    to one member and back up.
    """
    async with machines_of("statefulset.yaml", tmp_path) as machines:
        whole = machines.text
        first, emptied, removed = machines.nodes
        members = machines.read(whole, first)[1]["REPLIKV_MEMBERS"]
        machines.text = whole.replace(members, members.split(",")[0])
        process = await machines.start(first)
        await process.ready("hello")
        async with machines.operator() as operator:
            await operator.store.put("config/greeting", "good day")
            await process.stop()
            machines.text = whole
            processes = await machines.start_all()
            for process in processes.values():
                await process.ready()

            await processes[emptied].stop()
            machines.empty(emptied)
            processes[emptied] = await machines.start(emptied)
            await processes[emptied].ready()

            await operator.remove_member(removed)
            await processes[removed].removed()
            await processes[removed].stop()
            processes[removed] = await machines.start(removed)
            await processes[removed].ready()

            await operator.change_members(remove=[emptied, removed])
            for node in (emptied, removed):
                await processes[node].removed()
                await processes[node].stop()
            await operator.store.put("config/greeting", "good evening")
            for node in (emptied, removed):
                processes[node] = await machines.start(node)
            for node in (emptied, removed):
                await processes[node].ready("good evening")
