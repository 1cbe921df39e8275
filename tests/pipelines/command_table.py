"""The commands that same_meaning.py runs with and without the lock, and the reason for each difference."""

from dataclasses import dataclass, field

# The places in which a command runs.
LOCK = "ticketlock lock"
TREE = "ticketlock lock --tree"
BASH = "the template with bash"
DASH = "the template with dash"
ACTION = "the action"
PLACES = (LOCK, TREE, BASH, DASH, ACTION)
WITH_BASH = (LOCK, TREE, BASH, ACTION)

TITLE = """fix `touch effect`; it's "quoted" \\n * & é"""
# The executable files in the workspace.
FILES = {
    "show": """#!/bin/sh\nprintf '<%s>' "$@"; echo""",
    "plain": 'echo "no interpreter: $1"; exit 4',
    "settings": "STAGE=live",
    # It needs $1 seconds to clean up, and then exits with $2.
    "tool": """#!/bin/bash
        exec &>/dev/null
        trap 'sleep "$1" && echo saved >>effect; exit "$2"' TERM
        touch started
        while :; do sleep 0.1; done""",
    "wrapper": '#!/bin/sh\n"$@"\nexit',
}


@dataclass
class Difference:
    places: tuple[str, ...]
    reason: str
    # The parts of the result that differ, as they are with the lock.
    result: dict[str, int | str]


@dataclass
class Row:
    name: str
    command: str
    # These lines run first, in the calling shell, in `before_script`, or in an earlier step.
    before: str = ""
    # The command is a program with arguments, which `ticketlock lock` starts without a shell.
    is_program: bool = False
    # The job is cancelled as soon as the file `started` exists.
    is_cancelled: bool = False
    places: tuple[str, ...] = PLACES
    differences: list[Difference] = field(default_factory=list)


ACTION_ASKS_FIRST = Difference(
    (ACTION,),
    "The runner would kill the step after the release. The action ends it before, and begins with SIGTERM.",
    {"effect": "saved\n"},
)

ROWS = [
    Row(
        "a slow clean-up",
        "./wrapper ./tool 7 1 && echo next >>effect",
        is_cancelled=True,
        differences=[
            ACTION_ASKS_FIRST,
            Difference(
                (LOCK,),
                "Without --tree, what a stopped command leaves behind only keeps the lock for --grace.",
                {"effect": ""},
            ),
        ],
    ),
    Row(
        "a program that exits with 0 when it is cancelled",
        "./tool 0 0 && echo next >>effect",
        is_cancelled=True,
        differences=[ACTION_ASKS_FIRST],
    ),
    Row(
        "a trap after a cancellation",
        "trap 'echo left >>effect' EXIT; ./tool 1 1",
        is_cancelled=True,
        places=(BASH, DASH),
    ),
    Row("a signal that ends the program", "sh -c 'kill -s PIPE $$'", is_program=True),
    Row(
        "ignored signals",
        "sh -c 'kill -s HUP $$; echo alive'",
        before="trap '' HUP",
        is_program=True,
        places=(LOCK, TREE, BASH, DASH),
    ),
    Row("both outputs and a status", "echo out; echo error >&2; exit 3"),
    Row("the status of wrong usage", "exit 64"),
    Row(
        "the status of a skip",
        "exit 79",
        differences=[
            Difference(
                (BASH, DASH), "GitLab would show the job as skipped.", {"status": 1}
            )
        ],
    ),
    Row("a missing program", "./missing 2>/dev/null", is_program=True),
    Row("a script without #!", "./plain 'a b'", is_program=True),
    Row("a failure before a pipe", "false | gzip >dump.gz"),
    Row("a reader that ends early", "yes | head -n 1"),
    Row(
        "pipefail turned off", "false | cat", before="set +o pipefail", places=WITH_BASH
    ),
    Row("a failure in the first line", "false\necho next >effect"),
    Row("a failure before &&", "false && echo next >effect"),
    Row(
        "errexit turned off",
        "false; true",
        before="set +e",
        differences=[
            Difference(
                (BASH, DASH), "A failure would be recorded as a success.", {"status": 1}
            )
        ],
    ),
    Row("nounset", "(echo $MISSING) 2>/dev/null", before="set -u"),
    Row(
        "source and other words of bash",
        "source ./settings; [[ $STAGE == l* ]] && ./show {a,b}",
        places=WITH_BASH,
    ),
    Row(
        "an exported variable",
        "printenv VERSION",
        before="export VERSION=1.2",
        is_program=True,
    ),
    Row(
        "a variable of the shell",
        './show "$note"; printenv note',
        before='note="$CI_COMMIT_TITLE\nPATH=none"',
    ),
    Row(
        "arrays and options of bash",
        './show "${hosts[@]}" *.none',
        before="hosts=(a 'b c'); shopt -s nullglob",
        places=WITH_BASH,
    ),
    Row(
        "a function",
        "greet 2>/dev/null",
        before="greet() { echo hello; }",
        differences=[
            Difference(
                (DASH,),
                "dash cannot print its functions.",
                {"status": 127, "output": ""},
            )
        ],
    ),
    Row("the title of a commit", './show "$CI_COMMIT_TITLE"', is_program=True),
    Row("quotes", r"""./show '' 'a  b' "it's" '$HOME' \" --help""", is_program=True),
    Row(
        "word splitting, and no arguments",
        'list="a b:c"; ./show $list "$#"',
        before="IFS=:",
    ),
    Row("no word splitting", 'list="a b"; ./show $list', before="IFS="),
    Row(
        "arguments of the shell",
        './show "$@"',
        before='set -- "" "$CI_COMMIT_TITLE"',
        places=(BASH, DASH),
    ),
    Row(
        "names that begin like those of bash",
        './show "$EPOCH" "$BASHRC"',
        before="EPOCH=2; BASHRC=none",
        places=(BASH, DASH),
    ),
    Row(
        "a trap for errors",
        "step=migration; false",
        before="""trap 'echo "undo $step" >>effect' ERR""",
        places=(BASH,),
    ),
    Row(
        "an earlier trap for the end",
        "step=migration",
        before="""trap 'echo "<$step>"' EXIT""",
        places=(BASH, DASH),
        differences=[
            Difference(
                (BASH, DASH),
                "The trap stays in the job's shell, because it also has to run after a skip.",
                {"output": "<>\n"},
            )
        ],
    ),
    Row("standard input", "cat", is_program=True),
    Row("a here-document", "cat <<END >effect\n$CI_COMMIT_TITLE\nEND"),
    Row(
        "the folder and the umask",
        'basename "$PWD"; umask',
        before="mkdir sub; cd sub; umask 027",
    ),
    Row(
        "an open file",
        "echo text >&7",
        before="exec 7>effect",
        places=(LOCK, TREE, BASH, DASH),
    ),
    Row("traps at the end", "trap 'echo inner' EXIT; exit 2"),
    Row("work in the background", "echo done >effect & wait"),
    Row(
        "waiting for an earlier process",
        'wait "$pid" 2>/dev/null',
        before="true & pid=$!",
        places=(BASH, DASH),
        differences=[
            Difference(
                (BASH, DASH),
                "The supervisor can only end a shell of its own.",
                {"status": 127},
            )
        ],
    ),
    Row(
        "the access token",
        "printenv TICKETLOCK_INVITATION >/dev/null",
        differences=[
            Difference(
                (LOCK, TREE, BASH, DASH),
                "`ticketlock lock` keeps its token to itself.",
                {"status": 1},
            )
        ],
    ),
]
