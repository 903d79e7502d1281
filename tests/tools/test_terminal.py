"""The prompt: the row being typed, the console above it, and ``zmesh-node`` on a real terminal."""

from __future__ import annotations

import asyncio
import errno
import io
import json
import logging
import os
import pty
import re
import socket
import stat
import termios
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tools.programs import node_on_a_terminal, run_via_node, start_node
from zmesh.base.system import is_interactive, restore_terminals
from zmesh.tools.framework.console import Console, ConsoleLogHandler, Report, logging_to
from zmesh.tools.framework.terminal import (
    END_OF_INPUT,
    LineEditor,
    cells,
    fitting,
    piped_lines,
    request_line,
    typed_lines,
)

# -- the row being typed -----------------------------------------------------------------------------------------------


LEFT, RIGHT, UP, DOWN = "\x1b[D", "\x1b[C", "\x1b[A", "\x1b[B"
HOME, END, DELETE = "\x1b[H", "\x1b[F", "\x1b[3~"


def typed(keys: str) -> list[str]:
    return LineEditor("> ").feed(keys)


@pytest.mark.parametrize(
    ("keys", "lines"),
    [
        ("hello\n", ["hello"]),
        ("hello\r", ["hello"]),
        ("one\ntwo\nthr", ["one", "two"]),
        ("helo" + LEFT + "l\n", ["hello"]),
        ("helloo\x7f\n", ["hello"]),
        ("\x7fa\x08b\n", ["b"]),
        ("ello" + HOME + "h" + END + "!\n", ["hello!"]),
        ("ello\x01h\x05!\n", ["hello!"]),
        ("ab" + LEFT + LEFT + RIGHT + "x\n", ["axb"]),
        (LEFT + RIGHT + "a" + RIGHT + "b\n", ["ab"]),
        ("xab" + HOME + DELETE + "\n", ["ab"]),
        ("xab\x01\x04\n", ["ab"]),
        ("rubbish\x15ok\n", ["ok"]),
        ("keep lost" + LEFT * 5 + "\x0b\n", ["keep"]),
        ("send 9 hello\x17\x17\n", ["send "]),
        ("\t\x00\x1b[15~a\x1bb\n", ["a"]),  # keys without a meaning here
        ("grüße 漢字\n", ["grüße 漢字"]),
        ("\x04", [END_OF_INPUT]),
        ("a\x7f\x04", [END_OF_INPUT]),
        ("\n", [""]),
    ],
)
def test_keys_make_lines(keys: str, lines: list[str]) -> None:
    assert typed(keys) == lines


def test_up_and_down_walk_through_the_history() -> None:
    editor = LineEditor("> ")
    editor.feed("one\ntwo\n\n")
    assert editor.feed(UP + "\n") == ["two"]
    assert editor.feed(UP + UP + "\n") == ["one"]
    assert editor.feed(UP * 9 + DOWN * 9 + "new\n") == ["new"]


def test_a_line_typed_twice_is_once_in_the_history() -> None:
    editor = LineEditor("> ")
    editor.feed("one\ntwo\ntwo\n")
    assert editor.feed(UP + UP + "\n") == ["one"]


@given(st.lists(st.sampled_from(["a", "漢", LEFT, RIGHT, UP, DOWN, HOME, DELETE, "\x7f", "\x17", "\n"]), max_size=30))
def test_keys_mean_the_same_however_they_are_cut(keys: list[str]) -> None:
    text = "".join(keys)
    whole, cut = LineEditor("> "), LineEditor("> ")
    assert [line for character in text for line in cut.feed(character)] == whole.feed(text)
    assert cut.view(80) == whole.view(80)


def shown(view: str) -> str:
    return re.sub(r"\r|\x1b\[\d*[A-Z]", "", view)


def test_the_view_puts_the_cursor_back_into_its_place() -> None:
    editor = LineEditor("> ")
    editor.feed("漢字ab" + LEFT + LEFT + LEFT)
    assert editor.view(80) == "\r\x1b[K> 漢字ab\x1b[4D"


@given(st.text(st.characters(categories=("L", "N", "M")), max_size=60), st.integers(0, 60), st.integers(4, 30))
def test_the_view_never_wraps(text: str, lefts: int, columns: int) -> None:
    editor = LineEditor("> ")
    editor.feed(text + LEFT * lefts)
    assert cells(shown(editor.view(columns))) < columns


def test_a_long_row_shows_its_end() -> None:
    editor = LineEditor("> ")
    editor.feed("x" * 50 + "end")
    assert shown(editor.view(10)) == "> " + "x" * 4 + "end"


def test_fitting_never_cuts_a_wide_character() -> None:
    assert fitting("漢字", 3, keep_end=False) == "漢"
    assert fitting("漢字", 3, keep_end=True) == "字"
    assert fitting("", 3, keep_end=True) == ""


