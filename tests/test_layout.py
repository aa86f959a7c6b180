"""Guards of the layout: folders and links, who may import what, what an import loads, the wheel."""

from __future__ import annotations

import ast
import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
COMPONENTS = ("compression", "server", "bindings")  # linked into kvstore/
PRODUCT = ("kvstore", *COMPONENTS)

# An import of the key (anywhere in a module, lazy ones included) is allowed in these files and folders only.
OWNERS: dict[str, tuple[str, ...]] = {
    "zmq": tuple(f"kvstore/network/{name}.py" for name in ("zmq_events", "security", "zmq")),
    "cffi": ("bindings/c_api/",),
    "cupy": ("compression/kernels/cuda/device.py", "kvstore/values/arrays.py"),
    "torch": (
        "bindings/",
        "compression/batched/",
        "compression/kernels/torch/",
        "kvstore/migrations/torch_files.py",
        "kvstore/launchers/process_group.py",
        "kvstore/local_steps/rounds/device.py",
        "kvstore/launchers/torchrun.py",
        "kvstore/values/arrays.py",
        "kvstore/values/buckets.py",
    ),
    "jax": ("bindings/", "kvstore/values/arrays.py"),
    "ray": ("bindings/",),
    "matplotlib": ("server/measure/gossip.py",),
}

LAYERS = (
    ("errors", "terminal", "torch_internals", "wording"),
    ("shared_types", "units"),
    ("validation",),
    ("timings",),
    ("config",),
    ("compression",),
    ("values",),
    ("group",),
    ("network",),
    ("runtime",),
    ("optimizer",),
    ("checkpoint",),
    ("base",),
    ("store",),
    ("piggyback",),
    ("local_steps", "qsvrg"),
    ("local", "distributed", "gossip", "launchers"),
    ("factory",),
    ("__init__",),
    ("server", "bindings"),
)
"""Modules and folders of `kvstore`, ground first: each imports itself and what stands before its line, nothing else."""
MIGRATIONS = "migrations"
"""This folder reads stored data for several layers, so it belongs to none."""

INSPECTING = {
    *("dis", "opcode", "__code__", "co_code", "co_names", "getsource"),
    *("_getframe", "_current_frames", "currentframe", "f_back", "f_locals", "f_globals", "tb_frame"),
    *("walk_stack", "extract_stack", "format_stack", "getouterframes"),
    *("get_objects", "get_referrers", "get_referents"),
}

NOT_OF_FRAMEWORKS = ("_asdict", "_fields", "_replace", "_exit", "_gradkv", "_kvstore_c")
"""Public names of the standard library, and names that we give to files."""
FRAMEWORK_OBJECT = re.compile(r"(.*\._?)?(trainer|accelerator|strategy|ddp)|(torch|dist|nn)(\..*)?")
"""Assigning to an attribute of one of these is a patch."""

ENGINE_PARTS = re.compile(r"schedule|settings|_\w+")
"""The members of the engine of local steps that are not for bindings."""

HEAVY = ("numba", "torch", "jax", "ray", "cupy", "click", "rich", "matplotlib", "safetensors")
UNSAFE_MODULES = ("pickle", "cPickle", "_pickle", "marshal", "shelve", "dill", "cloudpickle")
UNSAFE_CALLS = ("eval", "exec", "compile")


@dataclass(frozen=True)
class Module:
    """One product module: its real path from the root, its import name, its syntax tree."""

    path: str
    name: str
    tree: ast.Module

    @property
    def folder(self) -> str:
        return self.path.split("/")[0]


@dataclass(frozen=True)
class Import:
    """One imported module, and whether it is imported as soon as the importing module is."""

    target: str
    eager: bool


def files(folders: tuple[str, ...], suffixes: tuple[str, ...]) -> Iterator[Path]:
    """Files below the folders by their real paths: links are not followed."""
    for folder in folders:
        for where, inner, names in os.walk(ROOT / folder):
            inner[:] = [name for name in inner if name != "__pycache__" and not (Path(where) / name).is_symlink()]
            yield from (Path(where) / name for name in sorted(names) if Path(name).suffix in suffixes)


def import_name(path: str) -> str:
    """`compression/a.py` is `kvstore.compression.a`, `kvstore/__init__.py` is `kvstore`."""
    parts = list(Path(path).with_suffix("").parts)
    parts = parts if parts[0] == "kvstore" else ["kvstore", *parts]
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


