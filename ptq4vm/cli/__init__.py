"""Command line entry point for Lightning's subcommands and the end-to-end jobs."""

# Keep these imports fast. Slow imports happen inside main, which handles Ctrl-C cleanly.
import atexit
import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from types import FrameType

from ptq4vm import __version__
from ptq4vm.cli.memory import explain_memory, keep_freed_memory
from ptq4vm.errors import LimitError, PTQ4VMError, remedy
from ptq4vm.parsing.argv import (
    LIGHTNING_COMMANDS,
    did_you_mean,
    normalize_arguments,
    with_wildcards_expanded,
)
from ptq4vm.parsing.short_help import SHORT_HELP
from ptq4vm.utils.quiet import quiet_lightning, short_warnings

_HELP = """\
Post-training quantization for video matting models.

Start here:
  ptq4vm data clips/                          download public clips of people
  lightning fit --config fit/biq_w8a8.yaml --config logger/wandb.yaml --data.root clips/
                                              quantize RVM to 8 bits; `ptq4vm fit` is the same
  ptq4vm release runs/biq_w8a8 --max_difference 1.0
                                              export, time and judge the file, and write a report
Use the model:
  ptq4vm matte VIDEO --model RUN --alpha alpha.mp4
                                              cut people out of a video
  ptq4vm export RUN                           write a file for other programs, without judging it
  ptq4vm web RUN --out DIR                    write a web page that mattes in the browser
Improve it:
  ptq4vm sensitivity RUN                      rank the layers by the error that they add
  ptq4vm adapt RUN CLIP                       fine-tune a quantized model on the clip to matte
Compare:
  ptq4vm evaluate MODEL --data CLIPS          score mattes against ground truth or the float model
  ptq4vm benchmark MODEL... --size 288x512    measure speed and memory
  ptq4vm runs FOLDER                          list the runs in a folder
  ptq4vm compare RUN RUN...                   show runs side by side
  ptq4vm report RUN                           write the report of a run or fit
Other commands:
  ptq4vm quantize MODEL --data CLIPS          run the fits of a recipe, then release their model
  ptq4vm weights MODEL                        download official weights
  ptq4vm validate|test|predict --config FILE  the other commands of Lightning

MODEL is rvm_mobilenetv3, rvm_resnet50, modnet, a weights file, or a run folder.
RUN is the folder of a fit or of quantize.
`ptq4vm COMMAND --help` explains the options of a command, `ptq4vm --version` prints the version.
"""

_RESUME = "rerun the command to resume."
_AGAIN = "rerun the command to start again."
_NOTHING = f"nothing was written; {_AGAIN}"


_COMMANDS = {
    "quantize": ("cli.commands.quantize.run_quantize", _RESUME),
    "adapt": ("cli.commands.runs.run_adapt", _RESUME),
    "sensitivity": ("cli.commands.sensitivity.run_sensitivity", _RESUME),
    "matte": ("cli.commands.matte.run_matte", _RESUME),
    "export": ("cli.commands.export.run_export", _NOTHING),
    "release": ("cli.commands.runs.run_release", _RESUME),
    "web": ("cli.commands.web.run_web", _AGAIN),
    "evaluate": ("cli.commands.evaluate.run_evaluate", _AGAIN),
    "benchmark": ("cli.commands.benchmark.run_benchmark", _NOTHING),
    "runs": ("cli.commands.runs.run_runs", _NOTHING),
    "compare": ("cli.commands.runs.run_compare", _NOTHING),
    "report": ("cli.commands.runs.run_report", _NOTHING),
    "weights": ("cli.commands.weights.run_weights", _NOTHING),
    "data": ("cli.commands.public_data.run_data", _RESUME),
    **dict.fromkeys(LIGHTNING_COMMANDS, ("pipeline.lightning_cli.command.run_lightning", _AGAIN)),
}
"""For each command: its lazily imported function, and the advice to print after an interruption."""


def main(args: list[str] | None = None) -> int:
    """Run a command.

    User errors, operating system errors and signals are reported in one line without a traceback,
    and no temporary files remain.

    Args:
        args: command line arguments. Defaults to ``sys.argv``, in which case the process is
            expected to exit next, and a signal during interpreter shutdown causes no traceback.

    Returns:
        Exit status: 0; 2 after an error; 3 if a file fails its limit; 130, 143 or 129
        after SIGINT, SIGTERM or SIGHUP; 141 if standard output was closed by its reader.
    """
    is_program = args is None
    args = _begin_program() if args is None else args
    _, stopped = _COMMANDS.get(args[0] if args else "", ("", _AGAIN))
    with _stopped_by_signals(is_program) as quiet, short_warnings(), quiet_lightning():
        try:
            _run(args)
            sys.stdout.flush()
        except BaseException as end:
            quiet()
            status, message = _explain(end, stopped)
            if status is None and (shortage := explain_memory(end, args[0] if args else "")):
                status, message = _ERROR, shortage
            if is_program and "ptq4vm.utils.watchdog" in sys.modules:
                atexit.register(sys.modules["ptq4vm.utils.watchdog"].end_run, status or 1)
            if status is None:
                raise
            if message:
                _tell(message, "bold red" if status in (_ERROR, _FAILED) else "")
            return status
    return 0 if args else _ERROR


