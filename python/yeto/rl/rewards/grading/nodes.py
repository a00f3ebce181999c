# SPDX-License-Identifier: Apache-2.0
"""The classes that LeetCode gives every solution, and the helpers of LeetCodeDataset's tests."""

from __future__ import annotations

TYPE_CHECKING = False  # Importing `typing` would slow down every start.
if TYPE_CHECKING:
    from typing import Any


class ListNode:
    def __init__(self, val: Any = 0, next: Any = None) -> None:
        self.val, self.next = val, next


class TreeNode:
    def __init__(self, val: Any = 0, left: Any = None, right: Any = None) -> None:
        self.val, self.left, self.right = val, left, right


def list_node(values: list[Any] | None) -> ListNode | None:
    head = None
    for value in reversed(values or ()):
        head = ListNode(value, head)
    return head


def tree_node(values: list[Any] | None) -> TreeNode | None:
    """From the values in level order, with None for a missing child."""
    if not values:
        return None
    parents = [TreeNode(values[0])]
    for index, value in enumerate(values[1:]):
        if value is not None and index // 2 < len(parents):
            parents.append(TreeNode(value))
            setattr(parents[index // 2], ("left", "right")[index % 2], parents[-1])
    return parents[0]


def is_same_list(one: Any, other: Any) -> bool:
    while one and other and one.val == other.val:
        one, other = one.next, other.next
    return one is None and other is None


def is_same_tree(one: Any, other: Any) -> bool:
    if not one or not other:
        return not one and not other
    return (
        one.val == other.val
        and is_same_tree(one.left, other.left)
        and is_same_tree(one.right, other.right)
    )