# -- standard output with such a row on it, and standard input on its thread -------------------------------------------


REPORT = Report("happened", ["something \x1b[2Jhappened", "indeed"], {"what": "x"})


def never_lost(error: OSError) -> None:
    raise AssertionError("the output is there") from error


def test_a_report_is_lines_for_a_person() -> None:
    out = io.StringIO()
    Console(out, as_json=False, lost=never_lost).report(REPORT)
    assert out.getvalue() == "something \\x1b[2Jhappened\nindeed\n"


def test_what_happens_by_itself_has_the_time_of_day() -> None:
    out = io.StringIO()
    Console(out, as_json=False, lost=never_lost).report(Report("happened", ["indeed"], timed=True))
    assert re.fullmatch(r"\d\d:\d\d:\d\d  indeed\n", out.getvalue())


def test_a_report_is_one_object_a_line_for_a_program() -> None:
    out = io.StringIO()
    console = Console(out, as_json=True, lost=never_lost)
    console.report(REPORT)
    console.report(REPORT)
    first, second = (json.loads(line) for line in out.getvalue().splitlines())
    assert first.pop("time_ms") <= second.pop("time_ms")
    assert first == second == {"event": "happened", "what": "x"}


def test_lines_are_written_above_the_row_being_typed() -> None:
    out = io.StringIO()
    console = Console(out, as_json=False, lost=never_lost)
    editor = LineEditor("> ")
    editor.feed("half a comm")
    console.keep_below(editor.view)
    out.truncate(0)
    out.seek(0)
    console.lines(["an event"])
    assert out.getvalue() == "\r\x1b[Kan event\n\r\x1b[K> half a comm"
    console.keep_below(None)
    assert out.getvalue().endswith("\r\x1b[K")


