# SPDX-License-Identifier: Apache-2.0
"""Finds races: two streams use the same memory, one of them writes, and neither has waited."""

# {address of a storage: {stream: {(first byte, end, is a write): end time of the last kernel}}}
_uses = {}


def _span(tensor):
    if tensor.is_contiguous():
        return tensor.nbytes
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    return tensor.itemsize * (1 + sum([(size - 1) * stride for size, stride in steps]))


def is_unused(tensor):
    return tensor.data_ptr() - tensor.storage_offset() * tensor.itemsize not in _uses


def use(name, stream, tensors, writes):
    """Records that the kernel which `stream` has just got uses `tensors`. Raises on a race."""
    for tensor in tensors:
        if tensor.is_cpu or not (begin := tensor.data_ptr()):
            continue
        end = begin + _span(tensor)
        streams = _uses.setdefault(begin - tensor.storage_offset() * tensor.itemsize, {})
        streams.setdefault(stream, {})[begin, end, writes] = stream.time
        if len(streams) == 1:
            continue
        for other in streams.keys() - {stream}:
            known = stream.known_end(other)
            for (first, last, wrote), time in list(streams[other].items()):
                if time > known and (writes or wrote) and first < end and begin < last:
                    doing = "writing" if wrote else "reading"
                    raise RuntimeError(
                        f"{name} uses a tensor that another stream may still be {doing}"
                    )


def forget(address):
    _uses.pop(address, None)
