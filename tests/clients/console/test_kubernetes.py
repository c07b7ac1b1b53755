"""The pages on the data of a real kube-apiserver."""

from .browser import PageTest

MAPS = "/api/v1/namespaces/shop/configmaps"
CONTAINER = {
    "name": "web",
    "image": "nginx:1.27",
    "resources": {"limits": {"memory": "64Mi"}},
    "livenessProbe": {"tcpSocket": {"port": "http"}},
}
POD = {"containers": [CONTAINER], "volumes": [{"name": "scratch", "emptyDir": {}}]}
TEMPLATE = {"metadata": {"labels": {"app": "web"}}, "spec": POD}
# The path of an object's kind, its folder in the store, its content, and what the page shows.
OBJECTS: list[tuple[str, str, dict[str, object], list[str]]] = [
    (
        "/apis/apps/v1/namespaces/shop/deployments",
        "deployments/shop",
        {"spec": {"replicas": 0, "selector": {"matchLabels": {"app": "web"}}, "template": TEMPLATE}},
        [
            "spec replicas 0 selector matchLabels app web template",
            "name scratch volumeSource emptyDir {} containers name web image nginx:1.27",
            "resources limits memory 64Mi",
            "tcpSocket port http",
            "hostNetwork false",
            "maxSurge 25%",
        ],
    ),
    (
        "/api/v1/namespaces/shop/services",
        "services/specs/shop",
        {"spec": {"ports": [{"port": 80, "targetPort": 8080}]}},
        ["ports protocol TCP port 80 targetPort 8080"],
    ),
    ("/api/v1/nodes", "minions", {"status": {"capacity": {"cpu": "2"}}}, ["status capacity cpu 2"]),
    (
        "/apis/rbac.authorization.k8s.io/v1/clusterroles",
        "clusterroles",
        {"rules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]},
        ['rules verbs get apiGroups "" resources pods'],
    ),
    # This kind is not in the table.
    ("/apis/scheduling.k8s.io/v1/priorityclasses", "priorityclasses", {"value": 7}, ["name web", "2 7"]),
]


class Kubernetes(PageTest):
    def test_objects_space_and_load_are_readable(self) -> None:
        member = self.machine.member()
        send = self.machine.kubernetes(member)
        namespace = send("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
        owner = {"apiVersion": "v1", "kind": "Namespace", "name": "shop", "uid": namespace["metadata"]["uid"]}
        metadata = {
            "name": "web",
            "labels": {"app": "web"},
            "annotations": {"note": "für alle"},
            "finalizers": ["example.com/keep"],
            "ownerReferences": [{**owner, "controller": True}],
        }
        made = send("POST", MAPS, {"metadata": metadata, "data": {"colour": "blue", "large": "x" * 300_000}})
        send("PATCH", f"{MAPS}/web?fieldManager=painter", {"data": {"colour": "red"}})
        event = {"metadata": {"name": "seen"}, "involvedObject": {"namespace": "shop"}}
        send("POST", "/api/v1/namespaces/shop/events", event)

        self.driver.get(f"{member.page}#/space")
        self.see("configmaps/", "tbody tr:first-child")
        for name in ("configmaps/", "shop/", "web"):
            self.click(name, ".treemap a")
        self.see("apiVersion v1 kind ConfigMap metadata name web namespace shop", ".code")
        self.see(f"uid {made['metadata']['uid']} creationTimestamp {made['metadata']['creationTimestamp']}", ".code")
        self.see("labels app web annotations note für alle ownerReferences kind Namespace name shop", ".code")
        self.see("controller true finalizers example.com/keep", ".code")
        self.see("data colour red", ".code")
        self.click("History")
        self.see("colour: blue", "del")
        self.see("manager: painter", "ins")
        self.click("Restore this version")
        self.see("bypasses the Kubernetes API server", "dialog")
        self.confirm("Restore")
        self.assertEqual(send("GET", f"{MAPS}/web", None)["data"]["colour"], "blue")

        for _ in range(50):
            send("GET", "/api/v1/namespaces/shop/events/seen", None)
        self.click("Load")
        self.see("127.0.0.1", "td")
        self.click("/registry/events/", "td a")
        self.see("/registry/events/shop/", "td")
        self.click("Leases")
        self.click("/registry/events/shop/seen")
        self.see("kind Event", ".code")

        for path, folder, content, texts in OBJECTS:
            send("POST", path, {"metadata": {"name": "web"}, **content})
            self.driver.get(f"{member.page}#/keys?key=/registry/{folder}/web")
            for text in texts:
                self.see(text, ".code")
