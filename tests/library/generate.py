"""Prints a Rust program that uses each public item of the library, one item on each line.

The program is never run. As long as it compiles, programs that were written for that release compile, too. The input is
the JSON of rustdoc, in the format of Rust 1.95:

    RUSTC_BOOTSTRAP=1 cargo rustdoc --lib -- -Z unstable-options --output-format json --document-hidden-items
    python3 tests/library/generate.py target/doc/decklog.json >tests/library/RELEASE.in
"""

import json
import re
import sys
from collections.abc import Iterator
from typing import Any

Node = Any

# rustdoc names the module that defines a type, which is often private. The longest of these prefixes exports it.
# Without one, the root of its crate does.
PUBLIC_MODULES = [
    "aws_lc_rs::hmac", "aws_lc_rs::signature", "clap::error", "hyper::body", "prometheus::core", "prost::encoding",
    "raft::eraftpb", "rustls::pki_types", "std::borrow", "std::boxed", "std::clone", "std::cmp", "std::collections",
    "std::convert", "std::default", "std::error", "std::ffi", "std::fmt", "std::fs", "std::future", "std::hash",
    "std::io", "std::iter", "std::marker", "std::net", "std::num", "std::ops", "std::option", "std::os::unix::net",
    "std::path", "std::pin", "std::process", "std::rc", "std::result", "std::slice", "std::string", "std::sync",
    "std::sync::atomic", "std::task", "std::thread", "std::time", "std::vec", "tokio::io", "tokio::net",
    "tokio::runtime", "tokio::sync", "tokio::sync::mpsc", "tokio::sync::oneshot", "tokio::sync::watch", "tokio::task",
    "tokio::time", "tonic::body", "tonic::client", "tonic::codec", "tonic::codegen", "tonic::metadata",
    "tonic::service", "tonic::service::interceptor", "tonic::transport",
]
CRATES = {
    "core": "std",
    "alloc": "std",
    "raft_proto": "raft::eraftpb",
    "clap_builder": "clap",
    "serde_core": "serde",
    "futures_core": "futures_util",
    "rustls_pki_types": "rustls::pki_types",
}
EXCEPTIONS = {
    "aws_lc_rs::ec::signature::EcdsaSigningAlgorithm": "aws_lc_rs::signature",
    "aws_lc_rs::rsa::signature::RsaEncoding": "aws_lc_rs::signature",
}
CHECKED_TRAITS = [
    "AsRef", "Clone", "Copy", "Debug", "Default", "Deref", "Display", "Eq", "Error", "From", "FromStr", "Hash",
    "Iterator", "Message", "Ord", "PartialEq", "PartialOrd", "Send", "Sync", "TryFrom",
]


class Unnameable(Exception):
    """Programs outside the library cannot write this type."""


