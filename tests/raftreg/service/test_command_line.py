"""What the command lines of both programs have in common: a quick start, hints for mistakes, and completion."""

import asyncio
import subprocess
import sys

import pytest

from raftreg.cli import main as raftreg
from raftreg.credentials.certificates import certificate_pem, create_authority
from tests.harness.gateway import running
from tests.harness.registry import registry
from zonegw.cli import main as zonegw

RENDERER = ("rich.console", "rich.progress", "rich.table", "rich.text")
both_programs = pytest.mark.parametrize("program", [raftreg, zonegw], ids=["raftreg", "zonegw"])


def run_and_print(program, words, expression):
    """Run a command that succeeds in a new process. Return the words of the iterable `expression` at its end."""
    code = f"import atexit, gc, os, sys, {program.__name__} as m; atexit.register(lambda: print(*{expression}))"
    command = [sys.executable, "-c", f"{code}; sys.exit(m.main())", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()[-1].split()


def modules_of(program, *words):
    return set(run_and_print(program, words, "sys.modules"))


@both_programs
@pytest.mark.parametrize("option", ["--help", "--version"])
def test_help_and_version_import_no_command_and_no_large_library(program, option):
    imported = modules_of(program, option)
    assert {name for name in imported if ".cli." in name} == {program.__name__}
    assert not imported & {"asyncio", "aiohttp", "cryptography", "lmdb", "msgspec", "rich", "ssl"}


@pytest.mark.slow
async def test_status_and_id_allocate_import_no_server_and_no_renderer(tmp_path):
    async with registry(tmp_path, "a") as cluster:
        for words in (["status", cluster.directory], ["id", "allocate", "--config", cluster.directory]):
            imported = await asyncio.to_thread(modules_of, raftreg, *words)
            assert not imported & {"aiohttp.web", "prometheus_client", "pysyncobj", "raftreg.offline.init", *RENDERER}


@pytest.mark.slow
async def test_the_status_of_a_gateway_imports_no_policy_and_no_asynchronous_client(tmp_path):
    async with running(tmp_path) as zone:
        file = tmp_path / "zonegw.toml"
        file.write_text(file.read_text().replace("127.0.0.1:0", zone.url.removeprefix("http://")))
        imported = await asyncio.to_thread(modules_of, zonegw, "status", tmp_path)
    assert not imported & {"aiohttp", "cryptography", "oslo_config", "oslo_policy", "requests", "yaml", *RENDERER}


@pytest.mark.slow
async def test_raftreg_loads_only_its_cluster_s_authority_and_restores_the_environment(tmp_path, monkeypatch):
    foreign = tmp_path / "foreign.pem"
    foreign.write_bytes(certificate_pem(create_authority("foreign").certificate))
    monkeypatch.setenv("SSL_CERT_FILE", str(foreign))
    contexts = "(item for item in gc.unfreeze() or gc.get_objects() if type(item).__name__ == 'SSLContext')"
    trusted = f"[context.get_ca_certs() for context in {contexts}]"
    async with registry(tmp_path / "registry", "a") as cluster:
        words = ["status", cluster.directory]
        variable, *authorities = await asyncio.to_thread(
            run_and_print, raftreg, words, f"[os.environ['SSL_CERT_FILE'], {trusted}]"
        )
    assert variable == str(foreign)
    assert "[]" in "".join(authorities)  # aiohttp's default context
    assert "foreign" not in "".join(authorities)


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