def _begin_program() -> list[str]:
    """Set up the process when ptq4vm is the main program, and return its arguments."""
    program = sys.modules["__main__"]
    if program.__spec__ is not None and program.__spec__.name == "__main__":
        # On Windows, pip's ptq4vm.exe is a zip archive. Lightning starts further ranks by the name
        # of the main module, and `python -m __main__` would fail.
        program.__spec__ = find_spec("ptq4vm.__main__")
        os.environ["PYTHONSAFEPATH"] = "1"  # otherwise -m prefers files in the working directory
    if sys.argv[1:2] != ["matte"]:  # whose peak must not grow over a folder of clips
        keep_freed_memory()
    if "LOCAL_RANK" in os.environ:
        import_module("ptq4vm.utils.watchdog").exit_with_parent()
    if sys.platform == "win32":
        # Files and pipes default to a Windows code page, which lacks Δ and other alphabets.
        for stream in (sys.stdout, sys.stderr):
            stream.reconfigure(encoding="utf-8", errors=stream.errors)
        return with_wildcards_expanded(sys.argv[1:])
    return sys.argv[1:]


def _run(args: list[str]) -> None:
    if not args or args[0] in ("-h", "--help"):
        sys.stdout.write(_HELP)
        return
    if args[0] == "--version":
        sys.stdout.write(f"ptq4vm {__version__}\n")
        return
    if args[0] not in _COMMANDS:
        suggestion = did_you_mean(args[0], _COMMANDS)
        raise PTQ4VMError(f"Unknown command {args[0]!r}.{suggestion} See `ptq4vm --help`.")
    if args[0] in SHORT_HELP:
        if args[1:] in (["-h"], ["--help"]):
            sys.stdout.write(SHORT_HELP[args[0]])
            return
        args = ["--help" if arg == "--help=all" else arg for arg in args]
    argv, configurations = normalize_arguments(args[0], args[1:])
    from ptq4vm.parsing import network_option

    opens_model = args[0] in network_option.COMMANDS
    if opens_model:
        argv = network_option.with_opened_network(args[0], argv)
    module, function = _COMMANDS[args[0]][0].rsplit(".", 1)
    command = getattr(import_module(f"ptq4vm.{module}"), function)
    try:
        if args[0] in LIGHTNING_COMMANDS:
            command([args[0], *argv], configurations)
        else:
            command(argv)
    except SystemExit as end:
        if opens_model and not end.code and {"-h", "--help"} & set(argv):
            sys.stdout.write(network_option.HELP)  # after the parser's own help
        raise


# ---- exit status ---------------------------------------------------------------------------------


_ERROR, _FAILED = 2, 3
_RESEND_DELAY = 0.05
"""Delay in seconds before a signal lost in a finalizer is sent again."""


class _Stopped(SystemExit):
    """Exit after a signal; unwinds the stack so that temporary files are removed."""


@contextmanager
def _stopped_by_signals(is_program: bool) -> Iterator[Callable[[], None]]:
    """Raise :class:`_Stopped` on SIGTERM and SIGHUP inside the context.

    Signals that are ignored already, e.g. by nohup, stay ignored.

    Args:
        is_program: True if the interpreter exits next. The context then installs the default signal
            handlers when it ends.

    Yields:
        A function that starts ignoring SIGINT, SIGTERM and SIGHUP, to protect the final message.
    """

    def stop(number: int, frame: FrameType | None) -> None:
        raise _Stopped(128 + number)

    def ignore() -> None:
        for number in before:
            signal.signal(number, signal.SIG_IGN)

    def renew(lost: sys.UnraisableHookArgs) -> None:
        # Python only prints exceptions raised in a finalizer, so the signal is sent again.
        if isinstance(lost.exc_value, KeyboardInterrupt | _Stopped):
            number = int(getattr(lost.exc_value, "code", 128 + signal.SIGINT)) - 128
            timer = threading.Timer(_RESEND_DELAY, os.kill, (os.getpid(), number))
            timer.daemon = True
            timer.start()
        else:
            print_it(lost)

    mine = threading.current_thread() is threading.main_thread()
    names = ("SIGINT", "SIGTERM", "SIGHUP") if mine else ()
    # Windows has no SIGHUP.
    numbers = [getattr(signal, name) for name in names if hasattr(signal, name)]
    before = {n: handler for n in numbers if (handler := signal.getsignal(n)) is not None}
    for number, handler in before.items():
        if handler is signal.SIG_DFL:  # excludes SIGINT, which Python already handles
            signal.signal(number, stop)
    print_it, sys.unraisablehook = sys.unraisablehook, renew
    try:
        yield ignore
    finally:
        sys.unraisablehook = print_it
        for number, handler in before.items():
            signal.signal(
                number, signal.SIG_DFL if is_program and handler is not signal.SIG_IGN else handler
            )


