"""Reads the asynchronous modules from which sync.py generates the code for threads."""

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

CLIENT: Final = Path(__file__).resolve().parents[2] / "client"

SYNC_CLASSES: Final = {
    "SyncKV": "kvorum.sync",
    "SyncAtomic": "kvorum.atomic",
    "SyncTransaction": "kvorum.transaction",
    "SyncAttempts": "kvorum.transaction",
    "SyncNamespaces": "kvorum.namespaces",
    "SyncLeases": "kvorum.leases",
    "SyncWatch": "kvorum.watching",
}
"""The public module of each class for threads. Its name without `Sync` is the asynchronous one."""

NAMES: Final = {
    **{name.removeprefix("Sync"): name for name in SYNC_CLASSES},
    "AsyncIterator": "Iterator",
    "AsyncIterable": "Iterable",
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
}
"""How names are translated."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


class Unquoted(ast.NodeTransformer):
    """Writes an annotation without quotes and aliases."""

    def __init__(self, aliases: dict[str, ast.expr]) -> None:
        self._aliases = aliases

    def visit_Name(self, node: ast.Name) -> ast.expr:
        return self._aliases.get(node.id, node)

    def visit_Constant(self, node: ast.Constant) -> ast.expr:
        return ast.parse(node.value, mode="eval").body if isinstance(node.value, str) else node

    def visit_Subscript(self, node: ast.Subscript) -> ast.AST:
        return node if mentions(node.value, "Literal") else self.generic_visit(node)


class Source:
    """An asynchronous module. Its annotations lose their quotes and asynchronous aliases."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.tree = parse(name)
        self._include_exported()
        self.aliases = dict(self._find_aliases())
        unquoted = Unquoted(self.aliases)
        for node in ast.walk(self.tree):
            if isinstance(node, ast.arg) and node.annotation is not None:
                node.annotation = unquoted.visit(node.annotation)
            elif isinstance(node, Function) and node.returns is not None:
                node.returns = unquoted.visit(node.returns)

    def _include_exported(self) -> None:
        """Treat the names in `__all__` that come from modules of this package as its own."""
        exported = [
            name
            for node in self.tree.body
            if isinstance(node, ast.Assign) and mentions(node, "__all__")
            for name in ast.literal_eval(node.value)
        ]
        body: list[ast.stmt] = []
        for node in self.tree.body:
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith(f"{self.name}."):
                names = [name.name for name in node.names if name.name in exported]
                if names:
                    body += definitions(str(node.module), names, exported)
                    continue
            body.append(node)
        self.tree.body = body

    def _find_aliases(self) -> Iterator[tuple[str, ast.expr]]:
        """The aliases of asynchronous types, defined here or imported from another pattern."""
        for node in self.tree.body:
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith("kvorum.patterns."):
                types = [name.name for name in node.names if name.name[0].isupper()]
                aliases = _aliases_of(str(node.module)) if types else {}
                yield from ((name, aliases[name]) for name in types if name in aliases)
            elif isinstance(node, ast.Assign | ast.TypeAlias) and mentions(
                node.value, "Awaitable", *NAMES
            ):
                yield assigned_name(node), node.value

    def classes(self) -> dict[str, ast.ClassDef]:
        return {node.name: node for node in self.tree.body if isinstance(node, ast.ClassDef)}

    def functions(self) -> list[Function]:
        return [node for node in self.tree.body if isinstance(node, Function)]

    def public(self) -> list[str]:
        """The names of the classes and functions without an underscore."""
        names = [*self.classes(), *(function.name for function in self.functions())]
        return [name for name in dict.fromkeys(names) if not name.startswith("_")]

    def assigned(self) -> list[str]:
        """The names of constants and aliases."""
        return [
            name for node in self.tree.body if (name := assigned_name(node)) not in ("", "__all__")
        ]

    def imports(self) -> Iterator[str]:
        """All imports, including those for type checkers only."""
        for node in self.tree.body:
            for statement in node.body if isinstance(node, ast.If) else [node]:
                if isinstance(statement, ast.Import | ast.ImportFrom):
                    yield ast.unparse(statement)


@cache
def _aliases_of(module: str) -> dict[str, ast.expr]:
    return Source(module).aliases


def parse(module: str) -> ast.Module:
    """Parse a module. A package such as `queue` includes its main module, `queue/queue.py`."""
    path = CLIENT / module.replace(".", "/")
    if not path.is_dir():
        return ast.parse(path.with_suffix(".py").read_text())
    tree = ast.parse((path / "__init__.py").read_text())
    main = f"{module}.{path.name}"
    for index, node in enumerate(tree.body):
        if isinstance(node, ast.ImportFrom) and node.module == main:
            tree.body[index : index + 1] = parse(main).body
            break
    return tree


def definitions(module: str, names: list[str], exported: list[str]) -> Iterator[ast.stmt]:
    """The definitions of these names, and the imports of the module except the exported names."""
    for node in parse(module).body:
        match node:
            case ast.Import() | ast.ImportFrom():
                node.names = [name for name in node.names if name.name not in exported]
                if node.names:
                    yield node
            case ast.ClassDef(name) | ast.AsyncFunctionDef(name) if name in names:
                yield node
            case ast.Assign() | ast.TypeAlias() if assigned_name(node) in names:
                yield node


def assigned_name(node: ast.stmt) -> str:
    """The name that a statement gives to a constant or an alias, or else an empty string."""
    match node:
        case (
            ast.Assign([ast.Name(name)])
            | ast.AnnAssign(ast.Name(name))
            | ast.TypeAlias(ast.Name(name))
        ):
            return name
    return ""


def methods(owner: ast.ClassDef) -> Iterator[Function]:
    """The methods that a caller uses."""
    for node in owner.body:
        if isinstance(node, Function) and (
            not node.name.startswith("_") or node.name in (*NAMES, "__init__", "__repr__")
        ):
            yield node


def mentions(node: ast.AST | None, *names: str) -> bool:
    return node is not None and any(
        isinstance(part, ast.Name) and part.id in names for part in ast.walk(node)
    )


def has_mark(definition: Function | ast.ClassDef, mark: str) -> bool:
    """Return whether the function or class has this decorator."""
    return any(mentions(decorator, mark) for decorator in definition.decorator_list)


def is_iterator(function: Function) -> bool:
    return isinstance(function, ast.AsyncFunctionDef) and mentions(
        function.returns, "AsyncIterator"
    )
