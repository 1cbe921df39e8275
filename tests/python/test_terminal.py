"""Tests that commands under `ticketlock lock` behave on a terminal as under `env`.

They can read from the terminal, and Ctrl-C, Ctrl-Z and a hang-up reach them.
"""

import os
import select
import signal
import tempfile
import unittest

import pexpect

from processes import BOUND_SECONDS, Server, binary
from support.pauses import wait_for

# A script that reads its standard input, and then the terminal. It writes each line to the pipe `seen`.
READER = """
exec 3> seen
echo ready >&3
while read -r line; do echo "$line" >&3; done
while read -r line; do echo "$line" >&3; done < /dev/tty
"""

FORMS = {
    "plain": "RUN sh reader",
    "pipeline": "RUN sh reader | tee log",
    "output to a file": "RUN sh reader > log",
    "input from a file": "RUN sh reader < lines",
    "background, then fg": "RUN sh reader &",
    "while read": "while read -r word; do RUN sh reader < /dev/null; done < lines",
}


LOCK = f"'{binary('TICKETLOCK_BIN')}' lock k --wait 10s --"


def default_signals():
    """Restores the default signal handlers. A shell ignores some signals in background jobs, which processes would inherit."""
    for number in [signal.SIGHUP, signal.SIGINT, signal.SIGQUIT]:
        signal.signal(number, signal.SIG_DFL)


class Terminal:
    """An interactive shell on a pseudo-terminal. It runs a command line that contains the script above."""

    def __init__(self, line, endpoint):
        folder = tempfile.TemporaryDirectory()
        self.folder = folder
        for name, text in {"reader": READER, "lines": "one\ntwo\n"}.items():
            with open(os.path.join(folder.name, name), "w", encoding="utf-8") as file:
                file.write(text)
        # The script and its descendants keep the pipe open, so the pipe also shows when they have all exited.
        os.mkfifo(os.path.join(folder.name, "seen"))
        self.seen = os.open(os.path.join(folder.name, "seen"), os.O_RDONLY | os.O_NONBLOCK)
        self.shell = pexpect.spawn(
            "bash",
            ["--norc", "--noediting", "-i"],
            cwd=folder.name,
            env={**os.environ, "TICKETLOCK_ENDPOINT": endpoint, "PS1": "prompt> ", "TERM": "dumb"},
            timeout=BOUND_SECONDS,
            encoding="utf-8",
            preexec_fn=default_signals,
        )
        self.prompt()
        self.shell.sendline(line)
        self.expect("ready")
        if line.endswith("&"):
            self.prompt()
            self.shell.sendline("fg")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.shell.close(force=True)
        os.close(self.seen)
        self.folder.cleanup()

    def prompt(self):
        """Waits for the prompt of the shell."""
        self.shell.expect_exact("prompt> ")

    def read(self):
        """Returns the next output of the script, or an empty string after it has exited."""
        if not select.select([self.seen], [], [], BOUND_SECONDS)[0]:
            raise AssertionError(f"the script does nothing; the terminal shows: {self.shell.before!r} {self.shell.buffer!r}")
        return os.read(self.seen, 1024).decode()

    def expect(self, line):
        """Waits until the script has read this line."""
        text = ""
        while f"{line}\n" not in text:
            output = self.read()
            if not output:
                raise AssertionError(f"the script exited before it read {line!r}; it read {text!r}")
            text += output

    def type(self, line):
        """Types a line, and waits until the script has read it."""
        self.shell.sendline(line)
        self.expect(line)

    def wait_for_exit(self):
        """Waits until the script has exited."""
        while self.read():
            pass


class TerminalTest(unittest.TestCase):
    """Runs each form of command line under `ticketlock lock` and under `env`. The latter shows that the test itself works."""

    @classmethod
    def setUpClass(cls):
        cls.server = Server()
        cls.addClassCleanup(cls.server.stop)

    def for_each_form(self, action):
        """Performs an action on a terminal for each form of command line."""
        for form, line in FORMS.items():
            for run in ["env", LOCK]:
                with self.subTest(form=form, run=run), Terminal(line.replace("RUN", run), self.server.grpc) as terminal:
                    terminal.type("typed")
                    action(terminal)
                    terminal.wait_for_exit()

    def test_ctrl_c(self):
        def interrupt(terminal):
            terminal.shell.sendintr()
            terminal.prompt()

        self.for_each_form(interrupt)

    def test_ctrl_c_reaches_another_process_group(self):
        # `timeout` moves to a new process group, to which the terminal does not send signals.
        # The script does not start `sleep`: a shell can lose a signal that arrives while it starts a process.
        line = f"{LOCK} timeout 1000 sh -c 'exec 3> seen; echo ready >&3; while :; do :; done'"
        with Terminal(line, self.server.grpc) as terminal:
            terminal.shell.sendintr()
            terminal.prompt()
            terminal.wait_for_exit()

    def test_an_interrupt_arrives_once_from_the_keyboard_and_from_kill(self):
        script = (
            "import signal as s; s.pthread_sigmask(s.SIG_BLOCK, [s.SIGINT]); print('ready'); s.sigwait([s.SIGINT]);"
            "print('twice' if s.sigtimedwait([s.SIGINT], 1) else 'once')"
        )
        lock = ["lock", "once", "--endpoint", f"http://{self.server.grpc}", "--", "python3", "-c", script]
        for sender in ["keyboard", "kill"]:
            with self.subTest(sender):
                process = pexpect.spawn(binary("TICKETLOCK_BIN"), lock, timeout=BOUND_SECONDS, preexec_fn=default_signals)
                self.addCleanup(process.close, force=True)
                process.expect("ready")
                if sender == "keyboard":
                    process.sendintr()
                else:
                    process.kill(signal.SIGINT)
                self.assertEqual(process.expect(["once", "twice"]), 0)
                process.expect(pexpect.EOF)

    def test_ctrl_z_and_fg(self):
        def suspend(terminal):
            terminal.shell.sendcontrol("z")
            terminal.prompt()
            terminal.shell.sendline("fg")
            terminal.type("more")
            terminal.shell.sendintr()
            terminal.prompt()

        self.for_each_form(suspend)

    def test_hang_up_without_a_shell(self):
        """`ssh -t HOST ticketlock …` leads the session of its terminal, so only this process is told that the terminal was closed."""
        lock = ["lock", "alone", "--endpoint", f"http://{self.server.grpc}", "--", "sh", "-c", "echo ready; exec sleep 1000"]
        serve = ["serve", "--store", "memory:", "--listen", "127.0.0.1:0", "--http", "off"]
        for arguments, output in [(lock, "ready"), (serve, "listening")]:
            with self.subTest(arguments[0]):
                process = pexpect.spawn(binary("TICKETLOCK_BIN"), arguments, timeout=BOUND_SECONDS, preexec_fn=default_signals)
                self.addCleanup(process.kill, signal.SIGKILL)
                process.expect(output)
                process.ptyproc.fileobj.close()
                wait_for("the process has exited", lambda: not process.isalive())

    def test_hang_up(self):
        self.for_each_form(lambda terminal: terminal.shell.ptyproc.fileobj.close())