class Library:
    """The items of the library, and their types as Rust text."""

    def __init__(self, document: Node) -> None:
        self.index: dict[str, Node] = document["index"]
        self.defined: dict[str, Node] = document["paths"]
        self.paths: dict[int, list[str]] = {}
        self.foreign_paths: list[str] = []
        self.self_type = "Self"
        self.walk(self.item(document["root"]), "decklog")
        for paths in self.paths.values():
            paths.sort(key=lambda path: (path.count("::"), path))

    def item(self, number: int) -> Node:
        return self.index.get(str(number))

    def walk(self, module: Node, path: str) -> None:
        for item in filter(None, map(self.item, module["inner"]["module"]["items"])):
            name = item["name"]
            if use := item["inner"].get("use"):
                name, item = use["name"], self.item(use["id"])
                if item is None or item["crate_id"] != 0:
                    self.foreign_paths.append(f"{path}::{name}")
                    continue
                if use["is_glob"]:
                    self.walk(item, path)
                    continue
            self.paths.setdefault(item["id"], []).append(f"{path}::{name}")
            if "module" in item["inner"]:
                self.walk(item, f"{path}::{name}")

    def name(self, number: int) -> str:
        if number in self.paths:
            return self.paths[number][0]
        defined = self.defined.get(str(number))
        if defined is None or defined["crate_id"] == 0:
            raise Unnameable
        crate, *modules, name = defined["path"]
        full = "::".join([CRATES.get(crate, crate), *modules, ""])
        public = [module for module in PUBLIC_MODULES if full.startswith(f"{module}::")]
        module = max(public, key=len, default=CRATES.get(crate, crate))
        return f"{EXCEPTIONS.get(full + name, module)}::{name}"

    def path(self, path: Node) -> str:
        arguments = path["args"] or {}
        if call := arguments.get("parenthesized"):
            output = f" -> {self.type(call['output'])}" if call["output"] else ""
            return f"{self.name(path['id'])}({', '.join(map(self.type, call['inputs']))}){output}"
        brackets = arguments.get("angle_bracketed", {"args": [], "constraints": []})
        parts = [part.get("lifetime") or self.type(part["type"]) for part in brackets["args"]]
        for constraint in brackets["constraints"]:
            parts.append(f"{constraint['name']} = {self.type(constraint['binding']['equality']['type'])}")
        return self.name(path["id"]) + angled(parts)

    def bounds(self, bounds: Node) -> str:
        def text(bound: Node) -> str:
            if trait := bound.get("trait_bound"):
                return ("?" if trait["modifier"] == "maybe" else "") + self.path(trait["trait"])
            return str(bound["outlives"])

        return " + ".join(text(bound) for bound in bounds if "use" not in bound)

    def type(self, node: Node) -> str:
        [(kind, of)] = node.items()
        match kind:
            case "resolved_path":
                return self.path(of)
            case "generic":
                return self.self_type if of == "Self" else str(of)
            case "primitive":
                return "!" if of == "never" else str(of)
            case "tuple":
                return f"({''.join(f'{self.type(part)}, ' for part in of).removesuffix(' ')})"
            case "slice":
                return f"[{self.type(of)}]"
            case "array":
                return f"[{self.type(of['type'])}; {of['len']}]"
            case "borrowed_ref":
                target = self.type(of["type"])
                target = f"({target})" if target.startswith(("dyn ", "impl ")) and "+" in target else target
                return f"&{of['lifetime'] + ' ' if of['lifetime'] else ''}{'mut ' * of['is_mutable']}{target}"
            case "dyn_trait":
                traits = [self.path(trait["trait"]) for trait in of["traits"]]
                return "dyn " + " + ".join(filter(None, [*traits, of["lifetime"]]))
            case "impl_trait":
                return f"impl {self.bounds(of)}"
            case "function_pointer":
                inputs = ", ".join(self.type(node) for _, node in of["sig"]["inputs"])
                return f"fn({inputs}) -> {self.type(of['sig']['output'] or {'tuple': []})}"
            case "qualified_path":
                trait = f" as {self.path(of['trait'])}" if of["trait"] and of["trait"]["path"] else ""
                owner = self.type(of["self_type"])
                return f"<{owner}{trait}>::{of['name']}" if trait else f"{owner}::{of['name']}"
        raise Unnameable

    def inferred(self, node: Node) -> str:
        """The type as the body of a function may write it."""
        try:
            text = self.type(node or {"tuple": []})
        except Unnameable:
            return "_"
        return "_" if "impl " in text or text == "!" else text

    def generics(self, *all_generics: Node) -> tuple[list[str], list[str]]:
        """The parameters, lifetimes first, and the conditions on them."""
        parameters, conditions = [], []
        for generics in all_generics:
            for parameter in generics["params"]:
                kind = parameter["kind"].get("type", {})
                if not kind.get("is_synthetic"):
                    parameters.append(parameter["name"])
                    if kind.get("bounds"):
                        conditions.append(f"{parameter['name']}: {self.bounds(kind['bounds'])}")
            for predicate in generics["where_predicates"]:
                if bound := predicate.get("bound_predicate"):
                    conditions.append(f"{self.type(bound['type'])}: {self.bounds(bound['bounds'])}")
                elif bound := predicate.get("lifetime_predicate"):
                    conditions.append(f"{bound['lifetime']}: {' + '.join(bound['outlives'])}")
        return sorted(parameters, key=lambda name: name[0] != "'"), conditions


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