@cache
def product() -> tuple[Module, ...]:
    paths = [path.relative_to(ROOT).as_posix() for path in files(PRODUCT, (".py",))]
    return tuple(Module(path, import_name(path), ast.parse((ROOT / path).read_text())) for path in paths)


@cache
def imports(module: Module) -> tuple[Import, ...]:
    return tuple(_imports(module, module.tree, eager=True))


def _imports(module: Module, node: ast.AST, *, eager: bool) -> Iterator[Import]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Import):
            yield from (Import(alias.name, eager) for alias in child.names)
        elif isinstance(child, ast.ImportFrom):
            yield from (Import(target, eager) for target in _targets(module, child))
        else:
            lazy = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef) or _is_for_types(child)
            yield from _imports(module, child, eager=eager and not lazy)


def _targets(module: Module, node: ast.ImportFrom) -> Iterator[str]:
    """`from a import b` imports `a.b` where that is one of our modules, else `a`."""
    base = node.module or ""
    if node.level:
        depth = node.level - module.path.endswith("/__init__.py")
        package = module.name.split(".")
        base = ".".join([*package[: len(package) - depth], *([base] if base else [])])
    for alias in node.names:
        inner = f"{base}.{alias.name}"
        yield inner if inner in module_names() else base


@cache
def module_names() -> frozenset[str]:
    return frozenset(module.name for module in product()) | {f"kvstore.{component}" for component in COMPONENTS}


def _is_for_types(node: ast.AST) -> bool:
    """Whether this is `if TYPE_CHECKING:`."""
    return isinstance(node, ast.If) and "TYPE_CHECKING" in ast.dump(node.test)


def below(name: str, package: str) -> bool:
    return name == package or name.startswith(package + ".")


def run_python(code: str) -> str:
    """Standard output of a fresh interpreter that stands in the repository's root."""
    result = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_no_init_file_where_one_would_shadow_or_split_a_package() -> None:
    inits = [ROOT / folder / "__init__.py" for folder in (*COMPONENTS, "tests", "scripts")]
    assert [path for path in inits if path.exists()] == []


@pytest.mark.slow
@pytest.mark.parametrize("component", COMPONENTS)
def test_component_is_linked_below_kvstore(component: str) -> None:
    link = ROOT / "kvstore" / component
    assert link.is_symlink()
    assert str(link.readlink()) == f"../{component}"
    if (ROOT / ".git").exists():
        command = ["git", "ls-files", "--stage", f"kvstore/{component}"]
        listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
        assert listed.startswith("120000 "), "the link is not committed as a link"


@pytest.mark.slow
def test_standard_library_imports_from_the_root() -> None:
    run_python("import gzip, bz2, lzma, ctypes, zipfile, shutil, tarfile")


@pytest.mark.slow
def test_our_folder_does_not_shadow_the_standard_compression_package() -> None:
    code = "import sys, importlib.util as u; s = u.find_spec('compression'); print(s.origin if s else None)"
    origin = run_python(code).strip()
    assert not origin.startswith(str(ROOT))
    run_python("import compression.zstd")


def layer_name(module: str) -> str:
    """`kvstore.distributed.store` belongs to `distributed`, `kvstore` itself to `__init__`."""
    return [*module.split("."), "__init__"][1]


def test_import_direction() -> None:
    height = {name: number for number, names in enumerate(LAYERS) for name in names}
    assert {layer_name(module.name) for module in product()} == {*height, MIGRATIONS}
    wrong = []
    for module in product():
        importer = layer_name(module.name)
        for target in {found.target for found in imports(module) if below(found.target, "kvstore")}:
            imported = layer_name(target)
            if imported != importer and MIGRATIONS not in (importer, imported) and height[imported] >= height[importer]:
                wrong.append(f"{module.path} imports {target}")
    assert wrong == []


@pytest.mark.parametrize("library", sorted(OWNERS))
def test_library_is_imported_by_its_owners_only(library: str) -> None:
    users = {module.path for module in product() for found in imports(module) if below(found.target, library)}
    assert {path for path in users if not path.startswith(OWNERS[library])} == set()


LOCAL_STEPS = (
    "kvstore.local_steps",
    "kvstore.bindings.torch.local_steps",
    *(f"kvstore.bindings.{name}" for name in ("frameworks", "huggingface", "accelerate", "lightning")),
)


