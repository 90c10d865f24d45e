"""What the command lines of both programs have in common: a quick start, hints for mistakes, and completion."""

import subprocess
import sys

import pytest

from raftreg.cli import main as raftreg
from zonegw.cli import main as zonegw

both_programs = pytest.mark.parametrize("program", [raftreg, zonegw], ids=["raftreg", "zonegw"])


@both_programs
@pytest.mark.parametrize("option", ["--help", "--version"])
def test_help_and_version_import_no_command_and_no_large_library(program, option):
    code = f"import atexit, sys, {program.__name__} as m; atexit.register(lambda: print(*sys.modules)); m.main()"
    output = subprocess.run([sys.executable, "-c", code, option], capture_output=True, text=True, check=True).stdout
    imported = set(output.splitlines()[-1].split())
    assert {name for name in imported if ".cli." in name} == {program.__name__}
    assert not imported & {"asyncio", "aiohttp", "cryptography", "lmdb", "msgspec", "rich", "ssl"}


@both_programs
@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["stauts"], "did you mean status?"),
        (["config", "chek"], "did you mean check?"),
        (["config", "xyz"], "known are: check, keys"),
        (["status", "--jsno"], "did you mean --json?"),
    ],
)
def test_a_mistyped_word_gets_a_suggestion(program, words, hint, capsys):
    with pytest.raises(SystemExit) as refused:
        program.main(words)
    assert refused.value.code == 2
    assert hint in capsys.readouterr().err


@both_programs
@pytest.mark.slow
def test_bash_completes_a_verb_with_the_printed_script(program, capsys):
    name = program.__name__.partition(".")[0]
    assert program.main(["completion", "bash"]) == 0
    script = f"""{capsys.readouterr().out}
        COMP_WORDS=({name} config ch); COMP_CWORD=2; COMP_LINE='{name} config ch'; COMP_POINT=${{#COMP_LINE}}
        $(complete -p {name} | sed 's/.*-F //; s/ .*//'); echo "${{COMPREPLY[@]}}"
    """
    assert subprocess.run(["bash"], input=script, capture_output=True, text=True, check=True).stdout.split() == [
        "check"
    ]
