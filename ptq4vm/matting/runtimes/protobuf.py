"""Read and replace parts of an ONNX file without ``onnx``, whose import takes a second."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

_NUMBER, _EIGHT_BYTES, _BYTES, _FOUR_BYTES = 0, 1, 2, 5
"""Kinds of fields in protobuf's encoding."""


def read_fields(message: memoryview) -> dict[int, list[memoryview]]:
    """Return the contents of a message's fields by number; an empty list for a missing field.

    Raises:
        ValueError: the bytes aren't a protobuf message.
    """
    fields = defaultdict(list)
    for number, content, _ in _split(message):
        fields[number].append(content)
    return fields


def write_fields(message: memoryview, fields: Mapping[int, Sequence[bytes | memoryview]]) -> bytes:
    """Return a message in which these fields, by number, have other messages as contents."""
    parts: list[bytes | memoryview] = [
        encoded for number, _, encoded in _split(message) if number not in fields
    ]
    for number, contents in fields.items():
        for content in contents:
            parts += [_write_number(8 * number + _BYTES), _write_number(len(content)), content]
    return b"".join(parts)


def _split(message: memoryview) -> Iterator[tuple[int, memoryview, memoryview]]:
    """Yield the number, the content and all bytes of each field."""
    position = 0
    while position < len(message):
        first = position
        key, start = _read_number(message, position)
        number, kind = divmod(key, 8)
        if kind == _NUMBER:
            _, position = _read_number(message, start)
        elif kind == _BYTES:
            length, start = _read_number(message, start)
            position = start + length
        elif kind in (_EIGHT_BYTES, _FOUR_BYTES):
            position = start + (8 if kind == _EIGHT_BYTES else 4)
        else:
            raise ValueError("it has another format")
        if position > len(message):
            raise ValueError("it was cut off")
        yield number, message[start:position], message[first:position]


def as_numbers(contents: list[memoryview]) -> list[int]:
    """Decode the contents of an integer field, packed or not."""
    numbers = []
    for content in contents:
        position = 0
        while position < len(content):
            number, position = _read_number(content, position)
            numbers.append(number)
    return numbers


def as_text(contents: list[memoryview]) -> str:
    """Decode the first content of a string field; empty if there is none."""
    return bytes(contents[0]).decode() if contents else ""


def _write_number(value: int) -> bytes:
    """Encode a number in groups of 7 bits, the lowest first."""
    if value < 0x80:
        return bytes([value])
    return bytes([value & 0x7F | 0x80]) + _write_number(value >> 7)


def _read_number(message: memoryview, start: int) -> tuple[int, int]:
    """Return a number of at most ten bytes, and the position after it."""
    value = 0
    for index, byte in enumerate(message[start : start + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, start + index + 1
    raise ValueError("it was cut off, or has another format")