def test_no_import_cycle() -> None:
    """Within local steps, an import under `TYPE_CHECKING` or in a function counts too."""
    modules = {module.name: module for module in product()}
    edges = {
        name: {
            found.target
            for found in imports(module)
            if found.target in modules and (found.eager or any(below(name, package) for package in LOCAL_STEPS))
        }
        for name, module in modules.items()
    }
    while ready := {name for name, targets in edges.items() if not targets & edges.keys()}:
        edges = {name: targets for name, targets in edges.items() if name not in ready}
    assert sorted(edges) == [], "these modules import each other, or a cycle"


def test_nobody_is_told_to_install_a_name_that_is_not_ours() -> None:
    """`gradkv` is not on PyPI: whoever registers it would get our users' machines."""
    pattern = re.compile(r"pip install [^\n]*\bgradkv\b")
    files = [path for folder in (*PRODUCT, "docs", "scripts", "tests") for path in (ROOT / folder).rglob("*.*")]
    named = [path for path in (*files, *ROOT.glob("*.md")) if path.suffix in (".py", ".md", ".sh", ".toml")]
    assert not [str(path) for path in named if pattern.search(path.read_text())]


def test_nothing_that_runs_received_bytes() -> None:
    wrong = []
    for module in product():
        wrong += [f"{module.path} imports {i.target}" for i in imports(module) if i.target in UNSAFE_MODULES]
        for call in (node for node in ast.walk(module.tree) if isinstance(node, ast.Call)):
            named = isinstance(call.func, ast.Name) and call.func.id in UNSAFE_CALLS
            flagged = [
                keyword.arg
                for keyword in call.keywords
                if keyword.arg in ("allow_pickle", "shell") and getattr(keyword.value, "value", True) is not False
            ]
            if named or flagged:
                wrong.append(f"{module.path}:{call.lineno} {ast.unparse(call)[:60]}")
    assert wrong == []


def test_only_the_reader_of_old_files_unpickles_and_nothing_pickles() -> None:
    """`torch.save` and the collectives of objects pickle too."""
    pickling = re.compile(r"torch\.(load|save)|(dist|torch\.distributed)\.\w+_object(_list)?")
    found = {
        (module.path, name)
        for module in product()
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Attribute) and pickling.fullmatch(name := ast.unparse(node))
    }
    assert found == {("kvstore/migrations/torch_files.py", "torch.load")}


def test_the_torch_binding_does_not_import_the_bindings_of_frameworks() -> None:
    inner = [module for module in product() if below(module.name, "kvstore.bindings.torch")]
    outer = tuple(f"kvstore.bindings.{name}" for name in ("frameworks", "huggingface", "accelerate", "lightning"))
    assert [module.path for module in inner if any(found.target.startswith(outer) for found in imports(module))] == []


def test_bindings_and_local_steps_use_no_private_member_of_a_store() -> None:
    private = re.compile(r"(.*\.)?_?(kv|kvstore|store)\._[a-z]\w*")
    found = [
        f"{module.path}:{node.lineno} {ast.unparse(node)}"
        for module in product()
        if layer_name(module.name) in ("bindings", "local_steps")
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Attribute) and private.fullmatch(ast.unparse(node))
    ]
    assert found == []


def reaches_into_engine(tree: ast.AST) -> list[str]:
    """Return the uses of an engine's parts, and the aliases of an engine that would hide such a use."""
    found = []
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=owner, attr=name) if is_engine(owner) and ENGINE_PARTS.fullmatch(name):
                found.append(ast.unparse(node))
            case ast.Attribute(value=ast.Attribute(value=owner)) if is_engine(owner):
                found.append(ast.unparse(node))
            case ast.Assign(targets=[target, *_], value=value) | ast.NamedExpr(target=target, value=value):
                names, values = getattr(target, "elts", [target]), getattr(value, "elts", [value])
                if any(is_engine(one) and not is_engine(name) for name, one in zip(names, values, strict=False)):
                    found.append(ast.unparse(node))
    return found


def is_engine(node: ast.AST) -> bool:
    return getattr(node, "id", getattr(node, "attr", None)) in ("engine", "_engine")


