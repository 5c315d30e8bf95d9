"""Finds the programs of a command line that cannot be started. It runs none of them."""

import os
import re
import shlex
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path
from typing import Final

_FIRST_LINE: Final = re.compile(r"#! *(?:/usr/bin/env +(?=\w))?([^ \t\n\0]+)")
"""As for the kernel, the carriage return of a file with Windows line endings is a part of the name."""
_SHELLS: Final = ("sh", "bash", "dash", "ksh", "zsh")
_INTERPRETER: Final = re.compile(rf"{'|'.join(_SHELLS)}|python[\d.]*|perl|ruby|php|node")
_PREFIX: Final = re.compile(r"exec|(?!PATH=)\w+=.*")
_PLAIN_BUILTINS: Final = ("echo", "printf", "true", ":", "set")
_OTHER_BUILTINS: Final = re.compile(
    "if|for|while|until|case|select|function|time|test|cd|pushd|source|eval|exit|return|export|unset|declare|typeset"
    "|local|readonly|let|read|mapfile|command|builtin|type|hash|alias|trap|umask|ulimit|wait|shift|shopt|kill|[.]"
)
"""After these, a command may be optional, or may be found in another place."""
_PROGRAM: Final = re.compile(r"[\w./+-]+")


def find_missing_program(argv: Sequence[str], path: str | None = None) -> str:
    """Return the first program or script of a command line that cannot be started; "" if none is known.

    Args:
        path: The variable PATH of the command; None = that of this process.
    """
    program, *arguments = argv
    if "{" in program:  # A placeholder has no value yet.
        return ""
    if (file := shutil.which(program, path=path)) is None:
        return program
    with suppress(OSError), Path(file).open("rb") as script:
        first_line = _FIRST_LINE.match(script.readline(256).decode(errors="replace"))
        if first_line and not shutil.which(first_line[1], path=path):
            return repr(first_line[1])
    name = Path(program).name
    if name in _SHELLS and len(arguments) > 1 and re.fullmatch("-[eux]*c", arguments[0]):
        missing = (find_missing_program(command, path) for command in _list_commands(arguments[1]))
        return next(filter(None, missing), "")
    names_script = arguments and arguments[0].startswith("/") and _PROGRAM.fullmatch(arguments[0])
    if _INTERPRETER.fullmatch(name) and names_script and not os.access(arguments[0], os.R_OK):
        return arguments[0]
    return ""


def _list_commands(script: str) -> Iterator[list[str]]:
    """Yield the simple commands of a shell script, up to the first one that needs a shell to understand it.

    Example: `echo failed >> log; /opt/page db1` yields `/opt/page db1`, and `[ -x /opt/page ] && /opt/page` nothing.
    """
    lexer = shlex.shlex(script.partition("\n")[0], posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words: list[str] = []
    with suppress(ValueError):  # A quotation continues on the next line.
        for word in (*lexer, ";"):
            if word == "||" or "`" in word or "(" in word:
                return
            if word not in (";", "&&", "|", "&"):
                words.append(word)
                continue
            command, words = list(dropwhile(_PREFIX.fullmatch, words)), []
            if not command or command[0] in _PLAIN_BUILTINS:
                continue
            if _OTHER_BUILTINS.fullmatch(command[0]) or not _PROGRAM.fullmatch(command[0]):
                return
            yield command
