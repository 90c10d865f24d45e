"""The HTML that all pages of a report share. It is well-formed XML, so that programs can read it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape
from string import Template


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Render a table, without a header if `heads` is empty. The cells must already be escaped HTML."""
    head = "".join(f"<th>{escape(name)}</th>" for name in heads)
    body = "".join(f"<tr>{''.join(f'<td>{cell}</td>' for cell in row)}</tr>" for row in rows)
    return f'<div class="wide"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'


def span(css: str, text: str) -> str:
    return f'<span class="{css}">{escape(text)}</span>'


def code(text: str) -> str:
    return f"<code>{escape(text)}</code>"


def document(title: str, body: str) -> str:
    """Render a whole page that needs no other resource. `body` must already be escaped HTML."""
    return _DOCUMENT.substitute(title=escape(title), body=body)


_DOCUMENT = Template("""<!DOCTYPE html>
<html lang="en" xmlns="http://www.w3.org/1999/xhtml">
<head>
<meta charset="utf-8" />
<meta name="viewport" content="width=device-width, initial-scale=1" />
<title>$title</title>
<style>
:root { color-scheme: light dark; --ink: #1c2430; --paper: #ffffff; --soft: #5c6675; --rule: #d9dee6;
  --ok: #2f6fb3; --fail: #d08a00; --info: #b3261e; --fault: #f3d9d7; --good: #1b7a3d;
  --band: #e8b4af; --leader: #cfe0f3; }
@media (prefers-color-scheme: dark) { :root { --ink: #e6eaf0; --paper: #14181f; --soft: #9aa5b4; --rule: #2d3541;
  --ok: #6ba6e8; --fail: #e5b04a; --info: #ff8a80; --fault: #442a2c; --good: #6fcf8f;
  --band: #6e3c3f; --leader: #29405a; } }
body { margin: 0 auto; max-width: 1080px; padding: 24px 16px 64px; background: var(--paper); color: var(--ink);
  font: 15px/1.5 system-ui, sans-serif; }
h1 { font-size: 26px; line-height: 1.25; margin: 8px 0 16px; } h2 { font-size: 19px; margin: 36px 0 8px; }
h3 { font-size: 15px; margin: 18px 0 4px; }
.wide { overflow-x: auto; } table { border-collapse: collapse; font-size: 14px; }
td, th { text-align: left; padding: 3px 14px 3px 0; border-bottom: 1px solid var(--rule); vertical-align: top; }
th { color: var(--soft); font-weight: 600; } td { font-variant-numeric: tabular-nums; }
code, pre { font: 12.5px/1.45 ui-monospace, monospace; overflow-wrap: anywhere; } pre { white-space: pre-wrap; }
.pass { color: var(--good); } .broken { color: var(--info); } .undecided { color: var(--fail); }
.nothing, .soft { color: var(--soft); }
svg { width: 100%; height: auto; display: block; }
.ok { fill: var(--ok); } .fail { fill: var(--fail); } .info { fill: var(--info); } .fault { fill: var(--fault); }
.grid { stroke: var(--rule); stroke-width: 1; } text { fill: var(--soft); font: 11px system-ui, sans-serif; }
text.name { text-anchor: end; } text.tick { text-anchor: middle; }
polyline { fill: none; stroke-width: 1.5; } .p50 { stroke: var(--ok); } .p99 { stroke: var(--fail); }
.key { display: inline-block; width: 11px; height: 11px; margin: 0 5px 0 14px; }
.key.ok { background: var(--ok); } .key.fail { background: var(--fail); } .key.info { background: var(--info); }
.key.fault { background: var(--fault); }
.band { fill: var(--band); } .leader { fill: var(--leader); stroke: var(--paper); } .step { fill: var(--ink); }
text.inside { fill: var(--ink); pointer-events: none; }
a { color: var(--ok); } td:first-child, .time { white-space: nowrap; }
section, details { border-top: 2px solid var(--rule); margin-top: 14px; } summary { cursor: pointer; padding: 4px 0; }
h4 { font-size: 14px; margin: 12px 0 2px; color: var(--soft); } :target { background: var(--leader); }
</style>
</head>
<body>
$body
</body>
</html>
""")
