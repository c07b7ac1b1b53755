"""The sample objects that the API server stores, and the requests that take them through their versions."""

import base64
import random
import uuid
from typing import Any

# Copies replace these words with others of the same length, which keeps the protobuf valid.
NAMESPACE, APP, NODE, SUFFIX = "team-xx", "service-xxx", "worker-xxx", "xxxxxxxx"
# The value that a configuration change replaces.
SETTING = "x-setting-xxxxxx"
WORDS = {NAMESPACE: b"namespace", APP: b"app", NODE: b"node", SUFFIX: b"suffix", SETTING: b"setting"}
# Starts a string of 32 digits that is random in each copy, like a UID.
RANDOM = "5eed"

POD = f"{APP}-7c9d6b5f48-{SUFFIX}"
CONTROLLER = "kube-controller-manager"
LABELS = {f"app.kubernetes.io/{name}": APP for name in ("name", "instance", "part-of")}
CORE_KINDS = ("ServiceAccount", "ConfigMap", "Secret", "Service", "Event", "Pod")
PATHS = {
    "Namespace": "/api/v1/namespaces",
    "Node": "/api/v1/nodes",
    "Lease": "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases",
    "EndpointSlice": f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices",
    **{kind: f"/apis/apps/v1/namespaces/{NAMESPACE}/{kind.lower()}s" for kind in ("Deployment", "ReplicaSet")},
    **{kind: f"/api/v1/namespaces/{NAMESPACE}/{kind.lower()}s" for kind in CORE_KINDS},
}
# The kind, the field manager, the method, the subresource and the body.
Request = tuple[str, str, str, str, dict[str, Any]]


def noise(count: int = 1) -> str:
    return "".join(RANDOM + random.randbytes(14).hex() for _ in range(count))


def owned(name: str, version: str, kind: str, owner: str) -> dict[str, Any]:
    reference = {"apiVersion": version, "kind": kind, "name": owner, "uid": f"{uuid.uuid4()}", "controller": True}
    return {"name": name, "labels": LABELS, "ownerReferences": [reference]}


def container(name: str, port: int) -> dict[str, Any]:
    return {
        "name": name, "image": f"registry.example.com/{APP}/{name}:1.24.3", "ports": [{"name": name, "containerPort": port}],
        "args": [f"--listen=:{port}", "--config=/etc/app/config.yaml", "--log-format=json"],
        "env": [{"name": f"{name.upper()}_OPTION_{number}", "value": noise()} for number in range(12)],
        "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"memory": "1Gi"}},
        "volumeMounts": [{"name": "config", "mountPath": "/etc/app"}],
        "securityContext": {"runAsNonRoot": True, "capabilities": {"drop": ["ALL"]}},
        **{probe: {"httpGet": {"path": "/healthz", "port": port}} for probe in ("livenessProbe", "readinessProbe")},
    }


def creations(now: str) -> list[Request]:
    spec = {"serviceAccountName": APP, "containers": [container("app", 8080), container("proxy", 15001)],
            "volumes": [{"name": "config", "configMap": {"name": APP}}]}
    annotations = {"checksum/config": SETTING, "checksum/secret": noise(2), "prometheus.io/scrape": "true"}
    workload = {"replicas": 10, "selector": {"matchLabels": LABELS},
                "template": {"metadata": {"labels": LABELS, "annotations": annotations}, "spec": spec}}
    config = "".join(f"option_{number}: {SETTING if number == 20 else noise()}\n" for number in range(40))
    pod = {"kind": "Pod", "namespace": NAMESPACE, "name": POD, "uid": f"{uuid.uuid4()}"}
    objects: dict[str, tuple[str, dict[str, Any]]] = {
        "Namespace": ("helm", {"metadata": {"name": NAMESPACE}}),
        "Node": ("kubelet", {"metadata": {"name": NODE, "labels": {"kubernetes.io/hostname": NODE}}, "status": {
            "capacity": {"cpu": "16", "memory": "64Gi", "pods": "110"}, "nodeInfo": {"machineID": noise(), "bootID": noise()},
            "images": [{"names": [f"registry.example.com/image-{number}{tag}" for tag in (f"@sha256:{noise(2)}", ":1.0")],
                        "sizeBytes": random.getrandbits(28)} for number in range(50)]}}),
        "Lease": ("kubelet", {"metadata": owned(NODE, "v1", "Node", NODE) | {"labels": {}},
                              "spec": {"holderIdentity": NODE, "leaseDurationSeconds": 40}}),
        "ServiceAccount": ("helm", {}),
        "ConfigMap": ("helm", {"data": {"config.yaml": config}}),
        "Secret": ("helm", {"data": {"tls.key": base64.b64encode(noise(50).encode()).decode()}}),
        "Service": ("helm", {"spec": {"selector": LABELS, "ports": [{"port": 8080}]}}),
        "Deployment": ("helm", {"spec": workload}),
        "ReplicaSet": (CONTROLLER, {"metadata": owned(APP, "apps/v1", "Deployment", APP), "spec": workload}),
        "EndpointSlice": (CONTROLLER, {"metadata": owned(APP, "v1", "Service", APP), "addressType": "IPv4",
                                       "ports": [{"port": 8080}]}),
        "Pod": (CONTROLLER, {"metadata": owned(POD, "apps/v1", "ReplicaSet", APP) | {"annotations": annotations},
                             "spec": spec}),
        "Event": ("kubelet", {"metadata": {"name": POD}, "involvedObject": pod, "reason": "Pulled", "type": "Normal", "count": 1,
                              "message": f"Successfully pulled image sha256:{noise(2)}", "firstTimestamp": now,
                              "lastTimestamp": now, "source": {"component": "kubelet", "host": NODE}}),
    }
    usual = {"metadata": {"name": APP, "labels": LABELS}}
    return [(kind, manager, "POST", "", usual | body) for kind, (manager, body) in objects.items()]


