"""The data that racers write. Each write repeats a cell such as `<000042qwert>`, which has its serial number."""

import itertools
import mmap
import re
import string

PAGE = mmap.PAGESIZE
CELL = 13
# So much of a cell identifies its write.
HEAD = 7

RUN = re.compile(rb"(<\d{6}[a-z]{5}>)\1+")

serials = itertools.count()


def length(random, limit=300_000):
    """Each order of magnitude is equally likely."""
    return int(limit ** random.random())


def generate(random, size):
    cell = f"<{next(serials) % 10**6:06}{''.join(random.choices(string.ascii_lowercase, k=5))}>".encode()
    return (cell * (size // CELL + 1))[:size]


def with_zeros(random, data):
    """Often clears the start or the end, which a mount must not take for the kernel's padding."""
    count = length(random, len(data))
    return random.choice([data, data, bytes(count) + data[count:], data[:-count] + bytes(count)])


def show(value):
    if isinstance(value, list):
        return ", ".join(map(show, value))
    if not isinstance(value, bytes):
        return str(value)
    zeros = f", {value.count(0)} zeros from +{value.find(0)}" if 0 in value else ""
    return f"[{len(value)} bytes {value[:CELL]!r}{zeros}]"


def check_bytes(offset, data, candidates, padded=(), view=None):
    """Each byte must be that of a candidate, or a zero in the rest of the page after one of the sizes in `padded`.

    `view` is a translation of `data` that is compared in its place.
    """
    for page in range(offset - offset % PAGE, offset + len(data), PAGE):
        start = max(page, offset)
        piece = (view or data)[start - offset : page + PAGE - offset]
        if any(one.startswith(piece, start) for one in candidates):
            continue
        padding = min((size for size in padded if size > page), default=page + PAGE)
        for at, byte in enumerate(piece, start):
            if byte == 0 and at >= padding:
                continue
            assert any(at < len(one) and one[at] == byte for one in candidates), (
                f"wrong {'bytes' if byte else 'zeros'} at offset {at}: {show(data[at - offset :])}, "
                f"where the file had {[bytes(one[at : at + CELL]) for one in candidates[-8:]]}"
            )
