"""Items that a background thread makes in advance."""

import threading
from collections import deque
from collections.abc import Generator, Iterable
from typing import TypeVar

Item = TypeVar("Item")


def prefetch(
    items: Iterable[Item], depth: int = 2, drop: bool = False
) -> Generator[Item, None, None]:
    """Yield the items of an iterable, which a background thread makes in advance.

    An exception of the iterable is raised after the items before it. A generator is closed in the
    background thread too. Always close the result: the garbage collector may wait for the thread
    where that can't end, such as at exit.

    Args:
        items: the iterable.
        depth: maximum number of items that wait, besides the one in use and the one being made.
        drop: drop the oldest item that waits for a new one, instead of waiting.
    """
    waiting: deque[Item] = deque()
    changed = threading.Condition()
    stopped = ended = False
    failure: BaseException | None = None

    def work() -> None:
        nonlocal ended, failure
        try:
            for item in items:
                with changed:
                    if drop and len(waiting) == depth:
                        waiting.popleft()
                    changed.wait_for(lambda: stopped or len(waiting) < depth)
                    if stopped:
                        break
                    waiting.append(item)
                    changed.notify_all()
        except BaseException as error:
            failure = error
        finally:
            if isinstance(items, Generator):
                items.close()
            with changed:
                ended = True
                changed.notify_all()

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    try:
        while True:
            with changed:
                changed.wait_for(lambda: waiting or ended)
                if not waiting:
                    break
                item = waiting.popleft()
                changed.notify_all()
            yield item
        if failure is not None:
            raise failure
    finally:
        with changed:
            stopped = True
            changed.notify_all()
        thread.join()
