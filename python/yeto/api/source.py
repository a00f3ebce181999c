# SPDX-License-Identifier: Apache-2.0
"""Finds the source of a function. Unlike its bytecode, that runs on other versions of Python."""

import __future__

import ast
import dis
import linecache
import re
from collections.abc import Iterator
from types import CodeType

from yeto._captured import inner_code

_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_OPERATORS = ("BINARY_OP", "COMPARE_OP", "CONTAINS_OP", "IS_OP")
_MANGLED = re.compile(r"_[^_]\w*?(__\w+)")


def scope_source(code: CodeType, name: str) -> str | None:
    """The source of a function `name` that defines `code`, and has its closure as parameters.
    None if there is no source, or if the file was edited after it ran."""
    try:
        node = _find(code)
        if node is None:
            return None
        lines = ast.unparse(_bare(node, code))
        if not isinstance(node, ast.Lambda) and node.name not in code.co_freevars:
            lines = f"global {node.name}\n{lines}"  # For a function that calls itself.
        scope = ast.parse(f"def {name}({', '.join(code.co_freevars)}): pass").body[0]
        assert isinstance(scope, ast.FunctionDef)
        scope.body = ast.parse(lines).body
        source = ast.unparse(scope)
        compiled = inner_code(inner_code(compile(source, name, "exec", dont_inherit=True)))
    except (SyntaxError, ValueError):
        return None
    return source if _outline(compiled) == _outline(code) else None


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """`code` and all that it defines."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def _find(code: CodeType) -> _Function | None:
    """Of several lambdas on a line, this is the innermost one that has all instructions."""
    starts = [
        (line, column)
        for line, _, column, end_column in code.co_positions()
        if line and column is not None and end_column
    ]
    found: _Function | None = None
    for node in ast.walk(ast.parse("".join(linecache.getlines(code.co_filename)))):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == code.co_name:
            if min(one.lineno for one in [node, *node.decorator_list]) == code.co_firstlineno:
                return node
        elif isinstance(node, ast.Lambda) and code.co_name == "<lambda>":
            begin = (node.body.lineno, node.body.col_offset)
            end = (node.end_lineno or 0, node.end_col_offset or 0)
            if node.lineno == code.co_firstlineno and starts and begin <= max(starts) < end:
                found = node
    return found


def _bare(function: _Function, code: CodeType) -> _Function:
    """Without decorators, defaults and annotations, whose values the pickle has."""
    function.args.defaults = []
    function.args.kw_defaults = [None] * len(function.args.kwonlyargs)
    for argument in ast.iter_child_nodes(function.args):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    if not isinstance(function, ast.Lambda):
        function.decorator_list = []
        function.returns = None
    # In a class, the compiler turns self.__name into self._Class__name.
    names = [name for one in nested_code(code) for name in one.co_names]
    private = {match[1]: name for name in names if (match := _MANGLED.fullmatch(name))}
    has_lazy_annotations = code.co_flags & __future__.annotations.compiler_flag
    for node in ast.walk(function):
        if isinstance(node, ast.Attribute):
            node.attr = private.get(node.attr, node.attr)
        for field in ("annotation", "returns") if has_lazy_annotations else ():
            if annotation := getattr(node, field, None):
                setattr(node, field, ast.Constant(ast.unparse(annotation)))
    return function


def _outline(code: CodeType) -> list[object]:
    """The names, constants and operators. The bytecode itself also depends on the layout."""
    return [
        (
            one.co_names,
            one.co_varnames,
            one.co_freevars,
            [constant for constant in one.co_consts if not isinstance(constant, CodeType)],
            {(op.opname, op.arg) for op in dis.get_instructions(one) if op.opname in _OPERATORS},
        )
        for one in nested_code(code)
    ]
