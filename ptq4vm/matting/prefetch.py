"""Prefetching in a background thread."""

import threading
from collections.abc import Generator, Iterable
from contextlib import suppress
from queue import Empty, Queue, ShutDown


def prefetch[Item](items: Iterable[Item], depth: int = 2, drop: bool = False) -> Generator[Item]:
    """Yield the items of an iterable, prefetched by a background thread.

    An exception of the iterable is raised after the items before it. A generator is closed in the
    background thread too. Always close the result: otherwise the garbage collector may wait for the
    thread forever, for example at exit.

    Args:
        items: the iterable.
        depth: maximum number of items that wait, besides the one in use and the one being made.
        drop: if the queue is full, drop its oldest item instead of blocking.
    """
    waiting: Queue[Item] = Queue(depth)
    failure: BaseException | None = None

    def work() -> None:
        nonlocal failure
        try:
            for item in items:
                if drop and waiting.full():
                    with suppress(Empty):  # the reader was faster
                        waiting.get_nowait()
                waiting.put(item)
        except BaseException as error:  # ShutDown too, once the reader has left
            failure = error
        finally:
            if isinstance(items, Generator):
                items.close()
            waiting.shutdown()

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    try:
        with suppress(ShutDown):
            while True:
                yield waiting.get()
        if failure is not None:
            raise failure
    finally:
        waiting.shutdown(immediate=True)
        thread.join()
