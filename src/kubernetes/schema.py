"""Generates schema.txt, the table from which Decklog decodes the protobuf objects of Kubernetes.

    tests/support/fetch.sh kubernetes-api
    python3 src/kubernetes/schema.py ~/.cache/decklog/peers/kubernetes-api >src/kubernetes/schema.txt

The argument is a directory with Debian's unpacked golang-k8s-api-dev and golang-k8s-apimachinery-dev. Their .proto files
give the number and type of each field. The Go struct tags give its JSON name, and say whether it is inlined or omitted
when empty. schema.rs describes the output.
"""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

# The API server only answers requests in these groups, and stores nothing.
UNSTORED = {"admission", "apidiscovery", "authentication", "authorization", "imagepolicy"}
META = ".k8s.io.apimachinery.pkg.apis.meta.v1"
SCALARS = {"string": "string", "bytes": "bytes", "bool": "bool", "int32": "int", "int64": "int"}
# The messages that Go converts to JSON with its own code.
SPECIAL = {
    f"{META}.Time": "time",
    f"{META}.MicroTime": "microtime",
    f"{META}.FieldsV1": "json",
    ".k8s.io.apimachinery.pkg.runtime.RawExtension": "json",
    ".k8s.io.apimachinery.pkg.api.resource.Quantity": "quantity",
    ".k8s.io.apimachinery.pkg.util.intstr.IntOrString": "int-or-string",
    ".k8s.io.api.certificates.v1.ExtraValue": "strings",
    ".k8s.io.api.certificates.v1beta1.ExtraValue": "strings",
}
PROTO_MESSAGE = re.compile(r"^message (\w+) \{$(.*?)^\}", re.MULTILINE | re.DOTALL)
PROTO_FIELD = re.compile(r"^  (optional |repeated |map<string, )([\w.]+)>? \w+ = (\d+)", re.MULTILINE)
GO_STRUCT = re.compile(r"^type (\w+) struct \{$(.*?)^\}", re.MULTILINE | re.DOTALL)
GO_FIELD = re.compile(r'^\t(// )?(?:\w+ +)?(\S+) +`(?=.*json:"([^"]*)").*protobuf:"\w+,(\d+)', re.MULTILINE)


@dataclass
class Message:
    name: str
    package: str
    proto: str
    go: str


def read_package(directory: Path, package: str, api_version: str) -> dict[str, Message]:
    # An alpha type may be defined as the type of that name in v1. The package's own structs come last, and so win.
    files = [*directory.parent.glob("v1/*.go"), *directory.glob("*.go")]
    sources = [path for path in files if not path.name.endswith("_test.go")]
    structs = dict(GO_STRUCT.findall("\n".join(path.read_text() for path in sources)))
    return {
        f"{package}.{name}": Message(f"{api_version}.{name}", package, proto, structs.get(name, ""))
        for name, proto in PROTO_MESSAGE.findall((directory / "generated.proto").read_text())
    }


def read_messages(sources: Path) -> dict[str, Message]:
    messages = read_package(sources / "apimachinery/pkg/apis/meta/v1", META, "meta/v1")
    for proto in sorted(sources.glob("api/*/*/generated.proto")):
        name, version = proto.parts[-3:-1]
        if name not in UNSTORED:
            [group] = re.findall(r'GroupName = "(.*)"', (proto.parent / "register.go").read_text())
            messages |= read_package(proto.parent, f".k8s.io.api.{name}.{version}", f"{group}/{version}".lstrip("/"))
    return messages


def presence(go_type: str, options: list[str], shape: str, kind: str) -> str:
    if go_type.startswith("*") or shape in ("list", "map"):
        return "stored" if "omitempty" in options else "or-null"
    if "omitzero" in options or ("omitempty" in options and kind in SCALARS.values()):
        return "unless-zero"
    return "or-null" if kind == "bytes" else "stored"


def add_message(path: str, messages: dict[str, Message], table: dict[str, list[str]]) -> None:
    """Adds a message after those that it contains. A recursive message would end in a RecursionError."""
    message, lines = messages[path], []
    if message.name in table:
        return
    tags = GO_FIELD.findall(message.go)
    fields = {number: (go_type, json.split(",")) for comment, go_type, json, number in tags if not comment}
    for label, proto_type, number in PROTO_FIELD.findall(message.proto):
        go_type, [name, *options] = fields[number]
        inner = proto_type if proto_type.startswith(".") else f"{message.package}.{proto_type}"
        kind = SCALARS.get(proto_type) or SPECIAL.get(inner)
        if kind is None:
            add_message(inner, messages, table)
            kind = messages[inner].name
        shape = {"optional ": "one" if name else "inline", "repeated ": "list"}.get(label, "map")
        lines.append(f"  {number} {name or '-'} {shape} {kind} {presence(go_type, options, shape, kind)}")
    # A removed field remains as a comment. Older servers wrote it even if it was empty, unless it could be nil.
    for comment, go_type, _, number in tags:
        if comment and number not in fields and not go_type.startswith(("*", "[]")):
            lines.append(f"  {number} retired")
    table[message.name] = lines


def main() -> None:
    root = Path(sys.argv[1])
    messages = read_messages(root / "usr/share/gocode/src/k8s.io")
    kinds = {path: one for path, one in messages.items() if ".TypeMeta" in one.go and ".ObjectMeta " in one.go}
    table: dict[str, list[str]] = {}
    for path in kinds:
        add_message(path, messages, table)
    [package] = root.glob("golang-k8s-api-dev_*.deb")
    print(f"# Generated by schema.py from k8s.io/api {re.split('[_-]', package.name)[4]}. Do not edit.")
    print("# That API is the work of the Kubernetes Authors, under Apache-2.0.")
    names = {kind.name for kind in kinds.values()}
    for name, lines in table.items():
        print(f"{'kind' if name in names else 'message'} {name}", *lines, sep="\n")


if __name__ == "__main__":
    main()