# These stay the same through the versions of an object.
CONTAINERS = [{"name": name, "image": name, "imageID": f"sha256:{noise(2)}", "containerID": f"containerd://{noise(2)}"}
              for name in ("app", "proxy")]
ENDPOINTS = [{"addresses": [f"10.244.{number}.17"], "nodeName": f"worker-{number:03}",
              "targetRef": {"kind": "Pod", "namespace": NAMESPACE, "name": f"{APP}-{noise()}", "uid": f"{uuid.uuid4()}"}}
             for number in range(10)]


def conditions(now: str, holds: bool, *names: str) -> list[dict[str, str]]:
    return [{"type": name, "status": f"{holds}", "lastTransitionTime": now} for name in names]


def updates(version: int, now: str) -> list[Request]:
    """A pod is scheduled (1), starts (2), runs (3), is ready (4), is deleted (5) and stops (6).

    Its workload lacks a pod (1), and is complete (2). A node and its Lease are renewed (1).
    """
    requests: list[Request] = []
    if version == 1:
        health = conditions(now, False, "MemoryPressure", "DiskPressure", "PIDPressure") + conditions(now, True, "Ready")
        heartbeats = [condition | {"lastHeartbeatTime": now, "reason": f"Kubelet{condition['type']}"} for condition in health]
        requests += [("Node", "kubelet", "PATCH", "/status", {"status": {"conditions": heartbeats}}),
                     ("Lease", "kubelet", "PATCH", "", {"spec": {"renewTime": now.replace("Z", ".123456Z")}}),
                     ("Pod", "kube-scheduler", "POST", "/binding", {"metadata": {"name": POD}, "target": {"name": NODE}})]
    if version <= 2:
        ready = 8 + version
        status = {"replicas": 10, "readyReplicas": ready, "availableReplicas": ready,
                  "conditions": conditions(now, ready == 10, "Available")}
        requests += [(kind, CONTROLLER, "PATCH", "/status", {"status": status}) for kind in ("Deployment", "ReplicaSet")]
        requests.append(("EndpointSlice", CONTROLLER, "PATCH", "", {"endpoints": ENDPOINTS[:ready]}))
    if version == 5:
        requests.append(("Pod", CONTROLLER, "DELETE", "", {}))
    elif version >= 2:
        states = {2: {"waiting": {"reason": "ContainerCreating"}}, 6: {"terminated": {"reason": "Completed", "finishedAt": now}}}
        state = states.get(version, {"running": {"startedAt": now}})
        status = {"phase": {2: "Pending", 6: "Succeeded"}.get(version, "Running"),
                  "hostIP": "10.0.0.1", "podIP": "10.244.9.17",
                  "conditions": conditions(now, True, "PodScheduled", "Initialized", "PodReadyToStartContainers")
                  + conditions(now, version == 4, "ContainersReady", "Ready"),
                  "containerStatuses": [container | {"ready": version == 4, "state": state} for container in CONTAINERS]}
        requests.append(("Pod", "kubelet", "PATCH", "/status", {"status": status}))
    return requests
