"""The released Python API keeps working.

`tests/fixtures/released/python.txt` has one item on each line, and is only ever added to. To record a release, run this
file with `WEFT_ADD_FIXTURES=1`. A function has one line for each signature that was released.
"""

import ast
import builtins
import dataclasses
import functools
import inspect
import os
import pkgutil
import re
import textwrap
from datetime import timedelta
from inspect import Parameter, Signature
from pathlib import Path

import pytest
from fsspec.callbacks import DEFAULT_CALLBACK

import weft

RELEASED = Path(__file__).parents[3] / "tests/fixtures/released/python.txt"
REFERENCE = Path(__file__).parents[3] / "docs/reference/python.md"
PROTOCOLS = {"__bool__", "__contains__", "__enter__", "__exit__", "__getitem__", "__iter__", "__len__"}
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
KEYWORD = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def is_public(name):
    return not name.startswith("_") or name in PROTOCOLS


def is_ours(item):
    return getattr(item, "__module__", "").split(".")[0] == "weft"


def signature_of(path):
    """The signature that a caller sees: without `self`, annotations and the values of defaults."""
    # A metaclass, such as that of fsspec, hides the constructor's signature.
    if inspect.isclass(pkgutil.resolve_name(path)):
        path += ".__init__"

    owner_path, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(owner_path)
    parameters = list(inspect.signature(getattr(owner, name)).parameters.values())
    if inspect.isclass(owner) and inspect.isfunction(inspect.getattr_static(owner, name)):
        del parameters[0]

    return Signature(list(map(bare, parameters)))


def bare(parameter):
    return Parameter(parameter.name, parameter.kind, default=... if has_default(parameter) else Parameter.empty)


def has_default(parameter):
    return parameter.default is not Parameter.empty


def parse_signature(text):
    return inspect.signature(eval(f"lambda {text[1:-1]}: None", {}))


def function_line(path):
    return f"def {path}{signature_of(path)}".replace("=Ellipsis", "=...")


def attributes(cls):
    """Fields, properties and constants, and the attributes that methods assign to `self`."""
    names = {name for name in dir(cls) if not inspect.isroutine(getattr(cls, name)) or is_cached(cls, name)}
    for base in filter(is_ours, cls.__mro__):
        names.update(inspect.get_annotations(base))
        for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(base)))):
            match node:
                case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                    names.add(node.attr)

    return set(filter(is_public, names))


def is_cached(cls, name):
    return isinstance(inspect.getattr_static(cls, name), functools.cached_property)


def survey_class(path, cls):
    for base in cls.__mro__[1:-1]:
        if is_public(base.__name__):
            yield f"base {path}: {base.__module__}.{base.__name__}"

    # Results and the parts of a client are made by the package, so their constructors may change.
    if "__init__" in vars(cls) and not dataclasses.is_dataclass(cls):
        if "settings" not in signature_of(path).parameters:
            yield function_line(path)

    # The members that fsspec defines are covered by the base class.
    foreign = {name for base in cls.__mro__ if not is_ours(base) for name in vars(base)}
    own = {name for base in cls.__mro__ if is_ours(base) for name in vars(base)}
    values = attributes(cls)
    for name in values - (foreign - own):
        yield f"attribute {path}.{name}"
    for name in filter(is_public, own - values):
        yield function_line(f"{path}.{name}")


def survey():
    """The lines that describe the package as it is now."""
    names = [f"weft.{module.name}" for module in pkgutil.iter_modules(weft.__path__) if is_public(module.name)]
    paths = [f"weft.{name}" for name in weft.__all__]
    for module in names:
        yield f"module {module}"
        members = vars(pkgutil.resolve_name(module)).items()
        paths += [f"{module}.{name}" for name, item in members if is_public(name) and defined_in(item, module)]

    surveyed = set()
    for path in paths:
        item = pkgutil.resolve_name(path)
        if inspect.isclass(item):
            yield f"class {path}"
            if item not in surveyed:
                surveyed.add(item)
                yield from survey_class(path, item)
        elif callable(item):
            yield function_line(path)
        else:
            yield f"attribute {path}"


def defined_in(item, module):
    return getattr(item, "__module__", None) == module


def accepts_calls_of(new, old):
    """Whether every call that `old` accepts gives `new` the same values for the same parameters."""
    old_positional = [each for each in old.parameters.values() if each.kind in POSITIONAL]
    new_positional = [each for each in new.parameters.values() if each.kind in POSITIONAL]
    if len(new_positional) < len(old_positional):
        return False

    # The new parameter that takes the place of each old one.
    successors = {before.name: after for before, after in zip(old_positional, new_positional, strict=False)}
    for before in old.parameters.values():
        if before.kind in VARIADIC:
            if all(after.kind != before.kind for after in new.parameters.values()):
                return False
            if before.kind == Parameter.VAR_POSITIONAL and len(new_positional) > len(old_positional):
                return False
        elif before.kind in KEYWORD:
            after = successors.setdefault(before.name, new.parameters.get(before.name))
            if after is None or after.name != before.name or after.kind not in KEYWORD:
                return False

    always_given = {after.name for name, after in successors.items() if not has_default(old.parameters[name])}
    required = {each.name for each in new.parameters.values() if not has_default(each) and each.kind not in VARIADIC}
    return required <= always_given