def raw(name: str) -> str:
    return "r#type" if name == "type" else name


def where(conditions: list[str]) -> str:
    return f" where {', '.join(conditions)}" if conditions else ""


def check(generics: tuple[list[str], list[str]], body: str, inputs: str = "") -> str:
    return f"check!(async fn f{angled(generics[0])}({inputs}){where(generics[1])} {{ {body} }});"


def call(library: Library, path: str, function: Node, outer: Node) -> str:
    """Calls a function with the types of its signature."""
    inputs, arguments = [], []
    for number, (_, node) in enumerate(function["sig"]["inputs"]):
        try:
            text = library.type(node)
        except Unnameable:
            text = "_"
        inputs += [f"a{number}: {text}"] if "impl " in text else []
        arguments.append(f"a{number}" if "impl " in text else f"any::<{text}>()")
    types = [name for name in library.generics(function["generics"])[0] if name[0] != "'"]
    value = f"{path}{'::' * bool(types)}{angled(types)}({', '.join(arguments)})"
    value += ".await" * function["header"]["is_async"]
    body = f"let _: {library.inferred(function['sig']['output'])} = {value};"
    return check(library.generics(outer, function["generics"]), body, ", ".join(inputs))


def fields_of(library: Library, kind: Node) -> tuple[list[tuple[str, str]], bool]:
    """The names and types of the public fields of a struct or a variant, and whether there are no others."""
    if isinstance(kind, str):
        return [], True
    named = kind.get("plain") or kind.get("struct")
    numbers = named["fields"] if named else kind["tuple"]
    items = [library.item(number) for number in numbers if number is not None]
    is_whole = not named["has_stripped_fields"] if named else None not in numbers
    return [(raw(item["name"]), library.inferred(item["inner"]["struct_field"])) for item in items], is_whole


def literal(path: str, fields: list[tuple[str, str]]) -> str:
    return f"{path} {{ {', '.join(f'{name}: any::<{text}>()' for name, text in fields)} }}"


def uses_of_type(library: Library, item: Node, path: str) -> Iterator[str]:
    """A new field breaks a literal, and a new variant breaks a match, unless the type is not exhaustive."""
    [(kind, of)] = item["inner"].items()
    generics = library.generics(of["generics"])
    own = library.self_type = path + angled(generics[0])
    is_open = "non_exhaustive" in item["attrs"]
    if kind == "struct":
        fields, is_whole = fields_of(library, of["kind"])
        for name, text in fields:
            yield check(generics, f"let _: &{text} = &any::<{own}>().{name};")
        if is_whole and not is_open:
            yield check(generics, f"let _: {own} = {literal(path, [(name, '_') for name, _ in fields])};")
    else:
        variants = [(f"{path}::{variant['name']}", variant) for variant in map(library.item, of["variants"])]
        for name, variant in variants:
            fields, _ = fields_of(library, variant["inner"]["variant"]["kind"])
            yield check(generics, f"let _: {own} = {literal(name, fields)};")
        if not is_open:
            arms = " ".join(f"{name} {{ .. }} => {{}}" for name, _ in variants)
            yield check(generics, f"match any::<{own}>() {{ {arms} }}")
    yield from uses_of_implementations(library, [library.item(number)["inner"]["impl"] for number in of["impls"]])


