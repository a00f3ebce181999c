# SPDX-License-Identifier: Apache-2.0
"""Carries values between the tests' process and the answer's, as JSON.

Decoding makes only plain values, instances of the tests' own data classes, and what a subclass of
`Codec` makes of references. So no code of the answer ever runs in the tests' process.

A mutable value is a numbered node. A reply repeats the nodes of its request, which brings back
changes in place, and keeps cycles and the identity of arguments. The nodes that the program still
holds after a request are also the first nodes of the next one.
"""

from __future__ import annotations

import json
import sys
from abc import ABC, abstractmethod
from collections import Counter, OrderedDict, UserList, UserString, defaultdict, deque
from collections.abc import Mapping, Set
from importlib import import_module
from types import SimpleNamespace

TYPE_CHECKING = False  # Importing `typing` would slow down every start.
if TYPE_CHECKING:
    from typing import Any

_SCALARS = {type(None), bool, int, float, str}
_MAPPINGS = (Counter, OrderedDict, defaultdict, dict)
_MUTABLE: dict[str, Any] = {
    kind.__name__: kind for kind in (*_MAPPINGS, list, set, deque, bytearray)
}
_SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (tuple, frozenset, bytes)}
PLAIN_TYPES: dict[str, Any] = {
    kind.__name__: kind for kind in (bool, int, float, complex, str, range)
}
PLAIN_TYPES.update({**_MUTABLE, **_SEQUENCES})
_CLOCK = "hour minute second microsecond tzinfo"
# Immutable types, and the attributes that are the arguments of their constructors.
_FIELDS = {
    "builtins.complex": "real imag",
    "builtins.range": "start stop step",
    "builtins.slice": "start stop step",
    "fractions.Fraction": "numerator denominator",
    "datetime.date": "year month day",
    "datetime.time": _CLOCK,
    "datetime.datetime": f"year month day {_CLOCK}",
    "datetime.timedelta": "days seconds microseconds",
}
# Immutable types whose constructors take their text.
_TEXTS = {"decimal.Decimal", "uuid.UUID", "zoneinfo.ZoneInfo"} | {
    f"ipaddress.IPv{version}{kind}" for version in "46" for kind in ("Address", "Network")
}
# Types that equal a plain value without being a subclass of its type.
_LIKE_PLAIN: dict[type, type] = {Mapping: dict, UserList: list, UserString: str, memoryview: bytes}


def plain_copy(value: Any) -> Any:
    """An instance of a subclass, or a view, as its plain type; any other value as it is."""
    if isinstance(value, Set) and not isinstance(value, (set, frozenset)):
        return set(value)
    if isinstance(value, str):
        return "".join(value)  # str() of an enum would be its name.
    for like, plain in _LIKE_PLAIN.items():
        if isinstance(value, like):
            return plain(value)
    kind = next((one for one in PLAIN_TYPES.values() if isinstance(value, one)), None)
    return value if kind in (None, type(value)) else kind(value)


