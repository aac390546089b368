"""The manifests in examples/deploy, validated by a real Kubernetes API server and scheduler."""

import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml
from harness.control_plane import PROGRAMS, control_plane
from support.polling import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"one of {', '.join(PROGRAMS)} is not installed"),
]

DEPLOY = Path(__file__).parents[2] / "examples" / "deploy"
CORDONED = "node.kubernetes.io/unschedulable"


def pod_of(file: str) -> dict[str, Any]:
    """The pod that the controller would create, with an emptyDir in place of each volume claim."""
    parts = yaml.safe_load_all((DEPLOY / file).read_text("utf-8"))
    [spec] = [part["spec"] for part in parts if "template" in part["spec"]]
    pod = spec["template"]
    pod["metadata"]["generateName"] = "shop-"
    for claim in spec.get("volumeClaimTemplates", ()):
        pod["spec"].setdefault("volumes", []).append({"name": claim["metadata"]["name"], "emptyDir": {}})
    return pod


class Namespace:
    """A namespace that enforces the restricted Pod Security level, with its own pool of nodes."""

    def __init__(self, api: httpx.Client) -> None:
        self.api = api
        self.name = secrets.token_hex(4)
        self.pods = f"/api/v1/namespaces/{self.name}/pods"
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.create("/api/v1/namespaces", {"metadata": {"name": self.name, "labels": labels}})
        self.add_node("control-plane", taint="node-role.kubernetes.io/control-plane")

    def create(self, path: str, body: dict[str, Any]) -> str:
        """Create an object, and return its path."""
        response = self.api.post(path, json=body, params={"fieldValidation": "Strict"})
        assert response.is_success, response.text
        return f"{path}/{response.json()['metadata']['name']}"

    def add_node(self, name: str, *, taint: str = "") -> None:
        node = {
            "metadata": {"name": f"{name}.{self.name}", "labels": {"kubernetes.io/hostname": name, "pool": self.name}},
            "spec": {"taints": [{"key": taint, "effect": "NoSchedule"}] if taint else []},
            "status": {"capacity": {"pods": "10"}},
        }
        self.create("/api/v1/nodes", node)
        # The scheduler learns of nodes asynchronously. It knows this one once it has placed an unrelated pod there.
        probe = pod_of("statefulset.yaml")
        del probe["metadata"]["labels"], probe["spec"]["topologySpreadConstraints"]
        probe["spec"] |= {"nodeSelector": node["metadata"]["labels"], "tolerations": [{"operator": "Exists"}]}
        path = self.create(self.pods, probe)
        wait_until(lambda: self.node_of(path) == name)

    def uncordon(self, name: str) -> None:
        path = f"/api/v1/nodes/{name}.{self.name}"
        self.api.put(path, json=self.api.get(path).json() | {"spec": {}}).raise_for_status()

    def schedule(self, pod: dict[str, Any]) -> str:
        """Create a pod, wait for the scheduler's decision, and return the pod's path."""
        pod["spec"]["nodeSelector"] = {"pool": self.name}
        path = self.create(self.pods, pod)
        wait_until(lambda: self.api.get(path).json()["status"].get("conditions"))
        return path

    def node_of(self, path: str) -> str:
        return self.api.get(path).json()["spec"].get("nodeName", "pending").partition(".")[0]


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as client:
        yield client


@pytest.fixture
def namespace(api: httpx.Client) -> Namespace:
    return Namespace(api)


@pytest.mark.parametrize("file", ["statefulset.yaml", "deployment.yaml"])
def test_pods_meet_the_restricted_security_level(namespace: Namespace, file: str) -> None:
    pod = pod_of(file)
    namespace.schedule(pod)
    del pod["spec"]["securityContext"]
    assert "violates PodSecurity" in namespace.api.post(namespace.pods, json=pod).text


def test_a_stateful_set_pod_waits_for_a_drained_node(namespace: Namespace) -> None:
    for name in "abc":
        namespace.add_node(name, taint=CORDONED if name == "c" else "")
    pods = [namespace.schedule(pod_of("statefulset.yaml")) for _ in range(3)]
    assert ["a", "b", "pending"] == sorted(map(namespace.node_of, pods))
    namespace.uncordon("c")
    wait_until(lambda: namespace.node_of(pods[-1]) == "c")


def test_a_deployment_pod_does_not_wait_for_a_drained_node(namespace: Namespace) -> None:
    for name in "abc":
        namespace.add_node(name, taint=CORDONED if name == "c" else "")
    assert {"a", "b"} == {namespace.node_of(namespace.schedule(pod_of("deployment.yaml"))) for _ in range(3)}


def test_a_stateful_set_can_have_more_pods_than_nodes(namespace: Namespace) -> None:
    for name in "abc":
        namespace.add_node(name)
    nodes = [namespace.node_of(namespace.schedule(pod_of("statefulset.yaml"))) for _ in range(5)]
    assert [1, 2, 2] == sorted(map(nodes.count, "abc"))


def test_a_stateful_set_fits_on_one_node_without_min_domains(namespace: Namespace) -> None:
    namespace.add_node("a")
    pod = pod_of("statefulset.yaml")
    del pod["spec"]["topologySpreadConstraints"][0]["minDomains"]
    assert ["a"] * 3 == [namespace.node_of(namespace.schedule(pod)) for _ in range(3)]