def _explain(end: BaseException, stopped: str) -> tuple[int | None, str]:
    """Return the exit status and the message, which may be empty, for an exception.

    A status of None tells the caller to re-raise: it marks an internal error or a SystemExit.

    Args:
        end: exception that ended the command.
        stopped: advice to print if the command was stopped, unless the exception has ``advice``.
    """
    # SystemExit is also raised by Lightning after an interrupted fit and by rich on a closed pipe.
    plain = isinstance(end, SystemExit) and not isinstance(end, _Stopped)
    cause = end.__context__ if plain else end
    stopped = getattr(cause, "advice", stopped)
    if isinstance(cause, _Stopped):
        return int(cause.code or 0), _stop_all(f"terminated; {stopped}")
    if isinstance(cause, KeyboardInterrupt):
        return 128 + signal.SIGINT, _stop_all(f"interrupted; {stopped}")
    if isinstance(cause, BrokenPipeError) and (plain or _is_stdout_closed()):
        # The interpreter flushes standard output again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141, ""  # 128 + SIGPIPE, which Windows lacks
    if isinstance(end, LimitError):
        return _FAILED, str(end)
    if isinstance(end, OSError):
        return _ERROR, f"{end}. {remedy(end)}"
    if isinstance(end, ModuleNotFoundError) and find_spec("torch") is None:
        return _ERROR, (
            "This needs PyTorch, which isn't installed here. Install all of ptq4vm, or give an "
            "exported model: `matte --model model.onnx`."
        )
    # jsonargparse wraps an exception of a constructor in a ValueError that lists the types tried.
    mistake = end.__cause__ if isinstance(end, ValueError) else end
    # Look the module up instead of importing it: the interruption may have hit an import.
    distributed = sys.modules.get("ptq4vm.utils.distributed")
    if isinstance(mistake, PTQ4VMError) or type(mistake).__name__ == "MisconfigurationException":
        # Before the ranks are connected, all hit the same usage error, so only rank 0 prints it.
        speaks = (
            distributed is None or distributed.is_main_process() or distributed.world_size() > 1
        )
        return _ERROR, getattr(mistake, "details", str(mistake)) if speaks else ""
    watchdog = sys.modules.get("ptq4vm.utils.watchdog")
    lost = None if watchdog is None else watchdog.lost(end)
    if watchdog is None or lost is None:
        refusal = _refused_setting(end)
        return (None, "") if refusal is None else (_ERROR, refusal)
    is_lowest_live_rank = watchdog.is_lowest_live_rank()
    watchdog.end_others()
    return _ERROR, f"{lost}; {stopped}" if is_lowest_live_rank else ""


def _refused_setting(error: BaseException) -> str | None:
    """Return why jsonargparse couldn't instantiate a setting's class; None for other errors."""
    mistakes = sys.modules.get("ptq4vm.parsing.errors")
    return None if mistakes is None else mistakes.why_not_instantiated(error)


def _stop_all(message: str) -> str:
    """Terminate the other ranks. Return the message in the main process, and "" elsewhere."""
    if watchdog := sys.modules.get("ptq4vm.utils.watchdog"):
        watchdog.end_others()
    distributed = sys.modules.get("ptq4vm.utils.distributed")
    return message if distributed is None or distributed.is_main_process() else ""


def _is_stdout_closed() -> bool:
    if not hasattr(select, "poll"):  # on Windows
        return False
    poll = select.poll()
    poll.register(sys.stdout.fileno(), 0)
    return any(event & select.POLLERR for _, event in poll.poll(0))


def _tell(message: str, style: str) -> None:
    from ptq4vm.utils.terminal import plain_console

    plain_console(stderr=True).print(f"ptq4vm: {message}", style=style, soft_wrap=True)