def uses_of_implementations(library: Library, blocks: list[Node]) -> Iterator[str]:
    traits: dict[str, list[str]] = {}
    for block in blocks:
        try:
            library.self_type = "Self"
            own = library.self_type = library.type(block["for"])
            if block["trait"] is None:
                for member in filter(None, map(library.item, block["items"])):
                    yield from uses_of_value(library, member, f"<{own}>::{raw(member['name'])}", block["generics"])
            elif not (block["is_negative"] or block["blanket_impl"] or block["generics"]["params"]):
                name = library.name(block["trait"]["id"])
                if name.startswith("decklog::") or name.rpartition("::")[2] in CHECKED_TRAITS:
                    traits.setdefault(own, []).append(library.path(block["trait"]))
        except Unnameable:
            continue
    for own, bounds in traits.items():
        condition = f"{own}: {' + '.join(sorted(bounds))}".replace("'_", "'static")
        yield check(([], [re.sub("&(?!')", "&'static ", condition)]), "")


def uses_of_value(library: Library, item: Node, path: str, outer: Node) -> Iterator[str]:
    [(kind, of)] = item["inner"].items()
    try:
        # For this method of tonic's clients, rustdoc writes bounds that are ambiguous in Rust.
        if kind == "function" and item["name"] != "with_interceptor":
            yield call(library, path, of, outer)
        elif kind in ("constant", "assoc_const", "static"):
            yield check(library.generics(outer), f"let _: &{library.inferred(of['type'])} = &{path};")
    except Unnameable:
        return


def uses_of_trait(library: Library, trait: Node, path: str) -> Iterator[str]:
    """Calls each method. Then implements the trait, which a new method without a default would break."""
    members = list(filter(None, map(library.item, trait["items"])))
    bound = {"bounds": [{"outlives": path}]}
    this = {"params": [{"name": "This", "kind": {"type": bound}}], "where_predicates": []}
    library.self_type = "This"
    for member in members:
        yield from uses_of_value(library, member, f"<This as {path}>::{member['name']}", this)
    library.self_type = "Self"
    parameters, parts = ["T"], []
    conditions = [f"Self: {library.bounds(trait['bounds'])}"] if trait["bounds"] else []
    for member in members:
        if associated := member["inner"].get("assoc_type"):
            parameters.append(f"T{len(parameters)}")
            conditions.append(f"{parameters[-1]}: {library.bounds(associated['bounds'])}")
            parts.append(f"type {member['name']} = {parameters[-1]};")
        elif (method := member["inner"].get("function")) and not method["has_body"]:
            own_parameters, own_conditions = library.generics(method["generics"])
            inputs = [f"{'self' if name == 'self' else '_'}: {library.type(of)}" for name, of in method["sig"]["inputs"]]
            output = library.type(method["sig"]["output"] or {"tuple": []})
            body = "async { any() }" if output.startswith("impl ") else "any()"
            head = f"{'async ' * method['header']['is_async']}fn {member['name']}{angled(own_parameters)}"
            parts.append(f"{head}({', '.join(inputs)}) -> {output}{where(own_conditions)} {{ {body} }}")
    block = f"impl{angled(parameters)} {path} for Own<({', '.join(parameters)},)>{where(conditions)}"
    yield f"check!(struct Own<T>(T); {block} {{ {' '.join(parts)} }});"


def uses(library: Library) -> Iterator[str]:
    no_generics: Node = {"params": [], "where_predicates": []}
    yield from (f"check!(use {path} as _;);" for path in sorted(library.foreign_paths))
    for number, paths in sorted(library.paths.items(), key=lambda pair: pair[1]):
        item, path = library.item(number), paths[0]
        [(kind, of)] = item["inner"].items()
        yield from (f"check!(use {path} as _;);" for path in paths)
        try:
            if kind in ("struct", "enum"):
                yield from uses_of_type(library, item, path)
            elif kind == "trait":
                yield from uses_of_trait(library, of, path)
            elif kind == "type_alias":
                generics = library.generics(of["generics"])
                alias = path + angled(generics[0])
                yield check(generics, f"let _: Box<{library.inferred(of['type'])}> = any::<Box<{alias}>>();")
            else:
                yield from uses_of_value(library, item, path, no_generics)
        except Unnameable:
            continue


if __name__ == "__main__":
    with open(sys.argv[1], encoding="utf-8") as file:
        print("\n".join(dict.fromkeys(uses(Library(json.load(file))))))