@pytest.mark.parametrize(
    "code",
    ["worker.engine.schedule", "schedule = engine.schedule", "self._engine.settings", "engine._partition",
     "worker.engine.kvstore.rank", "alias = worker.engine", "alias, steps = self.engine, 0", "(alias := engine)"],
)  # fmt: skip
def test_a_reach_into_the_engine_is_recognized(code: str) -> None:
    harmless = "engine = worker.engine; self._engine = engine; engine.step(engine.steps); engine.status().rounds\n"
    assert len(reaches_into_engine(ast.parse(harmless + code))) == 1


def test_bindings_do_not_reach_into_the_engine() -> None:
    found = {module.path: reaches_into_engine(module.tree) for module in product() if module.folder == "bindings"}
    assert {path: uses for path, uses in found.items() if uses} == {}


def test_frameworks_reach_local_steps_through_public_members_and_the_handle() -> None:
    forbidden = re.compile(r"(.*\.)?_?(local|handle)\._\w+")
    folders = tuple(f"bindings/{name}/" for name in ("frameworks", "huggingface", "accelerate", "lightning"))
    found = [
        f"{module.path}:{node.lineno} {ast.unparse(node)}"
        for module in product()
        if module.path.startswith(folders)
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Attribute) and forbidden.fullmatch(ast.unparse(node))
    ]
    assert found == []


def is_private(name: str) -> bool:
    return re.fullmatch(r"_[a-zA-Z]\w*", name) is not None and name not in NOT_OF_FRAMEWORKS


