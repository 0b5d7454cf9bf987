"""Reader of the folders in which W&B keeps offline runs: what is uploaded by `wandb sync`."""

import json

_BLOCK, _HEADER = 32768, 7
_WHOLE, _LAST = 1, 4


def read_history(folder):
    """Return the rows that the only run in a folder has logged, as dictionaries by name."""
    from wandb.proto.wandb_internal_pb2 import Record  # takes a second

    (path,) = folder.rglob("*.wandb")
    rows = []
    for content in _records(path.read_bytes()):
        record = Record()
        record.ParseFromString(content)
        if record.WhichOneof("record_type") == "history":
            items = record.history.item
            row = {".".join(item.nested_key) or item.key: item.value_json for item in items}
            rows.append({name: json.loads(value) for name, value in row.items()})
    return rows


def read_artifacts(folder):
    """Return name, aliases and run of each artifact that the runs in a folder have logged."""
    from wandb.proto.wandb_internal_pb2 import Record

    artifacts = []
    for path in sorted(folder.glob("offline-run-*/*.wandb")):
        for record in map(Record.FromString, _records(path.read_bytes())):
            if record.HasField("artifact") and record.artifact.type in ("model", "export"):
                run = path.stem.removeprefix("run-")
                artifacts.append((record.artifact.name, [*record.artifact.aliases], run))
    return artifacts


def _records(data):
    """Join the parts of each record; a part has a checksum, its size and its kind before it."""
    place, parts = _HEADER, b""
    while place + _HEADER <= len(data):
        size, kind = int.from_bytes(data[place + 4 : place + 6], "little"), data[place + 6]
        left = _BLOCK - place % _BLOCK
        if left < _HEADER or kind == 0:  # the rest of the block is empty
            place += left
            continue
        parts += data[place + _HEADER : place + _HEADER + size]
        place += _HEADER + size
        if kind in (_WHOLE, _LAST):
            yield parts
            parts = b""