def holds(line):
    """Whether code that was written against a line of the list still works."""
    kind, _, rest = line.partition(" ")
    try:
        match kind:
            case "module":
                return inspect.ismodule(pkgutil.resolve_name(rest))
            case "class":
                return inspect.isclass(pkgutil.resolve_name(rest))
            case "base":
                return issubclass(*map(pkgutil.resolve_name, rest.split(": ")))
            case "attribute":
                owner_path, _, name = rest.rpartition(".")
                owner = pkgutil.resolve_name(owner_path)
                return name in attributes(owner) if inspect.isclass(owner) else hasattr(owner, name)
            case "def":
                start = rest.index("(")
                return accepts_calls_of(signature_of(rest[:start]), parse_signature(rest[start:]))
    except (AttributeError, ImportError, TypeError):
        return False

    raise ValueError(f"not a line of the list: {line}")


def test_nothing_that_was_released_has_disappeared():
    released = RELEASED.read_text().splitlines()
    assert [line for line in released if not holds(line)] == []

    if "WEFT_ADD_FIXTURES" in os.environ:
        with RELEASED.open("a") as file:
            file.writelines(f"{line}\n" for line in sorted(set(survey()) - set(released)))


def test_the_package_satisfies_its_own_survey():
    lines = list(survey())

    assert "attribute weft.Client.models" in lines
    assert [line for line in lines if not holds(line)] == []


@pytest.mark.parametrize(
    "line",
    [
        "module weft.none_such",
        "class weft.NoneSuch",
        "class weft.connect",
        "base weft.ConflictError: builtins.ValueError",
        "attribute weft.none_such",
        "attribute weft.Client.none_such",
        "attribute weft.Client.lineage",
        "def weft.Release.url()",
        "def weft.Table.none_such()",
        "def weft.Table.get()",
    ],
)
def test_a_missing_or_changed_item_is_noticed(line):
    assert not holds(line)


@pytest.mark.parametrize(
    ("old", "new", "compatible"),
    [
        ("(a, b=...)", "(a, b=..., c=..., *, d=...)", True),
        ("(a)", "(a=...)", True),
        ("(a, /)", "(b)", True),
        ("(*, a, b=...)", "(b=..., *, a)", True),
        ("(a, **rest)", "(a, b=..., **others)", True),
        ("(a, b)", "(a)", False),
        ("(a, b)", "(b, a)", False),
        ("(a)", "(b)", False),
        ("(a)", "(a, b)", False),
        ("(a)", "(a, *, b)", False),
        ("(a)", "(a, /)", False),
        ("(a)", "(*, a)", False),
        ("(a=...)", "(a)", False),
        ("(*, a=...)", "(**rest)", False),
        ("(**rest)", "()", False),
        ("(*rest)", "(a=..., *rest)", False),
    ],
)
def test_a_signature_may_only_accept_more_calls(old, new, compatible):
    assert accepts_calls_of(parse_signature(new), parse_signature(old)) == compatible


def documented(page):
    """The name and signature, if any, of each item in the reference: its classes, and its tables' first columns."""
    owner = "weft"
    for line in page.splitlines():
        if line.startswith("#") and (heading := re.search(r"`(weft\.\w+)`", line)):
            owner = heading[1]
            yield owner, ""
        elif line.startswith("|"):
            for name, signature in re.findall(r"`([^`(]+)([^`]*)`", line.split("|")[1]):
                if owner != "weft" or not hasattr(builtins, name):
                    yield f"{owner}.{name}", signature


def test_the_reference_has_exactly_the_public_api():
    public = set()
    for line in survey():
        kind, _, rest = line.partition(" ")
        # The reference names `weft.tables.Table` only as `weft.Table`.
        in_module = re.match(r"weft\.[a-z_]+\.(\w+)", rest)
        if kind != "base" and not (in_module and in_module[1] in weft.__all__):
            public.add(rest)

    found = set()
    for path, text in documented(REFERENCE.read_text(encoding="utf-8")):
        if not text:
            found.add(path)
            continue

        scope = {"timedelta": timedelta, "DEFAULT_CALLBACK": DEFAULT_CALLBACK}
        parameters = inspect.signature(eval(f"lambda {text[1:-1]}: None", scope)).parameters.values()
        found.add(f"{path}{Signature(list(map(bare, parameters)))}".replace("=Ellipsis", "=..."))

        item = pkgutil.resolve_name(path)
        actual = inspect.signature(item.__init__ if inspect.isclass(item) else item).parameters
        assert [each.default for each in parameters] == [actual[each.name].default for each in parameters], path

    assert found == public