def is_on_self(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and ast.unparse(node.value) in ("self", "cls", "super()")


@cache
def defined_names(tree: ast.AST) -> set[str]:
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and is_on_self(node):
            names.add(node.attr)
    return names


def private_names(node: ast.AST) -> Iterator[str]:
    """The private members that this code names on other objects than `self`: as attributes, imports or strings."""
    paths, children = [], list(ast.iter_child_nodes(node))
    match node:
        case ast.Attribute(attr=name) if is_private(name) and not is_on_self(node):
            paths = [name]
        case ast.Constant(value=str(text)) if re.fullmatch(r"[\w.]+", text):
            paths = [text]
        case ast.alias(name=path) | ast.ImportFrom(module=str(path)):
            paths = [path]
        case ast.JoinedStr() | ast.Call(func=ast.Attribute(attr="endswith")):  # their strings are parts of words
            children = [child for child in children if not isinstance(child, ast.Constant | ast.Tuple)]
        case ast.FunctionDef(name="__getstate__"):  # its strings name the members of `self`
            children = []
    for path in paths:
        yield from filter(is_private, path.split("."))
    for child in children:
        yield from private_names(child)


def patches(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case (
                ast.Call(func=ast.Attribute(attr="set" | "wrap"), args=[_, _, _])
                | ast.Call(func=ast.Name(id="setattr" | "delattr" | "view_of"))
                | ast.Attribute(attr="__class__", ctx=ast.Store())
            ):
                yield ast.unparse(node)
            case ast.Assign(targets=[ast.Attribute(value=owner)]) if FRAMEWORK_OBJECT.fullmatch(ast.unparse(owner)):
                yield ast.unparse(node)


@cache
def internals() -> tuple[Module, ...]:
    return tuple(module for module in product() if module.path.endswith("internals.py"))


@cache
def known_members() -> set[str]:
    return {name for module in internals() for name in private_names(module.tree)}


def own_names(module: Module) -> set[str]:
    """The names that this module defines, or one of ours that it imports, also through a package."""
    modules = {other.name: other for other in product()}
    names = set(defined_names(module.tree))
    for target in {found.target for found in imports(module)} & modules.keys():
        imported = modules[target]
        names |= own_names(imported) if imported.path.endswith("/__init__.py") else defined_names(imported.tree)
    return names


def uses_of_internals(module: Module) -> list[str]:
    """An object's class is unknown here. So a name counts as ours if we define it, and no framework is known to."""
    foreign = set(private_names(module.tree)) - (own_names(module) - known_members())
    return [*sorted(foreign), *patches(module.tree)]


@pytest.mark.parametrize(
    "code",
    ["ddp._new", "self._ddp._new()", "f'{ddp._new}'", "getattr(ddp, '_new', None)", "hasattr(ddp, '_new')",
     "vars(ddp).get('_new')", "MEMBER = 'fit_loop._new'", "import torch._new", "from torch._new import a",
     "from torch import _new", "self._timeout = options._timeout", "run.set(args, 'seed', 0)",
     "Patches().wrap(model, 'forward', f)", "setattr(model, name, f)", "self._trainer.log = f", "dist.barrier = f",
     "mesh.__class__ = Other"],
)  # fmt: skip
def test_a_use_of_internals_is_recognized(code: str) -> None:
    harmless = "self._own = other._own; name.endswith('_async'); facts.set(fact, 0)\n"
    module = Module("bindings/new.py", "kvstore.bindings.new", ast.parse(harmless + code))
    assert len(uses_of_internals(module)) == 1


def test_private_members_and_patches_of_frameworks_are_in_their_internals() -> None:
    found = {}
    for module in set(product()) - set(internals()):
        meets_frameworks = module.folder == "bindings" or "torch" in (ROOT / module.path).read_text().lower()
        if meets_frameworks and (uses := uses_of_internals(module)):
            found[module.path] = uses
    del found["bindings/torch/patches.py"]  # it implements patching
    del found["bindings/huggingface/known_trainers.py"]  # it lists methods that subclasses may override
    assert found == {}


def test_each_table_of_internals_has_all_its_private_members() -> None:
    assert internals()
    for module in internals():
        listed = set(re.findall(r"\w+", ast.get_docstring(module.tree)))
        assert set(private_names(module.tree)) - listed == set(), module.path


def inspections(tree: ast.AST) -> set[str]:
    """The names by which this code reaches bytecode, stack frames or the heap."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            names.add(node.attr)
        elif isinstance(node, ast.ImportFrom):
            names |= {node.module, *(alias.name for alias in node.names)}
        elif isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
    found = names & INSPECTING
    if re.search(r"\binspect\.(stack|trace)\b", ast.unparse(tree)):
        found.add("inspect.stack")
    return found


@pytest.mark.parametrize(
    "code",
    ["import dis", "from gc import get_objects", "sys._getframe(1)", "inspect.stack()", "f.__code__.co_names",
     "traceback.walk_stack(None)"],
)  # fmt: skip
def test_inspection_is_recognized(code: str) -> None:
    assert inspections(ast.parse(code))


def test_nothing_inspects_bytecode_the_stack_or_the_heap() -> None:
    shortens_tracebacks = "kvstore/errors.py"  # which only changes what is printed
    assert {module.path for module in product() if inspections(module.tree)} == {shortens_tracebacks}


@pytest.mark.slow
def test_import_kvstore_loads_nothing_heavy() -> None:
    loaded = json.loads(run_python("import kvstore, sys, json; print(json.dumps(sorted(sys.modules)))"))
    assert "kvstore" in loaded
    assert sorted(set(HEAVY) & set(loaded)) == []


def test_packages_define_nothing_in_their_init_files() -> None:
    definitions = (ast.ClassDef, ast.FunctionDef)
    found = [
        f"{module.path}: {node.name}"
        for module in product()
        if module.path.endswith("/__init__.py")
        for node in module.tree.body
        if isinstance(node, definitions) and node.name not in ("__getattr__", "__dir__")
    ]
    assert found == []


@pytest.mark.slow
def test_wheel_holds_every_module_and_kernel(tmp_path: Path) -> None:
    source = tmp_path / "source"
    ignored = shutil.ignore_patterns(".*", "*.egg-info", "__pycache__")
    shutil.copytree(ROOT, source, symlinks=True, ignore=ignored)
    for built_before in ("build", "dist"):
        shutil.rmtree(source / built_before, ignore_errors=True)
    wheel = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation"]
    built = subprocess.run(
        [*wheel, "-w", str(tmp_path), str(source)], capture_output=True, text=True, check=False, cwd=tmp_path
    )
    assert built.returncode == 0, built.stderr
    with zipfile.ZipFile(next(tmp_path.glob("gradkv-*.whl"))) as archive:
        names = set(archive.namelist())
    paths = [path.relative_to(ROOT).as_posix() for path in files(PRODUCT, (".py", ".cu", ".h", ".html", ".typed"))]
    expected = {path if path.startswith("kvstore/") else f"kvstore/{path}" for path in paths}
    assert expected - names == set()
    assert {name.split("/")[0] for name in names if ".dist-info/" not in name} == {"gradkv.py", "kvstore"}