def test_lines_from_other_threads_are_not_torn() -> None:
    out = io.StringIO()
    console = Console(out, as_json=False, lost=never_lost)
    threads = [threading.Thread(target=console.lines, args=([f"{n}" * 100],)) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(out.getvalue().split()) == sorted(f"{n}" * 100 for n in range(8))


def test_output_that_nobody_reads_is_noticed_once() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    losses: list[OSError] = []
    with io.TextIOWrapper(io.FileIO(writer, "w"), write_through=True) as out:
        console = Console(out, as_json=False, lost=losses.append)
        console.lines(["x"])
        console.lines(["y"])
    assert [error.errno for error in losses] == [errno.EPIPE]
    assert console.loss is losses[0]


def test_a_log_continues_when_a_full_disk_has_room_again(tmp_path: Path) -> None:
    log = tmp_path / "node.log"
    with open("/dev/full", "w", encoding="utf-8") as out, log.open("wb") as room:
        console = Console(out, as_json=False, lost=never_lost, is_log=True)
        console.lines(["while it is full"])
        os.dup2(room.fileno(), out.fileno())
        console.lines(["afterwards"])
    assert log.read_text(encoding="utf-8") == "while it is full\nafterwards\n"


async def _take(lines: asyncio.Queue[str], count: int) -> list[str]:
    async with asyncio.timeout(30):
        return [await lines.get() for _ in range(count)]


def test_a_pipe_is_read_line_by_line() -> None:
    async def read() -> list[str]:
        reader, writer = os.pipe()
        try:
            with piped_lines(reader) as lines:
                os.write(writer, b"one\ntw")
                first = await _take(lines, 1)
                os.write(writer, "ö\nrest".encode())
                os.close(writer)
                return first + await _take(lines, 2)
        finally:
            os.close(reader)

    assert asyncio.run(read()) == ["one", "twö", "rest"]


def test_a_file_is_read_to_its_end(tmp_path: Path) -> None:
    path = tmp_path / "commands"
    path.write_text("members\nquit\n", encoding="utf-8-sig")  # as an editor may do

    async def read() -> list[str]:
        with path.open("rb") as file, piped_lines(file.fileno()) as lines:
            return await _take(lines, 2)

    assert asyncio.run(read()) == ["members", "quit"]


def test_what_is_not_utf_8_can_be_told_from_what_is() -> None:
    async def read() -> list[str]:
        reader, writer = os.pipe()
        os.write(writer, b"caf\xe9\ncaf\xc3\xa9\n")
        os.close(writer)
        with os.fdopen(reader), piped_lines(reader) as lines:
            return await _take(lines, 2)

    assert asyncio.run(read()) == ["caf\udce9", "caf\xe9"]


def test_an_idle_pipe_is_given_up_at_once() -> None:
    async def read() -> None:
        reader, writer = os.pipe()
        with piped_lines(reader):
            pass
        os.close(reader)
        os.close(writer)

    asyncio.run(read())  # the fixture that looks for threads left over is the judge


@pytest.fixture
def terminal() -> Iterator[tuple[int, io.TextIOWrapper]]:
    """The user's end of a terminal, and the program's."""
    master, slave = pty.openpty()
    with os.fdopen(slave, "r+b", buffering=0) as raw, io.TextIOWrapper(raw, write_through=True) as program:
        yield master, program
    os.close(master)


def test_a_typed_line_arrives_and_the_mode_is_put_back(terminal: tuple[int, io.TextIOWrapper]) -> None:
    master, program = terminal
    before = termios.tcgetattr(program.fileno())

    async def session() -> list[str]:
        console = Console(program, as_json=False, lost=never_lost)
        with typed_lines(program.fileno(), console, "> ") as lines:
            os.write(master, b"send 9 helo\x7flo\n\x04")
            return await _take(lines, 2)

    assert asyncio.run(session()) == ["send 9 hello", "quit"]
    assert termios.tcgetattr(program.fileno()) == before
    restore_terminals()  # nothing is left to restore, and that is fine


def test_a_terminal_that_is_not_ours_to_control_is_no_prompt(terminal: tuple[int, io.TextIOWrapper]) -> None:
    _, program = terminal
    assert program.isatty()
    assert not is_interactive(program, program)
    assert not is_interactive(io.StringIO(), io.StringIO())


def test_a_library_that_sets_its_own_level_is_held_to_ours(capsys: pytest.CaptureFixture[str]) -> None:
    chatty = logging.getLogger("a_chatty_library")
    chatty.setLevel(logging.DEBUG)
    with logging_to(Console(io.StringIO(), as_json=False, lost=never_lost), "error"):
        chatty.warning("not wanted")
        chatty.error("wanted")
    lines = capsys.readouterr().err.splitlines()
    assert [line.split(" ", 2)[2] for line in lines] == ["ERROR a_chatty_library: wanted"]


def test_a_log_record_does_not_tear_the_row_being_typed() -> None:
    out = io.StringIO()
    console = Console(out, as_json=False, lost=never_lost)
    console.keep_below(LineEditor("> ").view)
    record = logging.LogRecord("zmesh", logging.ERROR, __file__, 1, "first\nsecond", None, None)
    ConsoleLogHandler(console).emit(record)
    assert out.getvalue().endswith("\r\x1b[Kfirst\nsecond\n\r\x1b[K> ")


# -- zmesh-node on a terminal ------------------------------------------------------------------------------------------


PROMPT = "zmesh> "


def test_the_banner_and_a_conversation(tmp_path: Path) -> None:
    with node_on_a_terminal(tmp_path, "--name", "desk") as terminal:
        assert terminal.expect(r"next machine\s+run 'zmesh-node' there, and type the pairing code that it shows")
        terminal.expect(re.escape(PROMPT))
        terminal.type("request echo grüße\n")
        terminal.expect(r"\d+ on (desk|this node) answers: grüße")
        terminal.type("membres\n")
        terminal.expect("! unknown command 'membres'; did you mean 'members'?")
        terminal.type("members\n")
        terminal.expect(r"desk\s+active\s+this node")
        terminal.type("quit\n")
        terminal.expect("left the mesh")
        assert terminal.wait() == 0
        assert terminal.mode() == terminal.mode_before


@pytest.mark.slow
def test_an_event_does_not_disturb_what_is_being_typed(tmp_path: Path) -> None:
    with node_on_a_terminal(tmp_path, "--name", "desk") as terminal:
        terminal.expect(re.escape(PROMPT))
        terminal.type("request echo half")
        terminal.expect("request echo half")
        seen = len(terminal.screen)
        assert run_via_node("send", "echo", "meanwhile", home=tmp_path).returncode == 0
        # The row is erased, the event written in its place, and the row drawn again below, cursor at its end.
        terminal.expect(
            r"\r\x1b\[K[-\d :,]+ INFO zmesh.node: message from agent \d+ on desk: meanwhile\r?\n", since=seen
        )
        terminal.expect(re.escape(f"{PROMPT}request echo half"), since=seen)
        terminal.type(" and half\n")
        terminal.expect("answers: half and half")


@pytest.mark.slow
def test_what_others_send_cannot_draw_on_the_terminal(tmp_path: Path) -> None:
    with node_on_a_terminal(tmp_path) as terminal:
        terminal.expect(re.escape(PROMPT))
        assert run_via_node("send", "echo", "a\x1b[2Jb\nc", home=tmp_path).returncode == 0
        terminal.expect(re.escape(r"a\x1b[2Jb\nc"))
        assert "\x1b[2J" not in terminal.screen


@pytest.mark.slow
def test_ctrl_d_leaves(tmp_path: Path) -> None:
    with node_on_a_terminal(tmp_path) as terminal:
        terminal.expect(re.escape(PROMPT))
        terminal.type("\x04")
        assert terminal.wait() == 0


def test_ctrl_c_leaves_and_puts_the_terminal_back(tmp_path: Path) -> None:
    with node_on_a_terminal(tmp_path) as terminal:
        terminal.expect(re.escape(PROMPT))
        assert terminal.mode() != terminal.mode_before
        terminal.type("\x03")
        assert terminal.wait() == 0
        assert terminal.mode() == terminal.mode_before


@pytest.mark.slow
def test_a_second_ctrl_c_puts_the_terminal_back_too(tmp_path: Path) -> None:
    (tmp_path / "stubborn.py").write_text(
        "import asyncio\n"
        "class Agent:\n"
        "    def handle(self, message): ...\n"
        "    async def stop(self):\n"
        "        print('not yet', flush=True)\n"
        "        await asyncio.Event().wait()\n",
        encoding="utf-8",
    )
    with node_on_a_terminal(tmp_path, "--agent", "stubborn:Agent") as terminal:
        terminal.expect(re.escape(PROMPT))
        terminal.type("\x03")
        terminal.expect("not yet")
        terminal.type("\x03")
        assert terminal.wait() == 130
        assert terminal.mode() == terminal.mode_before


PRINTER = """
import sys

def show(message):
    print("too", "hot")
    print("careful", file=sys.stderr)
    print("in", end=" ", flush=True)
    print("parts")
"""


@pytest.mark.parametrize("arguments", [(), pytest.param(("--workers", "1"), marks=pytest.mark.slow)])
def test_what_an_agent_prints_stays_out_of_the_prompt(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    (tmp_path / "printer.py").write_text(PRINTER)
    with node_on_a_terminal(tmp_path, "--agent", "printer:show", *arguments) as terminal:
        terminal.expect("is ready in mesh")
        terminal.type("qu")
        terminal.expect(f"{PROMPT}qu")
        assert run_via_node("send", "show", "now", home=tmp_path).returncode == 0
        end = terminal.expect("parts\r\n").end()
        rows = [row.rpartition("\r\x1b[K")[2] for row in terminal.screen.split("\r\n")]
        assert {"too hot", "careful", "in parts"} <= set(rows)
        if not arguments:
            terminal.expect(f"{PROMPT}qu", since=end)
        terminal.type("it\n")
        assert terminal.wait() == 0


def test_the_prompt_does_not_erase_an_unfinished_line() -> None:
    screen = io.BytesIO()
    console = Console(io.TextIOWrapper(screen), as_json=False, lost=never_lost)
    console.keep_below(lambda _columns: "> ")
    with console.making_room(ends_line=False):
        screen.write(b"50%")
    console.redraw()
    assert screen.getvalue().endswith(b"\r\x1b[K50%\n\r\x1b[K> ")


def test_pairing_says_that_one_machine_has_the_only_ca_key(tmp_path: Path) -> None:
    with node_on_a_terminal(tmp_path, "--name", "desk") as terminal:
        address = terminal.expect(r"(tcp://\S+)\s")[1]
        with start_node(tmp_path / "lamp", "--name", "lamp", "--bootstrap", address) as lamp:
            terminal.expect("asks to join")
            terminal.type(f"{lamp.event('join_code')['code']}\n")
            terminal.expect(r"lamp was admitted\s+desk has the only CA key.*zmesh authority recovery")


def test_the_prompt_announces_only_the_users_agents(tmp_path: Path) -> None:
    (tmp_path / "printer.py").write_text(PRINTER)
    with node_on_a_terminal(tmp_path, "--name", "desk") as terminal:
        terminal.expect(PROMPT)
        with start_node(tmp_path, "--name", "lamp", "--agent", "printer:show"):
            terminal.expect(r"\(show\) on lamp was added")
            terminal.type("quit\n")
            terminal.expect("left the mesh")
        assert "(echo)" not in terminal.screen


@pytest.mark.parametrize("line", [b"continue\n", b""])
def test_a_request_for_a_line_passes_no_socket_that_macos_could_shut_down(line: bytes) -> None:
    prompt, debugger = socket.socketpair()
    with ThreadPoolExecutor(1) as pool, prompt, debugger:
        answer = pool.submit(request_line, debugger)
        _, descriptors, _, _ = socket.recv_fds(prompt, 1, 2)
        kinds = {stat.S_IFMT(os.fstat(descriptor).st_mode) for descriptor in descriptors}
        os.write(descriptors[0], line)
        for descriptor in descriptors:
            os.close(descriptor)
        assert answer.result() == line
    assert kinds == {stat.S_IFIFO}