class Codec(ABC):
    def __init__(self) -> None:
        self.classes: dict[str, type] = {}  # Their instances are copied, attribute by attribute.

    @abstractmethod
    def is_copied(self, kind: type) -> bool: ...

    @abstractmethod
    def copied_class(self, name: str) -> type: ...

    @abstractmethod
    def to_reference(self, value: Any) -> Any:
        """What stands for a value that cannot be copied. It must itself be a plain value."""

    @abstractmethod
    def from_reference(self, reference: Any) -> Any: ...

    def pack(self, value: Any, nodes: list[Any]) -> bytes:
        """Appends the value's mutable parts to `nodes`."""
        numbers = {id(node): number for number, node in enumerate(nodes)}

        def encode(one: Any) -> Any:
            if type(one) in _SCALARS:
                return one
            if id(one) not in numbers and self._kind_of_node(one):
                numbers[id(one)] = len(nodes)
                nodes.append(one)
            if id(one) in numbers:
                return ["node", numbers[id(one)]]
            tag, parts = self._immutable_parts(one)
            return [tag, [encode(part) for part in parts]]

        root, table = encode(value), []
        for node in nodes:  # The list grows meanwhile.
            kind = self._kind_of_node(node)
            table.append([kind, [encode(part) for part in _node_parts(kind, node)]])
        return json.dumps([root, table], separators=(",", ":")).encode()

    def unpack(self, message: bytes, nodes: list[Any]) -> Any:
        """Updates `nodes` in place, and appends new ones. A malformed message raises anything."""

        def decode(one: Any) -> Any:
            if type(one) is not list:
                return one
            tag, parts = one
            return nodes[parts] if tag == "node" else self._immutable(tag, [*map(decode, parts)])

        root, table = json.loads(message)
        known = len(nodes)
        for kind, parts in table[known:]:
            nodes.append(self._empty_node(kind, parts))
        for number, (kind, parts) in reversed(list(enumerate(table))):  # Keys before their dict.
            if kind != self._kind_of_node(nodes[number]):
                raise ValueError("a value has changed its type")
            values = [decode(part) for part in parts]
            if number >= known or not _is_same(values, [*_node_parts(kind, nodes[number])]):
                _fill(kind, nodes[number], values)  # This would disturb an iterator over it.
        return decode(root)

    def _kind_of_node(self, value: Any) -> str:
        """Empty if it is no node. That of a data class is a dot and its name, if it has one."""
        kind = type(value)
        if _MUTABLE.get(kind.__name__) is kind:
            return kind.__name__
        if kind is getattr(sys.modules.get("numpy"), "ndarray", None):
            return "array" if value.dtype.kind in "biufcUSO" else ""
        if kind is getattr(sys.modules.get("array"), "array", None):
            return "array.array"
        if kind is SimpleNamespace:
            return "."
        return f".{kind.__name__}" if self.is_copied(kind) else ""

    def _empty_node(self, kind: str, parts: list[Any]) -> Any:
        if kind == "array":
            return import_module("numpy").zeros(json.loads(parts[1]), str(parts[0]))
        if kind == "array.array":
            return import_module("array").array(parts[0])
        if kind == ".":
            return SimpleNamespace()
        return object.__new__(self.copied_class(kind[1:])) if kind[0] == "." else _MUTABLE[kind]()

    def _immutable_parts(self, value: Any) -> tuple[str, Any]:
        kind = type(value)
        name = f"{kind.__module__}.{kind.__name__}"
        if kind in _SEQUENCES.values():
            return kind.__name__, value
        if name in _FIELDS:
            return name, [getattr(value, field) for field in _FIELDS[name].split()]
        if name in _TEXTS:
            return name, [str(value)]
        if name == "datetime.timezone":
            return name, [value.utcoffset(None)]
        if (numpy := sys.modules.get("numpy")) and issubclass(kind, numpy.generic):
            return "same", [value.item()]
        if kind is type and value in PLAIN_TYPES.values():
            return "type", [value.__name__]
        return "reference", [self.to_reference(value)]

    def _immutable(self, tag: str, parts: list[Any]) -> Any:
        if tag in _SEQUENCES:
            return _SEQUENCES[tag](parts)
        if tag in _FIELDS or tag in _TEXTS or tag == "datetime.timezone":
            module, name = tag.split(".")
            return getattr(import_module(module), name)(*parts)
        (part,) = parts
        if tag == "reference":
            return self.from_reference(part)
        return PLAIN_TYPES[part] if tag == "type" else part


def _is_same(one: Any, other: Any) -> bool:
    """Whether two lists of parts are the same. It calls no `__eq__` of the answer."""
    return len(one) == len(other) and all(
        a is b
        or (type(a) is type(b) and type(a) in _SCALARS and a == b)
        or (type(a) is type(b) is tuple and _is_same(a, b))
        for a, b in zip(one, other, strict=True)
    )


def _node_parts(kind: str, node: Any) -> Any:
    if kind == "array.array":
        return [node.typecode, *node]
    if kind == "array":
        return [node.dtype.str, json.dumps(node.shape), *node.ravel().tolist()]
    if kind[0] == ".":
        slots = getattr(type(node), "__slots__", ())
        node = {name: getattr(node, name) for name in slots} if slots else vars(node)
    if not hasattr(node, "items"):
        return node
    parts = [part for item in node.items() for part in item]
    return [*parts, node.default_factory] if kind == "defaultdict" else parts


def _fill(kind: str, node: Any, parts: list[Any]) -> None:
    if kind == "array":
        if node.flags.writeable:
            node.flat = parts[2:]
    elif kind == "array.array":
        node[:] = type(node)(node.typecode, parts[1:])
    elif kind[0] == "." or isinstance(node, dict):
        if kind == "defaultdict":
            node.default_factory = parts.pop()
        if kind[0] != ".":
            node.clear()
        for index in range(0, len(parts), 2):
            key, value = parts[index : index + 2]
            if kind[0] != ".":
                node[key] = value
            elif not key.startswith("__"):
                object.__setattr__(node, key, value)
    else:
        node.clear()
        (node.update if kind == "set" else node.extend)(parts)
